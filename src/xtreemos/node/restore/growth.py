"""Asks the nodes of a backup whether their grid has grown to three core nodes. Only a schedule notes that in the repository at once."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Awaitable, Collection, Sequence
from typing import Any, Final

import msgspec

from xtreemos.errors import UsageError, XosError
from xtreemos.fabric import rpc
from xtreemos.foundation.paths import RPC_PORT
from xtreemos.vo.client.cda_client import CdaClient
from xtreemos.vo.model import PublicNode
from xtreemos.vo.pki.tls import client_context, identify_node
from xtreemos.vo.pki.x509 import vo_dns
from xtreemos.vo.records.document import Trust

log = logging.getLogger(__name__)

ASKED_MAX: Final = 32
ANSWER_S: Final = 10.0


class _Facts(msgspec.Struct):
    endpoints: list[str]


async def refuse_grown(trust: Trust, nodes: Sequence[PublicNode], known: Collection[str]) -> None:
    """Raise UsageError if one of several core nodes answers at an endpoint that the backup does not know.

    A node only names endpoints. The core node there must prove itself, so no node can prevent a restore.
    """
    others = [node for node in nodes if not node.core and node.addresses]
    asked = random.sample(others, min(len(others), ASKED_MAX))
    answers = await asyncio.gather(*(_endpoints(_ask_node(trust, node)) for node in asked))
    named = sorted({endpoint for answer in answers for endpoint in answer[:3]}.difference(known))
    clients = [CdaClient(trust, [endpoint]) for endpoint in named]
    for endpoint, cores in zip(named, await asyncio.gather(*(_endpoints(one.ask("grid.facts")) for one in clients)), strict=True):
        if len(cores) > 1:
            raise UsageError(
                f"VO {trust.vo} has grown to three core nodes since this backup, and one of them runs at {endpoint}",
                "replace the lost one with `xos join --core`",
            )


async def _ask_node(trust: Trust, node: PublicNode) -> Any:
    """Ask anonymously: the restored node's certificate may have expired, or have been revoked."""
    identify = identify_node(trust, time.time, node.name)
    peer = await rpc.connect_tls(node.addresses[0], RPC_PORT, client_context(trust, None), vo_dns(trust.vo), identify=identify)
    with contextlib.closing(peer):
        return await peer.call("grid.facts")


async def _endpoints(answer: Awaitable[Any]) -> list[str]:
    try:
        return msgspec.convert(await asyncio.wait_for(answer, ANSWER_S), _Facts).endpoints
    except (XosError, TimeoutError, ValueError) as error:
        log.debug("a machine does not name the core nodes: %s", error)
        return []
