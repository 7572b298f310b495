"""What all methods of the MRC share: state, leases, actors, and the making of grants. The methods themselves are beside it."""

from __future__ import annotations

import asyncio
import errno
import itertools
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from struct import Struct
from typing import Any, Final, Protocol, TypeVar

from msgspec.structs import replace

from xtreemos.fabric.rpc import Peer, ServerCall
from xtreemos.foundation.releases import Feature
from xtreemos.xtreemfs.auth import encryption
from xtreemos.xtreemfs.auth.capability import Signer
from xtreemos.xtreemfs.directory import disk_rules
from xtreemos.xtreemfs.directory.interface import Directory
from xtreemos.xtreemfs.errors import FsError, VolumeMoving
from xtreemos.xtreemfs.filetimes import CLOCK_SKEW_NS
from xtreemos.xtreemfs.lease import table_model as table
from xtreemos.xtreemfs.lease.model import Given
from xtreemos.xtreemfs.model import (
    FILE_BYTES_MAX,
    NOBODY,
    NUMBER_BITS,
    Capability,
    Layout,
    Level,
    VolumeRecord,
    make_ino,
    volume_of,
)
from xtreemos.xtreemfs.mrc.actors import Actors
from xtreemos.xtreemfs.mrc.async_credentials import AsyncCredentials
from xtreemos.xtreemfs.mrc.automatic import opens_volume
from xtreemos.xtreemfs.mrc.errors import ChangeUnknown
from xtreemos.xtreemfs.mrc.evictions import Evictions
from xtreemos.xtreemfs.mrc.executed import Executed
from xtreemos.xtreemfs.mrc.keys import Keys
from xtreemos.xtreemfs.mrc.leases import LeaseDriver
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import osd_stores, past, placements, quota, replies, schema
from xtreemos.xtreemfs.mrc.machine import rights as machine_rights
from xtreemos.xtreemfs.mrc.machine.apply import Outcome
from xtreemos.xtreemfs.mrc.machine.model import LOST, READ, SEARCH, WRITE, Cred, Inode, Reply, Volume
from xtreemos.xtreemfs.mrc.machine.state import State
from xtreemos.xtreemfs.mrc.osd_selection import keeps_snapshots, then
from xtreemos.xtreemfs.mrc.repair.rounds import Rounds
from xtreemos.xtreemfs.mrc.repair.wanted import wished
from xtreemos.xtreemfs.mrc.roster import Roster
from xtreemos.xtreemfs.mrc.store.journal import Journal
from xtreemos.xtreemfs.protocol import calls
from xtreemos.xtreemfs.protocol.messages import Grant, Once, Who

M = TypeVar("M")
CAPABILITY_S: Final = 600
"""Life of a capability. An OSD asks nobody, so a node keeps the bytes of an open file for this long after its last actor has ended."""
CLOSING_GRACE_S: Final = 600
"""Mounts refuse changes as soon as their VO is closing. For this long they may still deliver the changes that they had accepted."""
PROOF_S: Final = 12 * 3600
"""Life of the proof that a file is open; it counts only while its opener acts on that node."""
SHUN_S: Final = 10.0
"""So long new files avoid an OSD that has failed a writer: each would cost its writer the same wait."""
WITHDRAW_FILES: Final = 256
"""Files that are recalled at a time when a quota is short; a lease of a closed file is given back within milliseconds."""
WITHDRAW_S: Final = 12.0
"""How long a writer waits for room that others were promised: until a dead one's session is over and its file fenced."""
SETTLE_S: Final = 14.0
"""How long a look at a directory waits for a client that makes names in it asynchronously: the client that asks then repeats its call."""

FREED_S: Final = 1.0
"""How long it waits for files that were removed just now: their clients give them back after a moment, then they are freed."""
GOING_MAX: Final = 1_000
"""Removed files that are looked at for that: a caller that waits looks after each that is freed, and a large tree may just be going."""
LOOKED_FREED_S: Final = 2.0
"""How long at most for those that somebody had just looked at: they may be about to open them (`lease.table_state.LOOKED_S`)."""


_OF_TOP: Final = frozenset({"mrc.getattr", "mrc.getxattr", "mrc.listxattr", "mrc.statfs", "mrc.acquire", "mrc.unlock"})
"""What a mount asks about the root of any volume in its own name. None of these gives a key there."""
_ANYWHERE: Final = disk_rules.Zones()
_NUMBER: Final = (1 << NUMBER_BITS) - 1
_PROOF_END: Final = Struct(">I")  # of what a proof says (see `Core.reopen`): until when it is good, seconds since 1970
_PROOF_USER: Final = Struct(
    ">IB"
)  # and each user by whom an inode is open, with their rights. Mounts have room for two (`client.ledger`)


