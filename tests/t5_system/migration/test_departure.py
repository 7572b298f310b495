"""Planned departures on the shared grid: `xos down --within`, `xos pause --within`, and the warning signal of `--signal`."""

from __future__ import annotations

import contextlib
import json

import pytest

from kits.grid import until
from kits.moves import run

PROGRAMS = """
cat >count <<'END'
echo $XOS_JOB >$1.job; i=0
until [ -e go ]; do i=$((i + 1)); echo $i >>$1.log; sleep 0.2; done
END
cat >saver <<'END'
[ ! -e $1.state ] || { echo resumed >>$1.state; exit 0; }
trap 'echo saved >$1.state; exit 0' USR1
echo $XOS_JOB >$1.job; while :; do sleep 0.2; done
END
ready() { for name; do until [ -s $name.job ]; do sleep 0.1; done; done; }
"""


@pytest.fixture(autouse=True)
def _nothing_left(grid):
    yield
    grid.kill_all()
    grid.out("for one in $(xos checkpoint | awk 'NR>1 {print $1}'); do xos checkpoint --remove $one; done")


@contextlib.contextmanager
def back_afterwards(grid, node):
    try:
        yield
    finally:
        grid.out("xos up; xos pause --end", user=None, node=node, timeout_s=120)
        grid.wait_takes_jobs(node)


def started(grid, script):
    """Run a script that starts jobs; return its folder, and the jobs by the names that they have written."""
    folder, *rows = run(grid, PROGRAMS + script + "\npwd; grep -H . *.job").splitlines()
    return folder, dict(row.split(".job:") for row in rows)


def counted(grid, folder, name):
    """Return how far a job has counted. No number may be missing or repeated."""
    lines = grid.out(f"cat {folder}/{name}.log").split()
    assert lines == [str(number + 1) for number in range(len(lines))], name
    return len(lines)


@pytest.mark.story
@pytest.mark.integrity
def test_a_node_that_is_shut_down_migrates_saves_warns_or_requeues_each_job(grid):
    folder, jobs = started(
        grid,
        """
        xos migrate $(xos sub --node n1 -- sh count free; ready free) n2 >&2
        xos sub --node n2 --checkpoint-every 1h -- sh count kept >&2
        xos run --node n2 --checkpoint-every 1h -- sh count front </dev/null &>front.out &
        xos sub --node n2 --retry 1 --count 2 -- sh -c 'exec sh count task$XOS_INDEX' >&2
        xos sub --node n2 --retry 1 --signal USR1 -- sh saver warned >&2
        ready kept front task0 task1 warned
        """,
    )
    repeated = [jobs[name] for name in ("kept", "task0", "task1", "warned")]
    with back_afterwards(grid, "n2"):
        done = grid.sh("xos down --within 2m", user=None, node="n2", timeout_s=150)
        said = done.stderr.decode()
        assert (done.returncode, done.stdout, "warning" in said) == (0, b"the node is down\n", False), said
        assert f"job {jobs['free']} of alice has moved to n1" in said
        assert all(f"job {jobs[name]} of alice was saved, and resumes" in said for name in ("kept", "front")), said
        assert [grid.row(job)["state"] for job in repeated] == ["queued"] * 4
    until(lambda: "resumed on node n2" in grid.out(f"cat {folder}/front.out"), "the foreground job has resumed", 60)
    grid.out(f"cd {folder}; touch go; for job in {' '.join(jobs.values())}; do xos wait $job || exit; done", timeout_s=120)
    assert [(row.get("losses", 0), row["restarts"]) for row in map(grid.row, repeated)] == [(0, 1)] * 4
    assert all(counted(grid, folder, name) for name in ("free", "kept", "front"))
    assert "resumes from the checkpoint" in grid.out(f"xos logs --stderr {jobs['kept']} 2>&1")
    assert grid.out(f"cat {folder}/warned.state") == "saved\nresumed\n"


def test_a_plain_shutdown_reports_its_jobs_and_saves_their_output(grid):
    _folder, jobs = started(grid, "xos sub --node n2 -- sh -c 'echo last words; exec sh count plain' >&2; ready plain")
    with back_afterwards(grid, "n2"):
        grid.out("xos down", user=None, node="n2")
        row = grid.row(jobs["plain"])
        assert (row["outcome"], row["exit"]["reason"]) == ("lost", "node n2 was shut down in a planned departure")
        assert grid.sh(f"xos logs --stdout {jobs['plain']}").stdout == b"last words\n"


def test_a_pause_outlasts_a_killed_xosd_and_saves_a_job_without_retries_for_its_user(grid):
    folder, jobs = started(grid, "xos sub --node n2 -- sh count plain >&2; ready plain")
    with back_afterwards(grid, "n2"):
        script = f"""xos pause --within 40s &
            until [ -e /var/lib/xtreemos/node/paused ]; do sleep 0.1; done; kill -9 {grid.pid("n2", "xosd")}; wait $!"""
        said = grid.out(script, user=None, node="n2")
        assert grid.row(jobs["plain"])["outcome"] == "lost"
    checkpoint = said.partition("xos restart ")[2].partition("`")[0]
    assert f"it was saved for `xos restart {checkpoint}`" in grid.sh(f"xos wait {jobs['plain']}").stderr.decode()
    grid.out(f"cd {folder}; touch go; xos wait $(xos restart {checkpoint})")
    assert counted(grid, folder, "plain")


@pytest.mark.story
def test_jobs_of_each_kind_are_warned_before_their_time_limit(grid):
    script = """
        ids=$(xos sub --time 1m --signal USR1@54s --count 2 -- sh -c 'exec sh saver task$XOS_INDEX')
        ids="$ids $(xos sub --time 1m --signal USR1@45s --nodes 2 -- sh saver parallel)"
        xos batch sbatch -Q -W -N2 -t1 --signal=USR1@40 --wrap 'srun sh -c "exec sh saver step\\$SLURM_PROCID"' & batch=$!
        xos run --time 1m --signal all:USR1@54s -- sh -c 'trap : USR1; sh saver front; true' </dev/null
        for job in $ids; do xos wait $job; done; wait $batch; cat *.state
    """
    assert run(grid, PROGRAMS + script) == "saved\n" * 6


@pytest.mark.soak(case="slow-tests")
@pytest.mark.timeout(300)
def test_a_preempted_job_is_warned_and_its_exit_is_no_result(grid):
    size = json.loads(grid.out("xos nodes --json --where node==n2"))[0]["ledger"]["capacity"]["memory_bytes"]
    sub = f"xos sub --on node==n2 --memory {size * 4 // 10 >> 20}M"
    program = 'trap "exit 0" USR1; . ./count'
    script = f"for name in a b; do {sub} --checkpoint-every 1h --signal USR1@1s -- sh -c '{program}' sh $name >&2; done; ready a b"
    folder, jobs = started(grid, script)
    try:
        grid.out("xos vo share bob 10000 && xos vo preempt 1s")
        grid.out(f"xos wait $({sub} -- true)", user="bob", timeout_s=200)
    finally:
        grid.out("xos vo share bob default; xos vo preempt off")
        grid.kill_all("bob")
    grid.out(f"cd {folder}; touch go; xos wait {jobs['a']} && xos wait {jobs['b']}")
    before = [one["what"] for job in jobs.values() for one in grid.row(job).get("before", ())]
    assert before == ["node n2 preempted it after its warning signal"]
    assert all(counted(grid, folder, name) for name in jobs)
