"""Each user's share of a stream: of its bytes, and of its consumers. Pure.

A user may take what is free, but the last quarter is kept for users who have little. So a lone user has most of a stream, and one who
takes all that they can get does not stop the groups of others.

A stream does not note who has appended. So the log guard counts what each user appends (`Meter`), and charges each UNIT_BYTES.
A charge is an empty message in the same stream, which is thrown away with the messages of its group that precede it. It covers bytes of that
group alone, or a user could be rid of it by dropping another group.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from xtreemos.infra.log import names

UNIT_BYTES: Final = 1 << 20
UNCHARGED_BYTES_MAX: Final = 2 * UNIT_BYTES
"""Of all groups of one user in one stream. Beyond it, the largest remainder is charged as a whole unit."""
MESSAGE_BYTES: Final = 128
"""What a stream needs for a message beside its data and its group's name, at most."""
DROPS_PER_UNIT: Final = UNIT_BYTES // 512
"""A dropped group leaves a message for ever."""
SMALL_PART: Final = 32
"""A user who has no more than this part of a stream is never refused."""
FULL_AT: Final = {names.RECORD: 3 / 4, names.PART: 7 / 8, names.SNAPSHOT: 7 / 8}
"""Snapshots are taken for longer than records, since a snapshot makes room."""
ASK_AGAIN_S: Final = 1.0
USED_UP: Final = "your share of the VO's logs is used up; drop groups that you no longer need"


def is_beyond(own: float, used: float, room: float, full_at: float = 3 / 4) -> bool:
    """Tell whether a user who has `own` gets no more of a stream that has `room`, of which `used` is taken."""
    return used >= room * full_at and own >= room / SMALL_PART


def refused_kinds(units: int, used_bytes: int, room_bytes: int) -> list[str]:
    """Return the kinds of messages that a user with so many charges may not append now."""
    return [kind for kind, full_at in FULL_AT.items() if units and is_beyond(units * UNIT_BYTES, used_bytes, room_bytes, full_at)]


@functools.lru_cache(1024)
def append_in(topic: str) -> tuple[str, str]:
    """Return kind and group of a topic `$g.WORD.log.SHARD.KIND.GROUP`.

    Raises:
        ValueError: it is the topic of no group, so that nothing would ever remove the message.
    """
    words = topic.split(".", 5)
    if len(words) < 6 or words[4] not in FULL_AT or topic != names.log_topic(names.check_group(words[5]), words[4]):
        raise ValueError(f"{topic[:200]} is not the topic of a group's log")
    return words[4], words[5]


class Charge(NamedTuple):
    """Units for a group; 0 only asks what is refused. `is_rounded`: they stand for fewer bytes, of a group that may be gone."""

    group: str
    units: int
    is_rounded: bool = False


@dataclass
class Meter:
    """What one user has appended to one stream through one guard, and is not charged for yet."""

    refused: frozenset[str] = frozenset()
    """The kinds of messages that were refused after the last charge."""
    _rests: dict[str, int] = field(default_factory=dict)
    """Bytes by group."""
    _rest_bytes: int = 0
    _is_known: bool = False
    _has_failed: bool = False
    _ask_at_s: float = -math.inf

    def is_in_doubt(self, kind: str, now_s: float) -> bool:
        """Tell whether `refused` is to be renewed before an append: it was never learned, or a refusal may be outdated."""
        return (not self._is_known or kind in self.refused) and now_s >= self._ask_at_s

    def count(self, group: str, size_bytes: int) -> None:
        """Take note of an append."""
        self._rests[group] = self._rests.get(group, 0) + size_bytes
        self._rest_bytes += size_bytes

    def due(self, group: str, now_s: float) -> Charge | None:
        """Return the next charge after an append to `group`. After a failure, appends pass uncharged for a while."""
        if self._has_failed and now_s < self._ask_at_s:
            return None
        if self._rests.get(group, 0) >= UNIT_BYTES:
            return Charge(group, 1)
        if self._rest_bytes > UNCHARGED_BYTES_MAX:
            return Charge(max(self._rests, key=self._rests.__getitem__), 1, is_rounded=True)
        return None

    def charged(self, charge: Charge, refused: Iterable[str], now_s: float) -> None:
        """Take note that a charge is stored, and of the kinds of messages that are refused now."""
        before = self._rests.pop(charge.group, 0)
        if left := max(0, before - charge.units * UNIT_BYTES):
            self._rests[charge.group] = left
        self._rest_bytes -= before - left
        self.refused, self._is_known, self._has_failed = frozenset(refused), True, False
        self._ask_at_s = now_s + ASK_AGAIN_S

    def failed(self, now_s: float) -> None:
        """Take note that the stream has not answered. The last answer stays, and the charge remains due."""
        self._has_failed, self._ask_at_s = True, now_s + ASK_AGAIN_S
