"""Puts the scheduler's verdicts into words, for `xos why`, `xos run --why`, `xos ps --why` and `far --why`. Pure.

This module decides nothing: it reports what `rank` has returned.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from xtreemos.aem.scheduling.fit import names_text
from xtreemos.aem.scheduling.model import Scorer
from xtreemos.aem.scheduling.rank import Verdict, by_name, deciding_scorer
from xtreemos.foundation.clocks import moment
from xtreemos.foundation.terminal_text import safe_line

GROUPS_SHOWN: Final = 8
PROBLEMS_SHOWN: Final = 3
LABEL_WIDTH: Final = 8
AVOIDED: Final = "no_recent_failure"
"""Stands for a scorer if a better node was put last because it has failed lately."""


@dataclass(frozen=True, slots=True)
class Need:
    """One demand of a job, as the option that would state it."""

    option: str
    value: str | None
    """None if the job has no such limit."""
    source: str
    """option, catalogue, learned, files, shell, parent, standing-on, document, workflow, submission or default."""
    said_by: str
    """The source in words."""
    is_limit: bool = True
    """False for an expected need, which is only booked, and for the place of the job's data."""


@dataclass(frozen=True, slots=True)
class Group:
    """The nodes that do not run a job for one and the same reason."""

    kind: str
    """fits, refused, silent, or the name of an `Obstacle` in lower case."""
    reason: str
    nodes: tuple[str, ...]
    who: tuple[str, ...] = ()
    """Those who refuse the job, as far as that is known: user, vo, owner, budget or reservation."""
    remedy: str = ""
    """What would help."""


@dataclass(frozen=True, slots=True)
class Refused:
    """A node's answer that it would refuse a job; the fields are those of `Group`."""

    reason: str
    who: tuple[str, ...] = ()
    remedy: str = ""


