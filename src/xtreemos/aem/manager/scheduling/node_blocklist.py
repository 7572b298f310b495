"""A blocklist of nodes on which a member's work fails at once while it runs elsewhere. Pure, and learned anew by each manager.

Such a node always has free capacity, so it would take the whole queue and fail it. The manager cannot tell a broken node from a
broken program by the failures alone. It avoids a node only while the same work has a *witness*: another node on which that work
runs or has just run, has not failed at once since, and which suits the waiting job. Work that fails everywhere has no witness, and
so runs and ends.

All evidence is kept by member, and applies only to that member's jobs. After a pause one job, the *probe*, is sent to the node
again. If it lasts, the node is used as before; if it fails at once, the next pause is twice as long.

A parallel job gives no evidence, and is too costly to be a probe. It avoids every node on which any work of its member is known to
fail.
"""

from __future__ import annotations

import functools
import itertools
import math
import re
from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from xtreemos.aem.detached.model import ENDING_SIGNALS
from xtreemos.aem.manager.state.placement import Job, NodeView, token_of
from xtreemos.aem.scheduling.model import Request
from xtreemos.aem.status import is_success
from xtreemos.foundation.jobd.reasons import REASON_MEMORY, REASON_TIME
from xtreemos.names import member_of

QUICK_S: Final = 10.0
"""A job fails at once if it fails within this time."""
STREAK: Final = 5
"""So many such failures in a row make a node suspect."""
PAUSE_S: Final = 30.0
PAUSE_S_MAX: Final = 900.0
"""The first and the longest wait for a probe."""
KEPT_S: Final = 3600.0
"""Failures and successes are forgotten after this time."""
REVIEW_S: Final = 5.0
WORKS_MAX: Final = 4096
WITNESSES_MAX: Final = 16
"""Of one work, so many nodes are remembered on which it has ended well, and as many on which it runs."""
_USERS_SIGNALS: Final = ENDING_SIGNALS - {6}  # SIGABRT comes from the program
_INTERPRETER: Final = re.compile(r"(python|pypy)[0-9.]*|(ba|da|z|k)?sh|Rscript|julia|perl|ruby|node|java|env|sbatch|srun|qsub")

_Key = tuple[str, str]
"""A member and a program."""


@dataclass(slots=True)
class _Streak:
    """The latest jobs of one work on one node have failed at once."""

    began_s: float
    last_s: float
    count: int = 0
    pause_s: float = PAUSE_S


@dataclass(slots=True)
class _Work:
    streaks: dict[str, _Streak] = field(default_factory=dict)
    succeeded: dict[str, float] = field(default_factory=dict)
    """By node, when it last ended well there; the latest last."""
    witnesses: list[str] = field(default_factory=list)
    """As of the last review."""


@functools.lru_cache(maxsize=1024)
def _program(command: str) -> str:
    """Return the program of a command line, and the script of an interpreter. The jobs of a sweep differ only in their arguments."""
    first, *rest = command.split() or [""]
    if not _INTERPRETER.fullmatch(first.rpartition("/")[2]):
        return first
    return " ".join([first, *[word for word in rest if not word.startswith("-")][:1]])


def _key(job: Job) -> _Key:
    return job.row.user, _program(job.row.command or job.row.name)


def _is_users_doing(job: Job, record: Mapping[str, Any]) -> bool:
    return job.row.cancelled or record.get("signal") in _USERS_SIGNALS or record.get("reason") in (REASON_TIME, REASON_MEMORY)


def _could_run(job: Job, node: NodeView | None, request: Request) -> bool:
    if node is None or job.is_refused_for_good(node.name) or (node.name in job.refused_by and node.name not in job.avoided):
        return False
    refusal = node.verdict(request, token_of(request)).refusal
    return refusal is None or refusal.is_busy


