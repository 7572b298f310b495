"""The order in which waiting jobs are placed. Pure.

Jobs of one user with the same request wait in one line. The user with the least priority key goes next (`fairshare.py`), and then that
user's line with the highest priority; lines of equal priority take turns. A line whose first job fits nowhere is passed over, and costs
one check, not one for each job. A held job is in no line, and returns to its place when it is released.
"""

from __future__ import annotations

import functools
import heapq
import itertools
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from typing import Final, Generic, Protocol, TypeVar

_PLAIN: Final = (False, 0)


class Queued(Protocol):
    """A job in the queue. Jobs are compared by identity."""

    @property
    def user(self) -> str:
        """Whose job it is."""

    @property
    def is_held(self) -> bool:
        """Whether its user keeps it from starting."""

    @property
    def priority(self) -> int:
        """Its priority among the jobs of its user."""

    @property
    def place(self) -> tuple[int, ...]:
        """Its place in the order of submission."""

    def line(self) -> Hashable:
        """Return a key that is equal for jobs of one user that fit the same nodes."""


class Waiting:
    """Why a job has to wait. A pass runs after every report of a node, so the text is made only when somebody reads it."""

    def __init__(self, explain: Callable[[], str], nodes: Callable[[], AbstractSet[str]] = frozenset) -> None:
        self._explain = explain
        self._nodes = nodes

    @functools.cached_property
    def nodes(self) -> AbstractSet[str]:
        """The nodes for whose room the job waits; none if the end of other jobs would not be enough."""
        return self._nodes()

    @property
    def is_for_room(self) -> bool:
        """Whether the job waits only until other jobs end, and so competes with the jobs of other users."""
        return bool(self.nodes)

    @functools.cached_property
    def text(self) -> str:
        """The line for the job's user."""
        return self._explain()


Job = TypeVar("Job", bound=Queued)
Choice = TypeVar("Choice")


