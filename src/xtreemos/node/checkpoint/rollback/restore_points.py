"""Restore points: the states of a job's files to which a rollback can return.

When a job is restored from a checkpoint, its own changes since then are undone, and those of other programs stay. Before the job
changes a file, the mount process writes an undo record (`xtreemfs/rollback/undo_records.py`) to the job's undo log, which is the folder
`moments/LINE` in the user's checkpoint volume. Each restore point begins a new segment of that log. This module begins the
segments, and `node/checkpoint/rollback/undo_main.py` reads them.

Identifiers and stored names call a restore point a *moment*, and an undo log a *line*.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import secrets
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Annotated, Final, Literal, TypeVar

import msgspec

from xtreemos.errors import InternalError, RemoteError, Unreachable, XosError
from xtreemos.fabric import rpc
from xtreemos.foundation.beneath import open_below
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.tools import modules
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.values import outage_errnos
from xtreemos.node.checkpoint.rollback import child_marker, last_restore, undo_main
from xtreemos.node.checkpoint.rollback.expiry import REPLACED
from xtreemos.node.checkpoint.rollback.open_files import MAPPED, NO_LINKS, Opened, OtherLinks, opened_by
from xtreemos.node.checkpoint.rollback.preserved_inputs import ABANDONED_S, PreservedInputs, needless
from xtreemos.node.checkpoint.rollback.undo import FilesCannotGoBack, Terms
from xtreemos.node.checkpoint.rollback.undo_main import Done, Task, numbers
from xtreemos.node.volumes import thread_pools
from xtreemos.node.volumes.attempt_lease import file_operation
from xtreemos.node.volumes.checkpoint_volume import ShelfAway, Whose, acting_as, ask, ask_mount, folder_of, unprotected
from xtreemos.xtreemfs.client.jobs.roll import folder_beside
from xtreemos.xtreemfs.client.jobs.rollback_segment import GAP_SUFFIX, FilesNotKept, Followed
from xtreemos.xtreemfs.rollback.undo_records import bytes_name, snapshot_prefix

log = logging.getLogger(__name__)

T = TypeVar("T")

LINES: Final = "moments"
MARK_AGAIN_S: Final = 5.0
_LINE_NAME: Final = r"\A[0-9a-f]{12}\Z"
_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class RestorePoint(msgspec.Struct, frozen=True, array_like=True):
    """A state of a job's files to which a rollback can return: the beginning of segment `number` in the undo log `line`."""

    line: Annotated[str, msgspec.Meta(pattern=_LINE_NAME)]
    number: int
    name: str = ""
    """Of its checkpoint."""


