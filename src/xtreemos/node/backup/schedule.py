"""Nightly backups of volumes. Each core node's xosd looks at the plans; the one that gets the lease starts the run.

Plans and their outcomes are in the VO's bucket, which only core nodes can read. So they survive restarts and the loss of a core node,
and a night that was missed is made up for. Nights end when those of snapshots do.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, Never

import msgspec

from xtreemos.errors import NotFound, XosError
from xtreemos.fabric import diskroom
from xtreemos.fabric.errors import LeaseTaken
from xtreemos.fabric.kv import Store
from xtreemos.fabric.lease import Lease
from xtreemos.foundation import tools
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.node.backup import core_record
from xtreemos.node.backup.repository import Repository
from xtreemos.node.backup.retention import Keep
from xtreemos.node.config import usable_settings
from xtreemos.xtreemfs.mrc import snapshot_schedule

log = logging.getLogger(__name__)

LOOK_S: Final = 60.0
RETRY_S: Final = 3600.0
"""A node whose run has failed tries again after this time. Other core nodes try at once: they may reach the repository."""
CORE_RETRY_S: Final = 600.0
LEASE_S: Final = 60
LIMIT_S: Final = 6 * 3600.0
"""For the backup of one volume, unless the plan has another limit."""
_PLAN, _OUTCOME, _LEASE = "backup.plan", "backup.outcome", "backup.lease"


class Plan(msgspec.Struct, frozen=True):
    """A volume ("" for all) that is backed up to a repository every night."""

    volume: str
    repository: Repository
    limit_s: float = LIMIT_S
    keep: Keep | None = None
    """The backups that stay after each run; None: all."""


class Outcome(msgspec.Struct, frozen=True):
    """How a plan's runs have ended. Times are seconds since 1970."""

    done_at: int = 0
    """When the last successful run began."""
    node: str = ""
    error: str = ""
    """Of the last run, which was on `node`."""
    running_since: int = 0
    running_on: str = ""
    """The node of a run that has begun and not ended."""
    disk_percent: int = 0
    """How full the disk of a repository in a folder was after the last run, if that succeeded."""
    restored_at: int = 0
    """When the only core node was restored, if no run has ended since."""


class Order(msgspec.Struct, frozen=True):
    """What the process of one run reads from its standard input."""

    vo: str
    plan: Plan
    since: int | None


Run = Callable[[Plan, int | None], Awaitable[str]]
"""Backs up what has no backup since a time; returns what has failed, "" if nothing.

Without a time it backs up only this core node, and only if `core_record.is_behind`.
"""


def _name(volume: str, location: str) -> str:
    return hashlib.sha256(f"{volume}\0{location}".encode()).hexdigest()[:16]


async def _disk_percent(repository: Repository) -> int:
    with contextlib.suppress(OSError):  # the next run reports a disk that is gone
        if repository.folder and (room := await asyncio.to_thread(diskroom.look, repository.folder)).total:
            return 100 - 100 * room.free // room.total
    return 0


