"""The table of methods by callers: who may call what, on every server of a node.

`tests/t5_system/vo/test_guards.py` makes each call of each row as each caller, by `kits.direct`, and compares the outcomes with the cells.
`tests/t0_pure/test_method_table.py` fails for a method without a row.

A row's parameters name something that belongs to *member*: a job on the core node, a volume with a file, a service, a reservation. The
other callers aim at the same thing. Rows run from top to bottom, so a row may use the answer to an earlier one.

| caller | who |
|---|---|
| nobody | a client without a certificate |
| guest | an administrator of another VO, which the core node serves, too |
| member | the owner of everything that the rows name |
| other | another member |
| job | the credentials of another job of the member |
| admin | an administrator of the VO |
| adminjob | the credentials of an administrator's job |
| node | a node that is not core; the two jobs above run there |
| core | the core node |
| personal | a personal node of *other*; its column is `personal_cell` |

A cell is `+` if the caller gets past the guard, `0` if the call is answered without what the row `shows`, or a letter of `REFUSALS`.
A call that would do harm is given parameters that fail after the guard; `then` names that error, which counts as `+`.
"""

from __future__ import annotations

import os
import signal
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from xtreemos import names
from xtreemos.aem.detached.model import Query, encode
from xtreemos.xtreemfs.checksums import sums_of
from xtreemos.xtreemfs.directory import heartbeat
from xtreemos.xtreemfs.model import OsdRecord, Standby, VolumePolicy, VolumeRecord, volume_of
from xtreemos.xtreemfs.protocol import async_metadata, backup, health, repair, replicas, snapshots, standby, volume_moves
from xtreemos.xtreemfs.protocol import messages as p

CALLERS = ("nobody", "guest", "member", "other", "job", "admin", "adminjob", "node", "core")
LOCAL_CALLERS = ("root", "member", "stranger")
"""At Unix sockets: root, the member's account, and an account that is not the grid's."""

REFUSALS = {
    "A": "not-allowed",
    "B": "bad-credential",
    "C": "capability-refused",
    "E": "EACCES",
    "F": "not-for-you",
    "H": "job-not-here",
    "I": "EINVAL",
    "J": "no-such-job",
    "K": "signer-unknown",
    "L": "no-children",
    "M": "no-such-member",
    "N": "not-found",
    "O": "not-your-reservation",
    "P": "refused",
    "R": "EPERM",
    "S": "ESTALE",
    "T": "ticket-refused",
    "U": "not-trusted",
    "V": "volume-unknown",
    "W": "no-checkpoint",
    "X": "not-connected",  # the server has refused the connection itself
    "Y": "usage",  # for this caller there is no such method
    "Z": "no-responders",  # nobody listens in the account of the caller's VO
}
"""Error codes by their letter in a cell."""

VOLUME, FILE, SERVICE, TOPIC = "guarded", b"secret", "guarded", "guarded"
MANIFEST = backup.Manifest(name=VOLUME, owner="nobody", kind="shared", policy=VolumePolicy())
QUESTION = encode(Query(method=""))
RESERVATION = "r" + "a" * 12
NOW_NS = time.time_ns()


@dataclass(frozen=True)
class Row:
    """One method. `params` makes its parameters from the scene (`kits.direct.Scene`).

    `then`: the error, as "code" or "code: part of the message", that an admitted caller gets. `shows`: text that only an admitted caller
    finds in the answer. `waits`: an admitted caller gets no answer for now. `leased`: the caller first asks for the file's write lease.
    `variant` tells a second row of a method from the first.
    """

    method: str
    cells: str
    params: Callable[[Any], Any] = lambda _scene: {}
    then: str = ""
    shows: Callable[[Any], str] | None = None
    waits: bool = False
    leased: bool = False
    variant: str = ""


def _job(scene: Any) -> dict[str, Any]:
    return {"job": scene.job}


def _job_id(scene: Any) -> str:
    return str(scene.job)


def _part(scene: Any) -> dict[str, Any]:
    nodes = ["n1", "n2"] if scene.first_node == "n1" else ["n2", "n1"]
    return {"job": scene.parallel, "user": scene.member, "to": nodes.index("n1"), "from": nodes.index("n2"), "nodes": nodes}


def _spec(scene: Any) -> dict[str, Any]:
    return {"job": names.job_id(os.urandom(8)), "vo": "demo", "user": scene.member, "argv": ["true"], "cwd": "/tmp"}


def _hold(scene: Any) -> dict[str, Any]:
    return {"id": RESERVATION if scene.caller == "member" else names.reservation_id(os.urandom(8)), "cpus": 0.1, **_tomorrow()}


def _tomorrow() -> dict[str, float]:
    return {"begins_at": time.time() + 86400, "ends_at": time.time() + 86460}


def _checkpoint(scene: Any) -> dict[str, Any]:
    return {"id": scene.answers["job.save"]["id"]}


def _claim(scene: Any) -> dict[str, Any]:
    return {"name": SERVICE, "port": 8080, "share": "owner", "job": scene.service_job}


def _lock(scene: Any) -> p.LockRow:
    return p.LockRow(scene.file, "p", 1, 0, 9, False, 7)


def _update(scene: Any) -> p.Update:
    return p.Update(scene.file, scene.epoch, mtime_ns=NOW_NS)


def _new_name(scene: Any, prefix: str) -> bytes:
    return f"{prefix}-{scene.caller}".encode()


def _tell(scene: Any) -> async_metadata.Tell:
    change = async_metadata.SetAttr(scene.file, NOW_NS, mtime_ns=NOW_NS)
    return async_metadata.Tell((async_metadata.Step(scene.who, 1, ((scene.file, scene.epoch),), change),))


def _replay(scene: Any) -> async_metadata.Tell:
    change = async_metadata.SetAttr(scene.file, time.time_ns(), mtime_ns=NOW_NS)
    return async_metadata.Tell((async_metadata.Step(scene.who, time.time_ns(), (), change),))


def _follow(_scene: Any) -> standby.Follow:
    return standby.Follow("no format", 0, 0, (), Standby(node="n1", address=""))


def _patch(scene: Any) -> p.OsdWrites:
    return p.OsdWrites((p.OsdPatch(scene.rights, 0, (p.OsdPart(0, b"x", sums_of(b"x", 0)),)),))


def _sent(subject: str, cells: str) -> Row:
    return Row(subject, cells, shows=lambda _scene: "True")


BAD = "bad-params"
NO_PART = "usage: no parallel job"

