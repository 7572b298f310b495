"""The MRC as a client of object servers: fencing evicted writers, asking sizes, deleting what is gone. Tries until each OSD answered."""

from __future__ import annotations

import asyncio
import errno
from typing import Any, Final

from xtreemos.errors import RemoteError, Unreachable
from xtreemos.fabric.rpc import NoSuchMethod
from xtreemos.xtreemfs.checksums import sums_of
from xtreemos.xtreemfs.directory.interface import Directory, State
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import Layout
from xtreemos.xtreemfs.osd.model import DamageRow
from xtreemos.xtreemfs.protocol import calls
from xtreemos.xtreemfs.protocol.messages import FenceRow, OsdData, OsdDelete, OsdFence, OsdRead, OsdStatus, OsdWritten
from xtreemos.xtreemfs.protocol.repair import Healed, OsdCondemn, OsdEmpty, OsdHeal, OsdPull, Pulled
from xtreemos.xtreemfs.protocol.replicas import (
    PROOFS_MAX,
    SNAPSHOTS_STEP,
    AskColumn,
    AskProofs,
    AskRemoved,
    ColumnState,
    Judged,
    OldBlocks,
    Unlinked,
)
from xtreemos.xtreemfs.striping import OsdConnections

CALL_S: Final = 10.0
PULL_S: Final = 120.0  # a step of a copy, at a slow disk
DELETE_BATCH: Final = 256
BACKOFF_S: Final = 1.0
BACKOFF_S_MAX: Final = 60.0


