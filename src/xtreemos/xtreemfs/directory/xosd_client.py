"""The client of the directory service that goes through the local socket of this node's xosd, for root's processes only.

`dir.watch {vo}` sends EVENTs `[key, value or None]`, then `"synced"`, then each change; `dir.put {vo, key, value}` writes. xosd may
be down at any time: the last known state stays valid until xosd is back and sends all records again.

A process with a `Scope` names the object servers of other sites that it uses, by EVENTs `[added, dropped]` of its own. xosd answers
each added name with the record or with None, as soon as it knows.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from xtreemos.errors import RemoteError, Unreachable, XosError
from xtreemos.fabric import rpc
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.ipc.frames import Kind
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.foundation.util.grid_clock import GridClock
from xtreemos.vo.model import Accepted, Closing, HomeSite, Isolation, JobSettings, PublicUser, Rules, StorageSettings, TemporaryVo
from xtreemos.vo.records.sites import Site
from xtreemos.xtreemfs.directory import heartbeat, volume_moves
from xtreemos.xtreemfs.directory.interface import CLOCK_KEY, AnyRecord, Directory, FolderDirectory, State, key_of, with_record
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import MrcRecord

log = logging.getLogger(__name__)

AGAIN_S = 0.5
PUT_S = 10.0
CURRENT_S = 3.0
CHANGE_S = 20.0  # xosd itself gives up before
LISTING_S = 20.0
UNUSED_S = 600.0
"""An object server of another site is dropped when it was not used for between one and two such periods."""
Scope = Literal["all", "used", "heartbeats"]
"""What a process gets in a large VO with sites: everything; only the records of its site's and of the used object servers; or all
records, but only the heartbeats of those servers."""
SCOPE_KEY: Final = "scope"
"""No record of the bucket: xosd says that the watcher's scope is in force."""
UNHELD_KEY: Final = "unheld"
"""No record of the bucket: the value is a node whose object server is not followed any more."""
EVICTED_KEY: Final = "evicted"
"""As UNHELD_KEY, for a node that the watcher has not dropped. It names the node again at its next use."""
_LARGE_TABLES = {"osd": "osds", "nodesite": "node_sites", "revoked": "revoked"}
"""The kinds of keys that exist for each node or revocation, and the one field of `State` that each changes."""


