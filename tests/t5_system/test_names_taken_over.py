"""A core node dies whose names others use: they are served by another one, and go back when it is there again."""

from __future__ import annotations

import json
import os
import time

import pytest

from kits.grid import Grid, until

pytestmark = [pytest.mark.timeout(400), pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")]


@pytest.fixture
def three():
    one = Grid(f"t5-{os.getpid()}-names")
    try:
        one.lab("up", "--nodes", "3", timeout_s=240)
        yield one
    finally:
        one.lab("down")


def served(grid):
    """Return what `xos status` says of names."""
    return [line for row in json.loads(grid.out("xos status --json"))["vos"] for line in row["names"]]


def test_the_names_of_a_dead_core_node_are_served_by_another_one(three):
    three.out("for v in v1 v2 v3 v4 v5 v6 v7 v8; do xos fs mkvol $v; done")
    rows = json.loads(three.out("xos fs volumes --json"))
    volume = next(row["path"] for row in rows if row["mrc"] == "n3")
    three.out(f"echo before > {volume}/f; sync {volume}/f")
    until(lambda: not served(three), "all names have standbys", 60)

    three.lab("kill", "n3")
    begun_s = time.monotonic()
    until(lambda: three.sh(f"cat {volume}/f && echo late > {volume}/late").stdout == b"before\n", "its names are there", 60)
    print(f"names of a dead core node were there after {time.monotonic() - begun_s:.1f} s")
    assert any("n3 are served by" in line for line in served(three))
    assert "n3 are served by" in three.out("xos fs volumes 2>&1")

    three.lab("start", "n3")
    until(lambda: not served(three), "n3 has its names again", 150)
    assert three.out(f"cat {volume}/f {volume}/late") == "before\nlate\n"
