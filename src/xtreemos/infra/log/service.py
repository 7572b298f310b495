"""What core nodes do for the logs of groups: make the streams, let readers follow a group, keep the newest snapshot findable, throw away what it covers.

Programs append by way of the `guard`, and consumers deliver to them directly; the fabric's servers check both by
the VO's rules. Only what needs rights on streams is asked for here. Every question is about the group in its subject, may be repeated, and is
answered by any core node: nothing is kept in memory that matters.

A consumer passes over what was thrown away without a word. So a reader is let in only from where nothing is missing, and before anything is thrown
away the consumers of the group that have not delivered it are deleted: their readers notice, ask again, and are told to read the snapshot.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final

from xtreemos.errors import InternalError, NotFound, TryLater, XosError
from xtreemos.fabric import subjects
from xtreemos.fabric.connection import Fabric, Subscription
from xtreemos.fabric.errors import FabricClosed
from xtreemos.fabric.link import Message
from xtreemos.fabric.stream import (
    StreamMessage,
    api,
    append,
    copies_possible,
    read_last,
    read_next,
    stream_info,
)
from xtreemos.infra.log import names, shares
from xtreemos.infra.log.asking import (
    Answer,
    BadLogQuestion,
    Place,
    Question,
    Readers,
    asker_of,
    copies_of,
    ensure_fitting,
    number_in,
    reader_in,
)
from xtreemos.infra.log.guard import LogGuard

log = logging.getLogger(__name__)

AT_ONCE_MAX: Final = 32
"""Questions that are being answered; others wait."""
STREAM_BYTES_MAX: Final = 256 << 20
"""Of each of the streams. A server sets it aside, so a small one gives less."""
RECORDS_MAX: Final = 200_000
"""Messages of one group, so that one whose members are all gone does not take everybody's room."""
ANSWER_S: Final = 5.0
"""Programs ask again after less."""
DROPPED: Final = json.dumps({"dropped": True, "parts": []}).encode()
OF_DROPS: Final = "~"
"""In place of a group, in the charges for the messages DROPPED. No group has this name, so they stay as long as those messages."""


class GroupWithoutLog(NotFound):
    """No such record or snapshot of a group is there, or no more."""

    code = "group-without-log"


class LogGap(TryLater):
    """The log of a group does not reach back so far; its reader begins with the newest snapshot."""

    code = "log-gap"


