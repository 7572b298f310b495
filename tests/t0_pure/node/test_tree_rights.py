"""What a node lets the credentials of a job do, to which node a core node gives them, and which Python `xos` has in a job."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from xtreemos.aem.jobspec import Ancestor, BadSpec, JobSpec, to_wire
from xtreemos.aem.manager.signed import Submission
from xtreemos.fabric.caller import Caller
from xtreemos.node.jobs.service import NotForYou
from xtreemos.node.tree import door, rights
from xtreemos.node.tree.rights import Asked, NoChildren, Rights

A, B, C = (f"j{letter * 12}" for letter in "abc")
LOGIN = Caller("user", vo="demo", name="alice", roles=frozenset({"member"}))
JOB = Caller("user", vo="demo", name="alice", roles=frozenset({"member", f"job:{A}"}))


def spec(**fields):
    return JobSpec(job=B, vo="demo", user="alice", argv=["true"], **fields)


def is_let_in(caller, method, **params):
    """Ask a node on which B, a child of A, and C run. A refusal must stand in the audit."""

    async def nothing(*_call):
        return None

    audited = []
    live = {f"{B}.1": SimpleNamespace(job=B, ancestors=(Ancestor(A, 1),)), f"{C}.1": SimpleNamespace(job=C, ancestors=())}
    vos = {"demo": SimpleNamespace(admission=SimpleNamespace(refuse=lambda _who, what, *_why: audited.append(what)))}
    handler = Rights(SimpleNamespace(live=live, wait_life=nothing), vos).narrowed(nothing)
    try:
        asyncio.run(handler(SimpleNamespace(caller=caller, method=method, params=params)))
    except NotForYou:
        assert audited == [method]
        return False
    return True


@pytest.mark.parametrize("method", ["job.attach", "job.signal", "job.wait", "job.logs"])
def test_a_job_reaches_its_descendants_only(method):
    assert [is_let_in(JOB, method, job=B), is_let_in(JOB, method, job=C), is_let_in(LOGIN, method, job=C)] == [True, False, True]


def test_a_job_starts_its_own_children_only():
    own = (Ancestor(A, 1),)
    specs = [
        spec(ancestors=own),
        spec(),
        spec(ancestors=(Ancestor(C, 1),)),
        spec(ancestors=own, into=C),
        spec(ancestors=own, resume=C),
    ]
    assert [is_let_in(JOB, "run.start", spec=to_wire(one)) for one in specs] == [True, False, False, False, False]


@pytest.mark.parametrize(
    "method", ["cda.renew", "cda.revoke_session", "cda.topics", "seat.take", "files.ask", "job.move", "checkpoint.read"]
)
def test_a_job_has_no_other_method(method):
    assert [is_let_in(JOB, method, job=B), is_let_in(LOGIN, method, job=B)] == [False, True]


def test_a_submission_counts_only_on_the_node_that_runs_its_job(monkeypatch):
    def word(node, state, job=B):
        async def known(_client, jobs):
            return [{"job": jobs[0], "node": "n2", "state": state}]

        monkeypatch.setattr(rights.JobsClient, "known", known)
        runtime = SimpleNamespace(port=None, verify_submission=lambda record: Submission(spec(detached=True), LOGIN, record))
        return asyncio.run(rights._word(runtime, Asked(job, b"", b"", submission=b"signed"), node))

    assert word("n2", "running").detached
    for node, state in (("n3", "running"), ("n2", "ended")):
        with pytest.raises(NoChildren):
            word(node, state)
    with pytest.raises(BadSpec):
        word("n2", "running", job=C)


def test_a_job_has_the_nodes_python_if_it_sees_all_of_it():
    def script(package):
        return door.python_script(["/usr", "/opt"], "/opt/x os/bin/python", [Path(package), Path("/usr")])

    assert "exec '/opt/x os/bin/python' " in script("/opt/x os/lib")
    assert "needs the Python" in script("/optional/src")
