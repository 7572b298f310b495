"""Holds back the end of a job until the data that it wrote to volumes is safe.

Every job's data must reach the servers first, because the node loses its access to the user's files soon after the end. The data of
a job that `needs_sync` must also be on the servers' disks, because others act on its success. If data was lost, the attempt counts as
lost, whatever the program's exit code. The attempt's slot is free meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
import math
import signal
import time
from typing import Any, Final

from xtreemos.aem.durability import needs_sync
from xtreemos.aem.end_message import SENT, plain
from xtreemos.aem.status import ExitRecord, is_success, with_lost_data
from xtreemos.errors import RemoteError, Unreachable
from xtreemos.fabric.rpc import NoSuchMethod
from xtreemos.foundation.jobd.reasons import REASON_MEMORY, REASON_NODE_MEMORY, REASON_TIME, REASON_UNWELL
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.values.attempt_names import ALL_JOBS, container_in
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.files import refusals
from xtreemos.node.files.servers import Files
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.xtreemfs.client.jobs.writers import DURABLE_S, is_writer

log = logging.getLogger(__name__)

LOOK_S: Final = 1.0
DRAIN_S: Final = 60.0
"""The mount answers after this time even if a job's data is not safe yet, and is then asked again."""
SYNC_S: Final = DURABLE_S / 2
"""The files of running jobs are synced so often. Otherwise a power cut of the OSDs long after a write would look like its loss."""
NOTICE_S: Final = 15.0
NAME_CHARS_MAX: Final = 120
DELIVERY: Final = "its written data to reach the file servers"
GIVEN_UP: Final = "its written data had not reached the file servers yet"
CUT_SHORT: Final = frozenset({REASON_TIME, REASON_MEMORY, REASON_NODE_MEMORY, REASON_UNWELL})
"""A job that ends for one of these reasons may just have written the file from which it restarts."""


