"""Ends jobs for a reason of the node: it departs, leaves a VO or is removed from it. Their attempts count as lost."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import signal

from xtreemos.errors import RemoteError
from xtreemos.foundation.util.async_tasks import despite_outages
from xtreemos.node.jobs import eviction_mark
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import RunningAttempt

TERM_S = 10.0  # programs of a VO that this node leaves have so long to end by themselves


async def end_jobs(jobs: LocalJobs, vo: str, why: str) -> None:
    """End every job of a VO that runs here. The attempts count as lost for the reason `why`, however their programs exit."""
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TERM_S):
                await _signal_all(jobs, vo, signal.SIGTERM, why)
                await wait_ended(jobs, vo)
        await _signal_all(jobs, vo, signal.SIGKILL, why)
        await wait_ended(jobs, vo)
    finally:  # if `xos leave` is given up, a marked job must not run on: its own end would count as lost
        for running in jobs.live.values():
            if running.vo == vo and running.eviction and running.exit is None:
                jobs.begin_ending(running)


async def wait_ended(jobs: LocalJobs, vo: str) -> None:
    """Wait until no job of a VO runs here."""
    while any(one.vo == vo and one.verdict is None for one in jobs.live.values()):
        await jobs.wait_change()


async def end(jobs: LocalJobs, running: RunningAttempt, why: str, *, term_s: float) -> None:
    """Evict one attempt. It has `term_s` to exit after SIGTERM, and to deliver its data. Returns once SIGKILL is sent."""
    _mark(jobs, running, why)
    if term_s:
        await _signal_and_wait(jobs, running, signal.SIGTERM, tree=True, wait_s=term_s)
    if running.verdict is None:
        running.note_signal(signal.SIGKILL)  # also ends the wait for the data of a program that has exited
        await send(jobs, running, signal.SIGKILL)


async def warn(jobs: LocalJobs, running: RunningAttempt, why: str, notice_s_max: float) -> None:
    """Send an attempt its warning signal, and wait for its end or that of its notice. The caller must `end` it afterwards.

    The attempt is evicted from now on, because a program that saves its state and exits with 0 has not finished its work.
    """
    assert running.warning is not None
    _mark(jobs, running, why)
    number, before_s, to_all = running.warning
    await _signal_and_wait(jobs, running, number, tree=to_all, wait_s=min(before_s, notice_s_max))


async def send(jobs: LocalJobs, running: RunningAttempt, number: int, *, tree: bool = True) -> None:
    """Signal an attempt unless it has ended, also if jobd is away for a moment."""
    with contextlib.suppress(RemoteError):  # it has just ended, or has never started
        await despite_outages(functools.partial(_signal, jobs, running, number, tree), f"the end of {running.key}")


def _mark(jobs: LocalJobs, running: RunningAttempt, why: str) -> None:
    running.evict(why)
    eviction_mark.write(jobs.paths.jobs, running)


async def _signal_and_wait(jobs: LocalJobs, running: RunningAttempt, number: int, *, tree: bool, wait_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(wait_s):
            await send(jobs, running, number, tree=tree)
            await running.reviewed.wait()


async def _signal_all(jobs: LocalJobs, vo: str, number: int, why: str) -> None:
    doomed = [one for one in jobs.live.values() if one.vo == vo and one.verdict is None]
    for running in doomed:  # all before the first signal, because a job may end with another one
        _mark(jobs, running, why)
    for running in doomed:
        await send(jobs, running, number)


async def _signal(jobs: LocalJobs, running: RunningAttempt, number: int, tree: bool) -> None:
    if running.exit is None:  # jobd may have died with the job since the previous try
        await jobs.signal(running, number, tree=tree)
