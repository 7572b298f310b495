"""The log guard: a core node forwards each append to its stream, and counts it against its user's share (`shares`).

The account of the topics leads no message into a stream directly, and the servers name the user of each one. So it makes no difference
whether a program uses a door. A message without a reply subject is dropped: it may be somebody's answer, directed here by a requester.

One guard of a VO forwards at a time, which keeps each program's appends in order. It sends a heartbeat, and another takes over when that
stops. A queue group would keep a dead machine for 15 s. Nothing depends on there being exactly one: programs repeat an append that is not
confirmed, and readers pass over a repetition.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import random
import re
import secrets
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from xtreemos.errors import Unreachable, XosError
from xtreemos.fabric import subjects
from xtreemos.fabric.connection import Fabric, Subscription
from xtreemos.fabric.errors import FabricClosed
from xtreemos.fabric.link import Message
from xtreemos.fabric.natsserver import PAYLOAD_BYTES_MAX
from xtreemos.foundation import releases
from xtreemos.infra.log import names, shares
from xtreemos.infra.log.asking import Place, asker_of

log = logging.getLogger(__name__)

BEAT_S: Final = 0.5
SILENT_S: Final = 1.5
CHARGE_S: Final = 2.0
WAITING_BYTES_MAX: Final = 8 << 20
"""Of one user's appends to one stream. Further ones are dropped, and their programs repeat them."""
APPEND_BYTES_MAX: Final = PAYLOAD_BYTES_MAX - 300
"""With its header, a larger one would make the server end our connection."""
_EXPECTED: Final = "Nats-Expected-Last-Subject-Sequence"
"""The only header that is forwarded. The stream would obey others with our rights."""
_WITHDRAWAL: Final = b'{"refused": ""}'
"""The only record that programs of release 0.3 append without a reply subject (`groups.refusals`)."""
_NUMBER: Final = re.compile(r"[0-9]{0,19}")

Charging = Callable[[Place, shares.Charge], Awaitable[list[str]]]
"""Stores a user's charge, and returns the kinds of messages that are refused now."""


class _Append(NamedTuple):
    place: Place
    kind: str
    data: bytes
    reply: str
    expected: str

    @property
    def size_bytes(self) -> int:
        return shares.MESSAGE_BYTES + len(self.place.group) + len(self.place.word) + len(self.data) + len(self.expected)


@dataclass
class _Lane:
    """One user's appends to one stream. They wait while that user is being charged, and hold up nobody else's."""

    meter: shares.Meter = field(default_factory=shares.Meter)
    waiting: deque[_Append] = field(default_factory=deque)
    waiting_bytes: int = 0


