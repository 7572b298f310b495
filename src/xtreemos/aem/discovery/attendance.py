"""Which nodes have not answered the questions behind one listing. Pure.

Every node answers a query, even one that it does not match, and says how many nodes the VO has. So a complete listing is recognised
without the registry, which is needed only for the names of the missing nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from xtreemos.aem.scheduling.fit import names_text
from xtreemos.aem.status import JobStatus


@dataclass(frozen=True, slots=True)
class Absent:
    """The nodes whose answer is missing. It is false if there are none."""

    names: tuple[str, ...] = ()
    has_unnamed: bool = False
    """Further nodes are missing, whose names are not known."""

    def __bool__(self) -> bool:
        return bool(self.names) or self.has_unnamed

    def line(self, consequence: str) -> str:
        """Return the warning for a listing."""
        who = names_text(self.names) + " and other nodes" * self.has_unnamed if self.names else "some nodes"
        return f"no answer from {who}; {consequence}"

    def qualify(self, verdict: str) -> str:
        """Return a negative verdict, preceded by the missing nodes if there are any."""
        return self.line(verdict) if self else verdict


@dataclass(slots=True)
class Attendance:
    """Collects who has answered. One listing may need several queries and calls."""

    heard: set[str] = field(default_factory=set)
    """The nodes that have answered some query under their name."""
    node_count: int = 0
    """How many nodes there are, by the answers to the last query that went to all."""
    has_sites: bool = False
    """Whether these answers say that the VO has further sites."""
    has_personal: bool = False
    """Whether they say that it has personal nodes."""
    late: Absent = field(default_factory=Absent)
    """The missing nodes that could match and are not known to be down. While there are some, no negative verdict is certain."""
    hears_all: bool = False
    """Whether the queries listen for their whole time, so that no forged answer can end them early."""
    least_count: int = 0
    """How many nodes there are by the registry. A query that has fewer answers listens for its usual time, whatever they state."""
    lists_caller: bool = False
    """Whether a job that lists its descendants wants to find itself among them."""
    hidden: list[JobStatus] = field(default_factory=list)
    """The user's jobs that the calling job or session may not see. They must never be shown."""
    _has_gap: bool = False
    _short: list[Sequence[str | None]] = field(default_factory=list)
    """The answers to each query that not all nodes have answered."""
    _failed: set[str] = field(default_factory=set)

    def expect(self, node_count: int) -> None:
        """Set `least_count`."""
        self.least_count = node_count

    def listen_in_full(self) -> None:
        """Set `hears_all`."""
        self.hears_all = True

    def note_hidden(self, hidden: list[JobStatus]) -> None:
        """Set `hidden`."""
        self.hidden = hidden

    def note_query(self, answers: Sequence[str | None], node_count: int) -> None:
        """Note who has answered a query. None stands for a node of an earlier version that does not match: it gives no name."""
        named = {name for name in answers if name is not None}
        self.heard |= named
        self.node_count = node_count
        if not answers or len(named) + answers.count(None) < node_count:
            self._short.append(answers)

    def note_asked(self, heard: Collection[str], silent: Collection[str]) -> None:
        """Note the outcome of a query that went only to the nodes that may match."""
        self.heard.update(heard)
        self._failed.update(silent)

    def note_late(self, late: Absent) -> None:
        """Add to `late`."""
        self.late = Absent(tuple(sorted({*self.late.names, *late.names})), self.late.has_unnamed or late.has_unnamed)
        self._failed.update(late.names)

    def note_sites(self, has_sites: bool) -> None:
        """Note what the answers to a query say about sites."""
        self.has_sites = has_sites

    def note_personal(self, has_personal: bool) -> None:
        """Note what the answers to a query say about personal nodes."""
        self.has_personal = has_personal

    def note_elsewhere(self, found: Collection[str], silent: Collection[str]) -> None:
        """Note the outcome at other sites. A named node that is found there was asked in vain at the own site."""
        self.heard.update(found)
        self._failed = self._failed.difference(found) | (set(silent) - self.heard)

    def note_gap(self) -> None:
        """Note that some nodes, whose names are not known, could not be asked."""
        self._has_gap = True

    def settle(self, members: Collection[str]) -> None:
        """Name the nodes that are missing so far. The queries went to one site with these `members`, not to the whole registry."""
        absent = self.absent(members)
        self._short, self._failed, self._has_gap = [], set(absent.names), absent.has_unnamed

    def note_failure(self, node: str) -> None:
        """Note a node that has answered a query, but not the call that followed."""
        self._failed.add(node)

    @property
    def needs_registry(self) -> bool:
        """Whether `absent` looks at the names of the VO's nodes."""
        return bool(self._short)

    def absent(self, registered: Collection[str]) -> Absent:
        """Return the missing nodes. `registered` has the names of all nodes of the VO, or is empty if no core node has told them."""
        names, has_unnamed = set(self._failed), self._has_gap
        for answers in self._short:
            if None in answers or not registered:
                has_unnamed = True
            else:
                names |= set(registered).difference(answers)
        return Absent(tuple(sorted(names)), has_unnamed)
