"""Each user's share of a stream: of its bytes, and of its consumers. Pure.

A user may take what is free, but the last quarter is kept for users who have little. So a lone user has most of a stream, and one who
takes all that they can get does not stop the groups of others.

Programs append past the core nodes, and a stream does not note who has appended. So the door counts what each user appends (`Meter`), and
has each UNIT_BYTES charged by a core node. A charge is an empty message in the same stream, which is thrown away with the records of its group.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass, field
from typing import Final

from xtreemos.infra.log import names

UNIT_BYTES: Final = 1 << 20
UNITS_MAX: Final = 16
"""In one question."""
UNCHARGED_UNITS_MAX: Final = 2
"""With so many waiting for their charge, the door reads no more of the program."""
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
def append_in(topic: str) -> tuple[int, str, str] | None:
    """Return shard, kind and group of a topic `$g.WORD.log.SHARD.KIND.GROUP`; None for one that does not begin so.

    Raises:
        ValueError: a stream would store it, but for no group, so that nothing would ever remove it.
    """
    words = topic.split(".", 5)
    if words[2:3] != ["log"]:
        return None
    if len(words) < 6 or words[4] not in FULL_AT or topic != names.log_topic(names.check_group(words[5]), words[4]):
        raise ValueError(f"{topic[:200]} is not the topic of a group's log")
    return int(words[3]), words[4], words[5]


@dataclass
class Meter:
    """What the programs of one user have appended to one stream through one door."""

    due: dict[str, int] = field(default_factory=dict)
    """Units that wait for their charge, by group. A unit belongs to the group whose append completed it."""
    refused: frozenset[str] = frozenset()
    """The kinds of messages that the core nodes refused when they were asked last."""
    _rest_bytes: int = 0
    _asked_s: float = 0.0

    def count(self, kind: str, group: str, size_bytes: int, now_s: float) -> bool:
        """Take note of an append, and tell whether it may pass. After a refusal the core nodes are due to be asked again."""
        if kind in self.refused:
            if now_s >= self._asked_s + ASK_AGAIN_S:
                self.due.setdefault(group, 0)
            return False
        units, self._rest_bytes = divmod(self._rest_bytes + size_bytes, UNIT_BYTES)
        if units:
            self.due[group] = self.due.get(group, 0) + units
        return True

    @property
    def is_behind(self) -> bool:
        """Whether the user's programs have to wait for the charges."""
        return sum(self.due.values()) >= UNCHARGED_UNITS_MAX

    def next_charge(self) -> tuple[str, int]:
        """Return a group that is due, and its units."""
        group, units = next(iter(self.due.items()))
        return group, min(units, UNITS_MAX)

    def charged(self, group: str, units: int, refused: frozenset[str] | None, now_s: float) -> None:
        """Take the answer to `next_charge`. None: no core node has answered, and the last answer stays."""
        if (left := self.due.pop(group) - units) > 0:
            self.due[group] = left
        self.refused, self._asked_s = self.refused if refused is None else refused, now_s
