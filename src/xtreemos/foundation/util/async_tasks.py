"""Helpers for asyncio tasks: background tasks, bounded concurrency, retries, and reliable cancellation."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, TypeVar

from xtreemos.errors import XosError
from xtreemos.foundation.util.atomic_files import lacks_space

log = logging.getLogger(__name__)

AGAIN_S = 2.0  # a task that has not ended by then may not have heard
OUTAGE_AGAIN_S = 2.0
WINDOW = 256  # so many calls at once are still answered within their timeouts

T = TypeVar("T")
R = TypeVar("R")


async def cancel_all(tasks: Iterable[asyncio.Future[Any]]) -> None:
    """Cancel tasks and return when all are over; what they raise is not looked at.

    Once is not enough: `asyncio.wait_for` before Python 3.12 forgets a cancellation that comes in the moment in which what it waits for
    arrives (python/cpython issue 86296), and nats-py's flush forgets each. The task then goes on as if nothing had been said.
    """
    left = set(tasks)
    while left:
        for task in left:
            task.cancel()
        done, left = await asyncio.wait(left, timeout=AGAIN_S)
        for task in done:
            if not task.cancelled():
                task.exception()


async def side_by_side(work: Callable[[T], Awaitable[R]], items: Iterable[T], window: int = WINDOW) -> list[R]:
    """Return the results of `work` for all items in their order, with at most `window` under way. The first failure cancels the rest."""
    turns = asyncio.Semaphore(window)

    async def in_turn(item: T) -> R:
        async with turns:
            return await work(item)

    tasks = [asyncio.ensure_future(in_turn(item)) for item in items]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await cancel_all(task for task in tasks if not task.done())


async def until_one_ends(*works: Awaitable[Any]) -> None:
    """Run all until the first has ended, and raise its error."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        for task in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
            task.result()
    finally:
        await cancel_all(tasks)


async def run_to_end(work: Coroutine[Any, Any, T], name: str) -> T:
    """Return the result of `work`. If the caller is cancelled, the work continues, and its failure is logged."""
    task = asyncio.create_task(work, name=name)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        task.add_done_callback(_log_abandoned)
        raise
    return task.result()


def _log_abandoned(task: asyncio.Task[Any]) -> None:
    error = None if task.cancelled() else task.exception()
    if isinstance(error, XosError):
        log.info("%s has ended after its caller: %s", task.get_name(), error)
    elif error is not None:
        log_failure(task)


async def despite_outages(step: Callable[[], Awaitable[T]], name: str) -> T:
    """Return the result of a daemon's step that is safe to repeat. It is repeated for as long as its error may pass."""
    said = ""
    while True:
        try:
            return await step()
        except XosError as error:
            if not error.retry:
                raise
            if error.message != said:
                log.info("%s: %s; trying again", name, error)
            said = error.message
        await asyncio.sleep(OUTAGE_AGAIN_S)


async def despite_full_disk(step: Callable[[], Awaitable[T]], name: str) -> T:
    """Return the result of a daemon's step that is safe to repeat. It is repeated for as long as it fails for a full disk.

    A restart of the daemon would free no space, and would interrupt all that needs none.
    """
    is_logged = False
    while True:
        try:
            return await step()
        except Exception as error:
            if not (lacks_space(error) or lacks_space(error.__cause__ or error)):
                raise
            if not is_logged:
                log.warning("%s waits, because the disk is full", name)
            is_logged = True
        await asyncio.sleep(OUTAGE_AGAIN_S)


async def wait_and_clear(event: asyncio.Event, timeout_s: float | None) -> None:
    """Wait for an event or a timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    event.clear()


def log_failure(task: asyncio.Task[Any]) -> None:
    """Log the error of a task that has failed, with its traceback."""
    log.error("%s failed", task.get_name(), exc_info=task.exception())


class Tasks:
    """Tasks of one owner that run beside it. They are held here, for the event loop alone would lose them.

    One that fails is a bug: `on_failure` is called with it at once; by default that is logged, and the others go on.
    """

    def __init__(self, on_failure: Callable[[asyncio.Task[Any]], None] = log_failure) -> None:
        self._running: set[asyncio.Task[Any]] = set()
        self._on_failure = on_failure

    def __len__(self) -> int:
        return len(self._running)

    def start(self, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        """Run `work` from the next turn of the event loop on."""
        task = asyncio.create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._on_failure(task)

    def cancel(self) -> None:
        """Tell all to end, without waiting for it."""
        for task in self._running:
            task.cancel()

    async def close(self) -> None:
        """End all; what they raise by that is not looked at."""
        ending = set(self._running)
        for task in ending:
            task.remove_done_callback(self._ended)
        await cancel_all(ending)
        self._running -= ending