# fmt: off
# The cells' columns:           nobody guest member other job admin adminjob node core
XOSD = (
    Row("ping",                 "+ + + + + + + + +"),
    Row("grid.facts",           "+ + + + + + + + +"),
    Row("node.reach",           "F F F F F F F + +"),
    Row("personal.registry",    "F F F F F F F F F"),
    Row("health.vo",            "F 0 + + F + F F F", shows=lambda s: "'demo'"),
    Row("mail.notify",          "F F F F F F F + +", then="usage"),
    Row("health.head",          "F F F F F F F + +"),
    Row("pool.survey",          "F F F F F F F F +", lambda s: {"pool": "none"}),
    Row("health.silent",        "F F F F F F F + +"),
    Row("account.consent",      "F + + + F + F F F", then="not-found"),
    Row("node.console",         "F + + + F + F F F"),
    Row("core.ready",           "F F F F F F F + +"),
    Row("core.enlist",          "F F F F F F F P +", then="usage"),
    Row("core.moved",           "F F F F F F F P +", lambda s: s.answers["grid.facts"]),
    Row("dir.publish",          "F F F F F F F P P"),
    Row("dir.put",              "F F F F F F F + P", lambda s: {"key": "osd.n2", "value": b"no record"}, then="usage"),
    Row("site.token",           "F + + + + + + + +", then="try-later: head of a site"),
    Row("site.topics",          "F + + + F + F + +", then="try-later: head of a site"),
    Row("site.registry",        "F + + + + + + F F", then="try-later: head of a site"),
    Row("site.state",           "F F F F F F F F +"),
    Row("site.keys",            "F F F F F F F F F"),
    Row("dir.mark",             "F F F F F F F + +"),
    Row("dir.heartbeats",       "F F F F F F F P +", lambda s: {"beats": heartbeat.encode([heartbeat.of(OsdRecord(node="nowhere", address=""))])}),
    Row("relay.line",           "F F F F F F F + +"),
    Row("relay.list",           "F + + + F + F F F"),
    Row("relay.open",           "F + + + + + + + +", lambda s: {"node": "nowhere", "door": "rpc"}, then="no-connection: no line"),
    Row("relay.open",           "F F F + F F F F F", lambda s: {"node": "down_dave", "door": "rpc"}, then="no-connection: no line", variant="a personal node"),
    Row("files.delegate",       "F T + T + T T F F", lambda s: {"ticket": s.ticket_for_core}),
    Row("files.ask",            "F + + + F + F F F", lambda s: {"method": "volumes"}),
    Row("image.find",           "F + + + F + F F F", lambda s: {"name": "none"}),
    Row("audit.search",         "F 0 A A F + F F F", lambda s: {"what": "cda.login"}, shows=lambda s: "'demo'"),
    Row("seat.take",            "F + + + F + F F F", then="usage: is no uid"),
    Row("run.carry",            "F + + + + + + F F"),
    Row("run.start",            "F P + P F P F F F", lambda s: {"spec": _spec(s)}),
    Row("run.start",            "F P + P F P F F F", lambda s: {"spec": _spec(s) | {"where": "containers"}}, then="not-matching", variant="containers"),
    Row("run.start",            "F P + P F P F F F", lambda s: {"spec": _spec(s) | {"where": "rdma"}}, then="not-matching", variant="rdma"),
    Row("program.check",        "F P + P F P F F F", lambda s: {"spec": _spec(s)}),
    Row("run.void",             "F 0 + 0 F 0 F F F", _job, shows=lambda s: "True"),
    Row("job.list",             "F 0 + 0 + + 0 F F", lambda s: {"everybody": True}, shows=_job_id),
    Row("ssh.attend",           "F + + + F + F F F", waits=True),
    Row("ssh.sessions",         "F + + + F + F F F"),
    Row("cluster.attend",       "F + + + F + F F F", then="not-found"),
    Row("cluster.vouch",        "F + + + F + F F F"),
    Row("cluster.processes",    "F + + + + + + + +", then="not-found"),
    Row("cluster.signal",       "F + + + + + + + +", then="not-found"),
    Row("job.processes",        "F 0 + 0 F 0 F F F", shows=_job_id),
    Row("job.stat",             "F H + H F H F F F", _job),
    Row("job.logs",             "F H + H F H F F F", _job),
    Row("job.output",           "F + + + F + F F F", lambda s: {"job": s.job, "attempt": 1, "stream": 3}, then="usage: job.output"),
    Row("job.attach",           "F H + H F H F F F", lambda s: {"job": s.job, "describe": True}, then="job-not-here: has no terminal"),
    Row("job.signal",           "F H + H F H F F F", lambda s: {"job": s.job, "signal": int(signal.SIGCONT)}),
    Row("job.running",          "F 0 + 0 F 0 F F F", shows=_job_id),
    Row("job.cancel",           "F H + H F H F F F", lambda s: {"job": s.job, "signal": 0}, then="usage: does not cancel"),
    Row("job.sublease",         "F + + + + + + F F", lambda s: {"attempt": 1, "ends_s": 0.0}),
    Row("job.signal_one",       "F H + H F H F F F", lambda s: {"job": s.job, "pid": 1, "signal": 0}, then="job-not-here: has no process"),
    Row("job.wait",             "F H + H F H F F F", _job, waits=True),
    Row("job.vouch",            "F H + H F H F F F", _job),
    Row("job.display",          "F H + H F H F F F", _job, then="job-not-here: has no display"),
    Row("job.follow",           "F H + H F H F F F", lambda s: {"job": s.job, "node": "n2"}),
    Row("job.stays",            "F H + H F H F F F", lambda s: {"job": s.job}),
    Row("job.move",             "F H + H F H F F F", lambda s: {"job": s.job, "node": "n1"}, then="usage: already"),
    Row("job.save",             "F H + H F H F F F", _job),
    Row("job.credentials",      "F F F F F F F + L", lambda s: s.asked_for_job),
    Row("checkpoint.list",      "F 0 + 0 F 0 F F F", shows=_job_id),
    Row("checkpoint.read",      "F W + W F W F F F", _checkpoint),
    Row("checkpoint.remove",    "F W + W F W F F F", _checkpoint),
    Row("move.expect",          "F P + P F P F F F", lambda s: {"spec": _spec(s), "sender": "n2"}),
    Row("move.placed",          "F F F F F F F + +", lambda s: {"node": "n2", **{key: s.asked_for_job[key] for key in ("job", "submission")}}),
    Row("move.take",            "F F F F F F F + U", then="bad-image"),
    Row("move.compare",         "F F F F F F F + U", then="bad-image"),
    Row("move.drop",            "F F F F F F F + +", _job),
    Row("part.join",            "F H + H F H F F F", _job, then=NO_PART),
    Row("part.add",             "F H + H F H F F F", _job, then=NO_PART),
    Row("part.moved",           "F H + H F H F F F", _job, then=NO_PART),
    Row("part.waits",           "F H + H F H F F F", _job, then=NO_PART),
    Row("part.drained",         "F + + + F + F F F", _job),
    Row("part.notice",          "F H + H F H F F F", lambda s: {"job": s.job, "text": "x", "paths": []}, then=NO_PART),
    Row("part.save",            "F H + H F H F F F", lambda s: {"job": s.job, "id": "c" + "a" * 12}, then=NO_PART),
    Row("part.news",            "F F F F F F F + P", _part),
    Row("part.link",            "F F F F F F F + P", _part),
    Row("part.carry",           "F F F F F F F + P", _part),
    Row("reserve.hold",         "F + + + F + F F F", _hold),
    Row("reserve.keep",         "F O + O F O F F F", lambda s: {"id": RESERVATION, "nodes": ["n1"]}),
    Row("reserve.list",         "F 0 + 0 + 0 0 F F", shows=lambda s: RESERVATION),
    Row("reserve.list",         "F 0 + 0 + + 0 F F", lambda s: {"all": True}, shows=lambda s: RESERVATION, variant="of all"),
    Row("reserve.drop",         "F O + O F + F F F", lambda s: {"id": RESERVATION}),
    Row("node.guests",          "F + A A F + F F F"),
    Row("rss.gossip",           "F F F F F F F F +", then="usage"),
    Row("rss.step",             "F F F F F F F F +"),
    Row("rss.announce",         "F F F F F F F F +", then="usage"),
    Row("rss.nodes",            "F + + + + + + + +", lambda s: {"where": "", "count": 1}),
    Row("attr.set",             "F + + + P + P F F", then="usage"),
    Row("service.find",         "F 0 + + F + F + +", lambda s: {"name": SERVICE}, shows=lambda s: "n1"),
    Row("service.receipt",      "F F F F F F F F +", lambda s: {"name": SERVICE}),
    Row("service.proof",        "F F F F F F F + L", lambda s: {"name": SERVICE, **{key: s.asked_for_job[key] for key in ("job", "submission")}}),
    Row("topics.token",         "F F F F F F F + T", lambda s: {"key": s.nats_key, "ticket": s.ticket_for_node}),
    Row("service.connect",      "F N + P F P F + B", lambda s: {"name": SERVICE, **s.answers["service.proof"]}, then="try-later: has not opened port"),
    Row("service.proof",        "F F F F F F F + L", lambda s: {"name": "@ports", **{key: s.asked_for_job[key] for key in ("job", "submission")}}, variant="ports"),
    Row("port.connect",         "F F F F F F F + B", lambda s: {"address": "10.244.0.2", "port": 80, **s.answers["service.proof"]}, then="port-closed"),
    Row("site.jobs",            "F F F F F F F F +", then="usage"),
    Row("site.jobs",            "F F F F F F F F F", lambda s: {"from": "other/1", "to": "core/", "message": b""}, variant="as another site"),
    Row("site.ask",             "F F + F + F F F F", lambda s: {"subject": f"jobs.q.{s.member}.list", "data": QUESTION}),
    Row("site.ask",             "F F F F F F F F +", lambda s: {"subject": "jobs.q.system.whereabouts", "data": QUESTION}, variant="placements"),
    Row("site.ask",             "F F F F F F F F F", lambda s: {"subject": "jobs.q.system.site", "data": QUESTION}, variant="as a manager"),
    Row("site.submit",          "F F + F + F F F F", lambda s: {"record": s.asked_for_job["submission"]}),
    Row("usage.report",         "F F F F F F F + +", then=BAD),
    Row("usage.summary",        "F 0 + 0 F + F F F", lambda s: {"first": 20_000, "last": 20_000}, shows=lambda s: s.member),
    Row("usage.budgets",        "F + + + F + F F F"),
    Row("policy.ask",           "F M + A + + A F F", lambda s: {"user": s.member, "program": "true"}),
    Row("policy.replay",        "F + A A F + F F F", then=BAD),
    Row("files.roots",          "F + + + F + F F F", waits=True),
    Row("files.leave",          "F + + + F + F F F"),
)
"""The node daemon's TLS port. The guest connects as a member of their own VO."""

