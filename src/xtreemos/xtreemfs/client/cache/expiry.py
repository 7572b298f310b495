"""Short-lived names, for kernels before Linux 6.16: these cannot forget all names at once, so the mount waits until the names have expired.

The kernel counts a name's timeout from the moment at which the thread that asked runs on with our answer. That can be much later than
the answer: a job may have idle priority, or be throttled. So a *round* first waits until every thread that was given a name has run on,
and only then for the timeout. When a round ends, the kernel trusts no name that was decided on before the round began. A round waits
for no lock, no request and no other node.

Source: the kernel's fs/fuse/dir.c (fuse_dentry_revalidate, fuse_lookup, fuse_time_to_jiffies).
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable

from msgspec.structs import replace

from xtreemos.foundation.clocks import boot_clock_s as now_s
from xtreemos.foundation.linux.process_exit import run_ns, thread_state
from xtreemos.xtreemfs.client.cache.kernel import TAKEN_OVER_S
from xtreemos.xtreemfs.fuse import model as m

log = logging.getLogger(__name__)

NAME_NS = 1_000_000_000  # longer would save few look-ups, and hold up other nodes for longer
TICKS_S = 0.03  # the kernel rounds a timeout up by two ticks, of 10 ms at most
RUN_ON_NS = 1_000_000  # of processor time; from our answer to the stored timeout the kernel needs microseconds
POLL_S = 0.005
RETRY_S = 1.0
LOOKED_AT = 200  # threads between two turns of the event loop


class NameExpiry:
    """Bounds the timeout of each name that the kernel is given, and knows which names have expired."""

    def __init__(self, unanswered: Callable[[], frozenset[int]], start: Callable[[Awaitable[object]], None]) -> None:
        """`unanswered` returns the uniques of the requests that wait for their handlers; `start` runs work in the background."""
        self._unanswered, self._start = unanswered, start
        self.expired_s = -math.inf
        """The kernel trusts no name that was decided on before this time."""
        self._threads: dict[int, int] = {}
        """Thread -> unique of the last answer that gave it a name, until it is known to have run on."""
        self._overtaken = frozenset[int]()
        """The requests that were unanswered when the latest round began. Their handlers may have decided on a name before that."""
        self._begun_s = -math.inf
        self._ended = asyncio.Event()  # of the latest round
        self._is_keeping_up = False

    def limit(self, entry: m.Entry, request: m.Request) -> m.Entry:
        """Return an entry as it is to be sent, in this very step."""
        if not entry.entry_valid_ns:
            return entry
        if not request.pid or request.unique in self._overtaken:  # 0: the thread is in a namespace that we cannot see
            return replace(entry, entry_valid_ns=0)
        self._threads[request.pid] = request.unique
        if not self._is_keeping_up:
            self._is_keeping_up = True
            self._start(self._keep_up())
        return replace(entry, entry_valid_ns=min(entry.entry_valid_ns, NAME_NS))

    def inherit(self, threads: Iterable[int]) -> None:
        """An earlier mount process may have given names to these threads."""
        self._threads = dict.fromkeys(threads, 0) | self._threads

    async def wait_expired(self, decided_s: float) -> None:
        """Wait until the kernel trusts no name that was decided on until then. Concurrent callers share a round."""
        while self.expired_s <= decided_s:
            if self._begun_s <= decided_s:
                self._begun_s, self._overtaken, self._ended = now_s(), self._unanswered(), asyncio.Event()
                self._start(self._round(self._begun_s, dict(self._threads), self._ended))
            await self._ended.wait()

    async def _keep_up(self) -> None:
        """Run rounds while names are given, so that a recall need not wait for names that are some seconds old."""
        while self._threads:
            await self.wait_expired(now_s())
        self._is_keeping_up = False

    async def _round(self, begun_s: float, threads: dict[int, int], ended: asyncio.Event) -> None:
        while threads:
            try:
                await self._wait_run_on(threads)
            except OSError as error:  # such as EMFILE; recalls wait for this round, so it must end
                log.warning("the state of a thread could not be read: %s", error)
                await asyncio.sleep(RETRY_S)
        await asyncio.sleep(NAME_NS / 1e9 + TICKS_S)  # like the kernel's ticks, this clock stops while the machine is suspended
        self.expired_s = max(self.expired_s, begun_s)
        ended.set()

    async def _wait_run_on(self, threads: dict[int, int]) -> None:
        """Wait until each thread has stored its answer's timeout.

        An answer makes its thread runnable. One that sleeps interruptibly, is stopped or gone, or has asked again, has therefore run on.
        An uninterruptible sleep says nothing, and may be a wait for the very lock that is in our way: it counts after TAKEN_OVER_S.
        """
        ran_ns: dict[int, int] = {}
        patient_until_s = now_s() + TAKEN_OVER_S
        while threads:
            is_patient = now_s() < patient_until_s
            for count, (thread, unique) in enumerate(list(threads.items()), 1):
                if self._threads.get(thread) != unique:
                    del threads[thread]
                elif not _may_be_stalled(thread, ran_ns, is_patient=is_patient):
                    del threads[thread], self._threads[thread]
                if not count % LOOKED_AT:
                    await asyncio.sleep(0)
            await asyncio.sleep(POLL_S if threads else 0)


def _may_be_stalled(thread: int, ran_ns: dict[int, int], *, is_patient: bool) -> bool:
    """Tell whether a thread may still have an answer in hand. `ran_ns` keeps its processor time from when it was first seen runnable."""
    state = thread_state(thread)
    if state != "R":
        return state == "D" and is_patient
    now_ns = run_ns(thread)
    if now_ns <= 0:  # the kernel does not count it
        return is_patient
    return now_ns - ran_ns.setdefault(thread, now_ns) < RUN_ON_NS
