"""A machine behind a router has three relays, and the one in use loses its power."""

from __future__ import annotations

import itertools
import json
import os

import pytest

from kits.grid import Grid, until

CORES = ("n1", "n2", "n3")

pytestmark = [pytest.mark.soak(case="relay-dies"), pytest.mark.timeout(900)]


@pytest.fixture
def four():
    grid = Grid(f"relays{os.getpid()}")
    try:
        grid.lab("up", "--nodes", "4", "--core", "3", "--with", "routers", timeout_s=400)
        yield grid
    finally:
        grid.lab("down")


def test_a_transfer_goes_on_by_another_relay_and_nothing_is_lost_or_doubled(four):
    def relayed() -> list[dict]:
        return json.loads(four.out("xos run --node n4 -- true; xos top --json"))["relayed"]

    until(lambda: len(relayed()) == len(CORES), "it has a line to each", 100)
    used = max(relayed(), key=lambda row: row["bytes"])["relay"]
    seat = next(node for node in CORES if node != used)
    count = "n=0; until [ -e /tmp/enough ]; do echo $((n += 1)); sleep 0.01; done"
    stamp = "while read line; do echo $line $EPOCHREALTIME; done"
    four.out(f"cd /; (({count}) | xos run --cwd / --node n4 -- cat | {stamp} >/tmp/lines; touch /tmp/over) &>/dev/null & until [ -s /tmp/lines ]; do sleep 0.05; done", node=seat)
    four.lab("kill", used)
    script = "cd /tmp; had=$(wc -l <lines); until [ $(wc -l <lines) -gt $((had + 100)) ]; do sleep 0.1; done; touch enough; until [ -e over ]; do sleep 0.05; done; cat lines"
    rows = [line.split() for line in four.out(script, node=seat, timeout_s=100).splitlines()]
    assert [int(row[0]) for row in rows] == list(range(1, len(rows) + 1))
    print("longest pause:", max(float(after[1]) - float(before[1]) for before, after in itertools.pairwise(rows)))
