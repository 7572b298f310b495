"""How long to go on looking for a node that takes a program, and what to tell its user meanwhile. Pure: no clock, no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from xtreemos.aem import released_texts
from xtreemos.aem.manager.model import NOT_EXECUTED
from xtreemos.aem.scheduling.fit import explain
from xtreemos.errors import RemoteError, TryLater, XosError

FULL = frozenset({"node-full"})
AWAY = frozenset({"unreachable", "no-connection", "nodes-silent", "try-later", "jobd-restarted"})
NO_FOLDER = frozenset({"folder-missing", *NOT_EXECUTED})
SAY_AFTER_S = 1.0

Refusals = list[tuple[str, XosError]]


def about(node: str, error: XosError) -> str:
    """Return a node's refusal without its name, so that equal reasons of several nodes are shown once."""
    subject = f"node {node} "
    return f"it {error.message.removeprefix(subject)}" if error.message.startswith(subject) else error.message


def _is_reserved(error: XosError) -> bool:
    wire = error.wire if isinstance(error, RemoteError) else error.to_wire()
    return bool(wire.get("reserved", released_texts.says_reserved(error.message)))


class Patience:
    """One search: full nodes are waited for without end, nodes that were there and are away for `away_s`, the others not at all.
    If those that are known lack the program or its folder, all are asked once more: some may not have answered in time.
    """

    def __init__(self, now_s: float, away_s: float, lost: Iterable[str] = ()) -> None:
        """`lost`: nodes that matched and had the program before."""
        self._lost = frozenset(lost)
        self.refusals: Refusals = [
            (node, TryLater(f"node {node} does not answer", "see `xos nodes`")) for node in sorted(self._lost)
        ]
        self._begun_s = now_s
        self._away_s = away_s
        self._away_since_s = now_s if self.refusals else None
        self._said = False
        self._news = ""
        self._asked_for_folder = False
        self.only_lost_ones = False
        """Whether nobody matches but the nodes that had the program before."""

    def look(self, nodes: Collection[str]) -> str | None:
        """Take the names of all that match now. Return what the user should read at once: that the program depends on a node that is gone."""
        self.only_lost_ones = bool(self._lost) and self._lost.issuperset(nodes)
        if not self.only_lost_ones or self._said:
            return None
        self._said = True
        return f"xos: no other node can take it; waiting up to {self._away_s:g} s for {', '.join(sorted(self._lost))} (Ctrl-C gives up)"

    @property
    def some_were_there(self) -> bool:
        """Whether nodes that match have been seen, so that no answer at all means that they are away."""
        return self._away_since_s is not None

    def lasts(self, refusals: Refusals, now_s: float) -> bool:
        """Tell whether to look again after these refusals ([]: no node answered)."""
        codes = {error.code for _node, error in refusals}
        if codes & FULL:
            self.refusals, self._away_since_s = refusals, None
            return True
        if codes & AWAY or (self.some_were_there and not refusals):
            self.refusals = refusals or self.refusals
            self._away_since_s = now_s if self._away_since_s is None else self._away_since_s
            return now_s - self._away_since_s <= self._away_s
        self.refusals = refusals
        if not codes or not codes <= NO_FOLDER or self._asked_for_folder:
            return False
        self._asked_for_folder = True
        return True

    def line(self, now_s: float, turn: str = "", news: str = "") -> str | None:
        """Return what the user should read now: once, and not for a short wait. `turn`: see `queueing.Place.why`.

        `news` of a Slurm cluster is told whenever it changes.
        """
        if news and news != self._news and now_s - self._begun_s > SAY_AFTER_S:
            self._said, self._news = True, news
            return f"xos: {news}; waiting (Ctrl-C gives up)"
        codes = {error.code for _node, error in self.refusals}
        if self._said or now_s - self._begun_s <= SAY_AFTER_S or (codes and codes <= NO_FOLDER):
            return None
        self._said = True
        if not self.some_were_there and (held := [error.message for _node, error in self.refusals if _is_reserved(error)]):
            return f"xos: {held[0]}; waiting (Ctrl-C gives up)"
        if not self.some_were_there:
            full = sum(error.code in FULL for _node, error in self.refusals)
            reasons = explain((node, about(node, error)) for node, error in self.refusals)
            return f"xos: all {full} matching nodes are full ({reasons}){turn}; waiting (Ctrl-C gives up)"
        nodes = ", ".join(node for node, error in self.refusals if error.code in AWAY)
        return f"xos: no contact with {nodes}; waiting (Ctrl-C gives up)"
