"""Calls of the OSD's store that overtake each other, end half-way or are given up: healthy bytes stay healthy, and what is marked clean is on the disk."""

from __future__ import annotations

import asyncio
import errno
import threading

import pytest

from kits.osdstore import DATA, FREE, KEY, run
from xtreemos.xtreemfs.auth.capability import Fence
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import SUM_BYTES
from xtreemos.xtreemfs.osd.column import HEADER_BYTES, STEP_BYTES
from xtreemos.xtreemfs.osd.maintenance import Scrub
from xtreemos.xtreemfs.osd.model import Key, data_name
from xtreemos.xtreemfs.osd.passthrough import PassthroughDescriptors

ALL = 1 << 20


class Gate:
    """Where a thread stops until the test lets it go on."""

    def __init__(self):
        self._reached, self._open = threading.Event(), threading.Event()

    def __call__(self):
        self._reached.set()
        assert self._open.wait(10)

    async def reached(self):
        assert await asyncio.to_thread(self._reached.wait, 10)

    def open(self):
        self._open.set()


def failing(number):
    def fail(*_args):
        raise OSError(number, "as the test wants it")

    return fail


async def column_of(kit, key=KEY):
    async with kit.store.entry(key) as entry:
        return entry.column


async def change(kit, work):
    return await kit.store.change(KEY, work, raised=Fence(1, 1), check=FREE)


@pytest.mark.parametrize("ask", ["stat", "sync"])
def test_who_asks_for_the_length_beside_a_change_does_not_put_an_old_one_back(ask):
    async def use(kit):
        await kit.write(0, DATA)
        gate, ended = Gate(), threading.Event()
        changing = asyncio.create_task(change(kit, lambda column: (gate(), column.truncate(SUM_BYTES + 5), ended.set())))
        await gate.reached()
        data = (await column_of(kit)).data
        size = data.size

        def overtaken():
            """The kernel has answered, and the change is over before the answer has come to who asked."""
            found = size()
            if threading.current_thread() is threading.main_thread():
                gate.open()
                assert ended.wait(10)
            return found

        data.size = overtaken
        await getattr(kit.store, ask)(KEY, FREE)
        await changing
        data.size = size
        await kit.write(SUM_BYTES + 5, DATA[:100])
        assert await kit.read(0, ALL) == DATA[: SUM_BYTES + 5] + DATA[:100]

    run(use)


@pytest.mark.parametrize("how", ["truncate", "zero range"])
def test_a_length_that_the_disk_refuses_leaves_the_file_as_it_was(how):
    async def use(kit):
        await kit.write(0, b"hello")
        (await column_of(kit)).data.truncate = failing(errno.EFBIG)
        with pytest.raises(FsError) as caught:
            await change(kit, lambda column: column.truncate(20 << 40) if how == "truncate" else column.allocate(0, 20 << 40, "z"))
        assert caught.value.errno == errno.EFBIG
        assert await kit.read(0, ALL) == b"hello"

    run(use)


@pytest.mark.log_warnings("a disk of this OSD failed")
def test_a_column_whose_sums_could_not_be_made_anew_is_not_trusted_when_it_is_opened_again():
    async def use(kit):
        await kit.write(0, DATA)
        sums = (await column_of(kit)).sums
        pwrite = sums.pwrite
        sums.pwrite = lambda data, at: (pwrite if at < HEADER_BYTES else failing(errno.EIO))(data, at)
        with pytest.raises(FsError):
            await kit.write(0, DATA[::-1])
        sums.pwrite = pwrite
        kit.store.close_unused(KEY)
        await kit.clean()
        assert await kit.read(0, ALL) == DATA[::-1]

    run(use)


def test_a_file_that_was_cut_although_its_sums_were_not_can_grow_again():
    async def use(kit):
        await kit.write(0, DATA)
        sums = (await column_of(kit)).sums
        truncate = sums.truncate

        def once(_length):
            sums.truncate = truncate
            raise OSError(errno.ENOSPC, "no room")

        sums.truncate = once
        with pytest.raises(FsError):
            await change(kit, lambda column: column.truncate(10))
        await change(kit, lambda column: column.truncate(len(DATA)))
        assert await kit.read(0, ALL) == DATA[:10].ljust(len(DATA), b"\0")

    run(use)


def test_a_late_sync_does_not_count_for_changes_that_came_after_it():
    async def use(kit):
        for _time in range(5):
            await kit.write(0, DATA)
        gate, sync = Gate(), kit.shelf.sync
        kit.shelf.sync = lambda *args: (sync(*args), gate())
        late = asyncio.create_task(kit.store.sync(KEY, FREE))
        await gate.reached()
        await kit.clean()
        await kit.write(0, DATA[::-1])
        gate.open()
        await late
        await kit.store.settle(kit.shelf, quiet_s=-1)
        assert not kit.shelf.marks.mark(KEY).clean, "a clean mark over bytes that are not on the disk"

    run(use)