class Comparing(Protocol):
    """What keeps files from being used while their metadata may be older than their data: see `mrc.restore`."""

    async def before_use(self, ino: int) -> None:
        """Wait until a file's size and replicas can be relied on. FsError: they cannot now."""

    def is_uncompared(self, ino: int) -> bool:
        """Tell whether `before_use` may change a file, so that its attributes must not be cached."""

    def without_data(self) -> set[int]:
        """Return the files that have no data since a restore, not even for a snapshot."""


class Core:
    """The parts of a running MRC that its methods use. One per process; everything runs in one event loop."""

    restore: Comparing

    def __init__(
        self,
        *,
        journal: Journal,
        leasing: LeaseDriver,
        actors: Actors,
        signer: Signer,
        directory: Directory,
        note: Callable[[int, int, Outcome], None],
        group: str = "",
        here: str = "",
        site: str = "",
    ) -> None:
        """`group`: whose names these are, if not our own node's; `here`: which node local callers count as, if not as ours."""
        self.journal = journal
        self.leasing = leasing
        self.actors = actors
        self.signer = signer
        self.directory = directory
        self.vo = directory.vo
        self.node = directory.node
        """Of this process."""
        self.group = group or directory.node
        """As volumes and capabilities name this server, wherever it runs."""
        self.site = site
        """The site of which this node is a head; "" on a core node."""
        self._here = here or directory.node
        self._note = note
        self.volumes: dict[int, VolumeRecord] = {}
        """Volumes that are served, by id."""
        self.moving = leasing.moving
        self._shown = past.Shown(journal.store.kv)
        self._pauses: dict[int, asyncio.Event] = {}
        """Volumes of which a snapshot is being made -> is set when that is done."""
        self._gone: dict[int, Volume] = {}
        self._freed: asyncio.Future[None] | None = None
        self._awaited: dict[int, dict[int, float]] = {}
        """Volume -> its removed files that are still there -> since when somebody has waited for them to be freed."""
        self.rights: dict[str, dict[int, int]] = {}
        """client -> inode -> rights (READ, WRITE) that were checked when it was opened there."""
        self._writable_at: dict[str, dict[int, int]] = {}
        """client -> inode -> when the right to write it was checked last, in seconds since 1970."""
        self._began_at = int(directory.now())
        self.takes_since: dict[str, bool] = {}
        """client -> whether it takes capabilities with `since`."""
        self.takes_copies: dict[str, bool] = {}
        """client -> whether it writes to all copies of a file."""
        self.keys = Keys()
        self.nodes: dict[str, str] = {row.client: row.node for row in self.state.sessions()}
        """Session -> node that opened it: no other may take it over."""
        self.executed = Executed()
        self.evictions = Evictions(journal)
        self._shunned: dict[str, float] = {}
        """OSDs that had copies struck out a moment ago, and until when new files are placed elsewhere if that can be."""
        self.roster = Roster(site, time.monotonic)
        self.roster.note(directory.state, None)
        directory.on_change(lambda state: self.roster.note(state, directory.changed_osds))
        self._walks: dict[object, set[int]] = {}
        """For each `files_at` that is under way, the files whose placement has changed since it began."""
        self.makers = AsyncCredentials()
        self.limited_since: dict[int, int] = {}
        """Volume -> the last epoch that was given before it got a quota, or lost an allowed machine."""
        self.before_growth: list[Callable[[int, int], Awaitable[None]]] = []
        """Awaited with an inode and its wanted length before quotas are checked for that length."""
        self.on_read: list[Callable[[int, str], None]] = []
        """Called with a volume and a node that gets the right to read one of its files."""
        self.rounds = Rounds()
        """Files of which a copy is being made."""
        self._openers: dict[str, dict[int, dict[int, int]]] = {}
        """client -> who opened them -> inode -> rights; not of inodes that are their own."""

    def compare_by(self, restore: Comparing) -> None:
        """Set `restore`, which needs this object to be made."""
        self.restore = restore

    # -- reading a call --------------------------------------------------------------------------------------------------

    @property
    def state(self) -> State:
        """The state as it is now, for reading; snapshots are volumes in it."""
        store = self.journal.store
        return State(self._shown if self._shown.has_any else store.kv, store.seq)

    @property
    def raw_state(self) -> State:
        """The rows as they are stored, for reading."""
        return State(self.journal.store.kv, self.journal.store.seq)

    def node_of(self, call: ServerCall) -> str:
        """Return the node that a call comes from: as TLS proved, or our own for local callers."""
        return call.caller.name if call.caller.kind in ("node", "personal") else self._here

    def opened(self, call: ServerCall, kind: type[M]) -> tuple[M, str]:
        """Return (message, session) of a call; FsError(EINVAL), SessionOver."""
        return calls.message_of(call.params, kind), self.leasing.client_of(call.peer)

    def cred(self, call: ServerCall, who: Who, ino: int) -> Cred:
        """Return on whose behalf; also checks that the volume is served, and that he may enter it.

        Numbers of inodes can be guessed. A user who may not search a volume's root gets no further, whatever the modes below allow, unless his node has
        the file open: a program can have it from another one.
        """
        if self.moving.closing or volume_of(ino) not in self.volumes:
            self._check_moving(call, ino)
        return self.cred_of_step(call, who, ino)

    def _check_moving(self, call: ServerCall, ino: int) -> None:
        """Raise VolumeMoving, which promises that a change was not done. The holder of a file's lease is served, so that it can give it back."""
        record = self.record_of(volume_of(ino))
        if not (record.id in self.moving.closing if record is not None else self.has_moved(volume_of(ino))):
            return
        client = self.leasing.client_of(call.peer)
        if self.answered(client, calls.once_of(call.params)) is not None:
            if record is None:
                raise ChangeUnknown("the change was done, but its volume has moved since", "look what is there")
            return
        held, inode = self.leasing.table.held(client, ino), self.state.find_inode(ino)
        if record is None or inode is None or inode.is_dir or not (held.level or held.shared):
            raise VolumeMoving

    def has_moved(self, volume: int) -> bool:
        """Tell whether a volume or snapshot is not served here because of a move."""
        if self.record_of(volume) is not None:
            return False
        told = self.directory.state.volume_by_id(volume)
        return volume in self.moving.closed or (told is not None and told.move is not None and (told.id in self.moving.closed or told.mrc != self.group))

    def refuse_moved(self, volume: int) -> None:
        """Raise VolumeMoving if a volume or snapshot is not served here because of a move."""
        if self.has_moved(volume):
            raise VolumeMoving

    def cred_of_step(self, call: ServerCall, who: Who, ino: int) -> Cred:
        """As `cred`, for a change that was made asynchronously: a move does not postpone it, since it can be done nowhere else."""
        cred = self.actors.cred(call.peer, who, ino)
        self.live(volume_of(ino))
        if self._is_closed():
            cred = Cred(cred.uid, cred.gid, cred.groups, cred.root, reader=True)
        top = make_ino(volume_of(ino), 1)
        if self.keys and not (ino == top and call.method in _OF_TOP):
            self._check_encrypted(call, who, ino, cred)
        if self.is_past(ino):
            return self._cred_then(call, who, ino, cred)
        if (
            ino == top
            or cred.root
            or machine_rights.may(self.state.inode(top), cred, SEARCH)
            or self.actors.get(call.peer, who).root_of
        ):
            return cred
        inode = self.state.find_inode(ino)
        if inode is not None and self.held(call.peer, self.leasing.client_of(call.peer), cred, inode):
            return cred
        raise FsError(errno.EACCES, "a user who may not enter the volume gets no further")

    def _check_encrypted(self, call: ServerCall, who: Who, ino: int, cred: Cred) -> None:
        """Keep from an encrypted volume the mounts that cannot encrypt, and nodes that act for no user, whatever its modes allow."""
        record = self.record_of(volume_of(ino))
        if record is None or not record.policy.encrypt:
            return
        client = self.leasing.client_of(call.peer)
        if client not in self.keys.takers:
            needed = f"release {Feature.ENCRYPTION.since} on {self.node_of(call)}"
            raise FsError(errno.ENOKEY, f"volume {record.name} is encrypted, which needs {needed}", "upgrade that node")
        self.keys.of_volume(record.id)  # refused now, and not after a lease was given
        actor = self.actors.get(call.peer, who)
        if cred.uid == NOBODY and not (actor.root_of or actor.is_admin):  # a core node makes backups as an administrator without a name
            inode = self.state.find_inode(ino)
            if inode is None or not self.held(call.peer, client, cred, inode):
                raise FsError(errno.EACCES, "only users of the VO enter an encrypted volume")

    def _is_closed(self) -> bool:
        closed_at = self.directory.state.closed_at
        return bool(closed_at) and self.directory.now() > closed_at + CLOSING_GRACE_S

    def _cred_then(self, call: ServerCall, who: Who, ino: int, cred: Cred) -> Cred:
        """As `cred`, for snapshots and their folder: nobody changes them, and a user who may not enter the volume today may not see what it was."""
        volume, _number = self._shown.place_of(volume_of(ino)) or (volume_of(ino), 0)
        is_root = cred.root or self.actors.get(call.peer, who).root_of
        roots = {make_ino(volume, 1)} | ({make_ino(volume_of(ino), 1)} - {ino})
        if not is_root and not all(machine_rights.may(self.state.inode(root), cred, SEARCH) for root in roots):
            raise FsError(errno.EACCES, "a user who may not enter the volume gets no further")
        return Cred(cred.uid, cred.gid, cred.groups, cred.root, reader=True)

    def is_past(self, ino: int) -> bool:
        """Whether an inode is in a snapshot, or the folder of them."""
        return not ino & _NUMBER or self._shown.place_of(volume_of(ino)) is not None

    def record_of(self, volume: int) -> VolumeRecord | None:
        """Return the record of a volume that is served here, also by the id of one of its snapshots."""
        place = self._shown.place_of(volume)
        return self.volumes.get(place[0] if place is not None else volume)

    def maker(self, call: ServerCall, client: str, who: Who, volume: int) -> Cred:
        """As `cred`, for what was changed ahead in a volume: see `mrc.async_credentials`."""
        actor = self.actors.get(call.peer, who)
        known = self.makers.find(client, volume, actor)
        if known is None or self._is_closed() or not self.actors.may_write(call.peer, actor, volume):
            return self.cred_of_step(call, who, make_ino(volume, 1))
        self.live(volume)
        return known

    def live(self, volume: int) -> None:
        """FsError(ESTALE) unless the volume is here and not withdrawn."""
        if volume not in self.volumes and self.record_of(volume) is None:
            raise FsError(errno.ESTALE, "that volume is not served here (any more)")

    def note_volume(self, row: Volume) -> None:
        """A volume was made, changed or withdrawn."""
        self._shown.note(replace(row.record, snapshots=()) if row.state == "left" else row.record)
        self.moving.closed.discard(row.record.id)
        if row.is_own and row.transit is None:
            self.volumes[row.record.id] = row.record
            self.keys.note(row.record, row.key)
            return
        self.volumes.pop(row.record.id, None)
        self.keys.forget(row.record.id)
        if row.state == "gone":
            self._gone[row.record.id] = row
        else:
            self.moving.closed.add(row.record.id)

    def gone_volumes(self) -> list[Volume]:
        """Return withdrawn volumes that are not deleted yet."""
        return list(self._gone.values())

    def forget_volume(self, volume: int) -> None:
        """Nothing is left of a volume that was withdrawn, or has moved away."""
        self.moving.closed.discard(volume)
        self._gone.pop(volume, None)

    # -- changing --------------------------------------------------------------------------------------------------------

    def execute(self, command: do.Command, volume: int = 0) -> Any:
        """Execute a command; return its result. What changed goes to those who follow the volume. FsError(EROFS): that is a snapshot."""
        if self._shown.place_of(volume) is not None:
            raise FsError(errno.EROFS, "a snapshot cannot be changed")
        if (record := self.volumes.get(volume)) is not None and record.private and opens_volume(command):
            raise FsError(errno.EPERM, f"volume {record.name} stays private")
        outcome = self.journal.execute(command)
        if isinstance(command, do.Strike):
            self.rounds.lost(command.inos)
        if self._walks and isinstance(command, do.Strike | do.Copied | do.ReplaceKept | do.SetReplicationFactor):
            for moved in self._walks.values():
                moved.update(command.inos if isinstance(command, do.Strike) else (command.ino,))
        if outcome.changes:
            self._note(volume, self.journal.store.seq, outcome)
        return outcome.result

    def change(self, client: str, once: Once | None, command: do.Changing, volume: int) -> Any:
        """Execute a change of a client; with `once` what it answers is kept. Raises as `answered` and `execute`."""
        if once is None:
            return self.execute(command, volume)
        return self.execute(do.Once(client, replies.newest_life(self.state, client, once.life), once.number, once.below, command), volume)

    def answered(self, client: str, once: Once | None) -> Reply | None:
        """Return what a change has answered before, None if it was not done. ChangeUnknown: it cannot be known."""
        return replies.find(self.state, client, once.life, once.number) if once is not None else None

    def columns_since(self, inode: Inode, layout: Layout, now_s: int) -> tuple[int, ...]:
        """Return `Capability.since` of a file."""
        return osd_stores.columns_since(self.journal.store.kv, inode, layout, now_s, self.directory.state.osds)

    def went_with_disk(self, inode: Inode, layout: Layout, column: int, osd: str) -> bool:
        """Tell whether a column that an object server does not have is lost, and no hole."""
        record = self.directory.state.osds.get(osd)
        return record is not None and osd_stores.went_with_disk(self.journal.store.kv, inode, layout, column, osd, record.since)

    @staticmethod
    def now_ns(told: int) -> int:
        """Return the time to use for what a client says is now: it follows our clock, unless it is of an older version. What it does itself has to fit in."""
        ours = time.time_ns()
        return told if abs(told - ours) <= CLOCK_SKEW_NS else ours

    # -- grants ----------------------------------------------------------------------------------------------------------

    def grant(self, inode: Inode, given: Given, *, named: bool = False, link: bytes = b"") -> Grant:
        """Return what a client is told of an inode, without a capability."""
        return Grant(
            inode.attr(), int(given.level), given.epoch, b"", None, link, named, given.cache, int(given.shared), given.watched
        )

    def open_grant(
        self, client: str, node: str, inode: Inode, given: Given, layout: Layout | None, rights: int, *, checked: bool = True, is_empty: bool = False
    ) -> Grant:
        """Return a grant with capability and layout, as far as `rights` go. Unless they were `checked` just now, the capability ends as the last one did.

        `is_empty`: see `messages.Acquire`.
        """
        level = max(given.level, given.shared)
        capability = key = b""
        if layout is not None and inode.is_file and rights and level and not inode.flags & LOST:
            mode, now_s = "w" if rights & WRITE and level == Level.WRITE else "r", int(self.directory.now())
            if self.roster.is_scoped:
                self.roster.follow(layout.osds)
            if checked and mode == "w":
                self._writable_at.setdefault(client, {})[inode.ino] = now_s
            for note in self.on_read if mode == "r" else ():
                note(volume_of(inode.ino), node)
            ino, snapshot = self._bytes_of(inode.ino, writes=mode == "w")
            if layout.encrypted:
                key = encryption.file_key(self.keys.of_group(volume_of(ino), ino), ino)
            stored = replace(inode, size=0) if is_empty and mode == "w" and self.state.is_provisional(inode.ino) else inode
            capability = self.signer.capability(
                Capability(
                    vo=self.vo,
                    mrc=self.group,
                    client=client,
                    node=node,
                    ino=ino,
                    mode="w" if mode == "w" else "r",
                    epoch=given.epoch,
                    layout_version=layout.version,
                    quota_bytes=layout.stored(self._reach(inode)) if mode == "w" else 0,
                    expires_at=(now_s if checked else self._writable_at.get(client, {}).get(inode.ino, self._began_at)) + CAPABILITY_S,
                    since=self.columns_since(stored, layout, now_s) if self.takes_since.get(client) else (),
                    snapshot=snapshot,
                ),
                keeps=not snapshot or keeps_snapshots(layout, self.directory.state.osds),
            )
        return Grant(
            inode.attr(),
            int(given.level),
            given.epoch,
            capability,
            layout,
            b"",
            False,
            given.cache,
            int(given.shared),
            given.watched,
            self._proof(client, node, inode),
            key=key,
        )

    def layout_for(self, client: str, ino: int, *, writes: bool) -> Layout | None:
        """Return where a file is for a client. If it `writes`, and knows of no copies, the first one is all that it will have from now on."""
        layout = self.state.cold(ino).layout
        if writes:
            self.rounds.wrote(ino)
        elif layout is not None and (place := self._shown.place_of(volume_of(ino))) is not None:
            return then(layout, place[1])
        if not writes or layout is None or len(layout.replicas) == 1 or self.takes_copies.get(client):
            return layout
        self.execute(do.Strike(tuple(osd for replica in layout.replicas[1:] for osd in replica.osds), (ino,)))
        return self.state.cold(ino).layout

    def note_made(self, inode: Inode, layout: Layout | None) -> None:
        """A file is new. If its place was chosen while an OSD was shunned, or was not there yet, it gets its other copies soon.

        It moves at once if its place was reserved before the volume's disks changed.
        """
        if layout is None:
            return
        allowed = len(self.directory.state.osds) - len(self.barred(inode.volume))
        is_short = len(layout.replicas) < min(wished(inode, self.volumes[inode.volume].policy), allowed)
        if is_short or self.is_barred(inode.volume, layout):
            self.rounds.lost((inode.ino,))

    def barred(self, volume: int) -> frozenset[str]:
        """Return the OSDs that may not store the files of a volume."""
        return self.zones(volume).barred

    def zones(self, volume: int) -> disk_rules.Zones:
        """Return the OSDs as the policy of a volume divides them."""
        state, record = self.directory.state, self.record_of(volume)
        if record is None or not (any(rule := disk_rules.rule_of(record, state)) or state.is_scoped):
            return _ANYWHERE
        return self.roster.zones(rule)

    def is_barred(self, volume: int, layout: Layout) -> bool:
        """Tell whether a layout has an OSD that may not store the files of a volume."""
        barred = self.barred(volume)
        return bool(barred) and any(osd in barred for replica in layout.replicas for osd in replica.osds)

    async def recall_places(self, volume: int) -> None:
        """End the use of places that were reserved for asynchronously made files: their clients have to ask again."""
        self.limited_since[volume] = self.leasing.last_epoch
        await self.withdraw_all(volume, folders_only=True)

    def files_at(self, wanted: Callable[[placements.Placement], bool]) -> Iterator[int]:
        """Yield the files of the wanted placements. The store may change meanwhile: a file that gets another placement comes at the end."""
        kv, walk = self.journal.store.kv, object()
        moved = self._walks[walk] = set()
        try:
            for placement in filter(wanted, placements.scan(kv)):
                yield from itertools.takewhile(lambda ino: volume_of(ino) not in self.moving.closed, placements.all_files(kv, placement))
        finally:
            del self._walks[walk]
        yield from moved

    def read_directly(self, ino: int, layout: Layout) -> set[int]:
        """Return which copies of a file kernels read by themselves, on nodes that are heard of: that cannot be recalled, so these stay."""
        nodes = {(self.nodes.get(client, ""),) for client in self.leasing.table.direct_users(ino)}
        return {at for at, replica in enumerate(layout.replicas) if replica.osds in nodes}

    def shun(self, osds: Iterable[str]) -> None:
        """These OSDs have just failed a writer."""
        self._shunned |= dict.fromkeys(osds, time.monotonic() + SHUN_S)

    def shunned(self) -> set[str]:
        """Return the OSDs for which `is_shunned` holds."""
        return set(filter(self.is_shunned, self._shunned))

    def is_shunned(self, osd: str) -> bool:
        """Whether new files are better placed elsewhere."""
        return self._shunned.get(osd, 0.0) > time.monotonic()

    def _bytes_of(self, ino: int, *, writes: bool) -> tuple[int, int]:
        """Return under which inode number OSDs have the bytes of a file, and `Capability.snapshot`."""
        place = self._shown.place_of(volume_of(ino))
        if place is not None:
            return make_ino(place[0], ino & _NUMBER), place[1]
        return ino, past.newest_of(self.journal.store.kv, ino) if writes else 0

    def glance(self, client: str, ino: int) -> Given:
        """Return what a client holds of an inode that it has looked at. Of the folder of snapshots nothing is ever held: it asks each time."""
        if not ino & _NUMBER or (self.restore.is_uncompared(ino) and not self.leasing.table.has(client, ino)):
            return Given(ino, Level.NONE, cache=False)
        return self.leasing.table.glance(client, ino, self.leasing.now_s())

    # -- snapshots -------------------------------------------------------------------------------------------------------

    def is_paused(self, volume: int) -> bool:
        """Whether a snapshot is being made of a volume: meanwhile nobody begins to write."""
        return volume in self._pauses

    async def wait_unpaused(self, client: str, ino: int) -> None:
        """Wait for a snapshot that is being made of a volume, or a copy of a file. Not a client that writes the inode already: that may be needed to give it back."""
        while (pause := self._pauses.get(volume_of(ino)) or self.rounds.held(ino)) is not None and self.leasing.table.held(client, ino).level < Level.WRITE:
            await pause.wait()

    async def frozen(self, volume: int, within_s: float, work: Callable[[], M]) -> tuple[M, list[int]]:
        """Do `work` at a moment at which nobody writes in a volume: all bytes are at the OSDs, and all sizes are told.

        A writer that is away keeps its files, except those with a provisional size: they are fenced first, or `work` might see a size
        without its bytes.

        Returns:
            What it returns, and which files may still be written by clients that are away, or did not answer `within_s`.
        """
        while (pause := self._pauses.get(volume)) is not None:
            await pause.wait()
        pause = self._pauses[volume] = asyncio.Event()
        until_s, table = self.leasing.now_s() + within_s, self.leasing.table
        fenced_s = self.leasing.now_s() + WITHDRAW_S
        try:
            while True:
                held = [ino for ino in dict.fromkeys(self.state.writing(volume)) if table.is_written(ino)]
                asked = [ino for ino in held if table.is_written(ino, away=False)]
                left_s = until_s - self.leasing.now_s()
                if asked and left_s > 0:
                    await self.leasing.withdraw(asked, left_s, needed=False)
                elif self.leasing.now_s() < fenced_s and (unsure := list(filter(self.state.is_provisional, {*held} - self.leasing.unfenced))):
                    await self.leasing.withdraw(unsure, fenced_s - self.leasing.now_s())
                else:
                    return work(), held
        finally:
            del self._pauses[volume]
            pause.set()

    # -- quotas ----------------------------------------------------------------------------------------------------------

    def _reach(self, inode: Inode) -> int:
        """Return how long its writers may let a file become: as promised before (`promise`), or without bound."""
        if self.state.room(inode.volume, inode.uid) is None:
            return FILE_BYTES_MAX
        held = self.state.find_promise(inode.ino)
        return held.reach if held is not None else inode.size

    def promise(self, inode: Inode, end: int) -> None:
        """Promise a file's writers room where that is limited: up to `end` bytes, if that can be had."""
        if self.state.room(inode.volume, inode.uid) is not None:
            self.execute(do.Promise(inode.ino, end))

    async def make_room(self, ino: int, end: int) -> None:
        """Recall what others were promised and have not used, if a file cannot become `end` bytes long without; as far as that goes."""
        started_s = self.leasing.now_s()
        for prepare in self.before_growth:
            await prepare(ino, end)
        while (left_s := started_s + WITHDRAW_S - self.leasing.now_s()) > 0:
            inode = self.state.find_inode(ino)
            short = quota.shortage(self.state, inode, end) if inode is not None else None
            if inode is None or short is None:
                return
            if short.bytes > short.promised:
                if await self._wait_freed(inode.volume, started_s):
                    continue
                return
            rows = self.state.promises(inode.volume)
            holders = (other for other, row in rows if other != ino and short.owner in (None, row.owner))
            inos = tuple(itertools.islice(holders, WITHDRAW_FILES))
            if not inos:
                return
            await self.withdraw(inos, left_s)

    def has_room(self, volume: int, owner: int) -> bool:
        """Tell whether quotas leave an owner one more file."""
        room = self.state.room(volume, owner)
        return room is None or room.files > 0

    async def wait_room(self, volume: int, owner: int) -> None:
        """Wait for removed files to be freed until there is room for one more; as far as that goes."""
        started_s = self.leasing.now_s()
        while not self.has_room(volume, owner) and await self._wait_freed(volume, started_s):
            pass

    async def _wait_freed(self, volume: int, since_s: float) -> bool:
        """Wait for removed files of a volume to be freed, where that may happen soon; tell whether some were."""
        while (left_s := self._going_s(volume, since_s)) > 0:
            if self._freed is None or self._freed.done():
                self._freed = asyncio.get_running_loop().create_future()
            done, _waiting = await asyncio.wait({self._freed}, timeout=min(left_s, FREED_S))
            if done:
                return True
        return False

    def _going_s(self, volume: int, since_s: float) -> float:
        """Return how long a caller that waits since then should go on. A removed file that outlasts one wait is open: no other wait is for it, until it is closed."""
        now_s, known, leases = self.leasing.now_s(), self._awaited.get(volume, {}), self.leasing.table
        there = [schema.ino_of(key) for key, _value in self.state.kv.scan(*schema.volume_range(schema.ORPHAN, volume), GOING_MAX)]
        self._awaited[volume] = {ino: known.get(ino, now_s) if leases.in_use(ino) else now_s for ino in there}
        newest_s = max(self._awaited[volume].values(), default=-math.inf)
        return min(since_s, newest_s) + (LOOKED_FREED_S if leases.lingers(volume) else FREED_S) - now_s

    def free(self, inos: tuple[int, ...]) -> None:
        """Delete those of these inodes that have no name, and that nobody has open (by an answer that was asked for again)."""
        inos = tuple(ino for ino in inos if volume_of(ino) not in self.moving.closed)  # they are looked at when it is served again
        used = [ino for ino in inos if self.leasing.table.in_use(ino)]
        self.execute(do.Free(tuple(ino for ino in inos if ino not in used)))
        for ino in used:
            self.leasing.feed(table.Orphan(ino))
        if self._freed is not None and not self._freed.done():
            self._freed.set_result(None)

    async def withdraw(self, inos: Sequence[int], within_s: float = WITHDRAW_S) -> None:
        """Recall the right to write these files from all who have it, and with that what they were promised."""
        await self.leasing.withdraw(inos, within_s)
        for ino in inos:  # a grant whose answer was lost has a writer on record that knows nothing of it
            if self.state.find_promise(ino) is not None and not self.leasing.table.is_written(ino):
                self.execute(do.WritersDone(tuple((ino, client) for client in self.state.writers_of(ino))))
                if self.state.find_promise(ino) is not None:
                    self.execute(do.Update(ino, done=True))

    async def withdraw_all(self, volume: int, *, folders_only: bool = False) -> None:
        """Recall the right to write for all of a volume: what it says of a limit is not true any more. Or only that to make names asynchronously."""
        until_s = self.leasing.now_s() + WITHDRAW_S
        inos = list(dict.fromkeys(self.state.writing(volume)))
        if folders_only:
            inos = [ino for ino in inos if (inode := self.state.find_inode(ino)) is not None and inode.is_dir]
        for start in range(0, len(inos), WITHDRAW_FILES):
            await self.withdraw(inos[start : start + WITHDRAW_FILES], max(0.0, until_s - self.leasing.now_s()))

    async def settle(self, client: str, ino: int) -> None:
        """Wait until the store says all of a directory: a client that makes names in it asynchronously tells of them first. FsError(ETIMEDOUT)."""
        if not self.leasing.table.is_settled(client, ino) and not await self.leasing.withdraw((ino,), SETTLE_S):
            raise FsError(errno.ETIMEDOUT, "the client that makes names in that directory does not answer")

    async def folder(self, call: ServerCall, client: str, cred: Cred, ino: int) -> Grant:
        """Return what a client is told of a directory. A user who may not enter it gets no lease of it: he could keep its owner waiting. Raises as `settle`."""
        await self.settle(client, ino)
        inode, leases = self.state.inode(ino), self.leasing.table
        may_enter = machine_rights.may(inode, cred, SEARCH)
        given = self.glance(client, ino) if may_enter else leases.held(client, ino)
        return await self.leasing.ordered(self.grant(inode, given), call)

    # -- rights ----------------------------------------------------------------------------------------------------------

    def allow(self, client: str, ino: int, rights: int) -> None:
        """Remember rights that were checked at an open."""
        held = self.rights.setdefault(client, {})
        held[ino] = held.get(ino, 0) | rights
        if rights & WRITE:
            self._writable_at.setdefault(client, {})[ino] = int(self.directory.now())

    def allow_user(self, client: str, cred: Cred, inode: Inode, rights: int) -> None:
        """As `allow`, for a user who may not own the inode: it is open there as long as he acts there."""
        self.allow(client, inode.ino, rights)
        if cred.uid == inode.uid:
            return
        own = rights & (
            (READ if machine_rights.may_load(inode, cred) else 0) | (WRITE if machine_rights.may(inode, cred, WRITE) else 0)
        )  # the others he has from the user who opened it
        if own:
            self._open_for(client, cred.uid, inode.ino, own)

    def _proof(self, client: str, node: str, inode: Inode) -> bytes:
        """Return, sealed, for whom an inode is open at a client: we know that only as long as we run. For its owner, too: it may be given away."""
        ino = inode.ino
        users = {uid: opened[ino] for uid, opened in self._openers.get(client, {}).items() if ino in opened}
        if rights := self.rights.get(client, {}).get(ino, 0):
            users[inode.uid] = rights
        ends_at = int(time.time()) + PROOF_S
        text = _PROOF_END.pack(ends_at) + b"".join(_PROOF_USER.pack(*row) for row in users.items())
        return self.signer.seal(text, f"{client} {node} {ino}") if users else b""

    def reopen(self, client: str, node: str, ino: int, proof: bytes) -> None:
        """A client shows the `_proof` that it has. What is not good counts for nothing: our key may be another one now."""
        text = self.signer.unseal(proof, f"{client} {node} {ino}")
        if text is None or _PROOF_END.unpack_from(text)[0] <= time.time():
            return
        for uid, rights in _PROOF_USER.iter_unpack(text[_PROOF_END.size :]):
            held = self.rights.setdefault(client, {})
            held[ino] = held.get(ino, 0) | rights
            self._open_for(client, uid, ino, rights)

    def _open_for(self, client: str, uid: int, ino: int, rights: int) -> None:
        opened = self._openers.setdefault(client, {}).setdefault(uid, {})
        opened[ino] = opened.get(ino, 0) | rights

    def alter(self, ino: int, uid: int, change: Callable[[], Inode]) -> Inode:
        """Do a change of attributes; `uid`: the new owner, or -1. Where the inode is open, it may be so by the one before."""
        before, top = self.state.inode(ino).uid if uid >= 0 else uid, self._rights_at_top(ino)
        inode = change()
        if top != self._rights_at_top(ino):
            self.makers.note_closed(inode.volume)
        for client, rights in self.rights.items() if before not in (-1, inode.uid) else ():
            if rights.get(ino):
                self._openers.setdefault(client, {}).setdefault(before, {})[ino] = rights[ino]
        return inode

    def _rights_at_top(self, ino: int) -> tuple[int, int, int] | None:
        """Return what says who may enter a volume, if this is its top folder."""
        if ino != make_ino(volume_of(ino), 1):
            return None
        inode = self.state.inode(ino)
        return inode.mode, inode.uid, inode.gid

    def held(self, peer: Peer, client: str, cred: Cred, inode: Inode) -> int:
        """Return the rights by which an inode is open at a client and `cred` may go on with it: his own, and those of the users who act there still.

        A program can have an open file from another user's. A user who opened it and acts there no more has been withdrawn, and nobody has it from him.
        """

        def left(uid: int) -> int:
            return READ | WRITE if uid == cred.uid else self.actors.rights_of(peer, uid, inode.volume)

        ino = inode.ino
        rights = self.rights.get(client, {}).get(ino, 0)
        if rights and (of_owner := left(inode.uid)):
            rights &= of_owner
        else:
            rights = 0
            for uid, opened in self._openers.get(client, {}).items():
                if ino in opened:
                    rights |= opened[ino] & left(uid)
        return rights & ~WRITE if cred.reader else rights

    def disallow(self, client: str, ino: int) -> None:
        """A client has nothing open of an inode any more."""
        self.rights.get(client, {}).pop(ino, None)
        self._writable_at.get(client, {}).pop(ino, None)
        for opened in self._openers.get(client, {}).values():
            opened.pop(ino, None)

    def gone(self, client: str) -> None:
        """A session is over."""
        self.makers.forget(client)
        self.evictions.keep_only(client, ())
        self.rights.pop(client, None)
        self._writable_at.pop(client, None)
        self.moving.followers.pop(client, None)
        self.moving.boots.pop(client, None)
        self.moving.unreported.pop(client, None)
        self.takes_since.pop(client, None)
        self.takes_copies.pop(client, None)
        self.keys.takers.discard(client)
        self.executed.forget(client)
        self._openers.pop(client, None)


__all__ = ["READ", "WRITE", "Core"]
