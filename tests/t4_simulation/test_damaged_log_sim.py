"""No manager takes over a log of jobs that lacks a batch, since it would kill the jobs that it does not know."""

from __future__ import annotations

import asyncio

import pytest

from kits.simjobs import Plan, World, run_virtual
from xtreemos.aem.manager import driver
from xtreemos.aem.manager.ports import LOG_STREAM


@pytest.mark.log_warnings("the log of jobs lacks the records")
@pytest.mark.parametrize("compact_after", [5, driver.COMPACT_AFTER])
@pytest.mark.parametrize("lost", ["nothing", "first", "second"])
def test_a_manager_leads_only_with_the_whole_log(monkeypatch, caplog, lost, compact_after):
    monkeypatch.setattr(driver, "COMPACT_AFTER", compact_after)

    async def leads() -> bool:
        world = World(Plan(1, nodes=0))
        manager, log = world.managers[0], world.fabric.streams[LOG_STREAM]
        while log.last < 12 or len(log.messages) < 3:  # each takeover appends a batch
            manager.start()
            await asyncio.sleep(10)
            manager.crash()
        if lost != "nothing":
            log.delete(log.purged_below + (lost == "second"))
            log.purged_below += lost == "first"
        manager.start()
        await asyncio.sleep(10)
        found = manager.driver.leads
        manager.crash()
        return found

    assert run_virtual(leads()) == (lost == "nothing")
    assert ("the log of jobs lacks the records" in caplog.text) == (lost != "nothing")