class Schedule:
    """The plans of one VO, as one core node sees and runs them. `clock` gives seconds since 1970."""

    def __init__(self, bucket: Store, node: str, run: Run, clock: Callable[[], float] = time.time) -> None:
        self._bucket, self._node, self._run, self._clock = bucket, node, run, clock
        self._failed_at: dict[str, float] = {}
        self._changed = asyncio.Event()

    async def add(self, plan: Plan) -> None:
        """Store a plan, in place of one for the same volume and location. UsageError, Unreachable."""
        plan.repository.check()
        name = _name(plan.volume, plan.repository.location)
        await self._bucket.put(f"{_PLAN}.{name}", msgspec.json.encode(plan))
        await self._bucket.delete(f"{_OUTCOME}.{name}")
        self._failed_at.pop(name, None)
        self._changed.set()

    async def remove(self, volume: str, location: str) -> None:
        """End a plan, and forget its secrets. NotFound, Unreachable."""
        name = _name(volume, location)
        if await self._bucket.get(f"{_PLAN}.{name}") is None:
            raise NotFound("there is no such nightly backup", "`xos fs backups` lists them")
        await self._bucket.delete(f"{_PLAN}.{name}")
        await self._bucket.delete(f"{_OUTCOME}.{name}")

    async def rows(self) -> list[dict[str, Any]]:
        """List the plans without their secrets: {volume, repository, keep} and the fields of `Outcome`. Unreachable."""
        return [
            {
                "volume": plan.volume,
                "repository": plan.repository.location,
                "keep": plan.keep and plan.keep._asdict(),
                **msgspec.structs.asdict(await self._outcome(name)),
            }
            for name, plan in (await self._plans()).items()
        ]

    async def note_restore(self) -> None:
        """Forget the run that has made the restored backup, and start none before the next night. Unreachable.

        A run at once would wait for the files that were lost with the node, and keep `xos fs recover` from bringing them back.
        """
        now = int(self._clock())
        for name in await self._plans():
            outcome = msgspec.structs.replace(await self._outcome(name), running_since=0, running_on="", restored_at=now)
            await self._bucket.put(f"{_OUTCOME}.{name}", msgspec.json.encode(outcome))

    async def _plans(self) -> dict[str, Plan]:
        entries = await self._bucket.entries(f"{_PLAN}.*")
        return {entry.key.rpartition(".")[2]: msgspec.json.decode(entry.value, type=Plan) for entry in entries}

    async def _outcome(self, name: str) -> Outcome:
        entry = await self._bucket.get(f"{_OUTCOME}.{name}")
        return Outcome() if entry is None else msgspec.json.decode(entry.value, type=Outcome)

    async def run(self) -> Never:
        """Start the runs that are due, for ever."""
        tasks = [asyncio.ensure_future(self._run_nightly()), asyncio.ensure_future(self._follow_authority())]
        try:
            await asyncio.gather(*tasks)
        finally:
            await cancel_all(tasks)
        raise AssertionError("neither loop ends")

    async def _follow_authority(self) -> Never:
        """New keys must not wait for the night, or for a long run of volumes. This concerns one node, so it needs no lease."""
        failed_at: dict[str, float] = {}
        while True:
            await asyncio.sleep(LOOK_S)
            try:
                for name, plan in (await self._plans()).items():
                    is_resting = name in failed_at and 0 <= self._clock() - failed_at[name] < CORE_RETRY_S
                    if not plan.volume and not is_resting and (error := await self._run(plan, None)):
                        failed_at[name] = self._clock()
                        log.warning("the core node's backup in %s is outdated: %s", plan.repository.location, error)
            except XosError as error:
                log.debug("the core node's backup has to wait: %s", error.line())

    async def _run_nightly(self) -> Never:
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), LOOK_S)
            self._changed.clear()
            try:
                for name in await self._plans():
                    if await self._is_due(name):
                        await self._run_alone(name)
            except LeaseTaken:
                log.debug("another core node is backing volumes up")
            except XosError as error:
                log.warning("nightly backups of volumes have to wait: %s", error.line())

    async def _is_due(self, name: str) -> bool:
        now = self._clock()
        is_resting = name in self._failed_at and 0 <= now - self._failed_at[name] < RETRY_S
        outcome = await self._outcome(name)
        done_at = max(outcome.done_at, outcome.restored_at)
        return not is_resting and snapshot_schedule.is_due(
            [done_at] if done_at <= now + RETRY_S else [], now
        )  # else a clock was ahead

    async def _run_alone(self, name: str) -> None:
        lease = Lease(self._bucket, _LEASE, self._node, LEASE_S, sole=True)
        await lease.acquire()
        try:
            plan, began = (await self._plans()).get(name), self._clock()
            if plan is None or not await self._is_due(name):
                return
            outcome = msgspec.structs.replace(await self._outcome(name), running_since=int(began), running_on=self._node)
            await self._bucket.put(f"{_OUTCOME}.{name}", msgspec.json.encode(outcome))
            running = asyncio.ensure_future(self._run(plan, int(snapshot_schedule.last_end(began))))
            lost = asyncio.ensure_future(lease.lost.wait())
            try:
                await asyncio.wait([running, lost], return_when=asyncio.FIRST_COMPLETED)
            finally:
                await cancel_all([running, lost])
            if not running.cancelled():
                await self._note(name, plan, int(began), running.result())
        finally:
            await lease.release()

    async def _note(self, name: str, plan: Plan, began: int, error: str) -> None:
        if error:
            self._failed_at[name] = self._clock()
            log.warning("the nightly backup to %s has failed: %s", plan.repository.location, error)
        percent = 0 if error else await _disk_percent(plan.repository)
        if name not in await self._plans():  # it was ended meanwhile
            return
        outcome = Outcome((await self._outcome(name)).done_at if error else began, self._node, error, disk_percent=percent)
        await self._bucket.put(f"{_OUTCOME}.{name}", msgspec.json.encode(outcome))


async def run_in_process(paths: NodePaths, vo: str, plan: Plan, since: int | None) -> str:
    """A `Run` in a process of its own, which ends with this one. The secrets go through a pipe."""
    if since is None and not await asyncio.to_thread(lambda: core_record.is_behind(paths, usable_settings(paths), plan.repository)):
        return ""
    argv = [*tools.ending_with_us("KILL"), sys.executable, "-m", "xtreemos.node.backup", str(paths.dir)]
    environment = {"PATH": tools.SYSTEM_PATH, "PYTHONPATH": str(tools.modules())}
    pipe = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(*argv, env=environment, cwd="/", stdin=pipe, stdout=pipe)
    except OSError as error:
        return f"the backup could not be started: {error.strerror}"
    try:
        said, _nothing = await process.communicate(msgspec.json.encode(Order(vo, plan, since)))
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    return (
        (said.decode(errors="replace").strip() or f"its process has ended with {process.returncode}") if process.returncode else ""
    )
