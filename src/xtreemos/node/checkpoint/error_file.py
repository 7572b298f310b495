"""Copies a job's notices (`node/jobs/notices.py`) into its error file: that of a batch script, or of `xos sub -o`.

The job has usually opened that file without O_APPEND, and would overwrite a line that somebody else appends. So while the job runs,
a notice is written through the job's own open file, whose offset then moves for both. The notice waits until the job has opened
the file, which may truncate it. Only when no process is left is the file opened by its path.

The file may also take the job's standard output, which may be its result. `lines_of` and `add_lines` have the rules that protect it.

A rollback is refused if another program has written to a file of the job, so the mount counts each write as the job's. A write also
has the job's turn: a checkpoint contains either the line and the notice's mark `is_written`, or neither.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import errno
import fcntl
import fnmatch
import functools
import glob
import logging
import os
import re
import stat
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final, NamedTuple

from xtreemos.aem import checkpoint_rules
from xtreemos.aem.definition import legacy, outputs
from xtreemos.aem.detached.model import Cause
from xtreemos.aem.jobspec import JobSpec, volume_at
from xtreemos.aem.usage_samples import Notice
from xtreemos.errors import XosError
from xtreemos.foundation import portable
from xtreemos.foundation.beneath import open_below
from xtreemos.foundation.jobd.model import STDERR
from xtreemos.foundation.jobd.reasons import REASON_FENCED
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.node.checkpoint.image.dump_restore import Checkpointer
from xtreemos.node.checkpoint.operations import Checkpoints
from xtreemos.node.checkpoint.rollback.input_versions import DELETED
from xtreemos.node.jobs import notices
from xtreemos.node.jobs.hooks import JobHook, KnownToJobd, Start
from xtreemos.node.jobs.refusals import NeverRestored
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.volumes import thread_pools
from xtreemos.node.volumes.checkpoint_volume import Whose, acting_as

log = logging.getLogger(__name__)

LOOK_S: Final = (0.05, 10.0)
"""The first and the longest pause between two tries."""
LINE_END_S: Final = 5.0
"""A notice waits so long for the program to finish its line."""
END_S: Final = 10.0
"""The report of a job's end waits so long for the file."""
PROCESSES_MAX: Final = 64
SAMPLE_BYTES: Final = 4096
"""A file is binary if so much of its beginning or its end has a NUL."""
DESCRIPTORS: Final = (2, 3, 10, 11, 12)
"""Standard error; the copy of a batch script's watcher; and where a shell saves it while a command has another one."""
_ANY_NODE: Final = "\0"

Opener = Callable[[Whose], contextlib.AbstractContextManager[int]]
Add = Callable[[int, str], bool]
"""`add_lines` with its options."""


class NoTextFile(OSError):
    """The file never gets a notice."""


class Descriptor(NamedTuple):
    """An open file of a job's process. `path` is as the job sees it."""

    pid: int
    fd: int
    path: str


@dataclass(slots=True)
class _Target:
    """The error file of one attempt. `paths`: the names that it may have, in which a node's name is `_ANY_NODE`."""

    spec: JobSpec
    paths: Sequence[str]
    seen: str = ""
    """Its path when a process last had it open."""
    writer: asyncio.Task[None] | None = None

    @property
    def is_result(self) -> bool:
        """Whether it is the file of `-o`, whose user cannot send standard error elsewhere."""
        return legacy.outputs_of(self.spec)[0] is not None and not legacy.error_words_of(self.spec)


