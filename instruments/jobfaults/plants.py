"""Real errors of each class, which test the witness, the survey and the checker together."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from instruments.fsgrid import wait_for
from instruments.jobfaults import check
from instruments.jobfaults.check import Class
from instruments.jobfaults.history import History
from instruments.jobfaults.kinds import Kind, Order
from instruments.jobfaults.testbed import ADMIN, COMMAND_S, Testbed

NODE = "n3"
DOOMED = Order(0, Kind("planted-power-cut", f"xos sub --node {NODE} -- {{work}} 0 {{steps}} out", retries=0), ADMIN, steps=9999)
"""A job whose node is to lose power."""

_SUB = "xos sub {retry} --"
_WORK = "{work} 0 {steps} out"
_KILLED = f"{_SUB} timeout -s KILL 5 {{work}} 0 9999 out"
_TWINS = f"{_SUB} sh -c '{{work}} 0 40 twin & {{work}} 0 40 twin; wait; {_WORK}'"
# Rows of (kind, its class, whether it ends at a start).
_PLANTS = (
    (Kind("planted-truncation", f"{_SUB} {_WORK}", cleanup="truncate -s -1 ~/work/{name}/out"), Class.WRONG, False),
    (Kind("planted-kill", _KILLED), Class.ENDED, False),
    (Kind("planted-unprotected-kill", _KILLED, retries=0), Class.UNEXCUSED, False),
    (Kind("planted-failed-start", f"{_SUB} sh -c 'exit 75'"), Class.ENDED, True),
    (Kind("planted-hang", f"{_SUB} sleep infinity"), Class.HUNG, False),
    (Kind("planted-twins", _TWINS), Class.DOUBLE, False),
    (Kind("planted-refusal", "xos sub --memory much -- true"), Class.REFUSED, False),
)
KINDS = tuple(kind for kind, _, _ in _PLANTS)
ORPHANS = {"job", "booking", "sandbox", "frozen group", "mount"}


@contextlib.contextmanager
def spoiled(testbed: Testbed) -> Iterator[None]:
    """Leave a mount and a frozen job that belong to no submission, and cut a node off during the block."""
    testbed.insist("mkdir -p /run/xtreemos/planted; mount -t tmpfs none /run/xtreemos/planted", machine=NODE, user="")
    job = testbed.insist(f"xos sub --node {NODE} --memory 100M -- sleep infinity").decode().strip()

    def groups() -> list[str]:
        return [path for path, pids in testbed.job_groups(NODE) if job in path and len(pids) > 1]

    wait_for(groups, "the planted job", COMMAND_S)
    testbed.lab("cut", "n2")
    wait_for(lambda: testbed.attempt("xos health").returncode, "bad health", COMMAND_S)
    (testbed.group(NODE) / groups()[0].lstrip("/") / "cgroup.freeze").write_text("1")
    yield
    testbed.lab("heal", "n2")


def mistakes(history: History) -> Iterator[str]:
    """Yield each planted error that the checker missed, and each ordinary submission that would fail a run."""
    expected = {
        kind.name: (outcome, is_at_start) for kind, outcome, is_at_start in (*_PLANTS, (DOOMED.kind, Class.PERMITTED, False))
    }
    for verdict in check.classify(history):
        order = verdict.submission.order
        if order.kind.name not in expected and verdict.is_acceptable():
            continue
        outcome, is_at_start = expected.pop(order.kind.name, (Class.EXACT, False))
        if (verdict.outcome, verdict.is_at_start) != (outcome, is_at_start):
            yield f"{order.name} {order.kind.name} should be: {outcome}{' at a start' * is_at_start}"
    yield from (f"{name} was not submitted" for name in expected)
    for kind in sorted(ORPHANS - {kind for kind, _ in check.orphans(history.aftermath)}):
        yield f"the orphaned {kind} was not found"
    if not history.aftermath.health_problems:
        yield "the bad health was not found"
