"""The requirements that a machine must meet to be a node: facts in, one `Check` per subject out.

Pure: probing is in `foundation/doctor/probe.py`, printing in `cli/machine/doctor.py`. `fail` is for what a node cannot do without, `warn`
for what costs a feature or speed. Every check that is not ok says what that costs and how to mend it.
"""

from __future__ import annotations

import math
import re
from dataclasses import replace

from xtreemos.foundation.linux.mountinfo import mount_rows
from xtreemos.foundation.network.address_ranges import DEFAULTS, Ranges
from xtreemos.foundation.network.firewall import Rules, blocks_jobs, blocks_port, let_jobs_pass, open_node_ports
from xtreemos.foundation.network.job_firewall import TABLE
from xtreemos.foundation.network.job_namespaces import VXLAN_PORT
from xtreemos.foundation.network.resolver import MACHINES, serves_jobs
from xtreemos.foundation.util.checks import Check, State, ok

NAMESPACES = ("cgroup", "ipc", "mnt", "net", "pid", "user", "uts")
CONTROLLERS = ("cpu", "memory", "pids")
SETUP = "make setup"
_UNREAD = "not tried: only root can read the firewall's rules, by an nft that can print them as JSON"
RESEND_MENDED = ((6, 12, 111), (6, 18, 51))  # and 7.2.3: from 6.9 on, a file system whose process starts anew asks waiting programs' questions again
TIME_ERROR = 5  # adjtimex(2): the clock is not synchronised

CRIU_LEAST = (4, 2, 1)  # before it, a saved process can forge its credentials (CVE-2026-18107)


def mend_installed(check: Check) -> Check:
    """Return the row with what helps where this software was installed by pip or as a package: there is no checkout to type `make setup` in."""
    if check.mend != SETUP or check.name == "nats-server":
        return replace(check, mend=check.mend.replace(SETUP, "install XtreemOS anew"))
    return replace(check, mend="xos install-tools; or install XtreemOS by its package")


def version_of(text: str) -> tuple[int, ...]:
    """Return the first dotted number in `text` as integers, () if there is none: `crun version 1.21` -> (1, 21)."""
    match = re.search(r"\d+(?:\.\d+)+", text)
    return tuple(int(part) for part in match.group().split(".")) if match else ()


def judge_python(version: tuple[int, ...]) -> Check:
    """Judge the interpreter's version."""
    text = ".".join(map(str, version[:3]))
    if version < (3, 11):
        return Check("python", "fail", f"Python {text} is too old", "nothing runs", "install Python 3.11 or newer, then make setup")
    return ok("python", text)


def judge_user(uid: int) -> Check:
    """Judge who asks: a node needs root, a client does not."""
    if uid:
        return Check("user", "warn", f"not root (uid {uid})", "xos up, xos join and xos lab need root; log-in and xos run do not", "sudo xos ...")
    return ok("user", "root")


def judge_kernel(release: str) -> Check:
    """Judge the kernel's version against the newest feature that we use."""
    version = version_of(release)
    if version < (5, 14):
        return Check("kernel", "fail", f"{release} is too old", "no cgroup.kill: jobs cannot be ended for certain", "boot a kernel >= 5.14")
    if version < (6, 9):
        return Check("kernel", "warn", release, "open files do not survive a restart of the file system", "boot a kernel >= 6.9")
    if version < (7, 2, 3) and not any(mended <= version < (*mended[:2], math.inf) for mended in RESEND_MENDED):
        cost = "`xos up --restart` may crash the machine if somebody ends a program that waits for a file (CVE-2026-64265, CVE-2026-80860)"
        return Check("kernel", "warn", release, cost, "boot 6.12.111, 6.18.51, 7.2.3 or newer, or a distribution's kernel that has both fixes")
    return ok("kernel", release)


def judge_namespaces(present: frozenset[str], trial: tuple[int, str], *, root: bool) -> Check:
    """Judge namespaces by the kernel's list and by (exit code, output) of a trial `unshare`.

    Without root its failure means nothing: many systems let nobody else make namespaces, and jobs are started by root.
    """
    missing = [name for name in NAMESPACES if name not in present]
    cost = "no sandbox: this machine cannot run jobs"
    if missing:
        return Check("namespaces", "fail", "missing: " + ", ".join(missing), cost, "boot a kernel with all namespaces")
    if trial[0] and not root:
        return Check("namespaces", "warn", "all seven, not tried without root", "only root can try them", "sudo xos doctor")
    if trial[0]:
        mend = "run as root outside containers, or let the container create namespaces (CAP_SYS_ADMIN)"
        return Check("namespaces", "fail", f"unshare failed: {one_line(trial[1])}", cost, mend)
    return ok("namespaces", "all seven")


