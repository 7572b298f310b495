"""The relay of a core node: joins callers to nodes that can only call out. It sees ciphertext only, and carries a bounded rate for each node.

Such a node keeps a *line* here, an open call. A caller gets a ticket, the node another one by its line; both connect anew (`fabric.meeting`).
All of a node's connections end with its line: when it is revoked, too.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from xtreemos.errors import TryLater, UsageError
from xtreemos.fabric.meeting import JOINED, MEET_S, TICKET_BYTES, read_ticket
from xtreemos.fabric.rpc import Handler, NoConnection, ServerCall
from xtreemos.fabric.rpcsockets import bear_stalls, keep_alive
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.util.shares import may_take
from xtreemos.names import serves
from xtreemos.node.component import Component
from xtreemos.node.jobs.service import NotForYou, guarded

log = logging.getLogger(__name__)

CONNECTIONS_MAX: Final = 256  # of one node
EACH_MAX: Final = 64  # of one caller to it
PIECE_BYTES: Final = 256 * 1024
BURST_S: Final = 0.25


@dataclass(slots=True)
class Allowance:
    """Keeps bytes to a rate. Pure."""

    bytes_per_s: float
    carried_bytes: int = 0
    _paid_until_s: float = 0.0

    def spend(self, count: int, now_s: float) -> float:
        """Count bytes that were carried; return how long to wait before the next ones."""
        self.carried_bytes += count
        self._paid_until_s = max(self._paid_until_s, now_s - BURST_S) + count / self.bytes_per_s
        return max(0.0, self._paid_until_s - now_s)


@dataclass(slots=True)
class _Line:
    call: ServerCall
    allowance: Allowance
    callers: list[str] = field(default_factory=list)
    joins: Tasks = field(default_factory=Tasks)


class Relay(Component):
    """Of one node. `rate(vo)`: bytes a second that it carries for each node of that VO, 0 if it is no relay of it."""

    def __init__(self, rate: Callable[[str], int]) -> None:
        self._rate = rate
        self._lines: dict[tuple[str, str], _Line] = {}
        self._tickets: dict[bytes, asyncio.Future[socket.socket]] = {}

    def methods(self) -> dict[str, Handler]:
        """Return the table for the TLS listener."""
        return {
            "relay.line": guarded(frozenset({"node", "personal"}), self._line),
            "relay.open": guarded(frozenset({"user", "node", "personal"}), self._open),
            "relay.list": guarded(frozenset({"user"}), self._list),
        }

    async def _list(self, call: ServerCall) -> Any:
        """`relay.list` of a user: `{nodes}`, rows `{node, connections, bytes, bytes_per_s_max}` of what this relay carries for his VO."""
        return {"nodes": [row for row in self.statistics(call.caller.vo) if serves(row["node"], call.caller.name)]}

    def statistics(self, vo: str) -> list[dict[str, Any]]:
        """Return a row for each node of a VO that has a line here."""
        return [
            {"node": node, "connections": len(line.callers), "bytes": line.allowance.carried_bytes, "bytes_per_s_max": line.allowance.bytes_per_s}
            for (of, node), line in sorted(self._lines.items())
            if of == vo
        ]

    async def _line(self, call: ServerCall) -> Any:
        """`relay.line` of a node: stays open. EVENT `{type: "open"}`, then `{type: "call", ticket, door, address}` for each caller."""
        key, rate = (call.caller.vo, call.caller.name), self._rate(call.caller.vo)
        if rate <= 0:
            raise TryLater(f"this node is no relay of VO {call.caller.vo}", "ask a core node")
        if (before := self._lines.get(key)) is not None:
            before.call.peer.close()
        line = self._lines[key] = _Line(call, Allowance(rate))
        call.send_event({"type": "open"})
        try:
            await asyncio.shield(call.peer.lost)
        finally:
            line.joins.cancel()
            if self._lines.get(key) is line:
                del self._lines[key]

    async def _open(self, call: ServerCall) -> Any:
        """`relay.open {node, door}` of a user or node of the same VO: `{ticket}`, good once and for 5 s, for the node's `rpc` or `ssh`; for nodes also `osd`."""
        node, door, who = str(call.params.get("node")), call.params.get("door"), str(call.caller)
        line = self._lines.get((call.caller.vo, node))
        if not serves(node, call.caller.member) or (call.caller.kind == "personal" and door != "osd"):
            raise NotForYou(f"{who} may not reach this door of node {node[:64]}")
        if door not in ("rpc", "ssh") and (door != "osd" or call.caller.kind == "user"):
            raise UsageError("a node has the doors rpc and ssh, and for other nodes osd")
        if line is None:
            raise NoConnection(f"node {node[:64]} has no line to this relay")
        own = line.callers.count(who)
        if own >= EACH_MAX or not may_take(own, CONNECTIONS_MAX - len(line.callers)):
            raise TryLater(f"this relay carries too many connections to node {node}", "end some")
        tickets = [secrets.token_bytes(TICKET_BYTES) for _end in range(2)]
        ends = [self._tickets.setdefault(ticket, asyncio.get_running_loop().create_future()) for ticket in tickets]

        def over(_task: object) -> None:
            line.callers.remove(who)
            for ticket, end in zip(tickets, ends, strict=True):
                self._tickets.pop(ticket, None)
                if end.done():
                    end.result().close()

        if call.caller.kind == "node" and door == "rpc":  # it may carry a job's memory; the line shows whether the node is dead
            ends[1].add_done_callback(lambda end: bear_stalls(end.result()))
        line.callers.append(who)
        line.joins.start(_join(ends, line.allowance), f"relay {who} to {node}").add_done_callback(over)
        line.call.send_event({"type": "call", "ticket": tickets[1], "door": door, "address": call.caller.address})
        return {"ticket": tickets[0]}

    async def take(self, sock: socket.socket) -> None:
        """Take a connection that begins with `meeting.MARK`. Raises OSError: it has no ticket of ours."""
        end = self._tickets.pop(await read_ticket(sock), None)
        if end is None:
            raise ConnectionRefusedError("it has no ticket for the relay")
        keep_alive(sock)
        end.set_result(sock)


async def _join(ends: list[asyncio.Future[socket.socket]], allowance: Allowance) -> None:
    _there, missing = await asyncio.wait(ends, timeout=MEET_S)
    if missing:
        return
    await carry(ends[0].result(), ends[1].result(), allowance, JOINED)


async def carry(one: socket.socket, other: socket.socket, allowance: Allowance, first: bytes = b"") -> None:
    """Say `first` to both, then copy between them until both have ended or one breaks."""
    try:
        async with asyncio.TaskGroup() as ways:
            ways.create_task(_copy(one, other, allowance, first))
            ways.create_task(_copy(other, one, allowance, first))
    except* OSError as broken:  # the other end hears it by the end of its own connection
        log.debug("a relayed connection has ended: %s", broken.exceptions[0])


async def _copy(source: socket.socket, target: socket.socket, allowance: Allowance, first: bytes) -> None:
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(target, first)
    while data := await loop.sock_recv(source, PIECE_BYTES):
        await loop.sock_sendall(target, data)
        await asyncio.sleep(allowance.spend(len(data), time.monotonic()))
    target.shutdown(socket.SHUT_WR)
