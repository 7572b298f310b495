"""The effects of a file server's outage on this node's jobs.

While a job's file call waits, the job's status names the server and its clock may stop. A job's end is recorded only when
its data has reached the servers, because the node loses its access to the user's files soon afterwards. If data was lost, the
attempt counts as lost, whatever the program's exit code.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import signal
import time
from pathlib import Path
from typing import Any, Final

from xtreemos.aem import keep
from xtreemos.aem.status import ExitRecord, with_lost_data
from xtreemos.aem.verdict import SENT, plain
from xtreemos.aem.waits import LOCK_CAUSE, Wait
from xtreemos.errors import RemoteError, Unreachable, XosError
from xtreemos.fabric.rpc import NoSuchMethod, connect_unix
from xtreemos.foundation.files import write_atomically
from xtreemos.foundation.jobd.reasons import REASON_MEMORY, REASON_NODE_MEMORY, REASON_TIME, REASON_UNWELL
from xtreemos.foundation.proctree import look_at
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.files import refusals
from xtreemos.node.files.servers import Files
from xtreemos.node.files.shared import SharedVolumes
from xtreemos.node.images.jobs import image_waits
from xtreemos.node.images.service import Places
from xtreemos.node.jobs.clocks import JobClocks
from xtreemos.node.jobs.fencing import container_of
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running import Running
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.xtreemfs.client.jobs.writers import is_writer

log = logging.getLogger(__name__)

POLL_S: Final = 1.0
DRAIN_S: Final = 1.0
"""The mount answers after this time even if a job's data is still unsent, so that the job can be killed meanwhile."""
NOTICE_S: Final = 15.0
NAME_CHARS_MAX: Final = 120
SERVERS: Final = {
    "mrc": "the metadata server",
    "osd": "the storage server",
    "image": "the volume of its image",
    "lock": LOCK_CAUSE,
    "other": "another node, or the metadata server",
}
DELIVERY: Final = "its written data to reach the file servers"
GIVEN_UP: Final = "its written data had not reached the file servers yet"
CUT_SHORT: Final = frozenset({REASON_TIME, REASON_MEMORY, REASON_NODE_MEMORY, REASON_UNWELL})
"""A job that ends for one of these reasons may just have written the file from which it restarts."""
UNDELIVERED: Final = "undelivered"
"""In the folder of an attempt whose end waits for its data. The file names jobd's life: after a reboot, the mount knows of no loss."""


