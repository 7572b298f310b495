"""The methods of a core node for usage: nodes report their totals, and members ask for sums."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec

from xtreemos.aem.usage import summary
from xtreemos.aem.usage.archive import Archive
from xtreemos.aem.usage.model import Period, Report
from xtreemos.errors import NotFound, TryLater
from xtreemos.fabric import subjects
from xtreemos.fabric.kv import open_bucket
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.node.component import Component
from xtreemos.node.jobs.service import guarded
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.errors import BadParams

T = TypeVar("T")


def runtime_of(vos: Mapping[str, VoRuntime], call: ServerCall) -> VoRuntime:
    """Return the caller's VO. Raises NotFound."""
    if (runtime := vos.get(call.caller.vo)) is None:
        raise NotFound(f"this node does not serve VO {call.caller.vo}", "ask a core node")
    return runtime


async def open_archive(runtime: VoRuntime) -> Archive:
    """Return the usage of a VO of which this is a core node. Raises NotFound, TryLater."""
    runtime.require_core()
    await runtime.served_cda()  # what is written before that, while the grid grows, is lost
    if not runtime.synced.is_set():
        raise TryLater(f"node {runtime.node} is starting", "try again")
    return Archive(await open_bucket(runtime.fabric, subjects.VO_BUCKET))


class UsageService(Component):
    """Serves each caller's own VO, if this node is one of its core nodes."""

    def __init__(self, vos: Mapping[str, VoRuntime]) -> None:
        self._vos = vos
        self._summing = asyncio.Lock()  # a summary holds a month of all nodes in memory

    def methods(self) -> dict[str, Handler]:
        return {
            "usage.report": guarded(frozenset({"node"}), self.report),
            "usage.summary": guarded(frozenset({"user"}), self.summary),
        }

    async def _open(self, call: ServerCall) -> tuple[VoRuntime, Archive]:
        runtime = runtime_of(self._vos, call)
        return runtime, await open_archive(runtime)

    async def report(self, call: ServerCall) -> Any:
        """`usage.report {store, created_at, size, after, upto, rows, is_last, next_s}` of a node: merges its own totals. `{serial}`: how far the VO has that store."""
        report = _params(call, Report)
        runtime, archive = await self._open(call)
        if (node := runtime.nodes.get(call.caller.name)) is None:
            raise NotFound(f"VO {runtime.vo} has no node {call.caller.name}")
        absent = {row.user for row in report.rows if row.user not in runtime.users}  # former members, or invented names
        strangers = {name for name in absent if not await archive.knows(name)}
        serial = await archive.take(
            node.name, report, joined_at=node.joined_at, now_at=time.time(), strangers=strangers, is_transient=node.transient_s > 0
        )
        return {"serial": serial}

    async def summary(self, call: ServerCall) -> Any:
        """`usage.summary {first, last, by}` of a user: `{rows, total, only_user, groups, gaps}` for up to 31 days. Only an administrator's rows include other members."""
        asked, caller = _params(call, summary.Question), call.caller
        runtime, archive = await self._open(call)
        member = runtime.users.get(caller.name)  # the certificate may be older than a demotion
        is_admin = caller.has_role("admin") and member is not None and "admin" in member.roles
        period = Period(asked.first, asked.last)
        async with self._summing:
            progress = await archive.progress()  # first: the totals are then at least as new as it says
            records = await archive.days(period)
            expected = {name: node.joined_at for name, node in runtime.nodes.items() if not node.transient_s}
            gaps = summary.missing(expected, progress, period, time.time())
            groups = {name: user.groups for name, user in runtime.users.items()}

            def add_up() -> summary.Summary:
                entries, reduced = summary.entries_of(records, time.time())
                return summary.summarize(
                    entries, asked.by, groups=groups, only_user=None if is_admin else caller.name, gaps=gaps + reduced
                )

            return msgspec.to_builtins(await asyncio.to_thread(add_up))


def _params(call: ServerCall, kind: type[T]) -> T:
    try:
        return msgspec.convert(call.params, kind)
    except msgspec.ValidationError as error:
        raise BadParams(f"bad parameters: {str(error)[:200]}") from error
