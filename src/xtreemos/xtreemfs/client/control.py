"""The mount's control socket, for root of this node: what it does now, write everything back, let go of a user who logged out.

Methods (parameters and answers are maps): `fs.status` {} -> counts; `fs.flush` {} -> {"failed", "names"}: everything written so far is at the
OSDs and told, but for `failed` files, some of which have their `names` here; `fs.sync` {} -> the same, and on their disks; `fs.forget` {"uid": n or
None}: tickets are asked for anew; `fs.stop` {}: writes back, unmounts and ends; `fs.unmount` {"lazy"} -> as `fs.sync`, and "mounted": see `_unmount`;
`fs.part` {} -> as `fs.sync`, and everything that is held of the metadata servers is given back; `fs.waiting` {"paused"} -> {"jobs"}: see
`Waiting.jobs` and `lock_waits`; `fs.drain` {"job", "wait_s", "since_at", "sync_as"?} -> {"settled", "lost", "name", "refused"?, "syncs"?}: see `_drain`;
`fs.edits` {"job", "since_at"} -> a pair: see `Edits.take`.
No other method waits for an absent server for longer than a program outside jobs does.
"""

from __future__ import annotations

import asyncio
import errno
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from xtreemos.fabric import rpc
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.jobs.lockwaits import lock_waits
from xtreemos.xtreemfs.client.jobs.results import ResultSync
from xtreemos.xtreemfs.client.mount import Client
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.client.session.connection import within
from xtreemos.xtreemfs.client.session.session import part
from xtreemos.xtreemfs.client.waiting import Waiting
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.mounting import Mount
from xtreemos.xtreemfs.housekeeping import Housekeeping
from xtreemos.xtreemfs.model import volume_of

NAMES_MAX = 8  # files named of those that could not be written


