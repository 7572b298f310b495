"""Copies the GPU state of a job's processes into their own memory and back, with NVIDIA's `cuda-checkpoint`.

    running --lock--> locked --checkpoint--> checkpointed --restore--> locked --unlock--> running

A checkpointed process has no device file open, so CRIU can save it. Its threads run on, and wait in their next CUDA call. The driver
does not keep a process sound if `checkpoint` or `restore` fails. So a record on the disk names these steps before they begin, and a
process is unlocked only after both have provably succeeded. The tool runs in the job's sandbox, so its output is the job's own claim.

Source: the README of NVIDIA/cuda-checkpoint, and "CUDA Checkpointing" in the reference of the CUDA driver API.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
from msgspec.structs import replace

from xtreemos.foundation.criu import obstacles
from xtreemos.foundation.jobd.model import NotSaved
from xtreemos.foundation.linux.process_exit import is_exiting
from xtreemos.foundation.linux.proctree import pid_inside
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.gpus import driver
from xtreemos.node.gpus.probe import CHECKPOINT_TOOL, PROGRAMS, UVM

FILE: Final = "cuda-suspended"
"""The record, in the attempt's folder. It is part of the job's image."""
PROCESSES_MAX: Final = 64
LOCK_S: Final = 30.0
"""A process must finish the work that it has submitted to the card in this time."""
ASK_S: Final = 150.0
COPY_S: Final = 600.0
SAVE_S: Final = 600.0
"""A save begins no step after this time. The job can delay each step, and other jobs' checkpoints wait for the save."""
RUNNING, LOCKED, CHECKPOINTED = "running", "locked", "checkpointed"
_RECORD_BYTES_MAX: Final = 4096
_UVM_AREA: Final = re.compile(rf"^([0-9a-f]+)-([0-9a-f]+) \S+ \S+ \S+ \d+ +/dev/{UVM}$".encode(), re.MULTILINE)
_FAILED: Final = "failed"
_ENV: Final = (f"PATH={driver.TOOLS}:{PROGRAMS}", f"LD_LIBRARY_PATH={driver.LIBRARIES}", "LC_ALL=C")

Execute = Callable[[dict[str, Any]], Awaitable[Any]]
"""Calls jobd's `exec` for the job, with these further parameters."""


class _Record(msgspec.Struct, frozen=True):
    """The processes that may not be `running`, by their numbers in the sandbox, and the card that they have used.

    While a step can damage a process, `awaited` has that process and the state that proves the step's success.
    """

    uuid: Annotated[str, msgspec.Meta(pattern=r"\A[\w-]{1,80}\Z")]
    pids: Annotated[tuple[int, ...], msgspec.Meta(max_length=PROCESSES_MAX)]
    awaited: tuple[int, str] | None = None
    failure: Annotated[str, msgspec.Meta(pattern=r"\A[^\x00-\x1f\x7f-\x9f]{0,400}\Z")] = ""


def users_of_cards(pids: Iterable[int]) -> list[int]:
    """Return those processes that have a GPU's device file open or mapped. It blocks."""
    return [pid for pid in pids if any(map(obstacles.GPU.match, obstacles.open_files([pid])))]


def unified_bytes(pids: Iterable[int]) -> int:
    """Return the most that one process has mapped of the unified memory driver: a little for each context, and all managed memory."""
    return max(map(_unified_bytes_of, pids), default=0)


def _unified_bytes_of(pid: int) -> int:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the process has ended
        areas = _UVM_AREA.findall(Path(f"/proc/{pid}/maps").read_bytes())  # as text, a carriage return in a name would begin a line
        return sum(int(end, 16) - int(start, 16) for start, end in areas)
    return 0