CDA = (
    Row("cda.trust",            "+ X + + + + + + +"),
    Row("cda.challenge",        "+ X + + F + F + +", lambda s: {"purpose": "login", "subject": s.member}),
    Row("cda.renew_lapsed",     "+ X + + F + F + +", then=BAD),
    Row("cda.login",            "+ X + + F + F + +", then=BAD),
    Row("cda.first_totp",       "+ X + + F + F + +", then=BAD),
    Row("cda.provider_names",   "+ X + + F + F + +"),
    Row("cda.begin_login",      "+ X + + F + F + +", then="not-found: no identity provider"),
    Row("cda.finish_login",     "+ X + + F + F + +", lambda s: {"flow": "guessed"}, then="replayed"),
    Row("cda.login_by_vo",      "+ X + + F + F + +", then=BAD),
    Row("cda.confirm_member",   "+ X + + F + F + +", lambda s: {"voucher": "guessed", "audience": bytes(32)}),
    Row("cda.vouch",            "A X + + F + F A A", lambda s: {"audience": bytes(32)}),
    Row("cda.trust_vo",         "A X A A F + F A A", then=BAD),
    Row("cda.set_totp",         "A X + + F + F A A", then=BAD),
    Row("cda.providers",        "A X A A F + F A A"),
    Row("cda.add_provider",     "A X A A F + F A A", then=BAD),
    Row("cda.remove_provider",  "A X A A F + F A A", then=BAD),
    Row("cda.check_identity",   "A X A A F + F A A", lambda s: {"user": s.member}),
    Row("cda.robots",           "A X A A F + F A A"),
    Row("cda.add_robot",        "A X A A F + F A A", then=BAD),
    Row("cda.add_robot_token",  "A X A A F + F A A", then=BAD),
    Row("cda.revoke_robot_token", "A X A A F + F A A", then=BAD),
    Row("cda.accept",           "+ X + + F + F + +", then=BAD),
    Row("cda.join_node",        "+ X + + F + F + +", then=BAD),
    Row("cda.state_release",    "A X A A F A F + +", then=BAD),
    Row("cda.readmit_node",     "+ X + + F + F + +", then=BAD),
    Row("cda.personal_join",    "+ X + + F + F + +", then=BAD),
    Row("cda.personal_renew",   "+ X + + F + F + +", then=BAD),
    Row("cda.personal_invite",  "A X + + F + F A A"),
    Row("cda.personal_list",    "A X + 0 F + F A A", shows=lambda s: f"admin_{s.member}"),
    Row("cda.personal_remove",  "A X + M F + F A A", lambda s: {"node": f"{'admin' if s.caller == 'admin' else 'member'}_{s.member}"}),
    Row("cda.set_personal_limit", "A X A A F + F A A", then=BAD),
    Row("cda.members",          "A X + + F + F + +"),
    Row("cda.node_list",        "A X + + + + + + +"),
    Row("cda.standing_on",      "A X + + + + + A A"),
    Row("cda.images",           "A X + + + + + A A"),
    Row("cda.offer_image",      "A X A A F + F A A", then=BAD),
    Row("cda.set_default_image", "A X A A F + F A A", then=BAD),
    Row("cda.set_standing_on",  "A X + + F + F A A", then=BAD),
    Row("cda.rules",            "A X + + F + F + +"),
    Row("cda.settings",         "A X + + F + F + +"),
    Row("cda.topics",           "A X + + F + F + +", lambda s: {"key": s.nats_key, "user": s.member}),
    Row("cda.topic_shares",     "A X + + F + F A A"),
    Row("cda.whoami",           "A X + + F + F A A"),
    Row("cda.sessions",         "A X + 0 F 0 F A A", shows=lambda s: s.spare_sids[0]),
    Row("cda.renew",            "A X + + F + F A A", then=BAD),
    Row("cda.login_way",        "A X + + F + F A A"),
    Row("cda.set_password",     "A X + + F + F A A", then=BAD),
    Row("cda.revoke_session",   "A X + M F + F A A", lambda s: {"sid": s.spare_sids[s.caller == "admin"]}),
    Row("cda.services",         "A X + + F + F A A"),
    Row("cda.claim_service",    "A X + A F A F A A", _claim),
    Row("cda.release_service",  "A X + A F + F A A", lambda s: {"name": f"{SERVICE}-{'admin' if s.caller == 'admin' else 'member'}"}),
    Row("cda.create_temporary_vo", "A X + + + + + A A", lambda s: {"name": f"guards-{s.caller}"}),
    Row("cda.temporary_vos",    "A X + 0 F + F A A", shows=lambda _s: "guards-member"),
    Row("cda.temporary_vo",     "A X + A + A A A A", lambda _s: {"name": "guards-member"}),
    Row("cda.renew_temporary_vo", "A X + A A A A A A", lambda _s: {"name": "guards-member"}),
    Row("cda.end_temporary_vo", "A X + A A + A A A", lambda s: {"name": "guards-member" if s.caller == "member" else "guards-other" if s.caller == "admin" else "guards-admin"}),
    Row("cda.create_site",      "A X A A F + F A A", then=BAD),
    Row("cda.replace_head",     "A X A A F + F A A", then=BAD),
    Row("cda.renew_site_keys",  "A X A A F + F A A", then=BAD),
    Row("cda.remove_site",      "A X A A F + F A A", then=BAD),
    Row("cda.site_list",        "A X + + F + F A A"),
    Row("cda.site",             "A X + + F + F A A", then=BAD),
    Row("cda.own_site",         "A X A A F A F + +"),
    Row("cda.isolation",        "A X + + F + F A A"),
    Row("cda.set_isolation",    "A X A A F + F A A", then=BAD),
    Row("cda.member",           "A X + A F + F A A", lambda s: {"user": s.member}),
    Row("cda.member_sessions",  "A X A A F + F A A", lambda s: {"user": s.member}),
    Row("cda.end_dates",        "A X + + F + F A A"),
    Row("cda.set_end_date",     "A X A A F + F A A", then=BAD),
    Row("cda.withdrawals",      "A X + + F + F A A"),
    Row("cda.report_withdrawal", "A X A A F A F + +", then=BAD),
    Row("cda.reminders",        "A X + + F + F A A"),
    Row("cda.add_form",         "A X A A F + F A A"),
    Row("cda.forms",            "A X A A F + F A A"),
    Row("cda.remove_form",      "A X A A F + F A A", then=BAD),
    Row("cda.set_manager",      "A X A A F + F A A", then=BAD),
    Row("cda.read_form",        "+ X + + F + F + +", then=BAD),
    Row("cda.apply",            "+ X + + F + F + +", then=BAD),
    Row("cda.applications",     "A X A A F + F A A"),
    Row("cda.approve",          "A X A A F + F A A", lambda s: {"id": "0" * 16}, then="not-found: no application"),
    Row("cda.reject",           "A X A A F + F A A", lambda s: {"id": "0" * 16, "reason": "no"}, then="not-found: no application"),
    Row("cda.invite",           "A X A A F + F A A", lambda s: {"user": "erin"}),
    Row("cda.change_groups",    "A X A A F + F A A", lambda s: {"user": "erin", "add": ["staff"]}),
    Row("cda.set_groups",       "A X A A F + F A A", lambda s: {"user": "erin", "groups": ["staff"]}),
    Row("cda.set_roles",        "A X A A F + F A A", then=BAD),
    Row("cda.suspend",          "A X A A F + F A A", then=BAD),
    Row("cda.restore",          "A X A A F + F A A", then=BAD),
    Row("cda.remove",           "A X A A F + F A A", then=BAD),
    Row("cda.erase",            "A X A A F + F A A", then=BAD),
    Row("cda.set_person",       "A X A A F + F A A", then=BAD),
    Row("cda.plan_roster",      "A X A A F + F A A", then=BAD),
    Row("cda.mail",             "A X A A F + F A A"),
    Row("cda.set_mail",         "A X A A F + F A A", then=BAD),
    Row("cda.set_webhook",      "A X A A F + F A A", then=BAD),
    Row("cda.retry_mail",       "A X A A F + F A A"),
    Row("cda.test_mail",        "A X A A F + F A A", lambda s: {"unknown": 1}, then=BAD),
    Row("cda.close",            "A X A A F + F A A", lambda s: {"unknown": 1}, then=BAD),
    Row("cda.reopen",           "A X A A F + F A A"),
    Row("cda.resource_invite",  "A X A A F + F A A"),
    Row("cda.revoke_join_tokens", "A X A A F + F A A"),
    Row("cda.tokens",           "A X A A F + F A A"),
    Row("cda.revoke_token",     "A X A A F + F A A", then=BAD),
    Row("cda.storage",          "A X + + F + F + +"),
    Row("cda.home_site",        "A X + + F + F A A"),
    Row("cda.set_storage",      "A X A A F + F A A"),
    Row("cda.caps",             "A X + + F + F + +"),
    Row("cda.set_cap",          "A X A A F + F A A", then=BAD),
    Row("cda.shares",           "A X + + F + F + +"),
    Row("cda.set_share",        "A X A A F + F A A", then=BAD),
    Row("cda.set_rules",        "A X A A F + F A A", then=BAD),
    Row("cda.set_settings",     "A X A A F + F A A"),
    Row("cda.rule_versions",    "A X A A F + F A A"),
    Row("cda.rule_version",     "A X A A F + F A A", then=BAD),
    Row("cda.portal",           "A X + + F + F A A"),
    Row("cda.set_portal",       "A X A A F + F A A", then=BAD),
    Row("cda.defaults",         "A X + + F + F A A"),
    Row("cda.set_defaults",     "A X A A F + F A A", then=BAD),
    Row("cda.set_budget",       "A X A A F + F A A", then=BAD),
    Row("cda.standing_on_of",   "A X A A F + F A A", then=BAD),
    Row("cda.accept_share",     "A X A A F + F A A", then=BAD),
    Row("cda.share_topics",     "A X A A F + F A A", then=BAD),
    Row("cda.accept_topics",    "A X A A F + F A A", then=BAD),
    Row("cda.attest_node",      "A X A A F + F A A", then=BAD),
    Row("cda.remove_node",      "A X A A F + F A A", lambda s: {"node": "nowhere"}, then="no-such-member: has no node"),
    Row("cda.audit_heads",      "A X A A F + F + +"),
    Row("cda.audit_note",       "A X A A F A F + +", then=BAD),
    Row("cda.cluster_found",    "A X A A F A F + +", then=BAD),
    Row("cda.cluster_invite",   "A X A A F A F + +", then=BAD),
    Row("cda.cluster_join",     "A X A A F A F + +", then=BAD),
    Row("cda.cluster_settings", "A X A A F A F + +", then=BAD),
    Row("cda.cluster_remove",   "A X A A F A F + +", then=BAD),
    Row("cda.cluster_dissolve", "A X A A F + F A A", then=BAD),
    Row("cda.move_node",        "A X A A F A F + +", then=BAD),
    Row("cda.renew_node",       "A X A A F A F + +", then=BAD),
    Row("cda.issuing_keys",     "A X A A F A F A +"),
    Row("cda.logout",           "A X + + F + F A A"),
)
"""The credential distribution authority, at the same port. The guest asks for this VO's, not their own."""

