"""Users hold, order and change their jobs on a real grid. The variants are in `t0_pure/aem/manager`."""

from __future__ import annotations

import json
import re

import pytest

from kits.grid import until
from xtreemos.errors import EXIT_TRY_LATER
from xtreemos.names import job_number

pytestmark = pytest.mark.root
ENTER = "export PATH=$(xos batch path):$PATH; mkdir -p ~/queue; cd ~/queue\n"
RULE = '@id("one-hour") forbid (principal, action == Action::"run", resource) when { context.wall_s > 3600 };'


@pytest.fixture(autouse=True)
def _tidy(grid):
    yield
    grid.kill_all()


@pytest.mark.story
def test_held_jobs_are_changed_and_released_by_each_interface(grid):
    lines = grid.out(
        ENTER
        + r"""
set -e
job=$(xos sub --hold --cpus 900 --time 1m -- sh -c 'echo $XOS_CPUS' 2>/dev/null)
xos ps $job | grep -c "held: it waits for .xos release"
xos change $job --cpus 1 --priority 4 && xos release $job && xos wait $job && xos logs $job
id=$(sbatch --parsable -H --nice=5 -a 1-2 -t 5 -o %a.out --wrap 'echo $((SLURM_JOB_END_TIME - SLURM_JOB_START_TIME))')
scontrol update JobId=${id}_2 TimeLimit=+2 && scontrol top ${id}_2
squeue -h -j $id -o '%r %l %y' | sort
scontrol release $id && xos wait $id && cat 1.out 2.out
xos hold $job 2>&1 | grep -c 'has ended'
"""
    ).splitlines()
    assert lines == ["1", "1", "JobHeldUser 5:00 5", "JobHeldUser 7:00 4", "300", "420", "1"]


@pytest.mark.story
def test_a_running_job_gets_more_time_and_its_warning_signal_comes_later(grid):
    script = r"""#!/bin/bash
trap 'echo warned $SECONDS; scontrol show job $SLURM_JOB_ID | grep -o "TimeLimit=.*"' USR1
echo begun; sleep 600 & wait; wait
"""
    ended = grid.out(
        ENTER
        + """cat >long.sh; rm -f long.out
        id=$(sbatch --parsable -w n1 -t 0:08 --signal=B:USR1@2 -o long.out long.sh)
        until grep -qs begun long.out; do sleep 0.1; done
        scontrol update JobId=$id TimeLimit=0:14; xos wait $id 2>/dev/null; sacct -nPX -j $id -o State,Timelimit""",
        stdin=script.encode(),
    )
    assert ended == "TIMEOUT|00:00:14\n"
    _begun, warned, limit, *_rest = grid.home("n1", "queue/long.out").read_text().splitlines()
    assert (int(warned.split()[1]) >= 11, limit) == (True, "TimeLimit=00:00:14")


def test_slurms_commands_and_python_show_the_limits_of_any_job_and_the_caps(grid):
    def python(text, user="alice"):
        return grid.sh(f"{grid.python} -c 'from xtreemos.jobs import *; jobs = Jobs(); {text}'", user=user)

    job = grid.out("xos sub --cpus 900 --memory 64M --time 1h -- true").strip()
    number = job_number(job)
    try:
        done = python(f'jobs.set_cap(Cap("alice", jobs=50)); jobs.set_half_life(7200); print(jobs.ahead("{job}").waiting_jobs)')
        assert done.stdout == b"0\n", done
        for change in ('set_cap(Cap("alice"))', "set_half_life(None)"):
            assert b"not an administrator" in python(f"jobs.{change}", user="bob").stderr
        lines = grid.out(
            ENTER
            + f"""scontrol update job {number} TimeLimit-=15; squeue -h -j {number} -o '%l %C %m'
            sacctmgr -nP show assoc format=GrpJobs; scontrol show config | grep -o 'HalfLife.*'
            squeue --start -j {number} 2>&1 >/dev/null | grep -c 'ahead of'"""
        ).splitlines()
        assert lines == ["45:00 900 64M", "50", "HalfLife   = 02:00:00", "1"]
        for command in ("cap alice --jobs none", "half-life"):
            assert b"use People" in grid.sh(f"xos run --env=XOS_INTERACTIVE=1 -- xos vo {command}").stderr
    finally:
        grid.out("xos vo cap alice --jobs none; xos vo half-life default")


def test_more_time_holds_for_new_children_after_a_restart_of_xosd_and_on_the_next_node(grid):
    program = """xos whoami >/dev/null; touch begun; until [ -e more ]; do sleep 0.1; done
        xos sub --hold --time 30m -- true </dev/null >child; until [ -e moved ]; do sleep 0.1; done
        cat /run/xos/app/paused/$XOS_JOB.limit"""
    job = grid.out(ENTER + f"rm -f begun more moved child; xos sub --node n2 --time 10m -- sh -c '{program}' </dev/null").strip()
    grid.out(ENTER + f"until [ -e begun ]; do sleep 0.1; done; xos change {job} --time 1h; touch more")
    assert "--time 1800s" in grid.out(ENTER + "until [ -s child ]; do sleep 0.1; done; xos why $(cat child)")
    before = grid.pid("n2", "xosd")
    grid.out(f"kill -9 {before}", user=None, node="n2")
    until(lambda: grid.pid("n2", "xosd") not in (0, before), "the next daemon runs")
    assert grid.sh(f"xos change {job} --time +1h").returncode in (0, EXIT_TRY_LATER)
    until(lambda: "--time 7200s" in grid.out(f"xos why {job}"), "the new xosd agrees")
    grid.out(ENTER + f"xos migrate {job} n1 && touch moved && xos wait {job}")
    assert grid.out(f"xos logs {job}") == "6600 7200\n"


def test_more_time_is_refused_by_the_owners_rules_and_to_the_job_itself(grid):
    program = "xos change $XOS_JOB --time +1m; xos release $0; echo done $?; exec sleep 600"
    held = grid.out("xos sub --hold -- true").strip()
    job = grid.out(f"xos sub --node n2 --time 10m -- sh -c '{program}' {held} </dev/null").strip()
    until(lambda: b"done" in grid.sh(f"xos logs {job}").stdout, "the job has tried")
    assert re.search("cannot hold or change itself\n.*there is no detached job", grid.out(f"xos logs {job} 2>&1"))
    rules = grid.file("n2", "/var/lib/xtreemos/node/policy.cedar")
    rules.write_text(RULE)
    try:
        refused = grid.sh(f"xos change {job} --time 2h")
        assert (refused.returncode, b"one-hour" in refused.stderr) == (1, True), refused
        assert "--time 600s" in grid.out(f"xos why {job}")
        grid.out(f"xos change {job} --time +50m")
        assert "--time 3600s" in grid.out(f"xos why {job}")
    finally:
        rules.unlink()
    assert json.loads(grid.out(f"xos ps --json {held}"))[0]["held"]
