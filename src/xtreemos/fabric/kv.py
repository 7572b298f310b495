"""Buckets: small shared state as keys with values, revisions and compare-and-swap, on a JetStream stream each.

Knows nothing of what is stored. Rules: reads come from the leader but are only hints (a deposed leader may answer), so every
decision ends in `create` or `update`, which check. A revision is the stream's sequence: it grows over the whole bucket,
never repeats, and so serves as a fencing token. `Store` is what other rooms should ask for; `kits.kv.MemoryBucket` is one.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import random
import time
from collections.abc import AsyncGenerator, Collection, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec

from xtreemos.errors import TryLater, XosError
from xtreemos.fabric import snapshot, subjects
from xtreemos.fabric import stream as streams
from xtreemos.fabric.connection import Fabric, Message, Subscription
from xtreemos.fabric.errors import KeyExists, RevisionMismatch, Unreachable
from xtreemos.fabric.stream import Feed, Restart, StreamMessage, Synced
from xtreemos.fabric.subjects import check_key, check_pattern, kv_stream, kv_subject, matches

logger = logging.getLogger(__name__)
MARKER_S = 300
DELETED_S = 3600
VALUE_BYTES_MAX = 512 << 10
CREATE_TRIES_MAX = 8
POLL_S = 5.0
WALK_KEYS = 16
"""A bucket of so few keys is read key by key."""
PAGE_S = 2.0
KEYS_PER_RETRY = 200
SNAPSHOT_RETRIES_MAX = 6
"""The larger the bucket, the longer a reader waits for a snapshot: after a restart, all nodes would read it key by key at once."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A key's value at a revision."""

    key: str
    value: bytes
    revision: int


@dataclass(frozen=True, slots=True)
class Deleted:
    """A key that has gone: deleted or expired. `revision` is 0 if that was found out only by its absence."""

    key: str
    revision: int


WatchEvent = Entry | Deleted | Synced


class Store(Protocol):
    """What a bucket promises. Errors: KeyExists, RevisionMismatch (both: nothing written), Unreachable (see `definite`)."""

    name: str

    async def get(self, key: str) -> Entry | None:
        """Newest value as the leader knows it, or None. A hint: only `update` and `create` are sure."""

    async def create(self, key: str, value: bytes, ttl_s: float | None = None) -> int:
        """Write if there is no value; returns the revision. KeyExists."""

    async def update(self, key: str, value: bytes, revision: int, ttl_s: float | None = None) -> int:
        """Write if the key is still at `revision`; returns the new one. RevisionMismatch. Without `ttl_s` it stays for ever."""

    async def put(self, key: str, value: bytes, ttl_s: float | None = None) -> int:
        """Write whatever is there; returns the revision. Last writer wins: only for keys with one writer."""

    async def delete(self, key: str, revision: int | None = None) -> None:
        """Remove, if given only at `revision` (RevisionMismatch). Deleting what is not there is fine."""

    async def entries(self, pattern: str = ">") -> list[Entry]:
        """All values whose keys match, sorted by key."""

    async def keys(self, pattern: str = ">") -> list[str]:
        """All keys that match, sorted."""

    def watch(self, pattern: str = ">") -> AsyncGenerator[WatchEvent, None]:
        """What is there, Synced, then each change; over restarts of servers, with Synced after each resync.

        Several changes of one key may be told as one. Deletions missed while away are told. Close it (aclose) when done.
        """