class RestorePoints:
    """Creates and drops the restore points of one node's jobs, and rolls files back to them.

    `group` is the name of a job's control group, by which the mount knows the job. All methods may raise Unreachable, and the
    errors of `folder_of`.
    """

    def __init__(self, paths: NodePaths) -> None:
        self._paths = paths
        self._with_children: dict[str, tuple[Followed, asyncio.Future[None]]] = {}
        """By group, the segment that `note_child` has marked last or is marking."""
        self._marking = Tasks()

    async def presync(self, whose: Whose, group: str, *, since_at: float) -> None:
        """Sync a job's files while it still runs, so that `take` has little to do. Raises as `take`."""
        try:
            await ask_mount(self._paths, whose.vo, "fs.presync", timeout_s=None, uid=whose.uid, job=group, since_at=since_at)
        except RemoteError as error:
            if error.code != rpc.NoSuchMethod.code:  # the mount process may still be of an earlier release
                raise

    async def take(
        self, whose: Whose, group: str, pids: Sequence[int] | None, *, name: str = "", since_at: float = 0.0, links: OtherLinks = NO_LINKS
    ) -> bytes:
        """Return the record of this moment, at which a job is frozen or (`pids` is None) has not started. All that it has written is on the disks then.

        `name`: of the checkpoint that it is for. Going back to a moment ends the others of that name: a node has died before it could `drop` them.
        `since_at`: the start of the attempt, whose sandbox may have served other jobs before.

        Raises:
            FilesNotKept (also as RemoteError): there is no such moment; earlier ones are as good as they were.
            ShelfAway: the same, because the file servers do not answer.
        """
        written = await thread_pools.for_user(whose.uid, _written, whose, pids or (), links)
        before = self._followed(whose, group)
        followed = await self._begin(whose, before.line if before is not None else secrets.token_hex(6), mark=f"{name}.moment")
        record = msgspec.msgpack.encode(RestorePoint(followed.line, followed.number, name))
        try:
            await self._tell(whose, group, followed, moment=pids is not None, since_at=since_at, **written)
        except RemoteError:
            await self.drop(whose, record)
            raise
        return record

    async def join(
        self, whose: Whose, group: str, pids: Sequence[int], moment: bytes, *, since_at: float = 0.0, links: OtherLinks = NO_LINKS
    ) -> None:
        """As `take`, for a part of a parallel job: another part has taken the moment, and none has run since."""
        try:
            at = _moment(moment)
        except msgspec.DecodeError as error:
            raise FilesNotKept("that is no moment of files") from error
        written, followed = await thread_pools.for_user(whose.uid, _written, whose, pids, links), await self._share(whose, at.line)
        if followed is None or followed.number != at.number:
            raise FilesNotKept("the notes of the job's other parts are gone, or a restart of it writes them, too")
        await self._tell(whose, group, followed, moment=True, since_at=since_at, **written)

    async def follow_others(self, whose: Whose, moment: bytes, group: str) -> None:
        """As `follow`, for a part of a parallel job: it writes the segment that the others write, the last one. None: no checkpoint needs any."""
        if (followed := await self._share(whose, _moment(moment).line, self._followed(whose, group))) is not None:
            await self._tell(whose, group, followed)

    def is_followed(self, whose: Whose, group: str) -> bool:
        """Tell whether the mount notes a job's changes."""
        return self._followed(whose, group) is not None

    async def _share(self, whose: Whose, line: str, own: Followed | None = None) -> Followed | None:
        folder = await folder_of(self._paths, whose, make=False)
        try:
            return await thread_pools.for_user(whose.uid, _share_segment, whose, folder, line, own) if folder is not None else None
        except FileNotFoundError:
            return None
        except OSError as error:
            raise _not_noted(folder, error) from error

    async def follow(self, whose: Whose, moment: bytes, group: str) -> None:
        """Note the changes of a job that goes on here, for this moment and all others of its line. To be called before it runs."""
        line, followed = _moment(moment).line, self._followed(whose, group)
        if followed is None or followed.line != line:
            await self._tell(whose, group, await self._begin(whose, line))

    async def last_restored(self, whose: Whose, moment: bytes) -> tuple[int, str]:
        """Return `last_restore.latest` for a moment's line."""
        return await self._in_line(whose, moment, last_restore.latest) or (0, "")

    async def claim(self, whose: Whose, moment: bytes, job: str, generation: int) -> None:
        """Do `last_restore.claim` for a moment's line."""
        await self._in_line(whose, moment, lambda line: last_restore.claim(line, job, generation))

    async def note_child(self, whose: Whose, group: str) -> None:
        """Do `child_marker.mark` for a job that has a checkpoint. That continues if the caller gives up, as it does in an outage."""
        if (followed := self._followed(whose, group)) is None:
            return
        if group not in self._with_children or self._with_children[group][0] != followed:
            marking = self._marking.start(self._mark_child(whose, group, followed), f"record a child of {group}")
            self._with_children[group] = followed, marking
        await asyncio.wait([self._with_children[group][1]])

    async def has_had_children(self, whose: Whose, moment: bytes) -> bool:
        """Tell whether any attempt of a moment's line has started a child job."""
        return bool(await self._in_line(whose, moment, lambda line: child_marker.is_marked_since(line, 0)))

    async def _mark_child(self, whose: Whose, group: str, followed: Followed) -> None:
        moment = msgspec.msgpack.encode(RestorePoint(followed.line, followed.number))
        while self._followed(whose, group) is not None:
            try:
                return await self._in_line(whose, moment, lambda line: child_marker.mark(line, followed.number))
            except XosError as error:
                log.info("the child of %s is not recorded yet: %s", group, error)
                await asyncio.sleep(MARK_AGAIN_S)
        return None

    async def _in_line(self, whose: Whose, moment: bytes, work: Callable[[int], T]) -> T | None:
        """Work on the open folder of a line. None: the line is gone, which `go_back` reports."""

        def as_user(folder: Path) -> T:
            with acting_as(whose), _line(folder, _moment(moment).line, make=False) as fd:
                return work(fd)

        folder = await folder_of(self._paths, whose, make=False)
        try:
            return await thread_pools.for_user(whose.uid, as_user, folder) if folder is not None else None
        except (FileNotFoundError, NotADirectoryError, msgspec.DecodeError):
            return None
        except OSError as error:
            why = f"{folder}/{LINES} cannot be used: {error.strerror}"
            raise FilesCannotGoBack(why, "try again", is_lasting=False, is_outage=error.errno in outage_errnos.IN_TRANSFER) from error

    async def stand_ins(self, whose: Whose, moment: bytes) -> PreservedInputs:
        """Return the stand-ins of a moment. Raises FilesNotKept."""
        at, folder = _moment(moment), await folder_of(self._paths, whose, make=False)
        if folder is None:
            raise FilesNotKept("the volume of the job's checkpoints is gone")
        return PreservedInputs(self._paths, whose, folder / LINES / at.line, at.number, lambda work: self._in_line(whose, moment, work))

    async def sweep(self, whose: Whose, folder: Path, now_at: float) -> None:
        """Release the stand-ins that no `drop` has, as when a node of release 0.3 has removed their checkpoint. Also raises OSError."""
        for line, has_ended in await thread_pools.for_user(whose.uid, _unreleased, whose, folder, now_at):
            stand_ins = await self.stand_ins(whose, msgspec.msgpack.encode(RestorePoint(line, 0)))
            await stand_ins.release(has_ended=has_ended)

    async def go_back(self, whose: Whose, moment: bytes, group: str, terms: Terms) -> list[str]:
        """Undo what a job has changed since a moment, and `follow` it. Return lines for the user. It may be cut off, and done again.

        Raises:
            FilesCannotGoBack: the job must not be restored.
        """
        at, folder = _moment(moment), await folder_of(self._paths, whose, make=False)
        moments = await self._in_line(whose, moment, lambda line: _moments_beside(line, at)) or []
        if folder is None or at.number not in moments:
            raise FilesCannotGoBack("the notes of what the job has changed since its checkpoint are gone", "run the job anew")
        await self._tell(whose, group, await self._begin(whose, at.line))
        has_children = await self._in_line(whose, moment, lambda line: child_marker.is_marked_since(line, at.number))
        anywhere = unprotected(await ask(self._paths, whose, "volumes"))
        kept = {one.version for one in await (await self.stand_ins(whose, moment)).existing()}
        inputs = tuple(one for one in terms.inputs if one not in kept)
        terms = msgspec.structs.replace(terms, has_children=bool(has_children), inputs=inputs)
        task = msgspec.structs.replace(_task("undo", whose, folder, at), aside=f"{folder.name}/{REPLACED}/{group}", anywhere=anywhere, terms=terms)
        # Later moments need what is replaced now: the job may be restarted from one of those next.
        async with _program() as program, self.as_job(whose, group, program.pid, whole=moments[-1] > at.number):
            with file_operation(program.pid):
                done = await _do(program, task, lambda inos: self._find_uses(whose, at.line, inos))
        if done.refusal is not None:
            raise FilesCannotGoBack(*done.refusal, is_lasting=done.is_lasting, is_outage=done.is_outage)
        return done.lines

    async def _find_uses(self, whose: Whose, line: str, inos: list[int]) -> object:
        try:
            return await ask_mount(self._paths, whose.vo, "fs.uses", timeout_s=None, uid=whose.uid, inos=inos, line=line)
        except RemoteError as error:
            if error.code != rpc.NoSuchMethod.code:  # the mount process may still be of an earlier release
                raise FilesCannotGoBack(error.message, "try again later", is_lasting=False, is_outage=error.retry) from error
            return []

    async def drop(self, whose: Whose, moment: bytes, *, has_ended: bool = False, foresees: bool = False) -> str:
        """No checkpoint needs a moment any more: free what was kept for it alone. FilesNotKept, ShelfAway: that has not worked.

        `has_ended`: see `preserved_inputs.needless`. With `foresees`, return the result of `Rollback.foresee` for that moment.
        """
        at, folder = _moment(moment), await folder_of(self._paths, whose, make=False)
        if folder is None:
            return ""
        try:
            await (await self.stand_ins(whose, moment)).release(has_ended=has_ended)
        except FilesCannotGoBack as error:
            raise (ShelfAway.of(error.message) if error.is_outage else FilesNotKept(error.message)) from error
        async with _program() as program:
            try:
                with file_operation(program.pid):
                    done = await _do(program, msgspec.structs.replace(_task("drop", whose, folder, at), foresees=foresees))
            except TimeoutError as error:
                raise FilesNotKept("the job's lease has expired") from error
        if done.refusal is not None:
            raise ShelfAway.of(done.refusal[0]) if done.is_outage else FilesNotKept(*done.refusal)
        prefix = snapshot_prefix(at.line)
        for volume in done.volumes:
            with contextlib.suppress(RemoteError):  # the volume is gone or another's, or a second drop was faster
                for name in {
                    row["name"] for row in (await ask(self._paths, whose, "snapshots", name=volume))["snapshots"]
                } - done.snapshots:
                    number = name.removeprefix(prefix).partition("-")[0]
                    if name.startswith(prefix) and number.isdigit() and int(number) < done.open_from:
                        await ask(self._paths, whose, "rmsnapshot", name=volume, snapshot=name)
        if done.unseen:
            log.info("the conflicts in line %s are unknown: %s", at.line, done.unseen)
        return done.conflict

    def forget(self, group: str) -> None:
        """A job does not run here any more."""
        self._with_children.pop(group, None)
        for folder in self._rolls():
            for suffix in (".followed", ".heir", GAP_SUFFIX):
                if os.access(path := f"{folder}/{group}{suffix}", os.F_OK):  # rare, and an exception costs more than the look
                    Path(path).unlink(missing_ok=True)

    def _rolls(self) -> list[Path]:
        """Return the folder of each mount's entries."""
        try:
            with os.scandir(f"{self._paths.run}/fs") as vos:
                return [folder_beside(self._paths.mount_socket(vo.name)) for vo in vos if vo.is_dir()]
        except FileNotFoundError:
            return []

    def take_gaps(self) -> set[str]:
        """Return the groups whose changes the mounts have stopped noting since the last call, because a volume was full."""
        found = [path for folder in self._rolls() for path in folder.glob(f"[!.]*{GAP_SUFFIX}")]
        for path in found:
            path.unlink(missing_ok=True)
        return {path.stem for path in found}

    def _followed(self, whose: Whose, group: str) -> Followed | None:
        try:
            return msgspec.json.decode(
                (folder_beside(self._paths.mount_socket(whose.vo)) / f"{group}.followed").read_bytes(), type=Followed
            )
        except FileNotFoundError:
            return None

    async def _begin(self, whose: Whose, line: str, *, mark: str = "") -> Followed:
        folder = await folder_of(self._paths, whose, make=True)
        assert folder is not None, "it is made"
        try:
            return await thread_pools.for_user(whose.uid, _make_segment, whose, folder, line, mark)
        except OSError as error:
            raise _not_noted(folder, error) from error

    async def _tell(self, whose: Whose, group: str, followed: Followed, **more: object) -> None:
        """Large files may have to be copied: each step of that has its limit of time in the mount process."""
        await ask_mount(self._paths, whose.vo, "fs.follow", timeout_s=None, job=group, followed=followed, **more)

    @contextlib.asynccontextmanager
    async def as_job(self, whose: Whose, group: str, pid: int, *, whole: bool) -> AsyncIterator[None]:
        """Have the changes of a process noted as a job's. Unreachable: the mount process has ended meanwhile, so some may not have been."""
        with contextlib.closing(await rpc.connect_unix(self._paths.mount_socket(whose.vo))) as peer:
            await anext(aiter(peer.open("fs.undoing", {"job": group, "pid": pid, "bytes": whole}).events()))
            yield
            if peer.is_lost:
                raise Unreachable("the mount process has ended while the job's files went back", "try again")