class Suspension:
    """The GPU state of one attempt, for one save or restore. `pids` returns the attempt's present processes."""

    def __init__(self, folder: Path, execute: Execute, pids: Callable[[], Sequence[int]]) -> None:
        self._path = folder / FILE
        self._execute = execute
        self._pids = pids
        self._save_ends_s = time.monotonic() + SAVE_S

    async def lock(self, uuid: str, pids: Sequence[int]) -> None:
        """Block the CUDA calls of these processes. Call `restore` and `unlock` afterwards, whatever happens. Raises XosError."""
        inner = tuple(filter(None, map(pid_inside, pids)))
        if len(inner) > PROCESSES_MAX:
            raise NotSaved(f"more than {PROCESSES_MAX} of its processes use the GPU")
        for pid in self._in_time(inner):
            try:
                await self._state(pid)
            except NotSaved as error:
                hint = "; if that process is a forked worker, start it by `spawn` or `forkserver`" if len(inner) > 1 else ""
                raise NotSaved(f"its process {pid} has the GPU open, but {error.message}{hint}") from error
        self._write(_Record(uuid, inner))
        for pid in self._in_time(inner):
            await self._act("lock", pid, "--timeout", f"{LOCK_S * 1000:.0f}")

    async def checkpoint(self) -> None:
        """Move the state of the locked processes into their memory. Raises XosError."""
        record = self._read()
        for pid in self._in_time(record.pids):
            await self._risk(record, "checkpoint", pid, CHECKPOINTED)

    def _in_time(self, pids: Iterable[int]) -> Iterator[int]:
        """Yield the processes for the next step of a save. Raises NotSaved between two steps, which damages no process."""
        for pid in pids:
            if time.monotonic() > self._save_ends_s:
                raise NotSaved(f"saving the state of its GPU has taken more than {SAVE_S:g} s")
            yield pid

    async def restore(self, uuid: str, *, always_maps: bool = False) -> None:
        """Put the state of all checkpointed processes on a card. Raises NotSaved if a process may be damaged, and jobd's errors."""
        record = self._read()
        if record.awaited:
            with self._unless_ended(pid := record.awaited[0]):
                if record.failure or await self._state(pid) != record.awaited[1]:
                    raise NotSaved(record.failure or f"{CHECKPOINT_TOOL} has not finished a step")
        record = replace(record, awaited=None, failure="")
        options = () if uuid == record.uuid and not always_maps else ("--device-map", f"{record.uuid}={uuid}")
        for pid in filter(self._exists, record.pids):
            with self._unless_ended(pid):
                if await self._state(pid) == CHECKPOINTED:
                    await self._risk(record, "restore", pid, LOCKED, *options)
        self._write(record)

    async def unlock(self) -> bool:
        """Let the restored processes continue, and remove the record. Returns whether all still exist. Raises as `restore` does."""
        pids = self._read().pids
        for pid in filter(self._exists, pids):
            with self._unless_ended(pid):
                if await self._state(pid) != RUNNING:
                    await self._act("unlock", pid)
        self._path.unlink(missing_ok=True)
        return all(map(self._exists, pids))

    @contextlib.contextmanager
    def _unless_ended(self, pid: int) -> Iterator[None]:
        """A process may end at any step, because its threads run on. It is then not damaged, and its own exit status counts."""
        try:
            yield
        except NotSaved:
            if self._exists(pid):
                raise

    async def _risk(self, record: _Record, action: str, pid: int, result: str, *options: str) -> None:
        self._write(replace(record, awaited=(pid, result)))
        try:
            await self._act(action, pid, *options, timeout_s=COPY_S)
        except NotSaved as error:
            self._write(replace(record, awaited=(pid, _FAILED), failure=error.message))
            raise
        self._write(replace(record, awaited=None))

    def _exists(self, pid: int) -> bool:
        return any(pid_inside(one) == pid and not is_exiting(one) for one in self._pids())

    async def _state(self, pid: int) -> str:
        return await self._run("get-state", ["--get-state", "--pid", str(pid)], ASK_S)

    async def _act(self, action: str, pid: int, *options: str, timeout_s: float = ASK_S) -> None:
        await self._run(action, ["--action", action, "--pid", str(pid), *options], timeout_s)

    async def _run(self, step: str, arguments: list[str], timeout_s: float) -> str:
        result = await self._execute({"argv": [CHECKPOINT_TOOL, *arguments], "env": _ENV, "timeout_s": timeout_s})
        last = "".join(filter(str.isprintable, result["output"].strip().rpartition("\n")[2][:200]))
        if result["code"] is None:
            raise NotSaved(f"{CHECKPOINT_TOOL} has not finished `{step}` within {timeout_s:g} s")
        if result["code"]:
            raise NotSaved(f"{CHECKPOINT_TOOL} has failed at `{step}`: {last or 'it gave no reason'}")
        return last

    def _read(self) -> _Record:
        try:
            with self._path.open("rb") as file:
                return msgspec.json.decode(file.read(_RECORD_BYTES_MAX), type=_Record)
        except msgspec.DecodeError as error:
            raise NotSaved("the record of its GPU state cannot be read") from error

    def _write(self, record: _Record) -> None:
        """The image has a hard link to the record, so the file is replaced, never changed."""
        write_atomically(self._path, msgspec.json.encode(record))