class ErrorFiles(JobHook):
    """Writes to the error files of one node's jobs. A job without notices costs nothing."""

    def __init__(self, saver: Checkpointer, checkpoints: Checkpoints) -> None:
        self._saver = saver
        self._jobs = saver.jobs
        self._checkpoints = checkpoints
        self._targets: dict[str, _Target] = {}
        self._tasks = Tasks()

    async def prepare(self, start: Start) -> None:
        spec = start.spec
        if spec.after_loss and spec.keep_s is None and not (spec.resume or spec.drives_parts or start.running.arrives):
            start.running.notes.append(checkpoint_rules.begins_anew(spec.after_loss))

    def noticed(self, running: RunningAttempt) -> None:
        if running.key not in self._targets and running.detached and running.is_attempt:
            with contextlib.suppress(XosError):  # its end is recorded already
                self._aim(running, self._jobs.spec_of(running))
        target = self._targets.get(running.key)
        if target is not None and target.paths and running.exit is None and (target.writer is None or target.writer.done()):
            target.writer = self._tasks.start(self._write_while_running(running, target), f"notices of {running.key}")

    def take_from_driver(self, running: RunningAttempt, text: str, paths: Sequence[str]) -> None:
        """Add a notice of a parallel job to the file that the script in this part has opened. Only the driver knows its `paths`."""
        if running.key not in self._targets:
            self._targets[running.key] = _Target(self._jobs.spec_of(running), paths)
        if not notices.has_lately(self._jobs.paths.jobs / running.key, text):  # the driver also passes on what this node has said
            self._jobs.record(running, [text])
        self.noticed(running)

    async def resume(self, running: RunningAttempt) -> None:
        self._continue(running)

    async def recover(self, known: KnownToJobd, life: str) -> None:  # noqa: ARG002
        for running in self._jobs.live.values():
            self._continue(running)

    async def failed_to_start(self, start: Start, error: XosError) -> None:
        """No other node may ever run the job, so this one says why. A later attempt truncates that line or rolls it back."""
        if isinstance(error, NeverRestored) and self._aim(start.running, start.spec).paths:
            line = notices.line_of(Notice(time.time(), checkpoint_rules.not_restored(self._jobs.node, error.line())))
            await self._write_at_end(start.running, lambda: line)

    async def ended(self, running: RunningAttempt, cause: Cause) -> None:
        target, folder = self._targets.get(running.key), self._jobs.paths.jobs / running.key
        if target is None or not target.paths or cause is not Cause.EXITED or running.has_moved or running.why == REASON_FENCED:
            return

        def take() -> str:  # an end may be reported again
            notices.mark_written(folder, waiting := notices.unwritten(folder))
            return lines_of(waiting, is_result=_has_result(running, target))

        await self._write_at_end(running, take)

    def release(self, running: RunningAttempt) -> None:
        if (target := self._targets.pop(running.key, None)) is not None and target.writer is not None:
            target.writer.cancel()

    def _continue(self, running: RunningAttempt) -> None:
        """Take up the notices that another node or an earlier xosd has not written."""
        if running.detached and notices.unwritten(self._jobs.paths.jobs / running.key):
            self.noticed(running)

    def _aim(self, running: RunningAttempt, spec: JobSpec) -> _Target:
        paths = outputs.error_files_of(spec, running.job, _ANY_NODE)
        return self._targets.setdefault(running.key, _Target(spec, paths))

    # -- while the job runs ----------------------------------------------------------------------------------------------

    async def _write_while_running(self, running: RunningAttempt, target: _Target) -> None:
        folder, pause_s, found_s = self._jobs.paths.jobs / running.key, LOOK_S[0], 0.0
        while running.exit is None and notices.unwritten(folder):
            try:
                if descriptor := await self._find(running, target):
                    found_s, target.seen = found_s or time.monotonic(), descriptor.path
                    may_break = time.monotonic() - found_s >= LINE_END_S
                    if await self._write_through(running, descriptor, may_break=may_break, is_result=target.is_result):
                        pause_s, found_s = LOOK_S[0], 0.0
            except (XosError, OSError) as error:
                log.info("the error file of %s lacks a notice so far: %s", running.key, error)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, LOOK_S[1])

    async def _find(self, running: RunningAttempt, target: _Target) -> Descriptor | None:
        if running.arrives or running.state not in ("running", "stopped"):
            return None
        return await thread_pools.locally(find_descriptor, self._saver.pids(running), target.paths)

    async def _write_through(self, running: RunningAttempt, descriptor: Descriptor, *, may_break: bool, is_result: bool) -> bool:
        folder, add = self._jobs.paths.jobs / running.key, functools.partial(add_lines, may_break=may_break, is_result=is_result)
        async with self._saver.turn(running):
            waiting = notices.unwritten(folder)
            text = lines_of(waiting, is_result=is_result)
            try:
                is_done = not text or await self._write(running, lambda whose: borrowed(whose, descriptor), text, add)
            except NoTextFile as error:
                log.info("the error file of %s gets no notice: %s", running.key, error)
                is_done = True
            if is_done:
                notices.mark_written(folder, waiting)
        return is_done

    # -- without a process -----------------------------------------------------------------------------------------------

    async def _write_at_end(self, running: RunningAttempt, text: Callable[[], str]) -> None:
        writing = self._tasks.start(self._append(running, self._targets[running.key], text), f"last notices of {running.key}")
        await asyncio.wait([writing], timeout=END_S)

    async def _append(self, running: RunningAttempt, target: _Target, text: Callable[[], str]) -> None:
        await self._saver.wait_turn_over(running)
        if not (lines := text()):
            return
        spec, moments, whose = target.spec, self._saver.moments, self._saver.whose_job(running)
        paths = [path.replace(_ANY_NODE, self._jobs.node) for path in (target.seen, *target.paths)]
        joins = is_rolled_back(spec) and not moments.is_followed(whose, running.container)
        add = functools.partial(add_lines, may_break=True, is_result=_has_result(running, target))
        try:
            with running.lease.covering():
                if joins:
                    await self._checkpoints.follow_own(running, spec)
                await self._write(running, lambda whose: appending(whose, paths, spec), lines, add)
        except (XosError, OSError) as error:
            log.info("the error file of %s lacks its last notices: %s", running.key, error)
        finally:
            if joins or running.exit is None:
                moments.forget(running.container)

    async def _write(self, running: RunningAttempt, opener: Opener, text: str, add: Add) -> bool:
        """Write with the user's rights, in a thread of its own, because the mount is told which thread acts for the job."""
        whose, moments, loop = self._saver.whose_job(running), self._saver.moments, asyncio.get_running_loop()

        def write() -> bool:
            with opener(whose) as fd:
                return add(fd, text)

        async with contextlib.AsyncExitStack() as stack:
            thread = ThreadPoolExecutor(1, "error-file")
            stack.callback(thread.shutdown, wait=False)
            if moments.is_followed(whose, running.container):
                thread_id = await loop.run_in_executor(thread, threading.get_native_id)
                await stack.enter_async_context(moments.as_job(whose, running.container, thread_id, whole=True))
            return await loop.run_in_executor(thread, contextvars.copy_context().run, write)