class LogService:
    """See the module. `run` answers until it is cancelled. `fabric`: connected to the VO's account in the role `service`."""

    def __init__(
        self,
        fabric: Fabric,
        account: str,
        others: Mapping[str, Question] | None = None,
        oldest_release: Callable[[], str] = str,
        *,
        are_cores_upgraded: Callable[[], bool] = lambda: True,
    ) -> None:
        """`account`: the public key of the account of the topics. `others`: questions that come the same way, and are somebody else's to answer."""
        self._fabric = fabric
        self._account = account
        self._oldest_release = oldest_release
        self._readers = Readers(fabric, are_cores_upgraded)
        self._drops: Counter[tuple[str, int]] = Counter()
        """Drops that are not charged yet, by user and shard."""
        self._made: dict[int, int] = {}
        """Copies of the streams that were seen, by shard."""
        self._making = asyncio.Lock()
        self._questions: dict[str, Question] = {
            "open": self._open, "part": self._part, "follow": self._follow, "more": self._more, "leave": self._leave, "trim": self._trim, "drop": self._drop,
            "copies": self._copies, "charge": self._refusals, **(others or {}),
        }  # fmt: skip

    async def run(self) -> None:
        """Answer questions and guard appends, for ever."""
        heard = await self._fabric.listen(subjects.LOG_ASKED_FILTER, queue=subjects.LOG_QUEUE)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(LogGuard(self._fabric, self._account, self._charge, self._oldest_release).run())
                for _ in range(AT_ONCE_MAX):
                    tasks.create_task(self._serve(heard))
        finally:
            await heard.close()

    async def _serve(self, heard: Subscription) -> None:
        while True:
            try:
                message = await heard.next()
            except FabricClosed:
                return
            if message is None or not message.reply.startswith(subjects.IMPORTED_INBOX):
                continue
            answer = await self.answer(message)
            try:
                await self._fabric.publish(message.reply, answer)
            except XosError as error:
                log.info("an answer about a log was not sent: %s", error)

    async def answer(self, message: Message) -> bytes:
        """Return the answer to a question: a line of JSON, and what it is about."""
        try:
            place = Place(message.subject, asker_of(message, self._account))
            question = self._questions.get(place.question)
            if question is None:
                raise BadLogQuestion(f"nothing is known of {place.question!r}", "update the core nodes")
            async with asyncio.timeout(ANSWER_S):
                facts, data = await question(place, _params(message.data))
        except TimeoutError:
            facts, data = {"error": TryLater("the fabric is slow").to_wire()}, b""
        except Exception as error:
            if not isinstance(error, XosError):
                log.exception("the question %s failed", message.subject)
                error = InternalError("a core node failed by a bug of ours", "see its log and report it")
            facts, data = {"error": error.to_wire()}, b""
        return json.dumps(facts).encode() + b"\n" + data

    # ---- questions

    async def _open(self, place: Place, _params: Mapping[str, Any]) -> Answer:
        """`{last, told}`: the stream's newest message, and that which tells of the newest snapshot, 0 if there is none; what it says follows."""
        await self._ensure(place.shard)
        info = await stream_info(self._fabric, place.stream)
        told = await read_last(self._fabric, place.stream, place.subject(names.SNAPSHOT))
        return {"last": int(info["state"]["last_seq"]), "told": told.seq if told else 0}, told.data if told else b""

    async def _part(self, place: Place, params: Mapping[str, Any]) -> Answer:
        """One part `{seq}` of a snapshot."""
        subject, seq = place.subject(names.PART), number_in(params, "seq")
        found = await read_next(self._fabric, place.stream, subject, seq)
        if found is None or found.seq != seq:
            raise GroupWithoutLog(f"part {seq} of a snapshot of {place.group} is there no more", "read the newest one")
        return {}, found.data

    async def _follow(self, place: Place, params: Mapping[str, Any]) -> Answer:
        """Deliver the group's records from message `{from}` on to `{to}`. Answers `{target}`, the newest of them."""
        await self._ensure(place.shard)
        reader, begin = reader_in(params), number_in(params, "from")
        subject = place.subject(names.RECORD)
        await self._readers.make(place.stream, subject, place, reader, begin)
        # Looked at after the consumer is there: whoever throws away more from now on finds it, and deletes it.
        kept, last = await self._kept(place), int((await stream_info(self._fabric, place.stream))["state"]["last_seq"])
        if begin < kept or begin > last + 1:
            await self._readers.end(place.stream, place, reader)
            raise LogGap(f"the log of {place.group} begins at {kept}, and not at {begin}")
        newest = await read_last(self._fabric, place.stream, subject)
        await self._readers.pull(place.stream, place, reader)
        return {"target": newest.seq if newest else 0}, b""

    async def _more(self, place: Place, params: Mapping[str, Any]) -> Answer:
        """Deliver more to the reader `{to}`, who has got all that it was promised."""
        await self._readers.pull(place.stream, place, reader_in(params))
        return {}, b""

    async def _leave(self, place: Place, params: Mapping[str, Any]) -> Answer:
        """The reader `{to}` wants nothing more."""
        await self._readers.end(place.stream, place, reader_in(params))
        return {}, b""

    async def _trim(self, place: Place, _params: Mapping[str, Any]) -> Answer:
        """Throw away what the newest snapshot makes needless: earlier records than it says, earlier snapshots and their parts."""
        told = await read_last(self._fabric, place.stream, place.subject(names.SNAPSHOT))
        if told is not None:
            await self._delete_behind(place, _kept_of(told))
            await self._purge(place, place.subject(names.RECORD), _kept_of(told))
            first_part = min(_told(told)["parts"], default=told.seq)
            await self._purge(place, place.subject(names.PART), first_part)
            await self._purge(place, place.subject(names.SNAPSHOT), told.seq)
            await self._purge(place, _charges(place.word, place.shard, "*", place.group), min(_kept_of(told), first_part, told.seq))
        return {}, b""

    async def _drop(self, place: Place, params: Mapping[str, Any]) -> Answer:
        """Throw the group away, with all that it ever was. Who follows it is told that its log begins anew."""
        await self._ensure(place.shard)
        if await self._refused(place) and await self._is_empty(place):  # else drops alone would fill the stream
            return {}, b""
        await append(self._fabric, place.subject(names.SNAPSHOT), DROPPED)
        answer = await self._trim(place, params)
        await self._count_drop(place)
        return answer

    async def _copies(self, place: Place, _params: Mapping[str, Any]) -> Answer:
        """See `copies_of`."""
        await self._ensure(place.shard)
        return await copies_of(self._fabric, place.stream)

    async def _refusals(self, place: Place, _params: Mapping[str, Any]) -> Answer:
        """`{refused}`: the kinds of messages that the asker may not append now. The doors of release 0.3 ask; their own count is ignored."""
        return {"refused": await self._charge(place, shares.Charge(place.group, 0))}, b""

    # ---- shares

    async def _charge(self, place: Place, charge: shares.Charge) -> list[str]:
        """See `guard.Charging`."""
        await self._ensure(place.shard)
        subject = _charges(place.word, place.shard, place.user, place.group)
        for _ in range(charge.units):
            seq = await append(self._fabric, subject, b"")
            if charge.is_rounded and await self._is_empty(place):  # asked afterwards, when the user's earlier appends are stored
                await self._purge(place, subject, seq + 1)
                await self._count_drop(place)  # the user may have appended DROPPED
        return await self._refused(place)

    async def _count_drop(self, place: Place) -> None:
        key = place.user, place.shard
        self._drops[key] += 1
        if self._drops[key] >= shares.DROPS_PER_UNIT:
            del self._drops[key]
            await append(self._fabric, _charges(place.word, place.shard, place.user, OF_DROPS), b"")

    async def _is_empty(self, place: Place) -> bool:
        """Tell whether the stream has nothing of a group, except that it was dropped."""
        any_kind = f"log.{place.word}.{place.shard}.*.{place.group}"
        first = await read_next(self._fabric, place.stream, any_kind, 1)
        return first is None or (first.data == DROPPED and await read_next(self._fabric, place.stream, any_kind, first.seq + 1) is None)

    async def _refused(self, place: Place) -> list[str]:
        info = await api(self._fabric, f"STREAM.INFO.{place.stream}", {"subjects_filter": _charges("*", place.shard, place.user, ">")})
        own = sum((info["state"].get("subjects") or {}).values())
        return shares.refused_kinds(own, int(info["state"]["bytes"]), int(info["config"]["max_bytes"]))

    # ---- streams

    async def _ensure(self, shard: int) -> None:
        """Make the stream if this VO has never used it, with as many copies as the fabric can have now."""
        copies = copies_possible(self._fabric)
        if self._made.get(shard, 0) >= copies:
            return
        async with self._making:
            if self._made.get(shard, 0) < copies:
                config = {"name": subjects.log_stream(shard), "subjects": [subjects.log_filter(shard)]}
                await ensure_fitting(self._fabric, {**config, "max_msgs_per_subject": RECORDS_MAX, "discard_new_per_subject": True}, STREAM_BYTES_MAX, copies)
                self._made[shard] = copies

    async def _kept(self, place: Place) -> int:
        """Return from which message on the group's records are all there."""
        told = await read_last(self._fabric, place.stream, place.subject(names.SNAPSHOT))
        return _kept_of(told) if told is not None else 0

    async def _delete_behind(self, place: Place, kept: int) -> None:
        """Delete the group's consumers that have not delivered all records before `kept`; TryLater if one cannot be asked."""
        consumers, is_whole = await self._readers.listed(place.stream)
        if not is_whole:
            raise TryLater(f"a reader of {place.stream} cannot be asked how far it is")
        for one in consumers:
            if one["config"].get("filter_subject") == place.subject(names.RECORD) and one["delivered"]["stream_seq"] < kept - 1:
                await self._readers.delete(place.stream, one["name"])

    async def _purge(self, place: Place, subject: str, before: int) -> None:
        if before > 1:
            await api(self._fabric, f"STREAM.PURGE.{place.stream}", {"filter": subject, "seq": before})


def _charges(word: str, shard: int, user: str, group: str) -> str:
    """Return the subject of a user's charges for a group, or with wildcards a pattern of them."""
    return f"log.{word}.{shard}.{names.CHARGE}.{user}.{group}"


def _params(data: bytes) -> Mapping[str, Any]:
    try:
        found = json.loads(data or b"{}")
    except ValueError:
        found = None
    if not isinstance(found, dict):
        raise BadLogQuestion("what was asked is no map")
    return found


def _told(told: StreamMessage) -> dict[str, Any]:
    """Read what tells of a snapshot. Members write this: whoever may write nonsense there could as well write it into the log."""
    try:
        found: dict[str, Any] = json.loads(told.data)
        if found.get("dropped") or isinstance(found["kept"], int):
            return {"parts": [int(one) for one in found["parts"]], "kept": told.seq + 1 if found.get("dropped") else found["kept"]}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        log.info("what tells of a snapshot cannot be read: %s", error)
    raise GroupWithoutLog("what tells of the group's newest snapshot cannot be read", "remove the group and begin anew")


def _kept_of(told: StreamMessage) -> int:
    """Return from which message on the group's records are all there. The one before was the last that a snapshot covers, or it was dropped."""
    return int(_told(told)["kept"])
