"""The MRC's store on disk: LMDB in one long write transaction, and the log that stands between its commits.

A command is applied to the transaction and appended to the log; it may be answered when the log is on the disk. Now and then the
transaction is committed (its number, `schema.SEQ`, goes with it) and the log before it is trimmed. After a crash LMDB is as it was at
its last commit, and the log is played again: the same commands in the same order, so the same state. Keys: see `schema`.

Synchronous, and one process only (a lock on the folder): when to sync and commit is the driver's business, as long as there is room.
Others may read the last commit meanwhile (`Snapshot`): checks stop nobody.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Final, Protocol

import lmdb

from xtreemos.errors import TryLater
from xtreemos.foundation.util import formats
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.lmdb.preallocation import Headroom
from xtreemos.xtreemfs.lmdb.salvage import Pages
from xtreemos.xtreemfs.model import MRC_RESERVE_BYTES
from xtreemos.xtreemfs.mrc.errors import ChangeUnknown, FolderInUse, StoreBroken
from xtreemos.xtreemfs.mrc.fsck.rows import UNREADABLE, damaged_counts
from xtreemos.xtreemfs.mrc.machine import apply, placements, schema
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine.kv import Kv, Overlay, Row
from xtreemos.xtreemfs.mrc.machine.names import Moved
from xtreemos.xtreemfs.mrc.store import checksum
from xtreemos.xtreemfs.mrc.store import log as logs
from xtreemos.xtreemfs.mrc.store.disk import Disk
from xtreemos.xtreemfs.mrc.store.log_folder import LogFolder

REPAIR: Final = "look at its disk; restore a backup with `xos core restore`, or save what can be read with `xos fs fsck --repair`"
RESTORE: Final = (
    "look at its disk; restore a backup with `xos core restore`, or accept the changed value with `xos fs fsck --repair`"
)
SCRUB_S: Final = 60.0
SCRUB_PAUSES: Final = 100  # a large store rests so many times as long as its scrub took
SCRUB_LEAVES: Final = 256  # in one step of a scrub: some milliseconds


def _refuse_pages(folder: Path, pages: Pages) -> None:
    if pages.damaged:
        raise StoreBroken(f"the MRC's store in {folder} has damaged pages ({pages.damaged} were found)", REPAIR)


def _refuse_rows(folder: Path, pages: Pages, total: int, *, may_be_outdated: bool) -> None:
    _refuse_pages(folder, pages)
    differences = checksum.differences(total, pages.get)
    if differences == 1 or (differences and not may_be_outdated):
        raise StoreBroken(f"the MRC's store in {folder} is damaged: its rows do not fit their checksum", RESTORE)


def refuse_damaged(folder: Path, *, quick: bool = False) -> None:
    """Check the pages and the checksum of the store in `folder` before LMDB reads it; a new one is sound. `quick`: see `Pages`.

    Raises:
        StoreBroken: it is damaged.
    """
    if (folder / "data.mdb").exists():
        with contextlib.closing(Pages(folder / "data.mdb", quick=quick)) as pages:
            _refuse_rows(folder, pages, pages.crc_sum(pages.leaves()), may_be_outdated=True)


async def scrub_for_ever(scrub: Callable[[], Awaitable[None]]) -> None:
    """Call `scrub` again and again, until it raises."""
    taken_s = 0.0
    while True:
        await asyncio.sleep(max(SCRUB_S, SCRUB_PAUSES * taken_s))
        begun_s = time.monotonic()
        await scrub()
        taken_s = time.monotonic() - begun_s


AGAIN_S: Final = 0.25


class Snapshot:
    """A `Kv` that cannot be changed. Hold it no longer than needed: meanwhile the store cannot use freed pages again."""

    def __init__(self, folder: Path) -> None:
        """Open what is committed in `folder/db`. StoreBroken: there is no store, or it is damaged."""
        try:
            self._env = lmdb.open(str(folder / "db"), readonly=True, readahead=False, create=False)
        except lmdb.Error as error:
            raise StoreBroken(f"the MRC's store cannot be read: {error}", REPAIR) from error
        self._txn = self._env.begin()  # from now on no page of it is written to
        try:
            with contextlib.closing(Pages(folder / "db" / "data.mdb", quick=True)) as pages:
                _refuse_pages(folder / "db", pages)
            self.seq = apply.last_seq(self)
        except BaseException:
            self.close()
            raise

    def get(self, key: bytes) -> bytes | None:
        """See `Kv`."""
        return self._txn.get(key)

    def put(self, key: bytes, value: bytes) -> None:  # noqa: ARG002  # the interface
        """Never."""
        raise AssertionError("a snapshot cannot be changed")

    def delete(self, key: bytes) -> None:  # noqa: ARG002  # the interface
        """Never."""
        raise AssertionError("a snapshot cannot be changed")

    def scan(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        """See `Kv`."""
        rows: list[Row] = []
        with self._txn.cursor() as cursor:
            if limit <= 0 or not cursor.set_range(start):
                return rows
            for key, value in cursor:
                if key >= end:
                    break
                rows.append((bytes(key), bytes(value)))
                if len(rows) >= limit:
                    break
        return rows

    def close(self) -> None:
        """Let go."""
        self._txn.abort()
        self._env.close()


async def wait_snapshot(folder: Path, seq: int, *, patience_s: float) -> Snapshot:
    """Return a snapshot that has command `seq` in it.

    Raises:
        TryLater: the MRC did not commit it in time. StoreBroken: pages of it are damaged.
    """
    end = time.monotonic() + patience_s
    while True:
        found = Snapshot(folder)
        if found.seq >= seq:
            try:
                refuse_damaged(folder / "db")
            except BaseException:
                found.close()
                raise
            return found
        found.close()
        if time.monotonic() > end:
            raise TryLater(f"the metadata server did not commit within {patience_s:g} s", "see its log, and try again")
        await asyncio.sleep(AGAIN_S)


log = logging.getLogger(__name__)

MAP_BYTES: Final = 256 << 30  # address space, not disk: the file grows as it is needed
RESERVE_BYTES: Final = MRC_RESERVE_BYTES  # less free space than this, and nothing may be added
LAST_RESERVE_BYTES: Final = 64 << 20  # and less than this, and that holds for what was made asynchronously, too
READERS_MAX: Final = 8  # copies for standbys that are being made, and checks
AHEAD_RESERVES: Final = (
    4  # with less than so many times the reserve nothing is made asynchronously; what was finds room up to the last reserve
)
AHEAD_AGAIN_RESERVES: Final = 5  # until there are so many again: free space goes up and down all the time
SPACE_CHECK_COMMANDS: Final = 256  # between looks at the free space; a command writes some KiB at most, xattrs aside
SHORT_COMMIT_COMMANDS: Final = 128
"""Between commits when there is less than the reserve: one needs room for every page changed since the last, and LMDB's file has a little (`preallocation.py`)."""
_GROWING: Final = (do.Create, do.Link, do.SetXattr, do.MakeVolume, do.Principals, do.PutRows)
"""All else goes on to the last byte: removing makes room, and without noting who has what nobody could be taken anything, or be fenced."""


