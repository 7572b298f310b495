"""One MRC, wired: store, journal, leases, methods, listeners, worker, and its record in the directory."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from xtreemos.errors import PermissionRefused, XosError
from xtreemos.fabric import rpc
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.rpc import Method, Peer, Prompt, ServerCall
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.names import member_of
from xtreemos.vo.audit.audit_log import Audit, Refusals
from xtreemos.xtreemfs.auth.capability import Signer
from xtreemos.xtreemfs.auth.ticket import Holder, chain_judge, peek_ticket, verify_ticket
from xtreemos.xtreemfs.directory.guest_vos import Neighbour, Neighbours, open_neighbour
from xtreemos.xtreemfs.directory.interface import Directory, State
from xtreemos.xtreemfs.directory.xosd_client import NodeDirectory
from xtreemos.xtreemfs.errors import FsError, HostileRequest, MoveRefused
from xtreemos.xtreemfs.lease import table_model as table
from xtreemos.xtreemfs.model import SEED_BYTES, Level, MrcRecord, Share, Standby
from xtreemos.xtreemfs.mrc.accounts import Accounts
from xtreemos.xtreemfs.mrc.actors import Actors, VerifyTicket
from xtreemos.xtreemfs.mrc.assigned import AssignedVolumes
from xtreemos.xtreemfs.mrc.errors import Replaced
from xtreemos.xtreemfs.mrc.expired_sessions import ExpiredSessions
from xtreemos.xtreemfs.mrc.group.post import Post, read_note, standbys_of
from xtreemos.xtreemfs.mrc.group.shipping import Shipping
from xtreemos.xtreemfs.mrc.interest import follow_for_ever
from xtreemos.xtreemfs.mrc.leases import LeaseDriver
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import history, schema
from xtreemos.xtreemfs.mrc.machine.state import State as Reading
from xtreemos.xtreemfs.mrc.methods.ahead import Making
from xtreemos.xtreemfs.mrc.methods.attributes import Attrs
from xtreemos.xtreemfs.mrc.methods.backups import Backups
from xtreemos.xtreemfs.mrc.methods.copies import Copies, Relocating
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.methods.events import Events
from xtreemos.xtreemfs.mrc.methods.locks import Locking
from xtreemos.xtreemfs.mrc.methods.names import Files
from xtreemos.xtreemfs.mrc.methods.owners import Owners
from xtreemos.xtreemfs.mrc.methods.readers import Readers
from xtreemos.xtreemfs.mrc.methods.rollback_uses import Uses
from xtreemos.xtreemfs.mrc.methods.sessions import Opening
from xtreemos.xtreemfs.mrc.methods.snapshots import Snapshots
from xtreemos.xtreemfs.mrc.methods.volumes import Admin
from xtreemos.xtreemfs.mrc.moving.driver import Moves
from xtreemos.xtreemfs.mrc.osds import Osds
from xtreemos.xtreemfs.mrc.placements import Placements, through_node
from xtreemos.xtreemfs.mrc.repair.driver import Repairing
from xtreemos.xtreemfs.mrc.repair.health import Reporting
from xtreemos.xtreemfs.mrc.repair.lost import Lost
from xtreemos.xtreemfs.mrc.restore.driver import Restore
from xtreemos.xtreemfs.mrc.store.database import Lock, Store, open_store, scrub_for_ever
from xtreemos.xtreemfs.mrc.store.journal import Journal
from xtreemos.xtreemfs.mrc.temporary import TemporaryVolumes
from xtreemos.xtreemfs.mrc.worker import Worker
from xtreemos.xtreemfs.net.listeners import Listeners
from xtreemos.xtreemfs.net.tls_client import TlsDialer
from xtreemos.xtreemfs.protocol.calls import parts_of
from xtreemos.xtreemfs.striping import OsdConnections

log = logging.getLogger(__name__)

NOT_FOR_PERSONAL = frozenset({"mrc.follow", "mrc.struck", "mrc.repairs", "mrc.canmove", "mrc.movein", "mrc.moverows", "mrc.moveend"})
"""Methods that need no ticket, and that a mount does not need."""
TELL_S: Final = 5.0  # between tries to tell the directory what it does not know yet
KEYS_FILE: Final = "signing.key"


@dataclass(frozen=True)
class Options:
    """What an MRC is started with. `listen` ("host:port") needs `credential`; without them only root of this machine is served, without tickets."""

    folder: Path
    socket: Path
    listen: str = ""
    address: str = ""
    credential: Path | None = None
    group: str = ""
    """Node whose names these are, if not our own: see `mrc.group`."""
    site: str = ""
    """The site of which this node is a head; "" on a core node."""


def load_signer(folder: Path) -> Signer:
    """Return the key that capabilities are signed with; made at the first start, never sent."""
    path = folder / KEYS_FILE
    if not path.exists():
        write_atomically(path, os.urandom(SEED_BYTES), 0o600)
    return Signer(path.read_bytes())


def _writer_rows(store: Store) -> list[table.Writer]:
    """Return who may have written what before the start, only those with the largest epoch of each file."""
    best: dict[int, list[table.Writer]] = {}
    for ino, client, row in Reading(store.kv, store.seq).writers():
        rows = best.setdefault(ino, [])
        if rows and rows[0].epoch < row.epoch:
            rows.clear()
        if not rows or rows[0].epoch == row.epoch:
            rows.append(table.Writer(ino, client, row.epoch, Level(row.through)))
    return [row for rows in best.values() for row in rows]


class Server:
    """Make it inside the event loop, `start`, then `run` for ever; `close` commits everything and ends it."""

    def __init__(
        self,
        options: Options,
        directory: Directory,
        *,
        verify: VerifyTicket | None = None,
        neighbour: Callable[[str], Neighbour | None] | None = None,
        record: MrcRecord | None = None,
        heard_s: float | None = None,
        placements: Placements | None = None,
        is_checked: bool = False,
    ) -> None:
        """Open the store and recover.

        Args:
            options: see there.
            directory: of the VO.
            verify: judge of tickets; by default the VO's own where there is a credential, and none where there is not.
            neighbour: opens another VO by name; by default those that this node is a resource of.
            record: ours in the directory, if it is known that there is one.
            heard_s: when the server whose place we take was heard last.
            placements: where jobs' tickets count; by default what the VO's manager says, if there is a grid.
            is_checked: as for `open_store`.

        Raises:
            FolderInUse, LogDamaged, StoreBroken: it cannot start.
        """
        self._options = options
        self._directory = directory
        self._lock = Lock(options.folder)
        try:
            self.store = open_store(options.folder, is_checked=is_checked, node=directory.node)
        except BaseException:
            self._lock.close()  # this process may go on as a standby
            raise
        self.audit = Audit(options.folder / "audit.jsonl")
        self._refuse = Refusals(self.audit, directory.vo)
        self.signer = load_signer(options.folder)
        self._doors = Listeners(
            directory,
            self.audit,
            socket=options.socket,
            listen=options.listen,
            credential=options.credential,
            on_withdrawn=self._was_withdrawn,
        )
        self._started_s = time.time()
        self._heard_s = heard_s
        eras = schema.to_eras(self.store.kv.get(schema.ERAS))
        self._term = max(record.term if record is not None else 0, eras[-1].term if eras else 0)
        self._standbys = standbys_of(record, read_note(options.folder))
        self.broken: asyncio.Future[XosError] = asyncio.get_running_loop().create_future()
        """Done when the disk failed: the process must end."""
        self.neighbours = Neighbours(directory, neighbour or self._neighbour, self._was_withdrawn)
        if placements is None and isinstance(directory, NodeDirectory):
            placements = Placements(through_node(directory.socket, directory.vo), time.monotonic)
        self._placements = placements
        self._wire(verify or (self._verify if self._doors.has_identity else None))

    def _wire(self, verify: VerifyTicket | None) -> None:
        store, directory = self.store, self._directory
        self.journal = Journal(store, self._on_broken)
        self._tls = TlsDialer(directory)
        identity = self._doors.identity if self._doors.has_identity else None
        osds, probes = (Osds(OsdConnections(directory, identity), directory) for _ in range(2))
        absences = ExpiredSessions(Reading(store.kv, store.seq), int(time.time()))
        self.worker = Worker(osds, absences)
        has_begun = False
        with contextlib.suppress(FsError):  # the disk is full: it has been said, and a client that makes a file will hear of it
            self.journal.execute(do.Begin(int(time.time() * 1000), self._term))
            has_begun = True
            unused = schema.unpack64(store.kv.get(schema.EPOCH) or bytes(8))
            self.journal.execute(do.Epochs(unused + history.SKIPPED_MIN, skips=True))
        epoch = schema.unpack64(store.kv.get(schema.EPOCH) or bytes(8))
        reading = Reading(store.kv, store.seq)
        known = reading.sessions()
        sessions, lapsed = ([row.client for row in known if row.lapsed is over] for over in (False, True))
        doubted = {row.client for row in known if row.doubted}
        writers = _writer_rows(store)
        self.leasing = LeaseDriver(
            self.journal, self.worker, self._note, sessions=sessions, lapsed=lapsed, writers=writers, doubted=doubted, epoch=epoch,
            since_s=self._heard_s, absent_s=absences.absent_s(int(time.time())),
        )  # fmt: skip
        self.actors = self._actors(verify)
        self.events = Events(store.seq)
        self.core = Core(
            journal=self.journal, leasing=self.leasing, actors=self.actors, signer=self.signer, directory=directory, note=self.events.note,
            group=self._options.group, here="" if self._doors.has_identity else self._options.group, site=self._options.site,
        )  # fmt: skip
        self.restore = Restore(self.core, osds, probes, is_takeover=self._heard_s is not None)
        self.locking = Locking(self.core, grace=sessions, absences=absences, on_contested=self.worker.contested)
        self.admin = Admin(self.core, self.events, self._refuse, self.status, self.neighbours)
        judge = self._judge_chain if self._doors.has_identity else None
        self.moves = Moves(self.core, self.admin, self.locking, self._refuse, self._dial, self._opened_again, judge)
        self.opening = Opening(self.core, self._refuse, self.locking.feed, self.neighbours.wait_known, self.moves.arrivals)
        self.files, self.attrs = Files(self.core), Attrs(self.core)
        self.making = Making(self.core, self.files.layout, self.opening, self._note)
        self.snapshots = Snapshots(self.core, self.admin)
        self.accounts = Accounts(self.core, osds)
        self.backups = Backups(self.core, self.admin, self._refuse)
        self.repairing = Repairing(self.core, osds)
        self.copies = Copies(self.core, self.admin.telling, self.admin.owned, self.repairing.check_others)
        self.readers = Readers(self.core, self.admin)
        self.lost = Lost(self.core, self.repairing, self._refuse)
        self.worker.begin(self.core, self.opening, self.locking)
        if not sessions:
            self.worker.look_at_orphans()
        folder = self._options.folder
        self.post = Post(directory, folder, self.record())
        self.shipping = Shipping(
            store, self.journal, self.post, (folder / KEYS_FILE).read_bytes(), standbys=self._standbys,
            has_begun=has_begun, home=self.core.group, reach=self._reach, replaced=self._was_replaced, may_follow=self._may_follow,
            is_anybody_late=lambda: self.leasing.table.is_anybody_late(self.leasing.now_s()),
        )  # fmt: skip

    def _may_follow(self, caller: Caller) -> bool:
        """Tell whether a node may have a copy of the store, and with it the signing key."""
        site = self._options.site
        return caller.name in self._directory.state.heads.get(site, ()) if site else caller.has_role("core")

    def _actors(self, verify: VerifyTicket | None) -> Actors:
        directory = self._directory
        return Actors(
            verify=verify,
            numbers=self._numbers,
            owner_of=self._owner_as_root,
            roles_of=lambda user: frozenset(directory.state.members.get(user, ("member",))),
            groups_of=lambda user: directory.state.groups.get(user, ()),
            share=self._share,
            audit=self._refuse,
            clock=time.time,
            name_of=lambda volume: row.name if (row := self.core.record_of(volume)) else "",
            placements=self._placements,
        )

    def _owner_as_root(self, volume: int) -> str | None:
        """Return the member who may act as root of a volume. A private one or a temporary VO's has none, since its root could open it to others."""
        self.core.refuse_moved(volume)
        record = self.core.record_of(volume)
        return None if record is None else "" if record.is_of_temporary_vo or record.private else record.owner

    def _numbers(self, names: tuple[tuple[str, str], ...]) -> list[int]:
        return self.admin.numbers(names)

    def _opened_again(self, volume: int) -> None:
        self.snapshots.look_again(volume)
        self.repairing.look_again(volume)
        self.worker.losses.look_again()
        if not self.leasing.table.in_grace:  # else its end has that effect
            self.worker.look_at_orphans()

    async def _dial(self, mrc: str) -> Peer:
        """Connect to another metadata server as a client would. Unreachable; MoveRefused: it has left the VO."""
        if (record := self._directory.state.mrcs.get(mrc)) is None:
            raise MoveRefused(f"the metadata server on {mrc} has left the VO")
        return await self._reach(Standby(node=record.node, address=record.address, socket=record.socket))

    async def _reach(self, place: Standby) -> Peer:
        """Connect to a copy of ours as a client would."""
        if not self._doors.has_identity:
            return await rpc.connect_unix(Path(place.socket))
        record = MrcRecord(node=place.node, address=place.address, keys=())
        return await self._tls.dial(record, self._doors.identity())

    def _was_replaced(self, error: Replaced) -> None:
        self.journal.stop(error)
        self._on_broken(error)

    def _on_broken(self, error: XosError) -> None:
        if not self.broken.done():
            self.broken.set_result(error)

    # -- who may call, and in which order answers go ---------------------------------------------------------------------

    def handlers(self) -> dict[str, Method]:
        """What both listeners serve: to nodes of the VO and to root of this machine."""
        tables: tuple[Mapping[str, Method], ...] = (
            self.files.handlers(), self.attrs.handlers(), self.opening.handlers(), self.locking.handlers(), self.admin.handlers(),
            self.making.handlers(), self.copies.handlers(), self.repairing.handlers(), self.lost.handlers(), self.snapshots.handlers(),
            self.backups.handlers(), {"mrc.relocate": Relocating(self.core, self.files.layout).relocate},
            Reporting(self.core, self.repairing, self.restore).handlers(), self.readers.handlers(), {"mrc.uses": Uses(self.core).find},
            {"mrc.follow": self.shipping.follow, "mrc.alone": self.shipping.be_alone}, self.moves.handlers(),
            Owners(self.core, self.admin, self._refuse, self.audit).handlers(),
        )  # fmt: skip
        return {method: self._guarded(handler) for handlers in tables for method, handler in handlers.items()}

    def _check_caller(self, call: ServerCall) -> None:
        caller = call.caller
        if caller.kind == "personal" and caller.vo == self._directory.vo and call.method not in NOT_FOR_PERSONAL:
            return
        if not ((caller.kind == "local" and caller.uid == 0) or (caller.kind == "node" and caller.vo == self._directory.vo)):
            self._refuse(str(caller), call.method, "only nodes of the VO are served")
            raise PermissionRefused("the metadata server serves nodes of the VO only")

    def _guarded(self, handler: Method) -> Method:
        if isinstance(handler, Prompt):
            return Prompt(functools.partial(self._begin, handler.begin))

        async def guarded(call: ServerCall) -> Any:
            self._check_caller(call)
            try:
                call.decode(parts_of)
                return await handler(call)
            except FsError as error:
                self._note(call, error)
                if self.store.durable < self.store.seq:  # a refusal, too, may tell of what is not on the disk yet
                    await self.leasing.ordered(None, call)
                raise

        return guarded

    def _begin(self, begin: Callable[[ServerCall], None], call: ServerCall) -> None:
        self._check_caller(call)
        try:
            call.decode(parts_of)
            begin(call)
        except XosError as error:
            self.leasing.refuse(call, error)

    def _note(self, call: ServerCall, error: Exception) -> None:
        """Audit a refusal of what no honest client sends."""
        if isinstance(error, HostileRequest):
            self._refuse(str(call.caller), call.method, error.message)

    # -- tickets, keys, connections --------------------------------------------------------------------------------------

    def _verify(self, ticket: bytes, node: str) -> Holder:
        if peek_ticket(ticket).vo != self._directory.vo and not member_of(node):  # a guest may be a namesake
            return self.neighbours.verify(ticket, node)
        vo, now_s, oldest = self._directory.vo, self._directory.now(), self._directory.state.oldest_release
        return verify_ticket(ticket, vo=vo, node=node, now_s=now_s, verify_chain=self._judge_chain, oldest_release=oldest)

    def _judge_chain(self, chain: Sequence[bytes], at_s: int, session: bool) -> tuple[Caller, int]:
        return chain_judge(lambda: self._doors.identity().trust, self._doors.revoked, self._options.site)(chain, at_s, session)

    def _neighbour(self, vo: str) -> Neighbour | None:
        directory, credential = self._directory, self._options.credential
        if credential is None or not isinstance(directory, NodeDirectory):
            return None
        socket = directory.socket
        return open_neighbour(
            vo, credential=credential, open_directory=lambda name: NodeDirectory(socket, vo=name, node=directory.node, scope="used")
        )

    def _share(self, vo: str, volume: int) -> Share | None:
        record = self.core.record_of(volume)
        return self.neighbours.share(vo, record) if record is not None else None

    def _was_withdrawn(self, kind: str, name: str) -> None:
        self.actors.judge_again(kind, name)

    # -- life ------------------------------------------------------------------------------------------------------------

    def _heard_directory(self, state: State) -> None:
        held = state.mrcs.get(self.core.group)
        if held is not None and self.post.is_replaced(held):
            self._was_replaced(Replaced(held.node))
        elif held is not None:
            self.shipping.hear(held)

    async def start(self) -> None:
        """Listen, and stand in the directory if it can be reached. What the directory said last decides who may call."""
        self._directory.on_change(self._heard_directory)
        self.neighbours.begin()
        await self._doors.open(self.handlers())
        await self._tell(volumes=not self._options.site)  # a head must not wait for the core nodes before it serves

    def record(self) -> MrcRecord:
        """Our record for the directory, without its standbys."""
        options, node = self._options, self._directory.node
        return MrcRecord(
            node=node, address=options.address or options.listen, keys=(self.signer.public,), socket=str(options.socket),
            group=options.group if options.group != node else "", term=self._term, site=options.site, encrypts=True,
        )  # fmt: skip

    async def _tell(self, *, volumes: bool = True) -> None:
        """Write what the directory should know and does not."""
        if self.journal.safe < 0:  # it may know better
            return
        try:
            await self.post.tell()
        except Replaced as error:
            self._was_replaced(error)
            return
        except (XosError, OSError) as error:
            log.info("the directory does not take our record: %s", error)
            return
        if volumes:
            await self.admin.tell_all()

    async def run(self) -> None:
        """Work, follow the credential; for ever, or until the disk fails."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.worker.run(), name="worker")
            tasks.create_task(follow_for_ever(self.core), name="followed object servers")
            tasks.create_task(self.restore.run(), name="restore")
            tasks.create_task(scrub_for_ever(self.journal.scrub), name="scrub")
            tasks.create_task(self.repairing.run(), name="repairing")
            tasks.create_task(self.snapshots.run(), name="snapshots")
            tasks.create_task(self.accounts.run(), name="accounts")
            tasks.create_task(TemporaryVolumes(self.core, self.admin).run(), name="temporary volumes")
            tasks.create_task(self.admin.expire_volatile(), name="volatile volumes")
            if self._options.site:
                tasks.create_task(AssignedVolumes(self.core, self.admin).run(), name="assigned volumes")
            tasks.create_task(self.moves.run(), name="moves")
            tasks.create_task(self.readers.run(), name="readers")
            tasks.create_task(self.shipping.run(), name="shipping")
            tasks.create_task(self._telling(), name="telling")
            tasks.create_task(self._doors.follow_credential(), name="credential")
            if self._placements is not None:
                tasks.create_task(self._placements.run(), name="placements")
            tasks.create_task(self._breaking(), name="breaking")

    async def _breaking(self) -> None:
        raise await self.broken

    async def _telling(self) -> None:
        while True:
            await asyncio.sleep(TELL_S)
            await self._tell()

    async def close(self) -> None:
        """Serve no more; commit and close everything."""
        await self._doors.close()
        await self.shipping.close()
        await self.neighbours.close()
        await self.worker.close()
        self.journal.close()
        self.audit.close()
        self._lock.close()

    def status(self) -> dict[str, Any]:
        """For `mrc.status`."""
        store, leases = self.store, self.leasing.table.statistics()
        return {
            "node": self._directory.node,
            "uptime_s": int(time.time() - self._started_s),
            "seq": store.seq,
            "durable": store.durable,
            "committed": store.committed,
            "replayed": store.replayed,
            "torn_bytes": store.torn.bytes if store.torn else 0,
            "commands": self.journal.commands,
            "syncs": self.journal.syncs,
            "sync_us": int(self.journal.sync_s * 1e6),
            "log_segments": len(store.log.segments),
            "volumes": len(self.core.volumes),
            "volumes_going": len(self.core.gone_volumes()),
            "garbage": len(self.core.state.all_garbage(0, 10_000)),
            "connected": self.leasing.client_count(),
            "sessions": leases.sessions,
            "leases": leases.leases,
            "waiting": leases.waiting,
            "recalls_out": leases.recalls,
            "recalls": self.leasing.recalls,
            "locks": len(self.locking.locks),
            "grace": self.leasing.table.in_grace,
            "group": self.core.group,
            **self.shipping.status(),
        }

