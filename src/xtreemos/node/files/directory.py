"""The directory service of XtreemFS on one node: the VO's public bucket for the file system's processes of this machine.

Core nodes write records themselves; the others ask a core node, which takes from a node only the record of its own OSD. The processes
ask over the admin socket (root), nodes over TLS. `site_directory` has the part of heads.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import time
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from xtreemos.errors import PermissionRefused, TryLater, Unreachable, UsageError
from xtreemos.fabric import subjects
from xtreemos.fabric.errors import KeyExists, RevisionMismatch
from xtreemos.fabric.kv import Bucket, Entry, open_bucket
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.node.files import site_directory
from xtreemos.node.files.far_osds import attested
from xtreemos.node.files.heartbeats import Heartbeats, record_of
from xtreemos.node.files.watch import Watch
from xtreemos.node.vo.registry_copy import LOCAL
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.xtreemfs import failover_status
from xtreemos.xtreemfs.directory import heartbeat, volume_moves
from xtreemos.xtreemfs.directory.interface import AnyRecord, State, key_of, with_record
from xtreemos.xtreemfs.directory.xosd_client import applied
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import OSD_QUIET_S, MrcRecord, OsdRecord, VolumeRecord

READ_S = 3.0  # for the directory to say what is there: a caller that asks has something better to do than to wait
ASK_S = 0.4  # between questions to a directory that has not answered
FREE_STEP = 0.02  # part of an OSD's size: less is nothing new
REMOVED_VOLATILE_S = 120.0  # then the record of a removed volatile volume expires: each job with --spread leaves one


class DirService:
    """Handlers over the VOs of a node."""

    def __init__(self, vos: dict[str, VoRuntime], node: str, relays: Callable[[str], list[str]] = lambda _vo: [], *, stores_by_relay: bool = False) -> None:
        """`relays(vo)`: by which others reach this node, if they must."""
        self._relays = relays
        self._stores_by_relay = stores_by_relay
        self._vos = vos
        self._node = node
        self._told: dict[tuple[str, str], tuple[float, OsdRecord]] = {}
        self._heartbeats: dict[str, Heartbeats] = {}

    def add_vo(self, runtime: VoRuntime) -> Heartbeats:
        """Prepare to serve a VO whose records are not read yet. The caller runs the result."""
        self._heartbeats[runtime.vo] = Heartbeats(runtime)
        return self._heartbeats[runtime.vo]

    def _heartbeats_of(self, vo: str) -> Heartbeats:
        if self._runtime(vo).vo not in self._heartbeats:
            raise TryLater(f"node {self._node} is starting", "try again")
        return self._heartbeats[vo]

    def local_methods(self) -> dict[str, Handler]:
        """What root's processes of this machine may ask."""
        return {"dir.watch": self._watch, "dir.put": self._put_local, "dir.change": self._change, "dir.current": self._current, "dir.move": self._move}

    def _runtime(self, vo: str) -> VoRuntime:
        runtime = self._vos.get(vo)
        if runtime is None:
            raise UsageError(f"node {self._node} does not serve VO {vo}")
        return runtime

    async def _watch(self, call: ServerCall) -> Any:
        """`dir.watch {vo}` of root: EVENTs `[key, value]` of all records, then `"synced"`, then each change, until the caller goes. A record that is gone has the value nil.

        An OSD's record has the site, owner and labels that the registry gives its node now, even if the OSD is down. A watcher that is 4,096 changes behind is ended, and starts afresh.
        With `{heartbeats: true}`, heartbeats come in batches under the key `heartbeats`, and not as one record each. An empty batch means that records may be older than `dir.current`.
        With `{scope}`, the caller follows only [some object servers](../protocols/files.md#object-servers-of-other-sites). With `{once: true}`, the call ends after `"synced"`.
        """
        runtime = self._runtime(str(call.params.get("vo")))
        beats = self._heartbeats_of(runtime.vo)
        await beats.loaded.wait()
        await Watch(call, runtime, beats).run()
        return {}

    async def _current(self, call: ServerCall) -> Any:
        """`dir.current {vo, after}` of root: `{beats}`, a page of the object servers' last heartbeats, of the nodes whose names follow `after`."""
        return {"beats": await self._heartbeats_of(str(call.params.get("vo"))).current(str(call.params.get("after", "")))}

    async def mark(self, call: ServerCall) -> Any:
        """`dir.mark` of a node: records that its release needs no periodic writes of object servers' records."""
        await self._heartbeats_of(call.caller.vo).mark(call.caller.name)
        return {}

    async def exchange(self, call: ServerCall) -> Any:
        """`dir.heartbeats {beats, within_s, after, nodes}` of a node: takes its own heartbeat, or a head's for its site. A head gets `{beats}`, a page of the other sites' recent ones; with `nodes`, only of those."""
        return {"beats": await self._heartbeats_of(call.caller.vo).answer_exchange(call.caller, call.params)}

    async def _put_local(self, call: ServerCall) -> Any:
        """`dir.put {vo, key, value}` of root: writes a record of this machine's services: its `mrc.NODE` and `osd.NODE`, and `volume.*`."""
        runtime = self._runtime(str(call.params.get("vo")))
        key, value = str(call.params.get("key")), bytes(call.params.get("value") or b"")
        _check(key, value)
        if not key.startswith(("osd.", "mrc.", "volume.")) or (
            key.startswith(("osd.", "mrc.")) and key.partition(".")[2] != self._node
        ):
            raise PermissionRefused(f"{key} is no record of node {self._node}")
        if key.startswith("volume.") and runtime.secrets is None:
            return await runtime.ask_core("dir.publish", {"volume": value})
        await self._put(runtime, key, value)
        return {}

    async def _move(self, call: ServerCall) -> Any:
        """`dir.move {vo, step}` of root on a core node or a head: begins, finishes or undoes the move of a volume, by compare-and-set."""
        runtime, step = self._runtime(str(call.params.get("vo"))), bytes(call.params.get("step") or b"")
        if runtime.secrets is None:
            return await runtime.ask_core("dir.publish", {"move": step})
        await site_directory.move(runtime, site_directory.step_in(step), "")
        return {}

    async def retract_space(self, runtime: VoRuntime) -> None:
        """Record that this node gives no storage any more, because its OSD is not there to say so. Raises XosError."""
        key = f"osd.{self._node}"
        _at, record = self._told.get((runtime.vo, key), (0.0, record_of(runtime, self._node)))
        if record is not None and not record.retracted:
            await self._put(runtime, key, msgspec.json.encode(msgspec.structs.replace(record, state="away", retracted=True)))

    async def _put(self, runtime: VoRuntime, key: str, value: bytes) -> None:
        if key.startswith("osd."):
            value = self._as_others_see(runtime, value)
            if (beats := self._heartbeats_of(runtime.vo)).are_sent:
                await beats.send(msgspec.json.decode(value, type=OsdRecord))
        if self._is_news(runtime.vo, key, value):
            told = self._told.pop((runtime.vo, key), None)  # if the write fails, the next heartbeat repeats it
            if runtime.secrets is not None:
                await _check_node(runtime, self._node)
                await write(runtime, key, value)
            else:
                await runtime.ask_core("dir.put", {"key": key, "value": value})
            if told is not None:
                self._told.setdefault((runtime.vo, key), told)

    def _as_others_see(self, runtime: VoRuntime, value: bytes) -> bytes:
        if relays := self._relays(runtime.vo):
            value = msgspec.json.encode(msgspec.structs.replace(msgspec.json.decode(value, type=OsdRecord), relays=tuple(relays)))
        is_far = runtime.reach.is_shut and not (relays and self._stores_by_relay)
        return without_new_files(value) if is_far or runtime.clock_off_s else value

    async def _change(self, call: ServerCall) -> Any:
        """`dir.change {vo, key, was, value}` of root on a core node or a head: writes the record `mrc.*` or `sitemrc.*` of a metadata server that runs here, if the record `was` (nil: none) is there. Answers `{held}`, the record that is there then."""
        runtime = self._runtime(str(call.params.get("vo")))
        key, value, was = str(call.params.get("key")), bytes(call.params.get("value") or b""), call.params.get("was")
        _check(key, value)
        if not key.startswith(("mrc.", "sitemrc.")) or (record := msgspec.json.decode(value, type=MrcRecord)).node != self._node:
            raise PermissionRefused(f"{key[:80]} is no record of a metadata server on node {self._node}")
        if record.site:
            site_directory.check_own(runtime, record)
            key = LOCAL + key
        elif runtime.secrets is None:
            raise PermissionRefused(f"node {self._node} is no core node of VO {runtime.vo}", "metadata servers run on core nodes")
        return {"held": await change(runtime, key, None if was is None else bytes(was), value)}

    def _is_news(self, vo: str, key: str, value: bytes) -> bool:
        """Tell whether a record must be written; an OSD beats often, mostly with nothing new."""
        if not key.startswith("osd."):
            return True
        record = msgspec.json.decode(value, type=OsdRecord)
        at, told = self._told.get((vo, key), (-OSD_QUIET_S - 1.0, record))
        is_due = time.monotonic() - at >= OSD_QUIET_S
        if self._heartbeats[vo].replace_writes:
            runtime = self._vos[vo]
            held = record_of(runtime, self._node)  # shows whether the last write has arrived
            is_held = held is not None and not heartbeat.concerns_all(*(attested(one, runtime, self._node) for one in (record, held)))
            is_news = heartbeat.concerns_all(record, told) or (is_due and not is_held)
        else:
            is_news = is_due or _has_moved(record, told)
        if not is_news:
            return False
        self._told[vo, key] = (time.monotonic(), record)
        return True

    async def put_remote(self, call: ServerCall) -> Any:
        """`dir.put {key, value}` of a node: writes the record of its own OSD, `osd.NODE`, and nothing else; a transient node is refused. A node cannot move a volume or name a signing key."""
        runtime = self._runtime(call.caller.vo)
        key, value = str(call.params.get("key")), bytes(call.params.get("value") or b"")
        if key != f"osd.{call.caller.name}":
            runtime.admission.refuse(str(call.caller), "dir.put", "a node writes the record of its own object server only")
            raise PermissionRefused(f"{call.caller} may not write {key[:80]}")
        _check(key, value)
        if runtime.secrets is None:
            raise PermissionRefused(f"node {self._node} is no core node of VO {runtime.vo}", "ask a core node")
        await _check_node(runtime, call.caller.name)
        if runtime.is_transient(call.caller.name):  # no replica is placed on an object server without a record
            runtime.admission.refuse(str(call.caller), "dir.put", "a transient node stores no replicas")
            raise PermissionRefused(f"{call.caller.name} is a transient node of VO {runtime.vo}, and stores no replicas")
        await write(runtime, key, value)
        return {}


