"""What a core node attests about services: where one runs, and for which user a node may call it."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import msgspec

from xtreemos.aem.manager.client import JobsClient
from xtreemos.errors import PermissionRefused, XosError
from xtreemos.fabric.rpc import Handler, ServerCall, params_as
from xtreemos.foundation.filescope import Scope
from xtreemos.foundation.placed import Question
from xtreemos.names import check_service
from xtreemos.node.component import Component
from xtreemos.node.files.placed import ask_manager
from xtreemos.node.jobs.service import guarded
from xtreemos.node.services.serving import record_of
from xtreemos.node.services.tickets import holder_of
from xtreemos.node.tree.rights import placed_here
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.serviceproof import OWN_PORTS, Origin, ServiceProof, sign_proof
from xtreemos.xtreemfs.errors import TicketRefused
from xtreemos.xtreemfs.ticket import session_behind


class Asked(msgspec.Struct, frozen=True):
    """Parameters of `service.proof`."""

    name: str
    job: str = ""
    submission: bytes = b""
    ticket: bytes = b""
    node: str = ""


class Authority(Component):
    """Of one node. A head says where a service runs, and only a core node signs proofs."""

    def __init__(self, vos: Mapping[str, VoRuntime]) -> None:
        self._vos = vos

    def methods(self) -> dict[str, Handler]:
        """Return the table for the TLS listener."""
        return {
            "service.find": guarded(frozenset({"user", "node"}), self._find),
            "service.proof": guarded(frozenset({"node"}), self._proof),
        }

    def _core(self, call: ServerCall) -> VoRuntime:
        runtime = self._vos[call.caller.vo]
        runtime.require_core()
        return runtime

    async def _find(self, call: ServerCall) -> Any:
        """`service.find {name}` of a user or node: `{nodes}`, where the manager has placed the service; `{}` if the manager is too old to say. Heads only."""
        runtime, name = self._vos[call.caller.vo], check_service(str(call.params.get("name")))
        if not runtime.is_head:
            runtime.require_core()
        record = record_of(runtime, name)
        if record is None:
            return {"nodes": []}
        nodes = await JobsClient(runtime.port, record.user, clock_s=time.monotonic).service(name)
        return {} if nodes is None else {"nodes": sorted({*nodes, *await runtime.managers.serving_elsewhere(record.user, name)})}

    async def _proof(self, call: ServerCall) -> Any:
        """`service.proof {name, job?, submission?, ticket?, node?}` of a node: `{proof}`, by which a node that runs a user's program calls that service for 10 minutes; with the name `@ports`, the ports of that user. Core nodes only.

        The proof is for the caller, or for `node`: a service's node asks so about an older node that has shown it a ticket.
        """
        runtime = self._core(call)
        asked = params_as(call, Asked)
        node, name = asked.node or call.caller.name, asked.name if asked.name == OWN_PORTS else check_service(asked.name)
        try:
            origin, scope = await _origin(runtime, asked, node)
            if name == OWN_PORTS and scope is not None:
                raise PermissionRefused("a job with --files cannot connect to the ports of other jobs")
        except XosError as error:
            if not error.retry:
                runtime.admission.refuse(str(call.caller), call.method, error.message, call.caller.address)
            raise
        return {"proof": sign_proof(ServiceProof(origin, name, node, int(time.time())), runtime.issued)}


async def _origin(runtime: VoRuntime, asked: Asked, node: str) -> tuple[Origin, Scope | None]:
    """Check that a user's program runs on `node`: a detached job by its placement, any other program by the user's ticket for that node.

    Return the program's credentials, and the volumes to which they are limited.
    """
    if asked.submission:
        word = await placed_here(runtime, asked.submission, asked.job, node)
        return Origin(word.signer.name, word.signer.sid, word.at, outlives_logout=True), word.limits.volumes if word.limits else {}
    holder = holder_of(runtime, asked.ticket, node)
    if holder.claim is not None and (await ask_manager(runtime, Question([holder.claim]))).grants == [None]:
        raise TicketRefused(f"no job of {holder.user} is placed on node {node[:64]}")
    return Origin(holder.user, holder.sid, session_behind(asked.ticket)[2], outlives_logout=bool(holder.job)), holder.volumes
