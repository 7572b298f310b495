"""The mount's part in checkpoint and rollback: writes undo records before a checkpointed job changes a directory entry or file.

The records (`xtreemfs/rollback/undo_records.py`) are stored on other machines, and a change waits for its record. If the volume of the records is
full, the undo log is marked as incomplete, and the change goes ahead. Each entry and each file costs one record between two
checkpoints; other programs cost none. A file that is opened for reading and writing is recorded whole, because stores into a
mapping of it are not reported in time. The mtimes that the job's changes produce are recorded too, which tells its writes from
those of others (`xtreemfs/rollback/authorship.py`).

Methods of the control socket: `fs.presync {uid, job, since_at}`;
`fs.follow {job, followed, moment, since_at, open, mapped, appended, names?}`; `fs.undoing {job, pid, bytes}`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import inspect
import logging
import os
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation.filescope import is_checkpoints_of
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.jobs.programs import accepts_existing
from xtreemos.xtreemfs.client.jobs.results import ResultSync, unless_stalled
from xtreemos.xtreemfs.client.jobs.roll import Roll, job_of
from xtreemos.xtreemfs.client.jobs.rollback_segment import GAP_SUFFIX, FilesNotKept, Followed, Segment
from xtreemos.xtreemfs.client.jobs.within import FULL, Within
from xtreemos.xtreemfs.client.operations.files import Unclaimed, locked_by, place_of
from xtreemos.xtreemfs.client.operations.names import EXCHANGE
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.fuse import constants as c
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import volume_of
from xtreemos.xtreemfs.rollback.undo_records import Depth, Name

log = logging.getLogger(__name__)

MAKING: Final = ("create", "mkdir", "mknod", "symlink")
OTHERS: Final = ("link", "unlink", "rmdir", "rename", "open", "setattr", "write", "fallocate", "copy_file_range")
RECORDED: Final = (stat.S_IFREG, stat.S_IFLNK)
"""The types of inodes whose mtimes are recorded."""
THREADS_MAX: Final = 4096


class UndoRecorder:
    """Intercepts the operations that change files, and first writes undo records if the caller is a checkpointed job."""

    def __init__(self, operations: Operations, folder: Path) -> None:
        self._operations, self._client, self._handles = operations, operations.client, operations.handles
        self._roll = Roll(folder, ".followed", Followed)
        self._segments: dict[str, Segment] = {}
        self._gaps = Roll(folder, GAP_SUFFIX, bool)
        """Jobs whose notes have become incomplete, until xosd has told their users."""
        self._uids: set[int] = set()
        self._undoing: dict[int, tuple[str, Depth]] = {}
        """Process that brings a job's files back -> the job, and how much is noted at most of what it changes."""
        self._writers: dict[tuple[int, int], str] = {}
        """(Thread, handle) -> its job: writes are many."""
        self._inherited = set(self._roll.entries)
        """Jobs whose segment an earlier mount process has begun: which files they have opened is not known."""
        self.sweep()
        operations.locks.name_lines_by(self._line_of)
        for name in (*MAKING, *OTHERS):
            setattr(operations, name, self._followed(name, getattr(operations, name)))
        operations.locks.report_requests(self._locking)

    def methods(self) -> dict[str, Handler]:
        """Return those of the control socket."""
        return {"fs.presync": self._presync, "fs.follow": self._follow, "fs.undoing": self._undo}

    def sweep(self) -> None:
        """Follow those that are on the roll, and no others."""
        self._roll.sweep()
        self._gaps.sweep()
        kept = {job: one for job, one in self._segments.items() if one.followed is self._roll.entries.get(job)}
        self._segments = {
            job: kept.get(job) or Segment(one, Within(self._operations, one.uid)) for job, one in self._roll.entries.items()
        }
        self._client.stakes.follow({job: (one.notes, one.bytes) for job, one in self._roll.entries.items()})
        self._uids.clear()
        self._uids.update(one.uid for one in self._roll.entries.values())
        self._writers.clear()
        self._operations.files.report_writes(self._written if self._segments else None)
        self._operations.files.tag_writes(self._tag_for if self._segments else None)
        self._operations.files.check_claims(self._check_claim if self._segments else None)

    # ---------------------------------------------------------------------------------------------------------- requests

    def _followed(self, name: str, handler: Callable[[Any], Any]) -> Callable[[Any], Any]:
        uids, makes = self._uids, name in MAKING

        def followed(q: Any) -> Any:
            if q.uid not in uids or (name == "open" and not q.flags & (os.O_ACCMODE | os.O_TRUNC)):
                return handler(q)
            job, deepest = self._undoing.get(q.pid) or (self._job_of(q), Depth.BYTES)
            segment = self._segments.get(job)
            if segment is None or segment.has_gap or segment.followed.uid != q.uid or self._is_plain(segment, q):
                return handler(q)
            return self._noted(job, segment, q, deepest, handler, makes=makes)

        return followed

    def line_of_job(self, job: str) -> str:
        """Return the line of a job's notes; "" if it has none."""
        followed = self._roll.entries.get(job)
        return followed.line if followed is not None else ""

    def _line_of(self, q: m.Request) -> str:
        return self.line_of_job(self._client.stakes.job_of(q.pid)) if q.uid in self._uids else ""

    def _locking(self, q: m.Lock) -> None:
        """Record the locks that guard a whole file. SQLite's begin at a high offset, and a rollback's own locks do not count."""
        if q.uid in self._uids and not q.start and q.pid not in self._undoing:
            segment = self._segments.get(self._client.stakes.job_of(q.pid))
            if segment is not None and not segment.has_gap and (q.type == fcntl.F_WRLCK or segment.has(q.nodeid, Depth.NAME)):
                segment.recording.locks(q.nodeid)

    def _job_of(self, q: m.Request) -> str:
        if not isinstance(q, m.Write):
            return job_of(q.pid)
        job = self._writers.get((q.pid, q.fh))
        if job is None:
            if len(self._writers) >= THREADS_MAX:
                self._writers.clear()
            job = self._writers[q.pid, q.fh] = job_of(q.pid)
        return job

    def _is_plain(self, segment: Segment, q: m.Request) -> bool:
        """Whether a request certainly needs neither a note nor a claim."""
        if isinstance(q, m.Write):
            inode = self._handles.file(q.fh).inode
            if q.write_flags & c.WRITE_CACHE or (
                segment.covers(inode.ino, place_of(inode, q))
                and (q.flags & os.O_APPEND or segment.is_rewritten(inode.ino))
                and segment.recording.has_claim(inode.ino)
            ):
                return True
        node = _target(q)
        record = self._client.directory.state.volume_by_id(volume_of(node))
        user = self._client.identities.name_of("u", q.uid) or ""
        return record is None or is_checkpoints_of(user, record.name) or self._client.is_past(node)

    async def _noted(
        self, job: str, segment: Segment, q: Any, deepest: Depth, handler: Callable[[Any], Any], *, makes: bool
    ) -> Any:
        needs_claim = makes or isinstance(q, m.Write) or _may_set_mtime(q)
        try:
            with self.waiting(q):
                await self._note(segment, q, deepest)
                if needs_claim and not segment.recording.has_claim(_target(q)):
                    await segment.recording.claim(_target(q))
        except FuseError as error:
            if error.errno in FULL and q.pid not in self._undoing:
                with self.waiting(q):
                    await segment.give_up()
                self._gaps.put(job, entry=True)
            elif not await self._is_dropped(job, segment):
                log.warning("a change of job %s is refused, for what was there cannot be noted: %r", job, error)
                raise
        inode = await segment.within.inode(_target(q)) if _may_set_mtime(q) else None
        found_ns = inode.size and inode.mtime_ns if inode is not None else 0
        with segment.recording.changing(_target(q)) if needs_claim else contextlib.nullcontext():
            answer = handler(q)
            answer = await answer if inspect.isawaitable(answer) else answer
        if inode is not None and stat.S_IFMT(inode.mode) in RECORDED:
            is_set = isinstance(q, m.SetAttr) and q.mtime_ns is not None
            segment.recording.changed(inode.ino, found_ns, inode.mtime_ns, is_set=is_set)
        if isinstance(q, m.Open) and q.flags & os.O_ACCMODE == os.O_RDWR and self._is_passed(q.nodeid):
            await segment.recording.loses_sight_of(q.nodeid)
        if isinstance(q, m.Open | m.Create) and q.flags & os.O_APPEND:
            segment.recording.appends_to(answer.entry.nodeid if isinstance(answer, m.Created) else q.nodeid)
        if makes:
            made = answer.entry if isinstance(answer, m.Created) else answer
            if not made.attr.size or not isinstance(q, m.Create):  # else another node has made it in this moment
                segment.made(made.nodeid, rewrites=_rewrites(q, deepest))
                # If this node fails, the MRC may get a size, but no later mtime.
                segment.recording.changed(made.nodeid, 0, made.attr.mtime_ns, is_set=True)
        return answer

    def _is_passed(self, ino: int) -> bool:
        """Whether stores into a mapping of a file would reach the OSD unseen."""
        inode = self._client.inodes.get(ino)
        return (inode is not None and inode.kernel.backing is not None) or ino in self._client.passthrough.lent

    def _segment_of(self, q: m.Write | m.CopyFileRange, ino: int) -> Segment | None:
        """Return the segment in which a program's write to a file is recorded."""
        if q.uid not in self._uids:
            return None
        segment = self._segments.get(self._undoing[q.pid][0] if q.pid in self._undoing else self._job_of(q))
        return segment if segment is not None and segment.has(ino, Depth.NAME) else None

    def _check_claim(self, q: m.Write, inode: Inode) -> None:
        """If the node failed after a write without a claim, a rollback would take the write for another program's."""
        segment = self._segment_of(q, inode.ino)
        if segment is None or segment.has_gap or segment.recording.has_claim(inode.ino):
            return

        @contextlib.asynccontextmanager
        async def claimed() -> AsyncIterator[None]:
            with self.waiting(q):
                await segment.recording.claim(inode.ino)
            with segment.recording.changing(inode.ino):
                yield

        raise Unclaimed(claimed)

    def _tag_for(self, q: m.Write | m.CopyFileRange, inode: Inode) -> int | None:
        """Return the tag for the mtime of a job's write; None for other writes."""
        if isinstance(q, m.Write) and q.write_flags & c.WRITE_CACHE:
            segment = next(self._storing(inode), None)
            if segment is not None and self._foreign_mappers(segment, inode):
                return None
        else:
            segment = self._segment_of(q, inode.ino)
        return None if segment is None else segment.recording.tag_for(inode.ino, inode.size and inode.mtime_ns)

    def _storing(self, inode: Inode) -> Iterator[Segment]:
        """Yield the segments of the jobs that may have stored into a mapping of a file."""
        for job, one in self._segments.items():
            if one.has(inode.ino, Depth.BYTES) or (job in self._inherited and inode.opened.writer in (None, one.followed.uid)):
                yield one

    def _written(self, q: m.Write, inode: Inode, found_ns: int) -> None:
        """Record a write as its job's."""
        if q.write_flags & c.WRITE_CACHE:
            for one in self._storing(inode):
                self._written_back(one, q, inode, found_ns)
        elif (own := self._segment_of(q, inode.ino)) is not None:
            own.recording.changed(inode.ino, found_ns, inode.mtime_ns)

    def _written_back(self, segment: Segment, q: m.Write, inode: Inode, found_ns: int) -> None:
        """The kernel does not say who has stored into a page. So it counts as the job's, unless only other programs can map the file."""
        foreign = self._foreign_mappers(segment, inode)
        if q.fh in foreign and len(foreign) == inode.opened.mappers:
            return
        if foreign:
            segment.recording.maps_with_others(inode.ino)
        segment.recording.changed(inode.ino, found_ns, inode.mtime_ns)

    def _foreign_mappers(self, segment: Segment, inode: Inode) -> set[int]:
        return {fh for fh in inode.opened.writing_handles() if self._is_foreign_mapper(fh, segment.followed.line)}

    def _is_foreign_mapper(self, fh: int, line: str) -> bool:
        """Tell whether a handle allows stores into a mapping, and is known to belong to no part or attempt of a line's job."""
        handle, opener = self._handles.files.get(fh), self._client.stakes.opener_of(fh)
        return handle is not None and handle.maps and opener is not None and self.line_of_job(opener) != line

    @contextlib.contextmanager
    def waiting(self, q: m.Request) -> Iterator[None]:
        """A write keeps a page locked, for which no recall may wait."""
        if isinstance(q, m.Write):
            handle = self._handles.file(q.fh)
            with self._client.pages.pending(handle.inode, locked_by(handle, q), write=True):
                yield
        else:
            yield

    async def _note(self, segment: Segment, q: Any, deepest: Depth) -> None:
        rewrites = _rewrites(q, deepest)

        async def name(name: Name, depth: Depth) -> int:
            ino = await segment.within.named(*name)
            await segment.note_name(name, ino, min(depth, deepest), rewrites=rewrites)
            return ino

        async def inode(ino: int, depth: Depth) -> None:
            await segment.note_inode(ino, min(depth, deepest), rewrites=rewrites)

        match q:
            case m.Rename():
                moved = await name((q.nodeid, q.name), Depth.NAME)
                await name((q.newdir, q.newname), Depth.NAME if q.flags & EXCHANGE else Depth.BYTES)
                if q.flags & EXCHANGE or (moved and (await segment.within.inode(moved)).attr.is_dir):
                    segment.folder_moves()
            case m.Unlink() | m.RmDir():
                await name((q.nodeid, q.name), Depth.BYTES)
            case m.Link():  # it may be changed by its new name
                await inode(q.oldnodeid, Depth.NAME)
                await segment.note_name((q.nodeid, q.name), 0, Depth.NAME, rewrites=rewrites)
            case m.Open():
                await inode(q.nodeid, Depth.LENGTH if q.flags & (os.O_ACCMODE | os.O_TRUNC) == os.O_WRONLY else Depth.BYTES)
            case m.SetAttr():
                await inode(q.nodeid, Depth.ATTRIBUTES if q.size is None else Depth.BYTES)
            case m.Write() | m.Fallocate() | m.CopyFileRange():
                written = self._handles.file(q.fh_out if isinstance(q, m.CopyFileRange) else q.fh).inode
                await inode(written.ino, Depth.LENGTH)
                offset = (
                    place_of(written, q) if isinstance(q, m.Write) else q.offset if isinstance(q, m.Fallocate) else q.offset_out
                )
                if not segment.covers(written.ino, offset):
                    await inode(written.ino, Depth.BYTES)
            case _:  # a name is made: the kernel has seen that there is none
                exist_ok = isinstance(q, m.MkDir) and bool(accepts_existing(q.pid))
                await segment.note_name((q.nodeid, q.name), 0, Depth.NAME, rewrites=rewrites, exist_ok=exist_ok)

    async def _is_dropped(self, job: str, segment: Segment) -> bool:
        """Whether the notes have been removed with the job's last checkpoint: then it is followed no more."""
        try:
            await segment.within.to_write(segment.followed.notes)
        except FuseError as error:
            if error.errno == errno.ESTALE and self._segments.get(job) is segment:
                self._roll.remove(job)
                self.sweep()
            return error.errno == errno.ESTALE
        return False

    # -------------------------------------------------------------------------------------------------------------- xosd

    async def _presync(self, call: ServerCall) -> None:
        """Sync a job's files before it is frozen. An xosd of release 0.4 names no job, so `_follow` does all the work."""
        if job := call.params.get("job"):
            sync = ResultSync(self._client, job, uid=int(call.params["uid"]), since_at=call.params["since_at"])
            await _for_checkpoint(job, sync.catch_up(), lambda: sync.step_count)

    async def _follow(self, call: ServerCall) -> None:
        """Note a job's changes in a new segment from now on.

        With `moment` the job stands still, and has these files `open`, rows of (inode, whether for reading too), some `mapped` or only `appended` to.
        `names` has rows of (inode, directory, name) for those whose first name is gone.
        They are noted, and all that it has written so far is brought to the disks. If that fails it writes its former segment on.
        """
        job, followed = call.params["job"], msgspec.convert(call.params["followed"], Followed)
        segment = Segment(followed, Within(self._operations, followed.uid))
        if call.params.get("moment"):
            opened = dict(call.params["open"])
            appended = call.params.get("appended", [ino for ino, whole in opened.items() if not whole])  # release 0.3 does not say
            sync = ResultSync(self._client, job, uid=followed.uid, since_at=call.params.get("since_at", 0.0))

            async def begin() -> None:
                for ino, folder, name in call.params.get("names", ()):
                    (await segment.within.inode(ino)).kernel.name((folder, name))
                await self._collect_open(job, segment.within, opened, call.params["mapped"])
                await sync.confirm()
                await self._note_open(segment, opened, appended)

            await _for_checkpoint(job, begin(), lambda: sync.step_count + segment.within.step_count)
        self._roll.put(job, followed)
        self._segments[job] = segment
        self._inherited.discard(job)
        self.sweep()

    async def _collect_open(self, job: str, within: Within, opened: dict[int, bool], mapped: list[int]) -> None:
        """Count a job's open files as changed by it, because the kernel does not say who has stored into a mapping."""
        for ino in opened:
            inode = await within.inode(ino)
            self._client.stakes.note(job, ino)
            if ino in mapped:
                await within.fetch_stored(inode)

    async def _note_open(self, segment: Segment, opened: dict[int, bool], appended: list[int]) -> None:
        for ino, whole in opened.items():
            await segment.note_inode(ino, Depth.BYTES if whole else Depth.LENGTH, rewrites=ino not in appended)
            if not whole:
                segment.recording.appends_to(ino)
            elif self._is_passed(ino):
                await segment.recording.loses_sight_of(ino)

    async def _undo(self, call: ServerCall) -> None:
        """Take a process for one of a job as long as this call is open; one EVENT says that it is. `bytes` false: only its names are noted."""
        pid = int(call.params["pid"])
        self._undoing[pid] = call.params["job"], Depth.BYTES if call.params["bytes"] else Depth.NAME
        self._client.stakes.helpers[pid] = call.params["job"]
        try:
            call.send_event({})
            await asyncio.Event().wait()
        finally:
            del self._undoing[pid], self._client.stakes.helpers[pid]