def judge_virtual_network(trial: tuple[int, str], *, root: bool) -> Check:
    """Judge whether veth pairs and bridges can be made."""
    if trial[0] and not root:
        return Check("virtual network", "warn", "not tried without root", "only root can try it", "sudo xos doctor")
    if trial[0]:
        return Check("virtual network", "warn", one_line(trial[1]), "xos lab and jobs with a network of their own", "modprobe -a veth bridge; make setup")
    return ok("virtual network", "veth and bridge")


def judge_cgroups(mountinfo: str, controllers: str, *, writable: bool) -> Check:
    """Judge control groups.

    Args:
        mountinfo: text of /proc/self/mountinfo.
        controllers: text of the v2 tree's cgroup.controllers, "" without such a tree.
        writable: whether the caller may make groups in the v2 tree.
    """
    rows = mount_rows(mountinfo)
    v1 = sorted({option for row in rows if row.kind == "cgroup" for option in row.options.split(",") if option in CONTROLLERS})
    missing = [name for name in CONTROLLERS if name not in controllers.split()]
    mend = "boot with systemd.unified_cgroup_hierarchy=1"
    if not any(row.kind == "cgroup2" for row in rows):
        return Check("cgroups", "fail", "no cgroup v2 tree is mounted", "jobs cannot be accounted, frozen or ended together", mend)
    if missing:
        where = f"{', '.join(v1)} held by v1" if v1 else "the v2 tree lacks " + ", ".join(missing)
        state: State = "warn" if set(missing) <= set(v1) else "fail"
        cost = "limits go through v1 groups" if state == "warn" else f"no limits of {', '.join(m for m in missing if m not in v1)}"
        return Check("cgroups", state, f"hybrid: {where}" if v1 else where, cost, mend)
    if not writable:
        return Check("cgroups", "warn", "v2, not writable by this user", "only root can limit jobs", "sudo xos ...")
    return ok("cgroups", "v2 with " + ", ".join(CONTROLLERS))


def judge_fuse(error: str) -> Check:
    """Judge /dev/fuse by the error of opening it, "" if it opened."""
    if error == "Permission denied":
        return Check("fuse", "warn", f"/dev/fuse: {error}", "only root can mount the grid's files", "chmod 666 /dev/fuse")
    if error:
        return Check("fuse", "warn", f"/dev/fuse: {error}", "XtreemFS volumes cannot be mounted", "modprobe fuse; in a container pass --device /dev/fuse")
    return ok("fuse", "/dev/fuse opens")


def judge_crun(version_text: str | None) -> Check:
    """Judge crun by the text of `crun --version`, None if it is not there."""
    if version_text is None:
        return Check("crun", "fail", "not installed", "no sandbox: this machine cannot run jobs", SETUP)
    version = version_text.partition("\n")[0].removeprefix("crun version ")
    if "+CRIU" not in version_text:
        return Check("crun", "warn", f"{version}, built without CRIU", "no checkpoint, restart, migration", SETUP)
    return ok("crun", f"{version} with CRIU")


def judge_criu(version_text: str | None, trial: tuple[int, str], *, root: bool) -> Check:
    """Judge CRIU by its version and by (exit code, output) of `criu check`."""
    cost = "no checkpoint, restart, migration"
    if version_text is None:
        return Check("criu", "warn", "not installed", cost, SETUP)
    number = version_of(version_text)
    text = ".".join(map(str, number))
    if number < CRIU_LEAST:
        return Check("criu", "warn", f"{text or 'unknown version'} is too old", cost, SETUP)
    if not root:
        return Check("criu", "warn", f"{text}, not tried", "only root can check it", "sudo xos doctor")
    if trial[0]:
        return Check("criu", "warn", f"{text}, criu check: {one_line(trial[1])}", cost, "see `criu check`; a kernel with CONFIG_CHECKPOINT_RESTORE is needed")
    return ok("criu", f"{text}, criu check is content")


def judge_seccomp(actions: str) -> Check:
    """Judge the system-call filter by the text of kernel/seccomp/actions_avail."""
    if "errno" not in actions.split():
        return Check("seccomp", "fail", "the kernel has no seccomp filters", "jobs could reach dangerous system calls", "boot a kernel with CONFIG_SECCOMP_FILTER")
    return ok("seccomp", "filters")


def judge_nss(nsswitch: str, *, library: bool) -> Check:
    """Judge name service: the text of nsswitch.conf, and whether libnss_systemd is installed."""
    cost = "grid users have no names here; ssh log-in as a grid user is refused"
    if not library:
        return Check("nss", "fail", "libnss_systemd is not installed", cost, "apt-get install libnss-systemd")
    databases = {line.partition(":")[0].strip(): line.partition(":")[2].split() for line in nsswitch.splitlines()}
    missing = [name for name in ("passwd", "group") if "systemd" not in databases.get(name, [])]
    if missing:
        mend = f"sed -i -E '/^({'|'.join(missing)}):/ s/$/ systemd/' /etc/nsswitch.conf"
        return Check("nss", "fail", "nsswitch.conf does not ask systemd for " + ", ".join(missing), cost, mend)
    return ok("nss", "systemd answers for passwd and group")