def _has_moved(record: OsdRecord, told: OsdRecord) -> bool:
    moving = {"free_bytes": 0, "used_bytes": 0, "snapshot_bytes": 0, "beat_at": 0}
    same = msgspec.structs.replace(record, **moving) == msgspec.structs.replace(told, **moving)
    little = abs(record.free_bytes - told.free_bytes) <= FREE_STEP * max(1, record.total_bytes)
    return not (same and little and record.has_room == told.has_room)


def without_new_files(value: bytes) -> bytes:
    """Return the record of an OSD that others cannot reach, or whose machine's clock is wrong: it counts as full, the word by which every version places no new files there."""
    record = msgspec.json.decode(value, type=OsdRecord)
    return msgspec.json.encode(msgspec.structs.replace(record, state="full")) if record.state == "online" else value


def with_attested(value: bytes, runtime: VoRuntime, node: str) -> bytes:
    """Return an OSD's record with its node's attested values."""
    return msgspec.json.encode(attested(msgspec.json.decode(value, type=OsdRecord), runtime, node))


def names_of(public: Mapping[str, bytes]) -> list[str]:
    """Return what `xos status` says of who keeps the names of files, by a VO's records."""
    state = State()
    for key, value in public.items():
        if key.startswith("mrc."):
            state = applied(state, key, value)
        elif key.startswith("local.sitemrc."):  # of this node's own site
            state = applied(state, key.removeprefix("local."), site_directory.server_record(public, key.removeprefix("local.sitemrc.")))
    return failover_status.lines(state.mrcs)