MANAGER = (
    Row("list",                 "X 0 + 0 + + 0 P +", lambda s: {"all": True}, shows=_job_id),
    Row("status",               "X J + J + + J P +", lambda s: {"jobs": [s.job]}),
    Row("wait",                 "X J + J + + J P +", lambda s: {"jobs": [s.ended_job]}),
    Row("flow",                 "X + + + + + + P +", lambda s: {"flow": "none"}),
    Row("numbers",              "X + + + + + + P +", lambda s: {"count": 1}),
    Row("service",              "X 0 + 0 + 0 0 P +", lambda s: {"name": SERVICE}, shows=lambda s: "n1"),
    Row("submission",           "X 0 + 0 + 0 0 P +", _job, shows=_job_id),
    Row("kill",                 "X J + J + P J P +", lambda s: {"job": s.job, "signal": int(signal.SIGCONT)}),
    Row("control",              "X J + J P J J P P", lambda s: {"jobs": [s.job], "is_held": False}),
    Row("parts",                "X J + J + + J P +", lambda s: {"job": s.job, "attempt": 0, "how": "ended"}),
    Row("turn",                 "X + + + + + + P +", lambda s: {"job": s.job, "is_over": True}),
    Row("placed",               "X Y Y Y Y Y Y P +", lambda s: {"claims": [[s.member, "n1"]]}),
    Row("whereabouts",          "X Y Y Y Y Y Y P +", lambda s: {"user": s.member, "job": s.job}),
    Row("serving",              "X Y Y Y Y Y Y P +", lambda s: {"user": s.member, "name": SERVICE}),
    Row("moving",               "X Y Y Y Y Y Y P +", lambda s: {"job": s.job, "node": "n1", "target": ""}),
)
"""The manager of detached jobs, over NATS. Users ask in their own name, nodes in the member's; the core node asks about placements as `system`."""

