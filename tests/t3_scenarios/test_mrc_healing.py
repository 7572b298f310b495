"""Damaged and lost replicas of files and snapshots, on a metadata server with real object servers in one process."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import shutil
import time
from random import Random

import pytest
from msgspec.structs import replace

from kits.mrc import Client, until
from kits.osd import path_of, raw, with_osds
from kits.replicas import World, flip, hasten
from xtreemos.errors import TryLater
from xtreemos.fabric import rpc
from xtreemos.xtreemfs.checksums import sums_of
from xtreemos.xtreemfs.directory.disk_rules import Zones
from xtreemos.xtreemfs.errors import LOST, FsError
from xtreemos.xtreemfs.lease import table_model
from xtreemos.xtreemfs.model import SUM_BYTES
from xtreemos.xtreemfs.mrc import fencing
from xtreemos.xtreemfs.mrc.fsck import objects, picture, rules
from xtreemos.xtreemfs.mrc.fsck.driver import open_checked
from xtreemos.xtreemfs.mrc.machine import past
from xtreemos.xtreemfs.mrc.machine.apply import last_seq
from xtreemos.xtreemfs.mrc.machine.history import SKIPPED_MIN
from xtreemos.xtreemfs.mrc.machine.model import Transit
from xtreemos.xtreemfs.mrc.machine.state import State
from xtreemos.xtreemfs.mrc.machine.volumes import BORN_S, EPOCHS_A_SECOND
from xtreemos.xtreemfs.mrc.repair import driver, missing, transfers
from xtreemos.xtreemfs.osd import fences, healing, inventory, replication, snapshot_blocks, space, store
from xtreemos.xtreemfs.osd.model import Key
from xtreemos.xtreemfs.protocol.health import FileCounts
from xtreemos.xtreemfs.protocol.messages import Grant, Held, Release
from xtreemos.xtreemfs.protocol.repair import PIECE_BYTES, Hashes, Healed, Only, OnlyAt, OsdDrain
from xtreemos.xtreemfs.protocol.replicas import SetCopies, Strike
from xtreemos.xtreemfs.protocol.snapshots import RemoveSnapshot

pytestmark = [
    pytest.mark.needs("uid 0"),
    pytest.mark.log_warnings("is damaged|this object server is|it is repaired|disks? of this OSD"),
    pytest.mark.integrity,
]
NODES = ("n1", "n2", "n3")


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    hasten(monkeypatch)
    monkeypatch.setattr(store, "MOVED_BYTES", 4 * SUM_BYTES)  # an emptied file of this size becomes a snapshot's own file
    monkeypatch.setattr(fences, "REVIVE_S", 0)
    monkeypatch.setattr(healing, "STEP_BYTES", PIECE_BYTES)
    monkeypatch.setattr("xtreemos.xtreemfs.mrc.methods.core.SHUN_S", 0.2)


def is_whole(files):
    return files == FileCounts(all=files.all)


def kept_blocks(world, osd, ino):
    """Return (snapshot number, block) -> (file, offset) of the old blocks that an object server keeps for a file."""
    shelf, key, found = world.osds.servers[osd].store.shelves[0], Key(ino, 0), {}
    for number, layer in shelf.past.layers(key):
        if layer.whole:
            path = shelf.disk.folder / snapshot_blocks.whole_name(key, number)
            found |= {(number, at // SUM_BYTES): (path, at) for at in range(0, path.stat().st_size, SUM_BYTES)}
        for block, place in shelf.past._all_places(key, number).items():
            if place.length:  # a block of zeros has no bytes in the pack, and its offset is that of another file's block
                found[number, block] = shelf.disk.folder / snapshot_blocks.pack_name(ino), place.at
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
    if len(osds) == 1:
        return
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


@contextlib.contextmanager
def no_repair(monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(driver.Repairing, "_turn", lambda _repairing: None)
        yield


async def lose_disk(world, osd, how):
    """Take the disks of an object server away ("all"), or its second one, which stays "missing" or is "given up"."""
    osds, now_s = world.osds, int(time.time())
    await osds.end(osd)
    await until(lambda: time.time() > now_s + 1)
    (osds.folder / osd / ("" if how == "all" else "d1")).rename(osds.folder / "gone")
    await osds.begin(osd, disks=2 if how == "missing" else 1)
    world.server._directory.look()


def doom(world, random, ino, osds):
    """Damage one live or old block of a file on all these object servers."""
    kept = {osd: kept_blocks(world, osd, ino) for osd in osds}
    block = min(kept[osds[0]]) if kept[osds[0]] and random.randrange(2) else None
    for osd in osds:
        flip(*(kept[osd][block] if block else (path_of(world.osds, ino, osd), 0)))


async def unreadable(world, may_wait=()):
    """Read every file, now and in each snapshot; return those that fail, but for snapshots of `may_wait`. No read may give wrong bytes."""
    found = set()
    for snapshot, contents in {0: world.contents, **world.then}.items():
        for ino, data in contents.items():
            try:
                is_right = await world.read_as_client(ino, snapshot) == data
            except FsError as error:
                if not (snapshot and ino in may_wait):
                    found.add((ino, errno.EIO if error.errno == LOST else error.errno))  # as the mount translates it
            else:
                assert is_right, f"{world.names[ino]} in snapshot {snapshot}"
    return found


DISK_FAULTS = ("", "all", "missing", "given up")


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(4, 48))])
def test_whenever_each_block_has_one_good_copy_a_file_ends_with_all_its_replicas(tmp_path, monkeypatch, seed):
    """One file has a block without a good copy: that is EIO, and health names its path."""
    random, fault = Random(seed), DISK_FAULTS[seed % 4]
    copies = random.choice([2, 3]) if fault else 2
    turns = itertools.count(seed // 4)

    def choose(_space, shelves):
        return sorted(shelves, key=lambda shelf: shelf.disk.folder)[next(turns) % 2] if len(shelves) > 1 else shelves[0]

    monkeypatch.setattr(space.Space, "choose", choose)

    async def use(osds):
        await osds.begin("n3", disks=2 if fault else 1)
        async with World(osds).running(copies=copies, placement="spread") as world:
            await fill(world, random)
            lost = {ino for ino in world.names if fault == "all" or world.path("n3", ino).is_relative_to(tmp_path / "n3" / "d1")}
            whole = {ino: sorted(world.at(ino) - ({"n3"} if fault else set())) for ino in world.names}
            doomed = random.choice([ino for ino in sorted(world.contents) if len(whole[ino]) == len(world.at(ino)) or ino in lost])
            with no_repair(monkeypatch):
                for ino in world.names:
                    (doom if ino == doomed else damage)(world, random, ino, whole[ino])
                if fault:
                    await lose_disk(world, "n3", fault)
                    await osds.begin("n4")  # n3 takes a removed file back only when its deletion there was synced
                await world.scrub()
                vanished = {ino for ino in world.names for osd in whole[ino] if not path_of(osds, ino, osd).exists()}
                assert await unreadable(world, vanished) == {(doomed, errno.EIO)}, "old blocks are served with their column only"

            def is_healed():
                rows = {key.ino for server in osds.servers.values() for key in server.store.damage.rows}
                holders = [(osd, ino) for ino in world.names.keys() - {doomed} for osd in world.at(ino)]
                return rows <= {doomed} and len(holders) == copies * 8 and all(world.path(*one).exists() for one in holders)

            await until(is_healed, 60)
            await world.wait_health(lambda files: (files.all, files.damaged, files.failing) == (9, 1, 1))
            assert [path for path, _trouble in (await world.health(paths=True)).paths] == [f"vol/{world.names[doomed]}"]
            await world.check_all(but=[doomed])
            assert await world.scrub() == {doomed}
            assert await unreadable(world) == {(doomed, errno.EIO)}

    with_osds(tmp_path, use, "n1", "n2")


def test_a_file_whose_only_replica_went_with_its_disk_is_named_and_no_snapshot_of_it_reads_as_zeros(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", b"x" * 100)
            await world.snapshot("s")
            await world.change(ino, 0, b"", anew=True)
            await lose_disk(world, "n1", "all")
            assert await unreadable(world) == {(ino, errno.EIO)}
            health = await world.wait_health(lambda files: files.failing)
            assert health.paths == (("vol/f", "repair fails: the replica on n1 went with its disk"),)

    with_osds(tmp_path, use, "n1")


def test_a_replica_that_went_with_its_disk_is_replaced_although_a_writer_is_away(tmp_path, monkeypatch):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino = await world.write("f", b"x" * 100)
            writer = Client(await rpc.connect_unix(osds.folder / "mrc.sock"))
            await writer.open(copies=True, since=True)
            await writer.acquire(ino)
            writer.cut()
            with no_repair(monkeypatch):
                await lose_disk(world, "n1", "all")
                await until(lambda: not world.server.core.leasing.table.is_live(writer.id))
            await until(path_of(osds, ino, "n1").exists)
            await world.wait_health(is_whole)
            await world.check_all()

    with_osds(tmp_path, use, "n1", "n2")


def test_a_writer_that_is_away_delays_no_missing_replica_and_resumes_on_all_replicas(tmp_path):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino = await world.write("f", b"x" * 100)
            writer = Client(await rpc.connect_unix(osds.folder / "mrc.sock"))
            await writer.open(copies=True, since=True)
            epoch = (await writer.acquire(ino)).epoch
            writer.cut()
            await osds.begin("n2")
            await until(lambda: world.at(ino) == {"n1", "n2"}, 40)
            await world.check_all()
            back = Client(await rpc.connect_unix(osds.folder / "mrc.sock"))
            back.id = writer.id
            await back.open(copies=True, since=True, held=(Held(ino, 2, epoch, True),))
            grant = await back.acquire(ino, mode="", resumes=epoch)
            back.cut()
            assert (grant.resumed, grant.layout.osds) == (True, {"n1", "n2"})

    with_osds(tmp_path, use, "n1")


@pytest.mark.parametrize("lost", ["its disk", "its column and its mark"])
def test_a_drain_keeps_the_last_replica_if_the_other_one_is_lost(tmp_path, monkeypatch, lost):
    monkeypatch.setattr(missing.Missing, "may_lack", lambda *_any: False)  # the look has not come to this file yet

    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino = await world.write("f", b"x" * 100)
            if lost == "its disk":
                await lose_disk(world, "n2", "all")
            else:
                await osds.servers["n2"].store.drop(Key(ino, 0), 0, store.ANYBODY)
            await raw(osds, "osd.drain", OsdDrain(on=True), name="n1")
            await world.wait_health(lambda files: files.failing)
            assert "n1" in world.at(ino)
            assert await world.read("n1", ino) == b"x" * 100

    with_osds(tmp_path, use, "n1", "n2")


@pytest.mark.parametrize("checks_first", [True, False], ids=["checked first", "healed later"])
def test_a_replica_that_a_writer_strikes_out_heals_the_one_that_stays(tmp_path, monkeypatch, checks_first):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino = await world.write("f", os.urandom(200_000))
            await world.snapshot("s")
            await world.change(ino, 0, b"new")
            await world.settle()
            flip(path_of(osds, ino, "n1"), 50_000)
            flip(path_of(osds, ino, "n2"), 150_000)
            flip(*kept_blocks(world, "n2", ino)[min(world.then), 0])
            with no_repair(monkeypatch):
                epoch = (await world.client.acquire(ino)).epoch
                await world.client.call("mrc.strike", Strike(("n1",), ((ino, epoch),), checks_first), tuple[Grant, ...])
                await world.client.call("mrc.release", Release(ino, 0, 0, None, False))
                assert world.at(ino) == {"n2"}
                assert (path_of(osds, ino, "n2").read_bytes() == world.contents[ino]) == checks_first
            await until(lambda: len(world.at(ino)) == 2)
            await world.check_all()

    with_osds(tmp_path, use, "n1", "n2")


@pytest.mark.log_warnings("cannot be fenced|this object server is")
@pytest.mark.parametrize("meanwhile", ["nothing", "a write", "a missed write"])
def test_a_replica_that_was_silent_when_its_writer_died_serves_again_if_it_lacks_nothing(tmp_path, monkeypatch, meanwhile):
    monkeypatch.setattr(fencing, "SILENT_S", 0.2)

    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino, core = await world.write("f", b"synced"), world.server.core
            if meanwhile == "a missed write":
                await world.change(ino, 0, b"S", only="n1")
            await osds.end("n2")
            with no_repair(monkeypatch):
                core.leasing.feed(table_model.Doubt((ino,)))
                await until(lambda: world.at(ino) == {"n1"})
                if meanwhile == "a write":
                    await world.change(ino, 0, b"S")
                await osds.end("n1")
                await osds.begin("n2")
            await until(lambda: not any(row.digests for row in core.state.struck(ino).values()))
            assert ("n2" in world.at(ino)) == (meanwhile == "nothing")
            if meanwhile == "nothing":
                assert await world.read_as_client(ino) == b"synced"

    with_osds(tmp_path, use, "n1", "n2")


@pytest.mark.log_warnings("cannot be fenced|this object server is")
def test_an_empty_disk_does_not_win_over_a_silent_replica(tmp_path, monkeypatch):
    monkeypatch.setattr(fencing, "SILENT_S", 0.1)
    monkeypatch.setattr(fencing, "UNFENCED_S", 1.0)

    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino, leasing = await world.write("f", b"synced"), world.server.core.leasing
            with no_repair(monkeypatch):
                await lose_disk(world, "n1", "all")
                await osds.end("n2")
                leasing.feed(table_model.Doubt((ino,)))
                await until(lambda: ino in leasing.unfenced or len(world.at(ino)) == 1)
                await osds.begin("n2")
                await until(lambda: len(world.at(ino)) == 1)
                assert world.at(ino) == {"n2"}

    with_osds(tmp_path, use, "n1", "n2")


@pytest.mark.parametrize("state", ["draining", "striped"])
def test_a_server_that_lost_power_serves_its_replicas_although_not_all_its_files_can_be_judged(tmp_path, monkeypatch, state):
    async def use(osds):
        async with World(osds).running(width=2 if state == "striped" else 1) as world:
            await until(lambda: "n1" in world.server.worker.losses._judged)
            await world.write("f", b"x")
            with no_repair(monkeypatch):
                await raw(osds, "osd.drain", OsdDrain(on=state == "draining"))
                await osds.end("n1", "n2")
                (tmp_path / "boot").write_text("another boot")
                monkeypatch.setattr("xtreemos.xtreemfs.osd.server.BOOT_FILE", tmp_path / "boot")
                await osds.begin("n1")
                await until(lambda: not osds.servers["n1"].service._judged.may_lack("n1", 0, int(time.time())))

    with_osds(tmp_path, use, "n1", "n2")


@contextlib.contextmanager
def arriving(world):
    """The volume is not served meanwhile, and is then opened as after a move."""
    core = world.server.core
    row = core.state.find_volume(world.volume.id)
    core.note_volume(replace(row, transit=Transit(1)))
    yield
    core.note_volume(row)
    world.server._opened_again(world.volume.id)


def test_a_volume_that_arrives_is_searched_for_replicas_that_went_with_a_disk(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            await world.write("f", b"x" * 100)
            with arriving(world):
                await lose_disk(world, "n1", "all")
                since = world.server.core.directory.state.osds["n1"].since
                await until(lambda: world.server.repairing._missing._sure.get("n1") == (since, False))
            health = await world.wait_health(lambda files: files.failing)
            assert health.paths == (("vol/f", "repair fails: the replica on n1 went with its disk"),)

    with_osds(tmp_path, use, "n1")


def test_a_volume_does_not_leave_during_the_search_after_a_power_cut_and_one_that_arrives_is_searched(tmp_path, monkeypatch):
    async def use(osds):
        async with World(osds).running(width=2) as world:
            losses = world.server.worker.losses
            await until(lambda: "n1" in losses._judged)
            first, second = [await world.write(name, b"x") for name in "fg"]
            await osds.end("n1", "n2")
            (tmp_path / "boot").write_text("another boot")
            monkeypatch.setattr("xtreemos.xtreemfs.osd.server.BOOT_FILE", tmp_path / "boot")
            await osds.begin("n1")
            await until(lambda: "n1" in losses._unknown)
            world.server.core.moving.followers[world.client.id] = True
            with pytest.raises(TryLater, match=r"lost with the power: n1$"):
                world.server.moves._departures.check(world.volume, "", passed=())
            with arriving(world):
                losses._unknown["n1"][1].remove(second)  # the search has not seen this file
            await until(lambda: losses._unknown.get("n1") == ("another boot", {first, second}))

    with_osds(tmp_path, use, "n1", "n2")


def test_a_drain_makes_one_good_replica_of_two_that_have_unnoticed_damage(tmp_path, monkeypatch):
    monkeypatch.setattr(driver.Damaged, "due", lambda *_any: [])  # so that no source is healed first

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


def test_a_replica_that_is_made_without_a_damaged_snapshot_is_counted_and_regains_it(tmp_path):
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
            health = await world.wait_health(lambda files: files.failing and files.partial)
            assert ([path for path, _trouble in health.paths], health.files.partial) == (["vol/f"], 1)
            world.server.repairing._partial.clear()  # as after a restart, when only the index knows
            await world.server.repairing._look_for_partial()
            assert (await world.health()).files.partial == 1
            flip(*min(kept_blocks(world, old, ino).values()))
            await world.wait_health(is_whole)
            assert len(world.at(ino)) == 2
            await world.check_all()

    with_osds(tmp_path, use, "n1", "n2")


def test_a_failing_repair_is_counted_and_tries_other_targets(tmp_path, monkeypatch):
    broken, run = {"n2", "n3"}, replication._Pull.run

    async def use(osds):
        async def failing(pull):
            if any(osds.servers[name].store is pull._store for name in broken):
                raise FsError(errno.EROFS, "the disk takes no writes")
            return await run(pull)

        monkeypatch.setattr(replication._Pull, "run", failing)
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


def test_one_new_replica_replaces_one_old_replica_only(tmp_path, monkeypatch):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino = await world.write("f", b"x")
            old = world.at(ino)
            full, new = sorted(osds.servers.keys() - old)
            osds.servers[full].copying._has_room = lambda: False
            with no_repair(monkeypatch):
                for osd in old:
                    await raw(osds, "osd.drain", OsdDrain(on=True), name=osd)
                world.server._directory.look()
            await world.wait_health(lambda files: files.failing)
            assert (world.at(ino) - old, len(world.at(ino))) == ({new}, 2)

    with_osds(tmp_path, use, *NODES, "n4")


def test_a_block_that_fits_the_own_checksum_is_preferred_to_that_of_the_first_source(tmp_path):
    async def use(osds):
        async with World(osds).running(copies=3) as world:
            ino = await world.write("f", b"x" * 100)
            first, _second, last = (replica.osds[0] for replica in world.layout(ino).replicas)
            async with osds.servers[first].store.entry(Key(ino, 0)) as entry:
                entry.column.write(0, b"y" * 100, sums_of(b"y" * 100, 0))
            await world.settle()
            flip(path_of(osds, ino, last), 0)
            await world.scrub()
            await until(lambda: not osds.servers[last].store.damage.rows)
            assert await world.read(last, ino) == b"x" * 100

    with_osds(tmp_path, use, *NODES)


def test_replicas_agree_on_a_block_that_one_has_as_a_hole_and_another_as_zeros(tmp_path):
    async def use(osds):
        async with World(osds).running(copies=3) as world:
            ino = await world.write("f", b"first")
            await world.change(ino, 5 * SUM_BYTES, b"last")
            await world.snapshot("s")
            await world.change(ino, 0, b"new", anew=True)
            await world.settle()
            for osd in ("n2", "n1"):  # once it is healed, n2 sends the block as a hole; n3 sends zeros
                flip(*kept_blocks(world, osd, ino)[max(world.then), 2])
                assert await world.scrub() == {ino}
                await until(lambda osd=osd: not osds.servers[osd].store.damage.rows)
            await world.check_all()

    with_osds(tmp_path, use, *NODES)


def test_a_server_whose_healing_never_ends_loses_its_replica(tmp_path):
    async def endless(_call):
        return Healed(0, 0, 0, 1 << 62)

    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino = await world.write("f", b"x" * 100)
            await world.settle()
            bad, heal = min(world.at(ino)), world.server.repairing._osds.heal
            world.server.repairing._osds.heal = lambda osd, order: endless(order) if osd == bad else heal(osd, order)
            flip(path_of(osds, ino, bad), 0)
            await world.scrub()
            await until(lambda: bad not in world.at(ino))
            await world.check_all()

    with_osds(tmp_path, use, *NODES)


@pytest.mark.parametrize("lie", [Hashes(100, (), 0, b""), Hashes(1 << 40, (), 1 << 40, b"")], ids=["no progress", "too long"])
def test_a_source_whose_answers_lead_to_no_end_is_passed_over(tmp_path, monkeypatch, lie):
    liars, hashes = [], replication.ReplicationMethods._hashes

    async def lying(server, call):
        return lie if server in liars else await hashes(server, call)

    monkeypatch.setattr(replication.ReplicationMethods, "_hashes", lying)

    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino = await world.write("f", b"x" * 100)
            liars.append(osds.servers[world.layout(ino).replicas[0].osds[0]].copying)
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 3))
            await until(lambda: len(world.at(ino)) == 3)
            assert {path_of(osds, ino, osd).stat().st_size for osd in NODES} == {100}

    with_osds(tmp_path, use, *NODES)


def test_a_replica_outside_the_disks_of_its_volume_is_not_healed(tmp_path, monkeypatch):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino = await world.write("f", b"x" * 100)
            await world.settle()
            path_of(osds, ino, "n1").unlink()
            with no_repair(monkeypatch):
                monkeypatch.setattr(world.server.core, "zones", lambda _volume: Zones(barred=frozenset({"n1"})))
                await world.server.repairing._copier.mend(ino, ["n1"])
                assert (world.at(ino), path_of(osds, ino, "n1").exists()) == ({"n2"}, False)

    with_osds(tmp_path, use, "n1", "n2")


def test_health_counts_a_dead_server_before_repair_gives_it_up(tmp_path, monkeypatch):
    monkeypatch.setattr("xtreemos.xtreemfs.mrc.repair.health.LATE_S", 2)

    async def use(osds):
        async with World(osds).running(copies=2) as world:
            await world.write("f", b"x")
            await osds.end("n2")
            health = await world.wait_health(lambda files: files.short)
            assert not world.server.repairing.fleet().silent
            assert (await world.health(paths=True)).paths == (("vol/f", "1 of 2 replicas are reachable"),), health

    with_osds(tmp_path, use, "n1", "n2")


def test_the_holes_of_a_shortened_file_take_no_room_in_its_snapshot(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", b"head")
            await world.change(ino, 200 << 20, b"tail")
            (server,) = osds.servers.values()
            key, spoils = Key(ino, 0), snapshot_blocks.Spoils(7, ((SUM_BYTES, 1 << 40),))
            fence = server.store.fence(ino)
            await server.store.change(
                key, lambda column: column.truncate(SUM_BYTES), raised=fence, check=store.ANYBODY, spoils=spoils
            )
            assert server.store.shelves[0].past.taken_bytes() <= 2 * SUM_BYTES
            assert (await server.store.read_then(key, 7, (200 << 20) - 3, 99))[0] == b"\0\0\0tail"

    with_osds(tmp_path, use, "n1", limit_bytes=100 << 20)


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


def test_an_emptied_file_is_named_for_the_sake_of_its_snapshot(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", b"x" * 100)
            await world.snapshot("s")
            await world.change(ino, 0, b"", anew=True)
            assert await world.client.call("mrc.ownonlyat", OnlyAt(world.client.who, "n1"), Only) == Only(1, 100)

    with_osds(tmp_path, use, "n1")


async def drain(world, ino, osd):
    """Have a file leave an object server, which then takes files again."""
    await raw(world.osds, "osd.drain", OsdDrain(on=True), name=osd)
    await until(lambda: not world.traces(osd) and not world.server.core.state.garbage(ino))
    await raw(world.osds, "osd.drain", OsdDrain(on=False), name=osd)


async def outgrow(world, monkeypatch, how):
    """Return a file of which the object servers keep far more bytes than any snapshot reads, and than repair has steps for."""
    for module in (transfers, replication):
        monkeypatch.setattr(module, "STEP_BYTES", PIECE_BYTES)
    monkeypatch.setattr(transfers, "SLACK", 3)
    ino = await world.write("f", os.urandom(100_000))
    await world.snapshot("s")
    await world.change(ino, 50_000, os.urandom(14 * PIECE_BYTES))
    if how == "removed":
        await world.remove(ino)
    else:  # the emptied column stays whole, because the older snapshot is read through it
        await world.snapshot("gone")
        await world.change(ino, 0, b"short", anew=True)
        await world.client.call("mrc.rmsnapshot", RemoveSnapshot(world.client.who, "vol", "gone"))
        del world.then[max(world.then)]
        await until(lambda: len(past.of_volume(world.server.store.kv, world.volume.id)) == 1)
    await world.settle()
    return ino


@pytest.mark.parametrize("how", ["removed", "emptied"])
def test_a_file_that_grew_after_its_snapshot_is_drained_without_the_bytes_that_nobody_reads(tmp_path, monkeypatch, how):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await outgrow(world, monkeypatch, how)
            await drain(world, ino, *world.at(ino))
            await world.check_all()
            assert world.path(*world.at(ino), ino).stat().st_size <= 2 * PIECE_BYTES

    with_osds(tmp_path, use, "n1", "n2")


@pytest.mark.parametrize(("how", "fault"), [("removed", "blocks"), ("removed", "column"), ("emptied", "blocks")])
def test_a_file_that_grew_after_its_snapshot_is_healed_from_a_shorter_replica(tmp_path, monkeypatch, how, fault):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await outgrow(world, monkeypatch, how)
            (first,) = world.at(ino)
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            await until(lambda: len(world.at(ino)) == 2)
            await world.settle()
            layout = world.layout(ino)
            path = world.path(first, ino) if how == "removed" else kept_blocks(world, first, ino)[max(world.then) + 1, 0][0]
            if fault == "column":
                path.unlink()
            else:
                flip(path, 0)
                flip(path, 13 * PIECE_BYTES)
            assert await world.scrub() == {ino}
            await until(lambda: not osds.servers[first].store.damage.rows)
            await world.wait_health(is_whole)
            assert world.layout(ino) == layout, "it is healed in place, and not given up"
            await world.check_all()

    with_osds(tmp_path, use, "n1", "n2")


def repair_offline(world):
    """Run the comparison and the repairs of fsck on the stopped metadata server; return the findings."""
    servers = world.osds.servers.items()
    columns = objects.Columns({osd: inventory.rows_of(server.store.shelves[0], frozenset()) for osd, server in servers})
    with contextlib.closing(open_checked(world.osds.folder / "mrc", repair=True, known={})) as opened:
        state = State(opened.kv, last_seq(opened.kv))
        findings = objects.check(picture.look(opened.kv), state, columns, "n1", {})
        for finding in findings:
            if finding.problem is not None:
                picture.sparing_snapshots(finding.problem.repair)(state)
        rules.repair(opened.kv, lambda _text: None)
    return [finding.text for finding in findings]


@pytest.mark.log_warnings("older than the data|all files are compared")
@pytest.mark.parametrize(
    ("moved", "is_removed_again"), [("never", False), ("never", True), ("before its removal", False), ("after its removal", False)]
)
def test_the_snapshot_of_a_file_that_a_restore_has_lost_is_read_and_drained(tmp_path, monkeypatch, moved, is_removed_again):
    monkeypatch.setattr(transfers, "STEP_BYTES", PIECE_BYTES)  # a copy ends so far beyond the recorded size

    async def use(osds):
        world, data = World(osds), os.urandom(100_000)
        async with world.running():
            ino = await world.write("f", data)
            await world.snapshot("s")
            (first,), (snapshot,) = world.at(ino), world.then
        shutil.copytree(tmp_path / "mrc", tmp_path / "backup")
        async with world.running():
            await world.change(ino, 5, os.urandom(2 * PIECE_BYTES if moved != "after its removal" else 9))
            if moved == "before its removal":
                await drain(world, ino, first)
            await world.remove(ino)
            if moved == "after its removal":
                await drain(world, ino, first)
            await until(lambda: not world.server.core.state.all_garbage(0, 1))
            await world.settle()
        given = world.server.leasing.last_epoch  # after starts within one second the epochs are ahead of the clock
        await until(lambda: (time.time() - BORN_S) * EPOCHS_A_SECOND + SKIPPED_MIN > given)
        shutil.rmtree(tmp_path / "mrc")
        (tmp_path / "backup").rename(tmp_path / "mrc")
        async with world.running():
            await world.wait_health(lambda files: files.lost)
        repair_offline(world)
        async with world.running():
            assert await world.read_as_client(ino, snapshot) == data
            await world.wait_health(lambda files: files.lost)
            if is_removed_again:
                world.contents[ino] = b""  # the restore has brought its name back
                await world.remove(ino)
            (osd,) = world.at(ino)
            assert (await world.server.repairing.survey()).at[osd] == 1, "a drain waits for it"
            await drain(world, ino, osd)
            await world.check_all()
            await world.settle()
            if is_removed_again:
                return
            with pytest.raises(FsError, match="after the backup"):
                await world.client.acquire(ino, 1, "r")
        (finding,) = repair_offline(world)
        assert "deleted or replaced" in finding

    with_osds(tmp_path, use, "n1", "n2")


@pytest.mark.guard
def test_a_member_is_shown_the_paths_of_the_own_volumes_only(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f\x1b[2J\n", b"x" * 100)
            await world.settle()
            flip(path_of(osds, ino), 0)
            await world.scrub()
            assert (await world.wait_health(lambda files: files.damaged)).paths[0][0] == r"vol/f\x1b[2J\n"
            assert (await world.health(inos=(ino,))).named == ((ino, r"vol/f\x1b[2J\n"),)
            await world.client.act(b"local:bob")
            health = await world.health(paths=True, inos=(ino,))
            assert (health.files.damaged, health.paths, health.named) == (1, (), ())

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


@pytest.mark.parametrize("older_bytes", [3 * SUM_BYTES + 9, 3 * SUM_BYTES, 4 * SUM_BYTES], ids=["as long", "shorter", "longer"])
def test_an_older_copy_of_a_column_with_its_checksums_is_reported_and_heals(tmp_path, older_bytes):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            ino = await world.write("f", os.urandom(older_bytes))
            await world.settle()
            column = path_of(osds, ino, "n1")
            older = {path: path.read_bytes() for path in (column, column.with_name(column.name + ".sums"))}
            await world.change(ino, 0, os.urandom(3 * SUM_BYTES + 9), anew=True)
            await world.settle()
            await osds.end("n1")
            for path, data in older.items():
                path.write_bytes(data)
            await osds.begin("n1")
            assert await world.scrub() == {ino}
            await until(lambda: column.exists() and column.read_bytes() == world.contents[ino])
            await world.wait_health(is_whole)
            await world.check_all()

    with_osds(tmp_path, use, "n1", "n2")