def _not_noted(folder: Path | None, error: OSError) -> XosError:
    if error.errno in outage_errnos.IN_TRANSFER:
        return ShelfAway.of(str(error.strerror))
    return FilesNotKept(f"nothing can be noted in {folder}/{LINES}: {error.strerror}")


def _moment(record: bytes) -> RestorePoint:
    return msgspec.msgpack.decode(record, type=RestorePoint)


def line_of(record: bytes) -> str:
    """Return the line of a moment, which all parts, attempts and restarts of a job share."""
    return _moment(record).line


def _written(whose: Whose, pids: Sequence[int], links: OtherLinks) -> dict[str, object]:
    """Return what `fs.follow` has to know of the files that a frozen job has open for writing."""
    written = [one for one in opened_by(pids, links) if one.access != os.O_RDONLY]
    for one in written:
        if one.vo != whose.vo:
            raise FilesNotKept(f"the job writes {one.shown}, a file of another VO, which cannot go back with it")
    opened: dict[int, bool] = {}
    for one in _regular(whose, written):
        opened[one.ino] = opened.get(one.ino, False) or one.access == os.O_RDWR
    return {
        "open": list(opened.items()),
        "mapped": list({one.ino for one in written if one.fd == MAPPED} & opened.keys()),
        "appended": list(opened.keys() - {one.ino for one in written if not one.appends}),
        "names": _names(whose, [one for one in written if links and one.shown in links.values()]),
    }