SUBJECTS = (
    _sent("jobs.submit.bob.x",    "X P + P + P P P +"),
    _sent("jobs.q.bob.x",         "X P + P + P P P +"),
    _sent("jobs.q.system.x",      "X P P P P P P P +"),
    _sent("cda.user.bob.x",       "X P + P + P P P +"),
    _sent("cda.node.n2.x",        "X P P P P P P + +"),
    _sent("nodes.query",          "X 0 + + + + + + +"),
    _sent("nodes.sample",         "X 0 + + + + + + +"),
    _sent("node.n2.query",        "X Z + + + + + + +"),
    _sent("jobs.nodes",           "X 0 + + + + + + +"),
    _sent("nodes.x",              "X P P P P P P + +"),
    _sent("_INBOX.x",             "X P P P P P P + +"),
    _sent("beat.n2",              "X P P P P P P + +"),
    _sent("beat.box_dave",        "X P P P P P P P +"),
    _sent("personalbeat.box_dave", "X P P P P P P P +"),
    _sent("personalbeat.box_bob", "X P P P P P P P +"),
    _sent("beat.n1",              "X P P P P P P P +"),
    _sent("jobs.ended.n2.x",      "X P P P P P P + +"),
    _sent("jobs.ended.n1.x",      "X P P P P P P P +"),
    _sent("node.n2.jobs",         "X P P P P P P P +"),
    _sent("jobs.log",             "X P P P P P P P +"),
    _sent("logask.x.open.x",      "X P P P P P P P +"),
    _sent("kv.pub.local.x",       "X P P P P P P P +"),
    _sent("$KV.pub.x",            "X P P P P P P P +"),
    _sent("$KV.vo.x",             "X P P P P P P P +"),
    _sent("$JS.API.STREAM.INFO.KV_pub",    "X P P P P P P + +"),
    _sent("$JS.API.STREAM.MSG.GET.KV_pub", "X P P P P P P + +"),
    _sent("$JS.API.STREAM.MSG.GET.KV_vo",  "X P P P P P P P +"),
    _sent("$JS.API.STREAM.MSG.GET.JOBSUB", "X P P P P P P P +"),
)
"""Publishing in the VO's account of NATS; `+`: a core node receives the message. The guest has an account of their own."""

_LOG = "A X + P F P F + +"
LOGS = (
    *(Row(question, _LOG) for question in ("open", "copies", "drop", "charge", "kept-list", "kept-drop")),
    *(Row(question, _LOG, then="bad-log-question") for question in ("part", "follow", "more", "leave", "trim")),
    *(Row(f"kept-{question}", _LOG, then="bad-log-question") for question in ("open", "leave")),
    *(Row(f"kept-{question}", _LOG, then="no-subscription") for question in ("follow", "more", "done", "copies")),
)
"""Questions about the log of a group whose topic the VO's rules reserve for the member. A node gets a token in the member's name."""

