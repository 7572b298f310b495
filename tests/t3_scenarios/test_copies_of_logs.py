"""How many copies spaces and durable topics have can be seen and demanded, on real servers."""

from __future__ import annotations

import asyncio
import json

import pytest

from kits.grid import until
from kits.topics import Programs, on_groups
from xtreemos import durable, oss
from xtreemos.fabric.stream import current_count


@on_groups()
async def test_one_core_node_keeps_one_copy_and_refuses_a_demand_for_more(grid, folder):
    def run():
        assert oss.copies("xos://demo/objects/sim.bank") == (1, 1)
        with pytest.raises(oss.TooFewCopies, match="2 copies are demanded, and the grid keeps 1"):
            oss.space("sim.bank", copies=2)
        with pytest.raises(LookupError):
            durable.copies("sim.heat")
        durable.topic("sim.>", "archive").open().close()
        assert durable.copies("sim.heat") == (1, 1)
        with pytest.raises(oss.TooFewCopies):
            durable.copies("sim.>", at_least=3)

    await asyncio.to_thread(run)
    with Programs(folder) as programs:
        words = ("-m", "xtreemos.cli", "fs", "copies")
        assert json.loads(await programs.out(*words, "xos://demo/topics/sim.>", "--json")) == {"name": "xos://demo/topics/sim.>", "copies": 1, "current": 1}
        assert await asyncio.to_thread(programs.start(*words, "xos://demo/objects/sim.bank", "3").wait) == 75


@on_groups(servers=3)
async def test_three_keep_three(grid, folder):
    def run():
        oss.space("sim.bank", copies=3)
        durable.topic("sim.>", "archive").open().close()
        until(lambda: oss.copies("sim.bank") == durable.copies("sim.>", at_least=3) == (3, 3), "all keep up")

    await asyncio.to_thread(run)


def test_a_server_that_is_away_or_behind_does_not_keep_up():
    replicas = [{"current": True}, {"current": True, "offline": True}, {"current": False}]
    assert current_count({"cluster": {"leader": "n1", "replicas": replicas}}) == 2
    assert current_count({"cluster": {"replicas": replicas}}) == 0