def _names(whose: Whose, opened: list[Opened]) -> list[tuple[int, int, bytes]]:
    """Return rows of (inode, its directory's inode, its name there). The mount may know such a file only by the name that is gone."""
    try:
        with acting_as(whose):
            return [(one.ino, os.stat(os.path.dirname(one.path)).st_ino, os.fsencode(os.path.basename(one.path))) for one in opened]
    except OSError as error:
        raise FilesNotKept(f"the directory of a file that the job writes cannot be examined: {error.strerror}") from error


def _regular(whose: Whose, opened: list[Opened]) -> list[Opened]:
    """Return those that are files. The look at its name also has the mount process know that, if it was started after the open."""
    with acting_as(whose):
        return [one for one in opened if not os.path.lexists(one.path) or os.path.isfile(one.path)]


@contextlib.contextmanager
def _line(folder: Path, line: str, *, make: bool) -> Iterator[int]:
    """Open the folder of a line, through no link."""
    with contextlib.ExitStack() as opened:
        opened.callback(os.close, top := os.open(folder, _FOLDER))
        opened.callback(os.close, fd := open_below(top, (LINES, line), _FOLDER, create_mode=0o700 if make else None))
        yield fd


def _unreleased(whose: Whose, folder: Path, now_at: float) -> list[tuple[str, bool]]:
    """Return the lines with needless stand-ins, and whether each is abandoned."""
    found = []
    with acting_as(whose), contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as opened:
        opened.callback(os.close, top := os.open(folder / LINES, _FOLDER))
        for entry in opened.enter_context(os.scandir(top)):
            if not (re.match(_LINE_NAME, entry.name) and entry.is_dir(follow_symlinks=False)):
                continue
            with contextlib.suppress(FileNotFoundError), _line(folder, entry.name, make=False) as line:  # a drop was faster
                names, has_ended = os.listdir(line), now_at - os.fstat(line).st_mtime > ABANDONED_S
                if needless(names, 0, has_ended=has_ended):
                    found.append((entry.name, has_ended))
    return found


