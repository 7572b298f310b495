"""Which nodes have not answered the questions behind one listing. Pure.

Every node answers a query, even one that it does not match, and says how many nodes the VO has. So a complete listing is recognised
without the registry, which is needed only for the names of the missing nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from xtreemos.aem.scheduling.fit import names_text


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


@dataclass(slots=True)
class Attendance:
    """Collects who has answered. One listing may need several queries and calls."""

    heard: set[str] = field(default_factory=set)
    """The nodes that have answered some query under their name."""
    _short: list[Sequence[str | None]] = field(default_factory=list)
    """The answers to each query that not all nodes have answered."""
    _failed: set[str] = field(default_factory=set)

    def note_query(self, answers: Sequence[str | None], node_count: int) -> None:
        """Note who has answered a query. None stands for a node of an earlier version that does not match: it gives no name."""
        named = {name for name in answers if name is not None}
        self.heard |= named
        if not answers or len(named) + answers.count(None) < node_count:
            self._short.append(answers)

    def note_failure(self, node: str) -> None:
        """Note a node that has answered a query, but not the call that followed."""
        self._failed.add(node)

    @property
    def needs_registry(self) -> bool:
        """Whether `absent` looks at the names of the VO's nodes."""
        return bool(self._short)

    def absent(self, registered: Collection[str]) -> Absent:
        """Return the missing nodes. `registered` has the names of all nodes of the VO, or is empty if no core node has told them."""
        names, has_unnamed = set(self._failed), False
        for answers in self._short:
            if None in answers or not registered:
                has_unnamed = True
            else:
                names |= set(registered).difference(answers)
        return Absent(tuple(sorted(names)), has_unnamed)
