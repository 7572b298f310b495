"""What all parts of a mount share: where things are, the sessions with the metadata servers, and all inodes, grants and bytes.

The kernel's node ids are inode numbers; 1 is the VO's root, a folder of its volumes, or (`volume`) the root of that one volume.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import secrets
import time
from collections.abc import Awaitable, Callable
from zlib import crc32

from xtreemos.fabric.rpc import Peer
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.xtreemfs.client.cache.inodes import INODES_MAX, Inode, Inodes
from xtreemos.xtreemfs.client.callers import Caller
from xtreemos.xtreemfs.client.data.file import FileData
from xtreemos.xtreemfs.client.data.limits import Limits
from xtreemos.xtreemfs.client.data.osds import Dialer, Osds
from xtreemos.xtreemfs.client.identity import Identities
from xtreemos.xtreemfs.client.job_writes import JobWrites
from xtreemos.xtreemfs.client.ledger import Ledger
from xtreemos.xtreemfs.client.session.confinement import Confinement
from xtreemos.xtreemfs.client.session.delegations import Delegations
from xtreemos.xtreemfs.client.session.dormancy import LARGE_OSDS
from xtreemos.xtreemfs.client.session.grants import Grants
from xtreemos.xtreemfs.client.session.locks import LockBook
from xtreemos.xtreemfs.client.session.session import Caches, Session
from xtreemos.xtreemfs.client.session.strikes import Strikes
from xtreemos.xtreemfs.client.session.updates import Releases, Updates
from xtreemos.xtreemfs.directory.interface import Directory, State
from xtreemos.xtreemfs.directory.site_authority import Authority
from xtreemos.xtreemfs.fuse.constants import NOTIFY_MINOR, ROOT_ID, Notify
from xtreemos.xtreemfs.fuse.driver import Session as Kernel
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import NUMBER_BITS, MrcRecord, VolumeRecord, make_ino, volume_of
from xtreemos.xtreemfs.net.tls_client import Ways

log = logging.getLogger(__name__)

HEARD_S = 3.0  # the directory tells of a new snapshot within moments
_NUMBER = (1 << NUMBER_BITS) - 1


class Core:
    """The shared state of one mount. `mount.Client` adds the parts that work on it."""

    caches: Caches
    """What sessions ask when others want something; set by `mount.Client`."""
    caller_of: Callable[[int], Caller]
    """Tells how a thread waits; set by `mount.Client`."""

    def __init__(
        self,
        directory: Directory,
        identities: Identities,
        dialer: Dialer,
        *,
        volume: str = "",
        near: str | None = None,
        client_id: str = "",
        former: tuple[str, ...] = (),
        ledger: Ledger | None = None,
        inodes_max: int = INODES_MAX,
    ) -> None:
        """Make it.

        Args:
            directory: of the VO's volumes and servers.
            identities: what this node knows of people.
            dialer: how to reach servers.
            volume: mount this one's root; "" for the folder of all.
            near: node whose OSD is preferred for new files; by default this one.
            client_id: 32 hex digits, made if not given; that of the process whose work is taken over.
            former: ids of processes in our place that have certainly ended.
            ledger: for the next process; if it was taken over, sessions are told so, and none is opened before `admit`.
            inodes_max: how many inodes are remembered in case they are wanted again.
        """
        self.directory, self.identities = directory, identities
        self.volume = volume
        self.near = directory.node if near is None else near
        self.ledger = Ledger() if ledger is None else ledger
        self.inodes = Inodes(inodes_max)
        self.locks = LockBook(self.ledger)
        self.delegations = Delegations(self.locks, self.start)
        self.sessions: dict[str, Session] = {}  # by the MRC's node
        self.kernel: Kernel | None = None
        """Its connection, once the mount is there."""
        self.has_epochs = False
        """It can forget all names at once."""
        self.can_prune = False
        """It can be asked to forget inodes that no program uses."""
        self.osds = Osds(directory, dialer, lambda: self.kernel.slots if self.kernel is not None else None)
        self.updates = Updates(self.inodes, self.session_of, self.start)
        self.grants = Grants(self.session_of, self.inodes, self.ledger, self.updates, Strikes(self.session_of, self.start))
        self.stakes = JobWrites(directory, self.inodes, self.ledger, self.sessions, self.start)
        self.limits = Limits(self.osds, self.grants, self.ledger, self.inodes.adopted, self._distance, self.stakes.lost_bytes)
        self.limits.rooms.hear(directory.state)
        directory.on_change(self.limits.rooms.hear)
        self.releases = Releases(self.inodes, self.session_of, self.updates)
        self._terms: dict[str, int] = {}
        self._site_keys: dict[str, tuple[bytes, ...]] = {}
        """Of the metadata servers' records, as they were seen last."""
        directory.on_change(self._follow_servers)
        self.started_ns = time.time_ns()
        self.id = client_id or secrets.token_hex(16)
        self._former = former
        self._authority = Authority(directory)
        self._dialer = dialer
        self._gate: Callable[[str, Peer], Awaitable[None]] | None = None
        self._admitted = asyncio.Event()
        if not self.ledger.generation:
            self._admitted.set()
        self._routed = directory.state
        self._routes: dict[int, Session] = {}
        """By volume, as the directory's state `_routed` says."""
        self._snapshots: tuple[object, frozenset[int]] = None, frozenset()
        """Ids as which snapshots are shown, by the directory's volumes of which they were taken."""
        self._news = asyncio.Event()  # of the directory; another one each time
        directory.on_change(self._hear)
        self._tasks: set[asyncio.Future[object]] = set()
        self._session_tasks: list[asyncio.Task[None]] = []

    # ------------------------------------------------------------------------------------------------------------ where

    def _distance(self, osd: str) -> int:
        """Return how far an OSD is: 0 on this node, then those of this site. Of others each node prefers another one, so that all have readers."""
        if osd == self.directory.node:
            return 0
        state = self.directory.state
        here, there = state.osds.get(self.directory.node), state.osds.get(osd)
        is_near = there is not None and there.site == (state.node_sites.get(self.directory.node, "") if here is None else here.site)
        return 1 + crc32(f"{self.directory.node} {osd}".encode()) + (0 if is_near else 1 << 32)

    def volume_record(self) -> VolumeRecord | None:
        """The volume that is mounted as the root, if one is."""
        record = self.directory.state.volumes.get(self.volume)
        return None if record is None or record.removed else record

    def ino_of(self, nodeid: int) -> int:
        """Return the inode number behind the kernel's node id."""
        if nodeid != ROOT_ID or not self.volume:
            return nodeid
        record = self.volume_record()
        if record is None:
            raise FuseError(errno.ENOENT)
        return make_ino(record.id, 1)

    def node_of(self, ino: int) -> int:
        """Return the kernel's node id of an inode."""
        if self.volume and ino & _NUMBER == 1:  # or the root of a snapshot, of which the directory has not told yet
            record = self.directory.state.volumes.get(self.volume)
            return ROOT_ID if record is None or record.id == volume_of(ino) else ino
        return ino

    def is_past(self, ino: int) -> bool:
        """Whether an inode is in a snapshot, or the folder of a volume's snapshots: nothing there can be changed."""
        volumes = self.directory.state.volumes
        if volumes is not self._snapshots[0]:
            self._snapshots = volumes, frozenset(place.id for record in volumes.values() for place in record.snapshots)
        return not ino & _NUMBER or volume_of(ino) in self._snapshots[1]

    def check_change(self, ino: int) -> None:
        """FuseError(EROFS): it is in a snapshot, or the VO is closing."""
        if self.is_past(ino) or self.directory.state.closed_at:
            raise FuseError(errno.EROFS)

    def _hear(self, _state: object) -> None:
        self._news.set()
        self._news = asyncio.Event()

    async def knows_volumes(self) -> bool:
        """Wait briefly for the first view of the directory. Until then, a volume that is unknown here may well exist."""
        if self.directory.state.volumes:
            return True
        try:
            await asyncio.wait_for(self.directory.wait_synced(), HEARD_S)
        except TimeoutError:
            return False
        return True

    async def wait_known(self, ino: int) -> None:
        """Wait until the directory has told of the volume of an inode, but not for long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HEARD_S):
                while self.directory.state.volume_by_id(volume_of(ino)) is None:
                    await self._news.wait()

    def session_of(self, ino: int) -> Session:
        """Return the session with the MRC that has an inode. FuseError(ESTALE): its volume is not known (any more)."""
        state = self.directory.state
        if state is not self._routed:
            self._routed, self._routes = state, {}
        volume = volume_of(ino)
        session = self._routes.get(volume)
        if session is None:
            record = state.volume_by_id(volume)
            if record is None:
                raise FuseError(errno.ESTALE)
            session = self._routes[volume] = self.session_at(record.mrc)
        return session

    def session_at(self, mrc: str) -> Session:
        """Return the session with the MRC on a node."""
        session = self.sessions.get(mrc)
        if session is None:
            confinement = Confinement(self.directory, self._authority, mrc)
            session = self.sessions[mrc] = Session(
                mrc, self.id, self._dial(mrc), self.identities, self.caches, self.inodes, self.ledger, self.start,
                former=self._former, anew=bool(self.ledger.generation), check=confinement.check, is_on_head=confinement.is_on_head,
                osd_count=self._osd_count, is_patient=self._is_patient,
            )  # fmt: skip
            session.outbox.report_to(self.stakes.changed, self.stakes.lost_change, self.stakes.blame)
            self._session_tasks.append(asyncio.ensure_future(session.run()))
        return session

    def _osd_count(self) -> int:
        """Return the number of OSDs, as far as dormancy needs it: a mount that follows only some is in a large VO."""
        state = self.directory.state
        return LARGE_OSDS + 1 if state.is_scoped else len(state.osds)

    def _is_patient(self, thread: int) -> bool:
        return not thread or self.caller_of(thread) is Caller.PATIENT  # 0: the mount itself, as for the notes of a job

    def connect(self, kernel: Kernel | None) -> None:
        """The mount is there; None: it has ended."""
        self.kernel = kernel
        if kernel is not None:
            self.has_epochs = kernel.negotiated.minor >= NOTIFY_MINOR[Notify.INC_EPOCH]
            self.can_prune = kernel.negotiated.minor >= NOTIFY_MINOR[Notify.PRUNE]

    def admit(self) -> None:
        """The kernel believes nothing any more on the word of a process before us: sessions may be opened, so others may have what that held."""
        self._admitted.set()

    @property
    def is_admitted(self) -> bool:
        """Whether the kernel has dropped the pages that it had from a process before us."""
        return self._admitted.is_set()

    def gate_sessions(self, gate: Callable[[str, Peer], Awaitable[None]]) -> None:
        """Let each new connection to an MRC await `gate(mrc, peer)` before its session is opened."""
        self._gate = gate

    def _dial(self, mrc: str) -> Callable[[], Awaitable[Peer]]:
        ways = Ways()

        async def dial() -> Peer:
            await self._admitted.wait()
            record = self.directory.state.mrcs.get(mrc)
            if record is None:
                raise FuseError(errno.EHOSTUNREACH)
            self._note_keys(record)
            peer = await self._dialer(ways.next(record, boot_clock_s()))
            try:
                if self._gate is not None:
                    await self._gate(mrc, peer)
            except BaseException:
                peer.close()
                raise
            return peer

        return dial

    def _follow_servers(self, state: State) -> None:
        """Where another metadata server has taken the place of one that we have a session with, that one need not be waited for."""
        for mrc, session in self.sessions.items():
            record = state.mrcs.get(mrc)
            if record is not None:
                self._note_keys(record)
            if record is not None and record.term > self._terms.get(mrc, record.term):
                log.info("the names of %s are served by %s", mrc, record.node)
                session.link.begin_anew()
        self._terms = {mrc: record.term for mrc, record in state.mrcs.items()}

    def _note_keys(self, record: MrcRecord) -> None:
        """A site that was created again has new keys, so object servers refuse the capabilities that we hold."""
        if record.site and self._site_keys.setdefault(record.name, record.keys) != record.keys:
            self._site_keys[record.name] = record.keys
            for inode in self.inodes:
                if any(held.mrc == record.name for _signed, held in inode.capabilities.values()):
                    inode.capabilities.clear()

    def data_of(self, inode: Inode) -> FileData:
        """Return the data of a file."""
        return inode.data if inode.data is not None else inode.data_in(self.limits)

    # --------------------------------------------------------------------------------------------------------- on the side

    def start(self, work: Awaitable[object]) -> None:
        """Do something on the side; a failure is logged."""
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Future[object]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("a background task had an internal error", exc_info=error)
