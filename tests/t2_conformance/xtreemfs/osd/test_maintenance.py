"""The OSD's housekeeping over disks of which a part cannot be read: it is told, and everything else is kept and served."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import threading

import pytest

from kits.osdstore import DATA, KEY, run
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import SUM_BYTES
from xtreemos.xtreemfs.osd import damage, maintenance, store
from xtreemos.xtreemfs.osd.column import Column
from xtreemos.xtreemfs.osd.maintenance import OsdMaintenance
from xtreemos.xtreemfs.osd.marks import Marks
from xtreemos.xtreemfs.osd.model import PARTS, Key, data_name, part_of, sums_name
from xtreemos.xtreemfs.osd.passthrough import PassthroughDescriptors

OTHER = Key(KEY.ino + 1, 0)
DISK_FAILS = pytest.mark.log_warnings("a disk of this OSD failed|failed: Input/output error|is damaged|cannot be set right")


@pytest.fixture(autouse=True)
def quick_turns(monkeypatch):
    monkeypatch.setattr(maintenance, "TICK_S", 0.01)


def keeper_of(kit):
    return OsdMaintenance(kit.store, PassthroughDescriptors(kit.store), kit.store.monotonic)


async def keep_until(kit, condition):
    """Let a keeper work until `condition()`; fails with what ended the keeper."""
    keeping = asyncio.create_task(keeper_of(kit).run())
    try:
        while not condition():
            assert not keeping.done(), keeping.exception()
            await asyncio.sleep(0.01)
    finally:
        keeping.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await keeping


@DISK_FAILS
@pytest.mark.parametrize("name", [data_name, sums_name])
def test_a_column_that_a_crash_left_and_cannot_be_read_keeps_no_other_from_being_recovered(name):
    async def use(kit):
        for key in (KEY, OTHER):
            await kit.write(0, DATA, key)
        await kit.clean()
        for key in (KEY, OTHER):
            await kit.write(0, b"new", key)
        kit.begin()
        kit.disk.spoil(name(KEY))
        await keep_until(kit, lambda: kit.store.unsure(kit.shelf) == [KEY])
        assert await kit.read(0, 5, OTHER) == b"new" + DATA[3:5]
        assert kit.store.boot.name == "b1"  # nothing that was written is lost by that

    run(use)


@DISK_FAILS
@pytest.mark.parametrize("name", [data_name, sums_name])
def test_a_scrub_goes_on_behind_a_column_that_cannot_be_read(name):
    async def use(kit):
        for key in (KEY, OTHER):
            await kit.write(0, DATA, key)
        await kit.clean()
        kit.begin()
        kit.disk.spoil(name(KEY))
        scrub = await keeper_of(kit).scrub(lambda _done, _total, _damaged: None)
        assert scrub.files == 2
        assert [row[:4] for row in map(tuple_of, scrub.damaged)] == [(*KEY, 0, "damaged")]
        assert list(kit.store.damage.rows) == [KEY]
        kit.disk.spoil(name(KEY), spoiled=False)
        assert (await keeper_of(kit).scrub(lambda _done, _total, _damaged: None)).damaged == []
        assert kit.store.damage.rows == {}

    run(use)


@pytest.mark.log_warnings("is damaged")
def test_much_damage_of_one_file_hides_none_of_others(monkeypatch):
    monkeypatch.setattr(damage, "ROWS_MAX", 2)

    async def use(kit):
        for key in (KEY, OTHER):
            await kit.write(0, DATA, key)
        await kit.clean()
        for key in (KEY, OTHER):
            kit.disk.names[data_name(key)].now[:] = bytes(len(DATA))
        await keeper_of(kit).scrub(lambda _done, _total, _damaged: None)
        for _start in range(2):
            assert {row.ino for row in kit.store.damage.rows.values()} == {KEY.ino, OTHER.ino}
            assert kit.store.damage.blocks == 2 * len(DATA) // SUM_BYTES
            kit.begin()

    run(use)


def tuple_of(row):
    return (row.ino, row.column, row.block, row.kind)


@DISK_FAILS
def test_a_column_that_cannot_be_opened_is_eio_for_its_reader_and_the_osd_failing():
    async def use(kit):
        await kit.write(0, DATA)
        await kit.clean()
        kit.begin()
        kit.disk.spoil(sums_name(KEY))
        with pytest.raises(FsError, match="failed") as caught:
            await kit.read(0, 10)
        assert caught.value.errno == errno.EIO
        assert kit.store.disk_errors.failures == 1
        assert kit.disk.open_files == 0
        kit.disk.spoil(sums_name(KEY), spoiled=False)
        assert await kit.read(0, 9) == DATA[:9]

    run(use)


def test_what_was_stored_in_a_lent_column_is_counted_when_it_is_looked_at():
    async def use(kit):
        await kit.write(0, b"small")
        async with kit.store.entry(KEY) as entry:
            entry.column.trusted = False
            kit.shelf.ledger.lend(KEY, lent=True)
            kit.disk.open(data_name(KEY), create=False).pwrite(DATA, 0)
            assert await PassthroughDescriptors(kit.store).take_back(entry)
        assert kit.store.space.used_bytes > len(DATA)

    run(use)


def test_what_others_store_and_file_systems_take_back_in_an_open_column_is_counted_once():
    async def use(kit):
        await kit.write(0, b"small")
        file = kit.disk.open(data_name(KEY), create=False)
        for change in (lambda: file.pwrite(DATA, 0), lambda: file.truncate(0)):
            change()
            await keep_until(kit, lambda: kit.counted() == kit.taken())
            await kit.write(0, DATA)
            assert kit.counted() == kit.taken()

    run(use)


@pytest.mark.log_warnings("the count of what the files take failed")
def test_a_count_that_fails_changes_nothing_and_is_soon_made_again(monkeypatch):
    monkeypatch.setattr(maintenance, "AGAIN_S", 0.01)

    async def use(kit):
        await kit.write(0, DATA)
        taken, walk, refused = kit.taken(), kit.disk.walk, []

        def refuse(*folder):
            refused.append(folder)
            raise OSError(errno.EMFILE, "Too many open files")

        def is_counted():
            if refused:
                kit.disk.walk = walk
            return kit.counted() == taken

        kit.disk.walk = refuse
        await keep_until(kit, lambda: refused)
        assert kit.counted() == taken
        refused.clear()
        kit.disk.walk = walk  # a start has to list the packs
        kit.begin()
        kit.disk.walk = refuse
        await keep_until(kit, is_counted)

    run(use)


@pytest.mark.parametrize("is_zfs", [False, True])
def test_what_files_take_is_counted_anew_now_and_then(monkeypatch, is_zfs):
    monkeypatch.setattr(maintenance, "LATE_COUNT_S" if is_zfs else "COUNT_EVERY_S", 0.01)
    monkeypatch.setattr(maintenance, "LATE_COUNT_SHARE", len(PARTS))
    monkeypatch.setattr(maintenance, "IDLE_S", -1.0)

    async def use(kit):
        monkeypatch.setattr(type(kit.disk), "counts_late", is_zfs)
        await kit.write(0, DATA)
        await kit.clean()
        kit.begin()
        seen = []

        def is_counted_twice():
            if kit.counted() == kit.taken():
                seen.append(kit.store.space.used_bytes)
                kit.disk.open(data_name(KEY), create=False).truncate(0)  # as a file system that takes back what it had set aside
            return len(seen) == 2

        await keep_until(kit, is_counted_twice)
        assert seen[0] > len(DATA) > seen[1] > 0

    run(use)


@pytest.mark.log_warnings("clean marks could not be written")
def test_a_disk_that_was_full_is_told_later_what_its_files_take():
    async def use(kit):
        await kit.write(0, DATA)
        for kit.table.full in (True, False):
            await kit.clean()
        assert [tuple(found) for _part, *found in kit.shelf.marks.taken()] == [kit.taken()]

    run(use)


def test_what_is_made_and_removed_while_it_is_counted_is_soon_counted_right(monkeypatch):
    monkeypatch.setattr(maintenance, "AGAIN_S", 0.01)

    async def use(kit):
        await kit.write(0, DATA, OTHER)
        loop, walk, walked = asyncio.get_running_loop(), kit.disk.walk, []

        async def change():
            await kit.write(0, b"small")
            await kit.store.delete([OTHER.ino])

        def walk_and_change(part=""):
            rows = list(walk(part))
            if not walked:
                asyncio.run_coroutine_threadsafe(change(), loop).result()
            walked.append(part)
            return rows

        assert part_of(KEY) == part_of(OTHER) == PARTS[0]
        kit.disk.walk = walk_and_change
        await keep_until(kit, lambda: walked.count(PARTS[0]) > 1 and kit.counted() == kit.taken())

    run(use)


def test_what_is_counted_while_files_are_removed_is_soon_counted_right(monkeypatch):
    monkeypatch.setattr(maintenance, "AGAIN_S", 0.01)

    async def use(kit):
        await kit.write(0, DATA, OTHER)
        rest = kit.taken()
        await kit.write(0, DATA)
        remove, counted = kit.shelf.remove, threading.Event()
        kit.shelf.remove = lambda inos: (remove(inos), counted.wait(10))[0]
        deleting = asyncio.create_task(kit.store.delete([KEY.ino]))
        while kit.taken() != rest:
            await asyncio.sleep(0.01)

        def is_right():
            if kit.counted() == rest:
                counted.set()
            return deleting.done() and kit.counted() == rest

        await keep_until(kit, is_right)

    run(use)


def test_what_nobody_syncs_is_synced_on_every_disk():
    async def use(kit):
        for disk, key in zip(kit.disks, (KEY, OTHER), strict=True):
            disk.room_bytes *= 2  # the emptier one gets the new column
            kit.store.space.full()
            await kit.write(0, DATA, key)
            disk.room_bytes //= 4
        assert [len(shelf.ledger) for shelf in kit.store.shelves] == [1, 1]

        def later():
            kit.ahead_s += 1.0
            return not any(len(shelf.ledger) for shelf in kit.store.shelves)

        await keep_until(kit, later)

    run(use, disks=2)


def test_what_nobody_syncs_is_marked_clean_also_after_the_clock_was_set_back():
    async def use(kit):
        await kit.write(0, DATA)
        right = kit.store.now

        def later():
            kit.store.now = lambda: right() - 30 * 86_400
            kit.ahead_s += 1.0
            return not kit.shelf.ledger

        await keep_until(kit, later)

    run(use)


def test_what_a_crash_kept_of_deleted_files_is_removed_and_what_was_removed_is_not_looked_for_again(monkeypatch):
    async def use(kit):
        for key in (KEY, OTHER, Key(OTHER.ino, 5)):
            await kit.write(0, DATA, key)
        await kit.store.delete([KEY.ino], 1)
        await kit.clean()
        monkeypatch.setattr(kit.disk, "unlink", lambda _name: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            await kit.store.delete([OTHER.ino], 1)
        monkeypatch.undo()
        kit.begin()
        removed, unlink = set(), kit.disk.unlink
        monkeypatch.setattr(kit.disk, "unlink", lambda name: (removed.add(name[4:20]), unlink(name))[1])
        await keep_until(kit, lambda: not kit.disk.names)
        assert removed == {f"{OTHER.ino:016x}"}
        for ino in (KEY.ino, OTHER.ino):
            with pytest.raises(FsError) as caught:
                await kit.write(0, DATA, Key(ino, 0))
            assert caught.value.errno == errno.ESTALE

    run(use)


@pytest.mark.log_warnings("(deleted files|progress) failed: .*No space left")
def test_housekeeping_that_a_full_disk_refuses_is_done_when_there_is_room_again(caplog):
    async def use(kit):
        await kit.write(0, DATA)
        await kit.store.delete([KEY.ino])
        await kit.clean()
        kit.ahead_s = maintenance.DELETED_KEEP_S + 10.0
        kit.table.full = True

        def full_until_refused():
            kit.table.full = "deleted files failed" not in caplog.text
            kit.ahead_s += maintenance.FORGET_EVERY_S
            return not list(kit.shelf.marks.gone())

        await keep_until(kit, full_until_refused)

    run(use)


def test_a_scrub_that_is_slow_while_the_server_is_used_holds_up_no_other_work(monkeypatch):
    async def use(kit):
        await kit.write(0, DATA)
        await kit.clean()
        monkeypatch.setattr(maintenance, "FIRST_SCRUB_S", -1.0)
        monkeypatch.setattr(maintenance, "BUSY_BYTES_S", 1)
        last_request_s = -1e9
        house = OsdMaintenance(kit.store, PassthroughDescriptors(kit.store), lambda: last_request_s)
        keeping = asyncio.create_task(house.run())
        try:
            while house.scrubbing is None:
                await asyncio.sleep(0)
            last_request_s = 1e18
            settled, settle = 0, kit.store.settle

            async def count(*args, **more):
                nonlocal settled
                settled += 1
                await settle(*args, **more)

            monkeypatch.setattr(kit.store, "settle", count)
            while settled < 3:
                assert not keeping.done(), keeping.exception()
                await asyncio.sleep(0.01)
            assert house.scrubbing is not None
            assert (await house.scrub(lambda *_counts: None)).files == 1, "a scrub on request replaces the periodic one"
        finally:
            keeping.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await keeping

    run(use)


def test_a_scrub_reads_the_marks_a_page_at_a_time_and_finds_columns_without_one(monkeypatch):
    monkeypatch.setattr(maintenance, "NAMES_STEP", 2)
    keys, events, marked = [Key(KEY.ino + number, 0) for number in range(5)], [], Marks.marked
    monkeypatch.setattr(Marks, "marked", lambda *args: (events.append("page"), marked(*args))[1])

    async def use(kit):
        for key in keys[1:]:
            await kit.write(0, DATA, key)
        await kit.clean()
        await kit.write(0, DATA, keys[0])
        await keeper_of(kit).scrub(lambda done, _total, _damaged: events.append(done))
        assert events == ["page", 1, 2, "page", 3, 4, "page", 5, 5]

    run(use)


def test_the_periodic_scrub_continues_after_a_restart_and_ends_on_a_busy_server(monkeypatch):
    monkeypatch.setattr(maintenance, "NOTE_EVERY_S", 0.0)
    checked, check = [], maintenance.Scrub._one
    keys = [Key(KEY.ino + number, 0) for number in range(4)]

    async def one(scrub, shelf, key):
        checked.append(key)
        if checked == keys[:3]:
            await asyncio.Event().wait()  # the server is stopped here
        await check(scrub, shelf, key)

    monkeypatch.setattr(maintenance.Scrub, "_one", one)

    async def use(kit):
        def stored():
            return maintenance._stored_scrub(kit.store)

        for key in keys:
            await kit.write(0, DATA, key)
        await kit.clean()
        await keep_until(kit, lambda: kit.table.get(maintenance.SCRUB_ROW))
        assert (checked, stored().ended_at) == ([], 0)
        kit.begin()
        kit.store.now = lambda now=kit.store.now: now() + maintenance.FIRST_SCRUB_S + 1
        await keep_until(kit, lambda: checked == keys[:3] and stored().done == (0, *keys[1]))
        await keep_until(kit, lambda: stored().ended_at)
        assert checked == [*keys[:3], *keys[2:]]
        assert stored().due_at == stored().ended_at + maintenance.SCRUB_EVERY_S

    run(use)


def test_more_columns_than_may_be_dirty_are_recovered_after_a_crash_and_new_ones_made(monkeypatch):
    async def use(kit):
        keys = [Key(KEY.ino + number, 0) for number in range(9)]
        for what in (DATA, b"new"):
            await kit.clean()
            for key in keys:
                await kit.write(0, what, key)
        monkeypatch.setattr(store, "DIRTY_MAX", 4)
        kit.begin()
        writing = asyncio.create_task(kit.write(0, DATA, Key(1 << 41, 0)))
        await keep_until(kit, lambda: kit.store.unsure(kit.shelf) == [] and writing.done())
        assert await kit.read(0, 5, keys[-1]) == b"new" + DATA[3:5]

    run(use)


def test_a_large_column_is_recovered_in_pieces_while_others_write_it(monkeypatch):
    async def use(kit):
        whole = DATA[:SUM_BYTES] * 400
        await kit.write(0, whole)
        await kit.clean()
        await kit.write(0, b"new")
        kit.begin()
        steps, check = [], Column.check

        def check_and_count(column, at):
            steps.append(at)
            return check(column, at)

        monkeypatch.setattr(Column, "check", check_and_count)
        recovering = asyncio.create_task(keeper_of(kit).run())
        while not steps:
            await asyncio.sleep(0)
        await kit.write(SUM_BYTES, b"beside")
        assert kit.store.unsure(kit.shelf) == [KEY], "it waited for the whole"
        recovering.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await recovering
        await keep_until(kit, lambda: kit.store.unsure(kit.shelf) == [])
        assert await kit.read(0, len(whole)) == b"new" + whole[3:SUM_BYTES] + b"beside" + whole[SUM_BYTES + 6 :]
        assert kit.store.damage.rows == {}

    run(use)
