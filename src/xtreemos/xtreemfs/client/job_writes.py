"""Tracks the writes of jobs: which jobs have changes at risk in which inodes, and which jobs have lost changes.

A job's end waits for its unsent changes, a loss fails the job, and the changes of a superseded attempt are never replayed. Bytes
are not told apart within a file: a loss counts for every job that has written the file lately. Jobs are named as by `task_of`; the
name of a shared sandbox covers all its tasks.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final, NamedTuple

from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.values.attempt_names import ALL_JOBS, container_in, covers, task_of
from xtreemos.xtreemfs.client.cache.inodes import Inode, Inodes
from xtreemos.xtreemfs.client.data.file import FileData
from xtreemos.xtreemfs.client.jobs.edits import Edits
from xtreemos.xtreemfs.client.jobs.outputs import RefusedOutputs
from xtreemos.xtreemfs.client.jobs.roll import job_of
from xtreemos.xtreemfs.client.jobs.writers import DURABLE_S, Writers
from xtreemos.xtreemfs.client.ledger import Ledger, job_key
from xtreemos.xtreemfs.client.session.ahead import Made
from xtreemos.xtreemfs.client.session.outbox import Bar, What
from xtreemos.xtreemfs.client.session.session import Session
from xtreemos.xtreemfs.client.unsynced import Change, UnsyncedFiles
from xtreemos.xtreemfs.client.user_losses import UserLosses
from xtreemos.xtreemfs.directory.interface import Directory, State
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import CHECKPOINTS_PREFIX, Level, volume_of
from xtreemos.xtreemfs.protocol.messages import LockRow

log = logging.getLogger(__name__)

SWEEP_S: Final = 5.0
INHERITED_S: Final = 2 * DURABLE_S
"""The unsynced files of an earlier mount process stay listed for so long."""
LOSSES_MAX: Final = 10_000
"""Jobs whose losses are remembered."""


class Loss(NamedTuple):
    """A job's latest loss: when the job last changed the file, in seconds since 1970, and the file's path below the mount."""

    written_at: float
    name: str


class JobWrites:
    """The changes at risk and the lost changes of all jobs in one mount."""

    def __init__(
        self,
        directory: Directory,
        inodes: Inodes,
        ledger: Ledger,
        sessions: Mapping[str, Session],
        start: Callable[[Awaitable[None]], None],
    ) -> None:
        """`sessions`: by MRC; `start` does something on the side."""
        self._directory, self._inodes, self._ledger, self._sessions, self._start = directory, inodes, ledger, sessions, start
        self._threads: dict[int, str] = {}
        """Caches `task_of` until the next sweep."""
        self.helpers: dict[int, str] = {}
        """Processes outside a job that change files for it."""
        self._notes: Mapping[str, Collection[int]] = {}
        self._superseded: set[str] = set()
        """Of the jobs in `_notes`."""
        self._active: dict[str, set[int]] = {}
        """Job -> the inodes in which it may have unsent changes."""
        self._written: dict[int, dict[str, float]] = {}
        """Inode -> job -> time of its last change, until that is on the disks."""
        self._handles: dict[int, tuple[str, int]] = {}
        self._opens: Counter[tuple[str, int]] = Counter()
        """How often each job has each file open for writing."""
        self._barred: dict[int, Bar] = {}
        self._checks: dict[int, asyncio.Future[None]] = {}
        """Files that are being synced to find out whether a power cut has taken bytes of them."""
        self._osds = directory.state.osds
        self._rebooted: set[str] = set()
        self._inherited = ledger.stakes()
        """Job's key -> the files that it had open under an earlier mount process."""
        self._losses = {key: Loss(at, name) for key, at, name in ledger.inherit_losses(time.time())}
        self.user_losses = UserLosses()
        self.unsynced = UnsyncedFiles(ledger)
        self.edits = Edits(time.time())
        self._began_s = time.monotonic()
        self._all_jobs_as_one = False
        self.refusals = RefusedOutputs()
        self._writers: Writers | None = None
        self._on_lost_lock: Callable[[int, str], None] = lambda _key, _path: None
        directory.on_change(self._look_for_reboots)

    def publish(self, writers: Writers, *, all_jobs_as_one: bool = False) -> None:
        """Mark the jobs that have stakes from now on. `all_jobs_as_one`: see `ALL_JOBS`."""
        self._writers, self._all_jobs_as_one = writers, all_jobs_as_one
        for job in self._active:
            writers.add(container_in(job))

    def report_lost_locks(self, hear: Callable[[int, str], None]) -> None:
        """Name the function that gets the `job_key` of each job that loses a lock, and the file's path."""
        self._on_lost_lock = hear

    # ------------------------------------------------------------------------------------------------------------ changes

    def opened(self, thread: int, ino: int, fh: int, *, empties: bool) -> None:
        """A thread opens a file for writing, and `empties` or creates it. Its job is not cached: it may be about to enter one."""
        job = self._threads[thread] if thread in self._threads else self.task_of(thread)
        if job := self.note(job, ino):
            self._handles[fh] = job, ino
            self._opens.update({(job, ino), (container_in(job), ino)})
            if empties and (inode := self._inodes.get(ino)) is not None and not inode.size:
                self.edits.add(job, ino, found_ns=0, left_ns=inode.mtime_ns, now_at=time.time())

    def opener_of(self, fh: int) -> str | None:
        """Return the container that has opened a handle for writing; "" for a program outside jobs, None if that is unknown."""
        if self._all_jobs_as_one or fh >> 32 != self._ledger.generation:  # see `Handles.next_handle`
            return None
        return container_in(self._handles.get(fh, ("", 0))[0])

    def closed(self, fh: int) -> None:
        """An open file has ended, and with it the mappings by which a job could change it unseen."""
        job, ino = self._handles.pop(fh, ("", 0))
        for stake in {(job, ino), (container_in(job), ino)} if job else ():
            self._opens[stake] -= 1
            if not self._opens[stake]:
                del self._opens[stake]

    def changed(self, thread: int, ino: int) -> str:
        """A thread changes an inode; return its job. Thread 0 is the kernel, which writes the pages of mappings back."""
        if not thread:
            for mapper in self._mappers(ino):
                self._note_time(mapper, ino)
            return ""
        job = self._threads.get(thread)
        if job is None:
            job = self._threads[thread] = self.task_of(thread)
        self.note(job, ino)
        return job

    def _mappers(self, ino: int) -> list[str]:
        return [job for job in self._written.get(ino, ()) if (job, ino) in self._opens]

    def edited(self, thread: int, inode: Inode, found_ns: int) -> None:
        """A thread, as in `changed`, has just given a file a new mtime; see `Edit.found_ns`."""
        if not thread:
            job = mappers[0] if len(mappers := self._mappers(inode.ino)) == 1 else ""
        else:
            job = self._threads[thread] if thread in self._threads else self.task_of(thread)
        if job:
            self.edits.add(job, inode.ino, found_ns=found_ns, left_ns=inode.mtime_ns, now_at=time.time())

    def job_of(self, thread: int) -> str:
        """Return the container that a thread belongs to, or changes files for."""
        return self.helpers.get(thread) or job_of(thread)

    def task_of(self, thread: int) -> str:
        """As `job_of`, but the tasks of a shared sandbox have different names."""
        return self.helpers.get(thread) or task_of(thread)

    def note(self, job: str, ino: int) -> str:
        """A job, or with "" another program, changes an inode. Return the name under which the change counts."""
        if ino in self._barred and self._is_held(ino):
            del self._barred[ino]
        if job := ALL_JOBS if self._all_jobs_as_one else job:
            self._note_time(job, ino)
            self._activate(job, ino)
            if (container := container_in(job)) != job:
                self._activate(container, ino)
        return job

    def _note_time(self, job: str, ino: int) -> None:
        now_at = self._written.setdefault(ino, {})[job] = time.time()
        if (inode := self._inodes.get(ino)) is not None and inode.attr.is_file:
            self.unsynced.add(job, ino, now_at)

    def _activate(self, job: str, ino: int) -> None:
        active = self._active.setdefault(job, set())
        if ino not in active:
            active.add(ino)
            if self._writers is not None:
                self._writers.add(container_in(job))
            inode = self._inodes.get(ino)
            self._ledger.note_stake(job, ino, inode.kernel.known_as[1] if inode is not None and inode.kernel.known_as else b"")

    def _session_of(self, ino: int) -> Session | None:
        record = self._directory.state.volume_by_id(volume_of(ino))
        return self._sessions.get(record.mrc) if record is not None else None

    def _is_held(self, ino: int) -> bool:
        """Whether a WRITE lease stands, which ends a bar: the barred bytes were dropped, or their lease was never evicted."""
        session = self._session_of(ino)
        return session is not None and session.can(ino, Level.WRITE)

    def _unsent(self, job: str) -> list[Inode]:
        inodes = map(self._inodes.get, self._inos_of(job))
        return [inode for inode in inodes if inode is not None and (inode.has_unwritten or inode.unborn is not None)]

    def _inos_of(self, job: str) -> set[int]:
        return {*self._active.get(job, ()), *self._inherited.get(job_key(job), ())}

    def has_unsent(self, job: str, mrc: str) -> bool:
        """Tell whether a job may have unsent bytes or asynchronous changes in the volumes of an MRC."""
        return mrc in self._sessions and any(self._session_of(inode.ino) is self._sessions[mrc] for inode in self._unsent(job))

    async def drain(self, job: str) -> None:
        """Wait until the changes that a job has made so far are at the servers, or lost."""
        unsent = self._unsent(job)
        await asyncio.gather(
            *(inode.data.write_back() for inode in unsent if inode.data is not None and inode.has_unwritten),
            *(outbox.settled() for outbox in {inode.unborn for inode in unsent} if outbox is not None),
        )
        if checks := [check for ino, check in self._checks.items() if job in self._written.get(ino, ())]:
            await asyncio.wait(checks)
        self._retire(job)

    # ------------------------------------------------------------------------------------------------------------- losses

    def lost_bytes(self, ino: int) -> None:
        """Bytes of a file are lost. Nobody misses those of a file that is removed and closed."""
        inode = self._inodes.get(ino)
        if inode is not None and (inode.attr.nlink or inode.opened.handles):
            name = self._inodes.path_of(ino)
            for key in [key for key, inos in self._inherited.items() if ino in inos and key not in self._losses]:
                self._lose(key, Loss(time.time(), name))
            for job, written_at in self._written.get(ino, {}).items():
                self._lose_for(job, Loss(written_at, name))
            if self.bar_of(ino) is not Bar.SUPERSEDED:
                self.blame(None if inode.opened.has_other_writers else inode.opened.writer or 0)

    def blame(self, uid: int | None) -> None:
        """A user's change is lost. None: its author is not known."""
        self.user_losses.blame(uid, boot_clock_s())

    def lost_change(self, job: str, ino: int, name: bytes) -> None:
        """A job's asynchronous or unanswered change of an inode, or of a name in that directory, is lost."""
        if job := ALL_JOBS if self._all_jobs_as_one else job:
            self._lose_for(job, Loss(self._written.get(ino, {}).get(job, time.time()), self._inodes.path_of(ino, name)))

    def _lose_for(self, job: str, loss: Loss) -> None:
        for name in dict.fromkeys((job, container_in(job))):
            self._lose(job_key(name), loss)

    def _lose(self, key: int, loss: Loss) -> None:
        loss = self._losses[key] = max(loss, self._losses.pop(key, loss))
        self._ledger.note_loss(key, *loss)
        if len(self._losses) > LOSSES_MAX:
            oldest = next(iter(self._losses))
            del self._losses[oldest]
            self._ledger.forget_loss(oldest)

    def loss_of(self, job: str, since_at: float) -> Loss | None:
        """Return a loss of a change that a job has made since a time. A sandbox's name serves one job after the other."""
        loss = self._losses.get(job_key(job))
        return loss if loss is not None and loss.written_at >= since_at else None

    def refused(self, thread: int, ino: int, number: int) -> None:
        """A thread's write has failed with this errno."""
        if not (job := self._threads.get(thread) or self.task_of(thread)):
            return
        self.refusals.note(job, thread, ino, path=self._inodes.path_of(ino), errno=number)
        if self._writers is not None and job in self.refusals.jobs:
            self._writers.add(container_in(job))

    def _look_for_reboots(self, state: State) -> None:
        """Sync the files that jobs wrote shortly before the OSDs of all their replicas lost power: that reports a loss."""
        before, self._osds = self._osds, state.osds
        if before is state.osds or not self._written:
            return
        rebooted = {node for node, osd in state.osds.items() if node in before and before[node].boot != osd.boot}
        self._rebooted |= rebooted
        for inode in filter(None, map(self._inodes.get, self._written if rebooted else ())):
            if inode.data is None or inode.layout is None or inode.ino in self._checks:
                continue
            written_at = max(self._written[inode.ino].values())
            is_recent = any(before[node].beat_at < written_at + DURABLE_S for node in rebooted.intersection(inode.layout.osds))
            if is_recent and all(self._rebooted.intersection(replica.osds) for replica in inode.layout.replicas):
                self._checks[inode.ino] = asyncio.ensure_future(self._check(inode.data))
                self._start(self._checks[inode.ino])

    async def _check(self, data: FileData) -> None:
        try:
            await data.sync()
        except FuseError as error:  # a loss has reached `lost_bytes`
            log.info("inode %x cannot be synced after the reboot of an OSD: %r", data.inode.ino, error)
        finally:
            del self._checks[data.inode.ino]

    # ------------------------------------------------------------------------------------------------------ barred changes

    def follow(self, notes: Mapping[str, Collection[int]]) -> None:
        """Name the files in which the mount itself writes the notes of each job that has a checkpoint."""
        self._notes = notes
        self._superseded.intersection_update(notes)

    def may_note_in(self, ino: int) -> bool:
        """Tell whether a file holds the notes of an attempt that still counts."""
        return any(ino in files and job not in self._superseded for job, files in self._notes.items())

    def supersede(self, job: str) -> None:
        """Another attempt may have started: the job's unsent changes are dropped wherever their leases have been evicted.

        So are xosd's in the volumes of checkpoints, for the mount cannot tell which job a half-written checkpoint is of.
        """
        volumes = {row.id for row in self._directory.state.volumes.values() if row.name.startswith(CHECKPOINTS_PREFIX)}
        checkpoints = (ino for ino in self._files_of("") if volume_of(ino) in volumes)
        self._barred |= dict.fromkeys((*self._files_of(job), *self._notes.get(job, ()), *checkpoints), Bar.SUPERSEDED)
        self._superseded.update(self._notes.keys() & {job})

        def is_superseded(made: Made[What]) -> bool:
            return covers(job, made.what.job) or (not made.what.job and volume_of(made.under[0]) in volumes)

        for session in self._sessions.values():
            session.outbox.bar(is_superseded, Bar.SUPERSEDED)
            session.outbox.drop_barred()

    def lost_locks(self, session: Session, locks: Mapping[LockRow, int]) -> None:
        """Fail the holders of lost locks, and bar their changes: a journal must not arrive after the next holder's commits.

        `locks` maps each lock to `LockBook.holder_of`.
        """
        paths = {key: self._inodes.path_of(row.ino) for row, key in locks.items() if key}
        for key, path in paths.items():
            self._lose(key, Loss(time.time(), path))
            self._on_lost_lock(key, path)
        jobs = {job for job in self._active if job_key(job) in paths}
        jobs.update(job for row, key in locks.items() if not key for job in self._holders_of(row))
        self._barred = {ino: Bar.LOCK_LOST for job in jobs for ino in self._files_of(job)} | self._barred
        session.outbox.bar(lambda made: made.what.job in jobs, Bar.LOCK_LOST)

    def _holders_of(self, lock: LockRow) -> Collection[str]:
        """Return the jobs that may have held a lock for which no job is on record, for example because it was just released."""
        job = self.task_of(lock.pid)
        return (job,) if job else ("", *self._written.get(lock.ino, ()))

    def _files_of(self, job: str) -> set[int]:
        """Return the inodes in which a job may have unsent changes; "" stands for all programs outside jobs."""
        if not job:
            of_jobs = () if self._all_jobs_as_one else self._active.values()
            return self._ledger.dirty().difference(*of_jobs, *self._notes.values())
        return set(filter(self._is_busy, self._inos_of(job)))

    def bar_of(self, ino: int) -> Bar | None:
        """Return why a file's unsent bytes must not be replayed, or None."""
        return self._barred.get(ino)

    # ----------------------------------------------------------------------------------------------------------- forgetting

    async def run(self) -> None:
        """Sweep for ever."""
        while True:
            await asyncio.sleep(SWEEP_S)
            self.sweep()

    def sweep(self) -> None:
        """Forget the stakes that are over."""
        self._threads.clear()
        self.refusals.sweep(time.monotonic())
        for job in list(self._active):
            self._retire(job)
        self._barred = {ino: reason for ino, reason in self._barred.items() if self._is_busy(ino) and not self._is_held(ino)}
        for ino, jobs in list(self._written.items()):
            durable_at = self._durable_at(ino)
            for job in [job for job, at in jobs.items() if at < durable_at and ino not in self._active.get(job, ())]:
                self.unsynced.remove(Change(job, ino, jobs.pop(job)))
            if not jobs:
                del self._written[ino]
        self._inherited = {key: busy for key, inos in self._inherited.items() if (busy := set(filter(self._is_busy, inos)))}
        if not self._written:
            self._rebooted.clear()
        if self.unsynced.has_inherited and time.monotonic() > self._began_s + INHERITED_S:
            self.unsynced.expire_inherited()
        if self._writers is not None and not self.unsynced.has_inherited:  # the ledger does not say in which sandbox a task runs
            recent = set(map(container_in, set(self._active).union(self.refusals.jobs, *self._written.values())))
            self._writers.keep_only(lambda job: job in recent or job_key(job) in self._losses or job_key(job) in self._inherited)

    def _retire(self, job: str) -> None:
        active = self._active.pop(job, set())
        if busy := {ino for ino in active if self._may_have_unsent(job, ino)}:
            self._active[job] = busy
        for ino in active - busy:
            self._ledger.end_stake(job, ino)

    def _may_have_unsent(self, job: str, ino: int) -> bool:
        inode = self._inodes.get(ino)
        return inode is not None and (inode.has_unsent or (job, ino) in self._opens)

    def _is_busy(self, ino: int) -> bool:
        inode = self._inodes.get(ino)
        return inode is not None and (inode.has_unsent or inode.opened.writers > 0)

    def _durable_at(self, ino: int) -> float:
        """Return the time before which all sent bytes of an inode are on the disks."""
        inode = self._inodes.get(ino)
        if ino in self._checks or self.unsynced.is_syncing(ino):
            return 0.0
        if inode is None or inode.layout is None or inode.data is None or not inode.data.busy:
            return time.time()
        self._directory.use_osds(inode.layout.osds)  # a reboot must be noticed, however long they are down
        return min((self._osds[node].beat_at for node in inode.layout.osds if node in self._osds), default=time.time()) - DURABLE_S
