"""The kits on which all system tests rely: commands in a lab, and the logs that a failure leaves."""

from __future__ import annotations

import os
import signal
import subprocess

import pytest

from kits import evidence
from kits.grid import LABS, own_lab


@pytest.mark.story
def test_a_command_has_its_streams_its_exit_status_and_a_timeout(grid):
    data = os.urandom(1 << 20)
    done = grid.sh("cat; echo error >&2; exit 3", stdin=data)
    assert (done.returncode, done.stdout, done.stderr) == (3, data, b"error\n")
    assert grid.sh("kill -9 $$", stdin=data).returncode == -signal.SIGKILL
    with pytest.raises(subprocess.TimeoutExpired):
        grid.sh("while echo waiting; do sleep 0.1; done", timeout_s=0.3)


@pytest.mark.story
def test_the_logs_of_daemons_and_agents_are_kept(grid, tmp_path, monkeypatch):
    monkeypatch.setenv(evidence.VARIABLE, str(tmp_path))
    grid.out("true")
    evidence.keep_logs(grid.name)
    assert sorted(log.parent.name for log in tmp_path.rglob("xosd.log")) == ["n1", "n2"]
    assert list(tmp_path.rglob("n1/*agent-demo.log"))


@pytest.mark.story
def test_a_lab_that_an_exception_takes_down_leaves_its_logs(tmp_path, monkeypatch):
    monkeypatch.setenv(evidence.VARIABLE, str(tmp_path))
    monkeypatch.delenv("XOS_T5_LAB", raising=False)
    name = f"t5-{os.getpid()}-evidence"

    def fail():
        with own_lab(name, "--bare", "--nodes", "1"):
            (LABS / name / "nodes/n1/log/some.log").write_text("12:00 INFO fine\n12:01 WARNING late\n")
            raise LookupError(evidence.own_labs())

    with pytest.raises(LookupError, match=name):
        fail()
    assert not (LABS / name).exists()
    assert evidence.last_warnings(tmp_path) == "n1/some.log: 12:01 WARNING late"
