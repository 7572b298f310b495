"""The mount's gate on real servers. The test plays xosd: it writes the jobs' leases, and supersedes an attempt."""

import contextlib

import pytest

from instruments.fsgrid import wait_for
from kits.fsgrid import on_mounts
from kits.membermounts import ALICE, Groups, two_nodes
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.xtreemfs import jobleases

pytestmark = [*on_mounts(timeout_s=180), pytest.mark.integrity]
JOB = "leased.1"


def lease(node, left_s, *, has_revoked=False):
    jobleases.write(node.paths.run / "fs", {JOB: jobleases.JobLease(boot_clock_s() + left_s, has_revoked)})
    return node.mount.ask("fs.gate", {"threads": []})


@pytest.fixture
def scene():
    """Two nodes, and on the first a job that has written a line and appends each line of its input."""
    with two_nodes() as (here, there), contextlib.closing(Groups()) as groups:
        script = "exec 3>>log; echo first >&3; sync log; echo; while read line; do echo $line >&3; echo $?; done"
        job = groups.start(here.home, "sh", "-c", script, job=JOB)
        job.stdout.readline()
        yield here, there, groups, job


def begin_write(node, job):
    print("second", file=job.stdin, flush=True)
    wait_for(lambda: job.pid in node.mount.ask("fs.status")["askers"], "the write waits")


def test_a_change_waits_until_the_lease_is_renewed_and_other_jobs_go_on(scene):
    here, there, groups, job = scene
    lease(here, -60)
    begin_write(here, job)
    assert groups.sh(here.home, "echo other >other; sync other; cat other", job="other.1") == "other\n"
    assert groups.sh(there.home, "cat log") == "first\n"
    lease(here, 600)
    assert job.stdout.readline() == "0\n"
    assert groups.sh(there.home, "cat log") == "first\nsecond\n"


def test_a_change_under_way_closes_the_session_until_its_attempt_is_superseded(scene):
    here, there, groups, job = scene
    locker = groups.start(here.home, "flock", "lock", "sh", "-c", "echo; read line", job="other.1")
    locker.stdout.readline()
    assert lease(here, 600) == {"obstructing": [], "endangering": [], "lockers": [ALICE.uid]}
    writer = groups.start(there.home, "sh", "-c", "exec 3>>log; echo restored >&3; sync log; echo; read line", job="leased.2")
    writer.stdout.readline()
    there.mount.pause()  # its file lease keeps the write waiting, in a session that stands
    try:
        begin_write(here, job)
        wait_for(lambda: lease(here, -60)["endangering"] == [JOB], "the gate endangers the other job's lock")
    finally:
        there.mount.resume()
    assert groups.sh(there.home, "cat log") == "first\nrestored\n"
    job.kill()
    lease(here, -60, has_revoked=True)
    here.mount.ask("fs.supersede", {"job": JOB, "threads": []})
    lease(here, 600, has_revoked=True)
    assert groups.sh(here.home, "cat log", job="other.1") == "first\nrestored\n"
