"""The segment of the undo log (`xtreemfs/rollback/undo_records.py`) that one job is writing: appends records, and remembers what they cover."""

from __future__ import annotations

import asyncio
import errno
import logging
import secrets
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeVar
from zlib import crc32

import msgspec

from xtreemos.errors import XosError
from xtreemos.xtreemfs.client.jobs.rollback_authorship import AuthorshipRecorder
from xtreemos.xtreemfs.client.jobs.within import Within
from xtreemos.xtreemfs.client.session.connection import NONE
from xtreemos.xtreemfs.directory import disk_rules
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import volume_of
from xtreemos.xtreemfs.protocol import snapshots as ps
from xtreemos.xtreemfs.rollback import record_encryption
from xtreemos.xtreemfs.rollback.authorship import Activity, tag_of
from xtreemos.xtreemfs.rollback.undo_records import (
    COPIED_BYTES,
    GAP_ATTRIBUTE,
    TAIL_BYTES,
    Depth,
    Name,
    Old,
    UndoRecord,
    line_of,
    snapshot_prefix,
)

if TYPE_CHECKING:  # xosd imports this module, and does not need the rest of a mount
    from xtreemos.xtreemfs.client.cache.inodes import Inode

log = logging.getLogger(__name__)

SMALL_BYTES: Final = 1 << 20
"""A file of up to so many bytes is copied even if the job only adds to it: its user may remove it before a restart."""
T = TypeVar("T")
WRITE_TRIES: Final = 5
PART_BYTES: Final = 1 << 20
SNAPSHOTS_MAX: Final = 48
"""With so many of a volume none is made for a job: the rest of 64 are for nights and people."""
SEGMENT_SNAPSHOTS_MAX: Final = 4
REMEMBERED_MAX: Final = 200_000  # names and inodes; then they are noted anew, which does no harm
GAP_SUFFIX: Final = ".gap"


class FilesNotKept(XosError):
    """The files of a job cannot be kept as they are, so no checkpoint of it is made; the text says why. The job keeps running."""

    fault = "environment"
    code = "files-not-kept"


class Followed(msgspec.Struct, frozen=True):
    """Whose a job is, and where its notes go: the segment, and the inodes of its two files."""

    uid: int
    line: str
    number: int
    notes: int
    bytes: int
    writer: str = ""