class NodeDirectory:
    """A `Directory` (see `interface.py`). `run` must run for it to know anything; `wait_synced` waits for the first whole view."""

    def __init__(self, socket: Path, *, vo: str, node: str, scope: Scope = "all") -> None:
        self.vo = vo
        self.node = node
        self.state = State()
        self.changed_osds: Collection[str] | None = None
        self.socket = socket
        self._scope = scope
        self._used: set[str] = set()
        self._used_lately: set[str] = set()
        """Since the last `drop_unused`."""
        self._untold: set[str] = set()
        """The names that were added to `_used` or dropped from it, and not sent to xosd yet."""
        self._has_untold, self._news = asyncio.Event(), asyncio.Event()
        self._calls: list[Callable[[State], None]] = []
        self._synced = asyncio.Event()
        self._clock = GridClock()
        self._has_heartbeats = False
        """Whether heartbeats travel apart from the records."""
        self._logged: set[str] = set()
        """The codes of the errors that have been logged since xosd last served the directory."""

    def now(self) -> float:
        """See `Directory`."""
        return self._clock.now(time.time(), boot_clock_s())

    def on_change(self, call: Callable[[State], None]) -> None:
        """See `Directory`."""
        self._calls.append(call)

    async def wait_synced(self) -> None:
        """See `Directory`."""
        await self._synced.wait()

    async def current(self) -> State:
        """See `Directory`. While this node is cut off, the records stay as old as they are."""
        state = self.state if self.state.absent_osds is None else await self._whole()
        beats: list[heartbeat.Heartbeat] = []
        try:
            while self._has_heartbeats:
                with contextlib.closing(await rpc.connect_unix(self.socket)) as peer:
                    params = {"vo": self.vo, "after": beats[-1].node if beats else ""}
                    page = heartbeat.decode((await peer.call("dir.current", params, timeout_s=CURRENT_S))["beats"])
                beats += page
                if len(page) < heartbeat.PAGE_ROWS:
                    break
        except XosError as error:
            log.info("directory: the last heartbeats are not known: %s", error)
        return heartbeat.applied(state, beats)

    async def _whole(self) -> State:
        """Read all records once. Raises XosError."""
        records: dict[str, Any] = {}
        try:
            async with asyncio.timeout(LISTING_S):
                with contextlib.closing(await rpc.connect_unix(self.socket)) as peer:
                    async for event in peer.open("dir.watch", {"vo": self.vo, "heartbeats": True, "once": True}).events():
                        if event == "synced":
                            return state_of(records)
                        records[event[0]] = event[1]
        except TimeoutError:
            log.info("directory: the records of all object servers have not arrived within %g s", LISTING_S)
        raise Unreachable("the list of all object servers cannot be read now", "see `xos status`")

    def use_osds(self, nodes: Iterable[str]) -> None:
        """See `Directory`."""
        for node in nodes:
            self._used_lately.add(node)
            if node not in self._used:
                self._used.add(node)
                self._untold.add(node)
                self._has_untold.set()

    async def wait_osds(self, nodes: Collection[str]) -> None:
        """See `Directory`."""
        while True:
            self.use_osds(nodes)
            if all(map(self.state.knows_osd, nodes)):
                return
            await self._news.wait()

    def drop_unused(self) -> None:
        """Stop following the object servers that were not used since the last call."""
        self._untold |= self._used - self._used_lately
        self._used, self._used_lately = self._used_lately, set()
        self._has_untold.set()
        self._wake()  # those who wait use theirs again

    def _wake(self) -> None:
        self._news.set()
        self._news = asyncio.Event()

    async def put(self, record: AnyRecord) -> None:
        """See `Directory`."""
        peer = await rpc.connect_unix(self.socket)
        try:
            params = {"vo": self.vo, "key": key_of(record), "value": msgspec.json.encode(record)}
            await peer.call("dir.put", params, timeout_s=PUT_S)
        except RemoteError as error:
            if error.code != errno.errorcode[errno.EEXIST]:
                raise
            raise FsError(errno.EEXIST, error.message, error.hint) from error
        finally:
            peer.close()

    async def change(self, was: MrcRecord | None, record: MrcRecord) -> MrcRecord | None:
        """See `Directory`."""
        peer = await rpc.connect_unix(self.socket)
        try:
            known = None if was is None else msgspec.json.encode(was)
            params = {"vo": self.vo, "key": key_of(record), "was": known, "value": msgspec.json.encode(record)}
            held = (await peer.call("dir.change", params, timeout_s=CHANGE_S))["held"]
        finally:
            peer.close()
        return None if held is None else msgspec.json.decode(held, type=MrcRecord)

    async def move(self, step: volume_moves.Step) -> None:
        """See `Directory`."""
        with contextlib.closing(await rpc.connect_unix(self.socket)) as peer:
            await peer.call("dir.move", {"vo": self.vo, "step": msgspec.json.encode(step)}, timeout_s=PUT_S)

    async def run(self) -> None:
        """See `Directory`."""
        dropping = asyncio.create_task(self._drop_for_ever(), name="dropping unused object servers")
        try:
            while True:
                try:
                    await self._follow()
                except XosError as error:
                    if error.code not in self._logged:
                        log.log(logging.INFO if isinstance(error, Unreachable) else logging.WARNING, "directory: %s; again", error)
                    self._logged.add(error.code)
                await asyncio.sleep(AGAIN_S)
        finally:
            await cancel_all([dropping])

    async def _drop_for_ever(self) -> None:
        while True:
            await asyncio.sleep(UNUSED_S)
            self.drop_unused()

    async def _follow(self) -> None:
        peer = await rpc.connect_unix(self.socket)
        telling: list[asyncio.Task[None]] = []
        try:
            call = peer.open("dir.watch", {"vo": self.vo, "heartbeats": True, "scope": self._scope})
            first: dict[str, Any] | None = {}  # until "synced" what was known before stays in force
            while True:
                frame = await call.receive()
                if frame.kind is Kind.RESULT:
                    return
                if frame.body == "synced":
                    self._set(self._first_state(first or {}), None)
                    first = None
                    if self._logged:
                        log.info("directory: xosd serves it again")
                    self._logged.clear()
                    if self.state.is_scoped:
                        telling.append(asyncio.create_task(self._tell_used(call), name="naming the used object servers"))
                    continue
                key, value = frame.body
                if key == CLOCK_KEY:
                    self._clock.adopt(float(value))
                    continue
                self._has_heartbeats |= key == heartbeat.EVENT_KEY
                if first is not None:
                    first[str(key)] = value  # these records include their last heartbeats
                else:
                    self._take(str(key), value)
        except RemoteError as error:
            raise Unreachable(f"xosd does not serve the directory of VO {self.vo}: {error.message}") from error
        finally:
            peer.close()
            await cancel_all(telling)

    def _first_state(self, records: Mapping[str, Any]) -> State:
        """Return the state at the start of a watch. The used records of other sites stay until xosd has looked them up again."""
        state = msgspec.structs.replace(state_of(records), is_scoped=SCOPE_KEY in records)
        if not state.is_scoped or self._scope != "used":
            return state
        kept = {node: self.state.osds[node] for node in self._used if node in self.state.osds}
        return msgspec.structs.replace(state, osds={**kept, **state.osds}, absent_osds=frozenset())

    async def _tell_used(self, call: rpc.ClientCall) -> None:
        self._untold = self._used | (self._untold & self.state.osds.keys())
        try:
            while True:
                while self._untold:
                    names = {self._untold.pop() for _name in range(min(heartbeat.PAGE_ROWS, len(self._untold)))}
                    call.send_event([sorted(names & self._used), sorted(names - self._used)])
                    await call.peer.drain()
                self._has_untold.clear()
                await self._has_untold.wait()
        except Unreachable as error:  # the watch ends too, and the next one names them again
            log.debug("directory: the used object servers are not named: %s", error)

    def _take(self, key: str, value: Any) -> None:
        state, (kind, _dot, node) = self.state, key.partition(".")
        if key == heartbeat.EVENT_KEY:
            beats = heartbeat.decode(value)
            self._set(heartbeat.applied(state, beats), [beat.node for beat in beats])
        elif key in (UNHELD_KEY, EVICTED_KEY) and state.absent_osds is not None:
            if key == EVICTED_KEY:
                self._used.discard(value)
                self._used_lately.discard(value)
            state = msgspec.structs.replace(state, absent_osds=state.absent_osds - {value})
            self._set(with_record(state, f"osd.{value}", None), [value])
        elif kind == "osd":
            state = applied(state, key, value)
            if state.absent_osds is not None:
                is_absent = node not in state.osds and node in self._used
                state = msgspec.structs.replace(state, absent_osds=state.absent_osds - {node} | ({node} if is_absent else set()))
            self._set(state, [node])
        else:
            self._set(applied(state, key, value), ())

    def _set(self, state: State, changed_osds: Collection[str] | None) -> None:
        self.state, self.changed_osds = state, changed_osds
        self._synced.set()
        for call in self._calls:
            call(state)
        self._wake()