class Osds:
    """Calls to OSDs over connections that come back."""

    def __init__(self, connections: OsdConnections, directory: Directory) -> None:
        self._connections = connections
        self._directory = directory
        self._back: dict[str, asyncio.Event] = {}
        """OSD that the directory does not know -> is set when it does again."""
        directory.on_change(self._on_change)

    def _on_change(self, state: State) -> None:
        for osd in self._back.keys() & state.osds.keys():
            self._back.pop(osd).set()

    async def _call(self, node: str, method: str, message: Any, call_s: float = CALL_S) -> Any:
        try:
            async with asyncio.timeout(CALL_S):
                peer = await self._connections.peer(node)
        except TimeoutError:
            raise Unreachable(f"the object server on {node} does not answer") from None
        return await peer.call(method, calls.params(message), timeout_s=call_s)

    async def fence(self, osd: str, rows: tuple[FenceRow, ...]) -> tuple[OsdWritten, ...]:
        """Put up fences on one OSD; return what is in the first of these columns, one or more: ask again for the others. XosError: perhaps none was put up."""
        (first, *more) = rows
        answer = await self._call(osd, "osd.fence", OsdFence(first.ino, first.epoch, (first.column,), more=tuple(more), digest=first.digest))
        found = calls.answer_of(answer, tuple[OsdWritten, ...])
        if not found:
            raise FsError(errno.EIO, f"the object server on {osd} answers nothing")
        return found

    async def wait_for(self, osd: str, wait_s: float) -> None:
        """Return when it is worth while to ask an OSD again that did not answer."""
        if osd in self._directory.state.osds:
            await asyncio.sleep(wait_s)
        else:  # its node has left the VO, and may join again with what it has of files: nobody else knows how much that is
            await self._back.setdefault(osd, asyncio.Event()).wait()

    async def look(self, ino: int, layout: Layout) -> tuple[OsdWritten, ...]:
        """Return what each column of a file's first replica has. XosError: an OSD does not say, now or (FsError) for this file."""
        asked = (self._call(osd, "osd.fence", OsdFence(ino, 0, (at,), sure=True)) for at, osd in enumerate(layout.replicas[0].osds))
        return tuple([calls.answer_of(found, OsdWritten) for (found,) in await asyncio.gather(*asked)])

    async def judged(self, osd: str, mrc: str, boot: str, since: int) -> None:
        """Tell an OSD that `mrc` (as capabilities name it) knows what it lost before this boot, and knows the store `since`. XosError."""
        await self._call(osd, "osd.judged", Judged(mrc, boot, since))

    async def old_blocks(self, osd: str) -> dict[int, int]:
        """Return, by volume, the bytes of overwritten blocks that an OSD keeps for snapshots. XosError."""
        rows = calls.answer_of(await self._call(osd, "osd.oldblocks", OldBlocks()), tuple[tuple[int, int], ...])
        return {volume: min(max(0, taken), 1 << 50) for volume, taken in rows}

    async def delete(self, osd: str, inos: tuple[int, ...], width: int, proof: bytes = b"") -> None:
        """Delete all columns of these files, none wider than `width`, on one OSD; RemoteError or Unreachable if that is not known to be done."""
        await self._call(osd, "osd.delete", OsdDelete(inos, width, proof))

    async def unlinked(self, osd: str, inos: tuple[int, ...], proof: bytes) -> None:
        """Tell an OSD that only snapshots have these files; it is ignored if its release does not record that. XosError."""
        await self._call_new(osd, "osd.unlinked", Unlinked(inos, proof), None)

    async def proofs(self, osd: str, mrc: str) -> tuple[bytes, ...]:
        """Return the newest capabilities of `mrc` that an OSD has seen; none if its release keeps none. XosError."""
        return calls.answer_of(await self._call_new(osd, "osd.proofs", AskProofs(mrc), []), tuple[bytes, ...])[:PROOFS_MAX]

    async def removed(self, osd: str, snapshots: tuple[tuple[int, int], ...]) -> set[tuple[int, int]]:
        """Return the rows (volume, number of a snapshot) that an OSD has seen removed; none if its release does not say. XosError."""
        found: set[tuple[int, int]] = set()
        for at in range(0, len(snapshots), SNAPSHOTS_STEP):
            answer = await self._call_new(osd, "osd.removed", AskRemoved(snapshots[at : at + SNAPSHOTS_STEP]), [])
            found.update(calls.answer_of(answer, list[tuple[int, int]]))
        return found.intersection(snapshots)

    async def column(self, osd: str, ino: int, column: int) -> ColumnState:
        """Return the state of a column; "unknown" if the OSD's release does not say. XosError."""
        return calls.answer_of(await self._call_new(osd, "osd.column", AskColumn(ino, column), ["unknown"]), ColumnState)

    async def _call_new(self, osd: str, method: str, message: Any, otherwise: Any) -> Any:
        try:
            return await self._call(osd, method, message)
        except RemoteError as error:
            if error.code != NoSuchMethod.code:
                raise
            return otherwise

    async def pull(self, osd: str, message: OsdPull) -> Pulled:
        """Have an OSD copy a part of a column from another one. XosError."""
        return calls.answer_of(await self._call(osd, "osd.pull", message, PULL_S), Pulled)

    async def heal(self, osd: str, message: OsdHeal) -> Healed:
        """Have an OSD check a part of a column, and replace its damaged blocks. XosError."""
        return calls.answer_of(await self._call(osd, "osd.heal", message, PULL_S), Healed)

    async def read(self, osd: str, message: OsdRead) -> bytes:
        """Return bytes of a column; fewer at its end. XosError."""
        found = calls.answer_of(await self._call(osd, "osd.read", message), OsdData)
        if len(found.data) > message.length or sums_of(found.data, message.at) != found.sums:
            raise FsError(errno.EBADMSG, f"bytes from {osd} were changed on their way")
        return found.data

    async def condemn(self, osd: str, message: OsdCondemn) -> None:
        """Have an OSD treat blocks as damaged. XosError."""
        await self._call(osd, "osd.condemn", message)

    async def damaged(self, osd: str) -> list[DamageRow]:
        """Return what of an OSD's columns did not fit its sums. XosError."""
        return calls.answer_of((await self._call(osd, "osd.status", OsdStatus()))["damaged"], list[DamageRow])

    async def empty(self, osd: str, files: tuple[tuple[int, int, int], ...], epoch: int) -> list[int]:
        """Have old copies (`OsdEmpty`) on an OSD give their room back; return 0 or an errno for each. XosError."""
        return calls.answer_of(await self._call(osd, "osd.empty", OsdEmpty(files, epoch), PULL_S), list[int])

    async def close(self) -> None:
        """End all connections."""
        await self._connections.close()


class OsdBackoff:
    """The exponential backoff for OSDs that do not answer: each failure doubles the wait before the next attempt."""

    def __init__(self) -> None:
        self._until: dict[str, tuple[float, float]] = {}

    def ready(self, osd: str, now_s: float) -> bool:
        """Whether it may be asked."""
        return now_s >= self._until.get(osd, (0.0, 0.0))[0]

    def failed(self, osd: str, now_s: float) -> bool:
        """It did not answer; returns whether this is the first time."""
        before = self._until.get(osd)
        wait_s = min(BACKOFF_S_MAX, before[1] * 2) if before else BACKOFF_S
        self._until[osd] = (now_s + wait_s, wait_s)
        return before is None

    def answered(self, osd: str) -> None:
        """It answered."""
        self._until.pop(osd, None)
