"""Captures this node's software into a user's images, so that jobs without `--image` can be restored where the software differs.

`node/checkpoint/image/capture_main.py` does the work, as a process with the user's rights. The jobs keep running meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from xtreemos.aem.checkpoint_rules import WARNING
from xtreemos.aem.status import RESUMES_ONLY
from xtreemos.errors import TryLater, XosError
from xtreemos.foundation import filescope, tools
from xtreemos.foundation.linux.machine_facts import os_name
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.images import stamps
from xtreemos.images.model import DIGEST, volume_of
from xtreemos.node.checkpoint.image.model import Requirements, Software
from xtreemos.node.checkpoint.image.software_fingerprint import Fingerprint
from xtreemos.node.checkpoint.image.software_requirements import Inventory
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.volumes import checkpoint_volume, thread_pools
from xtreemos.node.volumes.checkpoint_volume import Whose

log = logging.getLogger(__name__)

LOOK_S: Final = 10.0
AT_ONCE_MAX: Final = 2
AGAIN_S: Final = 60.0
"""A capture serves further moves for so long, and a failed one is not repeated earlier."""
FOR_CHECKPOINTS_S: Final = 3600.0
"""The same for checkpoints, as long as the fingerprint stays."""
SILENT_S: Final = 300.0
"""A capture without progress is given up. Its user can hold the store's lock, and other users' captures and moves wait for it."""
CLEAN_UP_S: Final = 20.0
CLEAN_UP_PAUSES_S: Final = (15.0, *[60.0] * 10, *[600.0] * 144)
"""The pauses before the tries to remove the packs of a failed capture. The volume may be unreachable for a day."""

Tell = Callable[[str], None]


class NotCaptured(TryLater):
    """The node's software could not be stored in the user's images; the text says why. The job runs on where it is."""

    code = "not-captured"


@dataclass(slots=True)
class _Capture:
    """One run of `capture_main.py`. It has either `digest` or `trouble` when it is `over`."""

    whose: Whose
    fingerprint: str
    stamp: str = field(default_factory=stamps.stamp)
    """Unlike the fingerprint, this also changes with the owner's rules for captures."""
    listeners: list[Tell] = field(default_factory=list)
    wanted_by: set[str] = field(default_factory=set)
    """The attempts that have asked for it while it ran."""
    over: asyncio.Event = field(default_factory=asyncio.Event)
    ended_s: float = math.inf
    digest: str = ""
    trouble: str = "it was broken off"
    task: asyncio.Task[None] | None = None
    retry_s: float = AGAIN_S
    """The pause after a failure. It doubles with each failure in a row, so a short outage does not cost an hour."""

    def is_fresh(self, fresh_s: float) -> bool:
        """Tell whether it is too early for another capture of the same software."""
        return time.monotonic() - self.ended_s < (fresh_s if self.digest else min(fresh_s, self.retry_s))