Watch = Callable[[do.Command, Iterable[bytes]], None]
"""Is called with a command and the keys that it changes; refuses the command by raising FsError."""


class Base(Kv, Protocol):
    """A store below the log: what is in it is durable after `commit`."""

    def commit(self) -> None:
        """Make everything put so far durable, all or nothing."""

    def copy_to(self, descriptor: int) -> None:
        """Write what is committed to a file or pipe, as one file that is such a store. For a thread: meanwhile this one goes on."""

    async def scrub(self) -> None:
        """Compare the last commit with its checksum, while the store is in use. StoreBroken: it is damaged."""

    def used_bytes(self) -> int:
        """Return how much disk space the committed rows take."""

    def close(self) -> None:
        """Drop what was not committed."""


def _damaged(error: lmdb.Error) -> StoreBroken:
    return StoreBroken(f"the MRC's store cannot be used: {error}", REPAIR)


class LmdbKv:
    """A `Base` in a folder."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        # One writer, no readers beside it (the folder is locked by `Store`); durable commits; pages are read at random.
        try:
            self._env = lmdb.open(
                str(folder), map_size=MAP_BYTES, max_readers=READERS_MAX, readahead=False, mode=0o600, metasync=True, sync=True
            )
        except lmdb.Error as error:
            raise _damaged(error) from error
        self._folder = folder
        self._room = Headroom(self._env, folder)
        self._begin()
        try:
            stored = checksum.stored_total(self.get)
            self._is_sum_committed = stored is not None
            self._total = self._sum_anew() if stored is None else stored
            """See `checksum`. It follows the changes alone, so a damaged row that is replaced still shows in it."""
        except BaseException:
            self.close()
            raise

    def _sum_anew(self) -> int:
        with contextlib.closing(Pages(self._folder / "data.mdb", quick=True)) as pages:
            return pages.crc_sum(pages.leaves()) - checksum.of_row(checksum.KEY, pages.get(checksum.KEY))

    def _begin(self) -> None:
        self._txn = self._env.begin(write=True, buffers=False)
        self._cursor = self._txn.cursor()

    def get(self, key: bytes) -> bytes | None:
        """See `Kv`."""
        try:
            return self._txn.get(key)
        except lmdb.Error as error:
            raise _damaged(error) from error

    def put(self, key: bytes, value: bytes) -> None:
        """See `Kv`."""
        try:
            old = self._cursor.replace(key, value)
        except lmdb.Error as error:
            raise _damaged(error) from error
        self._total += checksum.of_row(key, value) - checksum.of_row(key, old)

    def delete(self, key: bytes) -> None:
        """See `Kv`."""
        try:
            self._total -= checksum.of_row(key, self._cursor.pop(key))
        except lmdb.Error as error:
            raise _damaged(error) from error

    def scan(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        """See `Kv`."""
        rows: list[Row] = []
        try:
            if limit <= 0 or not self._cursor.set_range(start):
                return rows
            for key, value in self._cursor.iternext(keys=True, values=True):
                if key >= end:
                    break
                rows.append((key, value))
                if len(rows) >= limit:
                    break
        except lmdb.Error as error:
            raise _damaged(error) from error
        return rows

    def commit(self) -> None:
        """See `Base`."""
        try:
            if (sums := checksum.encode(self._total, self.get)) != self.get(checksum.KEY):
                self._txn.put(checksum.KEY, sums)
            self._txn.commit()
        except lmdb.Error as error:
            raise StoreBroken(f"the MRC's store cannot be written: {error}", "look at its disk, then start it again") from error
        self._is_sum_committed = True
        self._room.renew()
        self._begin()

    async def scrub(self) -> None:
        """See `Base`."""
        if not self._is_sum_committed:
            return
        try:
            try:
                await self._verify()
            except StoreBroken as error:  # a meta page may have been read while a commit wrote it
                log.info("the store is scrubbed once more: %s", error)
                await self._verify()
        except (lmdb.Error, OSError) as error:  # all readers or descriptors are in use, or the store was closed
            log.info("the store is not scrubbed now: %s", error)

    async def _verify(self) -> None:
        reader = self._env.begin()  # from now on no page of the last commit is written to
        try:
            with contextlib.closing(await asyncio.to_thread(Pages, self._folder / "data.mdb", quick=True)) as pages:
                leaves, total = pages.leaves(), 0
                for at in range(0, len(leaves), SCRUB_LEAVES):
                    total += await asyncio.to_thread(pages.crc_sum, leaves[at : at + SCRUB_LEAVES])
                _refuse_rows(self._folder, pages, total, may_be_outdated=False)
        finally:
            reader.abort()

    def copy_to(self, descriptor: int) -> None:
        """See `Base`."""
        self._env.copyfd(descriptor, compact=True)  # else it would wait for the writer, which never ends

    def used_bytes(self) -> int:
        """See `Base`."""
        return int((self._env.info()["last_pgno"] + 1) * self._env.stat()["psize"])

    def close(self) -> None:
        """See `Base`."""
        self._txn.abort()
        self._env.close()


class Store:
    """The state and its log. `execute` changes it, `sync` makes what was executed durable, `commit` shortens the next start."""

    def __init__(
        self, base: Base, disk: Disk, *, segment_bytes: int = logs.SEGMENT_BYTES, reserve_bytes: int = RESERVE_BYTES, node: str = ""
    ) -> None:
        """Recover.

        Raises:
            LogDamaged, StoreBroken: it cannot go on from what is there; nothing was changed.
        """
        self.kv = base
        self._base = base
        self._disk = disk
        self.reserve_bytes = reserve_bytes
        self._watch: Watch | None = None
        self._node = node
        """The machine of the disk, for refusals."""
        self.has_plenty = True
        """Whether what clients make and tell of later will find room: it could not be refused without loss."""
        self._until_check = 0
        self.look_at_room()
        self._is_full = False
        found = logs.recover(disk)
        self.torn = found.torn
        """A tail that a crash left and recovery cut off: commands that nobody was told were done."""
        self.committed = apply.last_seq(base)
        """Number of the last command in the last commit."""
        self.replayed = self._replay(found.records)
        """How many commands of the log were applied again."""
        refresh_index(base)
        self.seq = apply.last_seq(base)
        """Number of the last command executed."""
        self._log = logs.Log(disk, self.seq, segment_bytes=segment_bytes)
        self._log.trim(self.committed)
        if found.torn is not None:
            log.warning(
                "the log's torn tail was cut: %d bytes of %s, from command %d on",
                found.torn.bytes,
                found.torn.segment,
                found.torn.seq,
            )

    def _replay(self, records: list[logs.Record]) -> int:
        if records and records[0].seq > self.committed + 1:
            raise StoreBroken(
                f"the log begins with command {records[0].seq}, the store ends with {self.committed}",
                f"the store was deleted or is an older copy; {REPAIR}",
            )
        done = 0
        for record in records:
            if record.seq <= self.committed:
                continue
            try:
                apply.apply(self.kv, record.seq, do.decode(record.payload), again=True)
            except (FsError, ChangeUnknown, Moved, *UNREADABLE) as error:
                raise StoreBroken(
                    f"command {record.seq} of the log does not fit the store: {error}", "run the MRC's fsck"
                ) from error
            done += 1
        if done:
            self._base.commit()
            self.committed += done
        return done

    @property
    def durable(self) -> int:
        """Number of the last command that is on the disk."""
        return self._log.durable

    @property
    def is_newest(self) -> bool:
        """Whether the store has commands that servers of the format `schema.SHARED` do not understand."""
        return apply.has_format(self.kv, schema.FORMAT)

    @property
    def has_moves(self) -> bool:
        """Whether the store has commands that only servers of the format `schema.MOVES` understand."""
        return apply.has_format(self.kv, schema.MOVES)

    @property
    def has_encryption(self) -> bool:
        """Whether the store has, or had, an encrypted volume."""
        return apply.has_format(self.kv, schema.ENCRYPTION)

    @property
    def has_owners(self) -> bool:
        """Whether the store has commands that only servers of the format `schema.OWNERS` understand."""
        return apply.has_format(self.kv, schema.OWNERS)

    def watch_by(self, watch: Watch | None) -> None:
        """Show each command to `watch` before it takes effect; None ends that."""
        self._watch = watch

    def execute(self, command: do.Command) -> apply.Outcome:
        """Apply a command and append it to the log.

        Raises:
            FsError, ChangeUnknown: refused (ENOSPC: the MRC's disk is too full for it); nothing changed. Moved: see `machine.apply`.
            StoreBroken: the process must end.
        """
        payload = do.encode(command)
        if len(payload) > logs.RECORD_BYTES_MAX:
            raise FsError(errno.E2BIG, "that is too much for one change")
        self._check_room(command, len(payload))
        is_first = do.needs_newest(command) and not apply.has_format(self.kv, apply.format_for(command))
        if self._watch is None:
            outcome = apply.apply(self.kv, self.seq + 1, command)
        else:
            staged = Overlay(self.kv)
            outcome = apply.apply(staged, self.seq + 1, command)
            self._watch(command, staged.changed())
            staged.flush()
        self.seq = self._log.append(payload)
        if is_first:  # an older program must learn of the format before it reads the log
            self.commit()
        return outcome

    def _check_room(self, command: do.Command, size: int) -> None:
        self._until_check -= 1
        if self._until_check <= 0:
            self.look_at_room()
        if self._free_bytes < self.reserve_bytes:
            self._until_check = 0  # so near the end look each time: room may be made, or go
            is_last = self._free_bytes < min(LAST_RESERVE_BYTES, self.reserve_bytes // 4)
            if _adds(command) and (is_last or not _is_ahead(command)):
                raise self._refusal()
            if self.seq - self.committed >= SHORT_COMMIT_COMMANDS:
                self.commit()
        try:
            self._reserve(size)
        except OSError as error:
            self._until_check = 0
            raise self._refusal(f"{error}; ") from error
        if self._is_full and self._free_bytes >= self.reserve_bytes:
            self._is_full = False
            log.warning("there is room again: %d MiB are free", self._free_bytes >> 20)

    def _reserve(self, size: int) -> None:
        """Have room for a record in the log: if the disk has none, that of the records that a commit makes needless."""
        try:
            self._log.reserve(size)
        except OSError:
            self.commit()
            self._log.clear()
            self._log.reserve(size)

    def look_at_room(self) -> None:
        """Note how much space is free: others use the disk, too."""
        self._free_bytes, self._until_check = self._disk.free_bytes(), SPACE_CHECK_COMMANDS
        self.has_plenty = self._free_bytes >= self.reserve_bytes * (AHEAD_RESERVES if self.has_plenty else AHEAD_AGAIN_RESERVES)

    def room_for_snapshots(self) -> tuple[int, int]:
        """Return the free bytes of the disk, and how many a snapshot needs.

        After a snapshot every change of a name keeps the old row, also a removal. So beyond the reserve there must be room for
        all rows once more, in pages that may be half empty. A large store needs no more than asynchronous changes do.
        """
        needed = min(self.reserve_bytes + 2 * self._base.used_bytes(), AHEAD_RESERVES * self.reserve_bytes)
        return self._disk.free_bytes(), needed

    def _refusal(self, why: str = "") -> FsError:
        """Return what the caller is told. The log says it once, for whoever looks after the disk: users see room in `df`, which is that of other disks."""
        if not self._is_full:
            self._is_full = True
            free, needed = self._free_bytes >> 20, self.reserve_bytes >> 20
            log.warning(
                "no space: %s%d MiB are free on this disk, %d are needed; nothing new is made in its volumes", why, free, needed
            )
        where = f" on {self._node}" if self._node else ""
        hint = f"it needs {self.reserve_bytes >> 20} MiB free: remove files or free space on that machine, and see `xos fs health`"
        return FsError(errno.ENOSPC, f"the metadata server's disk is full{where}", hint, retry=True)

    def sync(self) -> None:
        """Return when all executed commands are on the disk; StoreBroken: the process must end."""
        self._log.sync()

    @property
    def log(self) -> logs.Log:
        """The log, for syncing in a thread (`take`, `write_out`)."""
        return self._log

    def commit(self) -> None:
        """Make the store durable as it is now, and trim the log. Log first: the store must never be ahead of it."""
        self.sync()
        self._base.commit()
        self.committed = self.seq
        self._log.trim(self.committed)

    def copy_to(self, descriptor: int) -> None:
        """See `Base`."""
        self._base.copy_to(descriptor)

    async def scrub(self) -> None:
        """See `Base`."""
        await self._base.scrub()

    def close(self) -> None:
        """Commit and close. After StoreBroken it only closes."""
        try:
            self.commit()
            self._log.close()
        finally:
            self._base.close()

    def drop(self) -> None:
        """Close, and leave the store as it was committed last: the log has the rest, some of which may be void."""
        try:
            self._log.close()
        finally:
            self._base.close()


def refresh_index(base: Base) -> None:
    """Rebuild the index of files by machine if an older program or fsck has changed the store."""
    if not placements.is_current(base):
        log.info("the index of files by machine is being built")
        placements.rebuild(base, base.commit)


def _adds(command: do.Command) -> bool:
    return isinstance(command.change if isinstance(command, do.Once | do.Ahead) else command, _GROWING)


def _is_ahead(command: do.Command) -> bool:
    """Whether programs believe already that it was done."""
    return isinstance(command, do.Ahead) or (isinstance(command, do.Create) and command.ino != 0)


class Lock:
    """The right to use an MRC's folder, until `close` or the end of the process."""

    def __init__(self, folder: Path) -> None:
        """Take it. FolderInUse: another process has it; StoreBroken: the disk refuses."""
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._fd = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise StoreBroken(f"{folder} cannot be used: {error.strerror}", "look at its disk, then start the MRC again") from error
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._fd)
            raise FolderInUse(f"another process uses {folder}", "is this MRC running already?") from error

    def close(self) -> None:
        """Give it back."""
        os.close(self._fd)


