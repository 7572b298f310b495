"""The trial job of `xos doctor`, on a machine whose node runs."""

import json
import os
from pathlib import Path

import pytest

from kits.grid import until
from xtreemos.foundation.jobd.container import Runtime
from xtreemos.foundation.jobd.launch import init_path
from xtreemos.foundation.jobd.sealed import SealedProgram
from xtreemos.foundation.tools import crun_path

LEFT = "find /run /sys/fs/cgroup -maxdepth 2 -name 'xtreemos-trial*'; pgrep -f 'jobd /run/xtreemos-tria[l]'"


def trial_row(grid, script="xos doctor --json", user=None):
    return next(row for row in json.loads(grid.sh(script, user=user, node="n2").stdout) if row["name"] == "trial job")


@pytest.mark.story
def test_it_runs_beside_a_job_and_leaves_nothing(grid):
    job = grid.out("xos sub --node n2 -- sleep 600").strip()
    try:
        until(lambda: grid.row(job)["state"] == "running", "the job runs")
        assert trial_row(grid)["state"] == "ok"
        assert grid.sh(LEFT, user=None, node="n2").stdout == b""
        assert grid.row(job)["state"] == "running"
    finally:
        grid.sh(f"xos kill -9 {job}; xos wait {job}")


def test_a_sandbox_in_which_no_program_starts_is_a_failure(grid):
    row = trial_row(grid, "unshare --mount sh -c 'mount --bind /dev/null /usr/bin/cat && exec xos doctor --json'")
    assert row["state"] == "fail"
    assert "cat: Permission denied" in row["detail"]
    assert grid.sh(LEFT, user=None, node="n2").stdout == b""


def test_it_is_skipped_without_root(grid):
    row = trial_row(grid, user="alice")
    assert (row["state"], row["detail"][:7]) == ("warn", "skipped")


def test_crun_does_not_inherit_the_umask_of_jobd(tmp_path):
    """Debian 12's crun depends on this; test_install_ways.py runs jobs with that crun."""
    runtime = Runtime(SealedProgram(crun_path()), init_path(), Path("/nonexistent"))
    with (tmp_path / "umasks").open("w") as output:
        for is_new in (True, False):
            os.waitpid(runtime.spawn(["/bin/sh", "-c", "umask"], [output.fileno()] * 3, is_new=is_new), 0)
    assert (tmp_path / "umasks").read_text() == "0022\n0077\n"