class Control:
    """The socket of one mount."""

    def __init__(
        self, client: Client, operations: Operations, mounted: Mount, housekeeping: Housekeeping, stop: asyncio.Event
    ) -> None:
        self._client = client
        self._operations = operations
        self._mounted = mounted
        self._housekeeping = housekeeping
        self._stop = stop
        self._server: rpc.Server | None = None
        self._settled = asyncio.Event()
        self._settled.set()

    async def start(self, path: Path, more: Mapping[str, Handler]) -> None:
        """Listen; only root is served. `more` methods beside our own."""
        table: dict[str, Handler] = {**more,
            "fs.status": self._status, "fs.flush": self._flush, "fs.sync": self._sync, "fs.forget": self._forget, "fs.stop": self._end,
            "fs.unmount": self._unmount, "fs.part": self._part, "fs.waiting": self._waiting,
            "fs.drain": self._drain, "fs.edits": self._edits,
        }  # fmt: skip
        self._server = await rpc.serve_unix(path, table, mode=0o600, allowed_uid=os.geteuid())

    async def close(self) -> None:
        """Listen no more."""
        if self._server is not None:
            await self._server.close()

    async def _status(self, _call: ServerCall) -> dict[str, Any]:
        return self.status()

    async def _waiting(self, call: ServerCall) -> dict[str, Any]:
        return {"jobs": await lock_waits(self._client, call.params.get("paused", {})) | Waiting(self._client).jobs()}

    def status(self) -> dict[str, Any]:
        """What the mount does, as numbers."""
        client = self._client
        kernel = self._mounted.session.statistics()
        return {
            "mountpoint": self._mounted.mountpoint,
            "vo": client.directory.vo,
            "volume": client.volume,
            "up_s": (time.time_ns() - client.started_ns) // 10**9,
            "requests": kernel.requests,
            "deferred": kernel.deferred,
            "errors": kernel.errors,
            "bugs": kernel.bugs + self._housekeeping.errors,
            "outstanding": kernel.outstanding,
            "lock_waits": kernel.lock_waits,
            "askers": [pid for pid in kernel.askers if pid],
            "notifications": kernel.notifications,
            "fuse_minor": self._mounted.session.negotiated.minor,
            "epochs": client.kernel_names.epochs,
            "looks": client.probe.looks,
            "inodes": len(client.inodes),
            "open_files": len(self._operations.handles.files),
            "dirty_bytes": client.limits.dirty_bytes,
            "unsent_bytes": sum(data.dirty.total_bytes for data in client.limits.dirty_files),
            "unsent_changes": sum(len(session.outbox.ahead) for session in client.sessions.values()),
            "ahead_bytes": client.limits.ahead_bytes,
            "listed_ahead": self._operations.prefetch.guesses,
            "read_bytes": client.osds.read_bytes,
            "written_bytes": client.osds.written_bytes,
            "locks": len(client.locks),
            "passthrough": {
                "open": client.passthrough.open,
                "opened": client.passthrough.opened,
                "mapped": len(client.passthrough.mapped),
                "refused": client.passthrough.refused,
            },
            "mrcs": {name: _session_row(session) for name, session in client.sessions.items()},
            "osds": {
                node: {
                    "up": link.peer is not None,
                    "calls": link.calls.total(),
                    "methods": dict(link.calls),
                    "failures": link.failures,
                }
                for node, link in client.osds.links().items()
            },
        }

    async def _flush(self, _call: ServerCall) -> dict[str, Any]:
        late = set(await self._client.flush_all())
        return self._answer([inode for inode in self._files() if _has_lost(inode) or inode.data in late])

    async def _sync(self, _call: ServerCall) -> dict[str, Any]:
        return await self.sync()

    async def sync(self, *, is_parting: bool = False) -> dict[str, Any]:
        """Bring everything written so far to the disks of the object servers.

        `failed` counts the files for which that did not work, now or earlier: bytes that were given up before somebody asked are lost as well.
        With `is_parting`, a file that may no longer be synced, because its writer has logged out, counts only if the object servers lack bytes of it.
        """
        await self._client.flush_all()
        failed, outages = [], self._client.outages
        for inode in self._files():
            if inode.data is not None and inode.data.is_unsynced:
                try:
                    outages.check_reachable(inode.ino)
                    await outages.bounded(inode.ino, inode.data.sync())
                    await outages.bounded(inode.ino, self._client.updates.surely(inode))
                except FuseError as error:
                    is_delivered = is_parting and error.errno == errno.EACCES and not inode.data.at_stake
                    if (
                        error.errno != errno.ESTALE and not is_delivered
                    ):  # ESTALE: it was moved, and its new copies were synced by their makers
                        failed.append(inode)
                        continue
                failed += [inode] if _has_lost(inode) else []
        return self._answer(failed)

    async def _part(self, _call: ServerCall) -> dict[str, Any]:
        """Say the last word to all servers: the node leaves the VO, and they will not hear it any more. If it stays after all, sessions are opened anew."""
        try:
            return await self.sync(is_parting=True)
        finally:
            await asyncio.gather(*(part(session, self._client.recall) for session in self._client.sessions.values()))

    def _files(self) -> list[Inode]:
        """What can still be found by a name: nobody misses the bytes of the others."""
        volumes = self._client.directory.state
        return [
            inode for inode in self._client.inodes if inode.attr.nlink and volumes.volume_by_id(volume_of(inode.ino)) is not None
        ]

    def _answer(self, failed: list[Inode]) -> dict[str, Any]:
        return {"failed": len(failed), "names": [self._client.inodes.path_of(inode.ino) for inode in failed[:NAMES_MAX]]}

    async def _drain(self, call: ServerCall) -> dict[str, Any]:
        """Wait up to `wait_s` for a job's unsent changes; say whether it has lost any that it made after `since_at`.

        With `sync_as`, the uid of the job's user, its changes are also made durable.
        """
        stakes, job, is_settled = self._client.stakes, call.params["job"], True
        since_at, uid = call.params.get("since_at", 0.0), call.params.get("sync_as")

        async def settle() -> None:
            if uid is not None:
                await ResultSync(self._client, job, uid=uid, since_at=since_at).run()
            await stakes.drain(job)

        try:
            await within(call.params["wait_s"], settle())
        except FuseError as error:
            if error.errno != errno.ETIMEDOUT:
                raise
            is_settled = False
        loss = stakes.loss_of(job, since_at)
        answer = {"settled": is_settled, "lost": loss is not None, "name": loss.name if loss is not None else ""}
        if uid is not None:
            answer["syncs"] = True
        refused = stakes.refusals.report(job, since_at)
        return {**answer, "refused": refused} if refused else answer

    async def _edits(self, call: ServerCall) -> tuple[list[tuple[int, int, int]], bool]:
        return self._client.stakes.edits.take(call.params["job"], call.params["since_at"])

    async def _forget(self, call: ServerCall) -> None:
        uid = call.params.get("uid")
        for session in self._client.sessions.values():
            session.actors.forget(uid if isinstance(uid, int) else None)
            session.principals.relearn()

    async def _end(self, _call: ServerCall) -> None:
        self._stop.set()

    async def _unmount(self, call: ServerCall) -> dict[str, Any]:
        """Unmount and end, losing nothing; what does not work leaves everything as it was. MountFailed: in use.

        First all is written back and synced, then it is unmounted, then what came in between is synced as well. `lazy`: it goes out of sight at
        once, and the process ends (writing back) when the last program has closed its files.
        """
        lazy = bool(call.params.get("lazy"))
        answer = self._answer([]) if lazy else await self.sync()
        if answer["failed"]:
            return {**answer, "mounted": True}
        self._settled.clear()  # from here on the mount may end before we have answered
        try:
            await self._mounted.unmount(lazy=lazy)
            if not lazy:
                answer = await self.sync()
                self._stop.set()
        finally:
            self._settled.set()
        return {**answer, "mounted": False}

    async def wait_settled(self) -> None:
        """Wait until no unmount is under way."""
        await self._settled.wait()


def _has_lost(inode: Inode) -> bool:
    """Whether bytes of it were lost and no program has heard of that."""
    return inode.data is not None and inode.data.errors > inode.data.told


def _session_row(session: Any) -> dict[str, Any]:
    return {
        "up": session.link.peer is not None,
        "round_trip_ms": round(session.link.trip_s * 1000, 1),
        "valid_ms": session.valid_ns() // 10**6,
        "calls": session.link.calls.total(),
        "methods": dict(session.link.calls),
        "failures": session.link.failures,
        "leases": session.holder.lease_count(),
        "recalls": session.recalls,
        "suspensions": session.suspensions,
        "waiting": sum(map(len, session.waiting.values())),
        "names_ahead": {"made": len(session.outbox.ahead), "sent": session.outbox.ahead.sent_count},
    }
