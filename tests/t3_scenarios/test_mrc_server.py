"""A running MRC and its clients over a real Unix socket: leases, recalls, restarts, refusals."""

import asyncio
import errno
import itertools
import json
import os
import time
import tracemalloc
from unittest.mock import Mock

import msgspec
import pytest

from kits.mount import PEOPLE, with_mount
from kits.mrc import DIR, FILE, Client, run, until
from xtreemos.errors import RemoteError
from xtreemos.fabric import rpc
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.vo.audit import audit_log
from xtreemos.xtreemfs.auth.capability import Verifier, check_rights
from xtreemos.xtreemfs.auth.ticket import Holder
from xtreemos.xtreemfs.client.operations import files as client_opening
from xtreemos.xtreemfs.client.session import claims
from xtreemos.xtreemfs.client.takeover import FORMER_MAX
from xtreemos.xtreemfs.errors import FsError, TicketRefused, errno_of
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.lease import model as lease_model
from xtreemos.xtreemfs.lease import table_model
from xtreemos.xtreemfs.lease.model import LEASES_PER_CLIENT_MAX
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, Level, MrcRecord, Principal, VolumeRecord, make_ino, volume_of
from xtreemos.xtreemfs.mrc import fencing
from xtreemos.xtreemfs.mrc import leases as mrc_leases
from xtreemos.xtreemfs.mrc.fsck import __main__
from xtreemos.xtreemfs.mrc.machine import replies, schema
from xtreemos.xtreemfs.mrc.methods import sessions
from xtreemos.xtreemfs.mrc.store.database import open_store
from xtreemos.xtreemfs.mrc.store.disk import FolderDisk
from xtreemos.xtreemfs.protocol import calls, messages

pytestmark = pytest.mark.needs("uid 0")


async def world(grid, name="vol", **policy):
    """Return (client, root of a new volume)."""
    client = await grid.client()
    volume = await client.mkvol(name, policy=policy)
    return client, make_ino(volume.id, 1)


async def refused(number, awaitable):
    with pytest.raises(FsError) as caught:
        await awaitable
    assert caught.value.errno == number