@dataclass(frozen=True, slots=True)
class Ahead:
    """The VO's detached jobs that run, and those that wait before some job, each with the cores that they book."""

    running_jobs: int
    running_cpus: float
    waiting_jobs: int
    waiting_cpus: float

    def text(self) -> str:
        """Return both in one line."""
        rows = (self.running_jobs, "running", self.running_cpus), (self.waiting_jobs, "waiting", self.waiting_cpus)
        return "; ".join(
            f"{count} {state} job{'s' * (count != 1)}" + (f" with {cpus:g} core{'s' * (cpus != 1)}" if cpus else "")
            for count, state, cpus in rows
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation:
    """Where a job runs or would run, or why it waits. The fields are those of `--why --json`."""

    job: str | None = None
    """None, like `state`, for a job that has only been described."""
    state: str | None = None
    frozen: bool = False
    """Whether the job is stopped because its node is not lent now."""
    remark: str = ""
    """The note of `xos ps` on a job that has a node, such as why the job is frozen or away."""
    needs: Sequence[Need] = ()
    problems: Sequence[str] = ()
    """The bad lines of catalogues, and other sources of expected needs that cannot be read."""
    nodes: Sequence[str] = ()
    """The nodes that have won: one, several for a parallel job, or none."""
    scorer: str | None = None
    """The scorer that has put them before the best other node that fits; None if there is no such node, or if it is not known."""
    reason: str = ""
    others: Sequence[Group] = ()
    unasked: Sequence[str] = ()
    """The nodes that fit, but have not said whether rules or budgets refuse the job."""
    expected_start_at: float | None = None
    """See `JobStatus`."""
    ahead: Ahead | None = None
    """Only of a detached job in the queue."""

    def text(self) -> str:
        """Return the explanation as the commands print it."""
        wishes = [f"{need.option} {need.value or 'none'}" for need in self.needs]
        width = min(max(map(len, wishes), default=0), 40)
        state = ("frozen" if self.frozen else self.state or "?") + (f": {self.remark}" if self.remark else "")
        more = len(self.problems) - PROBLEMS_SHOWN
        start = "unknown" if self.expected_start_at is None else f"expected by {moment(self.expected_start_at)}"
        sections = {
            "job": [f"{self.job}, {state}"] if self.job else [],
            "needs": [f"{wish:<{width}}  ({need.said_by})" for wish, need in zip(wishes, self.needs, strict=True)],
            "ignored": [*self.problems[:PROBLEMS_SHOWN], *[f"and {more} more; see `xos needs`"] * (more > 0)],
            "node": [(", ".join(self.nodes) or "none") + (f": {self.reason}" if self.reason else "")],
            "start": [start] if self.state == "queued" else [],
            "ahead": [self.ahead.text()] if self.ahead else [],
            "others" if self.nodes else "why not": _group_lines(self.others),
            "unknown": [f"whether rules refuse the job on {names_text(self.unasked)}"] if self.unasked else [],
        }
        return "".join(
            f"{'' if at else label:<{LABEL_WIDTH}} {safe_line(line)}\n"
            for label, lines in sections.items()
            for at, line in enumerate(lines)
        )


def _group_lines(groups: Sequence[Group]) -> list[str]:
    rows = [(group.nodes, group.reason, group.remedy) for group in groups[:GROUPS_SHOWN]]
    if rest := tuple(node for group in groups[GROUPS_SHOWN:] for node in group.nodes):
        rows.append((rest, "other reasons, which --json lists", ""))
    lines = []
    for nodes, reason, remedy in rows:
        lines.append(f"{len(nodes)} {'node' if len(nodes) == 1 else 'nodes'} ({names_text(nodes)}): {reason}")
        lines += [f"  would help: {remedy}"] if remedy else []
    return lines


def why_won(
    verdicts: Sequence[Verdict], winners: Collection[str], scorers: Sequence[Scorer], refused: Collection[str] = ()
) -> tuple[str | None, str]:
    """Return the scorer that has put the last of the winners before the best other node that fits, and the same in words.

    `verdicts` are the result of `rank` with these `scorers`. The nodes in `refused` were sent the job and did not take it.
    """
    won = [one for one in verdicts if one.node in winners]
    rival = next((one for one in verdicts if one.refusal is None and one.node not in winners and one.node not in refused), None)
    if rival is None or not won:
        return None, "no other node fits and has room"
    scorer = deciding_scorer(won[-1], rival, scorers)
    if scorer is None:
        return AVOIDED, f"{rival.node} has failed lately"
    return scorer, ahead_of(rival.node, scorer)


def ahead_of(rival: str, scorer: str) -> str:
    """Say that a scorer has put a node before another; "" stands for a tie."""
    if scorer in ("", by_name.__name__):
        return f"as good as {rival}" + ", and first by name" * bool(scorer)
    return f"{scorer.replace('_', ' ')}, ahead of {rival}"


def group_others(
    verdicts: Sequence[Verdict],
    winners: Collection[str],
    refused: Mapping[str, str | Refused],
    silent: Collection[str] = (),
    *,
    waits: bool = False,
) -> list[Group]:
    """Group the nodes that have not won by their reason, in the order of `verdicts`. A node's own refusal replaces its verdict.

    `waits`: the job is queued. Nodes do not know what room the manager keeps, and a parallel job needs several of them at once.
    """
    unused = "it has free capacity, but the job waits for the reason above" if waits else "it fits and has room now"
    reasons: dict[str, tuple[str, str | Refused]] = {}
    for one in verdicts:
        if one.refusal is not None:
            reasons[one.node] = one.refusal.obstacle.name.lower(), f"it {one.refusal.reason}"
        else:
            reasons[one.node] = "fits", "it fits, but ranks lower" if winners else unused
    reasons |= {node: ("refused", reason) for node, reason in refused.items()}
    reasons |= dict.fromkeys(silent, ("silent", "it does not answer"))
    groups: dict[tuple[str, str | Refused], list[str]] = {}
    for node, key in reasons.items():
        if node not in winners:
            groups.setdefault(key, []).append(node)
    said = [(kind, Refused(why) if isinstance(why, str) else why, nodes) for (kind, why), nodes in groups.items()]
    return [Group(kind, why.reason, tuple(sorted(nodes)), why.who, why.remedy) for kind, why, nodes in said]


def why_none(verdicts: Sequence[Verdict]) -> str:
    """Say what would become of a foreground job that no node fits."""
    if any(one.refusal is not None and one.refusal.is_busy for one in verdicts):
        return "the job would wait until a node has room"
    if any(one.refusal is not None and not one.refusal.is_permanent for one in verdicts):
        return "no node that matches takes jobs now"
    return "no node that is up can take the job"