async def _check_node(runtime: VoRuntime, node: str) -> None:
    """Refuse a node that was taken out of the VO: its servers run on for a while, and a core node could still write."""
    await runtime.synced.wait()
    if node not in runtime.nodes:
        raise PermissionRefused(f"{node} is no node of VO {runtime.vo}", "join again with a new token")


def _check(key: str, value: bytes) -> None:
    """Refuse a value that is no record of the key's kind and name."""
    try:
        state = with_record(State(), key, value)
    except msgspec.MsgspecError as error:
        raise UsageError(f"{key[:80]} cannot be written: {error}") from error
    found: list[AnyRecord] = [*state.mrcs.values(), *state.osds.values(), *state.volumes.values()]
    record = next(iter(found), None)
    if record is None or key_of(record) != key:
        raise UsageError(f"{key[:80]} cannot be written: the record says something else")


async def change(runtime: VoRuntime, key: str, was: bytes | None, value: bytes) -> bytes | None:
    """Write a record in this head's or core node's own fabric if it is `was`; return what is there then.

    Raises:
        TryLater: the other core nodes do not answer, and nothing was written. Unreachable: not known whether it was, unless it is `definite`.
    """
    known = None if was is None else msgspec.json.decode(was, type=MrcRecord)
    is_local = key.startswith(LOCAL)
    while True:
        try:
            async with asyncio.timeout(READ_S):
                await _check_node(runtime, runtime.node)
                if not is_local:
                    await runtime.served_cda()  # what is written while the grid grows is lost
                bucket, held = await _read_soon(runtime, key)
        except (Unreachable, TimeoutError) as error:
            raise TryLater("the VO's directory cannot be changed now", f"start most {'heads' if is_local else 'core nodes'}") from error
        there = None if held is None else held.value
        if there is None and is_local:  # a site that was created again goes on from the core's copy
            there = site_directory.server_record(runtime.public, key.removeprefix("local.sitemrc."))
        if (None if there is None else msgspec.json.decode(there, type=MrcRecord)) != known:
            return there
        with contextlib.suppress(KeyExists, RevisionMismatch):  # somebody was faster: look again
            await (bucket.create(key, value) if held is None else bucket.update(key, value, held.revision))
            return value