def judge_clock(now_s: float, newest_source_s: float, adjtimex_state: int) -> Check:
    """Judge the clock: seconds since 1970 now, of our newest source file, and what adjtimex(2) returned (-1: not told)."""
    if now_s < newest_source_s - 86400:
        return Check("clock", "fail", "more than a day behind this software's own files", "every certificate looks not yet valid", "timedatectl set-ntp true")
    if adjtimex_state == TIME_ERROR:
        cost = "a clock that drifts by minutes makes credentials look expired"
        return Check("clock", "warn", "not known to be synchronised", cost, "timedatectl set-ntp true, or install chrony")
    return ok("clock", "synchronised" if adjtimex_state >= 0 else "sane")


def judge_ports(busy: tuple[int, ...], *, node_runs: bool) -> Check:
    """Judge our TCP ports by those that cannot be bound."""
    if not busy:
        return ok("ports", "free")
    listed = ", ".join(map(str, busy))
    if node_runs:
        return ok("ports", f"{listed} in use by this machine's node")
    return Check("ports", "fail", f"{listed} in use by another program", "xos up cannot start a node", f"ss -ltnp 'sport = :{busy[0]}'")


def judge_nats(version_text: str | None) -> Check:
    """Judge nats-server by the text of `nats-server --version`, None if it is not there."""
    if version_text is None:
        return Check("nats-server", "fail", "not installed", "no core node can run here", SETUP)
    text = ".".join(map(str, version_of(version_text)))
    if version_of(version_text) < (2, 15):
        return Check("nats-server", "fail", f"{text or version_text} is too old", "no core node can run here", SETUP)
    return ok("nats-server", text)


def judge_sshd(path: str | None) -> Check:
    """Judge OpenSSH's server by its path, None if it is not there."""
    if path is None:
        return Check("sshd", "warn", "not installed", "stock ssh, scp and sftp cannot reach this node", "apt-get install openssh-server")
    return ok("sshd", path)


def judge_restic(path: str | None) -> Check:
    """Judge restic by its path, None if it is not there."""
    if path is None:
        return Check("restic", "warn", "not installed", "as a core node, this machine cannot back volumes up", "apt-get install restic")
    return ok("restic", path)


def judge_nft(trial: tuple[int, str] | None, *, root: bool, policies: tuple[int, str] = (0, "")) -> Check:
    """Judge packet filtering by (exit code, output) of loading a node's rules, None if nft is not there, and of setting its XFRM policies."""
    cost = 'no job starts, unless node.json has "network": "none"'
    if trial is None:
        return Check("nft", "fail", "not installed", cost, "apt-get install nftables")
    if not root:
        return ok("nft", "installed, not tried without root")
    if trial[0]:
        first = trial[1].strip().partition("\n")[0]  # the following lines quote the rule
        mend = "boot a kernel with CONFIG_NF_TABLES_INET, CONFIG_NFT_FIB_INET, NAT and connection tracking; in a container give CAP_NET_ADMIN"
        return Check("nft", "fail", f"the rules for jobs cannot be loaded: {one_line(first)}", cost, mend)
    if policies[0]:
        cost = "after a reload of the firewall, jobs can reach this machine until the node has restored its rules"
        return Check("nft", "warn", f"no XFRM policies: {one_line(policies[1])}", cost, "modprobe xfrm_user")
    return ok("nft", "works")


def judge_job_rules(rules: Rules) -> Check:
    """Judge by the machine's packet filters whether a running node has its rules for jobs."""
    name = "jobs' rules"
    if not rules.has_job_rules():
        detail = f"the node runs, but its tables inet {TABLE}* are missing or incomplete"
        return Check(name, "fail", detail, "running jobs have no network, and no job starts", "xos up --restart")
    return ok(name, f"the tables inet {TABLE}* are loaded")


def judge_job_network(rules: Rules | None, way_out: str, ranges: Ranges = DEFAULTS) -> Check:
    """Judge by the machine's packet filters (None: they cannot be read) whether jobs reach others through interface `way_out`."""
    name = "jobs' network"
    if rules is None or not way_out:
        return ok(name, _UNREAD if rules is None else "this machine has no network")
    if blocked := blocks_jobs(rules, way_out, ranges):
        mend = "; ".join(dict.fromkeys(let_jobs_pass(rules, chain) for chain in blocked))
        return Check(name, "warn", f"dropped by {_chains(blocked)}", "programs of jobs reach no other machine and find no names", mend)
    return ok(name, "no firewall is in its way")