def _moments_beside(line: int, at: RestorePoint) -> list[int]:
    """End the other moments of a checkpoint; return all of its open line that are left."""
    same = numbers(os.listdir(line), f".{at.name}.moment")
    for number in set(same) - {at.number} if at.name and at.number in same else ():
        os.unlink(f"{number}.{at.name}.moment", dir_fd=line)
    return numbers(os.listdir(line), ".moment")


def _make_segment(whose: Whose, folder: Path, line: str, mark: str) -> Followed:
    with acting_as(whose), _line(folder, line, make=True) as fd:
        # By the clock, so that none comes twice after a line was removed.
        number, inos = max(time.time_ns() // 1000, max(numbers(os.listdir(fd), ".notes"), default=0) + 1), {}
        for suffix in filter(None, (mark, "bytes", "notes")):  # a drop that sees the notes sees the moment
            inos[suffix] = _make(fd, f"{number}.{suffix}")
        os.fsync(fd)
    return Followed(whose.uid, line, number, inos["notes"], inos["bytes"])


def _share_segment(whose: Whose, folder: Path, line: str, own: Followed | None) -> Followed | None:
    """Become a writer of a line's last segment. None: there is none, or it is `own`."""
    with acting_as(whose), _line(folder, line, make=False) as fd:
        number, writer = max(numbers(os.listdir(fd), ".notes"), default=None), secrets.token_hex(4)
        if number is None or (own is not None and (own.line, own.number) == (line, number)):
            return None
        notes, old_bytes = os.stat(f"{number}.notes", dir_fd=fd, follow_symlinks=False).st_ino, _make(fd, bytes_name(number, writer))
        os.fsync(fd)
    return Followed(whose.uid, line, number, notes, old_bytes, writer)


def _make(folder: int, name: str) -> int:
    """Make an empty file; return its inode."""
    made = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)
    try:
        return os.fstat(made).st_ino
    finally:
        os.close(made)