def check_format(folder: Path, held: bytes | None) -> None:
    """Raise NewerFormat or StoreBroken unless we can go on with a store that has this format; None: it is new."""
    if held is None or held in schema.LATER or held in schema.OLDER:
        return
    number = held.removeprefix(schema.FORMATS)
    if number != held and number.isdigit():
        formats.refuse_newer(folder / "db", int(number), int(schema.LATER[-1].removeprefix(schema.FORMATS)))
    raise StoreBroken(
        f"the store in {folder} has format {held!r}, this program knows {schema.LATER[-1]!r}", "use the version that wrote it last"
    )


def adopt_format(folder: Path, base: Base) -> None:
    """Give a new store, or one of an older format, the format `schema.SHARED`. Raises as `check_format`."""
    held = base.get(schema.FORMAT_KEY)
    check_format(folder, held)
    if held not in (schema.SHARED, *schema.LATER):
        base.put(schema.FORMAT_KEY, schema.SHARED)
        base.commit()


def open_store(folder: Path, *, is_checked: bool = False, node: str = "") -> Store:
    """Open (or begin) the store in `folder`: `db/` and `log/`. The caller holds its `Lock`.

    `is_checked`: this process has checked its pages and has had it open until now. The check reads every row, so a
    failover must not repeat it.

    Raises:
        LogDamaged, StoreBroken: see `Store`; also if the store has no format that we know, or damaged pages.
        NewerFormat: a newer version has begun to write it.
    """
    if not is_checked:
        refuse_damaged(folder / "db", quick=True)
    base = LmdbKv(folder / "db")
    try:
        adopt_format(folder, base)
        if damaged_counts(base):
            raise StoreBroken(f"the store in {folder} does not say what was done last", "run the MRC's fsck with --repair")
        disk = LogFolder(folder)
        disk.refuse_shortened(apply.last_seq(base))
        return Store(base, disk, node=node)
    except BaseException:
        base.close()
        raise