def _has_result(running: RunningAttempt, target: _Target) -> bool:
    return target.is_result and running.exit is not None and checkpoint_rules.ended_well(running.exit)


def lines_of(waiting: Sequence[Notice], *, is_result: bool) -> str:
    """Return the lines for an error file. A result gets only warnings, so that an ordinary restore or retry leaves it exact. Pure."""
    return "".join(notices.line_of(one) for one in waiting if not is_result or checkpoint_rules.is_about_protection(one.text))


def is_rolled_back(spec: JobSpec) -> bool:
    """Tell whether a restore would roll a job's error file back. The file of a driver's `-o` belongs to none of its parts. Pure."""
    return bool(spec.resume or legacy.has_keep(spec)) and not (spec.drives_parts and legacy.outputs_of(spec)[0])


def find_descriptor(pids: Sequence[int], paths: Sequence[str]) -> Descriptor | None:
    """Return the eldest process's descriptor of a file with one of these paths.

    A folder may be a link, so the file's name alone also counts, but only for standard error: a result may have the same name.
    """
    opened = list(_writable_descriptors(pids[:PROCESSES_MAX]))
    ends = tuple(f"/{path}" for path in paths if not path.startswith("/"))
    if exact := next((one for one in opened if one.path in paths or one.path.endswith(ends)), None):
        return exact
    # The patterns of fnmatch take no exponential time, however many wildcards a user puts into a name.
    names = [re.compile(fnmatch.translate(glob.escape(os.path.basename(path)).replace(_ANY_NODE, "?*"))) for path in paths]
    return next((one for one in opened if one.fd == STDERR and any(name.match(os.path.basename(one.path)) for name in names)), None)


