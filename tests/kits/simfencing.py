"""The node's real `Fencing` over a simulated jobd and mount. Each of their steps takes time, so that the daemon can die between two."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.manager.signed import peek_spec
from xtreemos.errors import NotFound, RemoteError
from xtreemos.foundation.jobd.model import SuspendedFor
from xtreemos.node.fencing import lease_enforcer
from xtreemos.node.fencing.lease_enforcer import Fencing, Key
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.volumes import attempt_lease

NOWHERE = Path("/dev/shm/xtreemos-simulation-has-no-files")
_patches = contextlib.ExitStack()
_daemons: list[object] = []


def _now_s() -> float:
    return asyncio.get_running_loop().time()


CLOCKS = SimpleNamespace(time=_now_s, monotonic=_now_s)
"""Stands for the module `time`."""


@contextlib.contextmanager
def virtual_clocks() -> Iterator[None]:
    """Let the fencing read the event loop's clock for as long as any simulated daemon is in this block."""
    if not _daemons:
        _patches.enter_context(mock.patch.multiple(lease_enforcer, boot_clock_s=_now_s, time=CLOCKS))
        _patches.enter_context(mock.patch.object(attempt_lease, "boot_clock_s", _now_s))
    _daemons.append(None)
    try:
        yield
    finally:
        _daemons.pop()
        if not _daemons:
            _patches.close()


class SimJobs:
    """The part of `LocalJobs` that the fencing uses, for one daemon of a `SimNode`. An attempt is live once jobd has it."""

    paths = SimpleNamespace(run=NOWHERE, jobs=NOWHERE)

    def __init__(self, node: Any) -> None:
        self._node, self._world = node, node.world
        self._live: dict[str, RunningAttempt] = {}
        self.node = node.name
        self.can_freeze = node.name not in node.world.plan.without_freezer

    @property
    def live(self) -> dict[str, RunningAttempt]:
        known = {f"{job}.{attempt}": (job, attempt) for job, attempt in self._node.jobd}
        if known.keys() != self._live.keys():
            self._live = {name: self._live.get(name) or self._adopt(key) for name, key in known.items()}
        for name, key in known.items():
            self._live[name].hears_of_end(self._node.jobd[key].exit)
        return self._live

    def _adopt(self, key: Key) -> RunningAttempt:
        started_at = self._node.jobd[key].started_at
        running = RunningAttempt(*key, "alice", "demo", "", "sim", leased=True, detached=True, tty=False, started_at=started_at)
        running.started.set()
        self._note_suspension(running)
        return running

    def _note_suspension(self, running: RunningAttempt) -> None:
        is_frozen = self._node.jobd[running.job, running.attempt].left_s is not None
        running.take_suspension({"suspension": {"since_at": _now_s(), "reasons": [SuspendedFor.LEASE]} if is_frozen else {}})

    async def _delay(self) -> None:
        await asyncio.sleep(self._world.rng.choice([0.0, 0.0, 0.2]))

    async def suspend(self, running: RunningAttempt, *, on: bool, reason: SuspendedFor) -> None:
        await self._delay()
        process = self._node.jobd.get(key := (running.job, running.attempt))
        if process is None or process.exit is not None:
            return
        if on and process.timer is not None:
            process.timer.cancel()
            process.left_s, process.timer = process.timer.when() - _now_s(), None
            self._world.checker.froze(key, self.node)
        elif not on and process.left_s is not None:
            self._world.checker.thawed(key, self.node)
            self._node.work(key, process.left_s)
        self._note_suspension(running)

    async def signal(self, running: RunningAttempt, number: int, *, tree: bool = False) -> None:
        if running.is_frozen:
            await self._delay()
        try:
            await self._node._signal(running.job, running.attempt, number, tree)
        except NotFound as error:
            raise RemoteError(error.to_wire()) from error

    def is_about_to_run(self, _running: RunningAttempt) -> bool:
        return False

    def spec_of(self, running: RunningAttempt) -> JobSpec:
        rows = self._node.store.live("sub", "demo", "")
        if row := next((one for one in rows if one.key == (running.job, running.attempt)), None):
            return peek_spec(row.record).task(running.job)
        raise NotFound("it has ended")


class SimFencing(Fencing):
    """Only the mount is replaced: now and then, another node waits for the file lock of a frozen attempt."""

    def __init__(self, jobs: Any, node: Any) -> None:
        super().__init__(jobs)
        self._world = node.world

    async def _ask_mounts(self, method: str, **params: Any) -> list[Any]:
        offered = params["offered"] if method == "fs.gate" else ()
        return [{"locking": [task for task in offered if self._world.rng.random() < self._world.refusal], "obstructing": []}]

    async def freeze(self, keys: Iterable[Key], **how: bool) -> dict[Key, str]:
        """Tell the checker of the attempts that must be killed."""
        doomed = await super().freeze(keys, **how)
        (self._world.checker.obstructing if self.can_freeze else self._world.checker.interrupted).update(doomed)
        return doomed
