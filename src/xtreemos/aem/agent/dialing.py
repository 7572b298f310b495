"""Connections to a service, for `xos forward` and for jobs: whichever of its copies answers first gets one."""

from __future__ import annotations

import asyncio
import functools
import itertools
import socket
import time
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.aem.agent.nodes import NodePool, NoNode
from xtreemos.errors import TryLater, XosError
from xtreemos.fabric.rpc import ClientCall
from xtreemos.fabric.tunnel import Tunnel, Wire
from xtreemos.vo.relayed import first_of

PATIENCE_S: Final = 10.0  # for a copy that starts or moves
AGAIN_S: Final = 0.1


class Dialer:
    """Of one log-in, or of one VO on a node; `here` is the node that is asked first."""

    def __init__(self, pool: NodePool, here: str) -> None:
        self._pool = pool
        self._here = here
        self._turns = itertools.count()

    async def join(self, sock: socket.socket | Wire, name: str, proof: Mapping[str, Any]) -> None:
        """Carry a socket's bytes to a service and back, until they end. Raises XosError: why there is no connection, or it broke."""
        call = await self._dial(name, proof)
        try:
            await Tunnel(call, sock).run()
        finally:
            call.close()

    async def knock(self, name: str) -> None:
        """Return if a service takes a connection. Raises XosError."""
        (await self._dial(name, {}, 0.0)).close()

    async def _dial(self, name: str, proof: Mapping[str, Any], patience_s: float = PATIENCE_S) -> ClientCall:
        end_s = time.monotonic() + patience_s
        while True:
            try:
                nodes = sorted(one.node for one in await self._pool.candidates(f"services=='{name}'", None))
                at = next(self._turns) % len(nodes)
                nodes = sorted([*nodes[at:], *nodes[:at]], key=lambda node: node != self._here)
                return await first_of([functools.partial(self._ask, node, {"name": name, **proof}) for node in nodes])
            except XosError as error:
                if not error.retry or time.monotonic() > end_s:
                    raise TryLater(f"no job of service {name} runs", "see `xos services`") if isinstance(error, NoNode) else error from None
            await asyncio.sleep(AGAIN_S)

    async def _ask(self, node: str, params: dict[str, Any]) -> ClientCall:
        call = None
        try:
            call = await self._pool.open(node, "service.connect", params)
            await call.receive()
        except BaseException as error:
            if call is not None:
                call.close()
            if isinstance(error, XosError):
                self._pool.forget(node)
            raise
        return call
