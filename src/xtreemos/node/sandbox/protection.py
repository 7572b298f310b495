"""Protects the machine's owner and daemons from jobs, and each user's jobs from those of other users.

All jobs together get the lowest processor priority, one limit of memory and one of threads. Each user gets a share of those threads.

A job with `--memory` cannot exceed its booking, and must not be killed for the memory of others. Most jobs use far less than they
book, so other users may use the rest until it is needed. Three rules make that safe:

- Each user's control group has a limit, which leaves the bookings of other users some headroom. A greedy user reaches that limit
  before the node reaches its own, and the kernel then kills within that group. No limit falls below what its user already holds.
- A booked job that grows quickly does reach the node's limit. The kernel then kills the process with the highest score, which is its
  share of the limit in thousandths plus its `oom_score_adj`. Any process without a booking scores above every booked one, and the
  processes of the user who is furthest above his bookings score highest.
- Files in memory outlive the process that the kernel kills, so the kernel would go on to the booked job. They must therefore leave the
  bookings of other users room to grow, or the node kills their whole job.

The rules hold from a job's first instruction: each job starts with its score, and a booked job starts only when the other jobs have
theirs, and the files that were in its way are gone.

Children may book the memory of their parents again, or they would wait for each other. While bookings thus exceed the node, the
borrowed memory counts only once, and the kernel keeps the borrower's jobs together out of the memory that other users have booked.

Nothing is stored: each pass derives the limits and scores from the live attempts.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import logging
import math
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Container, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from xtreemos.aem.status import ExitRecord
from xtreemos.foundation.jobd.reasons import REASON_NODE_MEMORY
from xtreemos.foundation.jobd.sandbox import OOM_SCORE
from xtreemos.foundation.linux.cgroup_paths import Account, console_group
from xtreemos.foundation.linux.cgroups import CgroupError, Cgroups, Holding, Limits
from xtreemos.foundation.linux.machine_facts import meminfo
from xtreemos.foundation.util.shares import share_of
from xtreemos.node.component import Component
from xtreemos.node.jobs.hooks import JobHook, KnownToJobd, Start
from xtreemos.node.jobs.implicit_limits import probe_sizes
from xtreemos.node.jobs.running_attempt import SANDBOX, RunningAttempt

log = logging.getLogger(__name__)

RESERVE_BYTES_MIN: Final = 512 << 20
RESERVE_BYTES_MAX: Final = 8 << 30
UNBOOKED_BYTES_MIN: Final = 64 << 20
"""Each user may use so much without a booking, or no shell could start on a node whose memory is all booked."""
CONSOLE_BYTES: Final = 192 << 20
"""Each console worker, with its agent, adds so much to `UNBOOKED_BYTES_MIN`."""
HEADROOM_PART: Final = 10
"""The unused memory of bookings stays free up to this fraction of the node's limit."""
GROWTH_BYTES: Final = 2 << 30
"""Files in memory leave bookings at least so much room, because a job may allocate that between two passes."""
VICTIM_SCORE: Final = 1000
INTERVAL_S: Final = 0.5
SETTLE_S: Final = 2.0
"""A booked job waits at most so long for the scores and the files of other jobs."""
SETTLE_AGAIN_S: Final = 0.01
KILLED_MAX: Final = 256


class Booking(NamedTuple):
    """A container, its user, and the memory that the job has booked."""

    container: str
    account: Account
    memory_bytes: int
    depth: int = 0
    """See `JobSpec.depth`."""
    lends: bool = False
    is_started: bool = True
    """False while its processes do not exist yet, or CRIU is setting their scores."""
    start_score: int = OOM_SCORE
    """The score with which it was started."""
    worker_count: int = 0
    """Above 0, the container is the control group of so many console workers."""


