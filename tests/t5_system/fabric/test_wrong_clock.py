"""A machine whose clock is wrong: everybody reads so, nothing new is placed there, and what its programs write is there all the same."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from kits.grid import until

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root"),
    pytest.mark.skipif(shutil.which("gcc") is None, reason="the wrong clock is a C library"),
]


def off(grid):
    return {row["node"]: row["clock_off"] for row in json.loads(grid.out("xos nodes --json"))}


def restarted(grid, settings=""):
    """Have n2's daemons start anew, with these settings; its programs end."""
    grid.out(f"xos down && {settings} xos up", user=None, node="n2")


@pytest.fixture
def wrong_clock(grid, tmp_path):
    """n2 is 10 minutes ahead, and the grid knows. Its object server has a file from before."""
    grid.out("cd; echo old > a0; sync a0", node="n2")
    library = tmp_path / "wrongclock.so"
    subprocess.run(["gcc", "-shared", "-fPIC", "-O2", "-o", library, Path(__file__).with_name("wrongclock.c")], check=True)
    grid.file("n2", "/run/wrongclock.so").write_bytes(library.read_bytes())
    try:
        restarted(grid, "LD_PRELOAD=/run/wrongclock.so CLOCK_OFF_S=600")
        until(lambda: off(grid).get("n2"), "n2's clock is known to be wrong")
        until(lambda: grid.sh("cd", node="n2").returncode == 0, "the login's agent has had the home mounted again")
        yield
    finally:
        restarted(grid)
        until(lambda: off(grid) == {"n1": 0, "n2": 0}, "n2's clock is right again")
        grid.kill_all()


@pytest.mark.integrity
def test_a_node_with_a_wrong_clock_says_so_gets_nothing_new_and_loses_nothing(grid, wrong_clock):
    line = "the clock of n2 is 10 min ahead: it gets no programs and no new files until it is set"
    assert f"{line}; timedatectl set-ntp true\n" in grid.out("xos status", user=None, node="n2")
    assert line in grid.out("xos nodes")
    refused = grid.sh("r -- true")
    assert (refused.returncode, refused.stderr.decode()) == (75, f"xos: {line}; use another node; its owner must set the clock\n")
    assert set(grid.out("for i in 1 2 3 4; do xos run -- hostname; done").split()) == {"n1"}
    until(lambda: {row["node"]: row["state"] for row in json.loads(grid.out("xos fs osds --json"))}["n2"] == "full", "no new files go there")
    assert grid.out("cd; cat a0; echo more >> a0; echo hello > a1; cp /etc/hostname a2; cat a0 a1 a2", node="n2") == "old\nold\nmore\nhello\nn2\n"
    assert grid.out("cd; cat a0 a1 a2; rm a0 a1 a2", node="n1") == "old\nmore\nhello\nn2\n"