class WatchState:
    """Pure: turns what a (re)sync reads into what a watcher must be told. Only a restore makes a revision go back."""

    def __init__(self) -> None:
        self._known: dict[str, int] = {}
        self._seen: set[str] | None = None
        self._went_back = False
        self._older: dict[str, Entry | Deleted] = {}

    def begin(self, target: int) -> None:
        """A (re)sync begins: everything there will be read again; `target` is the newest revision there, as the leader says.

        Only if that is older than what is known has the bucket gone back in time (restored from a backup), and older revisions
        are news. Otherwise they come from a follower that lags, and the newer ones will come too.
        """
        self._seen, self._older = set(), {}
        self._went_back = target < max(self._known.values(), default=0)

    @property
    def syncing(self) -> bool:
        return self._seen is not None

    def revisions(self) -> dict[str, int]:
        """Return the keys that the watcher knows, with their revisions."""
        return dict(self._known)

    def keep_known(self) -> None:
        """This resync reads only changes: a key that it does not read stays."""
        self._seen = set(self._known)

    def on(self, event: Entry | Deleted) -> list[WatchEvent]:
        """Something was read; returns it if it is news."""
        key, known = event.key, self._known.get(event.key)
        stale = known is not None and event.revision < known and not self._went_back
        if self._seen is not None:
            self._older.pop(key, None)
            if stale:
                self._older[key] = event
            if isinstance(event, Entry) or stale:
                self._seen.add(key)
            else:
                self._seen.discard(key)
        if stale or event.revision == known:
            return []
        if isinstance(event, Deleted):
            return [event] if self._known.pop(key, None) is not None else []
        self._known[key] = event.revision
        return [event]

    def end(self, revision: int) -> list[WatchEvent]:
        """The (re)sync has read everything up to `revision`: what was not seen has gone."""
        seen, self._seen = self._seen or set(), None
        self._went_back = False
        gone = sorted(self._known.keys() - seen)
        for key in gone:
            del self._known[key]
        return [*(Deleted(key, 0) for key in gone), Synced(revision)]

    def take_older(self) -> list[Entry | Deleted]:
        """Return, once, the events of a finished resync that are older than the known revisions of their keys."""
        if self.syncing:
            return []
        older, self._older = self._older, {}
        return list(older.values())

    def roll_back(self, event: Entry | Deleted) -> list[WatchEvent]:
        """Accept an older event that the leader has confirmed: the bucket was restored, and has grown past the known revisions."""
        self._known[event.key] = 0
        return self.on(event)


async def with_deletions(events: AsyncGenerator[WatchEvent, None], known: Collection[str]) -> AsyncGenerator[WatchEvent, None]:
    """Pass on a watch. Those of the `known` keys, from an earlier watch, that it lacks are reported as deleted."""
    missing = set(known)
    async with contextlib.aclosing(events):
        async for event in events:
            if isinstance(event, Synced):
                while missing:
                    yield Deleted(missing.pop(), 0)
            else:
                missing.discard(event.key)
            yield event


def ttl_headers(ttl_s: float | None) -> dict[str, str]:
    """Header for a life of `ttl_s` seconds, rounded up to whole ones (the servers know no other)."""
    return {} if ttl_s is None else {"Nats-TTL": f"{max(1, math.ceil(ttl_s))}s"}


def is_gone(headers: Mapping[str, str]) -> bool:
    """Tell whether a stored message says that its key has no value: deleted by us, or by the server at the end of its life."""
    return headers.get("KV-Operation") in {"DEL", "PURGE"} or "Nats-Marker-Reason" in headers


def bucket_config(name: str, *, bytes_max: int = -1) -> dict[str, Any]:
    """Configuration of the stream behind a bucket."""
    return {
        "name": kv_stream(name),
        "subjects": [kv_subject(name, ">")],
        "max_msgs_per_subject": 1,
        "max_msg_size": VALUE_BYTES_MAX,
        "max_bytes": bytes_max,
        "allow_rollup_hdrs": True,  # the servers demand it for markers
        "deny_delete": True,
        "allow_msg_ttl": True,
        "subject_delete_marker_ttl": MARKER_S * streams.SECOND_NS,
        "allow_atomic": True,
        "republish": {"src": kv_subject(name, ">"), "dest": subjects.published(name, ">")},
    }


async def ensure_bucket(
    fabric: Fabric, name: str, *, copies: int | None = None, bytes_max: int = -1, timeout_s: float = 20
) -> Bucket:
    """Make a bucket if it is not there, bring it to our settings, and open it. For the service role."""
    await streams.ensure_stream(fabric, bucket_config(name, bytes_max=bytes_max), copies=copies, timeout_s=timeout_s)
    return await open_bucket(fabric, name)


async def open_bucket(fabric: Fabric, name: str, *, follow: bool = False) -> Bucket:
    """Open a bucket that is there; UnsafeBucket if it allows stale reads, ApiError if it does not exist.

    `follow`: watch by what the servers repeat on `kv.<bucket>.>` instead of consumers. For roles that must not make consumers:
    whoever may make one chooses any subject to deliver to, and would speak for others.
    """
    info = await streams.check_leader_reads(fabric, kv_stream(name))
    return Bucket(fabric, name, follow=follow, key_count=int(info["state"]["messages"]))