def _task(what: Literal["undo", "drop"], whose: Whose, folder: Path, at: RestorePoint) -> Task:
    return Task(what, whose.uid, whose.groups, str(folder.parent), f"{folder.name}/{LINES}/{at.line}", at.number)


@contextlib.asynccontextmanager
async def _program() -> AsyncIterator[asyncio.subprocess.Process]:
    """Start `undo_main.py`, which waits for its task."""
    pipe = asyncio.subprocess.PIPE
    program = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        undo_main.__name__,
        stdin=pipe,
        stdout=pipe,
        stderr=pipe,
        cwd="/",
        env={**os.environ, "PYTHONPATH": str(modules())},
    )
    try:
        yield program
    finally:
        with contextlib.suppress(ProcessLookupError):
            program.kill()
        await program.wait()


async def _do(
    program: asyncio.subprocess.Process, task: Task, find_uses: Callable[[list[int]], Awaitable[object]] | None = None
) -> Done:
    assert program.stdin is not None
    assert program.stdout is not None
    program.stdin.write(msgspec.json.encode(task) + b"\n")
    while (line := await program.stdout.readline()).startswith(b"[") and find_uses is not None:
        program.stdin.write(msgspec.json.encode(await find_uses(msgspec.json.decode(line, type=list[int]))) + b"\n")
    said, errors = await program.communicate()
    if program.returncode:
        last = errors.decode(errors="replace").strip().rpartition("\n")[2]
        raise InternalError(f"the notes in {task.top}/{task.line} could not be worked on: {last[:200] or 'the program was killed'}")
    return msgspec.json.decode(said, type=Done)
