"""jobd's side of a checkpoint or a migration: the `hold` call freezes and dumps one job, which then resumes here or is killed.

    freeze --> streams are noted --> CRIU --> EVENT `saved` --+--> the call is closed: thaw
                                                              +--> EVENT `leave`: kill --> RESULT

With `hides`, the EVENT `frozen` follows the freeze, and CRIU starts when the caller has answered with the EVENT `hide`.

The processes stay as they are during the dump, and until the caller has decided. The job resumes whenever anything else happens. So
a migration that fails anywhere, also by the caller's death, costs the job nothing but a pause.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from xtreemos.errors import XosError
from xtreemos.foundation.ipc.frames import BadFrame, Frame, Kind
from xtreemos.foundation.jobd.connection import Connection
from xtreemos.foundation.jobd.container import DUMP_LOG, REFUSAL_NAME, Runtime, complaint, criu_complaint
from xtreemos.foundation.jobd.job import Job
from xtreemos.foundation.jobd.loop import Loop
from xtreemos.foundation.jobd.model import SAVED_NAME, NotSaved
from xtreemos.foundation.linux.cgroups import Cgroups
from xtreemos.foundation.linux.process_exit import stat_fields

LOOK_S = 0.002
STILL_S = 5.0  # a process that waits for a server stands still only when it has its answer
# States of threads in a frozen group. The kernel counts a thread as frozen while it waits for a child to execute a program, but
# CRIU would wait for that thread in vain. A thread that is still runnable may be about to begin such a wait.
RUNNABLE, IN_VFORK = "R", "D"


class Wanted(msgspec.Struct, frozen=True):
    """The parameters of the call: the job, an empty folder for its images, and its user's number."""

    job: str
    images: str
    uid: int
    reserve_bytes: int = 0
    """The space that must stay free on the disk of the images."""
    hides: bool = False
    """The caller carries some of the job's memory by itself."""
    replaces: bool = False
    """The image will replace the job's last checkpoint, so a job that is ending is refused."""


class Hidden(msgspec.Struct, frozen=True, tag="hide"):
    """The areas whose pages CRIU must leave out: rows of (pid, start, end)."""

    areas: list[tuple[int, int, int]]


class Hold:
    """The channel of one such call."""

    def __init__(self, loop: Loop, runtime: Runtime, cgroups: Cgroups, job: Job, wanted: Wanted, line: tuple[Connection, int]) -> None:
        self._loop = loop
        self._runtime = runtime
        self._cgroups = cgroups
        self._job = job
        self._wanted = wanted
        self._connection, self._channel = line
        self._until_s = time.monotonic() + STILL_S
        self._saving = False  # CRIU is at it, and must not be disturbed
        self._awaits_areas = False
        self._saved = False
        self._over = False

    def begin(self) -> None:
        """Freeze the job; all else follows."""
        self._connection.channels[self._channel] = self
        self._job.begin_saving(lambda: self._fail("it got a signal meanwhile"))
        self._freeze()

    def _freeze(self) -> None:
        if not self._over:
            self._cgroups.freeze(self._job.group)
            self._look()

    def _look(self) -> None:
        group = self._job.group
        if self._over:
            return
        if self._job.ended:
            self._fail("it has ended")
        elif time.monotonic() > self._until_s:
            self._fail(f"it did not stand still within {STILL_S:g} s")
        elif not self._cgroups.frozen(group) or RUNNABLE in (states := _thread_states(group.v2)):
            self._loop.call_later(LOOK_S, self._look)
        elif IN_VFORK in states:
            self._cgroups.thaw(group)
            self._loop.call_later(LOOK_S, self._freeze)
        elif self._wanted.replaces and self._job.is_ending():
            self._fail("it has just been told to end, or has lost a process")
        elif self._wanted.hides:
            self._awaits_areas = True
            self._connection.send(Kind.EVENT, self._channel, {"type": "frozen"})
        else:
            self._save([])

    def _on_areas(self, body: object) -> None:
        self._awaits_areas = False
        try:
            hidden = msgspec.convert(body, Hidden)
        except msgspec.ValidationError as error:
            raise BadFrame("a frozen job is told which areas to hide") from error
        if self._job.ended:
            self._fail("it has ended")
        elif not self._over:
            self._save(hidden.areas)

    def _save(self, hidden: list[tuple[int, int, int]]) -> None:
        request, images = self._job.request, self._wanted.images
        said, says = os.pipe2(os.O_CLOEXEC)
        try:
            saved = self._job.saved()
            Path(images, SAVED_NAME).write_bytes(msgspec.msgpack.encode(saved))
            argv = self._runtime.save_argv(request, images, self._wanted.uid, self._job.pid or 0)
            env = self._runtime.save_env(request, self._job.pid or 0, self._wanted.reserve_bytes)
            if hidden:
                listed = self._job.folder / "hidden"
                listed.write_text("".join(f"{pid} {start} {end}\n" for pid, start, end in hidden))
                env["CRIU_HIDDEN_AREAS"] = str(listed)
            child = self._runtime.spawn(argv, [said, says, says], env)
        except (OSError, XosError) as error:
            os.close(said)
            self._fail(str(error))
            return
        finally:
            os.close(says)
        self._saving = True
        self._loop.on_child(child, lambda status: self._on_saved(status, said, saved.written))

    def _on_saved(self, status: int, said: int, written: int) -> None:
        folder = self._job.folder
        why = criu_complaint(folder.name, _lines_of(folder / REFUSAL_NAME, folder / DUMP_LOG), complaint(said, status)) if status else ""
        os.close(said)
        self._saving = False
        if self._over:
            self._job.go_on()
        elif why:
            self._fail(why)
        else:
            self._saved = True
            self._connection.send(Kind.EVENT, self._channel, {"type": "saved", "stdin": written})

    def _fail(self, why: str) -> None:
        if not self._over:
            self._connection.send_error(self._channel, NotSaved(why))
            self.on_gone()

    def on_frame(self, frame: Frame) -> None:
        """The caller's word: EVENT `{type: "leave", to, early?}`. `to` goes into the exit record; see `Job.leave`."""
        body = frame.body if frame.kind is Kind.EVENT and isinstance(frame.body, dict) else {}
        if self._awaits_areas:
            self._on_areas(body)
            return
        if not self._saved or body.get("type") != "leave" or not isinstance(body.get("to"), dict) or not body["to"]:
            raise BadFrame("a hold is told to leave, and only when the job is saved")
        if self._job.ended:
            self._fail("it has ended")
            return
        self._over = True
        self._job.leave(body["to"], is_early=body.get("early") is True)
        self._connection.send(Kind.RESULT, self._channel, {})

    def on_writable(self) -> None:
        """Nothing is streamed."""

    def on_gone(self) -> None:
        """Nobody wants the job held any more."""
        if not self._over:
            self._over = True
            if not self._saving:
                self._job.go_on()


def _lines_of(*logs: Path) -> Iterator[str]:
    for log in logs:
        with contextlib.suppress(FileNotFoundError), log.open(errors="replace") as lines:
            yield from lines


def _thread_states(group: Path) -> set[str]:
    states = set()
    for thread in (group / "cgroup.threads").read_text().split():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            states.add(stat_fields(int(thread))[0])
    return states
