"""Two machines with 100 ms and 1 % loss between them."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from kits import longline
from kits.grid import Grid

pytestmark = [pytest.mark.soak(case="long-line"), pytest.mark.timeout(600)]

NUMBERS = "seq 2000000"  # 15 MB
WAYS = {
    "a pipe": f"{NUMBERS} | xos run --node n2 -- cat",
    "a file": f"xos run --node n2 -- sh -c '{NUMBERS} >numbers; sync numbers'; cat numbers",
    "parts": f"xos run --nodes 2 -- sh -c '$XOS_RSH -n p1 {NUMBERS}'",
}


@pytest.fixture(scope="module")
def far():
    grid = Grid(f"long{os.getpid()}")
    try:
        grid.lab("up", "--nodes", "2", "--core", "1")
        words = grid.inside("n2", sys.executable, longline.__file__, "10.78.1.11")
        with subprocess.Popen(words, env=grid.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as line:
            assert line.stdout.readline() == b"laid\n"
            yield grid
    finally:
        grid.lab("down")


@pytest.mark.parametrize("way", WAYS)
def test_bytes_come_whole_and_nobody_counts_as_lost(far, way):
    done = far.sh(f"time ({WAYS[way]}) | cksum; {NUMBERS} | cksum", timeout_s=300)
    got, wanted = done.stdout.splitlines()
    assert (got, b"xos:" in done.stderr) == (wanted, False), done.stderr
    print(way, done.stderr.split()[1].decode())