class FileOutages(JobHook, Component):
    """Asks the mount process of each VO about the node's jobs."""

    def __init__(self, node: Node, jobs: LocalJobs, files: Files, clocks: JobClocks) -> None:
        self._clocks = clocks
        self._node = node
        self._jobs = jobs
        self._files = files
        self._shared = SharedVolumes(node.vos)

    async def serve_vo(self, runtime: VoRuntime) -> None:
        self._node.spawn(self._follow_waits(runtime.vo), f"file waits {runtime.vo}")

    async def _follow_waits(self, vo: str) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            live = [one for one in self._jobs.live.values() if one.vo == vo and one.is_attempt and one.exit is None]
            waits = await image_waits(Places.of(self._node.paths, vo)) if live else {}
            for mount in self._vos_seen_by(vo) if live else ():
                waits |= await self._waits(mount)
            for running in (one for one in live if one.exit is None):
                if row := waits.get(running.task) or waits.get(container_of(running)):  # an older mount names no tasks
                    wait = Wait(_server(row), row["for_s"], row.get("depth", 0))
                    self._clocks.note_files(running, wait, row["kind"] if row.get("is_down") else "")
                else:
                    self._clocks.note_files(running, None)
            for sandbox in filter(None, map(self._jobs.live.get, waits)):
                self._excuse_checks(sandbox)

    def _excuse_checks(self, sandbox: Running) -> None:
        """Tell the forks of init that run `--check` not to count the present failures. Its other forks ignore the signal."""
        for pid in self._jobs.cgroups.pids(self._jobs.group_of(sandbox)):
            if (process := look_at(pid)) is not None and process.is_ours:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGURG)

    async def _waits(self, vo: str) -> dict[str, Any]:
        live = (one for one in self._jobs.live.values() if one.exit is None)  # of all VOs, since volumes can be shared
        paused = {one.task: (wait.for_s, wait.depth) for one in live if (wait := self._clocks.pause_of(one))}
        try:
            return dict((await self._files.call(vo, "fs.waiting", {"paused": paused}))["jobs"])
        except XosError as error:
            log.debug("the mount process of VO %s does not say which jobs wait: %s", vo, error)
            return {}

    async def review(self, running: Running, record: ExitRecord) -> ExitRecord:
        reason = record.get("reason")
        if reason not in CUT_SHORT and (reason or record.get("signal") in SENT):  # it was killed, has moved, or never ran
            return record
        if not (
            running.part or self._mounts_of(running) or os.access(f"{self._jobs.paths.jobs}/{running.key}/{UNDELIVERED}", os.F_OK)
        ):
            return record  # it has written nothing
        mark = self._jobs.paths.jobs / running.key / UNDELIVERED
        refused: dict[str, int] = {}
        if mark.exists() and mark.read_text() != self._jobs.life:
            loss = f"node {self._jobs.node} went down before the job's data had reached the file servers"
        else:
            loss = await self._deliver(running, mark, refused)
        if not loss and (part := running.part) and part.each and part.keep_s is not None and keep.ended_well(record):
            record = await self._synced(running, record)
            loss = await self._deliver(running, mark, refused)  # the sync may have found one
        if not loss:
            if mark.exists():
                mark.unlink()
            return refusals.judged(record, refused) if refused and not reason else record
        if reason:  # the job has failed anyway, and a retry would meet the same limit
            self._jobs.say(running, f"job {running.job}: {loss}")
            return record
        if loss == GIVEN_UP:
            return record | {"code": None, "signal": running.late_signal or int(signal.SIGKILL), "reason": loss}
        return with_lost_data(record, loss)

    async def _synced(self, running: Running, record: ExitRecord) -> ExitRecord:
        """Make the files of a finished part durable, because the job's later checkpoints leave that part out."""
        uid = self._jobs.accounts.uid_for(running.user, running.vo)
        try:
            with contextlib.closing(await connect_unix(self._node.paths.mount_socket(running.vo))) as peer:
                await peer.open("fs.presync", {"uid": uid}).result()  # the mount gives up if it makes no progress
        except XosError as error:
            log.warning("the files of %s are not synced: %s", running.key, error)
            return record | {keep.UNSYNCED: True}
        return record

    async def _deliver(self, running: Running, mark: Path, refused: dict[str, int]) -> str:
        """Wait until a job's data is at the servers. Return "" then, else the reason why it is not.

        `refused` gains the output files to which its writes have failed.
        """
        asked = {"job": running.task, "wait_s": DRAIN_S, "since_at": running.started_at}
        notice_s = time.monotonic() + NOTICE_S
        for vo in self._mounts_of(running):
            while (answer := await self._drain(vo, asked)) is not None:
                if answer["lost"]:
                    return f"data that it wrote to {plain(answer['name'])[-NAME_CHARS_MAX:] or 'a file'} was lost"
                if running.lease.is_revoked and running.waits_for == DELIVERY:  # the mount discards the data of such an attempt
                    return "its lease ended before its data had reached the file servers"
                refused.update(answer.get("refused", {}))
                if answer["settled"]:
                    break
                if running.late_signal or running.why or running.key not in self._jobs.live:
                    return GIVEN_UP
                if running.waits_for != DELIVERY:
                    await asyncio.to_thread(_write_mark, mark, self._jobs.life)
                    running.waits(DELIVERY)
                if time.monotonic() > notice_s:
                    notice_s = math.inf
                    running.say(f"job {running.job} has ended; waiting for {DELIVERY} (`xos kill {running.job}` gives up)")
        return ""

    def _mounts_of(self, running: Running) -> set[str]:
        """Return the VOs whose files a job has changed lately."""
        paths, job = self._node.paths, container_of(running)
        return {vo for vo in self._node.config.vos if is_writer(paths.mount_socket(vo), job)}

    def _vos_seen_by(self, vo: str) -> set[str]:
        shared = self._shared.agreed(vo) if len(self._node.vos) > 1 else ()
        return {vo, *(owner for owner, _volume, _share in shared)}

    async def _drain(self, vo: str, asked: dict[str, Any]) -> dict[str, Any] | None:
        """Return the answer to `fs.drain`; None if the node has left the VO, or the mount process is of an earlier release."""
        if vo not in self._node.config.vos:
            return None
        try:
            return dict(await self._files.call(vo, "fs.drain", asked))
        except RemoteError as error:
            if error.code == NoSuchMethod.code:
                return None
            log.info("the mount process of VO %s does not confirm the data of %s: %s", vo, asked["job"], error)
        except Unreachable as error:
            log.debug("the end of %s waits for the mount process of VO %s: %s", asked["job"], vo, error)
        await asyncio.sleep(DRAIN_S)
        return {"settled": False, "lost": False}


def _write_mark(mark: Path, life: str) -> None:
    try:
        mark.parent.mkdir(exist_ok=True, mode=0o700)
        write_atomically(mark, life.encode())
    except OSError as error:
        log.warning("a reboot would hide that the data of %s is unsent: %s", mark.parent.name, error)


def _server(wait: dict[str, Any]) -> str:
    return SERVERS.get(wait["kind"], "a file server") + (f" on {wait['node']}" if wait["node"] else "")
