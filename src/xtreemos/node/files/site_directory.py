"""The directory of XtreemFS as regards the metadata servers of heads.

| key | bucket `pub` of | written by |
|---|---|---|
| `local.sitemrc.NODE` | the site | its heads, by compare-and-set. It decides a failover, so that needs no core node |
| `sitemrc.NODE` | the core | a core node, as a copy of the above for all other sites |
| `volume.NAME` | the core | a core node: first for its own MRC, which assigns the volume, later for a head; also each step of a move |
| `retired.ID` | the core | a core node, before it gives the name of a site's removed volume away |
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, TypeVar

import msgspec

from xtreemos.errors import PermissionRefused, TryLater, UsageError, XosError
from xtreemos.fabric import subjects
from xtreemos.fabric.errors import KeyExists, RevisionMismatch
from xtreemos.fabric.kv import open_bucket
from xtreemos.fabric.rpc import ServerCall
from xtreemos.names import check_node
from xtreemos.node.vo.registry_copy import LOCAL
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.model import PublicNode, Record
from xtreemos.vo.records.sites import CORE_SITE, Site
from xtreemos.xtreemfs.directory import site_authority, volume_moves
from xtreemos.xtreemfs.model import MrcRecord, VolumeRecord

log = logging.getLogger(__name__)

SERVER: Final = "sitemrc."
RECORD_BYTES_MAX: Final = 16 * 1024
RETRY_S: Final = 2.0
RETRY_S_MAX: Final = 15.0
R = TypeVar("R")
Public = Mapping[str, bytes]


def _read(value: bytes | None, kind: type[R]) -> R | None:
    if value is None:
        return None
    try:
        return msgspec.msgpack.decode(value, type=kind) if issubclass(kind, Record) else msgspec.json.decode(value, type=kind)
    except msgspec.MsgspecError:  # whoever follows the bucket has logged it
        return None


def _age(record: MrcRecord) -> tuple[int, int]:
    return record.term, record.version


def in_force(public: Public, value: bytes | None) -> MrcRecord | None:
    """Decode the record of a head's server. None also if its site was removed, or has lost all heads that stored its volumes."""
    record = _read(value, MrcRecord)
    site = None if record is None else _read(public.get(f"site.{record.site}"), Site)
    return record if record is not None and site is not None and site_authority.is_in_force(record, site.heads) else None


def server_record(public: Public, name: str) -> bytes | None:
    """Return the record in force of a head's server: the site's own if this node is of that site, else the core's copy."""
    value = public.get(f"{LOCAL}{SERVER}{name}") or public.get(f"{SERVER}{name}")
    return value if in_force(public, value) is not None else None


class SiteView:
    """Derives the keys `sitemrc.NODE` and `nodesite.NODE` for one watcher of the directory."""

    def __init__(self, runtime: VoRuntime, *, has_all_nodes: bool = True) -> None:
        """`has_all_nodes`: on a head, the watcher gets the sites of other nodes too."""
        self._runtime, self._has_all_nodes = runtime, has_all_nodes
        self._sent: dict[str, bytes | None] = {}
        self._servers = defaultdict[str, set[str]](set)
        """By site."""

    def after(self, key: str) -> Iterator[tuple[str, bytes | None]]:
        """Yield the derived keys that have another value now that `key` has changed in `runtime.public`."""
        for derived, value in self._derive(key):
            if self._sent.get(derived) != value:
                self._sent[derived] = value
                if value is None:
                    del self._sent[derived]
                yield derived, value

    def _derive(self, key: str) -> Iterator[tuple[str, bytes | None]]:
        runtime, (kind, _dot, name) = self._runtime, key.removeprefix(LOCAL).partition(".")
        if kind == "sitemrc":
            if (record := _read(runtime.public.get(key), MrcRecord)) is not None:
                self._servers[record.site].add(name)
            yield f"{SERVER}{name}", server_record(runtime.public, name)
        elif kind == "site":
            for server in self._servers.get(name, ()):
                yield f"{SERVER}{server}", server_record(runtime.public, server)
        elif kind == "node":
            node = _read(runtime.public.get(key), PublicNode)
            is_needed = (
                node is not None
                and bool(node.attested.site)
                and (name == runtime.node or (self._has_all_nodes and runtime.is_head))
            )
            yield f"nodesite.{name}", node.attested.site.encode() if node is not None and is_needed else None


# -- on a head -----------------------------------------------------------------------------------------------------------


def check_own(runtime: VoRuntime, record: MrcRecord) -> None:
    """Raise TryLater unless this daemon is a head of the server's site. The supervisor may start or end the server a moment before xosd."""
    if runtime.secrets is not None or not runtime.is_head or record.site != runtime.site:
        raise TryLater(f"node {runtime.node} is no head of site {record.site[:64]}")


async def publish_servers(runtime: VoRuntime) -> None:
    """Have the core nodes copy the records of the servers that run on this head, for ever."""
    names: set[str] = set()
    changed, pause_s = asyncio.Event(), RETRY_S

    def hear(key: str, _value: bytes | None) -> None:
        if key.startswith(LOCAL + SERVER):
            names.add(key.removeprefix(LOCAL))
        if key.removeprefix(LOCAL) in names:
            changed.set()

    await runtime.synced.wait()
    runtime.watchers.add(hear)
    for key in runtime.public:
        hear(key, None)
    while True:
        await changed.wait()
        changed.clear()
        is_behind = False
        for key in sorted(names):
            record = _read(runtime.public.get(LOCAL + key), MrcRecord)
            if record is None or record.node != runtime.node or record == _read(runtime.public.get(key), MrcRecord):
                continue
            try:
                await runtime.ask_core("dir.publish", {"server": msgspec.json.encode(record)})
            except XosError as error:
                log.log(logging.INFO if pause_s == RETRY_S else logging.DEBUG, "the core nodes have not taken %s: %s", key, error)
                is_behind = True
        if is_behind:
            await asyncio.sleep(pause_s)
            changed.set()
        pause_s = min(RETRY_S_MAX, 2 * pause_s) if is_behind else RETRY_S