async def _read_soon(runtime: VoRuntime, key: str) -> tuple[Bucket, Entry | None]:
    """Read a record as soon as the fabric has a leader; the caller bounds the wait.

    A question that went to a dead leader is repeated only seconds later, and programs stand still meanwhile. So others are asked beside it.
    """

    async def read() -> tuple[Bucket, Entry | None]:
        bucket = await open_bucket(runtime.fabric, subjects.PUBLIC_BUCKET)
        return bucket, await bucket.get(key)

    tries: list[asyncio.Task[tuple[Bucket, Entry | None]]] = []
    try:
        while True:
            tries.append(asyncio.create_task(read(), name=f"reading {key}"))
            done, _waiting = await asyncio.wait(tries, timeout=ASK_S, return_when=asyncio.FIRST_COMPLETED)
            if done:
                return done.pop().result()
    finally:
        await cancel_all(tries)


async def write(runtime: VoRuntime, key: str, value: bytes) -> None:
    """Write a record on a core node. A volume's id never changes while the volume lives; when an OSD was heard, and its site, owner and labels, are our word, not its own.

    Raises:
        FsError(EEXIST): another volume has that name. Unreachable: not known whether it was written.
    """
    await runtime.served_cda()  # what is written while the grid grows is lost
    bucket = await open_bucket(runtime.fabric, subjects.PUBLIC_BUCKET)
    if key.startswith("osd."):
        heard = msgspec.structs.replace(msgspec.json.decode(value, type=OsdRecord), beat_at=int(time.time()))
        value = with_attested(msgspec.json.encode(heard), runtime, heard.node)
    if not key.startswith("volume."):
        await bucket.put(key, value)
        return
    record = msgspec.json.decode(value, type=VolumeRecord)
    ttl_s = REMOVED_VOLATILE_S if record.removed and record.policy.volatile and not record.site else None
    while True:
        held = await bucket.get(key)
        try:
            if held is None:
                await bucket.create(key, value, ttl_s)
                return
            old = msgspec.json.decode(held.value, type=VolumeRecord)
            if old.id != record.id and not old.removed:
                raise FsError(errno.EEXIST, f"a volume {record.name} exists already", "see `xos fs volumes`")
            if old.site and old.id != record.id:
                await bucket.put(f"retired.{old.id}", old.site.encode())
            stored = value if old.move is None else msgspec.json.encode(volume_moves.updated(record, old))
            await bucket.update(key, stored, held.revision, ttl_s)
            return
        except (KeyExists, RevisionMismatch):
            continue  # somebody was faster: look again
