"""Programs start one after the other while carriers, daemons and the agent are killed at random; `make soak` has 2,000 of them by XOS_STARTS."""

from __future__ import annotations

import collections
import os
import random
import subprocess
import time

import pytest

from kits.grid import until

STARTS = int(os.environ.get("XOS_STARTS", "51"))
LANES = 3
LANE = """
    for n in $(seq $1 {lanes} {starts}); do
        [ $((n % 5)) = 0 ] && lines=300000 || lines=3
        sum=$(seq $lines | xos run --node n2 --cwd / -- sh -c "echo $n >>/tmp/ran; cat" 2>/tmp/kills/$n | cksum; exit ${{PIPESTATUS[1]}})
        echo $n $? $([ "$sum" = "$(seq $lines | cksum)" ] && echo whole || echo "${{sum#* }}")
    done
"""
VICTIMS = [("n1", "^xos-carrier session"), ("n2", "^xos-carrier node")] * 3 + [("n2", "-m xtreemos.node.xosd"), ("n1", "-m xtreemos.aem.agent .*--user (alice|-)")]


def test_a_carrier_that_starts_for_a_program_keeps_none_of_its_pipes(grid):
    """Before the random kills: if one of them hits a link that is being made, the agent uses no carrier for a minute."""
    grid.sh("pkill -9 -f '^xos-carrier session'", user=None)
    assert grid.out("echo in | xos run --node n2 -- cat | cat") == "in\n"
    held = grid.sh("for pid in $(pgrep -f '^xos-carrier session'); do readlink /proc/$pid/fd/*; done", user=None).stdout
    assert b"socket:" in held
    assert b"pipe:" not in held


def wait_recovered(grid, lanes, pause_s):
    """Pause after a kill, and wait until a program that began after it has ended well.

    With pauses alone, a busy machine's daemons are killed again while they start, and the node stays away until it counts as lost.
    """

    def count():
        return grid.file("n1", "/tmp/kills/all").read_text().count(" 0 whole")

    before = count()
    time.sleep(pause_s)
    until(lambda: count() > before + LANES or lanes.poll() is not None, "programs run again", 120)


@pytest.mark.integrity
@pytest.mark.timeout(300 + STARTS)
def test_each_program_runs_once_with_all_its_bytes_or_not_at_all_and_says_so(grid):
    dice, kills = random.Random(STARTS), collections.Counter()
    grid.out("mkdir -p /tmp/kills; : >/tmp/kills/all; r -- rm -f /tmp/ran")
    script = f"lane() {{ {LANE.format(lanes=LANES, starts=STARTS)} }}; for first in $(seq {LANES}); do lane $first & done >/tmp/kills/all; wait"
    with subprocess.Popen(grid.inside("n1", "bash", "-c", script, user="alice"), env=grid.env, stdin=subprocess.DEVNULL) as lanes:
        while lanes.poll() is None:
            node, pattern = dice.choice(VICTIMS)
            kills[pattern] += grid.sh(f"pkill -9 -f -- '{pattern}'", user=None, node=node).returncode == 0
            time.sleep(dice.uniform(0, 0.3))  # the pace of faults
            if "carrier" not in pattern:
                wait_recovered(grid, lanes, 2.0)
    rows = [line.split() for line in grid.out("cat /tmp/kills/all").splitlines()]
    ran = collections.Counter(grid.out("r -- cat /tmp/ran").split())
    failed = {n: (code, output, ran[n], grid.out(f"cat /tmp/kills/{n}")) for n, code, output in rows if (code, output, ran[n]) != ("0", "whole", 1)}
    print(dict(kills), "not started:", collections.Counter(how[3] for how in failed.values()))
    assert len(rows) == STARTS
    assert {n: how for n, how in failed.items() if how[0] not in ("69", "75") or how[1:3] != ("0", 0) or not how[3].startswith("xos: ")} == {}
    assert len(failed) <= LANES * (kills[VICTIMS[-1][1]] + kills[VICTIMS[-2][1]])
