"""What a node and the job manager tell each other so that metadata servers know where jobs' tickets count (`xtreemfs.mrc.placements`)."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

import msgspec

from xtreemos.aem.manager.model import SYSTEM, Query, QueryReply, decode, encode
from xtreemos.errors import RemoteError, Unreachable, UsageError
from xtreemos.fabric import subjects
from xtreemos.fabric.rpc import ServerCall
from xtreemos.foundation.placed import Answer, Grant, Question
from xtreemos.node.jobs.running import Running
from xtreemos.node.vo.runtime import VoRuntime

log = logging.getLogger(__name__)

ASK_S: Final = 2.0


class Placed:
    """Passes the questions of this node's metadata servers on to the managers of their VOs."""

    def __init__(self, vos: Mapping[str, VoRuntime]) -> None:
        self._vos = vos

    async def ask(self, call: ServerCall) -> Any:
        """`files.placed {vo, question}` of root on a core node: the manager's `{grants, is_new}` for the `{claims, grace_s}` of a metadata server."""
        runtime = self._vos.get(str(call.params.get("vo")))
        if runtime is None or runtime.secrets is None:
            raise Unreachable("this node is no core node of that VO, or does not serve it yet")
        try:
            question = msgspec.convert(call.params.get("question"), Question)
        except msgspec.ValidationError as error:
            raise UsageError(f"bad parameters: {error}") from error
        return msgspec.to_builtins(await ask_manager(runtime, question))


async def ask_manager(runtime: VoRuntime, question: Question) -> Answer:
    """On a core node: ask the manager where the tickets of jobs count."""
    try:
        return msgspec.convert(
            await _ask(runtime, subjects.question(SYSTEM, "placed"), "placed", msgspec.to_builtins(question)), Answer
        )
    except RemoteError as error:
        if error.code != UsageError.code:
            raise
    # An older manager has no such method. Until the core nodes are upgraded, tickets count as they did before.
    return Answer([Grant(by_ticket=True)] * len(question.claims))


@contextlib.asynccontextmanager
async def files_at(runtime: VoRuntime, running: Running, target: str) -> AsyncIterator[None]:
    """Let the target of a detached job's move use the job's files. It loses them again if the move fails."""
    await _announce(runtime, running, target)
    try:
        yield
    except Exception:
        await _announce(runtime, running, "")
        raise


async def _announce(runtime: VoRuntime, running: Running, target: str) -> None:
    if not running.detached:
        return
    try:
        await _ask(
            runtime, subjects.cda("node", runtime.node, subjects.MOVING), subjects.MOVING, {"job": running.job, "target": target}
        )
    except (
        Unreachable,
        RemoteError,
    ) as error:  # an older manager does not listen; under a newer one the restore fails, and the job stays
        log.info("the manager has not noted that %s moves to %r: %s", running.key, target, error)


async def _ask(runtime: VoRuntime, subject: str, method: str, params: dict[str, Any]) -> Any:
    reply = decode(await runtime.fabric.request(subject, encode(Query(method=method, params=params)), ASK_S), QueryReply)
    if reply.error is not None:
        raise RemoteError(reply.error)
    return reply.result
