"""Compares what the servers report of their replicas. Replicas that end at the same sequence hold the same number of messages. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

LASTING_S: Final = 10.0
LASTING_LOOKS: Final = 3


class Replica(NamedTuple):
    """One server's replica of a stream. No stream has a `max_age`, by which each server would expire messages on its own."""

    last_seq: int
    messages: int
    leads: bool = False


class StreamId(NamedTuple):
    """A stream among those of all accounts."""

    account: str
    name: str


Replicas = Mapping[StreamId, Mapping[str, Replica]]
"""By stream, and then by server."""


def surplus(own: Replica, other: Replica) -> int | None:
    """Return how many more messages the other replica has; None if the two cannot be compared now."""
    return other.messages - own.messages if own.last_seq == other.last_seq else None


def fuller_than_leader(replicas: Mapping[str, Replica]) -> str | None:
    """Return the server with the fullest replica of a stream, if that has messages which the leader lacks."""
    leader = next((one for one in replicas.values() if one.leads), None)
    fuller = [(one.messages, server) for server, one in replicas.items() if leader and (surplus(leader, one) or 0) > 0]
    return max(fuller)[1] if fuller else None


def can_do_without(others: Collection[str], looks: Sequence[Replicas]) -> bool:
    """Tell, by reports in a row, whether two other servers have every stream up to date, and were seen to agree on each."""
    return bool(looks[-1]) and all(_agree(others, [look.get(stream, {}) for look in looks]) for stream in looks[-1])


def _agree(others: Collection[str], rows: Sequence[Mapping[str, Replica]]) -> bool:
    """The latest report in which a stream's replicas end at the same sequence decides. Those of a busy stream often do not."""
    newest = max((one.last_seq for one in rows[0].values()), default=0)
    for row in reversed(rows[1:]):
        found = [one for server, one in row.items() if server in others]
        if len(found) < 2 or any(one.last_seq < newest for one in found):
            return False
        if None not in (more := [surplus(found[0], one) for one in found]):
            return not any(more)
    return False


class _Suspicion(NamedTuple):
    since_s: float
    looks: int
    messages: int
    is_short: bool


class Comparison:
    """The differences between one server's replicas and the others'. A deletion reaches the replicas at different times, so only a lasting one counts."""

    def __init__(self) -> None:
        self._suspicions: dict[StreamId, _Suspicion] = {}
        self.short: list[StreamId] = []
        """This server lacks messages on which two others agree."""
        self.different: list[StreamId] = []
        """The replicas differ in any way, `short` included."""

    @property
    def is_suspicious(self) -> bool:
        return bool(self._suspicions)

    def note(self, own: str, replicas: Replicas, now_s: float) -> None:
        """Take a report of all servers that answer."""
        found = {stream: self._next(stream, own, row, now_s) for stream, row in replicas.items() if own in row}
        self._suspicions = {stream: one for stream, one in found.items() if one}
        lasting = {
            stream: one
            for stream, one in self._suspicions.items()
            if one.looks >= LASTING_LOOKS and now_s - one.since_s >= LASTING_S
        }
        self.different = sorted(lasting)
        self.short = sorted(stream for stream, one in lasting.items() if one.is_short)

    def _next(self, stream: StreamId, own: str, row: Mapping[str, Replica], now_s: float) -> _Suspicion | None:
        known = self._suspicions.get(stream)
        more = [surplus(row[own], one) for server, one in row.items() if server != own]
        if not more or None in more:
            return known
        if not any(more):
            return None
        messages, is_short = (
            max(one.messages for one in row.values()),
            len(more) >= 2 and len(set(more)) == 1 and (more[0] or 0) > 0,
        )
        if known is None or known.is_short != is_short or messages < known.messages:  # messages are being deleted
            return _Suspicion(now_s, 1, messages, is_short)
        return _Suspicion(known.since_s, known.looks + 1, messages, is_short)