def _writable_descriptors(pids: Sequence[int]) -> Iterator[Descriptor]:
    for pid in pids:
        for fd in DESCRIPTORS:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if os.lstat(link := f"/proc/{pid}/fd/{fd}").st_mode & stat.S_IWUSR:
                    yield Descriptor(pid, fd, _path_of(link))


def _path_of(link: str) -> str:
    """Return the path of an open file. /proc also calls a file deleted whose directory entry the mount has only invalidated."""
    return os.readlink(link).removesuffix(DELETED)


@contextlib.contextmanager
def borrowed(whose: Whose, descriptor: Descriptor) -> Iterator[int]:
    """Act as a user on the very open file that one of their processes has. Raises OSError."""
    with contextlib.ExitStack() as opened:
        opened.callback(os.close, process := portable.pidfd_open(descriptor.pid))
        opened.callback(os.close, fd := portable.pidfd_getfd(process, descriptor.fd))
        opened.enter_context(acting_as(whose))
        if _path_of(f"/proc/thread-self/fd/{fd}") != descriptor.path:
            raise OSError(errno.ESTALE, "the process has another file now")
        yield fd


@contextlib.contextmanager
def appending(whose: Whose, paths: Sequence[str], spec: JobSpec) -> Iterator[int]:
    """Act as a user on the first of these files that is in a volume which the job may write. No link is followed. Raises OSError."""
    for path in map(os.path.normpath, paths):
        volume = volume_at(path, spec.user, spec.vo)
        if not volume or (spec.volumes is not None and spec.volumes.get(volume) != "rw"):
            continue
        *folders, name = volume, *path.split("/")[3 if path.startswith("/home/") else len(GRID_FILES.parts) + 2 :]
        with acting_as(whose), contextlib.ExitStack() as opened:
            try:
                opened.callback(os.close, top := os.open(GRID_FILES / spec.vo, os.O_PATH | os.O_DIRECTORY))
                opened.callback(os.close, folder := open_below(top, folders, os.O_PATH | os.O_DIRECTORY))
                opened.callback(os.close, fd := open_below(folder, [name], os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK))
            except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
                continue
            yield fd
            os.fsync(fd)
            return
    raise FileNotFoundError(errno.ENOENT, "the job's volumes have no such file")


def add_lines(fd: int, text: str, *, may_break: bool, is_result: bool = False) -> bool:
    """Write whole lines at the end of an open file. Return False instead if that would harm its contents now.

    Args:
        fd: it must append, or stand at the file's end.
        text: the lines.
        may_break: they may come in the middle of a line of the program.
        is_result: they come only behind a complete line, in spite of `may_break`. An empty file may yet become binary.

    Raises:
        NoTextFile: it is binary, or no stored file. Devices and the files of /proc or /sys would see xosd's capabilities.
        OSError: it cannot be written.
    """
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode) or not os.fstatvfs(fd).f_blocks:
        raise NoTextFile(errno.EINVAL, "it is no ordinary file")
    if not fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND and os.lseek(fd, 0, os.SEEK_CUR) < status.st_size:
        return False
    if b"\0" in (sample := _sample(fd, status.st_size)):
        raise NoTextFile(errno.EINVAL, "it is binary")
    is_within_line = bool(sample) and not sample.endswith(b"\n")
    if (is_within_line and not may_break) or (is_result and not sample.endswith(b"\n")):
        return False
    os.write(fd, b"\n" * is_within_line + text.encode(errors="replace"))
    return True


def _sample(fd: int, size_bytes: int) -> bytes:
    """Return the beginning and the end of a file; nothing if its user may not read it."""
    with contextlib.suppress(PermissionError), open(f"/proc/thread-self/fd/{fd}", "rb", buffering=0) as file:
        return b"".join(os.pread(file.fileno(), SAMPLE_BYTES, offset) for offset in (0, max(0, size_bytes - SAMPLE_BYTES)))
    return b""