class LogGuard:
    """The guard of one core node. `fabric`: connected in the role `service`. `account`: the public key of the account of the topics."""

    def __init__(self, fabric: Fabric, account: str, charge: Charging, oldest_release: Callable[[], str]) -> None:
        self._fabric = fabric
        self._account = account
        self._charge = charge
        self._oldest_release = oldest_release
        self._name = secrets.token_hex(8)
        self._inbox = f"{fabric.settings.inbox}.log.{secrets.token_hex(8)}."
        """A stream's answer comes to this prefix and the append's own reply subject, which no client may name as its own."""
        self._lanes: dict[tuple[str, int], _Lane] = {}

    async def run(self) -> None:
        """Forward whenever no other guard does, until the fabric is closed."""
        try:
            await self._run()
        except* FabricClosed:
            log.debug("the log guard ends with its connection")

    async def _run(self) -> None:
        async with (
            self._listening(subjects.LOG_GUARD_BEAT) as beats,
            self._listening(f"{self._inbox}>") as answers,
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(self._relay(answers))
            while True:
                await self._stand_by(beats)
                async with self._listening(subjects.LOG_GUARD_FILTER) as appends:
                    taking = tasks.create_task(self._take_all(appends, tasks))
                    await self._beat_until_outranked(beats)
                    taking.cancel()

    @contextlib.asynccontextmanager
    async def _listening(self, subject: str) -> AsyncIterator[Subscription]:
        heard = await self._fabric.listen(subject)
        try:
            yield heard
        finally:
            await heard.close()

    # ---- which guard forwards

    async def _stand_by(self, beats: Subscription) -> None:
        """Return when no other guard forwards. The waits differ, so that two seldom begin at once."""
        with contextlib.suppress(TimeoutError):
            while self._fabric.cluster_size > 1:
                await beats.next(SILENT_S * random.uniform(1.0, 1.3))

    async def _beat_until_outranked(self, beats: Subscription) -> None:
        """Of two guards that forward, the one with the greater name stops."""
        while True:
            if self._fabric.cluster_size > 1:
                await self._send(subjects.LOG_GUARD_BEAT, self._name.encode())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BEAT_S):
                    while (beat := await beats.next()) is None or beat.data >= self._name.encode():
                        continue
                return

    # ---- appends

    async def _take_all(self, appends: Subscription, tasks: asyncio.TaskGroup) -> None:
        while True:
            message = await appends.next()
            if message is None or not (message.reply.startswith(subjects.IMPORTED_INBOX) or self._is_old_withdrawal(message)):
                continue
            try:
                append = self._read(message)
            except ValueError as error:
                await self._refuse(message.reply, str(error))
                continue
            key = append.place.user, append.place.shard
            lane = self._lanes.get(key) or self._lanes.setdefault(key, _Lane())
            if lane.waiting_bytes < WAITING_BYTES_MAX:
                lane.waiting.append(append)
                lane.waiting_bytes += append.size_bytes
                if len(lane.waiting) == 1:
                    tasks.create_task(self._empty(lane))

    def _is_old_withdrawal(self, message: Message) -> bool:
        is_withdrawal = (message.reply, message.data, message.subject.split(".")[4:5]) == ("", _WITHDRAWAL, [names.RECORD])
        return is_withdrawal and not releases.is_assured(self._oldest_release(), releases.Feature.LOG_REPLIES)

    def _read(self, message: Message) -> _Append:
        """Raises ValueError."""
        _log, word, _guard, rest = message.subject.split(".", 3)
        kind, group = shares.append_in(f"{subjects.GROUPS}.{word}.log.{rest}")
        expected = message.headers.get(_EXPECTED, "")
        if len(message.data) > APPEND_BYTES_MAX or not _NUMBER.fullmatch(expected):
            raise ValueError("the append is too large, or its header is no number")
        place = Place(f"log.{word}.append.{group}", asker_of(message, self._account))
        return _Append(place, kind, message.data, message.reply, expected)

    async def _empty(self, lane: _Lane) -> None:
        """An append stays in its lane until it is dealt with, so that a lane has one task."""
        while lane.waiting:
            await self._forward(lane.meter, lane.waiting[0])
            lane.waiting_bytes -= lane.waiting.popleft().size_bytes

    async def _forward(self, meter: shares.Meter, append: _Append) -> None:
        place = append.place
        if meter.is_in_doubt(append.kind, time.monotonic()):
            await self._settle(meter, place, shares.Charge(place.group, 0))
        if append.kind in meter.refused:
            await self._refuse(append.reply, shares.USED_UP)
            return
        headers = {_EXPECTED: append.expected} if append.expected else None
        await self._send(
            place.subject(append.kind), append.data, reply=append.reply and self._inbox + append.reply, headers=headers
        )
        meter.count(place.group, append.size_bytes)
        while charge := meter.due(place.group, time.monotonic()):
            await self._settle(meter, place.beside(charge.group), charge)

    async def _settle(self, meter: shares.Meter, place: Place, charge: shares.Charge) -> None:
        try:
            async with asyncio.timeout(CHARGE_S):
                refused = await self._charge(place, charge)
        except (XosError, TimeoutError) as error:
            log.info("the appends of %s are not charged yet: %r", place.user, error)
            meter.failed(time.monotonic())
        else:
            meter.charged(charge, refused, time.monotonic())

    async def _relay(self, answers: Subscription) -> None:
        while True:
            if (answer := await answers.next()) is not None:
                await self._send(answer.subject.removeprefix(self._inbox), answer.data)

    async def _refuse(self, reply: str, why: str) -> None:
        """Answer as a stream would."""
        await self._send(reply, json.dumps({"error": {"code": 503, "description": why}}).encode())

    async def _send(self, subject: str, data: bytes, *, reply: str = "", headers: dict[str, str] | None = None) -> None:
        """Without a link the message is dropped: another guard may have taken over, and the program repeats its append."""
        if subject and self._fabric.has_link:
            with contextlib.suppress(Unreachable):
                await self._fabric.publish(subject, data, reply=reply, headers=headers)
