"""Carries the packets of one part between its tun device and the nodes of the other parts."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import time
from collections.abc import Sequence

from xtreemos.aem.agent.nodes import NodePool
from xtreemos.aem.jobspec import Part, without
from xtreemos.errors import XosError
from xtreemos.fabric.rpc import Call
from xtreemos.foundation import netsockets
from xtreemos.foundation.cancelling import Tasks
from xtreemos.foundation.frames import CHUNK_BYTES
from xtreemos.node.parts.direct import Direct
from xtreemos.node.parts.packets import knocks, packets, receiver, reset

log = logging.getLogger(__name__)

PACKET_BYTES_MAX = 65535
READS_MAX = 32  # in one turn of the loop
UNSENT_BYTES_MAX = 1 << 20  # to one node; more is dropped, which tells TCP in the job to slow down
WAITING_MAX = 16  # packets, while there is no connection
AGAIN_S = 0.2
TELL_S = 10.0
QUIET_S = 1.0  # what a part wrote last may be on its way still: it is gone when no packet came for so long
LINGER_S = 30.0
TCP_NOTSENT_LOWAT = 25


def tune(sock: socket.socket) -> None:
    """Make a connection fit to carry TCP: little waits in it, and a lost packet does not slow all streams inside."""
    sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 128 * 1024)
    with contextlib.suppress(FileNotFoundError, PermissionError):  # this kernel has none
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")


class Carrier:
    """Of one part, until `close`. It takes over the descriptor and the pool. `nodes`: of all parts, in their order; "" for one that is gone."""

    def __init__(self, tun: int, part: Part, user: str, nodes: Sequence[str], pool: NodePool, direct: Direct) -> None:
        self.nodes = nodes
        self.part = part
        self.direct = direct
        self._tun = tun
        self._user = user
        self._pool = pool
        self._links: dict[int, Call] = {}
        self._waiting: dict[int, list[bytes]] = {}
        self._busy_s = 0.0
        self._beside = Tasks()
        asyncio.get_running_loop().add_reader(tun, self._on_readable)

    def _asked(self, to: int) -> dict[str, object]:
        return {"job": self.part.of, "user": self._user, "to": to, "from": self.part.index}

    def go_by(self, nodes: Sequence[str]) -> None:
        """Parts have come or gone. Connections to those that are gone are reset."""
        gone = [index for index, (was, now) in enumerate(zip(self.nodes, nodes, strict=False)) if was and not now]
        self.nodes = nodes
        for index in gone:
            self._beside.start(self._mourn(index), f"part {index} of {self.part.of} is gone")

    async def _mourn(self, index: int) -> None:
        await self.direct.forget(index)
        with contextlib.suppress(OSError):  # this part has ended, too
            self.deliver(b"".join(knocks(netsockets.tcp_table(self.direct.netns), index)))

    async def tell(self, nodes: Sequence[str], but: int | None = None) -> None:
        """Tell the other parts where the parts are."""

        async def tell_one(to: int, node: str) -> None:
            try:
                await self._pool.call(node, "part.news", {**self._asked(to), "nodes": nodes}, TELL_S)
            except XosError as error:
                log.debug("part %d of %s hears no news: %s", to, self.part.of, error)

        await asyncio.gather(*(tell_one(to, node) for to, node in enumerate(nodes) if node and to not in (self.part.index, but)))

    def _on_readable(self) -> None:
        batches: dict[int, list[bytes]] = {}
        for _ in range(READS_MAX):
            try:
                packet = os.read(self._tun, PACKET_BYTES_MAX)
            except BlockingIOError:
                break
            except OSError:  # the device has gone with its network
                asyncio.get_running_loop().remove_reader(self._tun)
                break
            if (to := receiver(packet)) is not None and 0 <= to < len(self.nodes):
                batches.setdefault(to, []).append(packet)
        self._busy_s = time.monotonic()
        for to, batch in batches.items():
            if self.nodes[to]:
                self._send(to, batch)
            else:
                self.deliver(b"".join(filter(None, map(reset, batch))))

    def _send(self, to: int, batch: list[bytes]) -> None:
        link = self._links.get(to)
        if link is None:
            if to not in self._waiting:
                self._beside.start(self._link(to), f"link to part {to} of {self.part.of}")
            self._waiting[to] = [*self._waiting.get(to, ()), *batch][:WAITING_MAX]
            return
        step = CHUNK_BYTES // PACKET_BYTES_MAX
        for at in range(0, len(batch), step):
            if link.peer.unsent_bytes < UNSENT_BYTES_MAX:
                link.send_data(0, 0, b"".join(batch[at : at + step]))

    async def _link(self, to: int) -> None:
        """Connect, and stay until that ends; the next packet begins anew."""
        try:
            call = await self._pool.open(self.nodes[to], "part.link", self._asked(to))
            offer = (await call.receive()).body.get("direct")
            self._links[to] = call
            self._send(to, self._waiting.pop(to))
            if offer and self.nodes[to]:
                await self.direct.take(to, offer)
            await call.result()
        except XosError as error:
            log.info("part %d of %s has no link to node %s: %s", self.part.index, self.part.of, self.nodes[to], error)
            self._links.pop(to, None)
            self._waiting.setdefault(to, [])
            await asyncio.sleep(AGAIN_S)
        self._links.pop(to, None)
        self._waiting.pop(to, None)

    def deliver(self, data: bytes | memoryview) -> bool:
        """Give the part packets that came for it; False: it has ended."""
        for packet in packets(data) if self._tun >= 0 else ():
            if receiver(packet) == self.part.index:
                with contextlib.suppress(OSError):  # the kernel does not take it: lost, as on a wire
                    os.write(self._tun, packet)
        return self._tun >= 0

    async def close(self) -> None:
        """The part has ended: carry its last packets, tell the others, and then carry no more."""
        end_s = time.monotonic() + LINGER_S
        self._busy_s = time.monotonic()
        while (left_s := min(end_s, self._busy_s + QUIET_S) - time.monotonic()) > 0:
            await asyncio.sleep(left_s)
        await self.tell(without(self.nodes, self.part.index))
        asyncio.get_running_loop().remove_reader(self._tun)
        os.close(self._tun)
        self._tun = -1
        await self._beside.close()
        await self._pool.close()