class NodeBlocklist:
    """The nodes that each member's jobs avoid, derived from the recent ends of the detached jobs of one VO.

    The ends of parallel jobs are left out, because they do not name the node at fault.
    """

    def __init__(self) -> None:
        self._works: OrderedDict[_Key, _Work] = OrderedDict()  # the one with the latest end comes last
        self._suspects: dict[_Key, _Work] = {}  # those with a streak of STREAK
        self._members = Counter[str]()
        self._reported: dict[str, set[str]] = {}  # by member, the nodes that count in `_members`
        self._review_s = -math.inf

    def ended(self, job: Job, record: Mapping[str, Any], now_s: float) -> None:
        """Learn from the exit record of an attempt that is still placed."""
        node = job.row.node
        if job.parts is not None or "moved" in record or member_of(node):
            return
        began, ended = record.get("started_at"), record.get("ended_at")
        took_s = ended - began if isinstance(began, float) and isinstance(ended, float) else now_s - job.placed_s
        work, has_succeeded = self._work(key := _key(job)), is_success(dict(record))
        if has_succeeded:
            work.succeeded.pop(node, None)
            work.succeeded[node] = now_s
            if len(work.succeeded) > WITNESSES_MAX:
                del work.succeeded[next(iter(work.succeeded))]
        if has_succeeded or took_s > QUICK_S:
            if node in work.streaks and job.placed_s >= work.streaks[node].began_s:  # an older job says nothing of the node today
                del work.streaks[node]
        elif not _is_users_doing(job, record):
            self._note_failure(key, job, now_s)

    def _work(self, key: _Key) -> _Work:
        if (work := self._works.get(key)) is None:
            work = self._works[key] = self._suspects.get(key) or _Work()
            if len(self._works) > WORKS_MAX:
                self._works.popitem(last=False)
        self._works.move_to_end(key)
        return work

    def _note_failure(self, key: _Key, job: Job, now_s: float) -> None:
        work = self._works[key]
        streak = work.streaks.get(job.row.node)
        if streak is None or now_s - streak.last_s > KEPT_S:
            streak = work.streaks[job.row.node] = _Streak(job.placed_s, now_s)
        if streak.count >= STREAK and job.placed_s >= streak.last_s + streak.pause_s:  # it was a probe
            streak.pause_s = min(2 * streak.pause_s, PAUSE_S_MAX)
        streak.count, streak.last_s = streak.count + 1, now_s
        if streak.count == STREAK:
            self._suspects[key], self._review_s = work, -math.inf

    def review(self, nodes: Iterable[NodeView], now_s: float) -> None:
        """Find the witnesses, and clear the nodes on which a job has lasted. This looks at all jobs, so it is done only now and then."""
        if now_s < self._review_s or not (self._suspects or self._members):
            return
        self._review_s, self._reported = now_s + REVIEW_S, {}
        users = {user for user, _name in self._suspects}
        placed: dict[_Key, list[Job]] = {key: [] for key in self._suspects}
        for job in (job for node in nodes if not node.member for job in node.jobs.values() if job.row.user in users):
            if job.parts is None and _key(job) in placed:
                placed[_key(job)].append(job)
        for key, jobs in placed.items():
            work = self._suspects[key]
            is_proven = _update(work, jobs, now_s)
            suspect = [node for node, streak in work.streaks.items() if streak.count >= STREAK]
            if is_proven and suspect:
                self._reported.setdefault(key[0], set()).update(suspect)
            if not suspect:
                del self._suspects[key]
        self._members = Counter(node for names in self._reported.values() for node in names)

    def forget_node(self, name: str) -> None:
        """Forget the failures on a removed node."""
        for work in (*self._works.values(), *self._suspects.values()):
            work.streaks.pop(name, None)
        self._review_s = -math.inf

    def members_on(self, node: str) -> int:
        """Return how many members' work fails at once on a node, although it has lasted or succeeded elsewhere."""
        return self._members.get(node, 0)

    def steer(self, job: Job, nodes: Mapping[str, NodeView], now_s: float) -> None:
        """Let a job that is about to be placed avoid the nodes on which its work fails. `nodes` are the live ones."""
        if self._suspects or job.avoided:
            job.avoid(self._to_avoid(job, nodes, now_s) if job.parts is None else self._to_avoid_with_parts(job, nodes))

    def _to_avoid_with_parts(self, job: Job, nodes: Mapping[str, NodeView]) -> dict[str, str]:
        if job.is_foreground or not (names := self._reported.get(job.user)):
            return {}
        part = job.part
        others = (node for name, node in nodes.items() if name not in names and _could_run(job, node, part))
        if next(itertools.islice(others, job.width - 1, None), None) is None:  # the job needs the failing nodes
            return {}
        return dict.fromkeys(names, f"it is avoided, because other jobs of {job.user} fail there at once")

    def _to_avoid(self, job: Job, nodes: Mapping[str, NodeView], now_s: float) -> dict[str, str]:
        if job.is_foreground or (work := self._suspects.get(key := _key(job))) is None:
            return {}
        if not any(name not in work.streaks and _could_run(job, nodes.get(name), job.request) for name in work.witnesses):
            return {}

        def is_probe_due(name: str, streak: _Streak) -> bool:
            probes = (one for one in nodes[name].jobs.values() if one.placed_s >= streak.last_s and _key(one) == key)
            return now_s >= streak.last_s + streak.pause_s and not any(probes)

        return {
            name: f"it is avoided, because the last {streak.count} such jobs failed there at once, while others run elsewhere"
            for name, streak in work.streaks.items()
            if streak.count >= STREAK and name in nodes and not is_probe_due(name, streak)
        }


def _update(work: _Work, placed: list[Job], now_s: float) -> bool:
    """Bring a work's streaks and witnesses up to date. Tell whether it has lasted or succeeded on a witness."""
    lasting = [job for job in placed if job.started_at is not None and now_s - job.placed_s > QUICK_S]
    for job in lasting:
        if (streak := work.streaks.get(job.row.node)) is not None and job.placed_s >= streak.began_s:
            del work.streaks[job.row.node]
    work.streaks = {node: streak for node, streak in work.streaks.items() if now_s - streak.last_s <= KEPT_S}
    succeeded = [node for node, at_s in work.succeeded.items() if now_s - at_s <= KEPT_S and node not in work.streaks]
    running = dict.fromkeys(job.row.node for job in placed if job.row.node not in work.streaks)
    work.witnesses = [*succeeded, *list(running)[:WITNESSES_MAX]]
    return bool(succeeded) or any(job.row.node in running for job in lasting)
