"""Real nats-servers whose stores are damaged in every way, and healthy ones that must never be taken for damaged."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import time

import pytest

from kits import nats, stores
from kits.damage import damage as damage_file
from kits.nats import NatsGrid
from xtreemos.errors import NotFound, XosError
from xtreemos.fabric import diskroom, grow, kv, stream
from xtreemos.fabric.errors import ApiError
from xtreemos.fabric.natsserver import find_binary
from xtreemos.fabric.store import damage, gate, ledger
from xtreemos.node.core import disk
from xtreemos.node.core import store as watching
from xtreemos.node.vo import backups

pytestmark = [pytest.mark.soak(case="damage"), pytest.mark.timeout(400), pytest.mark.log_warnings("damaged store")]
COUNT = 30
BIG = 400 << 10
"""Thirty such values fill several blocks."""


async def eventually(condition, what, timeout_s=90):
    end_s = time.monotonic() + timeout_s
    while not await condition():
        assert time.monotonic() < end_s, what
        await asyncio.sleep(0.2)


class Filled:
    """A bucket and a log on all servers of a grid. The last server is the one to damage."""

    def __init__(self, grid: NatsGrid) -> None:
        self.grid, self.server, self.count = grid, grid.servers[-1], 0
        self.store = self.server.config.store_dir

    async def open(self):
        self.system, copies = await self.grid.system_account(), len(self.grid.servers)
        await self.system.wait_servers(copies)
        self.fabric = await self.grid.connect(server=0)
        self.bucket = await kv.ensure_bucket(self.fabric, "vo", copies=copies, timeout_s=60)
        await stream.ensure_stream(self.fabric, {"name": "JOBLOG", "subjects": ["log"]}, copies=copies)
        return self

    async def write(self, size=100):
        for number in range(self.count, self.count + COUNT):
            await self.bucket.create(f"u{number}", b"v" * size)
            await stream.append(self.fabric, "log", b"v" * size, timeout_s=30)
        self.count += COUNT
        await eventually(self.is_whole, "all servers have all messages")

    async def is_whole(self):
        found = [one.messages for row in (await self.system.replicas()).values() for one in row.values()]
        return found == [self.count] * 2 * len(self.grid.servers)

    async def read_log(self):
        seqs = []
        async with contextlib.aclosing(stream.consume(self.fabric, "JOBLOG")) as messages:
            async for one in messages:
                if isinstance(one, stream.Synced):
                    break
                seqs.append(one.seq)
        return seqs

    async def check_reads(self):
        for _ in range(10):
            assert len(await self.bucket.keys()) == self.count
            assert await self.read_log() == list(range(1, self.count + 1))

    async def lead(self, server):
        for name in ("KV_vo", "JOBLOG"):

            async def leads(name=name):
                if (await stream.stream_info(self.fabric, name, timeout_s=30))["cluster"].get("leader") == server:
                    return True
                with contextlib.suppress(XosError):  # an election is under way, or the server has just won it
                    await stream.api(self.fabric, f"STREAM.LEADER.STEPDOWN.{name}", {"placement": {"preferred": server}})
                return False

            await eventually(leads, f"{server} leads")

    @contextlib.asynccontextmanager
    async def watched(self):
        """Play xosd and the supervisor of the last server."""
        loop = asyncio.get_running_loop()

        async def supervise():
            while True:
                with contextlib.suppress(XosError):
                    await self.server.start(300)
                await self.server.wait()

        def end():
            asyncio.run_coroutine_threadsafe(self.server.stop(), loop).result()

        watcher = watching.FabricStore(lambda: self.server.config, self.system, lambda _peers: self.grid.system_account(), end)
        async with asyncio.TaskGroup() as tasks:
            running = [tasks.create_task(supervise()), tasks.create_task(watcher.watch())]
            yield
            for task in running:
                task.cancel()

    async def is_replaced(self):
        return damage.newest_aside(self.store.parent) is not None and await self.is_whole()


def block(store, name, index=-1):
    return stores.blocks_of(stores.stream_folder(store, name))[index]


def raft_file(store, pattern):
    return max(store.glob(f"jetstream/*/_js_/{pattern}"), key=lambda path: path.stat().st_size)


def older_stream(store):
    stores.put_back(stores.stream_folder(store.with_name("older"), "KV_vo"), stores.stream_folder(store, "KV_vo"))


OF_STREAMS = {
    "flip": lambda store: stores.flip_record(stores.stream_folder(store, "KV_vo"), ".u45"),
    "flip-length": lambda store: stores.flip(block(store, "JOBLOG"), 2),
    "truncate": lambda store: stores.truncate(block(store, "JOBLOG")),
    "delete": lambda store: block(store, "KV_vo").unlink(),
    "older-stream": older_stream,
    "older-store": lambda store: stores.put_back(store.with_name("older"), store),
}
OF_EARLY_BLOCKS = {
    "delete-first-of-bucket": lambda store: block(store, "KV_vo", 0).unlink(),
    "truncate-first-of-bucket": lambda store: stores.truncate(block(store, "KV_vo", 0)),
    "truncate-first-of-log": lambda store: stores.truncate(block(store, "JOBLOG", 0)),
    "delete-second-of-log": lambda store: block(store, "JOBLOG", 1).unlink(),
}
OF_SETTINGS = {
    "flip-settings": lambda store: stores.flip(stores.stream_folder(store, "KV_vo") / "meta.inf"),
    "delete-settings": lambda store: (stores.stream_folder(store, "KV_vo") / "meta.inf").unlink(),
}
OF_RAFT = {
    "flip-snapshot": lambda store: stores.flip(raft_file(store, "_meta_/snapshots/snap.*")),
    "delete-snapshot": lambda store: raft_file(store, "_meta_/snapshots/snap.*").unlink(),
    "flip-raft-log": lambda store: stores.flip(raft_file(store, "S-*/msgs/*.blk"), 25),
}
WITHOUT_CHECKSUM = {
    "delete-raft-log": lambda store: raft_file(store, "S-*/msgs/*.blk").unlink(),
    "flip-peers": lambda store: stores.flip(raft_file(store, "_meta_/peers.idx"), 1),
    "flip-term": lambda store: stores.flip(raft_file(store, "S-*/tav.idx"), 2),
    "flip-index": lambda store: stores.flip(stores.stream_folder(store, "KV_vo") / "msgs/index.db"),
}
"""The server gets over these by itself."""
KINDS = OF_STREAMS | OF_EARLY_BLOCKS | OF_SETTINGS | OF_RAFT | WITHOUT_CHECKSUM


async def damaged(grid, kind):
    """Fill the servers, kill the last one a while after a survey, and damage its store."""
    filled = await Filled(grid).open()
    size = BIG if kind in OF_EARLY_BLOCKS else 100
    await filled.write(size)
    await filled.server.stop()
    shutil.copytree(filled.store, filled.store.with_name("older"))
    await filled.server.start()
    await filled.write(size)
    await filled.server.restart()  # as at any reboot; it makes Raft snapshots then
    await filled.write()
    assert gate.check(filled.store, is_thorough=False) == []
    grid.kill(-1)
    await filled.server.wait()
    KINDS[kind](filled.store)
    return filled


@pytest.mark.parametrize("kind", KINDS)
def test_one_damaged_store_of_three_heals(tmp_path, kind):
    async def claim():
        async with NatsGrid(tmp_path, servers=3) as grid:
            filled = await damaged(grid, kind)
            async with filled.watched():
                await eventually(
                    filled.is_whole if kind in OF_SETTINGS | WITHOUT_CHECKSUM else filled.is_replaced, "the store heals"
                )
                await filled.lead("n3")
                await filled.write()
                await filled.check_reads()
                assert gate.check(filled.store, is_thorough=True) == []

    asyncio.run(claim())


@pytest.mark.parametrize("kind", OF_STREAMS | OF_EARLY_BLOCKS | OF_SETTINGS)
def test_a_lone_server_starts_without_a_damaged_stream(tmp_path, kind):
    async def claim():
        async with NatsGrid(tmp_path) as grid:
            filled = await damaged(grid, kind)
            await filled.server.start()
            is_of_log = kind in ("flip-length", "truncate") or kind.endswith("-log")
            assert await stream.stream_names(filled.fabric) == (["KV_vo"] if is_of_log else [])
            assert watching.troubles(filled.store.parent) == {"store-lost"}

    asyncio.run(claim())


@pytest.mark.parametrize("is_created_first", [False, True])
def test_a_lost_stream_is_not_created_empty_and_its_restore_leaves_the_registry_alone(tmp_path, is_created_first):
    async def claim():
        async with NatsGrid(tmp_path / "nats") as grid:
            filled, shard = await Filled(grid).open(), {"name": "LOG1", "subjects": ["shard"]}
            fabric, account = filled.fabric, grid.account.public
            await stream.ensure_stream(fabric, shard)
            await stream.append(fabric, "shard", b"record")
            await backups.back_up(fabric, tmp_path / "backups", "2026-02-01")
            await filled.bucket.put("later", b"v")
            await filled.server.restart()
            await filled.server.stop()
            shutil.rmtree(stores.stream_folder(filled.store, "LOG1"))
            await filled.server.start()
            with pytest.raises(NotFound), damage.restoring(filled.store.parent, account):
                await backups.recover(fabric, tmp_path / "backups", "2026-02-02")
            for _ in range(2):
                with pytest.raises(ApiError, match="creating store"):
                    await stream.ensure_stream(fabric, shard)
                await filled.server.restart()
            health = await filled.system.health(1)
            assert disk.judge("n1", filled.server.config.name, "", diskroom.look(filled.store), health, 1).users == ""
            with damage.restoring(filled.store.parent, account) as lost:
                if is_created_first:
                    await stream.ensure_stream(fabric, shard)
                await backups.recover(fabric, tmp_path / "backups", None, lost=lost)
            await filled.server.restart()
            assert (await stream.read_last(fabric, "LOG1", "shard")).data == b"record"
            assert await filled.bucket.get("later")
            assert watching.troubles(filled.store.parent) == {"store-replaced"}

    asyncio.run(claim())


def test_a_damaged_store_stays_until_both_other_servers_are_up(tmp_path):
    async def claim():
        async with NatsGrid(tmp_path, servers=3) as grid:
            filled = await damaged(grid, "flip")
            await grid.servers[1].stop()
            assert not gate.admit(filled.store)
            assert not await watching._can_do_without(filled.server.config, await grid.system_account())
            assert watching.troubles(filled.store.parent) == {"store-held"}
            async with filled.watched():
                await grid.servers[1].start()
                await eventually(filled.is_replaced, "the store heals")

    asyncio.run(claim())


def test_a_hole_that_has_passed_the_gate_reaches_no_reader_and_no_backup_and_heals(tmp_path, monkeypatch):
    async def claim():
        async with NatsGrid(tmp_path, servers=3) as grid:
            filled = await damaged(grid, "flip")
            stores.flip(block(filled.store, "JOBLOG"), 5000)
            with monkeypatch.context() as patch:  # as an earlier release starts it
                patch.setattr(nats, "argv", lambda config: [find_binary(), "-c", str(config.config_file)])
                await filled.server.start()
            await stream.append(filled.fabric, "log", b"v", timeout_s=30)
            await filled.bucket.create("last", b"v")
            filled.count += 1

            async def has_holes():
                rows = (await filled.system.replicas()).values()
                return all("n3" in row and row["n3"].messages < row["n3"].last_seq == filled.count for row in rows)

            await eventually(has_holes, "n3 serves its holes")
            await filled.check_reads()
            await filled.lead("n3")
            await watching.choose_whole_leaders(filled.fabric, filled.system, grid.account.public)
            await grow.backup(filled.fabric, tmp_path / "backup")
            assert all(f'"messages": {filled.count},' in path.read_text() for path in (tmp_path / "backup").glob("*.json"))
            async with filled.watched():
                await eventually(filled.is_replaced, "the comparison finds the hole")

    asyncio.run(claim())


def test_any_change_is_found_after_an_orderly_stop(tmp_path):
    async def claim():
        async with NatsGrid(tmp_path) as grid:
            filled = await Filled(grid).open()
            await filled.write(BIG)
            await filled.server.stop()
            gate.seal(filled.server.config.config_file)
            block(filled.store, "JOBLOG", 0).unlink()  # else this could be a purge
            assert "while the node was down" in gate.describe(gate.check(filled.store, is_thorough=True))

    asyncio.run(claim())


def test_a_lone_server_notices_the_loss_of_writes_that_no_survey_has_seen(tmp_path):
    async def claim():
        async with NatsGrid(tmp_path) as grid:
            filled = await Filled(grid).open()
            await filled.write()
            await note_ends(filled)
            grid.kill(0)
            await filled.server.wait()
            stores.truncate(block(filled.store, "KV_vo"))
            await filled.server.start()
            assert watching.troubles(filled.store.parent) == {"store-lost"}

    asyncio.run(claim())


async def note_ends(filled):
    with contextlib.suppress(XosError):
        config = filled.server.config
        await watching.FabricStore(lambda: config, filled.system, None, None)._look(config)


def test_a_replica_that_may_lack_keys_waits_only_until_the_others_work_without_it(tmp_path, monkeypatch):
    monkeypatch.setattr(gate, "LATE_S", 120)

    async def claim():
        async with NatsGrid(tmp_path, servers=3) as grid:
            filled = await damaged(grid, "delete-first-of-bucket")
            config = filled.server.config
            watcher = watching.FabricStore(lambda: config, filled.system, lambda _peers: grid.system_account(), None)
            waiting = asyncio.create_task(asyncio.to_thread(gate._wait_for_admission, config.config_file))
            watching_task = asyncio.create_task(watcher.watch())
            done, _pending = await asyncio.wait([waiting], timeout=100)
            watching_task.cancel()
            await waiting
            assert done

    asyncio.run(claim())


def test_a_replica_that_has_lost_an_early_block_does_not_lead_after_a_crash_of_all_servers(tmp_path):
    async def claim():
        async with NatsGrid(tmp_path, servers=3) as grid:
            filled = await damaged(grid, "delete-first-of-bucket")
            for server in grid.servers[:2]:
                assert await asyncio.to_thread(gate.check, server.config.store_dir, is_thorough=False) == []
            for server in grid.servers[:2]:
                server.signal(9)
                await server.wait()
            late = asyncio.create_task(filled.server.start(120))
            await asyncio.gather(*(server.start(120) for server in grid.servers[:2]))

            async def has_leader():
                with contextlib.suppress(XosError):
                    return (await stream.stream_info(filled.fabric, "KV_vo"))["cluster"].get("leader")
                return False

            await eventually(has_leader, "the two whole servers elect a leader")
            assert not late.done()
            await late
            assert await has_leader() != "n3"

    asyncio.run(claim())


@pytest.mark.parametrize("how", ["flip", "truncate", "delete"])
@pytest.mark.parametrize("name", ["KV_vo.json", "KV_vo.snapshot", "KV_vo.*"])
def test_a_damaged_backup_is_refused_before_anything_is_restored(tmp_path, name, how):
    async def claim():
        async with NatsGrid(tmp_path / "nats") as grid:
            filled = await Filled(grid).open()
            await filled.write()
            folder = await backups.back_up(filled.fabric, tmp_path / "backups", "2026-02-01")
            assert not grow.damaged_in(folder)
            for path in list(folder.glob(name)):
                damage_file(path, how)
            assert grow.damaged_in(folder) == {"KV_vo"}
            await stream.api(filled.fabric, "STREAM.DELETE.JOBLOG")
            await backups.recover(filled.fabric, folder.parent, None)  # the damaged part is not needed
            for one in ("JOBLOG", "KV_vo"):
                await stream.api(filled.fabric, f"STREAM.DELETE.{one}")
            with pytest.raises(NotFound, match="no intact copy of KV_vo"):
                await backups.recover(filled.fabric, folder.parent, None)
            assert await stream.stream_names(filled.fabric) == []

    asyncio.run(claim())


async def churn(filled, chance):
    """Overwrite, delete, expire and purge for ever."""
    fabric, bucket = filled.fabric, filled.bucket
    while True:
        key, value = f"k{chance.randrange(40)}", chance.randbytes(chance.choice((10, 300, 200_000)))
        with contextlib.suppress(XosError):
            if chance.random() < 0.15:
                await bucket.delete(key)
            else:
                await bucket.put(key, value, chance.choice((None, None, 1)))
            seq = await stream.append(fabric, "log", value)
            if chance.random() < 0.02:
                await stream.api(fabric, "STREAM.PURGE.JOBLOG", {"seq": seq - chance.choice((-1, 0, 20))})
            seq = await stream.append(fabric, f"other.{key}", value)
            if chance.random() < 0.6:
                await stream.api(
                    fabric, "STREAM.MSG.DELETE.OTHER", {"seq": seq - chance.randrange(3), "no_erase": chance.random() < 0.8}
                )
            elif chance.random() < 0.2:
                await stream.api(fabric, "STREAM.PURGE.OTHER", chance.choice(({}, {"filter": f"other.{key}"})))


def tear(store, chance):
    """Leave the beginning of one more record in each stream, as a power cut does."""
    for folder in store.glob("jetstream/*/streams/*"):
        with max(folder.glob("msgs/*.blk"), key=lambda path: int(path.stem)).open("ab") as file:
            file.write(chance.choice((bytes(700), (900).to_bytes(4, "little") + chance.randbytes(chance.randrange(60)))))


@pytest.mark.parametrize("servers", [1, 3])
def test_a_healthy_store_is_never_taken_for_a_damaged_one(tmp_path, servers):
    seed = int(os.environ.get("XOS_SEED") or random.randrange(1 << 30))
    print("XOS_SEED", seed)
    chance = random.Random(seed)

    async def claim():
        async with NatsGrid(tmp_path, servers=servers) as grid, asyncio.TaskGroup() as tasks:
            filled = await Filled(grid).open()
            await stream.ensure_stream(filled.fabric, {"name": "OTHER", "subjects": ["other.*"]}, copies=servers)
            writing = tasks.create_task(churn(filled, chance))
            for _ in range(25):
                await asyncio.sleep(chance.choice((0.05, 0.5, 2, 4)))  # the moment of the fault
                if chance.random() < 0.5:
                    await asyncio.to_thread(gate.check, filled.store, is_thorough=False)
                    await asyncio.sleep(chance.random())
                if servers == 1:
                    await note_ends(filled)
                if chance.random() < 0.2:
                    await filled.server.stop()
                    gate.seal(filled.server.config.config_file)
                else:
                    victims = chance.choice((grid.servers, [filled.server]))
                    for server in victims:
                        server.signal(9)
                    for server in victims:
                        await server.wait()
                        tear(server.config.store_dir, chance)
                for server in grid.servers:
                    assert server.pid or gate.check(server.config.store_dir, is_thorough=True) == []
                await grid.start()
            writing.cancel()
            assert ledger.load(filled.store).logs
            assert await filled.bucket.keys()

    asyncio.run(claim())
