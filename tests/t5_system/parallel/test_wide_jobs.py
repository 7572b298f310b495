"""Parts with high numbers on two real nodes; `make soak CASE=wide-jobs`. The tests follow one job through its life.

A lab has no room for thousands of sandboxes. So the agent of these tests starts only five of the job's 4,093 parts, which form one
branch of the tree in which parts meet, and puts them on both nodes in turn. The test calls at the meeting for the absent parts.
"""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import own_lab, until
from kits.wide import OWN, start_agent
from xtreemos.foundation.tools import native

pytestmark = [pytest.mark.soak(case="wide-jobs"), pytest.mark.timeout(600)]

FIVE_PARTS = """
core.parts_of = lambda *job: [one for one in parallel.parts_of(*job) if one.part.index in (0, 15, 255, 4091, 4092)]
search.choose = lambda *_, **__: ["n1", "n2", "n1", "n2", "n1"]
"""
PROGRAM = "echo up $XOS_PART; until [ -s end$XOS_PART ]; do sleep 1; done; exit $(cat end$XOS_PART)"
ABSENT_CHILDREN = {"p255": 10, "p15": 15, "p0": 15}


@pytest.fixture(scope="module")
def two():
    with own_lab(f"t5-{os.getpid()}-wide", "--nodes", "2", "--core", "1", timeout_s=300) as grid:
        for node in ("n1", "n2"):
            path = grid.file(node, "/var/lib/xtreemos/node/node.json")
            path.write_text(json.dumps(json.loads(path.read_text()) | {"private_networks": ["10.78.0.0/16"]}))
            grid.out("xos up --restart", user=None, node=node, timeout_s=200)
        until(lambda: grid.sh("xos run --nodes 2 -- true").returncode == 0, "both are back", 100)
        grid.out(f"cp {native('part')} rsh")  # a program beside a part has its network, but not its files
        start_agent(grid, FIVE_PARTS)
        begin(grid, f"xos run -n --nodes 4093 --each --lose-part -- sh -c '{PROGRAM}'")
        yield grid


def parts(grid):
    return {row["part"]: row["job"] for row in grid.ps() if row.get("part_of") and row["state"] == "running"}


def begin(grid, command):
    grid.out(f"{OWN}; rm -f code end*; ({command} >out 2>err; echo $? >code) &>/dev/null </dev/null &")
    until(lambda: grid.out("[ ! -e code ] || ! cat err") or len(parts(grid)) == 5, "all parts run", 100)


def finish(grid):
    assert grid.out("echo 7 >end0; until [ -s code ]; do sleep 0.2; done; cat code") == "7\n"
    until(lambda: not parts(grid), "no part is left")


def in_first(grid, script):
    return grid.out(f"xos run --into {parts(grid)[0]} -- ./rsh p0 bash", stdin=f"PATH=/run/xos:$PATH; {script}".encode()).split()


def test_no_program_runs_until_the_parts_have_met_and_then_all_print(two):
    for part, count in ABSENT_CHILDREN.items():
        assert not two.out("cat out")
        in_first(two, f"for _ in $(seq {count}); do : </dev/tcp/{part}/7699; done")
    until(lambda: two.out("cut -c4- out | sort -n").split() == ["0", "15", "255", "4091", "4092"], "all have printed")


def test_parts_above_254_reach_each_other_by_tls_and_by_vxlan(two):
    assert in_first(two, "rsh -n p255 ./rsh p4092 ./rsh p4091 hostname; getent hosts p255") == ["p4091", "10.245.1.0", "p255"]
    until(lambda: "xv0" in in_first(two, "rsh -n p4092 ip route get 10.245.15.252"), "p4092 reaches p4091 by vxlan")
    assert in_first(two, "rsh -n p4092 ./rsh p4091 hostname") == ["p4091"]


def test_a_wide_part_sends_nothing_to_its_machine_from_its_second_address(two):
    send = 'import socket; s = socket.socket(type=2); s.bind(("10.245.1.0", 0)); s.sendto(b"x", ("10.244.0.1", 9))'
    assert "PermissionError:" in in_first(two, f"echo '{send}' | rsh p255 python3 2>&1 || true")


def test_a_part_migrates_and_the_job_goes_on_from_a_checkpoint(two):
    job = parts(two)[0]
    two.out(f"{OWN}; xos migrate --part 4092 {job} n2")
    assert in_first(two, "rsh -n p255 ./rsh p4092 hostname") == ["p4092"]
    saved = two.out(f"{OWN}; xos checkpoint {job}").strip()
    assert "incomplete" not in two.out("xos checkpoint")
    finish(two)
    begin(two, f"xos restart {saved}")
    assert in_first(two, "rsh -n p255 ./rsh p4091 hostname") == ["p4091"]


def test_parts_come_up_to_the_limit_and_all_hear_of_those_that_end(two):
    add = f"xos run -n --into {parts(two)[0]} --part -- sleep 1000"
    two.out(f"{add} &>/dev/null </dev/null &")
    until(lambda: 4093 in parts(two), "the added part runs")
    assert b"has had 4094 parts" in two.sh(add).stderr
    two.out("echo 0 >end4091; echo 3 >end4092")
    lists = "rsh -n p255 cat /run/xos/parts; rsh -n p4093 cat /run/xos/parts"
    until(lambda: in_first(two, lists) == ["p0", "p15", "p255", "p4093"] * 2, "both ends are known", 60)
    finish(two)


def test_an_ordinary_agent_refuses_more_parts_than_there_are_nodes_or_numbers(two):
    assert b"wants 300 nodes, and 2 can take it" in two.sh("xos run --nodes 300 -- true").stderr
    assert b"not between 1 and 4094" in two.sh("xos sub --nodes 4095 -- true").stderr
