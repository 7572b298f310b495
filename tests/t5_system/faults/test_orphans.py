"""A slow start loses no job and leaves nothing behind, and a node removes or reports whatever has no owner."""

import contextlib
import json
import sys

import pytest

from kits.grid import until

GROUPS = "/sys/fs/cgroup/xtreemos-n2"
LONG_S = 150.0
pytestmark = pytest.mark.timeout(400)


def as_root(grid, script):
    return grid.out(script, user=None, node="n2")


def groups_of(grid, name):
    return as_root(grid, f"find {GROUPS} -name '{name}*' || true").split()


def health(grid):
    return grid.sh("xos health").stdout.decode()


@contextlib.contextmanager
def stopped(grid, node, service):
    grid.out(f"kill -STOP {grid.pid(node, service)}", user=None, node=node)
    try:
        yield
    finally:
        grid.out(f"kill -CONT {grid.pid(node, service)}", user=None, node=node)


def running_count(grid):
    return json.loads(grid.sh("xos status --json", user=None, node="n2").stdout)["jobs"]


def test_a_job_without_a_record_and_a_frozen_group_without_a_job_are_removed_beside_a_job_that_stays(grid):
    kept, orphan = (grid.out(f"xos sub --node n2 --memory 64M -- sleep {number}").strip() for number in (7301, 7302))
    until(lambda: all(grid.row(job).get("state") == "running" and groups_of(grid, job) for job in (kept, orphan)), "both run")
    store = "sqlite3.connect('/var/lib/xtreemos/node/jobs.sqlite', 30, isolation_level=None)"
    lose = f"UPDATE attempt SET state = 'ended', cause = 'lost', ended_at = accepted_at WHERE job = '{orphan}'"
    grid.out(sys.executable, stdin=f"import sqlite3; {store}.execute({lose!r})".encode(), user=None, node="n2")
    plant = "sleep 7303 <&- >&- 2>&- & echo $! >cgroup.procs; echo 1 >cgroup.freeze"
    as_root(grid, f"set -e; mkdir {GROUPS}/stray.1; cd {GROUPS}/stray.1; {plant}")
    until(lambda: not groups_of(grid, "stray") and not groups_of(grid, orphan), "the orphans are gone", LONG_S)
    assert as_root(grid, "pgrep -afx 'sleep 730.'").split()[1:] == ["sleep", "7301"]
    grid.kill_all()


@pytest.mark.soak
def test_health_reports_a_group_that_cannot_be_removed(grid):
    as_root(grid, f"mkdir -p {GROUPS}/stuck.1/below")
    until(lambda: "on n2, a sandbox or booking without an owner" in health(grid), "the report", LONG_S)
    assert "control group stuck.1" in as_root(grid, "xos status 2>&1 || true")
    as_root(grid, f"rmdir {GROUPS}/stuck.1/below")
    until(lambda: "without an owner" not in health(grid), "the end of the report", LONG_S)
    assert not groups_of(grid, "stuck")


@pytest.mark.soak
def test_jobs_without_retries_run_once_after_jobd_has_stood_still(grid):
    with stopped(grid, "n2", "jobd"):
        jobs = grid.out("for count in 1 3; do xos sub --node n2 --count $count -- sh -c 'echo ran >>stalled'; done").split()
        until(lambda: "on n2, the node cannot check itself" in health(grid), "the report", LONG_S)
    assert grid.out(f"xos wait {' '.join(jobs)} >&2 && cat stalled").split() == ["ran"] * 4


@pytest.mark.soak
def test_a_task_that_was_frozen_during_its_start_never_runs_beside_its_successor(grid, request):
    program = "echo $XOS_INDEX $(hostname) >>starts; [ $(hostname) = n1 ] || exec sleep 740$XOS_INDEX"
    grid.out("xos pause", user=None)
    request.addfinalizer(lambda: grid.out("xos pause --end", user=None))
    request.addfinalizer(grid.kill_all)
    grid.out(f"xos sub --retry --count 3 --at-once 2 -- sh -c '{program}'")
    until(lambda: as_root(grid, "pgrep -cfx 'sleep 740.' || true") == "2\n", "two tasks run")
    sandbox = as_root(grid, "grep ^0:: /proc/$(pgrep -fx 'sleep 7400')/cgroup").strip().rpartition("/")[2]
    with stopped(grid, "n1", "xosd"):
        as_root(grid, "kill $(pgrep -fx 'sleep 7401')")
        until(lambda: running_count(grid) == 1, "one task has ended")
        as_root(grid, f"echo 1 >{groups_of(grid, sandbox)[0]}/cgroup.freeze")
    until(lambda: running_count(grid) == 2, "the third task is starting")
    grid.lab("cut", "n2")
    try:
        grid.out("xos pause --end", user=None)
        until(lambda: "2 n1" in grid.out("cat starts", timeout_s=LONG_S), "its successor has run", LONG_S)
    finally:
        grid.lab("heal", "n2")
    until(lambda: not groups_of(grid, sandbox) and not running_count(grid), "nothing is left", LONG_S)
    assert "2 n2" not in grid.out("cat starts")