class Segment:
    """What is remembered here saves work, no more: a name or an inode may be noted twice."""

    def __init__(self, followed: Followed, within: Within) -> None:
        self.followed, self.within = followed, within
        self._names: set[Name] = set()
        self._depths: dict[int, Depth] = {}
        self._lengths: dict[int, int] = {}
        self._rewritten: set[Name | int] = set()
        """Names and inodes that have a note with `UndoRecord.rewrites`."""
        self._snapshots: dict[int, ps.SnapshotRow] = {}
        """The newest of each volume, while the job's names are as in it."""
        self._snapshots_left = SEGMENT_SNAPSHOTS_MAX
        self._turn = asyncio.Lock()
        self._key = b""
        self.has_gap = False
        self.recording = AuthorshipRecorder(self._record, self._now_ns, within.client.start, tag_of(followed.line))

    def has_name(self, name: Name) -> bool:
        """Whether a name is noted."""
        return name in self._names

    def has(self, ino: int, depth: Depth) -> bool:
        """Whether so much of an inode is noted."""
        return self._depths.get(ino, -1) >= depth

    def covers(self, ino: int, offset: int) -> bool:
        """Whether a file may be written from an offset on without a further note."""
        return self.has(ino, Depth.BYTES) or self._lengths.get(ino, offset + 1) <= offset

    def is_rewritten(self, key: Name | int) -> bool:
        """Tell whether the notes say that the job does more than append to a name or an inode."""
        return key in self._rewritten

    def made(self, ino: int, *, rewrites: bool) -> None:
        """The job has made an inode: nobody will want it back."""
        self._depths[ino] = Depth.BYTES
        if rewrites:
            self._rewritten.add(ino)

    async def give_up(self) -> None:
        """Durably mark the notes as incomplete. The job's further changes need none then."""
        await self.within.attribute(self.followed.notes, GAP_ATTRIBUTE.encode(), b"1")
        await self.within.client.session_of(self.followed.notes).outbox.settled()
        self.has_gap = True

    def folder_moves(self) -> None:
        """Files may have other paths than in the snapshots so far."""
        self._snapshots.clear()

    async def note_name(self, name: Name, ino: int, depth: Depth, *, rewrites: bool, exist_ok: bool = False) -> None:
        """Note what a name stands for (0: nothing), and so much of that."""
        async with self._turn:
            if not self.has_name(name) or (ino and not self.has(ino, depth)) or (rewrites and not self.is_rewritten(name)):
                way = await self.within.way_to(*name)
                await self._note(volume_of(name[0]), way, ino, depth, rewrites=rewrites, exist_ok=exist_ok)

    async def note_inode(self, ino: int, depth: Depth, *, rewrites: bool) -> None:
        """Note so much of an inode, and the name by which it was found."""
        async with self._turn:
            if not self.has(ino, depth) or (rewrites and not self.is_rewritten(ino)):
                name = await self.within.name_of(ino)
                if name is None and (await self.within.inode(ino)).attr.is_dir:
                    way = (await self.within.way_to(ino, b""))[:-1]
                else:
                    way = await self.within.way_to(*name) if name is not None else ()
                await self._note(volume_of(ino), way, ino, depth, rewrites=rewrites)

    async def _note(self, volume: int, way: tuple[Name, ...], ino: int, depth: Depth, *, rewrites: bool, exist_ok: bool = False) -> None:
        record = self.within.client.directory.state.volume_by_id(volume)
        if record is None:
            return
        inode = await self.within.inode(ino) if ino else None
        if inode is not None and not inode.attr.nlink:  # open, and removed: CRIU saves it
            self.made(ino, rewrites=True)
            return
        is_secret = record.policy.encrypt or bool(disk_rules.query_of(record, self.within.client.directory.state))
        old = (
            await self._old(record.name, inode, Depth.NAME if self.has(ino, depth) else depth, bool(way), is_secret=is_secret)
            if inode is not None
            else None
        )
        note = UndoRecord(record.name, way, old, tracked=True, rewrites=rewrites, exist_ok=exist_ok)
        if is_secret:
            self._key = self._key or await self.within.attribute(self.followed.notes, record_encryption.KEY_ATTRIBUTE, record_encryption.new_key())
            note = record_encryption.sealed(note, volume, self._key)
        await self._append(note)
        self._remember(way, old)
        if rewrites:
            self._rewritten.update(way[-1:], [ino])

    def _now_ns(self) -> int:
        return self.within.client.session_of(self.followed.notes).clock.now_ns(0)

    async def _record(self, activity: Activity) -> None:
        """A record has neither names nor bytes, so it is never encrypted."""
        await self._append(UndoRecord("", (), None, activity=activity))

    async def _append(self, note: UndoRecord) -> None:
        await self._durably(self.followed.notes, lambda file: self.within.append(file, line_of(note)))

    async def _durably(self, ino: int, write: Callable[[Inode], Awaitable[T]]) -> T:
        """Append to one of the segment's files and sync it; again if the bytes are lost, as when another part gets the lease in an outage."""
        client, tries = self.within.client, 0
        while True:
            file, tries = await self.within.to_write(ino), tries + 1
            errors = client.data_of(file).errors
            try:
                place = await write(file)
                await self.within.keep(file, errors)
            except FuseError as error:
                is_lost = error.errno == errno.EIO and client.data_of(file).errors != errors
                if not (is_lost and tries < WRITE_TRIES and client.stakes.may_note_in(ino)):
                    raise
            else:
                return place

    def _remember(self, way: tuple[Name, ...], old: Old | None) -> None:
        if len(self._names) + len(self._depths) > REMEMBERED_MAX:
            self._names, self._depths, self._lengths, self._rewritten = set(), {}, {}, set()
        self._names.update(way[-1:])
        if old is not None:
            self._depths[old.ino] = max(old.depth, self._depths.get(old.ino, Depth.NAME))
            self.recording.noted(old.ino, old.mtime_ns)
            if old.depth == Depth.LENGTH:
                self._lengths.setdefault(old.ino, old.size)

    async def _old(self, volume: str, inode: Inode, depth: Depth, is_named: bool, *, is_secret: bool) -> Old:
        """Return what is to be noted of an inode, when its bytes are safe."""
        old = Old(inode.ino, depth, inode.mode, inode.mtime_ns, link=await self.within.link_of(inode))
        if depth < Depth.LENGTH or not inode.attr.is_file:
            return old
        async with self.within.readable(inode):
            return await self._with_bytes(volume, inode, old, is_named, is_secret=is_secret)

    async def _with_bytes(self, volume: str, inode: Inode, old: Old, is_named: bool, *, is_secret: bool) -> Old:
        if inode.size and not await self.within.may_read(inode):
            return msgspec.structs.replace(old, size=inode.size)
        size = inode.size
        tail = crc32(await self.within.read(inode, max(0, size - TAIL_BYTES), min(size, TAIL_BYTES))) if size else 0
        old = msgspec.structs.replace(old, size=size, tail=tail)
        if old.depth == Depth.LENGTH and size > SMALL_BYTES:
            return old
        is_passed = (
            inode.kernel.backing is not None or inode.ino in self.within.client.passthrough.lent
        )  # stores by that reach the OSD unseen
        snapshot = await self._snapshot(volume, inode) if size > COPIED_BYTES and is_named and not is_passed else ""
        at, key = (-1, b"") if snapshot else await self._copy(inode, size, is_secret=is_secret)
        return msgspec.structs.replace(old, depth=Depth.BYTES, snapshot=snapshot, at=at, writer=self.followed.writer, key=key)

    async def _copy(self, inode: Inode, size: int, *, is_secret: bool) -> tuple[int, bytes]:
        """Add a file's bytes to the old ones; return where they begin, and their key if they are secret."""

        async def write(file: Inode) -> tuple[int, bytes]:
            key = record_encryption.new_key() if is_secret else b""
            begin, encrypt = file.size, record_encryption.stream(key).update if key else bytes
            for at in range(0, size, PART_BYTES):
                length = min(PART_BYTES, size - at)
                await self.within.append(file, encrypt((await self.within.read(inode, at, length)).ljust(length, b"\0")))
            return begin, key

        return await self._durably(self.followed.bytes, write) if size else (0, b"")

    async def _snapshot(self, volume: str, inode: Inode) -> str:
        """Return the name of a snapshot that has a file as it is now; "" if none can be had."""
        newest = self._snapshots.get(volume_of(inode.ino))
        if newest is not None and inode.ctime_ns < newest.made_ns:
            return newest.name
        client, asker = self.within.client, self.within.asker
        record, session = client.directory.state.volumes[volume], client.session_of(inode.ino)
        if (
            not self._snapshots_left
            or len(record.snapshots) >= SNAPSHOTS_MAX
            or record.owner != client.identities.name_of("u", asker.uid)
        ):
            return ""
        self._snapshots_left -= 1
        name = f"{snapshot_prefix(self.followed.line)}{self.followed.number}-{secrets.token_hex(2)}"
        try:
            await session.outbox.settled()
            made = await session.call(
                asker, inode.ino, "mrc.snapshot", lambda who: ps.MakeSnapshot(who, volume, name), ps.SnapshotRow
            )
            if made.unheard:  # this file may be among those that are written on
                await session.call(asker, inode.ino, "mrc.rmsnapshot", lambda who: ps.RemoveSnapshot(who, volume, name), NONE)
                return ""
        except FuseError as error:
            log.info("volume %s gets no snapshot for a job, its file is copied: %r", volume, error)
            return ""
        self._snapshots[record.id] = made
        return name
