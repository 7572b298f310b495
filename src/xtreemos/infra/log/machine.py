"""What everybody who follows a group's log works out from it: the group's state, and what each client was answered. Pure; standard library alone.

A client that hears no answer asks again, so a log may have a wish several times. It is carried out where it stands first; later ones get the same answer
again. For that the table of clients is part of the state, and of its snapshots. It forgets whom it has not heard of for longest, by the order of the log and
never by a clock. An unknown client that began before somebody was forgotten may be that one: its wish is refused, and certainly not done twice.

All members of a group must come to the same state from the same records. So each goes on from its own snapshot as if it had just read it: what a snapshot does
not keep (two names for one list, the order in a set) makes no difference between who took it and who read it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol, cast, runtime_checkable

from xtreemos.infra.log import wire
from xtreemos.infra.log.wire import Record

CLIENTS_MAX = 2000
"""Clients that are remembered."""
AHEAD_MAX = 1000
"""Wishes of one client whose answers it has not heard."""
RECORD_WEIGHT = 64
"""Bytes that a record costs beside its own, for a snapshot to be due."""
SNAPSHOT_WEIGHT = 1 << 20
"""After so many bytes of records a snapshot is due, or after twice the last one's size."""

Answer = tuple[bool, Any]
"""Whether it went well, and the result or what went wrong."""
FORGOTTEN: Answer = (False, "forgotten")
AHEAD: Answer = (False, "ahead")
"""Too many answers wait for this client; it can ask again later."""
LATER: Answer = (False, "later")
"""Stands in the table for an answer that a later record brings."""
Answered = tuple[str, int, Answer]
"""Client, the number of its wish, and the answer."""


class State(Protocol):
    """What a group is about. The same wishes in the same order must lead to the same state and answers, in every process."""

    def carry_out(self, body: Any, seq: int) -> Answer:
        """Do what a record says; `seq` is its message's place in the log. Never raises for what others may have written."""
        ...

    def dump(self) -> Any:
        """Return all of it as a plain value."""
        ...

    def load(self, kept: Any) -> None:
        """Become what `dump` returned."""
        ...


@runtime_checkable
class Deferring(Protocol):
    """As State, for a group in which one record may answer the wishes of earlier ones."""

    def take(self, record: Record, seq: int) -> list[Answered]:
        """Do what a record says; return who is answered by it."""
        ...

    def dump(self) -> Any:
        """Return all of it as a plain value."""
        ...

    def load(self, kept: Any) -> None:
        """Become what `dump` returned."""
        ...


class Done(NamedTuple):
    """A wish and its answer. `again`: it had been carried out before."""

    client: str
    number: int
    answer: Answer
    again: bool


class _Client:
    __slots__ = ("answers", "settled")

    def __init__(self, settled: int, answers: dict[int, Answer]) -> None:
        self.settled = settled
        self.answers = answers


class Ledger:
    """One copy of a group. `seq`: the last message that it has applied."""

    def __init__(self, state: State | Deferring, seq: int = 0) -> None:
        self.state = state
        self._take = state.take if isinstance(state, Deferring) else self._answer_at_once
        self.seq = seq
        self._clients: dict[str, _Client] = {}
        """Whom the log named last comes last."""
        self._forgotten = 0
        """Who is not in the table and began up to here may have been forgotten."""
        self._weight = 0
        self._size = 0

    def apply(self, seq: int, data: bytes) -> list[Done]:
        """Apply the next message; return what its wishes were answered. Raises NewerLog."""
        records = wire.load_records(data)
        self.seq = seq
        self._weight += len(data) + RECORD_WEIGHT * len(records)
        return [done for record in records for done in self._apply_one(seq, record)]

    def _apply_one(self, seq: int, record: Record) -> Iterator[Done]:
        client = self._clients.pop(record.client, None)
        if client is None:
            if began(record.client) <= self._forgotten and self._forgotten:
                yield Done(record.client, record.number, FORGOTTEN, again=False)
                return
            client = _Client(0, {})
            if len(self._clients) >= CLIENTS_MAX:
                eldest = next(iter(self._clients))
                del self._clients[eldest]
                self._forgotten = max(self._forgotten, began(eldest))
        self._clients[record.client] = client
        if record.settled > client.settled:
            client.settled = record.settled
            client.answers = {number: answer for number, answer in client.answers.items() if number > record.settled}
        if record.body is None or record.number <= client.settled:
            return
        answer = client.answers.get(record.number)
        if answer is not None:
            if answer != LATER:
                yield Done(record.client, record.number, answer, again=True)
        elif len(client.answers) >= AHEAD_MAX:
            yield Done(record.client, record.number, AHEAD, again=False)
        else:
            client.answers[record.number] = LATER
            for name, number, given in self._take(record, seq):
                if name in self._clients and number in self._clients[name].answers:  # else it waits no more
                    self._clients[name].answers[number] = given
                yield Done(name, number, given, again=False)

    def _answer_at_once(self, record: Record, seq: int) -> list[Answered]:
        return [(record.client, record.number, cast("State", self.state).carry_out(record.body, seq))]

    @property
    def is_due(self) -> bool:
        """Whether everybody is to `cut` here, before the next message. It depends on the log alone."""
        return self._weight >= max(SNAPSHOT_WEIGHT, 2 * self._size)

    def cut(self) -> bytes:
        """Return a snapshot, and go on from it."""
        clients = [(name, one.settled, one.answers) for name, one in self._clients.items()]
        snapshot = wire.dump((wire.FORMAT, self.seq, self._forgotten, clients, self.state.dump()))
        self.load(snapshot)
        return snapshot

    def load(self, snapshot: bytes) -> None:
        """Become what a snapshot says; raises NewerLog."""
        version, *rest = wire.load(snapshot)
        if version > wire.FORMAT:
            raise wire.NewerLog("the group's snapshot was written by a newer version of XtreemOS than this one; update this machine")
        self.seq, self._forgotten, clients, state = rest
        self._clients = {name: _Client(settled, answers) for name, settled, answers in clients}
        self.state.load(state)
        self._weight, self._size = 0, len(snapshot)


def began(client: str) -> int:
    """Return up to where the log was when a client began, which its name begins with; 0 for a name that is none."""
    head = client.partition(".")[0]
    return int(head) if head.isascii() and head.isdigit() and len(head) < 20 else 0


class Wishes:
    """What one client has asked for: numbers, and what it has heard of."""

    def __init__(self, client: str) -> None:
        self.client = client
        self._last = 0
        self._open: dict[int, Any] = {}

    def __len__(self) -> int:
        return len(self._open)

    @property
    def settled(self) -> int:
        """Up to which number all answers were heard."""
        return next(iter(self._open), self._last + 1) - 1

    def add(self, body: Any) -> int:
        """Note a new wish; return its number."""
        self._last += 1
        self._open[self._last] = body
        return self._last

    def record(self, number: int) -> Record:
        """Return what is to be appended for a wish, the first time or again."""
        return Record(self.client, number, self.settled, self._open[number])

    def hear(self, number: int) -> bool:
        """Note that an answer came; False if it was heard before."""
        return self._open.pop(number, self) is not self

    def farewell(self) -> Record:
        """Return what the client appends as its last record."""
        return Record(self.client, self._last + 1, self.settled, None)
