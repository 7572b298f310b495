"""A pool with its real programs and registry, under faults. The job manager is scripted."""

import asyncio

import pytest

from kits.nodejobs import until
from kits.vo import NOBODY, World
from xtreemos.aem.detached.model import Capacity
from xtreemos.aem.manager.scheduling.pool_demand import Shape, Survey, Use
from xtreemos.node.config import PoolSettings
from xtreemos.node.pools import supply
from xtreemos.node.pools.driver import Pool
from xtreemos.node.pools.record import PoolRecord, note_restore, pools_in, with_unknown_machines
from xtreemos.vo.cda.settings.oldest_release import OF_NEW_VO
from xtreemos.vo.errors import BadToken


class Bench:
    """A file `on/NAME` with the token stands for a running machine, and a file `broken` makes the stop fail."""

    def __init__(self, folder):
        self.folder, self.world, self.wanted, self.uses = folder, World(folder), 1, {}
        (folder / "on").mkdir()
        for name, script in {"start": "cat >new; mv new on/$1", "stop": "! grep . broken 2>&- && rm -f on/$1"}.items():
            (folder / name).write_text(f"#!/bin/sh\ncd {folder}; {script}\n")
            (folder / name).chmod(0o755)
        self.settings = PoolSettings(start=f"{folder}/start", stop=f"{folder}/stop", machines_max=2)
        self.table, self.tasks = pools_in(self.world.registry), []

    def spawn(self, work, _name):
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    async def survey(self, _asked):
        return Survey(self.wanted, self.uses)

    async def restart(self):
        record = (await self.table.get("p")).record
        parts = {"desk": self.world.cda.desk, "audit": self.world.audit, "survey": self.survey, "spawn": self.spawn}
        self.pool = Pool("p", self.settings, record, locks=self.folder / "locks", **parts)

    async def look(self):
        """Look twice, since the second look takes the programs' results. Return the machines that run."""
        for _ in range(2):
            await self.pool.look(lambda _name: False)
            await until(lambda: all(task.done() for task in self.tasks))
            for task in self.tasks:
                task.result()
        return sorted(path.name for path in (self.folder / "on").iterdir())

    async def join(self, name, token):
        params = await self.world.join_params(name, token=token.strip())
        await self.world.cda.call("join_node", NOBODY, params | {"release": OF_NEW_VO.oldest_release})

    def run(self, work):
        async def inside():
            await self.world.registry.settings.put("vo", OF_NEW_VO)
            await self.table.put("p", PoolRecord(host="n1", machines_max=2, shape=Shape(Capacity(), {})))
            await self.restart()
            assert await self.look() == ["p-1"]
            self.wanted = 0
            await work((self.folder / "on/p-1").read_text())

        asyncio.run(inside())


@pytest.fixture
def bench(tmp_path, monkeypatch):
    monkeypatch.setattr(supply, "SETTLE_S", 0)
    monkeypatch.setattr(supply, "REMOVE_AGAIN_S", 0)
    return Bench(tmp_path)


def test_a_later_daemon_stops_a_machine_that_has_not_joined_in_time_and_revokes_its_token(bench):
    async def work(token):
        await bench.restart()
        assert await bench.look() == ["p-1"]
        bench.pool.settings = PoolSettings(start="", stop=bench.settings.stop, machines_max=2, start_s=0)
        assert (await bench.look(), bench.pool.machines()) == ([], [])
        with pytest.raises(BadToken):
            await bench.join("p-1", token)

    bench.run(work)


@pytest.mark.log_warnings("is not stopped")
def test_a_node_runs_on_without_a_manager_and_its_stop_is_reported_and_repeated_until_it_succeeds(bench):
    async def work(token):
        await bench.join("p-1", token)
        bench.world.clock.now += 2 * bench.settings.start_s
        await bench.restart()
        assert await bench.look() == ["p-1"]
        bench.uses = {"p-1": Use(1, is_idle=False)}
        await bench.look()
        (bench.folder / "broken").write_text("the provider is down")
        await bench.world.registry.nodes.delete("p-1")
        assert await bench.look() == ["p-1"]
        assert bench.pool.troubles() == [f"p-1: it may still run: {bench.settings.stop} exited with 1: the provider is down"]
        (bench.folder / "broken").unlink()
        assert (await bench.look(), bench.pool.troubles(), (await bench.table.get("p")).record.machines) == ([], [], {})

    bench.run(work)


def test_after_a_restore_the_machines_that_the_backup_lacks_are_stopped(bench):
    async def work(token):
        await bench.join("p-1", token)
        (bench.folder / "on/p-3").touch()
        await note_restore(bench.world.registry)
        assert (await bench.table.get("p")).record.is_restored
        await bench.table.change("p", lambda record: with_unknown_machines("p", 3, record))
        await bench.restart()
        assert (await bench.look(), [one["node"] for one in bench.pool.machines()]) == (["p-1"], ["p-1"])

    bench.run(work)
