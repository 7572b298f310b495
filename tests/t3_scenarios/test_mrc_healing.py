"""Damaged and lost replicas of files and snapshots, on a metadata server with real object servers in one process."""

from __future__ import annotations

import errno
import os
import time
from random import Random

import pytest

from kits.mrc import until
from kits.osd import path_of, raw, with_osds
from kits.replicas import World, flip, hasten
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import SUM_BYTES
from xtreemos.xtreemfs.mrc.repair import driver, transfers
from xtreemos.xtreemfs.osd import copying, fences, healing, past, store
from xtreemos.xtreemfs.osd.model import Key
from xtreemos.xtreemfs.protocol_copies import SetCopies
from xtreemos.xtreemfs.protocol_health import FileCounts
from xtreemos.xtreemfs.protocol_repair import PIECE_BYTES, Only, OnlyAt, OsdDrain

pytestmark = pytest.mark.log_warnings("is damaged|this object server is|that is mended")
NODES = ("n1", "n2", "n3")


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    hasten(monkeypatch)
    monkeypatch.setattr(store, "MOVED_BYTES", 4 * SUM_BYTES)  # an emptied file of this size becomes a snapshot's own file
    monkeypatch.setattr(fences, "REVIVE_S", 0)
    monkeypatch.setattr(healing, "STEP_BYTES", PIECE_BYTES)


def is_whole(files):
    return files == FileCounts(all=files.all)