def judge_openness(rules: Rules | None, ways_in: tuple[str, ...], ports: tuple[int, ...]) -> Check:
    """Judge by the machine's packet filters whether others reach the ports that every node needs, by any of its interfaces."""
    name = "open ports"
    if rules is None or not ways_in:
        return ok(name, _UNREAD if rules is None else "this machine has no network")
    closed = {port: chains for port in ports if (chains := blocks_port(rules, ways_in, port))}
    if closed:
        chains = list(dict.fromkeys(chain for found in closed.values() for chain in found))
        mend = "; ".join(dict.fromkeys(open_node_ports(rules, chain) for chain in chains))
        listed = ", ".join(map(str, closed))
        return Check(name, "warn", f"{listed} closed by {_chains(chains)}", "other machines cannot send programs here, or read files that lie here", mend)
    return ok(name, "no firewall closes them")


def judge_vxlan(rules: Rules | None, ways_in: tuple[str, ...]) -> Check:
    """Judge by the machine's packet filters whether vxlan reaches a node that has private networks."""
    name, port = "vxlan", f"{VXLAN_PORT}/udp"
    if rules is None or not ways_in:
        return ok(name, _UNREAD if rules is None else "this machine has no network")
    if chains := blocks_port(rules, ways_in, VXLAN_PORT, "udp"):
        mend = "; ".join(dict.fromkeys(open_node_ports(rules, chain, "udp") for chain in chains))
        return Check(name, "warn", f"{port} closed by {_chains(chains)}", "parts of parallel jobs use TLS, which is slower", mend)
    return ok(name, f"no firewall closes {port}")


def _chains(chains: list[tuple[str, str, str]]) -> str:
    return ", ".join(f"chain {name} of table {family} {table}" for family, table, name in chains)


def judge_names(servers: tuple[str, ...], own: frozenset[str]) -> Check:
    """Judge the name servers that jobs are given; `own` are this machine's addresses among them, of which jobs reach no port."""
    name = "names in jobs"
    if not servers:
        return ok(name, "this machine asks no name server")
    if reached := [server for server in servers if serves_jobs(server) and server not in own]:
        return ok(name, f"from {', '.join(reached)}")
    mend = f"add `nameserver ADDRESS` with a server of your network to {MACHINES}, below what is there: this machine asks it last"
    return Check(name, "warn", f"only {', '.join(servers)}, which jobs cannot reach", "programs of jobs find no machine by its name", mend)


def judge_keyrings(*, present: bool) -> Check:
    """Judge kernel keyrings by /proc/keys."""
    if not present:
        return Check("keyrings", "warn", "the kernel has no keyrings", "session keys live in the agent only", "boot a kernel with CONFIG_KEYS")
    return ok("keyrings", "present")


def judge_userfaultfd(*, present: bool, allowed: bool) -> Check:
    """Judge user-space page faults: known to the kernel, and open to this user."""
    cost = "no shared memory objects, no post-copy migration"
    if not present:
        return Check("userfaultfd", "warn", "the kernel has none", cost, "boot a kernel with CONFIG_USERFAULTFD")
    if not allowed:
        return Check("userfaultfd", "warn", "for root only", cost, "sysctl vm.unprivileged_userfaultfd=1")
    return ok("userfaultfd", "usable")


def judge_trial_job(failure: str | None) -> Check:
    """Judge the sandbox by the reason why a trial job failed: "" if the job ran, None if it was not tried."""
    name = "trial job"
    if failure is None:
        return Check(name, "warn", "skipped: only root can start a sandbox", "it is not known whether jobs start here", "sudo xos doctor")
    if failure:
        last = failure.strip().splitlines()[-1][:400]
        fix = "fix the other rows first, then run `xos doctor` again"
        if "setrlimit (RLIM_MEMLOCK)" in last:  # crun 1.8 raises this limit before it loads the job's device filter
            fix = "this crun needs the capability CAP_SYS_RESOURCE; install the XtreemOS package, which includes a newer crun"
        return Check(name, "fail", f"failed: {last}", "this machine cannot run jobs", fix)
    return ok(name, "ran in a sandbox")


def judge_native(missing: tuple[str, ...]) -> Check:
    """Judge our own compiled programs."""
    if missing:
        return Check("native programs", "warn", "not built: " + ", ".join(missing), "xos run starts about 10 ms later", "apt-get install gcc libc6-dev; make setup")
    return ok("native programs", "built")


def one_line(text: str) -> str:
    """Return the last line of a program's output that says something, at most 120 characters."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return lines[-1][:120] if lines else "it failed without a word"
