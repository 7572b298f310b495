"""Applies the owner's terms on a node: feeds `LendingMachine`, and has jobd freeze and thaw jobs.

Jobd remembers which jobs are frozen, and each look compares that with the decision. So a restarted xosd continues where it was.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any

from xtreemos.aem.scheduling.model import WITHHELD
from xtreemos.errors import XosError
from xtreemos.foundation.jobd.model import SuspendedFor
from xtreemos.foundation.util.atomic_files import lacks_space
from xtreemos.node.component import Component
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import SANDBOX, RunningAttempt
from xtreemos.node.lending import terms
from xtreemos.node.lending.machine import Guest, LendingMachine, Terms
from xtreemos.node.lending.presence import Presence

log = logging.getLogger(__name__)

LOOK_S = 1.0
UNRESTRICTED_LOOK_S = 5.0
UNREADABLE = "is not lent until its owner has corrected a setting"
OLD_JOBD = "jobs cannot be frozen, because jobd is of an earlier version; type `xos up --restart` while the node has no jobs"


class Lending(Component):
    """Of one node. `changed` is called when the node opens or closes; `holds_lock` and `may_freeze` fill in a `Guest`."""

    def __init__(
        self,
        jobs: LocalJobs,
        *,
        changed: Callable[[], None],
        holds_lock: Callable[[RunningAttempt], Awaitable[bool]],
        may_freeze: Callable[[RunningAttempt], bool],
    ) -> None:
        self._jobs = jobs
        self._changed = changed
        self._holds_lock = holds_lock
        self._may_freeze = may_freeze
        self._path = terms.path_of(jobs.paths)
        self._seen = jobs.paths.run / "owner-seen"
        """Its modification time is that of the owner's last input, for the next xosd."""
        self._input_at = time.time()
        self._guest_uids: set[int] = set()
        self._presence = Presence(lambda uid: uid in self._guest_uids)
        self._machine = LendingMachine(Terms(), time.localtime)
        self._version: tuple[int, int] | None = None
        self._mistake = ""
        self._has_new_terms = asyncio.Event()

    def current(self) -> LendingMachine:
        """Return the machine with the terms and the time of this moment."""
        self._reload()
        now_at = time.time()
        self._input_at = min(self._input_at, now_at)  # the clock may have been set back
        self._machine.on(now_at=now_at, now_s=time.monotonic(), idle_s=now_at - self._input_at)
        return self._machine

    def withheld(self) -> str:
        """Return why the node is not lent now, as the words that follow its name; "" if it is lent."""
        return self.current().withheld or (UNREADABLE if self._mistake else "")

    def facts(self, vo: str) -> dict[str, Any]:  # noqa: ARG002  # the interface
        return {WITHHELD: self.withheld(), **self._machine.outlook}

    def status(self) -> dict[str, str]:
        """Return the fields of `xos status`."""
        own = self.current().terms
        lacks_freezer = own.restricts and own.guests != "yield" and self._jobs.life and not self._jobs.jobd_suspends
        trouble = self._mistake or (OLD_JOBD if lacks_freezer else "")
        return {"terms": own.text() if own.restricts else "", WITHHELD: self.withheld(), "trouble": trouble}

    def _reload(self) -> None:
        try:
            found = self._path.stat()
            version = found.st_ino, found.st_mtime_ns
        except FileNotFoundError:
            version = None
        if version != self._version:
            self._version, self._mistake = version, ""
            self._has_new_terms.set()
            try:
                self._machine = LendingMachine(terms.read(self._jobs.paths), time.localtime)
            except (XosError, OSError) as error:
                self._mistake = f"{error.message if isinstance(error, XosError) else error}; correct or delete the file"

    async def startup(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._input_at = self._seen.stat().st_mtime

    async def run(self) -> None:
        await self._jobs.wait_life()
        was_withheld = ""
        while True:
            self._has_new_terms.clear()
            try:
                await self._watch_owner()
            except OSError as error:
                log.warning("the owner's activity is not recorded: %s", error)
            if (withheld := self.withheld()) != was_withheld:
                log.info("the node %s", withheld or "is lent")
                was_withheld = withheld
                self._changed()
            try:
                await self._freeze_and_thaw()
            except XosError as error:
                log.warning("jobs are not frozen or thawed yet: %s", error.line())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S if self._machine.terms.restricts else UNRESTRICTED_LOOK_S):
                    await self._has_new_terms.wait()

    async def _watch_owner(self) -> None:
        time.tzset()  # a laptop changes its zone
        if not self.current().terms.when_idle:
            self._presence.close()
            self._input_at = time.time()  # whoever switches the rule on is present
            self._seen.unlink(missing_ok=True)
            return
        self._guest_uids = {one.uid for one in self._jobs.accounts.all()}
        input_at = await asyncio.to_thread(self._presence.last_input_at, time.time())
        if input_at > self._input_at or not self._seen.exists():
            self._input_at = max(input_at, self._input_at)
            try:
                self._seen.touch(0o600)
            except OSError as error:  # without the file, the next xosd assumes that the owner is present
                if not lacks_space(error):
                    raise

    async def _freeze_and_thaw(self) -> None:
        machine = self.current()
        if not self._jobs.jobd_suspends:
            return
        here = [
            one for one in self._jobs.live.values() if one.exit is None and not one.array and one.state in ("running", "stopped")
        ]
        wanted = [(one, await self._is_to_freeze(machine, one)) for one in here]
        for running, is_to_freeze in wanted:
            if is_to_freeze != running.is_frozen_for(SuspendedFor.OWNER) and running.exit is None:
                await self._jobs.suspend(running, on=is_to_freeze)
                if running.is_frozen != is_to_freeze:  # jobd lets a job end whose time is over, or its lease has expired
                    continue
                told = f"is frozen: node {self._jobs.node} {machine.withheld}" if is_to_freeze else "continues"
                for one in self._members(running):
                    advice = f"; Ctrl-C has to wait, but `xos kill {one.job}` ends it" if is_to_freeze and one.tty else ""
                    self._jobs.say(one, f"job {one.job} {told}{advice}")

    def _credentials_s(self, running: RunningAttempt) -> float:
        """Return `Guest.credentials_s`. A core node of release 0.3 ends them with `--time` by the clock, even for a frozen job."""
        ends_at = running.use.ends_at
        return ends_at - time.time() if ends_at and self._jobs.ledger.is_driver(running) else math.inf

    async def _is_to_freeze(self, machine: LendingMachine, running: RunningAttempt) -> bool:
        if not machine.freezes(Guest(running.is_frozen)):
            return False
        members = self._members(running)
        if not running.is_frozen and any(one.state == "starting" for one in members):  # jobd would wait for that task in vain
            return False
        may_freeze = all(self._may_freeze(one) for one in members)
        credentials_s = max(filter(math.isfinite, map(self._credentials_s, members)), default=math.inf)
        holds_lock = not machine.freezes(Guest(running.is_frozen, holds_lock=True)) and await self._holds_lock(running)
        return machine.freezes(Guest(running.is_frozen, holds_lock, may_freeze, credentials_s))

    def _members(self, running: RunningAttempt) -> list[RunningAttempt]:
        """Return the jobs in a sandbox: the tasks of an array are frozen together."""
        if running.attempt != SANDBOX:
            return [running]
        return [one for one in self._jobs.live.values() if one.array == running.job and one.exit is None]