class FairQueue(Generic[Job]):
    """The waiting jobs of one VO."""

    def __init__(
        self, priority: Callable[[str], tuple[float, ...]] = lambda _user: (), is_urgent: Callable[[Job], bool] = lambda _job: False
    ) -> None:
        """`priority` returns a user's key, which may only grow during a pass. Users with equal keys take turns.

        A line whose jobs are urgent goes before the other lines of its user.
        """
        self._is_urgent = is_urgent
        self._levels: dict[Hashable, tuple[bool, int]] = {}  # (is urgent, priority) of the lines that are not _PLAIN
        self._held: set[Job] = set()
        self._priority = priority
        self._lines: dict[Hashable, deque[Job]] = {}
        self._users: dict[str, dict[Hashable, None]] = {}  # users and their lines, both with the last one served at the end
        self._awaited: dict[str, list[AbstractSet[str]]] | None = None
        self._line_of: dict[Job, Hashable] = {}
        self._why: dict[Hashable, Waiting] = {}

    def __len__(self) -> int:
        return len(self._line_of)

    def __contains__(self, job: Job) -> bool:
        return job in self._line_of

    def add(self, job: Job, *, first: bool = False) -> None:
        """Put a job at the end of its line, or at its head if it was placed before. A held job is only remembered."""
        if job.is_held:
            self._held.add(job)
            return
        line = self._lines[self._enter(job)]
        (line.appendleft if first else line.append)(job)

    def _enter(self, job: Job) -> Hashable:
        """Return the key of a job's line, which exists from now on. The caller puts the job into it."""
        key = self._line_of[job] = (job.line(), job.priority) if job.priority else job.line()
        self._lines.setdefault(key, deque())
        if (level := (self._is_urgent(job), job.priority)) != _PLAIN:
            self._levels[key] = level
        self._users.setdefault(job.user, {})[key] = None
        return key

    def refile(self, jobs: Iterable[Job]) -> None:
        """File jobs anew whose hold, priority or request has changed, each at its `place`. Jobs that were not added stay out."""
        moved = sorted({job for job in jobs if job in self._line_of or job in self._held}, key=lambda job: job.place)
        left = {self._line_of.pop(job): job.user for job in moved if job in self._line_of}
        for key in left:
            self._lines[key] = deque(job for job in self._lines[key] if job in self._line_of)
        self._held.difference_update(moved)
        entered: dict[Hashable, list[Job]] = {}
        for job in moved:
            if job.is_held:
                self._held.add(job)
            else:
                entered.setdefault(self._enter(job), []).append(job)
        for key, new in entered.items():
            self._lines[key] = deque(heapq.merge(self._lines[key], new, key=lambda job: job.place))
        for key, user in left.items():
            self._drop_empty(user, key)

    def remove(self, job: Job) -> None:
        """Take a job out, if it waits."""
        self._held.discard(job)
        key = self._line_of.pop(job, None)
        if key is not None:
            self._lines[key].remove(job)
            self._drop_empty(job.user, key)

    def why(self, job: Job) -> str:
        """Return why a job waits, as of the last pass; "" if it does not wait."""
        if (key := self._line_of.get(job)) is None:
            return ""
        if (waiting := self._why.get(key)) is None:
            return "waiting: just submitted"
        return waiting.text + self.whose_turn(job)

    def _is_for_room(self, key: Hashable) -> bool:
        return key in self._why and self._why[key].is_for_room

    def _rivals(self) -> dict[str, list[AbstractSet[str]]]:
        """Return the users who wait for room in the order of service, each with the nodes for which their lines wait."""
        if self._awaited is None:
            users = sorted(self._users, key=self._priority)
            found = ((user, [self._why[key].nodes for key in self._users[user] if self._is_for_room(key)]) for user in users)
            self._awaited = {user: nodes for user, nodes in found if nodes}
        return self._awaited

    def lines_for_room(self) -> Iterator[Sequence[Job]]:
        """Yield the lines that wait only until other jobs end, in the order of service."""
        return (self._lines[key] for user in self._rivals() for key in self._in_turn(user) if self._is_for_room(key))

    def waits_for_room(self, job: Job) -> bool:
        """Tell whether a job waits only until other jobs end, as of the last pass."""
        return self._is_for_room(self._line_of.get(job))

    def awaited_nodes(self, job: Job) -> AbstractSet[str]:
        """Return `Waiting.nodes` of a job that `waits_for_room`."""
        return self._why[self._line_of[job]].nodes

    def whose_turn(self, job: Job) -> str:
        """Return what a waiting job's reason gains by the order of service; "" if nobody else waits for any of its nodes."""
        if (waiting := self._why.get(self._line_of.get(job))) is None:
            return ""
        users = [user for user, lines in self._rivals().items() if not all(nodes.isdisjoint(waiting.nodes) for nodes in lines)]
        if job.user not in users or len(users) == 1:
            return ""
        turn, place = f"; it is the turn of {users[0]}", users.index(job.user) + 1
        return turn if place == 1 else f"{turn}, and {job.user} is number {place} of {len(users)} waiting users"

    def is_blocked(self, job: Job) -> bool:
        """Tell whether the last pass found no node for a waiting job."""
        return self._line_of.get(job) in self._why

    def lines(self) -> Iterator[Sequence[Job]]:
        """Yield the lines. None is empty."""
        return iter(self._lines.values())

    def place(
        self, choose_node: Callable[[Job], Choice | Waiting], later: Callable[[Sequence[Job]], Iterable[Job]] = lambda _line: ()
    ) -> Iterator[tuple[Job, Choice]]:
        """Yield (job, choice) for each job that fits; the caller must book each before it asks for the next.

        `later` names the jobs of a line that may fit although its first job does not.
        """
        self._awaited = None
        priority = self._priority if len(self._users) > 1 else lambda _user: ()
        turns = itertools.count()
        heap = [(priority(user), next(turns), user, self._in_turn(user)) for user in self._users]
        heapq.heapify(heap)
        while heap:
            known, turn, user, keys = heapq.heappop(heap)
            if (current := priority(user)) > known:  # another member of the user's group was served meanwhile
                heapq.heappush(heap, (current, turn, user, keys))
                continue
            while keys:
                key = keys.popleft()
                head = self._lines[key][0]
                if isinstance(found := choose_node(head), Waiting):
                    self._why[key] = found
                    tried = ((job, choose_node(job)) for job in later(self._lines[key]))
                    head, found = next((one for one in tried if not isinstance(one[1], Waiting)), (head, found))
                if isinstance(found, Waiting):
                    continue
                self.serve(head)
                yield head, found
                if key in self._lines:
                    keys.insert(self._next_turn(key, keys), key)
                heapq.heappush(heap, (priority(user), next(turns), user, keys))
                break

    def _in_turn(self, user: str) -> deque[Hashable]:
        keys = self._users[user]
        return deque(sorted(keys, key=self._level, reverse=True) if self._levels else keys)

    def _level(self, key: Hashable) -> tuple[bool, int]:
        return self._levels.get(key, _PLAIN)

    def _next_turn(self, key: Hashable, others: deque[Hashable]) -> int:
        """Return where a line that was just served goes among its user's other lines: behind those of its level, unless it is urgent."""
        level = self._level(key)
        if level[0]:
            return 0
        if not others or self._level(others[-1]) >= level:
            return len(others)
        return next(at for at, other in enumerate(others) if self._level(other) < level)

    def serve(self, job: Job) -> None:
        """Take out a job that got a node. Its line and its user go to the end of their turns."""
        keys = self._users[job.user] = self._users.pop(job.user)
        keys[self._line_of[job]] = keys.pop(self._line_of[job])
        self.remove(job)

    def _drop_empty(self, user: str, key: Hashable) -> None:
        if not self._lines[key]:
            del self._lines[key], self._users[user][key]
            self._why.pop(key, None)
            self._levels.pop(key, None)
            self._awaited = None
            if not self._users[user]:
                del self._users[user]