class Captures:
    """The captures of one node, the latest for each user."""

    def __init__(self, jobs: LocalJobs) -> None:
        self.fingerprint = Fingerprint()
        self.inventory = Inventory(self.fingerprint)
        self._jobs = jobs
        self._latest: dict[tuple[str, str], _Capture] = {}
        self._stored: dict[tuple[str, str], _Capture] = {}
        self._informed: set[str] = set()
        """The attempts that wait for a first capture in the background, or have been told of its failure."""
        self._failed: set[tuple[str, str]] = set()
        """The users, with their VOs, whose last finished capture has failed."""
        self._cleaning: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._turns = asyncio.Semaphore(AT_ONCE_MAX)
        self._beside = Tasks()

    async def refresh(self) -> str:
        """Return the fingerprint that this node's software has now."""
        return await thread_pools.locally(self.fingerprint.refresh)

    async def is_alike(self, wanted: Requirements | None) -> bool:
        """Tell whether a job of a node with another fingerprint can go on with this node's own software."""
        return wanted is not None and await thread_pools.locally(self.inventory.meets, wanted)

    async def run(self) -> None:
        """Notice updates of the software, and end the captures whose jobs have ended or left; for ever."""
        while True:
            await asyncio.sleep(LOOK_S)
            await self.refresh()
            if self._latest:
                self._end_unwanted()

    def _end_unwanted(self) -> None:
        here = {key for key, one in self._jobs.live.items() if one.exit is None}
        self._informed &= here
        for key in [key for key, capture in self._latest.items() if capture.wanted_by.isdisjoint(here)]:
            if (task := self._latest[key].task) is not None and not task.done():
                task.cancel()
                self._clean_up_later(self._latest[key].whose)
                self._latest.pop(key).over.set()

    def obstacle(self, running: RunningAttempt) -> str:
        """Say why no capture can be made for a job; "" if it can."""
        name = volume_of(running.user)
        return "" if filescope.mode_in(running.volumes, name) == "rw" else f"the job's --files does not name {name}:rw"

    def stored(self, running: RunningAttempt) -> Software:
        """Return this node's software for a job, with the latest capture if that is of the present software."""
        found, now = self._stored.get((running.vo, running.user)), self.fingerprint.value
        return Software(now, found.digest if found and found.fingerprint == now and not self.obstacle(running) else "")

    def restriction(self, running: RunningAttempt) -> str:
        """Return the warning for a job whose checkpoints lack this node's software because the capture has failed; "" for other jobs."""
        if running.key in self._informed and (running.vo, running.user) in self._failed:
            return f"{RESUMES_ONLY}{os_name()}: storing its software failed"
        return ""

    def begin(self, running: RunningAttempt, fresh_s: float) -> bool:
        """Begin a capture for a job's user, unless one is under way or has ended within `fresh_s`; return whether it has begun."""
        key, now = (running.vo, running.user), self.fingerprint.value
        before = self._latest.get(key)
        is_fresh = before is not None and before.fingerprint == now and before.is_fresh(fresh_s)
        is_fresh = is_fresh and before is not None and before.stamp == stamps.stamp()
        if before is not None and not before.over.is_set():
            before.wanted_by.add(running.key)
            return False
        if self.obstacle(running) or is_fresh:
            return False
        uid, gids = self._jobs.accounts.uid_for(running.user, running.vo), self._jobs.guests.gids(running.user, running.vo)
        whose = Whose(running.user, running.vo, uid, gids, volume_of(running.user))
        retry_s = AGAIN_S if before is None or before.digest else min(2 * before.retry_s, FOR_CHECKPOINTS_S)
        capture = self._latest[key] = _Capture(whose, now, wanted_by={running.key}, retry_s=retry_s)
        capture.task = self._beside.start(self._run(capture), f"capture for {running.user}")
        return True

    def keep_current(self, running: RunningAttempt) -> None:
        """Capture the software for a job's later checkpoints. The job's user is told once of a first capture, and of its failure."""
        has_begun = self.begin(running, FOR_CHECKPOINTS_S)
        capture = self._latest.get((running.vo, running.user))
        if self.stored(running).digest:
            self._informed.discard(running.key)
        elif capture is not None and running.key not in self._informed:
            self._informed.add(running.key)
            if has_begun:
                self._jobs.say(running, self.announcement(running))
            self._beside.start(self._report_failure(running, capture), f"report the capture to {running.key}")

    async def _report_failure(self, running: RunningAttempt, capture: _Capture) -> None:
        await capture.over.wait()
        if not capture.digest and running.exit is None:
            self._jobs.say(
                running,
                f"{WARNING}the software of node {self._jobs.node} cannot be stored: {capture.trouble}; "
                f"the checkpoints of job {running.job} need a node of the same distribution, and the capture is tried again later",
            )

    async def wait(self, running: RunningAttempt, fresh_s: float, tell: Tell) -> Software:
        """Return a capture that is at most `fresh_s` old; `tell` hears how it gets on. Cancelled, it leaves that running.

        Raises:
            NotCaptured.
        """
        why = self.obstacle(running)
        while not why:
            await self.refresh()
            self.begin(running, fresh_s)
            capture = self._latest[running.vo, running.user]
            if not capture.over.is_set():
                tell(self.announcement(running))
                capture.listeners.append(tell)
                try:
                    await capture.over.wait()
                finally:
                    capture.listeners.remove(tell)
            if capture.digest and capture.fingerprint == await self.refresh():
                return Software(capture.fingerprint, capture.digest)
            why = capture.trouble
        raise NotCaptured(f"the software of node {self._jobs.node} cannot be stored: {why}")

    def announcement(self, running: RunningAttempt) -> str:
        """Return the line that tells a user what takes the time."""
        return (
            f"storing the software of node {self._jobs.node} in volume {volume_of(running.user)}, so that job {running.job} can resume "
            "where the software differs; the first time this can take minutes, and the job runs meanwhile"
        )

    async def _run(self, capture: _Capture) -> None:
        whose = capture.whose
        try:
            async with self._turns:
                folder = await checkpoint_volume.folder_of(self._jobs.paths, whose, make=True)
                assert folder is not None
                with self._memory(whose) as memory:
                    digest = await self._as_user(whose, folder, memory, capture.listeners)
            if not DIGEST.fullmatch(digest):
                raise NotCaptured("its process has named no image")
            capture.digest, capture.trouble = digest, ""
            self._stored[whose.vo, whose.user] = capture
            self._failed.discard((whose.vo, whose.user))
        except (XosError, OSError) as error:
            capture.trouble = error.message if isinstance(error, XosError) else str(error)
            self._failed.add((whose.vo, whose.user))
            log.warning("the software is not stored for %s: %s", whose.user, capture.trouble)
            self._clean_up_later(whose)
        finally:
            capture.ended_s = time.monotonic()
            capture.over.set()

    def _clean_up_later(self, whose: Whose) -> None:
        """Remove the packs of a failed capture. Its own process cannot if it is killed, or if the volume is unreachable."""
        if (earlier := self._cleaning.get((whose.vo, whose.user))) is not None:
            earlier.cancel()
        self._cleaning[whose.vo, whose.user] = self._beside.start(self._clean_up(whose), f"remove packs of {whose.user}")

    async def _clean_up(self, whose: Whose) -> None:
        for pause_s in CLEAN_UP_PAUSES_S:
            await asyncio.sleep(pause_s)
            try:
                if (folder := await checkpoint_volume.folder_of(self._jobs.paths, whose, make=False)) is not None:
                    await self._as_user(whose, folder, None, [])
            except (XosError, OSError) as error:
                log.info("the packs of a failed capture for %s are not removed yet: %s", whose.user, error)
            else:
                return

    @contextlib.contextmanager
    def _memory(self, whose: Whose) -> Iterator[int]:
        """Yield the descriptor of a directory for the hashes of files. It is the user's, but no path leads the user's programs there."""
        folder = self._jobs.paths.private / "images" / whose.vo / "hashes" / str(whose.uid)  # a purge of the VO removes it
        folder.parent.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fchown(fd, whose.uid, whose.uid)
            yield fd
        finally:
            os.close(fd)

    async def _as_user(self, whose: Whose, folder: Path, memory: int | None, listeners: list[Tell]) -> str:
        """Run `capture_main.py`, which only cleans up without `memory`; return its last line. Raises NotCaptured."""
        # It runs outside any sandbox, so `-s` keeps out the Python packages in the user's home.
        argv = [sys.executable, "-sP", "-m", "xtreemos.node.checkpoint.image.capture_main", str(folder)]
        argv += [] if memory is None else [self._jobs.node, str(memory)]
        process = await asyncio.create_subprocess_exec(
            *tools.as_user(whose.uid), *tools.ending_with_us("KILL"), *argv,
            env={"PYTHONPATH": str(tools.modules()), "PATH": tools.SYSTEM_PATH}, cwd="/", pass_fds=[] if memory is None else [memory],
            stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
        )  # fmt: skip
        assert process.stdout is not None
        last = ""
        try:
            while line := await asyncio.wait_for(process.stdout.readline(), SILENT_S):
                last = line.decode(errors="replace").strip()
                for tell in listeners if last.startswith("xos: ") else ():
                    tell(last.removeprefix("xos: "))
            await process.wait()
        except TimeoutError:
            raise NotCaptured(f"volume {folder.name} is locked, or does not answer") from None
        finally:
            await _stop(process)
        if process.returncode:
            raise NotCaptured(last if process.returncode == 1 else f"its process ended with {process.returncode}")
        return last


async def _stop(process: asyncio.subprocess.Process) -> None:
    """End `capture_main.py`, if it still runs. It gets some time to remove what it has stored."""
    try:
        with contextlib.suppress(ProcessLookupError, TimeoutError):
            process.terminate()
            await asyncio.wait_for(process.wait(), CLEAN_UP_S)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
