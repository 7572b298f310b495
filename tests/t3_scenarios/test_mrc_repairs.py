"""A metadata server with real object servers in one process: files that lack copies, and servers that go."""

from __future__ import annotations

import asyncio
import os
import time
from random import Random

import msgspec
import pytest

from kits.mrc import until
from kits.osd import path_of, raw, with_osds
from kits.replicas import World, hasten
from xtreemos.errors import RemoteError
from xtreemos.xtreemfs import health
from xtreemos.xtreemfs.model import make_ino
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine.history import SKIPPED_MIN
from xtreemos.xtreemfs.mrc.methods import core
from xtreemos.xtreemfs.mrc.osds import Osds
from xtreemos.xtreemfs.mrc.repair import copier
from xtreemos.xtreemfs.mrc.repair.driver import LOST_S
from xtreemos.xtreemfs.mrc.repair.rounds import Rounds
from xtreemos.xtreemfs.mrc.repair.transfers import Transfers
from xtreemos.xtreemfs.protocol.repair import Only, OnlyAt, OsdDrain
from xtreemos.xtreemfs.protocol.replicas import SetCopies

pytestmark = pytest.mark.needs("uid 0")


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    hasten(monkeypatch)


@pytest.mark.integrity
@pytest.mark.log_warnings("this object server is")
def test_files_move_from_a_server_that_goes_and_copies_follow_a_wish(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            for number in range(12):
                await world.write(f"f{number}", os.urandom(number * 20_000))
            await raw(osds, "osd.drain", OsdDrain(on=True), name="n1")
            await until(lambda: all("n1" not in world.at(ino) for ino in world.contents))
            await until(lambda: not any(path_of(osds, ino, "n1").exists() for ino in world.contents))
            world.check()
            told = await world.lacking()
            assert (told.lacking, told.leaving) == (0, (("n1", 0),))
            await raw(osds, "osd.drain", OsdDrain(on=False), name="n1")
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            await until(lambda: all(len(world.at(ino)) == 2 for ino in world.contents))
            world.check()

    with_osds(tmp_path, use, "n1", "n2", "n3")


@pytest.mark.integrity
@pytest.mark.parametrize("held_bytes", [0, copier.HELD_BYTES], ids=["beside its writers", "in one round"])
def test_a_file_that_is_written_all_the_time_gets_a_copy_with_every_byte(tmp_path, monkeypatch, held_bytes):
    monkeypatch.setattr(copier, "HELD_BYTES", held_bytes)

    async def use(osds):
        async with World(osds).running() as world:
            random = Random(9)
            ino = await world.write("f", random.randbytes(9 << 20))
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            left = 30
            while left:
                await world.change(ino, random.randrange(8 << 20), random.randbytes(random.choice([7, 4096, 100_000])))
                left -= len(world.at(ino)) == 2
            world.check()

    with_osds(tmp_path, use, "n1", "n2")


def test_writers_are_held_longer_after_each_attempt_that_they_have_spoilt(tmp_path, monkeypatch):
    """On a slow machine the last round outlasts the first hold, and the writer comes back before it has ended."""
    monkeypatch.setattr(copier, "HELD_BYTES", 0)
    holds, begin, pull = [], Rounds.begin, Transfers.pull
    monkeypatch.setattr(Rounds, "begin", lambda rounds, ino, held_s: (holds.append(held_s), begin(rounds, ino, held_s))[1])

    async def slow(transfers, copy, **how):
        await pull(transfers, copy, **how)
        if holds[-1] < copier.HELD_S_MAX:
            transfers._core.rounds.wrote(copy.file.inode.ino)

    monkeypatch.setattr(Transfers, "pull", slow)

    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", b"x" * 100)
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            await until(lambda: len(world.at(ino)) == 2)
            assert sorted(set(holds)) == [0.0, copier.HELD_S, 2 * copier.HELD_S, copier.HELD_S_MAX]
            world.check()

    with_osds(tmp_path, use, "n1", "n2")


@pytest.mark.integrity
def test_a_replaced_server_whose_copy_fails_leaves_its_successors_replica(tmp_path, monkeypatch):
    """The server was frozen after it had begun the copy. Its successor's orders have the epochs of the next stride."""
    pull, discard, discarded = Osds.pull, Transfers.discard, []

    async def after_the_successor(osds, osd, order):
        await pull(osds, osd, msgspec.structs.replace(order, epoch=order.epoch + SKIPPED_MIN))
        return await pull(osds, osd, order)

    async def noted(transfers, copy):
        await discard(transfers, copy)
        discarded.extend(copy.target.osds)

    monkeypatch.setattr(Osds, "pull", after_the_successor)
    monkeypatch.setattr(Transfers, "discard", noted)

    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", b"result")
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            await until(lambda: discarded)
            assert path_of(osds, ino, discarded[0]).read_bytes() == b"result"

    with_osds(tmp_path, use, "n1", "n2")


def test_a_walk_over_a_machine_misses_no_file_that_gets_another_placement_meanwhile(tmp_path):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            inos, core = {await world.write(f"f{number}", b"x") for number in range(12)}, world.server.core
            walk = core.files_at(lambda placement: "n1" in placement.osds)
            first = next(walk)
            core.execute(do.Strike(("n2", "n3"), tuple(inos)))
            assert {first, *walk} == inos

    with_osds(tmp_path, use, "n1", "n2", "n3")


def test_a_file_waits_for_a_server_that_was_silent_for_a_moment(tmp_path, monkeypatch):
    monkeypatch.setattr(core, "SHUN_S", 600.0)

    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", b"x" * 100)
            world.server.core.shun(["n1", "n2"])
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            assert (await world.lacking()).stuck == 1
            world.server.core._shunned = {osd: end_s - core.SHUN_S for osd, end_s in world.server.core._shunned.items()}  # the moment is over
            await until(lambda: len(world.at(ino)) == 2)
            assert (await world.lacking()).lacking == 0

    with_osds(tmp_path, use, "n1", "n2")


def test_files_with_a_copy_on_a_silent_server_are_counted_until_it_is_heard_again(tmp_path, monkeypatch):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            for name in "abc":
                await world.write(name, b"x")
            repairing, silent = world.server.repairing, {"n2"}
            monkeypatch.setattr(repairing._beats, "silent", lambda for_s: set() if for_s == LOST_S else set(silent))
            told = await world.lacking()
            assert (told.alone, told.lacking) == (3, 0)
            silent.clear()
            assert (await world.lacking()).alone == 0

    with_osds(tmp_path, use, "n1", "n2")


@pytest.mark.integrity
@pytest.mark.log_warnings("is damaged|this object server is")
def test_a_server_that_was_made_anew_gets_its_copies_back(tmp_path):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            for number in range(5):
                await world.write(f"f{number}", os.urandom(1 + number * 20_000))
            since = osds.servers["n2"].record().since
            await osds.end("n2")
            await until(lambda: time.time() > since + 1)
            (tmp_path / "n2").rename(tmp_path / "gone")
            await osds.begin("n2")
            await until(lambda: all(path_of(osds, ino, "n2").exists() for ino in world.contents))
            await until(lambda: all(len(world.at(ino)) == 2 for ino in world.contents))
            world.check()

    with_osds(tmp_path, use, "n1", "n2")


@pytest.mark.guard
def test_only_administrators_are_told_what_would_be_lost(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", b"x" * 100)
            (osd,) = world.at(ino)
            with pytest.raises(RemoteError, match="administrators"):
                await world.client.call("mrc.onlyat", OnlyAt(world.client.who, osd), Only)
            (tmp_path / "dir" / "members.json").write_text('{"alice": ["admin"]}')
            world.server._directory.look()
            await world.client.act(b"local:alice")
            assert await world.client.call("mrc.onlyat", OnlyAt(world.client.who, osd), Only) == Only(1, 100, ("vol/f",))
            assert await world.client.call("mrc.onlyat", OnlyAt(world.client.who, "n9"), Only) == Only(0, 0)

    with_osds(tmp_path, use, "n1", "n2")


def test_a_replica_on_a_removed_or_named_server_does_not_keep_a_file_from_being_lost(tmp_path):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            await world.write("f", b"x" * 100)

            async def lost(osd, *others):
                return (await world.client.call("mrc.ownonlyat", OnlyAt(world.client.who, osd, others), Only)).files

            assert [await lost("n1"), await lost("n1", "n9"), await lost("n1", "n2")] == [0, 0, 1]
            await osds.end("n2")
            (tmp_path / "dir" / "osd.n2.json").unlink()
            world.server._directory.look()
            assert [await lost("n1"), await lost("n2"), await lost("n9")] == [1, 0, 0]

    with_osds(tmp_path, use, "n1", "n2")


def test_a_file_whose_writer_has_not_reported_its_size_would_be_lost_too(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            (osd,) = world.at((await world.client.create(make_ino(world.volume.id, 1), "fresh")).entry.attr.ino)
            assert await world.client.call("mrc.ownonlyat", OnlyAt(world.client.who, osd), Only) == Only(1, 0)

    with_osds(tmp_path, use, "n1", "n2")


@pytest.mark.guard
def test_a_member_is_told_how_many_files_of_their_own_volumes_would_be_lost(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            (osd,) = world.at(await world.write("f", b"x" * 100))
            assert await world.client.call("mrc.ownonlyat", OnlyAt(world.client.who, osd), Only) == Only(1, 100)
            assert await world.client.call("mrc.ownonlyat", OnlyAt(world.client.who, "n9"), Only) == Only(0, 0)
            await world.client.act(b"local:bob")
            assert await world.client.call("mrc.ownonlyat", OnlyAt(world.client.who, osd), Only) == Only(0, 0)

    with_osds(tmp_path, use, "n1", "n2")


def test_a_server_that_answers_is_not_down_although_its_record_is_from_before_an_outage(tmp_path):
    async def use(osds):
        records = [osds.servers[name].record() for name in ("n2", "n3")]
        osds.servers["n2"]._beat = lambda: asyncio.sleep(0)  # it has not reached the directory again yet
        await osds.end("n3")
        for record in records:
            await osds.directory.put(msgspec.structs.replace(record, beat_at=record.beat_at - 86_400))
        async with World(osds).running() as world:
            await until(lambda: world.server.core.roster.beats.silent() == {"n3"})
            found = health.report(world.server.core.directory.state, {"n1": await world.health()}, time.time())
            assert [disk.node for disk in found.disks if not disk.is_up] == ["n3"]

    with_osds(tmp_path, use, "n1", "n2", "n3")