# -- on a core node ------------------------------------------------------------------------------------------------------


class PublishParams(msgspec.Struct, frozen=True):
    """One record as JSON."""

    server: bytes = b""
    volume: bytes = b""
    move: bytes = b""


class Publishing:
    """Writes the records of heads into the core's bucket, as far as `xtreemfs.directory.site_authority` allows."""

    def __init__(self, vos: Mapping[str, VoRuntime]) -> None:
        self._vos = vos

    async def publish(self, call: ServerCall) -> Any:
        """`dir.publish {server | volume | move}` of a site's head, on a core node: writes the record of one of that site's metadata servers, updates that of a volume which is assigned to the site, or finishes or undoes a move in which the site takes part."""
        runtime = self._vos[call.caller.vo]
        try:
            await runtime.synced.wait()
            if (site := runtime.headed_by(call.caller)) is None or site == CORE_SITE:
                raise PermissionRefused(f"{call.caller} is no head of a site")
            runtime.require_core()
            record = _record_in(call.params)
            if isinstance(record, volume_moves.Step):
                await move(runtime, record, site)
            elif isinstance(record, MrcRecord):
                await _write(runtime, SERVER + check_node(record.name), functools.partial(_server, runtime, site, record))
            elif f"volume.{record.name}" in runtime.public:
                await _write(runtime, f"volume.{record.name}", functools.partial(_volume, runtime, site, record))
            else:
                raise PermissionRefused(f"volume {record.name[:64]!r} is not assigned to site {site}")
        except PermissionRefused as error:
            runtime.admission.refuse(str(call.caller), "dir.publish", error.message)
            raise
        return {}


def step_in(value: bytes) -> volume_moves.Step:
    """Decode a step of a volume's move. UsageError."""
    try:
        return msgspec.json.decode(value, type=volume_moves.Step)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise UsageError(f"the step of a move cannot be read: {error}") from error


async def move(runtime: VoRuntime, step: volume_moves.Step, site: str) -> None:
    """Carry out a step of a volume's move for a head of `site`, or for this core node (""). Raises as `volume_moves.after`."""
    if (key := f"volume.{step.name}") not in runtime.public:
        raise PermissionRefused(f"there is no volume {step.name[:64]!r} that could move")
    await _write(runtime, key, lambda value: volume_moves.after(step, _read(value, VolumeRecord), site))


def _record_in(params: Mapping[str, Any]) -> MrcRecord | VolumeRecord | volume_moves.Step:
    try:
        given = msgspec.convert(params, PublishParams)
        if len(given.server) + len(given.volume) + len(given.move) > RECORD_BYTES_MAX:
            raise UsageError(f"a record has at most {RECORD_BYTES_MAX} bytes")
        if given.move:
            return step_in(given.move)
        if given.server:
            return msgspec.json.decode(given.server, type=MrcRecord)
        return msgspec.json.decode(given.volume, type=VolumeRecord)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise UsageError(f"the record cannot be read: {error}") from error


def _server(runtime: VoRuntime, site: str, record: MrcRecord, value: bytes | None) -> MrcRecord | None:
    held = _read(value, MrcRecord)
    if held is not None and held.site != site:
        held = in_force(runtime.public, value)
    heads = runtime.sites[site].heads if site in runtime.sites else ()
    site_authority.check_server(
        record, _read(runtime.public.get(f"mrc.{record.name}"), MrcRecord) or held, site, heads, time.time()
    )
    if held is None or not site_authority.is_in_force(held, heads):  # a former head's term must not outrank the present heads
        return record
    return record if _age(record) >= _age(held) else None  # a replaced primary's word may come late


def _volume(runtime: VoRuntime, site: str, record: VolumeRecord, value: bytes | None) -> VolumeRecord:
    held = _read(value, VolumeRecord)
    site_authority.check_update(record, held, site, _taken_ids(runtime.public, record.name))
    return volume_moves.updated(record, held)


class _Ids(msgspec.Struct, frozen=True):
    id: int
    snapshots: tuple[tuple[int, int], ...] = ()


def _taken_ids(public: Public, but: str) -> Iterator[int]:
    """Yield the ids of all other volumes and of their snapshots. This is read only for a new snapshot."""
    for key, value in public.items():
        kind, _dot, name = key.partition(".")
        if kind == "retired":
            yield int(name)
        elif kind == "volume" and name != but and (ids := _read(value, _Ids)) is not None:
            yield from (ids.id, *(shown for _number, shown in ids.snapshots))


async def _write(runtime: VoRuntime, key: str, decide: Callable[[bytes | None], msgspec.Struct | None]) -> None:
    await runtime.served_cda()  # what is written while the grid grows is lost
    bucket = await open_bucket(runtime.fabric, subjects.PUBLIC_BUCKET)
    while True:
        held = await bucket.get(key)
        if (record := decide(None if held is None else held.value)) is None:
            return
        value = msgspec.json.encode(record)
        with contextlib.suppress(KeyExists, RevisionMismatch):  # somebody was faster: look again
            if held is None:
                await bucket.create(key, value)
            elif held.value != value:
                await bucket.update(key, value, held.revision)
            return
