"""Three core nodes share the plans of nightly backups, in simulated time."""

from __future__ import annotations

import asyncio
import functools
import time

import pytest

from kits.kv import MemoryBucket
from kits.virtualtime import run_virtual
from xtreemos.errors import NotFound
from xtreemos.fabric.lease import Lease
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.node.backup import schedule
from xtreemos.node.backup.repository import Repository
from xtreemos.node.backup.schedule import Plan, Schedule

HOUR_S = 3600
NOON = time.mktime((2026, 6, 10, 12, 0, 0, 0, 0, -1))
PLAN = Plan("", Repository("sftp:vault:/v", {"RESTIC_PASSWORD": "hunter2"}))


@pytest.fixture(autouse=True)
def leases_in_simulated_time(monkeypatch):
    monkeypatch.setattr(schedule, "Lease", functools.partial(Lease, clock=lambda: asyncio.get_running_loop().time()))


class Cores:
    """A run takes ten minutes, and fails on the nodes in `failing`."""

    def __init__(self) -> None:
        self.bucket = MemoryBucket()
        self.began: list[str] = []
        self.looked: list[str] = []
        self.failing: set[str] = set()
        self.tasks: dict[str, asyncio.Task] = {}
        self._zero = asyncio.get_running_loop().time()
        self.first, *_others = [self.start(node) for node in ("n1", "n2", "n3")]

    def start(self, node: str) -> Schedule:
        async def run(_plan: Plan, since: int | None) -> str:
            if since is None:
                self.looked.append(node)
                return ""
            self.began.append(node)
            await asyncio.sleep(600)
            return "no way there" if node in self.failing else ""

        made = Schedule(self.bucket, node, run, lambda: NOON + asyncio.get_running_loop().time() - self._zero)
        self.tasks[node] = asyncio.ensure_future(made.run())
        return made


def simulate(scenario) -> None:
    async def main() -> None:
        cores = Cores()
        await cores.first.add(PLAN)
        try:
            await scenario(cores)
        finally:
            await cancel_all(list(cores.tasks.values()))

    run_virtual(main())


def test_one_node_runs_a_plan_once_a_night_whatever_restarts_until_it_is_ended():
    async def scenario(cores):
        await asyncio.sleep(HOUR_S)
        await cancel_all(list(cores.tasks.values()))
        again = cores.start("n2")
        await asyncio.sleep(13 * HOUR_S)
        assert cores.began == ["n1"]
        await asyncio.sleep(2 * HOUR_S)
        assert cores.began == ["n1", "n2"]
        assert "hunter2" not in repr(await again.rows())
        await again.remove("", "sftp:vault:/v")
        await asyncio.sleep(24 * HOUR_S)
        assert (len(cores.began), await cores.bucket.keys()) == (2, [])
        with pytest.raises(NotFound, match="no such nightly backup"):
            await again.remove("", "sftp:vault:/v")

    simulate(scenario)


def test_after_a_restore_no_run_is_shown_and_none_begins_before_the_next_night():
    async def scenario(cores):
        await asyncio.sleep(300)
        await cancel_all(list(cores.tasks.values()))
        await cores.first.note_restore()
        assert not (await cores.start("n1").rows())[0]["running_on"]
        await asyncio.sleep(13 * HOUR_S)
        assert cores.began == ["n1"]
        await asyncio.sleep(3 * HOUR_S)
        assert cores.began == ["n1", "n1"]

    simulate(scenario)


def test_another_node_takes_over_a_run_that_was_interrupted():
    async def scenario(cores):
        await asyncio.sleep(300)
        (row,) = await cores.first.rows()
        assert (row["running_on"], row["running_since"]) == ("n1", NOON)
        await cancel_all([cores.tasks.pop("n1")])
        await asyncio.sleep(HOUR_S)
        (row,) = await cores.first.rows()
        assert cores.began == ["n1", row["node"]]
        assert (bool(row["done_at"]), row["running_on"]) == (True, "")

    simulate(scenario)


@pytest.mark.log_warnings("no way there")
def test_after_a_failure_the_others_try_at_once_and_each_again_after_an_hour():
    async def scenario(cores):
        cores.failing = {"n1", "n2", "n3"}
        await asyncio.sleep(HOUR_S)
        (row,) = await cores.first.rows()
        assert (sorted(cores.began), row["done_at"], row["error"]) == (["n1", "n2", "n3"], 0, "no way there")
        cores.failing = set()
        await asyncio.sleep(2 * HOUR_S)
        (row,) = await cores.first.rows()
        assert (len(cores.began), row["error"]) == (4, "")

    simulate(scenario)


def test_each_core_node_looks_at_its_own_backup_even_during_a_run():
    async def scenario(cores):
        await asyncio.sleep(schedule.LOOK_S + 1)
        assert (cores.began, sorted(cores.looked)) == (["n1"], ["n1", "n2", "n3"])

    simulate(scenario)