def reserve_bytes(machine_bytes: int) -> int:
    """Return the memory that jobs can neither book nor use: a tenth of the machine's, within bounds, and never more than half."""
    return min(max(machine_bytes // 10, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX, machine_bytes // 2)


def jobs_memory_bytes(machine_bytes: int, lent_bytes: int = 0) -> int:
    """Return the limit for all jobs together. `lent_bytes` is the owner's limit, or 0; it never reaches into the reserve."""
    return min(machine_bytes - reserve_bytes(machine_bytes), lent_bytes or machine_bytes)


def shown_memory_bytes(machine_bytes: int, lent_bytes: int) -> int:
    """Return the node's attribute `memory`. With the owner's limit there, schedulers of all releases send larger jobs elsewhere."""
    return min(machine_bytes, lent_bytes or machine_bytes)


def without_borrowed(bookings: Sequence[Booking], capacity_bytes: int) -> list[Booking]:
    """Return the bookings. If they exceed the node, each parent's is reduced by the memory that deeper jobs of its user book."""
    if sum(one.memory_bytes for one in bookings) <= capacity_bytes:
        return list(bookings)
    deeper: Counter[Account] = Counter()
    borrowed: Counter[Account] = Counter()
    found = []
    for depth in sorted({one.depth for one in bookings}, reverse=True):
        level = [one for one in bookings if one.depth == depth]
        for one in level:
            taken = min(one.memory_bytes, deeper[one.account] - borrowed[one.account]) if one.lends else 0
            borrowed[one.account] += taken
            found.append(one._replace(memory_bytes=one.memory_bytes - taken))
        deeper += _by_account(level)
    return found


def borrowers_limits(bookings: Sequence[Booking], capacity_bytes: int) -> dict[Account, int]:
    """Return the memory limit of each user who has booked memory twice: all that the other users have not booked."""
    booked, own = _by_account(bookings), _by_account(without_borrowed(bookings, capacity_bytes))
    free_bytes = max(0, capacity_bytes - own.total())
    return {account: own[account] + free_bytes for account in booked - own}


def _by_account(bookings: Iterable[Booking]) -> Counter[Account]:
    sums: Counter[Account] = Counter()
    for one in bookings:
        sums[one.account] += one.memory_bytes
    return sums


def choose_victim(uses: Iterable[tuple[Booking, int]]) -> Account | None:
    """Return the user who is furthest above the sum of his bookings, or None if nobody is above. `uses`: rows of (booking, bytes in use)."""
    excess: Counter[Account] = Counter()
    for booking, used_bytes in uses:
        excess[booking.account] += used_bytes - booking.memory_bytes
    return next((account for account, excess_bytes in excess.most_common(1) if excess_bytes > 0), None)


def memory_limits(bookings: Sequence[Booking], held: Mapping[Account, Holding], capacity_bytes: int) -> dict[Account, int]:
    """Return the memory limit of each user in `held` from whom a booking needs protection.

    Beyond his own bookings, a user gets what the other users and their headroom leave, but at least an equal part.
    """
    booked = _by_account(without_borrowed(bookings, capacity_bytes))
    used = Counter({account: one.memory_bytes for account, one in held.items()})
    unused, excess = booked - used, used - booked
    booked_bytes, unused_bytes, excess_bytes = booked.total(), unused.total(), excess.total()
    limits = borrowers_limits(bookings, capacity_bytes)
    workers = Counter({one.account: one.worker_count for one in bookings if one.worker_count})
    for account in held.keys() - limits.keys():
        if booked[account] < booked_bytes:
            lent_bytes = max(0, unused_bytes - unused[account] - capacity_bytes // HEADROOM_PART)
            spare_bytes = capacity_bytes - booked_bytes + lent_bytes
            equal_bytes = spare_bytes // (len(excess) + (account not in excess))
            least_bytes = UNBOOKED_BYTES_MIN + workers[account] * CONSOLE_BYTES
            limits[account] = booked[account] + max(spare_bytes - excess_bytes + excess[account], equal_bytes, least_bytes)
    return limits


def choose_hoarder(bookings: Sequence[Booking], held: Mapping[Account, Holding], capacity_bytes: int) -> Account | None:
    """Return the user with the most shared memory beyond his bookings, if other users' bookings may soon need that memory."""
    booked = _by_account(without_borrowed(bookings, capacity_bytes))
    excess = Counter({account: one.shared_bytes for account, one in held.items()}) - booked
    unused = booked - Counter({account: one.memory_bytes for account, one in held.items()})
    lent_bytes = max(0, unused.total() - max(capacity_bytes // HEADROOM_PART, GROWTH_BYTES))
    if excess.total() <= max(capacity_bytes - booked.total() + lent_bytes, UNBOOKED_BYTES_MIN):
        return None
    ((account, _excess_bytes),) = excess.most_common(1)
    return account if booked[account] < booked.total() else None


def thread_limit(others_count: int, count_max: int) -> int:
    """Return a user's limit of threads while the other users have `others_count`."""
    return max(1, share_of(count_max - others_count))


def booked_score(booked_bytes: int, capacity_bytes: int) -> int:
    """Return the `oom_score_adj` of a booked job. It is no lower than necessary, because the owner's processes have 0."""
    return max(0, OOM_SCORE - math.ceil(1000 * booked_bytes / capacity_bytes))


def unbooked_score(bookings: Sequence[Booking], capacity_bytes: int) -> int:
    """Return the lowest `oom_score_adj` with which the smallest process is killed before the largest booked job."""
    largest_bytes = max((one.memory_bytes for one in bookings), default=0)
    return max(OOM_SCORE, math.ceil(1000 * largest_bytes / capacity_bytes))


def scores(bookings: Sequence[Booking], victim: Account | None, capacity_bytes: int) -> dict[str, int]:
    """Return the `oom_score_adj` of each container. A victim's own bookings protect his jobs, unless he has booked memory twice."""
    least = unbooked_score(bookings, capacity_bytes)
    is_borrower = victim in borrowers_limits(bookings, capacity_bytes)

    def score(one: Booking) -> int:
        if one.account == victim and (is_borrower or not one.memory_bytes):
            return VICTIM_SCORE
        if one.memory_bytes:
            return booked_score(one.memory_bytes, capacity_bytes)
        return max(least, one.start_score)  # a spare sandbox passes its score on to the next job

    return {one.container: score(one) for one in bookings}


def _set_score(pids: Iterable[int], score: int) -> bool:
    """Give processes a score, and tell whether all had it already. Only then has no new child inherited the former score."""
    had_it = True
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the process has ended
            file = Path(f"/proc/{pid}/oom_score_adj")
            if int(file.read_text()) != score:
                file.write_text(str(score))
                had_it = False
    return had_it


class Enforcer:
    """Applies the rules to the kernel. Its methods block, and are called by one thread at a time."""

    def __init__(self, cgroups: Cgroups, capacity_bytes: int, threads_max: int) -> None:
        self._cgroups = cgroups
        self._capacity_bytes = capacity_bytes
        self._threads_max = threads_max
        self._idle = Limits(pids_max=thread_limit(0, threads_max))
        self._limits: dict[Account, Limits | None] = {}  # None: the kernel has refused the latest limits
        self._scores: dict[str, int] = {}  # of the containers whose processes all have it
        self._has_scores = True  # an earlier xosd may have set some
        self._active: Container[Account] = ()
        self._is_contended = False
        self._is_freeing = False  # the files of a killed job still endanger a booking
        self._trouble = ""
        self.unbooked_score = OOM_SCORE
        """The score with which a job without a booking must start."""
        self.score_min = min(OOM_SCORE, int(Path("/proc/self/oom_score_adj").read_text()))
        """In a container, root may be unable to give a job a lower score than its own."""
        self.killed: deque[str] = deque(maxlen=KILLED_MAX)
        """The latest containers that were killed for their files in memory."""

    def is_ready_for(self, account: Account) -> bool:
        """Tell whether the present limits of a user suit a further job without a booking. This does not block."""
        return account in self._active or (account in self._limits and not self._is_contended)

    def is_settled(self, bookings: Sequence[Booking]) -> bool:
        """Tell whether the latest pass has made the bookings safe, or a further one would not help. This does not block."""
        doubtful = (one for one in bookings if not one.memory_bytes and one.start_score < self.unbooked_score)
        return bool(self._trouble) or (not self._is_freeing and all(one.container in self._scores for one in doubtful))

    def enforce(self, bookings: Sequence[Booking], *, is_nested: bool = True) -> None:
        """Make one pass. A failure is logged once, and the next pass tries again. Users have groups only if the layout `is_nested`."""
        errors: list[Exception] = []
        self.unbooked_score = unbooked_score(bookings, self._capacity_bytes)
        try:
            held = {account: self._cgroups.holding(account) for account in {one.account for one in bookings}}
            try:
                self._update_scores(bookings, held)  # first, because a lower limit may kill
            except OSError as error:
                errors.append(error)
            if is_nested:
                errors += self._update_limits(bookings, held, postponed=self._kill_hoarding_job(bookings, held))
        except OSError as error:
            errors.append(error)
        if errors and str(errors[0]) != self._trouble:
            log.warning("cannot protect the users' jobs from each other: %s", errors[0])
        self._trouble = str(errors[0]) if errors else ""

    def _kill_hoarding_job(self, bookings: Sequence[Booking], held: Mapping[Account, Holding]) -> Account | None:
        """Kill one job whose files in memory endanger a booking; return its user for as long as those files exist."""
        if (hoarder := choose_hoarder(bookings, held, self._capacity_bytes)) is None:
            self._is_freeing = False
            return None
        unbooked = [one.container for one in bookings if one.account == hoarder and not one.memory_bytes]
        groups = {container: self._cgroups.adopt(container, hoarder) for container in unbooked}
        sizes = Counter({container: self._cgroups.holding_of(group).shared_bytes for container, group in groups.items()})
        booked_bytes = _by_account(bookings)[hoarder]
        if 2 * sizes.total() < held[hoarder].shared_bytes - booked_bytes or not sizes.total():
            return None  # most of the files belong to a job that has ended
        for container, size_bytes in sizes.most_common(1):
            if container not in self.killed:
                log.info(
                    "%s is killed: its %d MiB of files in memory reach into the bookings of others", container, size_bytes >> 20
                )
                self.killed.append(container)
                self._cgroups.kill(groups[container])
                self._is_freeing = True
        return hoarder

    def _update_limits(
        self, bookings: Sequence[Booking], held: Mapping[Account, Holding], *, postponed: Account | None
    ) -> list[Exception]:
        """Set the limits that have changed. With cgroup v2, a lower limit for `postponed` would kill all jobs of that user."""
        memory = memory_limits(bookings, held, self._capacity_bytes)
        threads = sum(one.threads for one in held.values())
        wanted = dict.fromkeys(self._limits, self._idle)
        borrowers = borrowers_limits(bookings, self._capacity_bytes)
        for account, one in held.items():
            limit_bytes = memory.get(account)
            if limit_bytes and limit_bytes < one.memory_bytes and account not in borrowers:  # the scores protect the others
                limit_bytes = (self._limits.get(account) or self._idle).memory_bytes
            wanted[account] = Limits(None, limit_bytes, thread_limit(threads - one.threads, self._threads_max))
        errors: list[Exception] = []
        for account, limits in wanted.items():
            if limits != self._limits.get(account) and account != postponed:
                self._limits[account] = None
                try:
                    self._cgroups.limit_account(account, limits)
                    self._limits[account] = limits
                except (OSError, CgroupError) as error:  # the other users still get their limits
                    if getattr(error, "errno", 0) != errno.EBUSY:  # v1 and the user holds more: the scores protect the others
                        errors.append(error)
        self._active = held.keys()
        self._is_contended = threads > self._threads_max // 2 or any(one.memory_bytes for one in bookings)
        return errors

    def _update_scores(self, bookings: Sequence[Booking], held: Mapping[Account, Holding]) -> None:
        is_scarce = self._is_scarce(bookings, held)
        if not (is_scarce or self._has_scores or self.unbooked_score > OOM_SCORE):
            return
        own = _by_account(without_borrowed(bookings, self._capacity_bytes))
        uses = ((Booking("", account, own[account]), one.memory_bytes) for account, one in held.items())
        wanted = scores(bookings, choose_victim(uses) if is_scarce else None, self._capacity_bytes)
        self._scores = {container: score for container, score in self._scores.items() if wanted.get(container) == score}
        for one in bookings:
            if one.worker_count:  # a further worker may have entered the group
                self._scores.pop(one.container, None)
            if one.is_started and one.container not in self._scores:
                pids = self._cgroups.pids(self._cgroups.adopt(one.container, one.account))
                if _set_score(pids, max(wanted[one.container], self.score_min)):
                    self._scores[one.container] = wanted[one.container]
        self._has_scores = is_scarce or self.unbooked_score > OOM_SCORE or len(self._scores) < len(wanted)

    def _is_scarce(self, bookings: Sequence[Booking], held: Mapping[Account, Holding]) -> bool:
        """Tell whether jobs hold or have booked half of their limit, or less than a quarter of the machine's memory is available."""
        if not bookings:
            return False
        claimed_bytes = sum(one.memory_bytes for one in bookings) + sum(one.memory_bytes for one in held.values())
        machine = meminfo()
        is_claimed = claimed_bytes >= self._capacity_bytes // 2
        return is_claimed or self._cgroups.memory_fraction() >= 0.5 or machine["MemAvailable"] < machine["MemTotal"] // 4


class Protection(JobHook, Component):
    """Sets the limits of all jobs when xosd starts, and keeps the users' limits and the scores current while jobs run."""

    def __init__(
        self,
        cgroups: Cgroups,
        live: Mapping[str, RunningAttempt],
        lent_bytes: int,
        lends: Callable[[RunningAttempt], bool],
        *,
        is_nested: Callable[[], bool],
        is_dedicated: bool = False,
    ) -> None:
        """`live` is the node's table of attempts, which its owner keeps current. For `lent_bytes` see `jobs_memory_bytes`."""
        self._capacity_bytes = jobs_memory_bytes(meminfo()["MemTotal"], lent_bytes)
        self._threads_max = probe_sizes().all_threads_max(cgroups.threads_of_machine())
        self._lends = lends
        self._is_nested = is_nested
        self._is_dedicated = is_dedicated
        self._cgroups = cgroups
        self._live = live
        self._wake = asyncio.Event()
        self._enforcer = Enforcer(cgroups, self._capacity_bytes, self._threads_max)
        self._enforcing = asyncio.Lock()
        self._start_scores: dict[str, int] = {}  # by attempt, unless it is OOM_SCORE
        self._workers: Counter[Account] = Counter()

    async def startup(self) -> None:
        try:
            self._cgroups.yield_processors(is_dedicated=self._is_dedicated)
            self._cgroups.limit_all_threads(self._threads_max)
            self._cgroups.limit_all_memory(self._capacity_bytes)
        except OSError as error:  # cgroup v1 refuses a limit below what running jobs use
            log.warning("the kernel refused the limits for all jobs together: %s", error)

    async def before_start(self, running: RunningAttempt) -> None:
        self._wake.set()
        is_ready = self._enforcer.is_ready_for(Account(running.vo, running.user))
        if running.use.memory_bytes:
            await self._settle()
        elif not is_ready and self._is_nested():
            await self._enforce()

    async def prepare(self, start: Start) -> None:
        score = self._enforcer.unbooked_score
        if booked_bytes := self._booked_bytes(start.running):
            score = max(booked_score(booked_bytes, self._capacity_bytes), self._enforcer.score_min)
        if score != OOM_SCORE:
            self._start_scores[start.running.key] = score
            start.adapt(lambda sandbox: dataclasses.replace(sandbox, oom_score=score))

    async def resume(self, running: RunningAttempt) -> None:  # noqa: ARG002  # the interface
        if self._enforcer.unbooked_score > OOM_SCORE:  # CRIU has restored the scores of another time and node
            await self._enforce()

    @contextlib.asynccontextmanager
    async def hosting(self, account: Account, pid: int) -> AsyncIterator[None]:
        """Count a console worker as a user's job without a booking. Raises CgroupError, OSError."""
        self._workers[account] += 1
        try:
            await self._enforce()  # raises the user's limit before the worker needs that
            await asyncio.to_thread(self._cgroups.charge, account, console_group(account), pid)
            await self._enforce()
            yield
        finally:
            self._workers -= Counter([account])
            self._wake.set()

    async def review(self, running: RunningAttempt, record: ExitRecord) -> ExitRecord:
        container = f"{running.array}.{SANDBOX}" if running.array else running.container
        if container in self._enforcer.killed and record.get("code") != 0 and not record.get("reason"):
            return record | {"reason": REASON_NODE_MEMORY}
        return record

    async def recover(self, _known: KnownToJobd, _life: str) -> None:
        self._wake.set()

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            await asyncio.sleep(INTERVAL_S)
            await self._enforce()
            self._start_scores = {key: score for key, score in self._start_scores.items() if key in self._live}
            if any(one.exit is None for one in self._live.values()):
                self._wake.set()

    async def _settle(self) -> None:
        end_s = time.monotonic() + SETTLE_S
        await self._enforce()
        while not self._enforcer.is_settled(self._bookings()) and time.monotonic() < end_s:
            await asyncio.sleep(SETTLE_AGAIN_S)  # nothing announces that the kernel has freed a job's files
            await self._enforce()

    async def _enforce(self) -> None:
        async with self._enforcing:
            await asyncio.to_thread(self._enforcer.enforce, self._bookings(), is_nested=self._is_nested())

    def _booked_bytes(self, running: RunningAttempt) -> int:
        return 0 if running.into else min(running.use.memory_bytes or 0, self._capacity_bytes)

    def _bookings(self) -> list[Booking]:
        """Tasks count with their array's container."""
        workers = [Booking(console_group(account), account, 0, worker_count=count) for account, count in self._workers.items()]
        return workers + [
            Booking(
                one.container,
                Account(one.vo, one.user),
                self._booked_bytes(one),
                one.depth,
                bool(one.use.memory_bytes) and self._lends(one),
                one.state != "starting",
                self._start_scores.get(one.key, OOM_SCORE),
            )
            for one in self._live.values()
            if one.exit is None and one.state in ("starting", "held", "running", "stopped") and not one.array
        ]