def test_what_one_client_makes_another_finds(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        made = await a.create(root, "f")
        assert made.entry.level == 2
        b = await grid.client(b"local:bob")
        found = await b.lookup(root, "f")
        assert found.entry.attr == made.entry.attr
        assert found.entry.level == 0, "a holds it for writing"
        assert found.entry.named
        missing = await b.lookup(root, "g")
        assert missing.missing.named
        await refused(errno.EACCES, b.create(root, "h"))
        names = await b.call("mrc.names", messages.Names((made.entry.attr.uid, 5)), tuple[Principal, ...])
        assert names == (Principal("u", made.entry.attr.uid, "alice"),)

    run(tmp_path, work)


@pytest.mark.guard
def test_a_capability_opens_the_file_and_nothing_else(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        made = await a.create(root, "f")
        renewed = await a.call("mrc.renew", messages.Renew(a.id), messages.Renewed)
        verifier = Verifier("demo", lambda mrc: grid.directory.state.mrcs[mrc].keys)
        capability, token = verifier.capability(made.entry.capability), verifier.session(renewed.token)
        assert (capability.ino, capability.mode, capability.epoch, capability.quota_bytes) == (
            made.entry.attr.ino,
            "w",
            made.entry.epoch,
            FILE_BYTES_MAX,
        )
        check_rights(capability, token, node="n1", now_s=time.time(), write=True)
        await a.call("mrc.release", messages.Release(capability.ino, 0))
        reader = verifier.capability((await a.acquire(capability.ino, 1, "r")).capability)
        assert reader.mode == "r"
        again = await a.acquire(capability.ino, 2, "rw")
        assert again.epoch > made.entry.epoch

    run(tmp_path, work)


@pytest.mark.guard
def test_opening_needs_the_rights_asked_for(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        made = await a.create(root, "f", FILE | 0o640)
        b = await grid.client(b"local:eve")
        await refused(errno.EACCES, b.acquire(made.entry.attr.ino, 1, "r"))
        await refused(errno.EACCES, b.acquire(made.entry.attr.ino, 2, ""))
        assert not a.recalls, "a refused open disturbs nobody"
        seen = await b.getattr(made.entry.attr.ino)
        assert (seen.level, seen.capability) == (1, b"")
        await refused(errno.EISDIR, a.acquire(root, 2, "w"))

    run(tmp_path, work)


@pytest.mark.guard
def test_who_may_only_execute_a_program_has_it_loaded_as_long_as_it_runs(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        ino = (await a.create(root, "f", FILE | 0o711)).entry.attr.ino
        b = await grid.client(b"local:eve")
        b.pin.add(ino)
        await refused(errno.EACCES, b.acquire(ino, 1, "r"))
        assert (await b.acquire(ino, 1, "x")).capability
        await a.call("mrc.setattr", messages.SetAttr(a.who, ino, time.time_ns(), mode=0o700))
        assert (await b.acquire(ino, 1, "")).capability
        await refused(errno.EACCES, b.acquire(ino, 1, "x"))
        await refused(errno.EACCES, b.acquire(ino, 2, ""))

    run(tmp_path, work)


def test_a_reader_waits_for_the_writers_last_word(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        made = await a.create(root, "f")
        ino, epoch = made.entry.attr.ino, made.entry.epoch
        b = await grid.client(b"local:bob")
        a.stubborn = True
        reading = asyncio.create_task(b.getattr(ino))
        await until(lambda: a.recalls)
        await asyncio.sleep(0.05)
        assert not reading.done()
        assert (a.recalls[0].ino, a.recalls[0].level) == (ino, 1)
        await a.give(a.recalls[0], messages.Update(ino, epoch, size=1000, blocks=8, mtime_ns=77))
        seen = await reading
        assert (seen.attr.size, seen.attr.mtime_ns, seen.level) == (1000, 77, 1)
        late = messages.Update(ino, epoch, size=5)
        await refused(errno.ESTALE, a.call("mrc.update", late))

    run(tmp_path, work)


def test_fsync_tells_a_size_and_keeps_the_lease(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        made = await a.create(root, "f")
        update = messages.Update(made.entry.attr.ino, made.entry.epoch, size=5)
        assert (await a.call("mrc.update", update, messages.Attr)).size == 5
        await grid.stop()
        await grid.start()
        assert grid.server.core.state.inode(made.entry.attr.ino).size == 5

    run(tmp_path, work)


def test_many_updates_in_one_message_count_each_for_itself(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        made = [(await a.create(root, name)).entry for name in ("f", "g", "h")]
        rows = [messages.Update(entry.attr.ino, entry.epoch, size=5) for entry in made]
        rows[1] = messages.Update(made[1].attr.ino, made[1].epoch - 1, size=5)
        assert await a.call("mrc.updates", messages.Updates(tuple(rows)), list[int]) == [0, errno.ESTALE, 0]
        too_many = messages.Updates(tuple(rows[:1] * (messages.UPDATES_MAX + 1)))
        await refused(errno.EINVAL, a.call("mrc.updates", too_many))
        await grid.stop()
        await grid.start()
        assert [grid.server.core.state.inode(entry.attr.ino).size for entry in made] == [5, 0, 5]

    run(tmp_path, work)


def test_many_releases_in_one_message_count_each_for_itself(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        made = [(await a.create(root, name)).entry for name in ("f", "g")]
        words = [messages.Update(entry.attr.ino, entry.epoch + late, size=7) for late, entry in enumerate(made)]
        rows = tuple(messages.Release(word.ino, 0, update=word) for word in words)
        assert await a.call("mrc.releases", messages.Releases(rows), list[int]) == [0, errno.ESTALE]
        too_many = messages.Releases(rows[:1] * (messages.RELEASES_MAX + 1))
        await refused(errno.EINVAL, a.call("mrc.releases", too_many))
        b = await grid.client(b"local:alice")
        for entry, size in zip(made, (7, 0), strict=True):
            assert (await b.acquire(entry.attr.ino)).attr.size == size
        assert not a.recalls, "both were given back, the refused one too"

    run(tmp_path, work)


def test_a_release_counts_though_it_is_not_believed_that_the_kernel_uses_the_osds_file(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        entry = (await a.create(root, "f", near="n2")).entry
        word = messages.Update(entry.attr.ino, entry.epoch, size=7)
        await refused(errno.EACCES, a.call("mrc.release", messages.Release(word.ino, 0, update=word, pin=True, through=1)))
        assert grid.server.core.leasing.table.has(a.id, word.ino)  # it is open there all the same
        b = await grid.client(b"local:alice")
        assert (await b.acquire(word.ino)).attr.size == 7
        assert not a.recalls

    run(tmp_path, work)


def test_a_change_of_a_name_recalls_that_name_only(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        b = await grid.client(b"local:alice")
        await a.lookup(root, "f")
        await a.lookup(root, "g")
        await b.create(root, "f")
        assert [(recall.ino, recall.level, recall.names) for recall in a.recalls] == [(root, 1, (b"f",))]
        assert (await a.lookup(root, "f")).entry is not None

    run(tmp_path, work)


def test_a_listing_that_settles_has_the_sizes_of_files_that_others_write(tmp_path, monkeypatch):
    monkeypatch.setattr("xtreemos.xtreemfs.mrc.methods.names.LIST_SETTLE_S", 30.0)

    async def work(grid):
        a, root = await world(grid)
        b = await grid.client(b"local:alice")
        made = [(await a.create(root, f"n{number}")).entry for number in range(5)]
        for entry in made:
            a.last_words[entry.attr.ino] = messages.Update(entry.attr.ino, entry.epoch, size=9)
        inos = {entry.attr.ino for entry in made}

        async def sizes(**how):
            listing = await b.call("mrc.readdir", messages.ReadDir(b.who, root, 0, 100, **how), messages.Listing)
            return [row.attr and row.attr.size for row in listing.entries if row.ino in inos]

        assert await sizes() == [None] * 5
        assert await sizes(attrs=False, settle=True) == [None] * 5
        assert not [recall for recall in a.recalls if recall.ino in inos]
        assert await sizes(settle=True) == [9] * 5
        recalled = [recall.ino for recall in a.recalls if recall.ino in inos]
        assert sorted(recalled) == sorted(inos)
        assert await sizes(settle=True) == [9] * 5
        assert len(recalled) == len([recall for recall in a.recalls if recall.ino in inos]), "nobody is asked again"

    run(tmp_path, work)


def test_others_keep_a_directory_and_its_names_when_it_changes_itself(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        b = await grid.client(b"local:alice")
        folder = (await a.create(root, "d", DIR | 0o755)).entry.attr.ino
        await a.lookup(folder, "x")
        now = time.time_ns()
        await b.call("mrc.setattr", messages.SetAttr(b.who, folder, now, mtime_ns=5), messages.Grant)
        await b.call("mrc.rename", messages.Rename(b.who, root, b"d", root, b"e", 0, now), messages.Renamed)
        told = [(recall.ino, recall.level, recall.names) for recall in a.recalls]
        assert [row for row in told if row[0] == folder] == [(folder, 1, (b".",))] * 2
        seen = await a.getattr(folder)
        assert (seen.level, seen.attr.mtime_ns) == (1, 5)

    run(tmp_path, work)


def test_what_will_be_refused_is_called_back_from_nobody(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        b = await grid.client(b"local:alice")
        for name in ("full", "other"):
            folder = (await a.create(root, name, DIR | 0o755)).entry.attr.ino
            await a.create(folder, "f")
        a.recalls.clear()
        await refused(errno.EEXIST, b.create(root, "full", DIR | 0o755))
        await refused(errno.ENOTEMPTY, b.unlink(root, "full", directory=True))
        rename = messages.Rename(b.who, root, b"other", root, b"full", 0, time.time_ns())
        await refused(errno.ENOTEMPTY, b.call("mrc.rename", rename, messages.Renamed))
        assert a.recalls == []

    run(tmp_path, work)


def test_unlinking_an_open_file_keeps_it_until_the_last_close(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        b = await grid.client(b"local:alice")
        ino = (await a.create(root, "f")).entry.attr.ino
        a.pin.add(ino)
        gone = await b.unlink(root, "f")
        assert gone.attr.nlink == 0
        assert (await a.getattr(ino)).attr.nlink == 0
        await asyncio.sleep(0.6)
        assert grid.server.core.state.orphans() == [ino]
        await a.call("mrc.release", messages.Release(ino, 0))
        await until(lambda: grid.osds["n1"].deleted == {ino})
        await refused(errno.ESTALE, a.getattr(ino))
        await until(lambda: not grid.server.core.state.all_garbage(0, 10))

    run(tmp_path, work)


@pytest.mark.parametrize("replaced", [False, True])
def test_who_had_a_file_until_it_was_removed_may_open_it_a_moment_later(tmp_path, monkeypatch, replaced):
    async def work(grid):
        a, root = await world(grid)
        b = await grid.client(b"local:alice")
        clock, began_s = mrc_leases.now_s, mrc_leases.now_s()
        monkeypatch.setattr(mrc_leases, "now_s", lambda: min(clock(), began_s + 0.5))  # a moment, however long it takes
        ino = (await a.create(root, "f")).entry.attr.ino
        if replaced:
            await b.create(root, "g")
            await b.call("mrc.rename", messages.Rename(b.who, root, b"g", root, b"f", 0, time.time_ns()))
        else:
            await b.unlink(root, "f")
        await asyncio.sleep(0.4)  # two ticks of the server
        assert (await a.acquire(ino)).attr.nlink == 0
        monkeypatch.setattr(mrc_leases, "now_s", clock)
        await a.call("mrc.release", messages.Release(ino, 0))
        await until(lambda: grid.osds["n1"].deleted == {ino})

    run(tmp_path, work)


def test_a_file_without_a_name_goes_with_its_session_or_gets_a_name(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        lost = (await a.create(root, "", anonymous=True)).entry.attr
        kept = (await a.create(root, "", anonymous=True)).entry.attr
        await a.call("mrc.link", messages.Link(a.who, kept.ino, root, b"kept", time.time_ns()))
        await a.call("mrc.bye", messages.Bye(a.id))
        b = await grid.client(b"local:alice")
        await until(lambda: grid.server.core.state.find_inode(lost.ino) is None)
        assert (await b.lookup(root, "kept")).entry.attr.nlink == 1

    run(tmp_path, work)


def test_objects_are_deleted_when_the_osd_is_back(tmp_path):
    async def work(grid):
        a, root = await world(grid, width=2)
        made = await a.create(root, "f")
        assert sorted(made.entry.layout.replicas[0].osds) == ["n1", "n2"]
        grid.osds["n2"].away = True
        await a.unlink(root, "f")
        await a.call("mrc.forget", messages.Forget((made.entry.attr.ino,)))
        await a.call("mrc.release", messages.Release(made.entry.attr.ino, 0))
        await until(lambda: grid.osds["n1"].deleted)
        await asyncio.sleep(0.3)
        assert grid.server.core.state.all_garbage(0, 10) == [(made.entry.attr.ino, ("n2",))]
        grid.osds["n2"].away = False
        await until(lambda: grid.osds["n2"].deleted)
        await until(lambda: not grid.server.core.state.all_garbage(0, 10))

    run(tmp_path, work)


test_objects_are_deleted_when_the_osd_is_back = pytest.mark.log_warnings("cannot be deleted yet")(
    test_objects_are_deleted_when_the_osd_is_back
)


@pytest.fixture
def short_leases(monkeypatch):
    for module in (lease_model, sessions):
        monkeypatch.setattr(module, "LEASE_S", 2.5)
    from xtreemos.xtreemfs.lease import table

    monkeypatch.setattr(table, "LEASE_S", 2.5)


@pytest.mark.integrity
def test_a_dead_writers_file_is_fenced_and_its_size_asked_before_others_go_on(tmp_path, short_leases):
    async def work(grid):
        a, root = await world(grid)
        made = await a.create(root, "f")
        ino = made.entry.attr.ino
        grid.osds["n1"].lengths[ino, 0] = 4242
        a.cut()
        b = await grid.client(b"local:alice")
        renewing = asyncio.create_task(_renew(b))
        seen = await b.getattr(ino)
        renewing.cancel()
        assert (seen.attr.size, seen.attr.blocks) == (4242, 16), "programs take a file that takes nothing for zeros"
        ((fenced, epoch),) = grid.osds["n1"].fenced
        assert fenced == ino
        assert epoch > made.entry.epoch
        assert grid.server.core.state.writers() == []
        back = await grid.again(a, held=(messages.Held(ino, 2, made.entry.epoch, False),))
        assert back.welcome.lost == (ino,)

    run(tmp_path, work)


async def size_left_by_a_dead_writer(grid, fill):
    """Return what somebody else hears of a file of 4,242 bytes whose writer dies after `fill`, which fills the server's disk."""
    a, root = await world(grid)
    ino = (await a.create(root, "f")).entry.attr.ino
    grid.osds["n1"].lengths[ino, 0] = 4242
    b = await grid.client(b"local:alice")
    renewing = asyncio.create_task(_renew(b))
    fill()
    a.cut()
    size = (await b.getattr(ino)).attr.size
    renewing.cancel()
    return size


def test_a_listing_that_settles_takes_no_file_from_a_client_that_is_cut_off(tmp_path, short_leases):
    async def work(grid):
        a, root = await world(grid)
        b = await grid.client(b"local:alice")
        ino = (await a.create(root, "f")).entry.attr.ino
        leases = grid.server.core.leasing.table
        a.cut()
        while True:  # before and after its session expires
            lapsed = not leases.is_live(a.id)
            listing = await b.call("mrc.readdir", messages.ReadDir(b.who, root, 0, 100, settle=True), messages.Listing)
            assert [row.attr for row in listing.entries if row.ino == ino] == [None]
            assert leases.others(b.id, ino) == [Level.WRITE]
            if lapsed:
                return
            await asyncio.sleep(0.2)
            await b.call("mrc.renew", messages.Renew(b.id))

    run(tmp_path, work)


@pytest.mark.log_warnings("no space|there is room again|housekeeping waits")
def test_a_dead_writers_file_is_fenced_though_the_servers_disk_is_full_again_and_again(tmp_path, short_leases, monkeypatch):

    async def work(grid):
        reserve, is_full = grid.server.store.log.reserve, itertools.cycle((True, True, False))

        def reserve_each_third_time(size):
            if next(is_full):
                raise OSError(errno.ENOSPC, "no room")
            reserve(size)

        def fill():
            monkeypatch.setattr(grid.server.store.log, "reserve", reserve_each_third_time)

        assert await size_left_by_a_dead_writer(grid, fill) == 4242
        assert len(grid.osds["n1"].fenced) == 1

    run(tmp_path, work)


def test_how_long_a_dead_writers_file_is_can_be_noted_on_a_disk_that_is_all_but_full(tmp_path, short_leases, monkeypatch):
    async def work(grid):
        def fill():
            monkeypatch.setattr(grid.server.store, "_free_bytes", 30 << 20)
            monkeypatch.setattr(FolderDisk, "free_bytes", lambda _disk: 30 << 20)

        assert await size_left_by_a_dead_writer(grid, fill) == 4242

    run(tmp_path, work)


def test_a_client_gets_its_session_back_with_as_many_leases_and_locks_as_it_may_have(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        made = (await a.create(root, "f")).entry
        gone = tuple(range(1 << 62, (1 << 62) + LEASES_PER_CLIENT_MAX - 1))
        held = (*(messages.Held(ino, 2, 1 << 62, True) for ino in gone), messages.Held(made.attr.ino, 2, made.epoch, True))
        locks = tuple(messages.LockRow(ino, "p", 1 << 63, 1 << 62, 1 << 62, True, 1 << 20) for ino in gone[: sessions.LOCKS_MAX])
        again = await grid.again(a, held=held, locks=locks, dead=("a" * 32,) * FORMER_MAX)
        assert again.welcome.lost == gone

    run(tmp_path, work)


def test_a_client_that_claims_in_pieces_hears_in_pieces_what_it_has_lost(tmp_path):
    async def work(grid):
        a, _root = await world(grid)
        gone = tuple(range(1 << 62, (1 << 62) + 2 * messages.CLAIMS_PIECE + 1))

        async def opened():
            assert not await claims.send_ahead(a.peer, tuple(messages.Held(ino, 1, 0, False) for ino in gone), lambda _s: None)
            return a.peer.open("mrc.session", calls.params(messages.OpenSession(a.id)))

        call = await opened()
        said = [(await call.receive()).body for _ in range(4)]
        assert [(body[0], len(body[1])) for body in said[:3]] == [("lost", messages.CLAIMS_PIECE)] * 2 + [("lost", 1)]
        assert calls.answer_of(said[3], messages.Welcome).lost == ()
        assert (await claims.receive_welcome(await opened())).lost == gone

    run(tmp_path, work)


def test_what_a_client_claimed_is_not_kept_while_its_session_stands(tmp_path):
    async def work(grid):
        a, _root = await world(grid)
        held = tuple(messages.Held(ino, 0, 0, True) for ino in range(1 << 62, (1 << 62) + 50_000))
        tracemalloc.start()
        try:
            await grid.again(a, held=held)
            assert tracemalloc.get_traced_memory()[0] < 2 << 20  # the frame
        finally:
            tracemalloc.stop()

    run(tmp_path, work)


def test_an_opening_that_arrives_behind_a_later_one_does_not_take_the_session_back(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        now = await grid.again(a, sent_ms=2)
        with pytest.raises(RemoteError, match="or it is over"):
            await grid.again(a, sent_ms=1)
        await now.create(root, "f")

    run(tmp_path, work)


def test_no_more_files_can_be_open_than_a_client_can_say_it_has(tmp_path, monkeypatch):
    assert client_opening.OPEN_FILES_MAX < LEASES_PER_CLIENT_MAX < sessions.CLAIMS_MAX
    monkeypatch.setattr(client_opening, "OPEN_FILES_MAX", 2)

    async def work(ops, root):
        alice = PEOPLE["alice"]

        async def create(name):
            return await ops.create(m.Create(1, root, alice, alice, 0, os.O_RDWR, 0o600, 0, 0, name))

        made = [await create(b"1"), await create(b"2")]
        with pytest.raises(FuseError, match="ENFILE"):
            await create(b"3")
        again = m.Open(2, made[0].entry.nodeid, alice, alice, 0, os.O_RDONLY, 0)
        with pytest.raises(FuseError, match="ENFILE"):
            ops.open(again)
        ops.release(m.Release(3, made[1].entry.nodeid, alice, alice, 0, made[1].opened.fh, 0, 0, 0))
        ops.open(again)

    run(tmp_path, lambda grid: with_mount(grid, work))


@pytest.mark.log_warnings("no space|there is room again|housekeeping waits")
@pytest.mark.parametrize("expired", [False, True], ids=["new", "expired"])
def test_a_session_that_came_while_the_servers_disk_was_full_can_make_files_when_there_is_room(tmp_path, short_leases, monkeypatch, expired):
    async def work(grid):
        a, root = await world(grid)
        came = a if expired else Client(a.peer)
        with monkeypatch.context() as full:
            full.setattr(grid.server.store.log, "reserve", Mock(side_effect=OSError(errno.ENOSPC, "no room")))
            if expired:
                a.cut()
                await until(lambda: not grid.server.leasing.table.is_live(a.id))
            for _time in range(2):
                with pytest.raises(RemoteError, match="disk is full on n1"):
                    await grid.again(came)
        b = await grid.again(came)
        assert b.welcome.life > a.welcome.life
        message = messages.Create(b.who, root, b"d", DIR | 0o755, 0, 5)
        await b.call("mrc.create", message, messages.Made, messages.Once(b.welcome.life, 1, 1))

    run(tmp_path, work)


@pytest.mark.log_warnings("a piece of the MRC's housekeeping failed")
def test_a_piece_of_housekeeping_that_fails_keeps_the_server_from_nothing_else(tmp_path, monkeypatch, caplog):
    async def work(grid):
        a, root = await world(grid)
        ino = (await a.create(root, "f")).entry.attr.ino

        def fail():
            raise OverflowError("a number is too large")

        monkeypatch.setattr(grid.server.opening, "flush_ended_if_due", fail)
        await a.unlink(root, "f")
        await a.call("mrc.release", messages.Release(ino, 0))
        await until(lambda: grid.osds["n1"].deleted)
        assert caplog.text.count("housekeeping failed") == 1

    run(tmp_path, work)


@pytest.mark.log_warnings("cannot be fenced at")
def test_a_file_whose_osd_is_away_can_be_looked_at_and_removed_once_it_lost_its_writer(tmp_path, short_leases, monkeypatch):
    monkeypatch.setattr(fencing, "UNFENCED_S", 0.2)

    async def work(grid):
        a, root = await world(grid)
        inos = [(await a.create(root, name, near=node)).entry.attr.ino for name, node in (("f", "n1"), ("g", "n1"), ("h", "n2"))]
        await a.call("mrc.release", messages.Release(inos[0], 2, pin=True))  # the MRC remembers that the file is open
        for osd in grid.osds.values():
            osd.away = True
        a.cut()
        b = await grid.client(b"local:alice")
        renewing = asyncio.create_task(_renew(b))
        for ino in inos:
            assert (await b.getattr(ino)).attr.ino == ino
        await refused(errno.ETIMEDOUT, b.acquire(inos[0], 2, "w"))
        await b.unlink(root, "f")
        grid.osds["n1"].away = False
        await until(lambda: inos[1] not in grid.server.core.leasing.unfenced)
        assert (await b.acquire(inos[1], 2, "w")).level == 2
        assert inos[2] in grid.server.core.leasing.unfenced
        renewing.cancel()

    run(tmp_path, work)


async def _files_of_a_dead_writer(grid, count, *, wanted=()):
    """Return (client, inodes) of many files whose writer's process is known to have died just now. Somebody waits for those that are `wanted`, by number."""
    a, root = await world(grid)
    b = await grid.client(b"local:alice")
    inos = [(await a.create(root, f"f{number}")).entry.attr.ino for number in range(count)]
    grid.osds["n1"].lengths.update({(ino, 0): 4242 for ino in inos})
    leasing = grid.server.core.leasing
    a.cut()
    waiting = [asyncio.create_task(b.acquire(inos[number], 1, "r")) for number in wanted]
    await until(lambda: all(leasing.table.waiting(inos[number]) for number in wanted))
    leasing.feed(table_model.Close(a.id))
    assert [(await one).attr.size for one in waiting] == [4242] * len(waiting)
    return b, inos


def test_many_files_of_a_dead_writer_are_fenced_by_a_few_calls_and_first_those_that_somebody_waits_for(tmp_path):
    async def work(grid):
        _b, inos = await _files_of_a_dead_writer(grid, 300, wanted=(200, 299))
        osd = grid.osds["n1"]
        await until(lambda: len(osd.fenced) == 300)
        assert {ino for ino, _epoch in osd.fenced[:2]} == {inos[200], inos[299]}
        assert len(osd.calls) <= 2 + 300 // fencing.BATCH
        await until(lambda: not grid.server.core.state.writers())

    run(tmp_path, work)


@pytest.mark.log_warnings("cannot be fenced at")
def test_a_file_that_cannot_be_fenced_is_in_no_other_files_way(tmp_path):
    async def work(grid):
        osd = grid.osds["n1"]
        osd.away = True
        b, inos = await _files_of_a_dead_writer(grid, 5)
        osd.bad, osd.away = {inos[0]}, False
        waiting = asyncio.create_task(b.acquire(inos[0], 1, "r"))
        for ino in inos[1:]:
            assert (await b.acquire(ino, 1, "r")).attr.size == 4242
        assert not waiting.done()
        osd.bad.clear()
        assert (await waiting).attr.size == 4242

    run(tmp_path, work)


@pytest.mark.log_warnings("cannot be fenced at")
def test_an_object_server_that_is_away_keeps_nobody_from_the_files_of_others_and_is_told_of_once(tmp_path, caplog):
    async def work(grid):
        a, root = await world(grid)
        b = await grid.client(b"local:alice")
        inos = [(await a.create(root, f"f{number}", near=f"n{1 + number % 2}")).entry.attr.ino for number in range(200)]
        grid.osds["n1"].away = True
        grid.server.core.leasing.feed(table_model.Close(a.id))
        for ino in inos[1::2]:
            await b.acquire(ino, 1, "r")
        await until(lambda: "cannot be fenced at n1" in caplog.text)
        waiting = asyncio.create_task(b.acquire(inos[0], 1, "r"))
        await asyncio.sleep(fencing.AGAIN_S * 2)
        assert not waiting.done()
        assert caplog.text.count("cannot be fenced") == 1
        grid.osds["n1"].away = False
        await waiting

    run(tmp_path, work)


def test_an_object_server_of_an_older_version_fences_one_file_after_the_other(tmp_path):
    async def work(grid):
        grid.osds["n1"].is_old = True
        b, inos = await _files_of_a_dead_writer(grid, 5)
        assert [(await b.acquire(ino, 1, "r")).attr.size for ino in inos] == [4242] * 5
        assert grid.osds["n1"].calls == [1] * 5

    run(tmp_path, work)


@pytest.mark.integrity
@pytest.mark.log_warnings("cannot be (fenced|deleted)")
def test_a_file_is_not_taken_for_empty_while_the_node_that_wrote_it_has_left(tmp_path, short_leases, monkeypatch):
    monkeypatch.setattr(fencing, "UNFENCED_S", 0.2)

    async def work(grid):
        a, root = await world(grid)
        inos = [(await a.create(root, name, near="n2")).entry.attr.ino for name in "fgh"]
        grid.osds["n2"].lengths.update({(ino, 0): 4242 for ino in inos})
        record = grid.folder / "dir" / "osd.n2.json"
        kept = record.read_bytes()
        record.unlink()
        await until(lambda: "n2" not in grid.directory.state.osds)
        a.cut()
        b = await grid.client(b"local:alice")
        renewing = asyncio.create_task(_renew(b))
        await refused(errno.EIO, b.acquire(inos[0], 1, "r"))
        await b.unlink(root, "g")
        await b.call("mrc.rename", messages.Rename(b.who, root, b"h", root, b"i", 0, time.time_ns()), messages.Renamed)
        record.write_bytes(kept)
        await until(lambda: inos[0] not in grid.server.core.leasing.unfenced)
        assert (await b.acquire(inos[0], 1, "r")).attr.size == 4242
        renewing.cancel()

    run(tmp_path, work)


@pytest.mark.log_warnings("cannot be fenced at|cannot be deleted yet")
def test_a_file_whose_osd_is_away_can_be_removed_by_who_has_not_looked_at_it(tmp_path, short_leases, monkeypatch):
    monkeypatch.setattr(fencing, "UNFENCED_S", 0.2)

    async def work(grid):
        a, root = await world(grid)
        inos = [(await a.create(root, name)).entry.attr.ino for name in ("f", "g", "h")]
        grid.osds["n1"].away = True
        a.cut()
        b = await grid.client(b"local:alice")
        renewing = asyncio.create_task(_renew(b))
        opening = asyncio.create_task(b.acquire(inos[2], 2, "w"))
        await b.unlink(root, "f")
        await b.call("mrc.rename", messages.Rename(b.who, root, b"g", root, b"i", 0, time.time_ns()), messages.Renamed)
        await refused(errno.ETIMEDOUT, opening)
        renewing.cancel()

    run(tmp_path, work)


async def _renew(client):
    while True:
        await client.call("mrc.renew", messages.Renew(client.id))
        await asyncio.sleep(0.2)


def test_a_restarted_server_takes_back_what_clients_held_and_gives_it_to_nobody_else(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        made = await a.create(root, "f")
        ino, epoch = made.entry.attr.ino, made.entry.epoch
        lock = messages.LockRow(ino, "p", 7, 0, 9, True, 1)
        assert await a.call("mrc.lock", messages.SetLock(a.who, lock)) is True
        b = await grid.client(b"local:alice")
        await grid.stop()
        await grid.start()
        b = await grid.again(b)
        waiting = asyncio.create_task(b.acquire(ino, 2, "rw"))
        locking = asyncio.create_task(b.call("mrc.lock", messages.SetLock(b.who, lock)))
        await asyncio.sleep(0.3)
        assert not waiting.done()
        assert not locking.done()
        a.stubborn = True
        a = await grid.again(a, held=(messages.Held(ino, 2, epoch, False),), locks=(lock,))
        assert (a.welcome.lost, a.welcome.lost_locks) == ((), ())
        assert (await a.call("mrc.update", messages.Update(ino, epoch, size=9), messages.Attr)).size == 9
        await until(lambda: a.recalls)
        await a.give(a.recalls[0])
        granted = await waiting
        assert (granted.attr.size, granted.epoch > epoch) == (9, True)
        assert await locking is False

    run(tmp_path, work)


def test_a_dead_session_of_the_same_node_is_closed_at_once(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        made = await a.create(root, "f")
        a.cut()
        b = await grid.client(b"local:alice", dead=(a.id,))
        granted = await b.acquire(made.entry.attr.ino, 2, "rw")
        assert granted.epoch > made.entry.epoch

    run(tmp_path, work)


def test_two_clients_that_change_each_others_directories_do_not_wait_for_ever(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        b = await grid.client(b"local:alice")
        one = (await a.create(root, "one", DIR | 0o755)).entry.attr.ino
        two = (await b.create(root, "two", DIR | 0o755)).entry.attr.ino

        async def churn(client, mine, other):
            for number in range(40):
                await client.create(mine, f"{client.id[:4]}{number}")
                await client.call("mrc.rename", messages.Rename(
                    client.who, mine, f"{client.id[:4]}{number}".encode(), other, f"{client.id[:4]}{number}".encode(), 0, time.time_ns()
                ))  # fmt: skip
                await client.lookup(other, f"{client.id[:4]}{number}")

        await asyncio.gather(churn(a, one, two), churn(b, two, one))
        total = [await a.call("mrc.readdir", messages.ReadDir(a.who, folder, 0, 4096), messages.Listing) for folder in (one, two)]
        assert [len(listing.entries) for listing in total] == [40, 40]

    run(tmp_path, work)


# -- locks -------------------------------------------------------------------------------------------------------------------


def test_a_blocking_lock_is_given_when_its_holder_goes_and_can_be_given_up(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        ino = (await a.create(root, "f")).entry.attr.ino
        b = await grid.client(b"local:alice")
        row = messages.LockRow(ino, "b", 1, 0, FILE_BYTES_MAX, True, 5)
        assert await a.call("mrc.lock", messages.SetLock(a.who, row)) is True
        assert await b.call("mrc.lock", messages.SetLock(b.who, row)) is False
        blocker = await b.call("mrc.testlock", messages.TestLock(b.who, row), messages.LockRow | None)
        assert blocker == row
        given_up = asyncio.create_task(b.call("mrc.lock", messages.SetLock(b.who, row, wait=True)))
        await asyncio.sleep(0.05)
        given_up.cancel()
        waiting = asyncio.create_task(b.call("mrc.lock", messages.SetLock(b.who, row, wait=True)))
        await asyncio.sleep(0.05)
        await a.call("mrc.unlock", messages.Unlock(a.who, ino, "b", 1))
        assert await waiting is True
        assert [owner for owner, _row in grid.server.locking.locks.rows()] == [b.id]

    run(tmp_path, work)


# -- what no honest client sends -----------------------------------------------------------------------------------------------


def lookup(who, root, name):
    return "mrc.lookup", messages.Lookup(who, root, name)


def create(who, root, name):
    return "mrc.create", messages.Create(who, root, name, FILE | 0o644, 0, time.time_ns())


def link(who, root, name):
    return "mrc.link", messages.Link(who, root + 1, root, name, time.time_ns())


def unlink(who, root, name):
    return "mrc.unlink", messages.Unlink(who, root, name, time.time_ns(), False)


def rename_from(who, root, name):
    return "mrc.rename", messages.Rename(who, root, name, root, b"new", 0, time.time_ns())


def rename_to(who, root, name):
    return "mrc.rename", messages.Rename(who, root, b"f", root, name, 0, time.time_ns())


def lock(who, root, start, end):
    return "mrc.lock", messages.SetLock(who, messages.LockRow(root + 1, "p", 7, start, end, write=True, pid=1))


NAMES = (b"../../etc/passwd", b"a/b", b"/", b"..", b".", b"", b"f\0")
HOSTILE = [
    *((make, name) for make in (create, link, unlink, rename_from, rename_to) for name in NAMES),
    *((lookup, name) for name in NAMES if name != b".."),  # a directory's parent may be looked up
    (lock, -1, 5), (lock, 6, 5), (lock, 0, FILE_BYTES_MAX + 1),
    (lambda who, _root: ("mrc.getattr", messages.GetAttr(who, "no number")),), (lambda _who, _root: ("mrc.create", messages.Status(None)),),
    (lambda _who, _root: ("mrc.renew", messages.Renew("f" * 32)),),
]  # fmt: skip


@pytest.mark.guard
def test_hostile_names_and_ranges_are_refused_and_audited(tmp_path, monkeypatch):
    monkeypatch.setattr(audit_log, "REFUSAL_AGAIN_S", 0.0)  # also the same refusal again

    async def work(grid):
        a, root = await world(grid)
        await a.create(root, "f")
        for make, *sent in HOSTILE:
            before = grid.audited().count("\n")
            method, message = make(a.who, root, *sent)
            with pytest.raises(FsError) as caught:
                await a.call(method, message)
            assert caught.value.errno == errno.EINVAL, (method, sent)
            (line,) = grid.audited().splitlines()[before:]
            record = json.loads(line)
            assert (record["what"], record["allowed"]) == (method, False), sent
        listed = await a.call("mrc.readdir", messages.ReadDir(a.who, root, 0, 10, attrs=False), messages.Listing)
        assert [row.name for row in listed.entries] == [b"f"]

    run(tmp_path, work)


# -- volumes, quotas, events ---------------------------------------------------------------------------------------------------


def test_a_home_is_made_once_on_demand(tmp_path):
    async def work(grid):
        a = await grid.client(b"local:alice")
        first = await a.mkvol("", "home")
        assert (first.name, first.owner, first.kind) == ("home-alice", "alice", "home")
        assert await a.mkvol("whatever", "home") == first
        root = await a.getattr(make_ino(first.id, 1))
        assert root.attr.mode & 0o777 == 0o755
        assert grid.directory.state.volumes["home-alice"] == first
        with pytest.raises(RemoteError, match="no name for a volume"):
            await a.mkvol("home-bob")
        with pytest.raises(RemoteError, match="no name for a volume"):
            await a.mkvol("../x")
        for word in ("home", "none"):
            with pytest.raises(RemoteError, match="another meaning"):
                await a.mkvol(word)

    run(tmp_path, work)


@pytest.mark.guard
def test_the_rules_of_the_vo_say_who_makes_volumes_and_everybody_has_a_home(tmp_path):
    rules = '@id("staff") @why("ask bob") forbid (principal, action == Action::"mkvol", resource) unless { principal in Group::"staff" };'

    async def work(grid):
        write_atomically(tmp_path / "dir" / "groups.json", json.dumps({"bob": ["staff"]}).encode())
        grid.directory.look()
        grid.directory.state = msgspec.structs.replace(grid.directory.state, rules=rules)
        grid.directory.look = lambda: None  # a folder has no rules
        a, b = await grid.client(b"local:alice"), await grid.client(b"local:bob")
        with pytest.raises(RemoteError, match="the VO refuses mkvol on n1: staff: ask bob"):
            await a.mkvol("v")
        assert "the VO refuses mkvol" in grid.audited()
        assert (await b.mkvol("v")).owner == "bob"
        assert (await a.mkvol("", "home")).owner == "alice"

    run(tmp_path, work)


def test_a_home_that_another_server_made_first_stays_the_only_one(tmp_path):
    async def work(grid):
        a = await grid.client(b"local:alice")
        theirs = VolumeRecord(name="home-alice", id=77, mrc="n2", owner="alice", kind="home")
        grid.directory.look = lambda: None  # this server has not heard of it yet
        (tmp_path / "dir" / "volume.home-alice.json").write_bytes(msgspec.json.encode(theirs))
        await refused(errno.EEXIST, a.mkvol("", "home"))
        assert not grid.server.core.volumes
        del grid.directory.look
        grid.directory.look()
        assert await a.mkvol("", "home") == theirs

    run(tmp_path, work)


@pytest.mark.parametrize("place", ["n9", "n1"], ids=["with its node", "with this server's disk"])
def test_a_volume_that_was_lost_can_be_given_up_by_its_owner_and_made_anew(tmp_path, place):
    async def work(grid):
        lost = VolumeRecord(name="v", id=77, mrc=place, owner="alice")
        await grid.directory.put(lost)
        a, b = await grid.client(b"local:alice"), await grid.client(b"local:bob")
        for method, message in (("mrc.volstat", messages.VolumeStat(a.who, "v")), ("mrc.rmvol", messages.RemoveVolume(a.who, "v"))):
            with pytest.raises(RemoteError, match=f"kept on {place}"):
                await a.call(method, message)
        with pytest.raises(RemoteError, match="bob does not own v"):
            await b.call("mrc.rmvol", messages.RemoveVolume(b.who, "v", force=True))
        assert grid.directory.state.volumes["v"] == lost
        await a.call("mrc.rmvol", messages.RemoveVolume(a.who, "v", force=True))
        assert (await b.mkvol("v")).owner == "bob"

    run(tmp_path, work)


def test_a_volume_of_another_server_is_not_given_up(tmp_path):
    async def work(grid):
        theirs = VolumeRecord(name="v", id=77, mrc="n2", owner="alice")
        await grid.directory.put(theirs)
        await grid.directory.put(MrcRecord(node="n2", address="", keys=()))
        a = await grid.client(b"local:alice")
        with pytest.raises(FsError, match="has no volume"):
            await a.call("mrc.rmvol", messages.RemoveVolume(a.who, "v", force=True))
        assert grid.directory.state.volumes["v"] == theirs

    run(tmp_path, work)


def test_a_removed_volume_is_gone_for_all_and_its_objects_are_deleted(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        ino = (await a.create(root, "f")).entry.attr.ino
        await refused(errno.ENOTEMPTY, a.call("mrc.rmvol", messages.RemoveVolume(a.who, "vol")))
        b = await grid.client(b"local:bob")
        with pytest.raises(RemoteError, match="does not own"):
            await b.call("mrc.rmvol", messages.RemoveVolume(b.who, "vol", force=True))
        nobody = await grid.client(b"")
        with pytest.raises(RemoteError, match="vol is not yours: you act as no user of the VO"):
            await nobody.call("mrc.rmvol", messages.RemoveVolume(nobody.who, "vol", force=True))
        assert "does not own volume vol" in grid.audited()
        await a.call("mrc.rmvol", messages.RemoveVolume(a.who, "vol", force=True))
        await refused(errno.ESTALE, b.lookup(root, "f"))
        assert grid.directory.state.volumes["vol"].removed
        await until(lambda: grid.osds["n1"].deleted == {ino})
        await until(lambda: not grid.server.core.state.volumes())
        again = await a.mkvol("vol")
        assert again.id != volume_of(root)

    run(tmp_path, work)


def test_a_volume_that_was_removed_after_the_store_was_copied_goes_again(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        ino = (await a.create(root, "f")).entry.attr.ino
        await grid.stop()
        record = grid.directory.state.volumes["vol"]
        await grid.directory.put(msgspec.structs.replace(record, removed=True))
        await grid.start()
        await until(lambda: grid.osds["n1"].deleted == {ino})
        await until(lambda: not grid.server.core.state.volumes())
        assert (await (await grid.client()).mkvol("vol")).id != record.id

    run(tmp_path, work)


@pytest.mark.guard
def test_a_quota_bounds_what_a_capability_lets_write(tmp_path):
    async def work(grid):
        a, root = await world(grid, quota_bytes=1000, quota_files=4)
        verifier = Verifier("demo", lambda mrc: grid.directory.state.mrcs[mrc].keys)
        made = await a.create(root, "f")
        other = await a.create(root, "g")
        first = [verifier.capability(one.entry.capability).quota_bytes for one in (made, other)]
        assert first == [3, 3], "a little for a start"
        ino, more = made.entry.attr.ino, other.entry.attr.ino
        assert 990 <= verifier.capability((await a.acquire(ino, end=990)).capability).quota_bytes <= 997, "the other's stays"
        a.last_words[ino] = messages.Update(ino, made.entry.epoch, size=300)
        asked = await a.acquire(more, end=650)
        assert 650 <= verifier.capability(asked.capability).quota_bytes <= 700, "what the first did not use was called back"
        assert (await a.getattr(ino)).attr.size == 300
        await a.call("mrc.update", messages.Update(more, other.entry.epoch, size=0, done=True))
        await a.create(root, "h")
        await refused(errno.EDQUOT, a.create(root, "i"))
        quotas = await a.call("mrc.volstat", messages.VolumeStat(a.who, "vol"), messages.Quotas)
        assert quotas.rows[0] == messages.QuotaRow("", 300, 4, 1000, 4)
        assert quotas.rows[1] == messages.QuotaRow("alice", 300, 4, 0, 0)
        with pytest.raises(RemoteError, match="the VO has no member 'alise'"):
            await a.call("mrc.setquota", messages.SetQuota(a.who, "vol", "alise", 5000, 0))
        await a.call("mrc.setquota", messages.SetQuota(a.who, "vol", "", 5000, 0))
        assert grid.directory.state.volumes["vol"].policy.quota_bytes == 5000
        stat = await a.call("mrc.statfs", messages.StatFs(a.who, root), messages.StatFsAnswer)
        assert (stat.bytes_total, stat.bytes_free) == (5000, 4700)

    run(tmp_path, work)


def test_who_has_a_quota_of_their_own_is_told_its_size_and_what_is_left_of_it(tmp_path):
    async def work(grid):
        a, root = await world(grid, quota_bytes=5000)
        b = await grid.client(b"local:bob")
        await a.call("mrc.setquota", messages.SetQuota(a.who, "vol", "bob", 2000, 10))

        async def told(client):
            stat = await client.call("mrc.statfs", messages.StatFs(client.who, root), messages.StatFsAnswer)
            return stat.bytes_total, stat.bytes_free, stat.files_total, stat.files_free

        assert await told(b) == (2000, 2000, 10, 10)
        made = await a.create(root, "f")
        await a.call("mrc.update", messages.Update(made.entry.attr.ino, made.entry.epoch, size=4000))
        assert await told(b) == (5000, 1000, 10, 10), "the volume's leaves less now"
        assert (await told(a))[:2] == (5000, 1000)
        untold = {made.entry.attr.uid: 300}
        stat = await b.call("mrc.statfs", messages.StatFs(b.who, root, untold), messages.StatFsAnswer)
        assert stat.bytes_free == 700, "what a client has not told yet is no longer free"
        quotas = await a.call("mrc.volstat", messages.VolumeStat(a.who, "vol", untold), messages.Quotas)
        assert [(row.user, row.bytes_used) for row in quotas.rows] == [("", 4300), ("alice", 4300), ("bob", 0)]

    run(tmp_path, work)


async def silence(grid, osd):
    """Have a server that knows an OSD as one that was not heard of for long, and does not answer."""
    await grid.stop()
    await grid.beat(osd, free_bytes=1 << 40, beat_at=int(time.time()) - 1000, socket=str(grid.folder / "nobody.sock"))
    await grid.start()


def test_without_room_on_osds_no_file_is_made(tmp_path):
    async def work(grid):
        await silence(grid, "n1")
        a, root = await world(grid)
        assert (await a.create(root, "f")).entry.layout.replicas[0].osds == ("n2",)
        await grid.beat("n2", free_bytes=0)
        await refused(errno.ETIMEDOUT, a.create(root, "g"))  # clients wait for n1
        await grid.beat("n1", free_bytes=1 << 40, state="away")
        await refused(errno.ETIMEDOUT, a.create(root, "g"))
        await grid.beat("n1", free_bytes=0)
        await refused(errno.ENOSPC, a.create(root, "g"))
        assert (await a.create(root, "d", DIR | 0o755)).entry.attr.is_dir

    run(tmp_path, work)


def test_the_room_on_an_osd_that_is_away_is_not_told_as_free(tmp_path):
    async def work(grid):
        await silence(grid, "n2")
        a, root = await world(grid)
        stat = await a.call("mrc.statfs", messages.StatFs(a.who, root), messages.StatFsAnswer)
        assert stat.bytes_free == 1 << 40

    run(tmp_path, work)


def test_changes_of_a_volume_are_followed_and_resumed(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        follow = a.peer.open("mrc.events", {"m": messages.Follow(a.who, "vol")})
        await asyncio.sleep(0.05)
        made = await a.create(root, "f")
        first = msg(await follow.receive())
        assert [(row.kind, row.ino, row.dir, row.name) for row in first.rows] == [("create", made.entry.attr.ino, root, b"f")]
        follow.close()
        await a.call("mrc.rename", messages.Rename(a.who, root, b"f", root, b"g", 0, time.time_ns()))
        await a.unlink(root, "g")
        again = a.peer.open("mrc.events", {"m": messages.Follow(a.who, "vol", first.rows[-1].number)})
        assert [row.kind for row in msg(await again.receive()).rows] == ["rename-from", "rename-to", "unlink"]
        await grid.stop()
        await grid.start()
        b = await grid.client()
        after = b.peer.open("mrc.events", {"m": messages.Follow(b.who, "vol", first.rows[-1].number)})
        told = msg(await after.receive())
        assert (told.lost, told.rows) == (True, ())
        eve = await grid.client(b"local:eve")
        with pytest.raises(RemoteError, match="does not own"):
            await eve.call("mrc.events", messages.Follow(eve.who, "vol"))

    def msg(frame):

        return calls.answer_of(frame.body, messages.Changes)

    run(tmp_path, work)


def test_who_follows_a_volume_hears_its_end(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        await a.create(root, "f")
        follow = a.peer.open("mrc.events", {"m": messages.Follow(a.who, "vol", 0)})
        events = follow.events()
        assert await anext(events)  # it is being followed
        await a.call("mrc.rmvol", messages.RemoveVolume(a.who, "vol", force=True))
        async with asyncio.timeout(30):
            assert [event async for event in events] == []

    run(tmp_path, work)


# -- refusals ------------------------------------------------------------------------------------------------------------------


def audits(grid):
    return [json.loads(line)["what"] for line in grid.audited().splitlines()]


@pytest.mark.guard
def test_a_forged_ticket_is_refused_and_audited(tmp_path):
    def verify(ticket, node):
        if ticket != b"alice's":
            raise TicketRefused("the ticket was changed after it was signed")
        return Holder("alice", "demo", frozenset({"member"}), int(time.time()) + 60, "ab")

    async def work(grid):
        await grid.stop()
        await grid.start(verify=verify)
        good = await grid.client(b"alice's")
        volume = await good.mkvol("vol")
        bad = Client(await rpc.connect_unix(tmp_path / "mrc.sock"))
        grid._clients.append(bad)
        with pytest.raises(FsError, match="changed after"):
            await bad.act(b"forged")
        with pytest.raises(FsError):
            await bad.act(b"local:alice")
        assert audits(grid) == ["mrc.act"], "the same refusal again within a minute is not written again"
        nobody = await bad.act(b"")
        assert nobody.uid == 65534
        with pytest.raises(RemoteError, match="does not own the volume"):
            await bad.act(b"", root_of=volume.id)
        with pytest.raises(RemoteError, match="only a member of the VO"):
            await bad.mkvol("theirs")
        assert (await good.act(b"alice's", root_of=volume.id)).uid > 0

    run(tmp_path, work)


@pytest.mark.guard
def test_root_of_a_volume_is_nobody_in_another(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        other = make_ino((await a.mkvol("other")).id, 1)
        made = await a.create(root, "f", FILE | 0o600)
        bob = await grid.client(b"local:bob")
        with pytest.raises(RemoteError, match="does not own the volume"):
            await bob.act(b"local:bob", root_of=volume_of(root))
        acting = await a.act(b"", root_of=volume_of(root))
        a.who = messages.Who(acting.actor, 0, 0)
        assert (await a.create(root, "dev", 0o020600, rdev=259)).entry.attr.rdev == 259
        a.who = messages.Who(acting.actor, 1234, 1234)
        await refused(errno.EACCES, a.acquire(made.entry.attr.ino, 1, "r"))
        a.who = messages.Who(acting.actor, 0, 0)
        await refused(errno.EACCES, a.create(other, "f"))
        assert "mrc.root" in audits(grid)

    run(tmp_path, work)


@pytest.mark.guard
def test_a_session_belongs_to_its_connection_and_actors_to_theirs(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        b = Client(await rpc.connect_unix(tmp_path / "mrc.sock"))
        grid._clients.append(b)
        with pytest.raises(RemoteError, match="no session"):
            await b.call("mrc.lookup", messages.Lookup(a.who, root, b"f"))
        await b.open()
        b.who = messages.Who(a.who.actor + 100)
        await refused(errno.EACCES, b.lookup(root, "f"))
        with pytest.raises(FsError):
            await b.call("mrc.renew", messages.Renew(a.id))
        with pytest.raises(FsError):
            await b.call("mrc.lookup", messages.Names((1,)))

    run(tmp_path, work)


def test_a_second_connection_takes_the_session_over(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        other = await grid.again(a)
        await asyncio.sleep(0.05)
        with pytest.raises(RemoteError, match="no session"):
            await a.lookup(root, "f")
        assert (await other.lookup(root, "f")).missing is not None

    run(tmp_path, work)


def test_what_waits_on_a_sessions_former_connection_is_not_done_when_another_has_taken_over(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        await a.create(root, "f")
        b = await grid.client(b"local:alice")
        b.stubborn = True
        await b.lookup(root, "f")
        removing = asyncio.create_task(a.unlink(root, "f"))
        while not b.recalls:
            await asyncio.sleep(0)
        other = await grid.again(a)
        assert (await other.lookup(root, "f")).entry is not None
        await b.give(b.recalls[0])
        assert (await other.lookup(root, "f")).entry is not None
        removing.cancel()

    run(tmp_path, work)


def test_only_one_process_has_the_folder(tmp_path):
    async def work(grid):
        from xtreemos.xtreemfs.mrc.errors import FolderInUse
        from xtreemos.xtreemfs.mrc.server import Options, Server

        with pytest.raises(FolderInUse):
            Server(Options(tmp_path / "mrc", tmp_path / "other.sock"), grid.directory)

    run(tmp_path, work)


def test_the_status_tells_what_an_operator_wants_to_know(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        await a.create(root, "f")
        status = await a.call("mrc.status", messages.Status(a.who))
        assert status["seq"] == status["durable"] > 3
        assert (status["volumes"], status["connected"], status["leases"] >= 1) == (1, 1, True)

    run(tmp_path, work)


def in_groups(grid, **groups):
    """Say who is in which group, as the registry does."""
    write_atomically(grid.folder / "dir" / "groups.json", msgspec.json.encode(groups))
    grid.directory.look()


@pytest.mark.guard
def test_groups_are_what_the_registry_says_at_each_request(tmp_path):
    async def work(grid):
        in_groups(grid, alice=["students"], bob=["students"])
        a, b, e = [await grid.client(b"local:" + name) for name in (b"alice", b"bob", b"eve")]
        record = await a.call("mrc.mkvol", messages.MakeVolume(a.who, "class", "shared", 0o2770, {}, "students"), VolumeRecord)
        root = make_ino(record.id, 1)
        made = await b.create(root, "f", FILE | 0o666)
        ino = made.entry.attr.ino
        students, own, nothing = await a.call(
            "mrc.numbers", messages.Numbers((("g", "students"), ("g", "bob"), ("g", "nosuch"))), tuple[int, ...]
        )
        assert (made.entry.attr.gid, made.entry.attr.mode & 0o777, nothing, own) == (students, 0o660, -1, -1)
        assert [row.name for row in await a.call("mrc.names", messages.Names((students,)), list[Principal])] == ["students"]
        await refused(errno.EACCES, e.lookup(root, "f"))
        await refused(errno.EACCES, e.acquire(ino, 1, "r"))
        mine = await e.create(make_ino((await e.mkvol("own")).id, 1), "mine")
        await refused(
            errno.EPERM, e.call("mrc.setattr", messages.SetAttr(e.who, mine.entry.attr.ino, time.time_ns(), gid=students))
        )
        await b.acquire(ino, 2, "rw")
        in_groups(grid, alice=["students"], eve=["students"])
        await refused(errno.EACCES, b.lookup(root, "f"))
        await refused(errno.EACCES, b.create(root, "g"))
        assert (await e.lookup(root, "f")).entry is not None, "who came in acts on the same actor"
        await e.call("mrc.setattr", messages.SetAttr(e.who, mine.entry.attr.ino, time.time_ns(), gid=students))

    run(tmp_path, work)


# -- changes that are sent again ----------------------------------------------------------------------------------------------


def changes(who, root, ino):
    """(method, message, answer) of every kind of change, each of which would fail if it were done a second time."""
    now = time.time_ns()
    return [
        ("mrc.create", messages.Create(who, root, b"new", FILE | 0o644, 0, now), messages.Made),
        ("mrc.create", messages.Create(who, root, b"dir", DIR | 0o755, 0, now), messages.Made),
        ("mrc.link", messages.Link(who, ino, root, b"other", now), messages.Made),
        ("mrc.rename", messages.Rename(who, root, b"other", root, b"moved", 1, now), messages.Renamed),
        ("mrc.rename", messages.Rename(who, root, b"new", root, b"moved", 2, now), messages.Renamed),
        ("mrc.unlink", messages.Unlink(who, root, b"moved", now), messages.Gone),
        ("mrc.unlink", messages.Unlink(who, root, b"dir", now, True), messages.Gone),
        ("mrc.setattr", messages.SetAttr(who, ino, now, mode=0o600), messages.Grant),
        ("mrc.setxattr", messages.SetXattr(who, ino, b"user.x", b"1", 1, now), messages.Grant),
        ("mrc.removexattr", messages.RemoveXattr(who, ino, b"user.x", now), messages.Grant),
    ]


def told(answer):
    """The attributes in an answer, without what is held: that may be another thing when it is given again."""
    entry = getattr(answer, "entry", None)
    parts = (
        [entry.attr, answer.dir_attr]
        if entry is not None
        else [getattr(answer, name, None) for name in ("attr", "dir_attr", "replaced")]
    )
    return [attr for attr in parts if attr is not None]


@pytest.mark.integrity
@pytest.mark.parametrize("restarts", [False, True], ids=["the connection breaks", "the server is killed"])
def test_a_change_that_is_sent_again_is_answered_again_and_done_once(tmp_path, restarts):
    async def work(grid):
        a, root = await world(grid)
        ino = (await a.create(root, "f")).entry.attr.ino
        count = len(changes(a.who, root, ino))
        for number in range(1, count + 1):
            life = a.welcome.life
            assert life
            method, message, kind = changes(a.who, root, ino)[number - 1]
            first = await a.call(method, message, kind, messages.Once(life, number, number))
            seq = grid.server.store.seq
            a.cut()
            if restarts:
                await grid.kill()
                await grid.start()
                assert grid.server.store.seq >= seq, "an answer was told that was not on the disk"
            a = await grid.again(a)
            method, message, kind = changes(a.who, root, ino)[number - 1]
            again = await a.call(method, message, kind, messages.Once(a.welcome.life, number, number))
            assert a.welcome.life == life
            assert told(again) == told(first)
            twice = await asyncio.gather(
                *(a.call(method, message, kind, messages.Once(life, number, number)) for _time in range(3))
            )
            assert [told(answer) for answer in twice] == [told(first)] * 3
            found = getattr(again, "entry", again)
            assert not getattr(found, "cache", False) or not getattr(found, "level", 0), "an old answer is not kept"
        listing = await a.call("mrc.readdir", messages.ReadDir(a.who, root, 0, 100), messages.Listing)
        assert sorted(row.name for row in listing.entries) == [b"f", b"new"]
        assert len(list(grid.server.core.state.kv.scan(b"a", b"b", 100))) == 1, "what was heard is not kept"

    run(tmp_path, work)


@pytest.mark.guard
def test_only_members_and_administrators_make_a_groups_volume(tmp_path):
    async def work(grid):
        (grid.folder / "dir" / "members.json").write_text('{"root": ["admin"], "alice": ["member"]}')
        in_groups(grid, bob=["students"])

        def make(client, name, kind="shared", group="students"):
            return client.call("mrc.mkvol", messages.MakeVolume(client.who, name, kind, 0o2770, {}, group), VolumeRecord)

        a, b, r = [await grid.client(b"local:" + name) for name in (b"alice", b"bob", b"root")]
        for client, more in ((a, {}), (a, {"group": "nosuch"}), (b, {"kind": "home"})):
            with pytest.raises(RemoteError):
                await make(client, "no", **more)
        assert "alice is not in group students" in grid.audited()
        assert (await make(b, "one")).owner == "bob"
        assert (await make(r, "two")).owner == "root"

    run(tmp_path, work)


def test_a_change_of_an_ended_session_is_refused_and_not_done(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        once = messages.Once(a.welcome.life, 1, 1)
        await a.call("mrc.create", messages.Create(a.who, root, b"one", FILE | 0o644, 0, 5), messages.Made, once)
        await a.unlink(root, "one")
        await a.call("mrc.bye", messages.Bye(a.id))
        a = await grid.again(a)
        assert a.welcome.life > once.life
        for straggler in (once, messages.Once(once.life, 2, 1)):
            with pytest.raises(RemoteError) as caught:
                await a.call("mrc.create", messages.Create(a.who, root, b"one", FILE | 0o644, 0, 5), messages.Made, straggler)
            assert (caught.value.code, errno_of(caught.value)) == ("fs-change-unknown", errno.EIO)
        assert (await a.lookup(root, "one")).entry is None
        await a.call(
            "mrc.create", messages.Create(a.who, root, b"b", DIR | 0o755, 0, 5), messages.Made, messages.Once(a.welcome.life, 5, 4)
        )
        with pytest.raises(RemoteError):
            await a.call(
                "mrc.create",
                messages.Create(a.who, root, b"c", DIR | 0o755, 0, 5),
                messages.Made,
                messages.Once(a.welcome.life, 3, 3),
            )
        far = messages.Once(a.welcome.life, 5 + replies.CHANGES_MAX, 5)
        with pytest.raises(FsError, match="under way"):
            await a.call("mrc.create", messages.Create(a.who, root, b"c", DIR | 0o755, 0, 5), messages.Made, far)
        await a.call("mrc.bye", messages.Bye(a.id))
        assert not grid.server.core.state.kv.scan(b"a", b"c", 10), "nothing is kept of a session that is over"

    run(tmp_path, work)


def test_a_file_without_a_name_lives_until_its_lost_answer_is_asked_for_again(tmp_path):
    async def work(grid):
        a, root = await world(grid)
        once = messages.Once(a.welcome.life, 1, 1)
        message = messages.Create(a.who, root, b"", FILE | 0o600, 0, 5, anonymous=True)
        made = await a.call("mrc.create", message, messages.Made, once)
        a.cut()
        await grid.kill()
        await grid.start()
        a = await grid.again(a)
        message = messages.Create(a.who, root, b"", FILE | 0o600, 0, 5, anonymous=True)
        again = await a.call("mrc.create", message, messages.Made, once)
        ino = again.entry.attr.ino
        assert ino == made.entry.attr.ino
        await until(lambda: not grid.server.leasing.table.in_grace)
        grid.server.worker._free_unused()
        assert (await a.acquire(ino, mode="")).level == 2
        await a.call("mrc.link", messages.Link(a.who, ino, root, b"named", 5), messages.Made)
        assert (await a.lookup(root, "named")).entry.attr.ino == ino

    run(tmp_path, work)


@pytest.mark.integrity
@pytest.mark.parametrize("held", [False, True], ids=["closed", "held"])
def test_a_file_whose_record_was_damaged_is_as_long_as_its_columns_again(tmp_path, held):
    async def work(grid):
        a, root = await world(grid)
        made = await a.create(root, "f")
        ino = made.entry.attr.ino
        if not held:
            await a.call("mrc.bye", messages.Bye(a.id))
            await until(lambda: not grid.server.core.state.writers())
        await grid.stop()
        store = open_store(grid.folder / "mrc")
        store.kv.put(schema.inode_key(ino), b"damaged")
        store.close()
        assert __main__.main([str(grid.folder / "mrc"), "--repair"]) == 0
        grid.osds["n1"].lengths[ino, 0] = 4242
        await grid.start()
        if held:
            a = await grid.again(a, held=(messages.Held(ino, 2, made.entry.epoch, False),))
        b = await grid.client()
        assert (await b.lookup(root, "f")).entry.attr.ino == ino
        assert (await b.getattr(ino)).attr.size == 4242
        assert (await b.acquire(ino)).capability

    run(tmp_path, work)


def test_who_was_cut_off_until_its_session_expired_is_not_believed_what_others_had_though_the_server_starts_anew(tmp_path, monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(mrc_leases, "now_s", lambda: now[0])

    async def work(grid):
        a, root = await world(grid)
        ino = (await a.create(root, "f")).entry.attr.ino
        await a.call("mrc.release", messages.Release(ino, 1))
        row = messages.LockRow(ino, "p", 1, 0, 9, True, 7)
        assert await a.call("mrc.lock", messages.SetLock(a.who, row, False))
        a.cut()
        now[0] += lease_model.LEASE_S + 1
        b = await grid.client()  # a client whose session had expired too would have to let the holder reconnect first
        grid.server.leasing.tick()
        assert await b.call("mrc.lock", messages.SetLock(b.who, row, False))
        await b.call("mrc.unlock", messages.Unlock(b.who, ino, "p", 1))
        await grid.stop()
        await grid.start()
        a = await grid.again(a, held=(messages.Held(ino, 1, 0, False),), locks=(row,))
        assert (a.welcome.lost, a.welcome.lost_locks) == ((ino,), (row,))

    run(tmp_path, work)
