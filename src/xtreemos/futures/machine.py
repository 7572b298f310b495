"""Which call goes to which worker, when workers begin and end, and what becomes of the calls of one that died. Numbers in, steps out: no processes here.

Calls are handed out in their order to the worker with the fewest. Short ones are sent ahead, so that no worker waits for the way there and back: as many
as it makes in AHEAD_S, by the mean of its last ones. Should one of them take long after all, and others have nothing to do, those behind it are taken back.

A worker that dies gives its calls back. The first of them counts as begun, for it may be what killed the worker; after `retries` more attempts it has
failed. Without retries nothing is sent ahead: then only a call that may have begun can be lost.
"""

from __future__ import annotations

import signal
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from xtreemos.aem.scheduling.fit import explain, fits
from xtreemos.aem.scheduling.model import ANY_JOB, LedgerSummary, NodeState, Request, Scorer, state_of_answer
from xtreemos.aem.scheduling.rank import books_its_gpus, by_name, rank
from xtreemos.errors import XosError
from xtreemos.futures.errors import CallLost, NoWorker

AHEAD_S = 0.05
AHEAD_MAX = 64
SILENT_S = 0.2
"""A worker that has calls ahead and does not answer for as long is in a long one."""
ASK_S, ASK_MAX_S = 2.0, 60.0
"""Pause before the nodes are asked again; twice as long each time that no worker came of it."""
FRESH_S = 10.0
"""For as long the nodes' answer is taken for true."""
SMOOTH = 0.2


class Place(NamedTuple):
    """What a node said of itself."""

    node: str
    cpus: float
    free: int
    """Programs that it would take at once."""
    load: float
    running: int = 0
    ledger: LedgerSummary | None = None
    facts: Mapping[str, Any] = {}

    @classmethod
    def of(cls, row: Mapping[str, Any]) -> Place:
        """Read a row of `xos nodes --json`."""
        ledger = LedgerSummary.from_json(row["ledger"]) if row.get("ledger") else None
        return cls(row["node"], row["cpus"], row["free"], row["load"], row["running"], ledger, row)

    def state(self) -> NodeState:
        """Return the node as the scheduler sees it."""
        return state_of_answer(self.node, {**self.facts, "cpus": self.cpus, "load": self.load}, self.free, self.running, self.ledger)


class Ask(NamedTuple):
    """Ask which nodes match; `offered` or `unanswered` has the answer."""


class Start(NamedTuple):
    """Start a worker."""

    worker: int
    node: str


class Send(NamedTuple):
    """Send a call to a worker, or say `dropped` if nobody wants it any more."""

    worker: int
    call: int


class Recall(NamedTuple):
    """Ask a worker for those of its calls that have not begun; `returned` has them."""

    worker: int


class Finish(NamedTuple):
    """Let a worker end, or one that has not begun yet not begin: it has nothing to do."""

    worker: int


class Fail(NamedTuple):
    """Tell who waits for these calls that nothing comes of them."""

    calls: tuple[int, ...]
    error: XosError


Step = Ask | Start | Send | Recall | Finish | Fail


class State(Enum):
    """Of a worker."""

    STARTING = auto()
    READY = auto()
    ENDING = auto()


@dataclass(slots=True)
class _Worker:
    node: str
    state: State = State.STARTING
    full: bool = False
    recalled: bool = False
    mean_s: float = AHEAD_S
    heard_s: float = 0.0
    calls: dict[int, None] = field(default_factory=dict)
    """In the order in which it makes them."""