class Bucket:
    """A bucket of the fabric; see Store. Made by `ensure_bucket` or `open_bucket`."""

    def __init__(self, fabric: Fabric, name: str, *, follow: bool = False, timeout_s: float = 10, key_count: int = 0) -> None:
        self.name = name
        self.key_count = key_count
        """The number of keys when the bucket was opened, recently deleted ones included."""
        self._fabric = fabric
        self._stream = kv_stream(name)
        self._prefix = kv_subject(name, "")
        self._follow = follow
        self._mirrored: tuple[Feed, snapshot.Mirror] | None = None
        self._timeout_s = timeout_s

    async def get(self, key: str) -> Entry | None:
        stored = await self._last(key)
        return None if stored is None or is_gone(stored.headers) else Entry(key, stored.data, stored.seq)

    async def _last(self, key: str) -> StreamMessage | None:
        return await streams.read_last(self._fabric, self._stream, self._prefix + check_key(key), timeout_s=self._timeout_s)

    async def _write(self, key: str, value: bytes, expected: int | None, headers: Mapping[str, str]) -> int:
        try:
            return await streams.append(
                self._fabric,
                self._prefix + check_key(key),
                value,
                expected_subject_last=expected,
                headers=headers,
                stream=self._stream,
                timeout_s=self._timeout_s,
            )
        except RevisionMismatch:
            raise RevisionMismatch(key, expected or 0) from None

    async def create(self, key: str, value: bytes, ttl_s: float | None = None) -> int:
        expected = 0
        for _ in range(CREATE_TRIES_MAX):
            try:
                return await self._write(key, value, expected, ttl_headers(ttl_s))
            except RevisionMismatch:
                # Over a marker (of our delete, or of the server at the end of a life) one creates by CAS on the marker.
                last = await self._last(key)
                if last is not None and not is_gone(last.headers):
                    raise KeyExists(key) from None
                expected = last.seq if last is not None else 0
        raise RevisionMismatch(key, expected)

    async def update(self, key: str, value: bytes, revision: int, ttl_s: float | None = None) -> int:
        return await self._write(key, value, revision, ttl_headers(ttl_s))

    async def put(self, key: str, value: bytes, ttl_s: float | None = None) -> int:
        return await self._write(key, value, None, ttl_headers(ttl_s))

    async def delete(self, key: str, revision: int | None = None) -> None:
        # PURGE, for at the end of a DEL's life the servers write a marker of their own.
        await self._write(key, b"", revision, {"KV-Operation": "PURGE", **ttl_headers(DELETED_S)})

    async def entries(self, pattern: str = ">") -> list[Entry]:
        found: dict[str, Entry] = {}
        async with contextlib.aclosing(self.watch(pattern)) as events:
            async for event in events:
                if isinstance(event, Entry):
                    found[event.key] = event
                elif isinstance(event, Deleted):
                    found.pop(event.key, None)
                else:
                    break
        return [found[key] for key in sorted(found)]

    async def keys(self, pattern: str = ">") -> list[str]:
        return [entry.key for entry in await self.entries(pattern)]

    async def next_after(self, pattern: str, revision: int) -> Entry | Deleted | None:
        """Return the oldest change of a matching key that is newer than `revision`, as the leader knows it; None if there is none."""
        check_pattern(pattern)
        message = await streams.read_next(self._fabric, self._stream, self._prefix + pattern, revision + 1)
        return None if message is None else self._event(message)

    def watch(self, pattern: str = ">") -> AsyncGenerator[WatchEvent, None]:
        check_pattern(pattern)
        return self._watch_published(pattern) if self._follow else self._watch_feed(pattern)

    def _event(self, message: StreamMessage) -> Entry | Deleted:
        key = message.subject.removeprefix(self._prefix)
        if is_gone(message.headers):
            return Deleted(key, message.seq)
        return Entry(key, message.data, message.seq)

    async def _rolled_back(self, state: WatchState) -> list[WatchEvent]:
        """Ask the leader whether older revisions came from a lagging follower or from a restore, and return those of a restore."""
        news: list[WatchEvent] = []
        for event in state.take_older():
            last = await self._patient(functools.partial(self._last, event.key))
            if last is not None and last.seq == event.revision:
                news += state.roll_back(event)
        return news

    # ---- watching by a consumer

    async def watch_and_serve(self) -> AsyncGenerator[WatchEvent, None]:
        """Watch the whole bucket `pub`. A service also serves snapshots of it meanwhile, to the nodes of its fabric."""
        async with contextlib.AsyncExitStack() as stack:
            if not self._follow:
                serving = await self._fabric.subscribe(subjects.SNAPSHOT_FILTER, self._answer_page, queue=subjects.CDA_QUEUE)
                stack.push_async_callback(serving.close)
            events = self.watch() if self._follow else self._watch_feed(">", mirrors=True)
            async for event in await stack.enter_async_context(contextlib.aclosing(events)):
                yield event

    async def _answer_page(self, message: Message) -> bytes:
        await asyncio.sleep(0)  # thousands of requests may be queued, and the daemon has other work
        return self._current_mirror().answer(message.data)

    def mirrored_revision(self) -> int:
        """Return the revision up to which `watch_and_serve` has read. Raises TryLater unless that watch is current."""
        return self._current_mirror().revision

    def _current_mirror(self) -> snapshot.Mirror:
        if self._mirrored is None or not self._mirrored[0].is_current:
            raise TryLater(f"this node is still reading the bucket {self.name}")
        return self._mirrored[1]

    async def _watch_feed(self, pattern: str, *, mirrors: bool = False) -> AsyncGenerator[WatchEvent, None]:
        state, newest, target = WatchState(), 0, 0
        feed = Feed(self._fabric, self._stream, self._prefix + pattern)
        async with contextlib.aclosing(feed.events(lambda: {"deliver_policy": "last_per_subject"})) as events:
            async for event in events:
                if mirrors:
                    self._mirror(feed, event)
                if isinstance(event, Restart):
                    newest, target = 0, event.target
                    state.begin(target)
                else:
                    newest = event.seq
                    for news in state.on(self._event(event)):
                        yield news
                if state.syncing and newest >= target:
                    for news in state.end(newest) + await self._rolled_back(state):
                        yield news

    def _mirror(self, feed: Feed, event: Restart | StreamMessage) -> None:
        if isinstance(event, Restart):
            self._mirrored = feed, snapshot.Mirror()
        elif self._mirrored is not None:
            value = None if is_gone(event.headers) else event.data
            self._mirrored[1].add(event.subject.removeprefix(self._prefix), event.seq, value)

    # ---- watching by what the servers repeat

    async def _watch_published(self, pattern: str) -> AsyncGenerator[WatchEvent, None]:
        """Core messages may be lost: a gap in the bucket's sequence, or a newer one found by polling, leads to a resync."""
        state = WatchState()
        repeated = await self._fabric.listen(subjects.published(self.name, ">"))
        try:
            while True:
                stored = await self._stored()
                target = int(stored["last_seq"])
                state.begin(target)
                has_snapshots = pattern == ">" and self.name == subjects.PUBLIC_BUCKET
                rows, seq = await self._snapshot(state, target, int(stored["messages"])) if has_snapshots else ([], 0)
                # The snapshot may be older than what the watcher knows, so it is held back until the rest has been read.
                held: dict[str, Entry | Deleted] = {
                    key: Deleted(key, at) if value is None else Entry(key, value, at) for key, at, value in rows
                }
                del rows
                async for message in self._read_from(repeated, pattern, seq, target):
                    for news in self._news_of(message, pattern, state, held) + await self._rolled_back(state):
                        yield news
        finally:
            await repeated.close()

    def _news_of(
        self, message: StreamMessage | Synced, pattern: str, state: WatchState, held: dict[str, Entry | Deleted]
    ) -> list[WatchEvent]:
        if isinstance(message, Synced):
            news = [one for event in sorted(held.values(), key=lambda event: event.revision) for one in state.on(event)]
            held.clear()
            return news + state.end(message.revision)
        event = self._event(message)
        if held:
            held[event.key] = event
            return []
        return state.on(event) if matches(pattern, event.key) else []

    async def _snapshot(self, state: WatchState, target: int, key_count: int) -> tuple[list[snapshot.Row], int]:
        """Return the rows that bring `state` to a revision, and that revision; 0 if the bucket has to be read key by key."""
        if key_count <= WALK_KEYS:
            return [], 0
        known = state.revisions()
        for retry in range(1 + min(SNAPSHOT_RETRIES_MAX, key_count // KEYS_PER_RETRY)):
            await asyncio.sleep(retry * random.uniform(0.2, 1.0))
            timeout_s = PAGE_S * (1 + 2 * retry)
            try:
                if known and max(known.values()) <= target and (found := await self._pages(known, timeout_s)):
                    state.keep_known()
                    return found
                if found := await self._pages({}, timeout_s):
                    return found
            except XosError as error:  # the core nodes are starting, or of an earlier version
                logger.debug("no snapshot of %s: %s", self.name, error)
        return [], 0

    async def _pages(self, known: Mapping[str, int], timeout_s: float) -> tuple[list[snapshot.Row], int] | None:
        """Fetch what is newer than all `known` revisions. None: with these rows, the reader would not have what the mirror has."""
        subject, rows = subjects.snapshot(self._fabric.settings.inbox), dict[str, snapshot.Row]()
        page = snapshot.Page([], max(known.values(), default=0))
        while page.digest is None:
            request = msgspec.msgpack.encode(snapshot.Request(page.revision))
            page = snapshot.read_page(await self._fabric.request(subject, request, timeout_s))
            rows.update((row[0], row) for row in page.rows)
        revisions = {key: revision for key, revision in known.items() if key not in rows}
        revisions.update((key, revision) for key, revision, value in rows.values() if value is not None)
        if snapshot.digest_of(revisions) != page.digest:
            return None
        return list(rows.values()), page.revision

    async def _stored(self) -> dict[str, Any]:
        info = await self._patient(lambda: streams.stream_info(self._fabric, self._stream, timeout_s=self._timeout_s))
        return dict(info["state"])

    async def _last_seq(self) -> int:
        return int((await self._stored())["last_seq"])

    async def _patient(self, call: Any) -> Any:
        """A watch never gives up: repeat while the fabric is away."""
        while True:
            try:
                return await call()
            except Unreachable as cause:
                logger.debug("watch of %s waits: %s", self.name, cause)

    async def _read_from(
        self, repeated: Subscription, pattern: str, seq: int, target: int
    ) -> AsyncGenerator[StreamMessage | Synced, None]:
        """Yield the messages after `seq`, Synced, and then each new one; end where one is missing.

        A mirror, like a walk, skips a message whose key was rewritten. That key would count as deleted until the new message is read.
        So the reader is in sync only at a last sequence that the leader named *after* the last skip. The repeated messages lead there
        without round trips, however fast the bucket changes.
        """
        heard: dict[int, StreamMessage] = {}
        is_target_fresh = False
        while True:
            if not await _take_waiting(repeated, heard):
                is_target_fresh = False
            while seq + 1 in heard:
                seq += 1
                yield heard.pop(seq)
            if seq >= target:
                if is_target_fresh:
                    break
                newest = await self._patient(lambda: streams.read_last(self._fabric, self._stream, self._prefix + ">"))
                target, is_target_fresh = max(target, newest.seq if newest else 0), True
                if target < seq:
                    return  # the bucket went back in time
                continue
            message = await self._patient(
                functools.partial(streams.read_next, self._fabric, self._stream, self._prefix + pattern, seq + 1)
            )
            if message is None:
                seq = target
                break
            is_target_fresh &= message.seq == seq + 1
            seq = message.seq
            yield message
        yield Synced(seq)
        for at in sorted(heard):
            if at > seq + 1:
                return
            if at > seq:
                seq = at
                yield heard[at]
        heard.clear()
        async for message in self._follow_from(repeated, seq):
            yield message

    async def _follow_from(self, repeated: Any, seq: int) -> AsyncGenerator[StreamMessage, None]:
        """Messages after `seq` without gap; ends where one is missing."""
        silent_since_s = time.monotonic()
        while True:
            left_s = max(0.0, silent_since_s + POLL_S - time.monotonic())
            try:
                message = await repeated.next(left_s)
            except TimeoutError:
                if await self._last_seq() > seq:
                    return
                silent_since_s = time.monotonic()
                continue
            if message is None:
                return
            at = int(message.headers.get("Nats-Sequence", "0"))
            if at <= seq:
                continue
            if at != seq + 1:
                return
            seq, silent_since_s = at, time.monotonic()
            yield _as_stored(message)


def _as_stored(repeated: Message) -> StreamMessage:
    headers = repeated.headers
    return StreamMessage(int(headers.get("Nats-Sequence", "0")), headers.get("Nats-Subject", ""), repeated.data, headers)


async def _take_waiting(repeated: Subscription, heard: dict[int, StreamMessage]) -> bool:
    """Move the messages that have arrived into `heard`, by sequence. Return False if there was a reconnection."""
    is_unbroken = True
    while repeated.has_waiting:
        if (message := await repeated.next()) is None:
            heard.clear()
            is_unbroken = False
        else:
            stored = _as_stored(message)
            heard[stored.seq] = stored
    return is_unbroken