class Results(JobHook, Component):
    """Asks the mount processes for the data of the node's jobs."""

    def __init__(self, node: Node, jobs: LocalJobs, files: Files) -> None:
        self._node = node
        self._jobs = jobs
        self._files = files
        self._tasks = Tasks()

    async def run(self) -> None:
        syncs: dict[tuple[str, str], asyncio.Task[Any]] = {}
        while True:
            await asyncio.sleep(SYNC_S)
            syncs = {whose: task for whose, task in syncs.items() if not task.done()}
            for running in [one for one in self._jobs.ledger.entries() if one.state != "starting" and needs_sync(one)]:
                for vo in self._mounts_of(running):
                    if (running.key, vo) not in syncs:
                        syncs[running.key, vo] = self._tasks.start(self._drain(running, vo), f"sync {running.key}")

    def close(self) -> None:
        self._tasks.cancel()

    async def review(self, running: RunningAttempt, record: ExitRecord) -> ExitRecord:
        if running.is_of_former_jobd and (recorded := self._jobs.recorded_end(running)):
            return recorded.exit or record
        reason = record.get("reason")
        is_killed = record.get("signal") in SENT and not _is_dismissed(running, record)
        if reason not in CUT_SHORT and (reason or is_killed):  # it was killed, has moved, or never ran
            return record
        if running.is_of_former_jobd:
            return self._after_restart(running, record)
        if not (vos := self._mounts_of(running)):
            return record
        refused: dict[str, int] = {}
        delivery = asyncio.create_task(self._deliver(running, vos, refused), name=f"deliver {running.key}")
        try:
            loss = await self._wait_delivered(running, delivery)
        finally:
            delivery.cancel()
        if not loss:
            return refusals.judged(record, refused) if refused and not reason else record
        if reason:  # the job has failed anyway, and a retry would meet the same limit
            self._jobs.say(running, f"job {running.job}: {loss}")
            return record
        if loss == GIVEN_UP:
            return record | {"code": None, "signal": running.late_signal or int(signal.SIGKILL), "reason": loss}
        return with_lost_data(record, loss)

    async def is_stored(self, running: RunningAttempt) -> bool:
        """Tell whether the data of a killed attempt, which `review` does not wait for, becomes safe within `DRAIN_S`."""
        answers = [await self._drain(running, vo) for vo in self._mounts_of(running)]
        return all(answer is None or (answer["settled"] and not answer["lost"]) for answer in answers)

    async def take_edits(self, running: RunningAttempt, since_at: float) -> tuple[list[list[int]], bool]:
        """Return the mount's `Edits.take` for an attempt that has ended. A mount without root cannot tell jobs apart."""
        if self._node.config.rootless:
            return [], False
        try:
            rows, is_whole = await self._files.call(running.vo, "fs.edits", {"job": running.task, "since_at": since_at})
        except (RemoteError, Unreachable) as error:
            log.info("the edits of %s are unknown: %s", running.key, error)
            return [], False
        return rows, is_whole

    def _after_restart(self, running: RunningAttempt, record: ExitRecord) -> ExitRecord:
        """Jobd's exit record outlasts a reboot, but a mount's memory does not. Only a success that the store has recorded counts."""
        if is_success(record) or _is_dismissed(running, record):
            return with_lost_data(record, f"node {self._jobs.node} went down before the job's data had reached the file servers")
        return record

    async def _wait_delivered(self, running: RunningAttempt, delivery: asyncio.Task[str]) -> str:
        """Return the result of `_deliver`, or the reason why the attempt no longer waits for that."""
        notice_s = time.monotonic() + NOTICE_S
        while True:
            await asyncio.wait([delivery], timeout=LOOK_S)
            if running.lease.is_revoked and running.waits_for == DELIVERY:  # the mount discards the data of such an attempt
                return "its lease ended before its data had reached the file servers"
            if delivery.done():
                return delivery.result()
            if running.late_signal or running.why or running.key not in self._jobs.live:
                return GIVEN_UP
            running.waits(DELIVERY)
            if time.monotonic() > notice_s:
                notice_s = math.inf
                running.say(f"job {running.job} has ended; waiting for {DELIVERY} (`xos kill {running.job}` gives up)")

    async def _deliver(self, running: RunningAttempt, vos: list[str], refused: dict[str, int]) -> str:
        """Wait until a job's data is safe. Return "" then, else the description of a loss.

        `refused` gains the output files to which its writes have failed.
        """
        for vo in vos:
            while (answer := await self._drain(running, vo)) is not None:
                if answer["lost"]:
                    return f"data that it wrote to {plain(answer['name'])[-NAME_CHARS_MAX:] or 'a file'} was lost"
                refused.update(answer.get("refused", {}))
                if answer["settled"]:
                    break
        return ""

    def _name_of(self, running: RunningAttempt) -> str:
        """Return the name by which the mounts know an attempt."""
        return ALL_JOBS if self._node.config.rootless else running.task

    def _mounts_of(self, running: RunningAttempt) -> list[str]:
        """Return the VOs whose files a job has changed lately."""
        paths, container = self._node.paths, container_in(self._name_of(running))
        return [vo for vo in self._node.config.vos if is_writer(paths.mount_socket(vo), container)]

    async def _drain(self, running: RunningAttempt, vo: str) -> dict[str, Any] | None:
        """Return the answer to `fs.drain`; None if the node has left the VO, or the mount process is of an earlier release."""
        if vo not in self._node.config.vos:
            return None
        asked = {"job": self._name_of(running), "wait_s": DRAIN_S, "since_at": running.started_at}
        if needs_sync(running):
            asked["sync_as"] = self._jobs.accounts.uid_for(running.user, running.vo)
        try:
            answer = await self._files.call(vo, "fs.drain", asked, timeout_s=None)
            if "sync_as" in asked and not (answer.get("syncs") or answer["lost"]):  # a mount of release 0.4 syncs only by user
                await self._files.call(vo, "fs.presync", {"uid": asked["sync_as"]}, timeout_s=None)
                answer = await self._files.call(vo, "fs.drain", asked, timeout_s=None)
            return dict(answer)
        except RemoteError as error:
            if error.code == NoSuchMethod.code:
                return None
            log.info("the mount process of VO %s does not confirm the data of %s: %s", vo, running.key, error)
        except Unreachable as error:
            log.debug("the data of %s waits for the mount process of VO %s: %s", running.key, vo, error)
        await asyncio.sleep(LOOK_S)
        return {"settled": False, "lost": False}


def _is_dismissed(running: RunningAttempt, record: ExitRecord) -> bool:
    """Tell whether a part has ended as parts do after a success of part 0. The ranks that it has hosted may have written results."""
    part = running.part
    if part is None or not part.index or part.each or part.is_late or running.why or running.lease.is_revoked:
        return False
    return record.get("signal") in (signal.SIGTERM, signal.SIGKILL) and needs_sync(running)