class Foreman:
    """The state of one executor. Tell it what happened, then do what `plan` says until that is nothing; `wake_s` is when to ask again."""

    def __init__(self, workers_max: int | None, retries: int, idle_s: float, request: Request = ANY_JOB) -> None:
        """`request` has the limits of one worker."""
        self._request = request
        self._workers_max = workers_max
        self._retries = retries
        self._idle_s = idle_s
        self._waiting: deque[int] = deque()
        self._workers: dict[int, _Worker] = {}
        self._numbers = 0
        self._lost: dict[int, int] = {}
        """How often a worker died in the midst of a call."""
        self._failed: list[Fail] = []
        self._places: tuple[Place, ...] = ()
        self._nodes: dict[str, NodeState] = {}
        """The places, with the workers that were started there since their answer."""
        self._refused: dict[str, str] = {}
        """Why nodes took no worker: they are not tried again before the nodes are asked again."""
        self._asking = False
        self._offered_s = -FRESH_S
        self._ask_s = 0.0
        self._pause_s = ASK_S
        self._closing = False

    @property
    def done(self) -> bool:
        """Whether all is over after `close`."""
        return self._closing and not self._waiting and not self._workers and not self._failed

    # What happened.

    def submitted(self, call: int) -> None:
        """Take a new call; numbers are never used twice."""
        self._waiting.append(call)

    def withdraw(self) -> list[int]:
        """Return the calls that wait, and forget them; those that are still wanted must be submitted again."""
        calls = [*self._waiting]
        self._waiting.clear()
        return calls

    def dropped(self, worker: int, call: int) -> None:
        """Forget a call that was to be sent and was not."""
        self._workers[worker].calls.pop(call, None)

    def answered(self, worker: int, call: int, took_s: float, now_s: float) -> None:
        """Note that a call is done, or has failed."""
        one = self._workers[worker]
        one.calls.pop(call, None)
        one.mean_s = max(took_s, one.mean_s + SMOOTH * (took_s - one.mean_s))  # a long one counts at once
        one.heard_s = now_s
        if self._lost:
            self._lost.pop(call, None)

    def returned(self, worker: int, calls: Iterable[int]) -> None:
        """Take back what a worker has not begun."""
        one = self._workers[worker]
        one.recalled = False
        one.mean_s = AHEAD_S  # nothing more goes ahead to it before it has answered
        back = [call for call in calls if call in one.calls]
        for call in back:
            del one.calls[call]
        self._waiting.extendleft(reversed(back))

    def full(self, worker: int, full: bool) -> None:
        """Note that so much is on its way to a worker that nothing more should be, or that it no longer is."""
        self._workers[worker].full = full

    def offered(self, places: Iterable[Place], now_s: float) -> None:
        """Take the nodes' answer."""
        self._places = tuple(places)
        self._nodes = {place.node: place.state() for place in self._places}
        refusals = {name: fits(self._request, node) for name, node in self._nodes.items()}
        self._refused = {name: f"it {refusal.reason}" for name, refusal in refusals.items() if refusal and refusal.is_permanent}
        self._offered_s = now_s
        self._asked(now_s)
        if not self._places and not self._workers:
            of_gpus = "; a personal grid has only the GPUs of `xos personal up --gpus`" if self._request.resources.gpus else ""
            self._give_up(f"no node matches; see `xos nodes`{of_gpus}")
        self._give_up_if_all_refuse()

    def why_full(self) -> str:
        """Return why no node has room for a worker, with the reason of each; "" if one has room, or none is known."""
        refusals = {name: refusal for name, node in self._nodes.items() if (refusal := fits(self._request, node)) is not None}
        if not self._places or len(refusals) < len(self._nodes):
            return ""
        return explain((name, f"it {refusal.reason}") for name, refusal in refusals.items())

    def unanswered(self, reason: str, now_s: float) -> None:
        """Note that the nodes could not be asked."""
        self._asked(now_s)
        if not self._workers:
            self._give_up(reason)

    def ready(self, worker: int, now_s: float) -> None:
        """Note that a worker can have calls."""
        one = self._workers[worker]
        one.state, one.heard_s = State.READY, now_s
        self._pause_s = ASK_S

    def ended(self, worker: int, code: int, reason: str) -> None:
        """Note that a worker's process is gone; `code` is negative for a signal."""
        one = self._workers.pop(worker)
        if one.state is State.ENDING:
            return
        if code == -signal.SIGINT:
            self._fail([*one.calls, *self._waiting], CallLost("interrupted"))
            self._waiting.clear()
        elif one.state is State.STARTING:
            self._refused[one.node] = reason
        elif one.calls:
            first, *others = one.calls
            self._waiting.extendleft(reversed(others))
            self._lost[first] = self._lost.get(first, 0) + 1
            if self._lost[first] <= self._retries:
                self._waiting.appendleft(first)
            else:
                times = "" if self._retries == 0 else f", as did those of its {self._lost[first] - 1} earlier attempts"
                self._fail([first], CallLost(f"the worker on {one.node} ended in the midst of this call{times}: {reason}"))
        self._give_up_if_all_refuse()

    def _give_up_if_all_refuse(self) -> None:
        if not self._workers and self._places and all(place.node in self._refused for place in self._places):
            self._give_up("; ".join(f"{node}: {why}" for node, why in self._refused.items()))

    def close(self) -> None:
        """Take no more calls; let workers end when there is nothing left to do."""
        self._closing = True

    def abandon(self, reason: XosError) -> None:
        """Give up every call, the begun ones too."""
        self._closing = True
        self._fail([*self._waiting, *(call for one in self._workers.values() for call in one.calls)], reason)
        self._waiting.clear()
        for one in self._workers.values():
            one.calls.clear()

    # What to do.

    def plan(self, now_s: float) -> list[Step]:
        """Return what to do at once; one call for each worker at most, so that `full` is heard in between."""
        steps: list[Step] = [*self._failed]
        self._failed.clear()
        if self._waiting:
            self._hand_out(steps, now_s)
        if self._waiting:
            self._grow(steps, now_s)
        elif not steps:
            self._shrink(steps, now_s)
        return steps

    def wake_s(self, now_s: float) -> float | None:
        """Return how long nothing needs to be done unless something happens; None for ever."""
        times = [one.heard_s + self._idle_s for one in self._workers.values() if one.state is State.READY and not one.calls]
        if times and (crowded := self._crowded()):
            times = [one.heard_s + SILENT_S for one in crowded.values()]
        if self._waiting and not self._asking and (self._workers_max is None or self._wanted() > 0):
            times.append(self._ask_s)
        return max(0.0, min(times) - now_s) if times else None

    def _hand_out(self, steps: list[Step], now_s: float) -> None:
        able = [(len(one.calls), number) for number, one in self._workers.items() if one.state is State.READY and not one.full and len(one.calls) <= self._ahead(one)]
        for _, number in sorted(able):
            if not self._waiting:
                return
            call = self._waiting.popleft()
            one = self._workers[number]
            if not one.calls:
                one.heard_s = now_s
            one.calls[call] = None
            steps.append(Send(number, call))

    def _ahead(self, one: _Worker) -> int:
        """How many calls a worker has beside the one that it makes."""
        if self._retries == 0 or one.mean_s >= AHEAD_S:
            return 0
        return min(AHEAD_MAX, int(AHEAD_S / max(one.mean_s, 1e-6)))

    def _wanted(self) -> int:
        """How many workers more there should be."""
        states = [one.state for one in self._workers.values()]
        most = self._workers_max or max(1, int(sum(place.cpus for place in self._places)))
        return min(len(self._waiting) - states.count(State.STARTING), most - len(states) + states.count(State.ENDING))

    def _grow(self, steps: list[Step], now_s: float) -> None:
        wanted = self._wanted()
        may_ask = not self._asking and now_s >= self._ask_s
        current = now_s < self._offered_s + FRESH_S or not (may_ask or self._asking)
        while wanted > 0 and current and (node := self._choose_node()) is not None:
            self._numbers += 1
            self._nodes[node.name] = node._replace(used=node.used + self._request.resources)
            self._workers[self._numbers] = _Worker(node.name, heard_s=now_s)
            steps.append(Start(self._numbers, node.name))
            wanted -= 1
        if may_ask and (wanted > 0 or self._workers_max is None):
            self._asking = True
            steps.append(Ask())

    def _choose_node(self) -> NodeState | None:
        """Return the node for the next worker: the one with the fewest of our workers for each core, then with the lowest load."""
        ours = Counter(one.node for one in self._workers.values())
        scorers: list[Scorer] = [lambda _request, node: (ours[node.name] + 1) / max(node.cores, 1), lambda _request, node: node.facts["load"], by_name]
        ranked = rank(self._request, (node for name, node in self._nodes.items() if name not in self._refused), [books_its_gpus, *scorers])
        return self._nodes[ranked[0].node] if ranked and ranked[0].refusal is None else None

    def _shrink(self, steps: list[Step], now_s: float) -> None:
        """Nothing waits: let those end that have had nothing to do for long, but before that, let them help those that have much."""
        idle = {number: one for number, one in self._workers.items() if one.state is State.READY and not one.calls}
        if not idle and not self._closing:
            return
        if crowded := self._crowded():
            silent = [(len(one.calls), number) for number, one in crowded.items() if now_s >= one.heard_s + SILENT_S]
            if idle and silent:
                _, number = max(silent)
                self._workers[number].recalled = True
                steps.append(Recall(number))
            return
        over = {number: one for number, one in idle.items() if now_s >= one.heard_s + self._idle_s}
        if self._closing:
            over = {number: one for number, one in self._workers.items() if not one.calls and one.state is not State.ENDING}
        for number, one in over.items():
            one.state = State.ENDING
            steps.append(Finish(number))

    def _crowded(self) -> dict[int, _Worker]:
        """The workers that have calls which others could make."""
        return {number: one for number, one in self._workers.items() if len(one.calls) > 1 and not one.recalled}

    def _asked(self, now_s: float) -> None:
        self._asking = False
        self._ask_s = now_s + self._pause_s
        self._pause_s = min(self._pause_s * 2, ASK_MAX_S)

    def _give_up(self, reason: str) -> None:
        """Fail what waits: there is nobody to do it. What comes later is tried anew."""
        self._fail([*self._waiting], NoWorker(f"no worker could be started: {reason}"))
        self._waiting.clear()
        self._refused.clear()
        self._places, self._nodes = (), {}
        self._ask_s, self._pause_s = 0.0, ASK_S

    def _fail(self, calls: list[int], error: XosError) -> None:
        if calls:
            self._failed.append(Fail(tuple(calls), error))