@pytest.mark.log_warnings("a disk of this OSD failed")
def test_a_sync_beside_one_that_fails_is_not_answered_as_if_nothing_were_lost():
    async def use(kit):
        await kit.write(0, DATA)
        gate, data = Gate(), (await column_of(kit)).data
        sync = data.sync

        def told_once():
            data.sync = sync
            gate()
            raise OSError(errno.EIO, "lost")

        data.sync = told_once
        first = asyncio.create_task(kit.store.sync(KEY, FREE))
        await gate.reached()
        second = asyncio.create_task(kit.store.sync(KEY, FREE))
        await asyncio.wait([second], timeout=0.05)
        assert not second.done()
        gate.open()
        await second
        assert kit.store.boot.name != "b1"
        assert isinstance((await asyncio.gather(first, return_exceptions=True))[0], FsError)

    run(use)


def test_a_column_that_nobody_waits_for_any_more_is_closed():
    """Left open it would look as if somebody had it for writing, and never be trusted again."""

    async def use(kit):
        await kit.write(0, DATA)
        kit.begin()  # the process was killed
        reading = asyncio.create_task(kit.read(0, 10))
        await asyncio.sleep(0)
        reading.cancel()  # the client's connection has ended
        with pytest.raises(asyncio.CancelledError):
            await reading
        assert kit.disk.open_files == 0

    run(use)


@pytest.mark.parametrize("epoch", [5, 6])
def test_a_fence_that_was_told_durable_holds_though_who_asked_first_is_gone(epoch):
    async def use(kit):
        await kit.write(0, DATA)
        gate, commit = Gate(), kit.table.commit
        kit.table.commit = lambda rows: (gate(), commit(rows))
        first = asyncio.create_task(kit.store.put_fence(KEY.ino, 5, ()))
        await gate.reached()
        second = asyncio.create_task(kit.store.put_fence(KEY.ino, epoch, ()))
        await asyncio.wait([second], timeout=0.05)
        assert not second.done(), "it is not durable yet"
        first.cancel()
        await asyncio.wait([first])
        kit.store.fence(KEY.ino)  # as anybody's read or write
        gate.open()
        await second
        assert (kit.store.fence(KEY.ino).epoch, kit.shelf.marks.fence(KEY.ino).epoch) == (epoch, epoch)

    run(use)


def test_no_clean_mark_is_written_behind_a_deletion():
    async def use(kit):
        await kit.write(0, DATA)
        await kit.store.sync_all(kit.shelf, older_s=-1)
        gate, remove = Gate(), kit.shelf.remove
        kit.shelf.remove = lambda inos: (gate(), remove(inos))[1]
        deleting = asyncio.create_task(kit.store.delete([KEY.ino]))
        await gate.reached()
        await kit.store.settle(kit.shelf, quiet_s=-1)
        gate.open()
        await deleting
        assert kit.shelf.marks.mark(KEY) is None

    run(use)


def test_a_recovery_whose_caller_has_gone_counts():
    async def use(kit):
        await kit.write(0, DATA)
        kit.begin()
        lending, gate, recover = PassthroughDescriptors(kit.store), Gate(), kit.shelf.recover
        kit.shelf.recover = lambda *args: (gate(), recover(*args))[1]

        async def take_back():
            async with kit.store.entry(KEY) as entry:
                kit.shelf.ledger.lend(KEY, lent=True)
                await lending.take_back(entry)

        taking = asyncio.create_task(take_back())
        await gate.reached()
        taking.cancel()
        gate.open()
        await asyncio.wait([taking])
        await kit.clean()
        assert kit.shelf.marks.mark(KEY).clean

    run(use)


def test_a_scrub_says_nothing_of_a_file_that_is_lent_meanwhile():
    async def use(kit):
        await kit.write(0, bytes(range(256)) * (3 * STEP_BYTES // 256))
        await kit.clean()

        def lend():
            """Between two pieces: `PassthroughDescriptors.lend` for writing, and a store into a mapping."""
            kit.store.opened(KEY).trusted = False
            kit.disk.names[data_name(KEY)].now[2 * STEP_BYTES + 7] ^= 1
            return True

        scrub = Scrub(kit.store, PassthroughDescriptors(kit.store), idle=lend, bytes_s=1 << 40)
        await scrub.run(lambda *_counts: None)
        assert (scrub.damaged, kit.store.damage.blocks) == ([], 0)

    run(use)


@pytest.mark.log_warnings("is damaged|a disk of this OSD failed")
def test_a_scrub_goes_on_after_a_sector_that_fails_at_the_second_look():
    async def use(kit):
        for key in (KEY, Key(KEY.ino + 1, 0)):
            await kit.write(0, DATA, key)
        await kit.clean()
        kit.disk.names[data_name(KEY)].now[5] ^= 1
        async with kit.store.entry(KEY) as entry:
            entry.column.check = failing(errno.EIO)
            scrub = Scrub(kit.store, PassthroughDescriptors(kit.store))
            await scrub.run(lambda *_counts: None)
        assert (scrub.files, [row.ino for row in scrub.damaged]) == (2, [KEY.ino])

    run(use)


def test_a_scrub_says_nothing_of_a_column_that_was_made_and_never_written(monkeypatch):
    async def use(kit):
        with monkeypatch.context() as full:
            full.setattr(kit.store, "begin_change", failing(errno.ENOSPC))
            with pytest.raises(FsError):
                await kit.write(0, DATA)
        kit.store.close_unused(KEY)
        scrub = Scrub(kit.store, PassthroughDescriptors(kit.store))
        await scrub.run(lambda *_counts: None)
        assert (scrub.files, scrub.mended, scrub.damaged) == (1, [], [])

    run(use)
