"""Tells which server holds up the work on a file, and bounds the waits of callers that must not wait for ever."""

from __future__ import annotations

import asyncio
import errno
import functools
from collections.abc import Awaitable
from typing import Final, Literal, NamedTuple, TypeVar

from xtreemos.xtreemfs.client.core import Core
from xtreemos.xtreemfs.client.session.connection import DEADLINE_S, DOUBT_S, unless
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import volume_of

T = TypeVar("T")
SLOW_S: Final = 2 * DEADLINE_S
"""The timeout while all servers are reachable. A call may first wait for a dead node's lease, and then for a disk."""
SILENT_S: Final = 2.0
"""A server that has answered nothing for so long counts as unreachable."""


class Outage(NamedTuple):
    """The server that a call most likely waits for."""

    kind: Literal["mrc", "osd"]
    node: str
    """Empty if it is not known."""
    silent_s: float = 0.0
    """For how long the server has answered nothing."""
    is_final: bool = False
    """The volume, or its metadata server or site, was removed from the VO."""

    @property
    def is_hopeless(self) -> bool:
        """Whether a caller with timeouts need not begin to wait."""
        return self.is_final or self.silent_s >= DEADLINE_S

    def is_overdue(self, waited_s: float) -> bool:
        """Whether a caller with timeouts has waited long enough."""
        return waited_s >= (DEADLINE_S if self.silent_s >= SILENT_S else SLOW_S)


class Outages:
    """Answers from the state of the mount's connections, without any call."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._volume_by_id = functools.cache(lambda number: core.directory.state.volume_by_id(number))  # noqa: PLW0108  # the state is replaced
        core.directory.on_change(lambda _state: self._volume_by_id.cache_clear())

    def of(self, ino: int, *, needs_osds: bool = True, thread: int = 0) -> Outage:
        """Return what holds up a thread's call about an inode."""
        state = self._core.directory.state
        volume = self._volume_by_id(volume_of(ino))
        if volume is None or not state.is_served(volume):
            return Outage("mrc", "", is_final=bool(volume_of(ino)))
        link, node = self._core.session_at(volume.mrc).link, state.mrcs[volume.mrc].node
        if link.peer is None:
            return Outage("mrc", node, link.silent_s)
        osd = self.stalled_osd(ino, 0.0) if needs_osds else ""
        if thread in link.postponed:  # the MRC has already waited for the OSD
            return Outage("osd", osd, DEADLINE_S)
        return Outage("osd", osd, self._core.osds.link(osd).silent_s) if osd else Outage("mrc", node)

    def culprit(self, outage: Outage, ino: int) -> tuple[str, str]:
        """Return the kind and the node of the server to name to the user. The kind "other" means an MRC that answers.

        A call may wait for an OSD indirectly: for one replica of several, for another file's data, or at the MRC for a fence.
        """
        if outage.is_final or (outage.kind == "osd" and outage.node):
            return outage.kind, outage.node
        volume = self._volume_by_id(volume_of(ino))
        link = self._core.session_at(volume.mrc).link if volume is not None else None
        if link is None or link.peer is None or link.silent_s >= DOUBT_S + SILENT_S:
            return outage.kind, outage.node
        silent = [(osd.silent_s, node) for node, osd in self._core.osds.links().items() if osd.silent_s >= SILENT_S]
        if silent:
            return "osd", min(silent)[1]  # the latest failure
        return "other" if outage.kind == "mrc" else "osd", outage.node

    def stalled_osd(self, ino: int, for_s: float) -> str:
        """Return an OSD of a file if each replica has one that has left a call unanswered for more than `for_s`, else "".

        A replica that has refused a write, as a full one does, is left out: the write waits for the others.
        """
        inode = self._core.inodes.get(ino)
        if inode is None or inode.layout is None:
            return ""
        refusing = inode.data.refusing if inode.data is not None else ()
        awaited = [one.osds for one in inode.layout.replicas if one.osds not in refusing]
        stalled_s, osd = min((max((self._core.osds.stalled_s(osd), osd) for osd in osds) for osds in awaited), default=(0.0, ""))
        return osd if stalled_s > for_s else ""

    def idle_s(self, ino: int, age_s: float) -> float:
        """Return for how much of the last `age_s` seconds the write-back of a file has made no progress."""
        inode = self._core.inodes.get(ino)
        if inode is None or inode.data is None:
            return age_s
        if inode.data.dirty.flying and (osd := self.stalled_osd(ino, 0.0)):  # its bytes may queue behind those of other files
            age_s = min(age_s, self._core.osds.stalled_s(osd))
        return min(age_s, asyncio.get_running_loop().time() - inode.data.progress_s)

    async def bounded(self, ino: int, work: Awaitable[T]) -> T:
        """Await work on one file with the timeouts of a program outside jobs. FuseError(ETIMEDOUT)."""

        def is_over(age_s: float) -> bool:
            outage = self.of(ino)
            return outage.is_hopeless or outage.is_overdue(self.idle_s(ino, age_s))

        return await unless(is_over, work)

    def check_reachable(self, ino: int) -> None:
        """Raise FuseError(ETIMEDOUT) if a file's server has been silent for a whole timeout."""
        if self.of(ino).is_hopeless:
            raise FuseError(errno.ETIMEDOUT)
