"""A job of 300 parts, each in a real sandbox; `make soak CASE=wide-jobs`.

A job has one part on each node, and a lab has no room for 300 nodes. So the agent of these tests uses each of ten nodes 30 times.
It starts ten parts at a time, so that a node starts about one at a time, as in a real job. All nodes share this machine's cores.
"""

from __future__ import annotations

import json
import os
import time

import pytest

from kits.grid import own_lab, until
from kits.wide import OWN, start_agent

pytestmark = [pytest.mark.soak(case="wide-jobs"), pytest.mark.timeout(900)]

NODES, PARTS = 10, 300
WAIT_S = 400
CHOICE = f"""
import functools
def choose(pool, request, found, count, *more, real=search.choose, **named):
    nodes = real(pool, request, found, {NODES}, *more, **named)
    return sorted(nodes) * (count // {NODES}) if isinstance(nodes, list) else nodes
search.choose, search.GATHER_S = choose, 30
search.side_by_side = functools.partial(search.side_by_side, window={NODES})
"""
PROGRAM = f"""
echo $XOS_PART reaches $($XOS_RSH -n p$(({PARTS - 1} - XOS_PART)) hostname)
if [ $XOS_PART = {PARTS - 1} ]; then
    for part in $(cat $XOS_HOSTFILE); do echo last reaches $($XOS_RSH -n $part hostname); done
fi
sleep 1000 &
trap "kill $!; exit 0" USR1
echo $XOS_PART waits
wait
"""


@pytest.fixture(scope="module")
def ten():
    with own_lab(f"t5-{os.getpid()}-hundreds", "--nodes", str(NODES), "--core", "1", timeout_s=WAIT_S) as grid:
        until(lambda: grid.sh(f"xos run --nodes {NODES} -- true").returncode == 0, "all nodes take parts", WAIT_S)
        start_agent(grid, CHOICE)
        yield grid


def wait_parts_on_each(grid, count):
    """`xos ps` would search this one kernel's sockets for each part, which takes longer than it waits."""

    def running():
        return [row["running"] for row in json.loads(grid.sh("xos nodes --json").stdout or "[]")]

    until(lambda: running() == [count] * NODES, f"each node runs {count} parts", WAIT_S)


def test_all_parts_start_reach_each_other_get_a_signal_and_end(ten):
    out, err, code = (ten.file("n1", f"/tmp/wide/{name}") for name in ("out", "err", "code"))
    command = (
        f"xos run -n --nodes {PARTS} --each -- sh -c '{PROGRAM}' >$d/out 2>$d/err & echo $! >$d/pid; wait $!; echo $? >$d/code"
    )
    began_s = time.monotonic()
    ten.out(f"{OWN}; d=/tmp/wide; rm -f $d/code; : >$d/out; ({command}) &>/dev/null </dev/null &")
    for what, count in (("the first part has", 1), ("all parts have", PARTS)):
        until(lambda count=count: code.exists() or out.read_text().count("waits") >= count, f"{what} printed", WAIT_S)
        assert not code.exists(), err.read_text()
        print(f"{what} printed after {time.monotonic() - began_s:.0f} s")
    lines = [(f"{index} reaches p{PARTS - 1 - index}", f"last reaches p{index}", f"{index} waits") for index in range(PARTS)]
    assert sorted(out.read_text().splitlines()) == sorted(line for three in lines for line in three), err.read_text()
    wait_parts_on_each(ten, PARTS // NODES)
    ten.out("kill -USR1 $(cat /tmp/wide/pid)")
    assert until(lambda: code.exists() and code.read_text(), "the job has ended", WAIT_S) == "0\n", err.read_text()
    print(f"the job has ended after {time.monotonic() - began_s:.0f} s")
    wait_parts_on_each(ten, 0)


def test_the_failure_of_a_high_part_ends_all_others(ten):
    done = ten.sh(
        f"{OWN}; xos run -n --nodes {PARTS} --each -- sh -c '[ $XOS_PART = 290 ] && exit 7; sleep 1000'", timeout_s=WAIT_S
    )
    assert done.returncode == 7, done.stderr.decode()
    assert b"part p290 on node n1 has ended with exit code 7; the job ends" in done.stderr
    wait_parts_on_each(ten, 0)
