"""One OSD, wired: disks, store, service, listeners, keeper, and its record in the directory."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from xtreemos.errors import XosError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.vo.audit.audit_log import Audit
from xtreemos.xtreemfs.directory.interface import Directory
from xtreemos.xtreemfs.errors import CapabilityRefused, FsError
from xtreemos.xtreemfs.model import OSD_BEAT_S, OsdRecord
from xtreemos.xtreemfs.net.listeners import Listeners, serve_until
from xtreemos.xtreemfs.osd.boots import Boot
from xtreemos.xtreemfs.osd.damage import ROWS_MAX
from xtreemos.xtreemfs.osd.disks import Disks
from xtreemos.xtreemfs.osd.drain import DrainFlag
from xtreemos.xtreemfs.osd.inventory import columns, may_ask
from xtreemos.xtreemfs.osd.maintenance import OsdMaintenance
from xtreemos.xtreemfs.osd.passthrough import PassthroughDescriptors
from xtreemos.xtreemfs.osd.power_loss import Judged
from xtreemos.xtreemfs.osd.replication import ReplicationMethods
from xtreemos.xtreemfs.osd.service import Service
from xtreemos.xtreemfs.osd.snapshot_blocks import FOLDER
from xtreemos.xtreemfs.osd.snapshot_gc import SnapshotCollector
from xtreemos.xtreemfs.osd.space import Space
from xtreemos.xtreemfs.osd.store import Store
from xtreemos.xtreemfs.osd.witness import Witness
from xtreemos.xtreemfs.protocol.calls import message_of, parts_of
from xtreemos.xtreemfs.protocol.messages import OsdScrub
from xtreemos.xtreemfs.protocol.repair import OsdDrain
from xtreemos.xtreemfs.striping import OsdConnections

log = logging.getLogger(__name__)

FIRST_RECORD_TRIES = 60
"""The first record is offered every second: a new store refuses new columns until the metadata servers know its identity."""

SCRUB_EVENTS_S = 0.2
BOOT_FILE = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True)
class Options:
    """What an OSD is started with. `listen` ("host:port") needs `credential`; `address` is what others connect to, `listen` if empty."""

    disks: Sequence[Path]
    socket: Path
    listen: str = ""
    address: str = ""
    credential: Path | None = None
    limit_bytes: int = 0
    audit: Path | None = None
    site: str = ""
    owner: str = ""
    mrc_disk: Path | None = None
    """A folder on the file system where this machine's metadata servers store."""


