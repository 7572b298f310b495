"""What the core nodes' services for logs and for durable subscriptions share: how a question is read, consumers for readers, streams that fit the disk."""

from __future__ import annotations

import asyncio
import functools
import json
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from xtreemos.errors import TryLater, UsageError
from xtreemos.fabric import jwt, subjects
from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.errors import ApiError, BadToken
from xtreemos.fabric.link import Message
from xtreemos.fabric.stream import NO_STORAGE, NOT_FOUND, SECOND_NS, api, current_count, ensure_stream, stream_info
from xtreemos.infra.log import names, shares

log = logging.getLogger(__name__)

STREAM_BYTES_LEAST: Final = 4 << 20
"""A stream of this size or less is made no smaller."""
SIZE_STEP: Final = 4
"""Each size of a stream is this fraction of the one before. `ensure_fitting` finds a shrunk stream's size again by the same steps."""
PULL: Final = {"batch": 256, "max_bytes": 8 << 20, "expires": 20 * SECOND_NS, "idle_heartbeat": SECOND_NS}
INACTIVE_S: Final = 60
CONSUMERS_MAX: Final = jwt.AccountLimits().consumers
"""Of each stream."""
NOBODY: Final = "-"
"""No member can have this name."""
COUNTED_S: Final = 2.0
"""A count of a crowded stream's consumers by user is used for so long: it costs a question to each of them."""


class BadLogQuestion(UsageError):
    """A question about a group's log cannot be understood."""

    code = "bad-log-question"


class ShareUsedUp(TryLater):
    """A stream has few consumers left, and this user has more than a share of them. End programs that follow groups or durable subscriptions."""

    code = "share-used-up"


class StorageReserved(UsageError):
    """The core nodes have no storage left for the stream of another first word or log. Drop durable subscriptions, or enlarge their disks."""

    code = "storage-reserved"


def asker_of(message: Message, account: str) -> str:
    """Return the user who asks, as the server says. `account` is that of the topics.

    A client can hide the server's header behind one of its own, so only a token of that account counts. All others are one user, NOBODY.
    """
    try:
        return _name_in(json.loads(message.headers["Nats-Request-Info"])["jwt"], account)
    except (ValueError, KeyError, TypeError, RecursionError, BadToken):
        return NOBODY


@functools.lru_cache(256)
def _name_in(token: str, account: str) -> str:
    claims = jwt.decode(token)
    return claims.name if (claims.kind, claims.issuer) == ("user", account) else NOBODY


class Place:
    """Where a group is: what the subject of a question says. `user` asks."""

    def __init__(self, subject: str, user: str = NOBODY) -> None:
        self.user = user
        _head, self.word, self.question, self.group = subject.split(".", 3)
        try:
            names.check_group(self.group)
        except ValueError as error:
            raise BadLogQuestion(str(error)) from error
        if names.word_of(self.group) != self.word:
            raise BadLogQuestion(f"group {self.group} is not below {self.word}")
        self.shard = names.shard_of(self.group)
        self.stream = subjects.log_stream(self.shard)

    def beside(self, group: str) -> Place:
        """Return the place of another group, for the same user."""
        return Place(f"log.{names.word_of(group)}.{self.question}.{group}", self.user)

    def subject(self, kind: str) -> str:
        """Return where one kind of the group's messages is."""
        return subjects.log_subject(self.word, self.shard, kind, self.group)


Answer = tuple[dict[str, Any], bytes]
"""Facts, and bytes that follow them."""
Question = Callable[[Place, Mapping[str, Any]], Awaitable[Answer]]


def number_in(params: Mapping[str, Any], name: str) -> int:
    """Return a place in a log."""
    number = params.get(name)
    if not isinstance(number, int) or not 0 <= number < 1 << 63:
        raise BadLogQuestion(f"{name} is no place in a log")
    return number


def reader_in(params: Mapping[str, Any]) -> str:
    """Return who reads: two words, as `names.answer_topic` has them."""
    reader = params.get("to")
    if not isinstance(reader, str) or len(reader) > 64 or len(reader.split(".")) != 2:
        raise BadLogQuestion("`to` is no reader")
    return reader