MRC = (
    Row("mrc.claims",           "P + + + + + + + +", lambda s: p.Claims((), True)),
    Row("mrc.session",          "P + + + + + + + +", lambda s: p.OpenSession(os.urandom(16).hex())),
    Row("mrc.act",              "P P + P + + P P P", lambda s: p.Act(s.ticket, s.volume)),
    Row("mrc.renew",            "P I + I I I I I I", lambda s: p.Renew(s.members_session)),
    Row("mrc.names",            "P + + + + + + + +", lambda s: p.Names(())),
    Row("mrc.numbers",          "P + + + + + + + +", lambda s: p.Numbers((("u", s.member),))),
    Row("mrc.struck",           "P + + + + + + + +", lambda s: replicas.Struck()),
    Row("mrc.health",           "P + + + + + + + +", lambda s: health.AskHealth(s.who)),
    Row("mrc.repairs",          "P + + + + + + + +", lambda s: repair.Repairs()),
    Row("mrc.forget",           "P + + + + + + + +", lambda s: p.Forget((s.file,))),
    Row("mrc.statfs",           "P E + + + + + + +", lambda s: p.StatFs(s.who, s.root)),
    Row("mrc.lookup",           "P E + E + E E E E", lambda s: p.Lookup(s.who, s.root, FILE)),
    Row("mrc.readdir",          "P E + E + E E E E", lambda s: p.ReadDir(s.who, s.root, 0, 10)),
    Row("mrc.getattr",          "P E + E + E E E E", lambda s: p.GetAttr(s.who, s.file)),
    Row("mrc.setattr",          "P E + E + E E E E", lambda s: p.SetAttr(s.who, s.file, NOW_NS, mode=0o600)),
    Row("mrc.setxattr",         "P E + E + E E E E", lambda s: p.SetXattr(s.who, s.file, b"user.a", b"1", 0, NOW_NS)),
    Row("mrc.getxattr",         "P E + E + E E E E", lambda s: p.GetXattr(s.who, s.file, b"user.a")),
    Row("mrc.listxattr",        "P E + E + E E E E", lambda s: p.ListXattr(s.who, s.file)),
    Row("mrc.removexattr",      "P E + E + E E E E", lambda s: p.RemoveXattr(s.who, s.file, b"user.b", NOW_NS), then="ENODATA"),
    Row("mrc.create",           "P E + E + E E E E", lambda s: p.Create(s.who, s.root, _new_name(s, "made"), stat.S_IFDIR | 0o700, 0, NOW_NS)),
    Row("mrc.link",             "P E + E + E E E E", lambda s: p.Link(s.who, s.file, s.root, _new_name(s, "link"), NOW_NS)),
    Row("mrc.rename",           "P E + E + E E E E", lambda s: p.Rename(s.who, s.root, FILE, s.root, FILE, 0, NOW_NS)),
    Row("mrc.unlink",           "P E + E + E E E E", lambda s: p.Unlink(s.who, s.root, b"link-job" if s.caller == "job" else b"link-member", NOW_NS)),
    Row("mrc.wish",             "P E + E + E E E E", lambda s: replicas.ReplicationFactor(s.who, s.file)),
    Row("mrc.executing",        "P E + E + E E E E", lambda s: p.Executing(s.who, s.program)),
    Row("mrc.acquire",          "P E + E + E E E E", lambda s: p.Acquire(s.who, s.file, 2, "rw")),
    Row("mrc.testlock",         "P E + E + E E E E", lambda s: p.TestLock(s.who, _lock(s))),
    Row("mrc.lock",             "P E + E + E E E E", lambda s: p.SetLock(s.who, _lock(s))),
    Row("mrc.inherit",          "P E + E + E E E E", lambda s: p.Inherit(s.who, _lock(s))),
    Row("mrc.marklocks",        "P E + E + E E E E", lambda s: p.MarkLocks(s.who, s.file, ())),
    Row("mrc.checklocks",       "P E + E + E E E E", lambda s: p.CheckLocks(s.who, p.MarkedLocks(s.file, 1, ()), "")),
    Row("mrc.uses",             "P E + E + E E E E", lambda s: p.FindUses(s.who, (s.file,), "")),
    Row("mrc.delegatelocks",    "P E + E + E E E E", lambda s: p.DelegateLocks(s.who, s.file, "p", ())),
    Row("mrc.returnlocks",      "P + + + + + + + +", lambda s: p.ReturnLocks(s.file, "p", (_lock(s),))),
    Row("mrc.pausedlocks",      "P + + + + + + + +", lambda s: p.PausedLocks((p.LockPause(_lock(s), 1.0, 0),))),
    Row("mrc.offerlocks",       "P + + + + + + + +", lambda s: p.OfferLocks((_lock(s),))),
    Row("mrc.unlock",           "P + + + + + + + +", lambda s: p.Unlock(s.who, s.file, "p", 1, all_of_owner=True)),
    Row("mrc.update",           "P S + S + S S S S", _update, leased=True),
    Row("mrc.updates",          "P 0 + 0 + 0 0 0 0", lambda s: p.Updates((_update(s),)), leased=True, shows=lambda s: "[0]"),
    Row("mrc.relocate",         "P S + S + S S S S", lambda s: replicas.Relocate(s.file, s.epoch), leased=True, then="ENOTEMPTY"),
    Row("mrc.strike",           "P 0 + 0 + 0 0 0 0", lambda s: replicas.Strike(("nowhere",), ((s.file, s.epoch),)), leased=True, shows=lambda s: str(s.file)),
    Row("mrc.suspect",          "P E + E + E E E E", lambda s: repair.Suspect(s.file, "nowhere", 0), leased=True),
    Row("mrc.tell",             "P 0 + 0 + 0 0 0 0", _tell, leased=True, shows=lambda s: "[0]"),
    Row("mrc.replay",           "P 0 + 0 + 0 0 0 0", _replay, shows=lambda s: "[0]"),
    Row("mrc.release",          "P S + S + S S S S", lambda s: p.Release(s.file, 0, update=_update(s)), leased=True),
    Row("mrc.releases",         "P 0 + 0 + 0 0 0 0", lambda s: p.Releases((p.Release(s.file, 0, update=_update(s)),)), leased=True, shows=lambda s: "[0]"),
    Row("mrc.files",            "P E + E + E E E E", lambda s: async_metadata.AskFiles(s.who, s.file, 1), shows=lambda s: str(s.file)),
    Row("mrc.ahead",            "P E + E + E E E E", lambda s: async_metadata.AskAhead(s.who, s.root)),
    Row("mrc.contents",         "P E + E + E E E E", lambda s: async_metadata.AskAhead(s.who, s.root)),
    Row("mrc.smallfiles",       "P E + E + E E E E", lambda s: async_metadata.AskSmallFiles(s.who, s.root, FILE)),
    Row("mrc.mkvol",            "P P + + + E + P P", lambda s: p.MakeVolume(s.who, f"of-{s.caller}", "shared", 0o700)),
    Row("mrc.volstat",          "P V + 0 + + 0 0 0", lambda s: p.VolumeStat(s.who, VOLUME), shows=lambda s: s.member),
    Row("mrc.ownonlyat",        "P 0 + 0 + 0 0 0 0", lambda s: repair.OnlyAt(s.who, "n1"), shows=lambda s: "[2,"),
    Row("mrc.describe",         "P P P P P P P P +", lambda s: backup.Describe(VOLUME)),
    Row("mrc.recreate",         "P P P P P P P P +", lambda s: backup.Recreate(MANIFEST), then="EEXIST"),
    Row("mrc.backedup",         "P P P P P P P P +", lambda s: backup.BackedUp(VOLUME, 0)),
    Row("mrc.events",           "P P + P + + P P P", lambda s: p.Follow(s.who, VOLUME, 0)),
    Row("mrc.setquota",         "P P + P + + P P P", lambda s: p.SetQuota(s.who, VOLUME, "", 0, 0)),
    Row("mrc.setahead",         "P P + P + + P P P", lambda s: async_metadata.SetAhead(s.who, VOLUME, True)),
    Row("mrc.setcopies",        "P P + P + + P P P", lambda s: replicas.SetCopies(s.who, VOLUME, 1)),
    Row("mrc.setsitereplicas",  "P P + P + + P P P", lambda s: replicas.SetSiteReplicas(s.who, VOLUME, False)),
    Row("mrc.movevol",          "P P + P P + P P P", lambda s: volume_moves.MoveVolume(s.who, VOLUME, "")),
    Row("mrc.movestate",        "P P + P + + P P P", lambda s: volume_moves.AskMove(s.who, VOLUME)),
    Row("mrc.canmove",          "P P P P P P P P +", lambda s: volume_moves.CanMove("nothing", "")),
    Row("mrc.movein",           "P P P P P P P P +", lambda s: volume_moves.BeginTransfer(VOLUME, 0), then="volume-move-refused"),
    Row("mrc.moverows",         "P P P P P P P P +", lambda s: volume_moves.TransferRows(volume_of(s.file), ()), then="volume-move-refused"),
    Row("mrc.moveend",          "P P P P P P P P +", lambda s: volume_moves.EndTransfer(VolumeRecord(name=VOLUME, id=volume_of(s.file), mrc="", owner=""), 0, (), ()), then="volume-move-refused"),
    Row("mrc.setdisks",         "P P + P + + P P P", lambda s: replicas.SetDisks(s.who, VOLUME, "")),
    Row("mrc.setverify",        "P P + P + + P P P", lambda s: p.SetVerify(s.who, VOLUME, False)),
    Row("mrc.setnights",        "P P + P + + P P P", lambda s: snapshots.SetNights(s.who, VOLUME, 0)),
    Row("mrc.snapshot",         "P P + P + + P P P", lambda s: snapshots.MakeSnapshot(s.who, VOLUME, f"of-{s.caller}")),
    Row("mrc.snapshots",        "P E + P + + P P P", lambda s: snapshots.ListSnapshots(s.who, VOLUME)),
    Row("mrc.rmsnapshot",       "P P + P + + P P P", lambda s: snapshots.RemoveSnapshot(s.who, VOLUME, "none"), then="ENOENT"),
    Row("mrc.rmvol",            "P P + P + + P P P", lambda s: p.RemoveVolume(s.who, VOLUME), then="ENOTEMPTY"),
    Row("mrc.share",            "P P P P P + P P P", lambda s: p.ShareVolume(s.who, VOLUME, "phys", "")),
    Row("mrc.setowner",         "P P P P P + P P P", lambda s: p.SetOwner(s.who, VOLUME, s.member)),
    Row("mrc.status",           "P P P P P + P P P", lambda s: p.Status(s.who)),
    Row("mrc.onlyat",           "P P P P P + P P P", lambda s: repair.OnlyAt(s.who, "n1")),
    Row("mrc.follow",           "P P P P P P P P +", _follow, then="try-later: different versions"),
    Row("mrc.alone",            "P P P P P P P P P", lambda s: standby.Alone()),
    Row("mrc.bye",              "P I + I I I I I I", lambda s: p.Bye(s.members_session)),
)
"""The metadata server. It serves nodes only, so users and jobs are the node that shows their ticket; `admin` has an administrator's for the member's volume, `node` and `core` show none."""