def _target(q: Any) -> int:
    """Return the inode that a request changes, or the folder in which it changes a name."""
    return int(q.nodeid_out if isinstance(q, m.CopyFileRange) else q.nodeid)


def _rewrites(q: m.Request, deepest: Depth) -> bool:
    """Return `UndoRecord.rewrites` for a request. A rollback to the last moment (`deepest` is NAME) only undoes what is noted already."""
    match q:
        case _ if deepest == Depth.NAME:
            return False
        case m.Open() | m.Create():  # the mount sees each write, but no store into a mapping
            return bool(q.flags & (os.O_TRUNC | os.O_EXCL)) or q.flags & (os.O_ACCMODE | os.O_APPEND) == os.O_RDWR
        case m.Write():
            return not q.flags & os.O_APPEND
        case m.SetAttr():
            return q.size is not None
        case m.MkDir():
            return accepts_existing(q.pid) is False
    return True


def _may_set_mtime(q: m.Request) -> bool:
    """Whether a request other than a write may change the mtime of a file."""
    if isinstance(q, m.SetAttr):
        return q.size is not None or q.mtime_ns is not None or q.mtime_now
    return isinstance(q, m.Fallocate | m.CopyFileRange) or (isinstance(q, m.Open) and bool(q.flags & os.O_TRUNC))


async def _for_checkpoint(job: str, work: Awaitable[None], progress: Callable[[], int]) -> None:
    try:
        await unless_stalled(work, progress)
    except FuseError as error:
        log.info("the files of job %s cannot be saved: %s", job, os.strerror(error.errno))
        raise FilesNotKept(f"the job's files cannot be saved: {os.strerror(error.errno)}") from error