class Readers:
    """The consumers that deliver to programs. Each is in memory on one server; its reader has another one made when it fails."""

    def __init__(self, fabric: Fabric, are_cores_upgraded: Callable[[], bool]) -> None:
        """`are_cores_upgraded`: all core nodes have `Feature.READER_SUBJECTS`. Any other may publish accounts without LOG_READERS."""
        self._fabric = fabric
        self._are_cores_upgraded = are_cores_upgraded
        self._counted: dict[str, tuple[float, Counter[str]]] = {}
        """By stream: when its consumers were counted, and how many each user has."""
        self._counting = asyncio.Lock()

    async def listed(self, stream: str) -> tuple[list[dict[str, Any]], bool]:
        """Return the consumers of a stream, and whether all of them have answered."""
        found: list[dict[str, Any]] = []
        is_whole = True
        while True:
            page = await api(self._fabric, f"CONSUMER.LIST.{stream}", {"offset": len(found)})
            found += page.get("consumers") or []
            is_whole = is_whole and not page.get("missing")
            if not is_whole or not page.get("consumers") or len(found) >= int(page.get("total", 0)):
                return found, is_whole

    async def _check_share(self, stream: str, user: str) -> None:
        used = int((await stream_info(self._fabric, stream))["state"]["consumer_count"])
        if not shares.is_beyond(used, used, CONSUMERS_MAX):
            return
        async with self._counting:
            if stream not in self._counted or time.monotonic() > self._counted[stream][0] + COUNTED_S:
                consumers, _is_whole = await self.listed(stream)
                self._counted[stream] = time.monotonic(), Counter(one["config"].get("description", "") for one in consumers)
        counts = self._counted[stream][1]
        if shares.is_beyond(counts[user], used, CONSUMERS_MAX):
            raise ShareUsedUp(f"{counts[user]} of your programs read this stream, which is more than your share", "end some")
        counts[user] += 1

    async def make(self, stream: str, subject: str, place: Place, reader: str, begin: int) -> None:
        """Make a reader's consumer of what fits `subject`, from message `begin` on. Raises ShareUsedUp."""
        await self._check_share(stream, place.user)
        name = names.consumer(place.group, reader)
        config = {
            "name": name, "ack_policy": "none", "replay_policy": "instant", "mem_storage": True, "num_replicas": 1, "max_waiting": 8,
            "inactive_threshold": INACTIVE_S * SECOND_NS, "deliver_policy": "by_start_sequence", "opt_start_seq": max(1, begin), "filter_subject": subject,
            "description": place.user,
        }  # fmt: skip
        await api(
            self._fabric, f"CONSUMER.CREATE.{stream}.{name}.{subject}", {"stream_name": stream, "config": config, "action": ""}
        )

    async def pull(self, stream: str, place: Place, reader: str) -> None:
        """Have it deliver some more."""
        subject = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{names.consumer(place.group, reader)}"
        subject_of = subjects.log_reader if self._are_cores_upgraded() else subjects.renamed_log_reader
        await self._fabric.publish(subject, json.dumps(PULL).encode(), reply=subject_of(place.word, reader))

    async def end(self, stream: str, place: Place, reader: str) -> None:
        """Delete a reader's consumer, if it is there."""
        await self.delete(stream, names.consumer(place.group, reader))

    async def delete(self, stream: str, consumer: str) -> None:
        """Delete a consumer, if it is there."""
        try:
            await api(self._fabric, f"CONSUMER.DELETE.{stream}.{consumer}")
        except ApiError as error:
            if error.err_code not in NOT_FOUND:
                raise


async def copies_of(fabric: Fabric, stream: str) -> Answer:
    """Answer `{kept, current}`: how many servers have a stream, and how many of them keep up. One that is in no cluster names no leader, but has answered."""
    info = await stream_info(fabric, stream)
    kept = int(info["config"]["num_replicas"])
    return {"kept": kept, "current": current_count(info) if kept > 1 else 1}, b""


async def ensure_fitting(fabric: Fabric, config: Mapping[str, Any], bytes_max: int, copies: int) -> dict[str, Any]:
    """As `ensure_stream`, with room for `bytes_max`; a server sets that aside, so a small one gives less.

    If not even the least size fits, durable subscriptions give back storage that they have reserved and do not use.

    Raises:
        StorageReserved: they have none to give.
    """
    size_bytes = bytes_max
    while True:
        try:
            return await ensure_stream(fabric, {**config, "max_bytes": size_bytes}, copies=copies)
        except ApiError as error:
            if error.err_code != NO_STORAGE:
                raise
        if size_bytes > STREAM_BYTES_LEAST:
            size_bytes //= SIZE_STEP
        else:
            await _reclaim(fabric, size_bytes)
            size_bytes = bytes_max


async def _reclaim(fabric: Fabric, needed_bytes: int) -> None:
    """Shrink the largest stream of durable subscriptions that can spare storage. Raises StorageReserved."""
    streams = (await api(fabric, "STREAM.LIST", {"offset": 0})).get("streams") or []  # a page has 256, far more than a VO
    spare = [one["config"] for one in streams if _can_shrink(one)]
    if not spare:
        reserved_bytes = sum(max(0, one["config"]["max_bytes"]) for one in streams)
        raise StorageReserved(
            f"the core nodes cannot reserve {needed_bytes >> 20} MiB more: their storage for messages is limited by the disk space that was"
            f" free at their start, and this VO's durable subscriptions, object logs and job queue have reserved {reserved_bytes >> 20} MiB of it",
            "read or drop durable subscriptions, or have an operator free disk space on the core nodes and restart them (`xos down`, `xos up`)",
        )
    config = max(spare, key=lambda one: one["max_bytes"])
    size_bytes = config["max_bytes"] // SIZE_STEP
    await api(fabric, f"STREAM.UPDATE.{config['name']}", {**config, "max_bytes": size_bytes})
    log.info("stream %s is limited to %d MiB now, since another stream needs storage", config["name"], size_bytes >> 20)


def _can_shrink(info: Mapping[str, Any]) -> bool:
    """A stream drops what exceeds its new size. So half of that must stay free, for the messages that arrive meanwhile."""
    size_bytes: int = info["config"]["max_bytes"]
    is_kept = info["config"]["name"].startswith(subjects.KEPT_STREAMS)
    return is_kept and size_bytes > STREAM_BYTES_LEAST and 2 * int(info["state"]["bytes"]) <= size_bytes // SIZE_STEP