MRC_DIRECTLY = (
    Row("mrc.names",            "P X P P P P P + +", lambda s: p.Names(())),
)
"""The metadata server, called with each caller's own certificate. All its methods share this guard, as `nobody` above shows."""

OSD = (
    Row("osd.status",           "C X C C C C C + +", lambda s: p.OsdStatus()),
    Row("osd.read",             "C X C C C C C + C", lambda s: p.OsdRead(s.rights, 0, 0, 1)),
    Row("osd.reads",            "C X C C C C C + 0", lambda s: async_metadata.OsdReads((p.OsdRead(s.rights, 0, 0, 1),)), shows=lambda s: "[["),
    Row("osd.stat",             "C X C C C C C + C", lambda s: p.OsdStat(s.rights, 0)),
    Row("osd.seek",             "C X C C C C C + C", lambda s: p.OsdSeek(s.rights, 0, 0, "d")),
    Row("osd.hashes",           "C X C C C C C + C", lambda s: repair.OsdHashes(s.rights, 0, 0, 1)),
    Row("osd.write",            "C X C C C C C + C", lambda s: p.OsdWrite(s.rights, 0, 0, b"x", sums_of(b"x", 0))),
    Row("osd.writes",           "C X C C C C C + 0", _patch, shows=lambda s: "[["),
    Row("osd.allocate",         "C X C C C C C + C", lambda s: p.OsdAllocate(s.rights, 0, 0, 1, "k")),
    Row("osd.truncate",         "C X C C C C C + C", lambda s: p.OsdTruncate(s.rights, 0, 1)),
    Row("osd.sync",             "C X C C C C C + C", lambda s: p.OsdSync(s.rights, 0)),
    Row("osd.fence",            "C X C C C C C K +", lambda s: p.OsdFence(s.file, 0, (0,))),
    Row("osd.delete",           "C X C C C C C K +", lambda s: p.OsdDelete(())),
    Row("osd.unlinked",         "C X C C C C C K +", lambda s: replicas.Unlinked((), b"")),
    Row("osd.oldblocks",        "C X C C C C C K +", lambda s: replicas.OldBlocks()),
    Row("osd.judged",           "C X C C C C C K +", lambda s: replicas.Judged("n1", "no boot")),
    Row("osd.proofs",           "C X C C C C C K +", lambda s: replicas.AskProofs("n1")),
    Row("osd.removed",          "C X C C C C C K +", lambda s: replicas.AskRemoved(())),
    Row("osd.column",           "C X C C C C C K +", lambda s: replicas.AskColumn(s.file, 0)),
    Row("osd.empty",            "C X C C C C C K +", lambda s: repair.OsdEmpty(())),
    Row("osd.heal",             "C X C C C C C K +", lambda s: repair.OsdHeal((), s.rights, s.file, -1, 0, 0), then="EINVAL: no column"),
    Row("osd.condemn",          "C X C C C C C K +", lambda s: repair.OsdCondemn(s.file, -1, 0, ()), then="EINVAL: no column"),
    Row("osd.pull",             "C X C C C C C K +", lambda s: repair.OsdPull("n2", s.rights, s.file, -1, 0, 0), then="EINVAL: no column"),
    Row("osd.columns",          "C X C C C C C C +", lambda s: p.OsdColumns()),
    Row("osd.scrub",            "C X C C C + C C +", lambda s: p.OsdScrub(), then="EBUSY: a scrub is running already"),
    Row("osd.drain",            "C X C C C + C C +", lambda s: repair.OsdDrain(False)),
    Row("osd.file",             "C X C C C C C C C", lambda s: p.OsdFile(s.rights, 0, False)),
    Row("osd.inuse",            "C X C C C C C C C", lambda s: p.OsdInUse(s.file, 0)),
    Row("osd.memory",           "C X C C C C C C C", lambda s: p.OsdMemory()),
    Row("osd.withdraw",         "C X C C C C C C C", lambda s: p.OsdStatus()),
)
"""The object server. Everybody shows the capability that `node` was given for the member's file."""

# The cells' columns:           root member stranger
XOSD_SOCKET = (
    Row("status",               "+ X X"),
    Row("health",               "+ X X", lambda s: {"vo": "demo"}),
    Row("cluster.join",         "+ X X", lambda s: {"cluster": "hall", "vo": "nowhere"}, then="not-found"),
    Row("cluster.invite",       "+ X X", then="not-found"),
    Row("cluster.remove",       "+ X X", then="not-found"),
    Row("cluster.show",         "+ X X", then="not-found"),
    Row("pause_at",             "+ X X", lambda s: {"at": 0}),
    Row("depart",               "+ X X", lambda s: {"kind": "none"}, then="usage"),
    Row("pause",                "+ X X", lambda s: {"on": False}),
    Row("account.map",          "+ X X", then="not-found"),
    Row("account.unmap",        "+ X X", then="not-found"),
    Row("account.list",         "+ X X"),
    Row("trust",                "+ X X"),
    Row("move_away",            "+ X X", lambda s: {"vo": "phys"}),
    Row("reserve.end",          "+ X X", lambda s: {"id": "none"}, then="not-found"),
    Row("usage.read",           "+ X X"),
    Row("audit.noted",          "+ X X", lambda s: {"vo": "demo"}),
    Row("files.placed",         "+ X X", lambda s: {"vo": "demo", "question": {"claims": []}}),
    Row("files.mounted",        "+ X X", lambda s: {"vo": "demo", "user": s.member}),
    Row("backup.schedule",      "+ X X", lambda s: {"vo": "demo"}, then="usage"),
    Row("backup.unschedule",    "+ X X", lambda s: {"vo": "demo", "volume": "", "location": "/none"}, then="not-found"),
    Row("backup.schedules",     "+ X X", lambda s: {"vo": "demo"}),
    Row("pool.set",             "+ X X", lambda s: {"vo": "demo", "pool": "none"}, then="usage"),
    Row("pool.list",            "+ X X", lambda s: {"vo": "demo"}),
    Row("pool.remove",          "+ X X", lambda s: {"vo": "demo", "pool": "none"}, then="not-found"),
    Row("vo.backup",            "+ X X", lambda s: {"vo": "demo"}),
    *(Row(method, "+ X X", lambda s: {"vo": "nowhere"}, then="usage") for method in ("dir.watch", "dir.put", "dir.change", "dir.current", "dir.move")),
    *(Row(method, "+ X X", lambda s: {"vo": "No name"}, then="bad-name") for method in ("vo.create", "vo.joined", "vo.recover", "vo.renew", "vo.dissolve", "vo.rescue", "leave")),
)
GUESTS_SOCKET = (
    Row("status",               "+ + +"),
    Row("fds.deposit",          "+ + +", lambda s: {"vo": "demo"}, then="usage"),
)
SSH_SOCKET = (
    Row("ssh.principals",       "+ F F"),
    Row("ssh.keys",             "+ F F"),
    Row("ssh.carry",            "F + F"),
    Row("ssh.start",            "F + F", then="refused: a session's certificate"),
    Row("ssh.again",            "F + F", then="job-not-here"),
    Row("seat.pass",            "+ + F", lambda s: {"user": s.member, "service": "su", "by": "nobody"}, then="refused: no session has said so"),
    *(Row(method, "+ + F", lambda s: {"user": s.member}, then="nobody-sits") for method in ("seat.login", "seat.account", "seat.shell")),
)
CONSOLE_SOCKET = (
    Row("console.status",       "+ X X"),
    *(Row(f"console.{name}", "+ X X", then="not-found: switched off") for name in ("certificate", "serve", "ask", "sign_in")),
)
MRC_SOCKET = (
    Row("mrc.alone",            "+ X X", lambda s: standby.Alone()),
)
OSD_SOCKET = (
    Row("osd.file",             "+ X X", lambda s: p.OsdFile(p.Rights(b"", b""), -1, False), then="EINVAL: no column"),
    Row("osd.inuse",            "+ X X", lambda s: p.OsdInUse(s.file, 0)),
    Row("osd.memory",           "+ X X", lambda s: p.OsdMemory(), then="EINVAL"),
    Row("osd.withdraw",         "+ X X", lambda s: p.OsdStatus()),
)

