"""A machine whose firewall lets nothing in. It calls out, and is reached by a relay; if its owner forbids that, nothing is sent there."""

from __future__ import annotations

import json
import os
import re

import pytest

from kits.grid import WALL_DOWN, WALL_UP, until
from kits.moves import start_churn, wait_checked

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")


def reachable(grid):
    return {row["node"]: row["reachable"] for row in json.loads(grid.out("xos nodes --json"))}


@pytest.fixture
def wall(grid, request):
    """A firewall on n2, and the grid knows. The parameter says whether it may call out."""
    grid.calls_out("n2", allowed=request.param)
    grid.out(WALL_UP, user=None, node="n2")
    try:
        until(lambda: reachable(grid) == {"n1": True, "n2": False}, "n2 counts as shut")
        yield
    finally:
        grid.calls_out("n2", allowed=True)
        grid.sh(f"{WALL_DOWN}; xos up --restart", user=None, node="n2")
        until(lambda: reachable(grid) == {"n1": True, "n2": True}, "n2 is reached again")
        grid.kill_all()


@pytest.mark.integrity
@pytest.mark.parametrize("wall", [True], indirect=True)
@pytest.mark.soak(case="slow-tests")
def test_a_node_that_can_only_call_out_runs_programs_and_takes_ssh_and_loses_no_byte_with_its_relay(grid, wall):
    until(lambda: "by relay" in grid.out("xos nodes"), "it has a line")
    assert "so it calls out" in grid.out("xos status", user=None, node="n2")
    script = """
        head -c 20M /dev/urandom >blob; r -- cat <blob | cmp - blob; r -- cmp blob <blob; rm blob
        job=$(xos sub --node n2 -- hostname); xos wait $job; xos logs $job; xos ssh-config >/tmp/ssh-config; ssh -F /tmp/ssh-config n2 hostname
    """
    assert grid.out(f"set -e; {script}") == "n2\nn2\n"
    assert re.search(r"relays for n2: \d+ connections, [1-9]\d+ MiB so far, at most 100 MiB/s", grid.out("xos status", user=None))
    job = start_churn(grid, "--node n1")
    wait_checked(grid, job, "n1")
    assert json.loads(grid.out(f"xos migrate --json {job} n2"))["precopied_bytes"]
    wait_checked(grid, job, "n2")
    grid.kill_all()
    there = f"cd {grid.out('mktemp -dp $HOME').strip()} || exit"  # other tests leave an `end` and an `out` in the home
    grid.out(f"""{there}; (r -- sh -c 'n=0; until [ -e end ]; do echo $((n += 1)); sleep 0.01; done; echo $n >last' >out; touch over) </dev/null &>/dev/null &
        until [ -s out ]; do sleep 0.05; done""")
    for node in ("n1", "n2"):
        grid.out(f"kill -9 {grid.pid(node, 'xosd')}", user=None, node=node)
        grid.out(f"{there}; n=$(wc -l <out); until [ $(wc -l <out) -gt $((n + 20)) ]; do sleep 0.05; done")
    grid.out(f"{there}; touch end; until [ -e over ]; do sleep 0.05; done; seq $(cat last) | cmp - out")


@pytest.mark.parametrize("wall", [False], indirect=True)
def test_nothing_is_placed_on_a_node_that_others_cannot_reach_and_everybody_reads_why_until_its_port_is_open(grid, wall):
    where = grid.out("xos status --json", user=None, node="n2")
    place = f"{json.loads(where)['address']}:7601"
    assert f"other nodes cannot reach this one at {place}: open the port" in grid.out("xos status", user=None, node="n2")
    assert f"cannot be reached at {place}" in grid.out("xos nodes")
    refused = grid.sh("r -- true")
    assert (refused.returncode, refused.stderr.decode()) == (75, f"xos: node n2 cannot be reached at {place}; its owner must open the port\n")
    assert set(grid.out("for i in 1 2 3 4 5 6; do xos run -- hostname; done; xos run --on 'cpus>=1' -- hostname").split()) == {"n1"}
    job = grid.out("xos sub --node n2 -- hostname").strip()
    until(lambda: "takes no new jobs" in grid.row(job).get("reason", ""), "the detached job waits and says why")
    until(lambda: {row["node"]: row["state"] for row in json.loads(grid.out("xos fs osds --json"))}["n2"] == "full", "no new files go there")
    grid.out(WALL_DOWN, user=None, node="n2")
    assert grid.out(f"xos wait {job} && xos logs {job}") == "n2\n"
    assert grid.out("r -- hostname") == "n2\n"