def state_of(records: Mapping[str, Any]) -> State:
    """Return the state that has these records. `applied` copies a table for each record, so the large tables are filled apart."""
    state = empty = State()
    tables: dict[str, dict[str, Any]] = {field: {} for field in _LARGE_TABLES.values()}
    for key, value in records.items():
        if field := _LARGE_TABLES.get(key.partition(".")[0]):
            tables[field].update(getattr(applied(empty, key, value), field))
        else:
            state = applied(state, key, value)
    return msgspec.structs.replace(state, **tables)


def applied(state: State, key: str, value: Any) -> State:
    """Return the state after one change of the VO's public bucket; what cannot be read is left out and logged."""
    kind, _dot, name = key.partition(".")
    try:
        if kind == "user":
            members, groups = dict(state.members), dict(state.groups)
            members.pop(name, None)
            groups.pop(name, None)
            if value is not None and (user := PublicUser.from_bytes(value)).state == "active":
                members[name] = user.roles
                groups[name] = user.groups
            return msgspec.structs.replace(state, members=members, groups=groups)
        if kind == "accepted":
            accepted = {vo: volumes for vo, volumes in state.accepted.items() if vo != name}
            if value is not None:
                accepted[name] = Accepted.from_bytes(value).volumes
            return msgspec.structs.replace(state, accepted=accepted)
        if kind == "rules":
            return msgspec.structs.replace(state, rules=Rules.from_bytes(value).text if value is not None else "")
        if kind == "closing":
            return msgspec.structs.replace(state, closed_at=Closing.from_bytes(value).at if value is not None else 0.0)
        if kind == "storage":
            return msgspec.structs.replace(
                state, storage=StorageSettings.from_bytes(value) if value is not None else StorageSettings()
            )
        if kind == "isolation":
            return msgspec.structs.replace(state, isolated=value is not None and Isolation.from_bytes(value).isolated)
        if kind == "settings":
            oldest = JobSettings.from_bytes(value).oldest_release if value is not None else ""
            return msgspec.structs.replace(state, oldest_release=oldest)
        if kind == "temporary":
            others = {other: one for other, one in state.temporary.items() if other != name}
            return msgspec.structs.replace(
                state, temporary=others | ({} if value is None else {name: TemporaryVo.from_bytes(value)})
            )
        if kind == "revoked":
            revoked = {**state.revoked, key: value}
            if value is None:
                del revoked[key]
            return msgspec.structs.replace(state, revoked=revoked)
        return _with_site_key(state, kind, name, value) or with_record(state, key, value)
    except msgspec.MsgspecError:
        log.warning("directory: the record %s cannot be read", key)
        return state


def _with_site_key(state: State, kind: str, name: str, value: bytes | None) -> State | None:
    """As `applied`, for the keys about sites; None if the key is of another kind."""

    def changed(table: Mapping[Any, Any], key: str | int, decode: Callable[[bytes], object]) -> dict[Any, Any]:
        return {one: held for one, held in table.items() if one != key} if value is None else {**table, key: decode(value)}

    if kind == "site":
        return msgspec.structs.replace(state, heads=changed(state.heads, name, lambda raw: Site.from_bytes(raw).heads))
    if kind == "home":
        return msgspec.structs.replace(state, home_sites=changed(state.home_sites, name, lambda raw: HomeSite.from_bytes(raw).site))
    if kind == "nodesite":
        return msgspec.structs.replace(state, node_sites=changed(state.node_sites, name, bytes.decode))
    if kind == "retired" and name.isdecimal():
        return msgspec.structs.replace(state, retired=changed(state.retired, int(name), bytes.decode))
    return None


def open_directory(path: Path, *, vo: str, node: str, scope: Scope) -> Directory:
    """Return the directory behind `path`: xosd's socket (`*.sock`), or a folder of records where there is no grid."""
    if path.suffix == ".sock":
        return NodeDirectory(path, vo=vo, node=node, scope=scope)
    return FolderDirectory(path, vo=vo, node=node)
