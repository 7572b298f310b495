"""What core nodes do for durable subscriptions: have their topics stored, deliver them, note how far each has come, throw away what all have read.

The servers store by themselves, whoever publishes: the account of the topics hands on what fits a subscription, and a stream for each first word takes it.
A full stream drops its oldest messages, so who never reads holds up nobody. A subscription's *place* is the last message that it needs no more;
we throw nothing away beyond a place, so a stream that begins later than that has overflown.

Questions come as those about groups do (`infra.log.service`), may be repeated, and are answered by any core node.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

from xtreemos.errors import NotFound, TryLater, UsageError
from xtreemos.fabric import subjects
from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.errors import ApiError, KeyExists, RevisionMismatch
from xtreemos.fabric.kv import Bucket, bucket_config
from xtreemos.fabric.stream import NOT_FOUND, api, copies_possible, ensure_stream, read_last, read_next, stream_info
from xtreemos.infra.kept import model
from xtreemos.infra.log.asking import (
    Answer,
    BadLogQuestion,
    Place,
    Question,
    Readers,
    copies_of,
    ensure_fitting,
    number_in,
    reader_in,
)

BYTES_MAX: Final = 128 << 20
"""Of the stream of one first word."""
SUBSCRIPTIONS_MAX: Final = 100
WORDS_MAX: Final = 16
TRIM_S: Final = 5.0
RACES_MAX: Final = 32

Subscriptions = dict[str, str]
"""Patterns by `WORD.NAME`."""
Deleting = Callable[[str], contextlib.AbstractAsyncContextManager[object]]
"""Surrounds the deletion of the stream with this name."""


class NoSubscription(NotFound):
    """There is no durable subscription of this name, or no more."""

    code = "no-subscription"


class SubscriptionRefused(UsageError):
    """A durable subscription was not made: its name has another pattern, or the VO has as many as it may have."""

    code = "subscription-refused"


class Book(Protocol):
    """Where the VO's subscriptions are written down; given by who makes the account of its topics."""

    async def read(self) -> Subscriptions:
        """Return all of them."""
        ...

    async def change(self, decide: Callable[[Subscriptions], Subscriptions]) -> Subscriptions:
        """Change them, with nobody in between; returns when the servers hand on the topics of these."""
        ...


def with_one(held: Subscriptions, group: str, pattern: str) -> Subscriptions:
    """Return the subscriptions with one more, unless it is there. Raises SubscriptionRefused. Pure."""
    if held.get(group, pattern) != pattern:
        raise SubscriptionRefused(f"this name has the pattern {held[group]}", "take another name, or drop it first")
    more = {**held, group: pattern}
    if len(more) > SUBSCRIPTIONS_MAX or len({one.partition(".")[0] for one in more}) > WORDS_MAX:
        raise SubscriptionRefused(
            f"a VO has {SUBSCRIPTIONS_MAX} durable subscriptions at most, below {WORDS_MAX} first words", "drop some"
        )
    return more


def _below(held: Subscriptions, word: str) -> Subscriptions:
    return {group: pattern for group, pattern in held.items() if group.partition(".")[0] == word}


