"""The part of the VO's registry that an agent needs to choose nodes: their attested attributes, and its user's standing `--on`.

Members cannot watch the registry, so the agent asks a core node. An answer is used for FRESH_S.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, Generic, TypeVar

import msgspec

from xtreemos.aem.jobspec import JobSpec
from xtreemos.errors import RemoteError, Unreachable, XosError
from xtreemos.fabric.rpc import NoConnection
from xtreemos.foundation import query
from xtreemos.foundation.attested import Attested
from xtreemos.vo.client import Line

log = logging.getLogger(__name__)

FRESH_S: Final = 2.0
WAIT_S: Final = 1.0
"""After this time an earlier answer stands in for one that is late, where that is allowed."""
CALL_S: Final = 3.0

T = TypeVar("T")


class Cached(Generic[T]):
    """One answer of a core node, fetched by one task at a time."""

    def __init__(self, fetch: Callable[[], Awaitable[T]], clock_s: Callable[[], float]) -> None:
        self._fetch = fetch
        self._clock_s = clock_s
        self.last: T | None = None
        self._asked_s = -math.inf
        self._task: asyncio.Task[T] | None = None

    def forget(self) -> None:
        """Drop the answer, and disregard one that is on its way."""
        self.last, self._task = None, None

    def _asking(self) -> asyncio.Task[T]:
        task = self._task
        if task is None or (task.done() and (self._clock_s() - self._asked_s > FRESH_S or task.cancelled() or task.exception())):
            self._asked_s = self._clock_s()
            task = self._task = asyncio.ensure_future(self._fetch())
            task.add_done_callback(self._answered)
        return task

    def _answered(self, task: asyncio.Task[T]) -> None:
        if task.cancelled():
            return
        if error := task.exception():
            log.info("%s", error)
        elif task is self._task:
            self.last = task.result()

    async def fresh(self) -> T:
        """Return a current answer; raises what the fetch raises."""
        return await asyncio.shield(self._asking())

    async def fresh_or_last(self) -> T | None:
        """Return a current answer, or the last one if none comes soon."""
        task = self._asking()
        if not task.done():
            await asyncio.wait([task], timeout=max(0.0, self._asked_s + WAIT_S - self._clock_s()))
        return task.result() if task.done() and not task.cancelled() and not task.exception() else self.last


class RegistryView:
    """The registry as one log-in, or one job that starts jobs, sees it. `connect` opens a connection to a core node."""

    def __init__(
        self, connect: Callable[[], Awaitable[Line]], *, keeps_connection: bool, clock_s: Callable[[], float] = time.monotonic
    ) -> None:
        """Only a log-in `keeps_connection`: a core node allows all jobs of a user few connections together."""
        self._keeps_connection = keeps_connection
        self._connect = connect
        self._line: Line | None = None
        self._turn = asyncio.Lock()
        self._nodes = Cached(self._fetch_nodes, clock_s)
        self._standing = Cached(self._fetch_standing, clock_s)

    async def attested(self) -> Mapping[str, Attested]:
        """Return the current site, owner and labels of all nodes. Raises NoConnection: old values may be void, so none stand in."""
        return await self._nodes.fresh()

    async def attested_to_show(self) -> Mapping[str, Attested]:
        """Return the same for a listing, which does not wait for core nodes that are down."""
        return await self._nodes.fresh_or_last() or {}

    async def standing_on(self) -> str:
        """Return the user's standing `--on`, "" for none; the last known one while no core node answers.

        Raises:
            NoConnection: it is not known at all.
        """
        known = await self._standing.fresh_or_last()
        return await self._standing.fresh() if known is None else known

    async def standing_on_to_show(self) -> str:
        """Return the same for a listing, which does not wait for core nodes that are down."""
        return await self._standing.fresh_or_last() or ""

    def forget(self) -> None:
        """Ask again at the next use: this log-in has just changed the registry."""
        self._nodes.forget()
        self._standing.forget()

    def close(self) -> None:
        """End the connection."""
        if self._line is not None:
            self._line.close()
            self._line = None

    async def _fetch_nodes(self) -> Mapping[str, Attested]:
        answer = await self._call("cda.node_list") or {"nodes": []}
        return {row["node"]: msgspec.convert(row, Attested) for row in answer["nodes"]}

    async def _fetch_standing(self) -> str:
        answer = await self._call("cda.standing_on")
        return (self._standing.last or "") if answer is None else str(answer["where"])

    async def _call(self, method: str) -> Any:
        """Call a core node; None if it does not offer the method to this caller, being of an earlier version."""
        async with self._turn:
            while True:
                was_kept = self._line is not None
                try:
                    self._line = self._line or await self._connect()
                    return await self._line.call(method, {}, timeout_s=CALL_S)
                except XosError as error:
                    if isinstance(error, RemoteError) and error.code in ("no-such-method", "not-for-you"):
                        return None
                    self.close()
                    if not (was_kept and isinstance(error, Unreachable)):
                        raise NoConnection(f"no core node says which nodes may be used: {error.message}", error.hint) from error
                finally:
                    if not self._keeps_connection:
                        self.close()


async def narrowed(registry: RegistryView | None, where: str | None) -> str | None:
    """Return a query that also demands the user's standing `--on`. Raises NoConnection, BadQuery."""
    return query.narrowed(where, await registry.standing_on()) if registry else where


async def within_standing(registry: RegistryView | None, spec: JobSpec) -> JobSpec:
    """Return a job with its user's standing `--on` in its own, which its children, moves and retries keep."""
    where = await narrowed(registry, spec.where)
    return spec if where == spec.where else msgspec.structs.replace(spec, where=where)
