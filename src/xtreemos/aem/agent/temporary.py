"""Creates temporary VOs for the programs of a log-in, and keeps each one alive for as long as its program is."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from xtreemos.aem.agent.api import JobsApi
from xtreemos.aem.discovery.nodes import NodePool
from xtreemos.errors import NotFound, UsageError, XosError
from xtreemos.fabric.rpc import ServerCall
from xtreemos.foundation.cancelling import Tasks, cancel_all
from xtreemos.foundation.paths import GRID_FILES

log = logging.getLogger(__name__)

RENEW_S: Final = 5.0

AskCda = Callable[[str, Mapping[str, Any]], Awaitable[Any]]


class Holder:
    """Of one log-in. When it ends, the leases run out."""

    def __init__(self, api: JobsApi, pool: NodePool, ask_cda: AskCda, beside: Tasks) -> None:
        self._api = api
        self._pool = pool
        self._ask_cda = ask_cda
        self._beside = beside
        self._held: dict[str, asyncio.Task[None]] = {}

    async def create(self, call: ServerCall) -> Any:
        """Create a temporary VO, and answer its record with `vo`, `full_name` and `path`.

        The parameters are those of `cda.create_temporary_vo`. Without a `job`, the call brings the pidfd of the program. A
        connection would not do, since the program's forked children keep it open.
        """
        params = dict(call.params)
        if bool(params.get("job")) == bool(call.fds):
            raise UsageError("a temporary VO needs either a job or a program to end with")
        with contextlib.ExitStack() as owned:
            pidfd = os.dup(call.fds[0]) if call.fds else -1
            if call.fds:
                owned.callback(os.close, pidfd)
            await self._pool.check_query(str(params.get("where") or ""))
            job, is_detached = await self._live_job(str(params["job"])) if params.get("job") else ("", False)
            record = await self._ask_cda("create_temporary_vo", params | {"job": job if is_detached else ""})
            full_name = f"{record['name']}.{record['id']}"
            if not is_detached:  # else the core nodes follow the job
                program = self._wait_job(job) if job else _wait_exit(pidfd)
                kept = owned.pop_all()
                task = self._held[full_name] = self._beside.start(self._hold(full_name, program), f"temporary VO {full_name}")
                kept.callback(self._held.pop, full_name)
                task.add_done_callback(lambda _task: kept.close())
        return record | {
            "job": job,
            "vo": self._api.vo,
            "full_name": full_name,
            "path": str(GRID_FILES / self._api.vo / record["name"]),
        }

    async def end(self, call: ServerCall) -> Any:
        """End the temporary VO `{name}`. If no core node answers, the lease of one that is held here runs out."""
        if (task := self._held.get(str(call.params.get("name")))) is not None:
            task.cancel()
        return await self._ask_cda("end_temporary_vo", call.params)

    async def _live_job(self, name: str) -> tuple[str, bool]:
        first, *others = await self._api.get([name])
        if others:
            raise UsageError(f"{name} is an array", "name one job, for example one that was submitted with --after this array")
        if first.has_ended or first.user != self._api.user:
            raise UsageError(f"job {first.job} has ended, or is not yours", "see `xos ps`")
        return first.job, first.detached

    async def _wait_job(self, job: str) -> None:
        async def warn(line: str) -> None:
            log.info("%s", line)

        while True:
            try:
                await self._api.wait([job], warn=warn)
            except XosError as error:
                log.info("the job %s of a temporary VO: %s", job, error)
                if not error.retry:
                    return
                await asyncio.sleep(RENEW_S)
            else:
                return

    async def _hold(self, full_name: str, program: Awaitable[None]) -> None:
        """Renew the lease until the program has ended, then end the VO. If that fails, the lease runs out."""
        ended = asyncio.ensure_future(program)
        try:
            while not ended.done():
                await asyncio.wait([ended], timeout=RENEW_S)
                try:
                    await self._ask_cda("end_temporary_vo" if ended.done() else "renew_temporary_vo", {"name": full_name})
                except XosError as error:
                    if error.code == NotFound.code:
                        return
                    log.info("temporary VO %s: %s", full_name, error)
        finally:
            await cancel_all([ended])


async def _wait_exit(pidfd: int) -> None:
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(pidfd, ended.set)
    try:
        await ended.wait()
    finally:
        loop.remove_reader(pidfd)