def kept_blocks(world, osd, ino):
    """Return (snapshot number, block) -> (file, offset) of the old blocks that an object server keeps for a file."""
    shelf, key, found = world.osds.servers[osd].store.shelves[0], Key(ino, 0), {}
    for number, layer in shelf.past.layers(key):
        if layer.whole:
            path = shelf.disk.folder / past.whole_name(key, number)
            found |= {(number, at // SUM_BYTES): (path, at) for at in range(0, path.stat().st_size, SUM_BYTES)}
        for block, place in shelf.past._all_places(key, number).items():
            found[number, block] = shelf.disk.folder / past.pack_name(ino), place.at
    return found


async def fill(world, random):
    """Write files, and change, empty or remove some of them after each of two snapshots."""
    for number in range(9):
        await world.write(f"f{number}", random.randbytes(random.choice([100, 70_000, 300_000, 1_200_000])))
    for name in ("first", "second"):
        await world.snapshot(name)
        for ino in random.sample(sorted(world.contents), 5):
            data, way = random.randbytes(random.choice([10, 90_000])), random.randrange(5)
            await (world.change(ino, random.randrange(400_000), data, anew=way == 1) if way else world.remove(ino))
    await world.settle()


def damage(world, random, ino, osds):
    """Damage a file on these object servers, so that each live and each old block keeps one good copy."""
    length = path_of(world.osds, ino, osds[0]).stat().st_size
    victim, way = path_of(world.osds, ino, random.choice(osds)), random.randrange(6)
    sums = victim.with_name(victim.name + ".sums")
    kept = {osd: kept_blocks(world, osd, ino) for osd in osds}
    if way == 0:
        os.truncate(victim, random.randrange(length))
    elif way == 1:
        for path in random.choice([(victim,), (sums,), (victim, sums)]):
            path.unlink()
    else:
        for at in random.sample(range(0, length, SUM_BYTES), min(4, -(-length // SUM_BYTES))):
            for osd in random.sample(osds, len(osds) - 1):
                flip(path_of(world.osds, ino, osd), at)
    wholes = sorted({path for path, _at in kept[random.choice(osds)].values() if path.name.count(".") == 2})
    if wholes and way % 2:
        os.truncate(wholes[0], SUM_BYTES + 5) if way == 3 else wholes[0].unlink()
        return
    for block in random.sample(sorted(kept[osds[0]]), min(3, len(kept[osds[0]]))):
        for osd in random.sample(osds, len(osds) - 1):
            flip(*kept[osd][block])


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 41))])
def test_whenever_each_block_has_one_good_copy_a_file_ends_with_all_its_replicas(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("xtreemos.xtreemfs.mrc.repair.missing.is_before", lambda there_s, made_s: there_s <= made_s)
    random, loses_disk = Random(seed), seed % 2
    copies = 3 if loses_disk else 2

    async def use(osds):
        async with World(osds).running(copies=copies) as world:
            await fill(world, random)
            doomed = random.choice(sorted(world.contents)) if not loses_disk else 0
            for ino in world.names:
                there = sorted(world.at(ino) - ({"n3"} if loses_disk else set()))
                if ino == doomed:
                    for osd in there:
                        flip(path_of(osds, ino, osd), 0)
                else:
                    damage(world, random, ino, there)
            if loses_disk:
                since = osds.servers["n3"].record().since
                await osds.end("n3")
                await until(lambda: time.time() > since + 1)
                (tmp_path / "n3").rename(tmp_path / "gone")
                await osds.begin("n3")
                await osds.begin("n4")  # n3 takes a removed file back only when its deletion there was synced
            assert await world.scrub()

            def is_healed():
                rows = {key.ino for server in osds.servers.values() for key in server.store.damage.rows}
                holders = [(ino, osd) for ino in world.names for osd in world.at(ino)]
                return (
                    rows <= {doomed}
                    and len(holders) == copies * len(world.names)
                    and all(path_of(osds, *one).exists() for one in holders)
                )

            await until(is_healed, 60)
            left = int(bool(doomed))
            health = await world.wait_health(lambda files: files == FileCounts(all=9, damaged=left, failing=left))
            assert [path for path, _trouble in health.paths] == [f"vol/{world.names[doomed]}" for _ in range(left)]
            await world.check_all(but=[doomed])
            assert await world.scrub() == {doomed} - {0}
            for osd in world.at(doomed) if doomed else ():
                with pytest.raises(FsError) as caught:
                    await world.read(osd, doomed)
                assert caught.value.errno == errno.EIO

    with_osds(tmp_path, use, *NODES)


def test_a_drain_makes_one_good_replica_of_two_that_have_unnoticed_damage(tmp_path, monkeypatch):
    monkeypatch.setattr(driver.Damaged, "is_due", lambda *_any: False)  # so that no source is healed first

    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino = await world.write("f", os.urandom(1_000_000))
            await world.settle()
            first, second = sorted(world.at(ino))
            flip(path_of(osds, ino, first), 100)
            flip(path_of(osds, ino, second), 900_000)
            await raw(osds, "osd.drain", OsdDrain(on=True), name=first)
            await until(lambda: first not in world.at(ino))
            (new,) = world.at(ino) - {second}
            assert await world.read(new, ino) == world.contents[ino]

    with_osds(tmp_path, use, *NODES)


def test_a_surplus_replica_goes_only_after_the_other_one_was_checked_and_healed(tmp_path):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino = await world.write("f", os.urandom(100_000))
            await world.settle()
            flip(path_of(osds, ino, "n1"), 50_000)
            await raw(osds, "osd.drain", OsdDrain(on=True), name="n2")
            await until(lambda: not world.traces("n2"))
            await world.check_all()

    with_osds(tmp_path, use, "n1", "n2")


def test_a_damaged_snapshot_does_not_keep_a_file_from_getting_its_second_replica(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", os.urandom(100_000))
            await world.snapshot("s")
            await world.change(ino, 0, b"new")
            await world.settle()
            (old,) = world.at(ino)
            flip(*min(kept_blocks(world, old, ino).values()))
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            await until(lambda: len(world.at(ino)) == 2)
            world.check()
            assert [replica.past for replica in world.layout(ino).replicas] == [0, *world.then]
            health = await world.wait_health(lambda files: files.failing)
            assert [path for path, _trouble in health.paths] == ["vol/f"]

    with_osds(tmp_path, use, "n1", "n2")


def test_a_failing_repair_is_counted_and_tries_other_targets(tmp_path, monkeypatch):
    broken, run = {"n2", "n3"}, copying._Pull.run

    async def use(osds):
        async def failing(pull):
            if any(osds.servers[name].store is pull._store for name in broken):
                raise FsError(errno.EROFS, "the disk takes no writes")
            return await run(pull)

        monkeypatch.setattr(copying._Pull, "run", failing)
        async with World(osds).running() as world:
            inos = [await world.write(f"f{number}", b"x") for number in range(4)]
            assert {osd for ino in inos for osd in world.at(ino)} == {"n1"}
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            health = await world.wait_health(lambda files: files.failing == 4)
            assert (health.files.short, health.reasons) == (4, ("the disk takes no writes",))
            told = await world.lacking()
            assert (told.lacking, told.one_left, told.failing) == (4, 4, 4)
            broken.remove("n3")
            await world.wait_health(is_whole)
            assert all(world.at(ino) == {"n1", "n3"} for ino in inos)

    with_osds(tmp_path, use, *NODES)


def test_a_removed_file_of_a_snapshot_is_named_counted_and_drained_there_and_back(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", os.urandom(100_000))
            await world.snapshot("s")
            await world.change(ino, 5, b"later")
            await world.remove(ino)
            (osd,) = world.at(ino)
            assert (await world.health()).removed_bytes >= 100_000
            (tmp_path / "dir" / "members.json").write_text('{"alice": ["admin"]}')
            world.server._directory.look()
            await world.client.act(b"local:alice")
            assert await world.client.call("mrc.onlyat", OnlyAt(world.client.who, osd), Only) == Only(
                1, 100_000, ("vol/.snapshots/s/f",)
            )
            await raw(osds, "osd.drain", OsdDrain(on=True), name=osd)
            await until(lambda: not world.traces(osd) and not world.server.core.state.garbage(ino))
            await world.check_all()
            await world.settle()
            await raw(osds, "osd.drain", OsdDrain(on=False), name=osd)
            await raw(osds, "osd.drain", OsdDrain(on=True), name=min(world.at(ino)))
            await until(lambda: world.at(ino) == {osd})
            await world.check_all()

    with_osds(tmp_path, use, "n1", "n2")


def test_a_member_is_shown_the_paths_of_the_own_volumes_only(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", b"x" * 100)
            await world.settle()
            flip(path_of(osds, ino), 0)
            await world.scrub()
            assert (await world.wait_health(lambda files: files.damaged)).paths[0][0] == "vol/f"
            await world.client.act(b"local:bob")
            health = await world.health(paths=True)
            assert (health.files.damaged, health.paths) == (1, ())

    with_osds(tmp_path, use, "n1")


def test_holes_stay_holes_in_a_new_replica_and_in_its_snapshots(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", b"head")
            await world.change(ino, 8 << 20, b"tail")
            await world.snapshot("s")
            await world.change(ino, 4 << 20, b"later")
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            await until(lambda: len(world.at(ino)) == 2)
            await world.check_all()
            for osd in world.at(ino):
                assert path_of(osds, ino, osd).stat().st_blocks * 512 <= 4 * SUM_BYTES
                seek = osds.servers[osd].store.seek_then
                assert await seek(Key(ino, 0), *world.then, 0, "h", store.ANYBODY) <= SUM_BYTES
                assert await seek(Key(ino, 0), *world.then, SUM_BYTES, "d", store.ANYBODY) == 8 << 20

    with_osds(tmp_path, use, "n1", "n2")


def test_repair_reads_only_the_files_that_need_it_and_stays_within_its_bandwidth(tmp_path, monkeypatch):
    judged, judge, waits = [], driver.Repairing._judge, []
    monkeypatch.setattr(driver.Repairing, "_judge", lambda repairing, ino: (judged.append(ino), judge(repairing, ino)))

    async def sleep(seconds):
        waits.append(seconds)

    throttle = transfers.Throttle
    monkeypatch.setattr(transfers, "Throttle", lambda rate: throttle(rate, lambda: sum(waits), sleep))

    async def use(osds):
        (tmp_path / "dir" / "storage.json").write_text('{"repair_bytes_s": 1000}')
        async with World(osds).running(placement="spread") as world:
            inos = [await world.write(f"f{number}", os.urandom(10_000)) for number in range(20)]
            there = {ino for ino in inos if world.at(ino) == {"n1"}}
            await raw(osds, "osd.drain", OsdDrain(on=True), name="n1")
            await until(lambda: not world.traces("n1"))
            assert set(judged) == there != set(inos)
            assert sum(waits) >= (len(there) - 1) * 10 - 1 > 0

    with_osds(tmp_path, use, *NODES)