# The cells' columns:           nobody member node sitenode head core
AT_A_HEAD = (
    Row("site.jobs",            "F F F F F +", lambda s: {"from": "core/", "to": f"s2/{s.site_id}", "message": b""}, then="usage"),
    Row("site.ask",             "F F F F + +", lambda s: {"subject": "jobs.q.system.whereabouts", "data": QUESTION}),
    Row("site.token",           "F + F + + F", lambda s: s.token_request),
    Row("site.token",           "F + F + + F", lambda s: s.token_request | {"has_left": True}, variant="a former node"),
    Row("site.token",           "F + F F F F", lambda s: s.token_request | {"certificate": s.members_certificate}, variant="another's certificate"),
    Row("site.topics",          "F + F F F F", lambda s: {"certificate": s.token_request["certificate"]}),  # no node has a ticket
    Row("site.topics",          "F + F F F F", lambda s: {"certificate": s.members_certificate}, variant="another's certificate"),
    Row("site.registry",        "F + F F F F", lambda s: {"method": "standing_on"}),
    Row("site.state",           "F F F F + +"),
    Row("site.keys",            "F F F F + F", lambda s: {"id": s.site_id}),
    Row("rss.gossip",           "F F F F + +", then="usage"),
    Row("rss.step",             "F F F F + +"),
    Row("rss.announce",         "F F F F + +", then="usage"),
    Row("rss.nodes",            "F + + + + +", then="usage"),
    Row("service.find",         "F + + + + +", lambda s: {"name": SERVICE}),
    Row("service.receipt",      "F F F F + +", lambda s: {"name": SERVICE}),
    Row("service.proof",        "F F N N N N"),  # while it reaches a core node
    Row("topics.token",         "F F N N N N", lambda s: {"key": "", "ticket": b""}),
    Row("cda.issuing_keys",     "N N N N N N"),
)
AT_THE_CORE = (
    Row("site.jobs",            "F F F F + F", lambda s: {"from": f"s2/{s.site_id}", "to": "core/", "message": b""}, then="usage"),
    Row("site.ask",             "F F F F F F", lambda s: {"subject": "jobs.q.admin.kill", "data": QUESTION}),
    Row("site.submit",          "F + F F F F", then="usage"),
    Row("dir.publish",          "F F P P + P", then="usage"),
    Row("cda.issuing_keys",     "A A A A A +"),
    Row("cda.own_site",         "A A + + + +"),
    *(Row(f"cda.{name}", "A A A A A A") for name in ("create_site", "replace_head", "remove_site", "attest_node", "resource_invite")),
    Row("cda.remove_node",      "A A A A A A", lambda s: {"node": "nowhere"}),
    Row("site.state",           "F F F F + +"),
    Row("dir.heartbeats",       "F F P P P +", lambda s: {"beats": heartbeat.encode([heartbeat.of(OsdRecord(node="nowhere", address=""))])}),
)
# fmt: on

SITE_CALLERS = ("nobody", "member", "node", "sitenode", "head", "core")
"""A personal node is tried, too, and has the cells of `nobody`."""
SITE_TABLES = {"n2": AT_A_HEAD, "n1": AT_THE_CORE}
"""By the node that is called, in the lab of `tests/t5_system/sites/test_sites.py`. `head` is n2, `sitenode` is in its site, and `node` is not."""

TABLES: dict[str, tuple[Row, ...]] = {
    "xosd": XOSD,
    "manager": MANAGER,
    "subjects": SUBJECTS,
    "logs": LOGS,
    "osd": OSD,
    "mrc": MRC,
    "mrc directly": MRC_DIRECTLY,
    "cda": CDA,
    "xosd.sock": XOSD_SOCKET,
    "guests.sock": GUESTS_SOCKET,
    "ssh.sock": SSH_SOCKET,
    "console.sock": CONSOLE_SOCKET,
    "fs/demo/mrc.sock": MRC_SOCKET,
    "fs/demo/osd.sock": OSD_SOCKET,
}
"""By server, in the order in which they run. The last rows log the users out and withdraw the servers, so they need a lab of their own."""

FOR_PERSONAL = {
    "xosd": {"personal.registry": "+", "node.reach": "+", "relay.line": "+", "job.credentials": "L"},
    "cda": {"cda.personal_invite": "+", "cda.personal_remove": "M"},
    "subjects": {"personalbeat.box_dave": "+"},
    "osd": {"osd.status": "+", "osd.reads": "0", "osd.writes": "0"}
    | {
        f"osd.{name}": "K"
        for name in (
            "fence",
            "delete",
            "unlinked",
            "oldblocks",
            "judged",
            "proofs",
            "removed",
            "column",
            "empty",
            "heal",
            "condemn",
            "pull",
        )
    },
    "mrc": {"mrc.struck": "P", "mrc.repairs": "P"},
    "mrc directly": {"mrc.names": "+"},
}
"""The exceptions of `personal_cell`."""


def personal_cell(server: str, row: Row) -> str:
    """Return the cell of a personal node: that of a stranger, and with its member's ticket at the MRC, that of its member."""
    usual = "P" if server in ("manager", "subjects") else row.cells.split()[CALLERS.index("other" if server == "mrc" else "nobody")]
    return FOR_PERSONAL.get(server, {}).get(row.method, usual)


def expected(server: str, row: Row) -> dict[str, str]:
    """Return the cells of a row by caller, with the personal node's."""
    cells = dict(zip(callers_of(server), row.cells.split(), strict=True))
    return cells if server.endswith(".sock") else cells | {"personal": personal_cell(server, row)}


def callers_of(server: str) -> tuple[str, ...]:
    """Return the columns of a server's table."""
    return LOCAL_CALLERS if server.endswith(".sock") else CALLERS