class KeptService:
    """See the module. `fabric`: connected to the VO's account in the role `service`. `questions` are for `LogService`."""

    def __init__(
        self, fabric: Fabric, book: Book, *, are_cores_upgraded: Callable[[], bool], deleting: Deleting = contextlib.nullcontext
    ) -> None:
        self._fabric = fabric
        self._deleting = deleting
        self._book = book
        self._readers = Readers(fabric, are_cores_upgraded)
        self._places = Bucket(fabric, subjects.KEPT_BUCKET)
        self._trimmed_at: dict[str, float] = {}
        table = {
            "open": self._open,
            "follow": self._follow,
            "more": self._more,
            "leave": self._leave,
            "done": self._done,
            "list": self._list,
            "drop": self._drop,
            "copies": self._copies,
        }
        self.questions: dict[str, Question] = {model.PREFIX + name: one for name, one in table.items()}

    # ---- questions

    async def _open(self, place: Place, params: Mapping[str, Any]) -> Answer:
        """Make the subscription with `{pattern}` unless it is there. Answers as `done`."""
        try:
            pattern = model.check_pattern(params.get("pattern"))
            model.group_of(pattern.partition(".")[0], place.group.partition(".")[2])
        except ValueError as error:
            raise BadLogQuestion(str(error)) from error
        if pattern.partition(".")[0] != place.word:  # rights go by the word of the question
            raise BadLogQuestion(f"{pattern} is not below {place.word}")
        with_one(await self._book.read(), place.group, pattern)  # nothing is made for one that will be refused
        await ensure_stream(self._fabric, bucket_config(subjects.KEPT_BUCKET))
        config = {
            "name": subjects.kept_stream(place.word),
            "subjects": [subjects.kept(place.word), subjects.kept(f"{place.word}.>")],
            "discard": "old",
            "allow_atomic": True,  # many values of one call cost one sync of the disk
        }
        made = await ensure_fitting(self._fabric, config, BYTES_MAX, copies_possible(self._fabric))
        if (
            place.group not in await self._book.read()
        ):  # read after the stream's end was; and one that was dropped may have left a place
            await self._places.put(place.group, b"%d" % made["state"]["last_seq"])
        await self._book.change(lambda held: with_one(held, place.group, pattern))
        return await self._done(place, {"seq": 0})

    async def _follow(self, place: Place, params: Mapping[str, Any]) -> Answer:
        """Deliver from message `{from}` on to `{to}`. Answers `{target}`, the newest message of the subscription."""
        stream, subject = subjects.kept_stream(place.word), subjects.kept(await self._pattern(place))
        await self._readers.make(stream, subject, place, reader_in(params), number_in(params, "from"))
        newest = await read_last(self._fabric, stream, subject)
        await self._readers.pull(stream, place, reader_in(params))
        return {"target": newest.seq if newest else 0}, b""

    async def _more(self, place: Place, params: Mapping[str, Any]) -> Answer:
        """Deliver more to the reader `{to}`."""
        await self._pattern(place)
        await self._readers.pull(subjects.kept_stream(place.word), place, reader_in(params))
        return {}, b""

    async def _leave(self, place: Place, params: Mapping[str, Any]) -> Answer:
        """The reader `{to}` wants nothing more."""
        await self._readers.end(subjects.kept_stream(place.word), place, reader_in(params))
        return {}, b""

    async def _done(self, place: Place, params: Mapping[str, Any]) -> Answer:
        """Messages up to `{seq}` are needed no more. Answers `{at, overflown}`: the place now, and whether messages after the one before were dropped."""
        await self._pattern(place)
        first, last = await self._ends(place.word)
        before = await self._place(place.group)
        at = await self._advance(place.group, max(min(number_in(params, "seq"), last), first - 1))
        if time.monotonic() > self._trimmed_at.get(place.word, 0.0) + TRIM_S:
            self._trimmed_at[place.word] = time.monotonic()
            await self._trim(place.word)
        return {"at": at, "overflown": before + 1 < first}, b""

    async def _list(self, place: Place, _params: Mapping[str, Any]) -> Answer:
        """`{subscriptions}` below the word: `name`, `pattern`, and whether messages are `waiting`."""
        rows = []
        for group, pattern in sorted(_below(await self._book.read(), place.word).items()):
            following = await read_next(
                self._fabric, subjects.kept_stream(place.word), subjects.kept(pattern), await self._place(group) + 1
            )
            rows.append({"name": group.partition(".")[2], "pattern": pattern, "waiting": following is not None})
        return {"subscriptions": rows}, b""

    async def _drop(self, place: Place, _params: Mapping[str, Any]) -> Answer:
        """End the subscription, if it is there, and throw away what waits for it alone."""
        left = await self._book.change(lambda held: {group: pattern for group, pattern in held.items() if group != place.group})
        try:
            if await self._places.get(place.group) is not None:
                await self._places.delete(place.group)
            if _below(left, place.word):
                await self._trim(place.word)
            else:
                name = subjects.kept_stream(place.word)
                async with self._deleting(name):
                    await api(self._fabric, f"STREAM.DELETE.{name}")
        except ApiError as error:
            if error.err_code not in NOT_FOUND:
                raise
        return {}, b""

    async def _copies(self, place: Place, _params: Mapping[str, Any]) -> Answer:
        """See `copies_of`: of what waits below the word."""
        if not _below(await self._book.read(), place.word):
            raise NoSubscription("no durable subscription keeps these topics")
        return await copies_of(self._fabric, subjects.kept_stream(place.word))

    # ---- places

    async def _pattern(self, place: Place) -> str:
        pattern = (await self._book.read()).get(place.group)
        if pattern is None:
            raise NoSubscription("this subscription was dropped")
        return pattern

    async def _ends(self, word: str) -> tuple[int, int]:
        """Return the first and the last message of a word's stream; of an empty one the first is after the last."""
        state = (await stream_info(self._fabric, subjects.kept_stream(word)))["state"]
        return max(1, int(state["first_seq"])), int(state["last_seq"])

    async def _place(self, group: str) -> int:
        held = await self._places.get(group)
        return int(held.value) if held else 0

    async def _advance(self, group: str, seq: int) -> int:
        """Move a place, never back; returns where it is."""
        for _ in range(RACES_MAX):
            held = await self._places.get(group)
            if held is not None and int(held.value) >= seq:
                return int(held.value)
            with contextlib.suppress(KeyExists, RevisionMismatch):  # another core node was quicker
                await (self._places.update(group, b"%d" % seq, held.revision) if held else self._places.create(group, b"%d" % seq))
                return seq
        raise TryLater(f"many readers of {group} at once")

    async def _trim(self, word: str) -> None:
        """Throw away what no subscription needs. Places move over the messages of others first: else one that gets nothing would keep everything."""
        stream = subjects.kept_stream(word)
        needless = last = (await self._ends(word))[1]
        for group, pattern in _below(await self._book.read(), word).items():
            at = await self._place(group)
            following = await read_next(self._fabric, stream, subjects.kept(pattern), at + 1)
            if at + 1 >= (await self._ends(word))[0]:  # else it has overflown, and its reader is yet to be told
                at = await self._advance(group, following.seq - 1 if following else last)
            needless = min(needless, at)
        if needless:
            await api(self._fabric, f"STREAM.PURGE.{stream}", {"seq": needless + 1})
