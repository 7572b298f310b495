"""The owner of n2 takes the machine back by its hours; guests' jobs are frozen, or leave, and lose nothing."""

from __future__ import annotations

import subprocess

import pytest

from kits.grid import until
from kits.moves import run

CLOSED = 'xos up --hours "$(LC_ALL=C date -d "+3 days" +%a)"'
WHY = "is outside its owner's hours until"


@pytest.fixture
def owner(grid):
    """Types commands as root of n2, which is lent at all times again afterwards."""
    yield lambda script: grid.out(script, user=None, node="n2")
    grid.out("xos up --hours always --no-when-idle --guests yield", user=None, node="n2")
    grid.kill_all()


def _is_frozen(grid, job: str) -> bool:
    return bool(grid.row(job).get("frozen"))


@pytest.mark.story
@pytest.mark.integrity
def test_jobs_are_frozen_outside_the_hours_can_be_killed_and_continue_after_xosd_was_killed(grid, owner):
    folder = grid.out("mktemp -dp $PWD").strip()
    program = "exec 3>open; echo before >&3; echo $XOS_JOB; until [ -e go ]; do sleep 0.05; done; echo after >&3; cat open"
    words = grid.inside("n1", "bash", "-c", f"cd {folder}; xos run --node n2 -- sh -c '{program}'", user="alice")
    with subprocess.Popen(words, env=grid.env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as front:
        try:
            assert front.stdout is not None
            job = front.stdout.readline().decode().strip()
            doomed = grid.out("xos sub --node n2 --time 1h -- sh -c 'xos ps >&2; echo asked; exec sleep 1000'").strip()
            until(lambda: b"asked" in grid.sh(f"xos logs {doomed}").stdout)
            assert b"root" in grid.sh("xos up --hours Mon", node="n2").stderr  # a member is not the owner
            assert "is lent" not in owner("xos status")

            assert WHY in owner(f"{CLOSED} --guests freeze")
            until(lambda: _is_frozen(grid, job) and _is_frozen(grid, doomed))
            assert grid.out(f"cd {folder}; cat open; touch go") == "before\n"  # the frozen writer does not block a reader
            assert WHY in grid.out("xos nodes")
            assert WHY.encode() in grid.sh("xos run --node n2 -- true").stderr
            waiting = grid.out("xos sub --node n2 -- true").strip()
            until(lambda: WHY in grid.row(waiting)["reason"])
            assert b"is lent for at most" in grid.sh("xos sub --on node==n2 --count 2 --time 8d -- true").stderr
            grid.out(f"xos kill {doomed}")
            until(lambda: grid.row(doomed)["state"] == "ended")

            owner(f"kill -9 {(pid := grid.pid('n2', 'xosd'))}")
            until(lambda: grid.pid("n2", "xosd") not in (0, pid) and _is_frozen(grid, job))
            assert grid.out(f"cat {folder}/open") == "before\n"  # it has not seen the file `go`
            owner("xos up --hours always")
            out, err = front.communicate(timeout=60)
        finally:
            front.kill()
    assert (front.returncode, out, err.count(b"is frozen")) == (0, b"before\nafter\n", 1), err
    until(lambda: grid.row(waiting)["outcome"] == "exited")


@pytest.mark.integrity
def test_guests_that_have_to_leave_migrate_or_restart_or_stay_frozen(grid, owner):
    free, bound = run(
        grid,
        """
        xos sub --node n2 -- sh -c 'echo $XOS_JOB >bound; exec sleep 1000' >/dev/null
        xos sub --node n1 -- sh -c 'echo $XOS_JOB >job; exec sleep 1000' >/dev/null
        xos migrate $(job_of) n2 >&2; until [ -s bound ]; do sleep 0.05; done; cat job bound
        """,
    ).split()
    grid.out("xos pause", user=None, node="n1")
    try:  # tasks of an array cannot migrate
        retried, unique = (grid.out(f"xos sub --count 2 {retry} -- sleep 1000").split()[0] for retry in ("--retry 1", ""))
        until(lambda: {grid.row(job)["state"] for job in (free, retried, unique)} == {"running"})
    finally:
        grid.out("xos pause --end", user=None, node="n1")
    owner(f"{CLOSED} --guests freeze")
    until(lambda: {free, bound, retried, unique} <= {row["job"] for row in grid.ps() if row.get("frozen")})
    owner("xos up --guests leave")
    until(lambda: {free, retried} <= {row["job"] for row in grid.ps() if (row["node"], row["state"]) == ("n1", "running")})
    assert _is_frozen(grid, bound)
    assert _is_frozen(grid, unique)


def test_a_foreground_job_that_cannot_migrate_is_refused_only_for_a_time_that_its_user_has_stated(grid, owner):
    owner('xos up --hours "$(date -d "-5 hours" +%-H)-$(date -d "+2 hours" +%-H)"')
    until(lambda: "lent_left" in grid.out("xos nodes --json"), "the hours")
    refused = grid.sh("xos run -n --node n2 --time 4h true")
    assert refused.returncode
    assert b"too short for a job with --time 4h that cannot migrate" in refused.stderr, refused
    grid.out("xos run -n --node n2 --time 10m true && xos wait $(xos sub --nodes 2 --time 4h true)")
    grid.out("xos vo defaults --time 4h")
    try:
        until(lambda: "14400s" in grid.out("xos run --why --node n2 true 2>&1"), "the default")
        grid.out("xos run -n --node n2 true")
    finally:
        grid.out("xos vo defaults --time none")


@pytest.mark.story
def test_a_failing_health_script_and_announced_maintenance_keep_jobs_off_the_node(grid, owner):
    script = "/run/node-health"
    owner(f"printf '#!/bin/sh\\necho no scratch; exit 1\\n' >{script}; chmod 755 {script}")
    for command in (f"xos up --health-script {script}", "xos pause --at 2h", "xos pause --cancel"):
        assert b"root" in grid.sh(command, node="n2").stderr  # a member is not the owner
    try:
        owner(f"xos up --health-script {script}")
        until(lambda: "takes no new jobs because its health script fails: no scratch" in grid.out("xos nodes"))
        assert b"no scratch" in grid.sh("xos run --node n2 -- true").stderr
        long, short = (grid.out(f"xos sub --node n2 --time {limit} -- true").strip() for limit in ("3h", "1h"))
        until(lambda: "no scratch" in grid.row(short)["reason"])
        assert grid.out("xos batch sinfo -hR; xos batch squeue -h -t PD -o %r | uniq").splitlines() == [
            "its health script fails: no scratch n2",
            "ReqNodeNotAvail",
        ]
        assert b"no scratch" in grid.sh("xos batch sbatch --test-only -w n2 --wrap true").stderr

        owner("xos pause --at 2h && xos up --health-script none")
        grid.out(f"xos wait {short}")
        until(lambda: "too soon for a job with a time limit of 3 h" in grid.row(long)["reason"])
        assert "will be paused for maintenance at" in grid.out("xos nodes")
        owner("xos pause --at 1s")
        until(lambda: "its owner has paused it" in grid.out("xos nodes"))
    finally:
        owner(f"xos up --health-script none; xos pause --cancel; xos pause --end; rm {script}")
    grid.out(f"xos wait {long}")