class Server:
    """Make it, `start`, then `run` for ever; `close` syncs everything and ends it. `end` is called when it must be started anew."""

    def __init__(self, options: Options, directory: Directory, end: Callable[[], None] = lambda: None) -> None:
        self._end = end
        self._options = options
        self._directory = directory
        self._disks = Disks(options.disks, vo=directory.vo, node=directory.node)
        beside_mrc = self._disks.shelves_beside(options.mrc_disk) if options.mrc_disk else []
        self._space = Space(options.limit_bytes, beside_mrc=beside_mrc)
        self._space.recall(self._disks.shelves)
        is_whole = not self._disks.missing
        boot = Boot(BOOT_FILE.read_text().strip(), options.socket.with_suffix(".boot"))
        self.store = Store(self._disks.shelves, self._space, boot=boot, is_whole=is_whole)
        lending = PassthroughDescriptors(self.store)
        self.audit = Audit(options.audit or self._disks.writable() / "audit.jsonl")
        judged = self._judged = Judged(boot, options.socket.with_suffix(".judged"), int(directory.now()))
        self._witness = Witness(self._disks.writable())
        self.service = Service(
            self.store, lending, directory, self.audit, single=not options.listen, now=directory.now, since=self._disks.since, judged=judged,
            status=self._status, witness=self._witness,
        )  # fmt: skip
        self._doors = Listeners(directory, self.audit, socket=options.socket, listen=options.listen, credential=options.credential)
        identity = self._doors.identity if self._doors.has_identity else None
        self.copying = ReplicationMethods(self.store, lending, self.service, OsdConnections(directory, identity), lambda: self.record().has_room)
        self.keeper = OsdMaintenance(self.store, lending, lambda: self.service.last_request_s)
        self._address = options.address or options.listen
        self._is_withdrawn = False
        self._leaving = DrainFlag(self._disks.folders)
        self._beating = asyncio.Lock()
        self._quick_tries = FIRST_RECORD_TRIES

    def handlers(self) -> dict[str, Handler]:
        """What both listeners serve."""
        own: dict[str, Handler] = {"osd.scrub": self._scrub, "osd.columns": self._columns, "osd.withdraw": self._withdraw}
        own |= {**self.copying.handlers(), "osd.drain": self._drain}
        return {**self.service.handlers(), **{method: self._audited(handler) for method, handler in own.items()}}

    async def start(self) -> None:
        """Listen, and stand in the directory if it can be reached. What the directory said last decides who may call."""
        await self._doors.open(self.handlers())
        await self._beat()

    async def run(self) -> None:
        """Keep house, beat, follow the credential; for ever."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.keeper.run(), name="keeper")
            tasks.create_task(SnapshotCollector(self.store, self._directory, self._witness).run(), name="thinning")
            tasks.create_task(self._witness.run(), name="witness")
            tasks.create_task(self._beats(), name="beats")
            tasks.create_task(self._doors.follow_credential(), name="credential")

    async def close(self) -> None:
        """Serve no more; sync and close everything."""
        await self._doors.close()
        await self.copying.close()
        await self.service.close()
        await self._witness.save()
        await self.store.close()
        self._disks.close()
        try:
            self.audit.close()
        except OSError as error:  # its disk takes no writes any more
            log.warning("the end of the audit may be missing: %s", error)

    # -------------------------------------------------------------------------------------------------------------- health

    def record(self) -> OsdRecord:
        """Our record for the directory."""
        total, free = self._space.totals(self._disks.shelves)
        state = "online"
        if self._is_withdrawn or self._leaving.is_on:
            state = "away"
        elif self.store.disk_errors.failures or not self.store.is_whole or self._disks.failing():
            state = "failing"
        elif self._disks.locked():
            state = "locked"
        elif self._space.is_full(self._disks.shelves):
            state = "full"
        return OsdRecord(
            node=self._directory.node,
            address=self._address,
            socket=str(self._options.socket),
            total_bytes=total,
            free_bytes=free,
            state=state,  # type: ignore[arg-type]  # one of the five
            damaged_blocks=self.store.damage.blocks,
            beat_at=int(time.time()),
            boot=self.store.boot.name,
            since=self._disks.since,
            used_bytes=self._space.used_bytes,
            site=self._options.site,
            owner=self._options.owner,
            keeps=True,
            knows_heads=True,
            leaving=self._leaving.is_on,
            scrubbed_at=self.keeper.scrubbed.ended_at,
            snapshot_bytes=self._space.taken_in(FOLDER),
            verdicts_since=self._judged.since_s,
        )

    async def _beat(self) -> None:
        async with self._beating:  # an older record must not overtake the last one, that we go
            record = self.record()
            self._space.set_locked(record.state == "locked")
            try:
                await self._directory.put(record)
                self._quick_tries = 0
            except (XosError, OSError) as error:
                log.info("the directory does not take our record: %s", error)
                self._quick_tries = max(0, self._quick_tries - 1)

    async def _beats(self) -> None:
        told: tuple[str, int, bool] | None = None
        while True:
            for _second in range(OSD_BEAT_S):
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self.service.removed.wait(), 1.0)
                self.service.removed.clear()
                if self._disks.is_back():
                    log.info("the missing disk is back: the OSD ends, to be started with it")
                    self._end()
                record = self.record()
                news = record.state, record.damaged_blocks, record.has_room
                if news != told:  # a change of health is not kept waiting, nor a caller that waits for room
                    if record.state != (told[0] if told is not None else "online"):
                        log.warning("this object server is %s; %d MiB are free", record.state, record.free_bytes >> 20)
                    told = news
                    break
                if self._quick_tries:
                    break
            await self._beat()

    def _status(self) -> dict[str, Any]:
        record = self.record()
        scrubbing = self.keeper.scrubbing
        return {
            "total_bytes": record.total_bytes,
            "free_bytes": record.free_bytes,
            "used_bytes": self._space.used_bytes,
            "files": self._space.columns,
            "state": record.state,
            "disks": [str(folder) for folder in self._disks.folders],
            "missing_disks": len(self._disks.missing),
            "boot": self.store.boot.name,
            "damage_count": self.store.damage.count,
            "dirty_columns": sum(len(shelf.ledger) + shelf.packs.pending_count for shelf in self._disks.shelves),
            "packed_columns": sum(shelf.packs.columns for shelf in self._disks.shelves),
            "open_columns": self.store.open_count,
            "io_errors": self.store.disk_errors.failures,
            "scrub": {"files": scrubbing.files, "total": scrubbing.total} if scrubbing is not None else None,
            "scrubbed_at": self.keeper.scrubbed.ended_at,
        }

    # ---------------------------------------------------------------------------------------------------- checks and scrubs

    def _audited(self, handler: Handler) -> Handler:
        async def run(call: ServerCall) -> Any:
            try:
                call.decode(parts_of)
                return await handler(call)
            except (CapabilityRefused, FsError) as error:
                self.service.refused(call, error)
                raise

        return run

    def _only_operators(self, call: ServerCall) -> None:
        may_ask(call.caller, self._directory.state.mrcs_at(""), self._directory.node)

    async def _columns(self, call: ServerCall) -> dict[str, Any]:
        authority = self.service.authority
        if call.caller.kind == "node" and (site := authority.headed_by(call.caller.name)) is not None:
            return await columns(self.store, call, lambda ino: authority.site_of(ino) == site)
        self._only_operators(call)
        return await columns(self.store, call)

    async def _withdraw(self, call: ServerCall) -> None:
        """The node's owner is about to end this OSD: from now on new files are placed elsewhere. What is here is served until the end."""
        if call.caller.kind != "local" or call.caller.uid != 0:
            raise CapabilityRefused(f"{call.caller} is not root of this node", "its owner says what it gives: xos up --storage")
        self._is_withdrawn = True
        await self._beat()

    async def _drain(self, call: ServerCall) -> None:
        message = message_of(call.params, OsdDrain)
        self._only_administrators(call)
        self._leaving.set(on=message.on)
        await self._beat()

    def _only_administrators(self, call: ServerCall) -> None:
        if not (call.caller.kind == "user" and call.caller.has_role("admin")):
            self._only_operators(call)

    async def _scrub(self, call: ServerCall) -> dict[str, Any]:
        message_of(call.params, OsdScrub)
        self._only_administrators(call)
        told_s = 0.0

        def tell(done: int, total: int, damaged: int) -> None:
            nonlocal told_s
            if time.monotonic() - told_s >= SCRUB_EVENTS_S or done == total:
                told_s = time.monotonic()
                call.send_event({"done": done, "total": total, "damaged": damaged})

        scrub = await self.keeper.scrub(tell)
        return {
            "files": scrub.files,
            "bytes": scrub.bytes,
            "damaged": msgspec.to_builtins(scrub.damaged[:ROWS_MAX]),
            "torn": msgspec.to_builtins(scrub.torn[:ROWS_MAX]),
            "mended": msgspec.to_builtins(scrub.mended[:ROWS_MAX]),
        }


async def serve(options: Options, directory: Directory, stop: asyncio.Event) -> None:
    """Run one OSD until `stop`; everything is synced when it returns."""
    await serve_until(stop, directory, Server(options, directory, stop.set))
