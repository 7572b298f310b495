"""The OSD's methods: messages in, rights judged, the store asked, refusals audited. The data of large requests travels in tails.

`osd.read` and `osd.write` take and give bytes in the message itself or, cheaper, in the call's tail: a write whose message has no bytes
takes the tail; a read asks for one by `"tail": true` beside the message. Both carry the sums of the block parts. `osd.writes` does many small writes.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from xtreemos.fabric.caller import Caller
from xtreemos.fabric.rpc import Attached, Handler, ServerCall
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.util.log_limit import Repeats
from xtreemos.vo.audit.audit_log import Audit, Refusals
from xtreemos.vo.errors import AuditBroken
from xtreemos.vo.model import SKEW_S
from xtreemos.xtreemfs.auth.capability import Fence, Verifier, check_fence, check_rights, is_lost
from xtreemos.xtreemfs.checksums import Buffer, sums_of
from xtreemos.xtreemfs.directory.interface import Directory, State
from xtreemos.xtreemfs.directory.site_authority import Authority
from xtreemos.xtreemfs.errors import LOST, CapabilityRefused, FsError, HostileRequest, SessionEnded, SignerUnknown, errno_of
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, WIDTH_MAX, Capability, MrcRecord, make_ino, volume_of
from xtreemos.xtreemfs.osd.column import Column
from xtreemos.xtreemfs.osd.early_sync import EarlySyncs
from xtreemos.xtreemfs.osd.fencing import fence
from xtreemos.xtreemfs.osd.model import Key
from xtreemos.xtreemfs.osd.passthrough import PassthroughDescriptors
from xtreemos.xtreemfs.osd.power_loss import Judged
from xtreemos.xtreemfs.osd.records import PACKED_BYTES, Record
from xtreemos.xtreemfs.osd.shared_memory import ShownMemory
from xtreemos.xtreemfs.osd.snapshot_blocks import Spoils
from xtreemos.xtreemfs.osd.store import ANYBODY, Check, Ranges, Store
from xtreemos.xtreemfs.osd.witness import Witness, state_of
from xtreemos.xtreemfs.protocol.async_metadata import BATCH_BYTES_MAX, OsdReads
from xtreemos.xtreemfs.protocol.calls import message_of, parts_of
from xtreemos.xtreemfs.protocol.messages import (
    OsdAllocate,
    OsdData,
    OsdDelete,
    OsdFence,
    OsdFile,
    OsdInUse,
    OsdMemory,
    OsdPatch,
    OsdRead,
    OsdSeek,
    OsdStat,
    OsdStatus,
    OsdSync,
    OsdTruncate,
    OsdWrite,
    OsdWrites,
    OsdWritten,
    Rights,
)
from xtreemos.xtreemfs.protocol.repair import COPIER
from xtreemos.xtreemfs.protocol.replicas import AskColumn, AskProofs, AskRemoved, ColumnState, Unlinked
from xtreemos.xtreemfs.protocol.replicas import Judged as OsdJudged

log = logging.getLogger(__name__)

REQUEST_BYTES_MAX = 4 << 20
RUNNING_MAX = 64
"""Requests that are carried out at a time; more wait."""
INOS_MAX = 10_000
"""Files of one `osd.delete`."""
SIGNER_WAIT_S = 2.0
"""A request of an MRC that is not known (yet), or whose signer is none, waits so long for the directory to tell of it."""
LATE_AGAIN_S = 3600.0
"""Sessions of one MRC that have ended are in the log once in so long."""
MRCS_TOLD_MAX = 64
SYNC_WAIT_S = 1.0
"""A write waits so long for the sync that it has asked for. Then it is answered without: a write that times out loses its bytes."""
NEW_STORE_S = 2 * SKEW_S + 2
"""Once a store is this old, capabilities of empty columns fit it, even if the directory was down and no MRC has heard of it."""


class Service:
    """Handlers for `fabric.rpc`. `single`: there is no TLS listener, so one machine is the whole grid and nodes are not compared.

    `since`: when the store was made, see `OsdRecord`.
    """

    def __init__(
        self, store: Store, lending: PassthroughDescriptors, directory: Directory, audit: Audit, *, single: bool, now: Callable[[], float], since: int = 1,
        judged: Judged | None = None, status: Callable[[], dict[str, Any]] = dict, witness: Witness | None = None,
    ) -> None:
        self._store = store
        self._since = since
        self._judged = judged or Judged(store.boot, None, int(now()))
        self._witness = witness or Witness()
        self._lending = lending
        self._early = EarlySyncs(store)
        self._shown = ShownMemory()
        self._syncs = Tasks()
        self._directory = directory
        self._refuse = Refusals(audit, directory.vo)
        self._single = single
        self._now = now
        self._running = asyncio.Semaphore(RUNNING_MAX)
        self._late = Repeats(again_s=LATE_AGAIN_S, most=MRCS_TOLD_MAX)
        self.counters: dict[str, int] = {}
        self.last_request_s = time.monotonic()
        self._server_status = status
        self._on_change: Callable[[Key, Ranges], None] = lambda _key, _ranges: None
        self.removed = asyncio.Event()  # files were: there may be room again
        self._mrcs: Mapping[str, MrcRecord] = {}
        self._told = asyncio.Event()  # of other MRCs than before; a new one each time
        self._volumes: object = None
        self.authority = Authority(directory)
        self._verifier = Verifier(directory.vo, self._keys)
        self._witness.note_volumes(directory.state.volumes.values())
        directory.on_change(self._changed)

    def on_change(self, hear: Callable[[Key, Ranges], None]) -> None:
        """Name the function that hears of each change that has ended, well or not, before its writer does."""
        self._on_change = hear

    def _keys(self, mrc: str) -> tuple[bytes, ...]:
        record = self._directory.state.mrcs.get(mrc)
        return record.keys if record is not None else ()

    def _changed(self, state: State) -> None:
        has_other_keys = state.mrcs is not self._mrcs and state.mrcs != self._mrcs
        if has_other_keys:
            self._verifier.forget()
        has_other_volumes = bool(state.heads) and state.volumes is not self._volumes
        if state.volumes is not self._volumes:
            self._witness.note_volumes(state.volumes.values())
        self._mrcs, self._volumes = state.mrcs, state.volumes
        if has_other_keys or has_other_volumes:
            self._told.set()
            self._told = asyncio.Event()

    async def _hear_more(self) -> bool:
        """Wait for news of MRCs: one that has just come up may serve clients before the directory has told us of it."""
        try:
            async with asyncio.timeout(SIGNER_WAIT_S):
                await self._told.wait()
        except TimeoutError:
            return False
        return True

    def handlers(self) -> dict[str, Handler]:
        """The table for a listener."""
        table: dict[str, Callable[[ServerCall], Awaitable[Any]]] = {
            "osd.read": self._read,
            "osd.reads": self._reads,
            "osd.write": self._write,
            "osd.writes": self._writes,
            "osd.truncate": self._truncate,
            "osd.allocate": self._allocate,
            "osd.seek": self._seek,
            "osd.sync": self._sync,
            "osd.stat": self._stat,
            "osd.file": self._file,
            "osd.memory": self._memory,
            "osd.inuse": self._in_use,
            "osd.fence": self._fence,
            "osd.delete": self._delete,
            "osd.unlinked": self._unlinked,
            "osd.judged": self._note_judged,
            "osd.oldblocks": self._old_blocks,
            "osd.proofs": self._proofs,
            "osd.column": self._column,
            "osd.removed": self._removed,
            "osd.status": self._status,
        }
        return {name: self._guarded(name, handler) for name, handler in table.items()}

    def _guarded(self, name: str, handler: Callable[[ServerCall], Awaitable[Any]]) -> Handler:
        async def run(call: ServerCall) -> Any:
            self.counters[name] = self.counters.get(name, 0) + 1
            self.last_request_s = time.monotonic()
            try:
                self._node_of(call.caller)
                call.decode(parts_of)
                if handler == self._status:  # a caller that asks wants to know whether we are there, however busy the disks are
                    return await handler(call)
                return await self._carry_out(handler, call)
            except (CapabilityRefused, FsError) as error:
                self.refused(call, error)
                raise

        return run

    async def _carry_out(self, handler: Callable[[ServerCall], Awaitable[Any]], call: ServerCall) -> Any:
        """Do what is asked; once more if its MRC was not known, but is now. Rights are judged first, so nothing was done before."""
        try:
            async with self._running:
                return await handler(call)
        except SignerUnknown:
            if not await self._hear_more():
                raise
        async with self._running:
            return await handler(call)

    def refused(self, call: ServerCall, error: CapabilityRefused | FsError) -> int:
        """Audit a refusal unless it is one that honest clients get, too; return its errno."""
        number = errno_of(error)
        if isinstance(error, CapabilityRefused | HostileRequest) or number == errno.ESTALE:
            try:
                self._refuse(str(call.caller), call.method, error.message)
            except (AuditBroken, OSError) as broken:  # it is refused all the same
                log.warning("a refusal of %s could not be audited: %s", call.caller, broken)
        return number

    async def close(self) -> None:
        """Wait for what goes on beside the requests. To be called when none come any more."""
        await self._early.close()
        await self._syncs.close()

    # ------------------------------------------------------------------------------------------------------------- rights

    def _node_of(self, caller: Caller) -> str:
        """Return the node that calls; root of this machine counts as this node. Raises CapabilityRefused for any other caller."""
        if caller.kind == "local" and caller.uid == 0:
            return self._directory.node
        if caller.kind not in ("node", "personal"):
            raise CapabilityRefused(f"{caller} is no node of this VO")
        return caller.name

    def _judge(self, call: ServerCall, rights: Rights, column: int, *, write: bool) -> Capability:
        if not 0 <= column < WIDTH_MAX:
            raise HostileRequest(f"there is no column {column}")
        record, ino = rights.capability, rights.ino
        capability = self._verifier.numbered(record, ino) if ino else self._verifier.capability(record)
        if (signer := self._directory.state.mrcs.get(capability.mrc)) is not None and signer.site:
            self.authority.check_files(signer.site, (capability.ino,))
        node = None if self._single else self._node_of(call.caller)
        try:
            check_rights(capability, self._verifier.session(rights.session), node=node, now_s=self._now(), write=write)
        except SessionEnded as error:
            if not self._late.is_repeat(capability.mrc, time.monotonic()):
                log.warning("%s of %s is refused: %s", call.method, call.caller, error.line())
            raise
        if write and not ino:
            self._witness.note(capability, record)
        return capability

    def _judge_read(self, call: ServerCall, rights: Rights, column: int) -> tuple[Key, Check, int]:
        """Return a column, who judges its fence, and the snapshot that is to be read; 0: what is there now."""
        capability = self._judge(call, rights, column, write=False)
        return Key(capability.ino, column), self._check(capability, column, write=False), self._snapshot_of(capability)

    def _snapshot_of(self, capability: Capability) -> int:
        """Return the snapshot that a capability reads. FsError(ESTALE): it was removed, and what is left of it says nothing."""
        if capability.mode == "w" or not capability.snapshot:
            return 0
        self.require_snapshot(capability.ino, capability.snapshot)
        return capability.snapshot

    def require_snapshot(self, ino: int, snapshot: int) -> None:
        """Raise FsError(ESTALE) if a snapshot of a file's volume is known to be removed."""
        if self._witness.is_removed(volume_of(ino), snapshot):
            raise FsError(errno.ESTALE, "that snapshot was removed")

    def _check(self, capability: Capability, column: int, *, write: bool, anew: bool = False) -> Check:
        """Return the judge of a capability. `anew`: what the column has, or had, does not matter."""

        def check(fence: Fence, is_there: bool) -> None:  # see `Check`
            check_fence(capability, fence, write=write)
            if not (is_there or anew) and is_lost(capability, column, self._since):
                raise FsError(LOST, f"column {column} of file {capability.ino:x} was on disks that this OSD does not have any more")

        return check

    async def _apply(
        self, capability: Capability, number: int, work: Callable[[Column], None], *, reach: Ranges, end: int, anew: bool = False, ahead: bool = False,
        spoils: Ranges | None = None, whole: Record | None = None,
    ) -> OsdWritten:
        if not 0 <= end <= FILE_BYTES_MAX:
            raise HostileRequest("no file may be that long")

        def within_quota(length: int) -> None:
            if max((end, *(at + count for at, count in reach if ahead))) > max(capability.quota_bytes, length):
                raise FsError(
                    errno.EDQUOT,
                    f"the writer may let the file grow to {capability.quota_bytes} bytes only",
                    "it asks the MRC for more",
                )

        key, spoilt = Key(capability.ino, number), tuple(reach if spoils is None else spoils)
        boot = self._store.boot.name  # a sync that fails beside the change may lose it, and the writer's next sync must tell
        try:
            found = await self._store.change(
                key,
                work,
                raised=Fence(capability.epoch, capability.layout_version),
                check=self._check(capability, number, write=True, anew=anew),
                reach=reach, ahead=ahead,
                allow=within_quota, whole=whole,
                spoils=Spoils(capability.snapshot, spoilt, empties=anew),
                create=end > 0 or any(length for _at, length in reach) or (anew and is_lost(capability, number, self._since)),
            )
        except FsError as error:
            if error.errno == LOST:  # the writer asks for one new capability, which must already be for this store
                await self._judged.wait_store_known(capability.mrc, min(NEW_STORE_S, self._since + NEW_STORE_S - time.time()))
            raise
        finally:
            self._on_change(key, (*reach, *spoilt))
        return self._written(found, boot)

    def _written(self, found: tuple[int, ...], boot: str = "") -> OsdWritten:
        length, blocks, room_bytes = (*found, FILE_BYTES_MAX)[:3]  # only changes tell the room
        return OsdWritten(boot or self._store.boot.name, length, blocks, room_bytes, self._store.longest_bytes)

    # -------------------------------------------------------------------------------------------------------------- bytes

    async def _read(self, call: ServerCall) -> Any:
        message = message_of(call.params, OsdRead)
        data, sums = await self._bytes(call, message)
        if call.params.get("tail"):
            return Attached(OsdData(b"", sums), data)
        return OsdData(bytes(data), sums)

    async def _reads(self, call: ServerCall) -> list[OsdData | int]:
        reads = message_of(call.params, OsdReads).reads
        if sum(max(0, read.length) for read in reads) > BATCH_BYTES_MAX:
            raise HostileRequest(f"more than {BATCH_BYTES_MAX} bytes cannot be asked for in one request")
        answers: list[OsdData | int] = []
        for read in reads:
            try:
                data, sums = await self._bytes(call, read)
                answers.append(OsdData(bytes(data), sums))
            except SignerUnknown:  # see `_carry_out`
                raise
            except (CapabilityRefused, FsError) as error:
                answers.append(self.refused(call, error))
        return answers

    async def _bytes(self, call: ServerCall, message: OsdRead) -> tuple[Buffer, tuple[int, ...]]:
        _check_range(message.at, message.length, REQUEST_BYTES_MAX)
        if message.spare:
            self._check_whole(self._judge(call, message.rights, message.column, write=False), message.column)
        key, check, snapshot = self._judge_read(call, message.rights, message.column)
        if snapshot:
            data, sums = await self._store.read_then(key, snapshot, message.at, message.length, check)
        else:
            data, sums = await self._store.read(key, message.at, message.length, check)
        return data, sums

    async def _write(self, call: ServerCall) -> OsdWritten:
        message = message_of(call.params, OsdWrite)
        data = message.data or call.tail
        _check_bytes(message.at, data, message.sums)
        capability = self._judge(call, message.rights, message.column, write=True)
        written = await self._apply(
            capability,
            message.column,
            lambda column: column.write(message.at, data, message.sums),
            reach=[(message.at, len(data))],
            end=message.at + len(data),
        )
        self._early.wrote(Key(capability.ino, message.column), len(data))
        return written

    async def _writes(self, call: ServerCall) -> list[OsdWritten | int]:
        message = message_of(call.params, OsdWrites)
        judged = [await self._right_of(call, patch) for patch in message.patches]  # all first: see `_carry_out`
        rows, boot = list(zip(judged, message.patches, strict=True)), self._store.boot.name
        answers = await self._patches(call, rows)
        syncs = {
            number: self._syncs.start(self._is_synced(Key(right.ino, patch.column), boot), "sync of a write")
            for number, (right, patch) in enumerate(rows)
            if patch.sync and isinstance(right, Capability) and isinstance(answers[number], OsdWritten)
        }
        if syncs:
            await asyncio.wait(syncs.values(), timeout=SYNC_WAIT_S)
        for number, sync in syncs.items():
            if isinstance(written := answers[number], OsdWritten):  # with the old boot, the client's `osd.sync` finds a failure
                answers[number] = msgspec.structs.replace(written, boot=boot, synced=sync.done() and sync.result())
        return answers

    async def _is_synced(self, key: Key, boot: str) -> bool:
        """Sync a column; tell whether that has worked, and no other sync has failed since `boot`."""
        try:
            await self._store.sync(key, ANYBODY)
        except FsError as error:
            log.info("column %d of file %x is not synced with its write: %s", key.column, key.ino, error)
            return False
        return self._store.boot.name == boot

    async def _patches(self, call: ServerCall, rows: Sequence[tuple[Capability | int, OsdPatch]]) -> list[OsdWritten | int]:
        keys = {Key(right.ino, patch.column): right for right, patch in rows if isinstance(right, Capability)}
        if len(keys) < len(rows) or not self._share_syncs(keys):
            return [right if isinstance(right, int) else await self._patch(call, right, patch) for right, patch in rows]
        found = await asyncio.gather(*(self._patch(call, right, patch) for right, patch in rows if isinstance(right, Capability)), return_exceptions=True)
        return [_sure(one) for one in found]

    def _share_syncs(self, keys: Mapping[Key, Capability]) -> bool:
        """Tell whether changes of these columns should run side by side, because they wait for syncs: to keep old bytes, or to unpack."""
        shelves = [shelf for shelf in self._store.shelves if shelf.packs.columns]
        return all(right.snapshot for right in keys.values()) or any(shelf.is_packed(key) for shelf in shelves for key in keys)

    async def _right_of(self, call: ServerCall, patch: OsdPatch) -> Capability | int:
        """Return what allows a patch, or the errno of its refusal."""
        try:
            return self._judge(call, patch.rights, patch.column, write=True)
        except SignerUnknown:
            raise
        except (CapabilityRefused, FsError) as error:
            return self.refused(call, error)

    async def _patch(self, call: ServerCall, capability: Capability, patch: OsdPatch) -> OsdWritten | int:
        def work(column: Column) -> None:
            for part in parts:
                column.write(*part)

        try:
            parts = [(part.at, part.data or self._shown.look(call, part.shown), part.sums) for part in patch.parts]
            for part in parts:
                _check_bytes(*part)
            reach = [(at, len(data)) for at, data, _sums in parts]
            written = await self._apply(
                capability, patch.column, work, reach=reach, end=max((at + length for at, length in reach), default=0),
                whole=_record_of(capability, parts),
            )
            self._early.wrote(Key(capability.ino, patch.column), sum(length for _at, length in reach))
            return written
        except FsError as error:
            if error.errno == errno.EAGAIN:  # as of a single write: all is sent again
                raise
            return self.refused(call, error)

    async def _truncate(self, call: ServerCall) -> OsdWritten:
        message = message_of(call.params, OsdTruncate)
        capability, length = self._judge(call, message.rights, message.column, write=True), message.length
        return await self._apply(capability, message.column, lambda column: column.truncate(length), reach=(), end=length, anew=not length, spoils=[(length, FILE_BYTES_MAX)])

    async def _allocate(self, call: ServerCall) -> OsdWritten:
        message = message_of(call.params, OsdAllocate)
        _check_range(message.at, message.length, FILE_BYTES_MAX)
        grows = message.how in ("a", "z")
        return await self._apply(
            self._judge(call, message.rights, message.column, write=True),
            message.column,
            lambda column: column.allocate(message.at, message.length, message.how),
            reach=[] if message.how == "p" else [(message.at, message.length)],
            end=message.at + message.length if grows else 0,
            ahead=True,
            spoils=[(message.at, message.length)] if message.how in ("p", "z") else [],
        )

    async def _seek(self, call: ServerCall) -> int:
        message = message_of(call.params, OsdSeek)
        _check_range(message.at, 0, 0)
        key, check, snapshot = self._judge_read(call, message.rights, message.column)
        if snapshot:
            return await self._store.seek_then(key, snapshot, message.at, message.what, check)
        return await self._store.seek(key, message.at, message.what, check)

    async def _sync(self, call: ServerCall) -> OsdWritten:
        message = message_of(call.params, OsdSync)
        key, check, snapshot = self._judge_read(call, message.rights, message.column)
        return self._written(await self._then(key, snapshot, check) if snapshot else await self._lending.sync(key, check))

    async def _then(self, key: Key, snapshot: int, check: Check) -> tuple[int, int]:
        """Return what was there of a column, as (length, blocks)."""
        length = await self._store.length_then(key, snapshot, check)
        return length, -(-length // 512)

    async def _stat(self, call: ServerCall) -> OsdWritten:
        message = message_of(call.params, OsdStat)
        capability = self._judge(call, message.rights, message.column, write=False)  # also of what is lost: it has no bytes
        key, check = Key(capability.ino, message.column), self._check(capability, message.column, write=False, anew=True)
        if snapshot := self._snapshot_of(capability):
            return self._written(await self._then(key, snapshot, check))
        return self._written(await self._store.stat(key, check))

    async def _file(self, call: ServerCall) -> Attached:
        message = message_of(call.params, OsdFile)
        if call.caller.kind != "local":
            raise CapabilityRefused("descriptors are given to processes of this node only")
        capability = self._judge(call, message.rights, message.column, write=message.write)
        if self._snapshot_of(capability):
            raise FsError(errno.EOPNOTSUPP, "what a snapshot shows is in no file of its own")
        descriptor, *found = await self._lending.lend(
            Key(capability.ino, message.column),
            raised=Fence(capability.epoch if message.write else 0, capability.layout_version),
            check=self._check(capability, message.column, write=message.write),
            write=message.write,
            snapshot=capability.snapshot,
        )
        return Attached(self._written(tuple(found)), b"", (descriptor,))

    async def _memory(self, call: ServerCall) -> None:
        message_of(call.params, OsdMemory)
        if call.caller.kind != "local":
            raise CapabilityRefused("memory can be shown by processes of this node only")
        self._shown.take(call)

    async def _in_use(self, call: ServerCall) -> bool:
        message = message_of(call.params, OsdInUse)
        if call.caller.kind != "local":
            raise CapabilityRefused("who has a file open is told to processes of this node only")
        return await self._lending.is_in_use(Key(message.ino, message.column))

    # ---------------------------------------------------------------------------------------------------------------- MRC

    def only_mrc(self, caller: Caller, inos: Iterable[int]) -> str:
        """Raise CapabilityRefused unless the caller may give orders about these files; return its site, "" for a core node."""
        if (site := self.authority.headed_by(self._node_of(caller))) is not None:
            self.authority.check_files(site, inos)
            return site
        known = self._directory.state.mrcs_at("")
        if self._node_of(caller) in {*known, *(record.node for record in known.values())} or (self._single and known):
            return ""
        raise SignerUnknown(f"node {self._node_of(caller)} has no MRC of this VO that is known here", "try again soon")

    async def _fence(self, call: ServerCall) -> list[OsdWritten]:
        message = message_of(call.params, OsdFence)
        self.only_mrc(call.caller, (message.ino, *(row.ino for row in message.more)))
        return [
            msgspec.structs.replace(self._written((length, blocks)), digest=digest)
            for length, blocks, digest in await fence(self._store, message)
        ]

    def _check_whole(self, capability: Capability, column: int) -> None:
        there_s = capability.since[column] if column < len(capability.since) else 0
        if self._judged.may_lack(capability.mrc, there_s, int(self._now())):
            raise FsError(errno.EBUSY, f"file {capability.ino:x} may lack bytes here since the power went", "ask another copy, or again")

    async def _old_blocks(self, call: ServerCall) -> list[tuple[int, int]]:
        site = self.only_mrc(call.caller, ())
        found = Counter[int]()
        for shelf in self._store.shelves:
            found += await self._store.thread(shelf.past.taken_by_volume)
        return [row for row in found.items() if not site or self.authority.site_of(make_ino(row[0], 1)) == site]

    async def _proofs(self, call: ServerCall) -> list[bytes]:
        message = message_of(call.params, AskProofs)
        site, record = self.only_mrc(call.caller, ()), self._directory.state.mrcs.get(message.mrc)
        if site and (record is None or record.site != site):
            raise CapabilityRefused(f"{message.mrc[:64]} is no metadata server of site {site}")
        return self._witness.proofs(message.mrc)

    async def _removed(self, call: ServerCall) -> list[tuple[int, int]]:
        message, site = message_of(call.params, AskRemoved), self.only_mrc(call.caller, ())
        found = (row for row in message.snapshots if self._witness.is_removed(*row))
        return [row for row in found if not site or self.authority.site_of(make_ino(row[0], 1)) == site]

    async def _column(self, call: ServerCall) -> ColumnState:
        message = message_of(call.params, AskColumn)
        self.only_mrc(call.caller, (message.ino,))
        if not 0 <= message.column < WIDTH_MAX:
            raise HostileRequest(f"there is no column {message.column}")
        return await state_of(self._store, Key(message.ino, message.column))

    async def _note_judged(self, call: ServerCall) -> None:
        message = message_of(call.params, OsdJudged)
        self.only_mrc(call.caller, ())
        record = self._directory.state.mrcs.get(message.mrc)
        if not self._single and (record is None or record.node != self._node_of(call.caller)):  # it may just have taken over
            raise SignerUnknown(f"{call.caller} is not known here to serve the names of {message.mrc[:64]}", "try again soon")
        self._judged.note(message.mrc, message.boot, int(self._now()))
        if message.since in {0, self._since}:  # a retry that was meant for the former store can arrive before the MRC has our record
            self._judged.note_store_known(message.mrc)

    def check_copy_order(self, caller: Caller, ino: int, rights: Rights) -> None:
        """As `only_mrc`. A head's order must also read from that very file, and not by rights that its own OSD was once shown."""
        if self.only_mrc(caller, (ino,)) and (rights.ino or self._verifier.capability(rights.capability).ino != ino):
            raise CapabilityRefused(f"the capability is not for file {ino:x}")

    def judge_copy(self, call: ServerCall, rights: Rights, column: int, *, past: bool) -> tuple[Key, Check]:
        """Return the column that somebody may read to copy it, also what it was (`past`), and who judges its fence. Raises as each read."""
        capability = self._judge(call, rights, column, write=False)
        if capability.snapshot or (past and capability.client != COPIER):
            raise CapabilityRefused("the capability is not for what the file was")
        return Key(capability.ino, column), self._check(capability, column, write=False)

    async def _delete(self, call: ServerCall) -> None:
        message = message_of(call.params, OsdDelete)
        self.only_mrc(call.caller, message.inos)
        if len(message.inos) > INOS_MAX:
            raise HostileRequest(f"more than {INOS_MAX} files in one call")
        if not 0 < message.width <= WIDTH_MAX:
            raise HostileRequest(f"no file has {message.width} columns")
        if message.proof:
            self._witness.note(self._verifier.capability(message.proof), message.proof)
        await self._store.delete(message.inos, message.width)
        self.removed.set()

    async def _unlinked(self, call: ServerCall) -> None:
        message = message_of(call.params, Unlinked)
        self.only_mrc(call.caller, message.inos)
        if len(message.inos) > INOS_MAX:
            raise HostileRequest(f"more than {INOS_MAX} files in one call")
        if not message.inos:
            return
        proof = self._verifier.capability(message.proof)
        self._witness.note(proof, message.proof)
        noted = (self._store.fences.unlink(ino, proof.epoch) for ino in message.inos)  # together, so that they share commits
        for outcome in await asyncio.gather(*noted, return_exceptions=True):
            if outcome is not None:
                raise outcome

    async def _status(self, call: ServerCall) -> dict[str, Any]:
        message_of(call.params, OsdStatus)
        if call.caller.kind == "personal":  # it only asks whether we are there
            return {}
        return {
            **self._server_status(),
            "counters": dict(self.counters),
            "damaged": msgspec.to_builtins(list(self._store.damage.rows.values())),
        }


def _sure(found: OsdWritten | int | BaseException) -> OsdWritten | int:
    """Return what came of a patch, or raise what it raised, when no other is under way any more."""
    if isinstance(found, BaseException):
        raise found
    return found


def _record_of(capability: Capability, parts: Sequence[tuple[int, Buffer, tuple[int, ...]]]) -> Record | None:
    """Return the record of a new column with these parts (offset, bytes, sums); None if it would be empty, long or sparse."""
    end = 0
    for at, data, _sums in parts:
        if at != end:
            return None
        end += len(data)
    if not 0 < end < PACKED_BYTES:
        return None
    data = b"".join(data for _at, data, _sums in parts)
    crcs = parts[0][2] if len(parts) == 1 else sums_of(data, 0)
    return Record(capability.ino, Fence(capability.epoch, capability.layout_version), crcs, data)


def _check_bytes(at: int, data: Buffer, sums: tuple[int, ...]) -> None:
    _check_range(at, len(data), REQUEST_BYTES_MAX)
    if sums_of(data, at) != sums:
        raise FsError(errno.EBADMSG, "the bytes do not fit their sums: they were changed on their way", "send them again")


def _check_range(at: int, length: int, length_max: int) -> None:
    if at < 0 or not 0 <= length <= length_max:
        raise HostileRequest(f"{length} bytes at {at} cannot be asked for in one request")
