"""The words by which a node tells a VO what is wrong with it. Pure.

The details stay in the node's `xos status`, because they can name other VOs and quote the owner's files.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from xtreemos.node.health.model import Area, Severity

FACT: Final = "troubles"
SEE_STATUS: Final = "`xos status` there names the cause"


class Trouble(NamedTuple):
    """The meaning of a word. Without an `area`, the node's role decides: core, heads or nodes. Only the manual shows `details`."""

    severity: Severity
    text: str
    remedy: str = SEE_STATUS
    area: Area | None = None
    details: str = ""


TROUBLES: Final = {
    "cut-off": Trouble("fail", "the fabric is unreachable"),
    "core-cut": Trouble("fail", "the core nodes are unreachable", "check the core nodes, and the route to their port 7602"),
    "fabric": Trouble("fail", "the fabric cannot store logins and jobs"),
    "site": Trouble("warn", "the site's services are impaired"),
    "upgrade": Trouble("warn", "some daemons still run an older release", "`xos status` there says how to finish the upgrade"),
    "clock": Trouble("fail", "the clock is wrong", "run `timedatectl set-ntp true` there"),
    "address": Trouble("fail", "the address has changed"),
    "unreachable": Trouble("fail", "other machines cannot connect", "open port 7601 there"),
    "policy": Trouble("fail", "the owner's rules have an error, so every job is refused"),
    "firewall": Trouble("fail", "the firewall rules for jobs cannot be loaded"),
    "health-script": Trouble("fail", "the owner's health script fails, so no job starts", "`xos nodes` shows its message"),
    "process": Trouble(
        "fail",
        "a process of the node is not running",
        f"run `xos up` there; {SEE_STATUS}",
        details="It is jobd or a process of the file system.",
    ),
    "console": Trouble("fail", "the shared console is not served"),
    "orphans": Trouble(
        "warn",
        "a sandbox or booking without an owner cannot be removed",
        details="The node tries again every 10 s. A process that hangs in the kernel can be the cause.",
    ),
    "failing": Trouble(
        "warn", "jobs fail at once that run on other nodes", "read the output of such a job, and repair or pause the node"
    ),
    "pool": Trouble("warn", "machines of a pool cannot be started or stopped", "`xos pool list` there names the cause", "nodes"),
    "unchecked": Trouble(
        "unknown",
        "the node cannot check itself",
        "read the reason in xosd.log there",
        details="It cannot read its own state, or its jobd has not answered for 30 s. Starts of jobs wait for jobd.",
    ),
    "disk-full": Trouble("fail", "a disk for state or logs is full", "free space there; `xos status` names the disk", "stores"),
    "disk-low": Trouble(
        "warn",
        "a disk for state or logs is nearly full",
        "free space for /var/lib/xtreemos, /var/log or /run there",
        "stores",
        details="The warning begins when a tenth of the inodes or of the space is left, but at no more than 5 GiB and no less than 1 GiB (on a small disk: a quarter).",
    ),
    "store-replaced": Trouble(
        "warn",
        "a damaged store of the message service was set aside and replaced",
        "check the disk there, then delete the folder `damaged` in /var/lib/xtreemos/node/fabric (on a head: in node/vo/VO/site)",
        "stores",
    ),
    "store-held": Trouble(
        "fail",
        "the store of the message service is damaged, so its server is stopped",
        "start both other core nodes or heads, and the store is replaced; if two are damaged, see `xos vo recover --help`",
        "stores",
    ),
    "store-lost": Trouble(
        "fail",
        "the only store of a VO's members, jobs or messages was damaged, and is set aside",
        "run `xos vo recover VO` there; if a core node has lost its backups too: `xos core restore --from REPOSITORY --replace`",
        "stores",
    ),
    "store-differs": Trouble(
        "warn",
        "the store of the message service differs from those of the other core nodes",
        "a store that lacks messages is replaced once all three are up; if the warning stays, see `xos vo recover --help`",
        "stores",
    ),
    "repaired": Trouble(
        "warn",
        "damaged files of the node were repaired",
        "read /var/lib/xtreemos/node/repairs there, check the disk, and delete that file",
        "stores",
    ),
    "audit-broken": Trouble(
        "warn",
        "an audit log was changed or is damaged",
        "read /var/lib/xtreemos/node/vo/VO/audit.damaged there, find the cause, and then rename that file to audit.accepted",
        "stores",
        details="A node checks its logs at its start and every hour, at 3 MiB a minute. The logs are evidence, and are not repaired. After the renaming, the VO notes the log again once it has more records than before.",
    ),
    "backup-damaged": Trouble(
        "warn",
        "the newest backup of members and jobs is damaged",
        "check the disk there, and run `xos vo backup VO`",
        "backups",
    ),
    "audit": Trouble(
        "warn",
        "the audit logs are large and never expire",
        'set "audit_bytes" in node.json there',
        "stores",
        details="They take 1 GiB or a tenth of their disk.",
    ),
    "syslog": Trouble(
        "warn", "audit entries cannot be sent to syslog", 'start syslog there, or correct "audit_syslog" in node.json', "stores"
    ),
    "renewal": Trouble("warn", "a certificate was not renewed in time", "read the reason in xosd.log there", "certificates"),
    "web-certificate": Trouble(
        "warn",
        "the certificate of the console or of an exposed service is unreadable, expired or about to expire",
        "replace the file that node.json names there",
        "certificates",
    ),
}
OTHER: Final = Trouble("warn", "there is a trouble that this release does not know")


def in_status(status: Mapping[str, Any], vo: str) -> list[str]:
    """Return the words for those findings of `xos status` that concern a VO."""
    row = next(row for row in status["vos"] if row["vo"] == vo)
    found = {
        "cut-off": not row["connected"],
        "core-cut": row["core_cut_s"],
        "site": row["site_trouble"],
        "clock": row["clock_off_s"],
        "address": status["moved"],
        "unreachable": row["shut"],
        "policy": status["policy"],
        "firewall": status["job_rules"],
        "health-script": status["health_script"],
        "process": not status["jobd"] or any(name.partition(".")[2] == vo for name in status["stopped"]),
        "console": status["console"],
        "orphans": status["orphans"],
        "failing": row["failing_members"],
        "unchecked": status["unreconciled"],
    }
    return [word for word, finding in found.items() if finding]


def in_facts(facts: Mapping[str, Any]) -> list[str] | None:
    """Return the words among a node's attributes, which are untrusted; None if its release publishes none."""
    words = facts.get(FACT)
    return sorted({word if word in TROUBLES else "other" for word in words}) if isinstance(words, list) else None
