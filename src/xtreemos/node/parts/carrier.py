"""Carries the packets of one part between its tun device and the nodes of the other parts."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Iterator, Sequence

from xtreemos.aem.agent.nodes import NodePool
from xtreemos.aem.jobspec import Part
from xtreemos.errors import XosError
from xtreemos.fabric.rpc import Call
from xtreemos.foundation.cancelling import Tasks
from xtreemos.foundation.frames import CHUNK_BYTES
from xtreemos.node.parts.layout import NETWORK

log = logging.getLogger(__name__)

PACKET_BYTES_MAX = 65535
HEADER_BYTES = 20
READS_MAX = 32  # in one turn of the loop
UNSENT_BYTES_MAX = 1 << 20  # to one node; more is dropped, which tells TCP in the job to slow down
WAITING_MAX = 16  # packets, while there is no connection
AGAIN_S = 0.2
TCP_NOTSENT_LOWAT = 25


def tune(sock: socket.socket) -> None:
    """Make a connection fit to carry TCP: little waits in it, and a lost packet does not slow all streams inside."""
    sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 128 * 1024)
    with contextlib.suppress(FileNotFoundError, PermissionError):  # this kernel has none
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")


def receiver(packet: bytes | memoryview) -> int | None:
    """Return the number of the part that an IP packet is for. Pure."""
    return packet[19] - 1 if len(packet) >= HEADER_BYTES and packet[0] >> 4 == 4 and packet[16:19] == NETWORK else None


def packets(data: bytes | memoryview) -> Iterator[memoryview]:
    """Cut IPv4 packets that follow one another, by the lengths that they say; stops at one that cannot be. Pure."""
    rest = memoryview(data)
    while HEADER_BYTES <= (size := int.from_bytes(rest[2:4], "big")) <= len(rest):
        yield rest[:size]
        rest = rest[size:]


class Carrier:
    """Of one part, until `close`. It takes over the descriptor and the pool. `nodes`: of all parts, in their order."""

    def __init__(self, tun: int, part: Part, user: str, nodes: Sequence[str], pool: NodePool) -> None:
        self.nodes = nodes
        self._tun = tun
        self._part = part
        self._user = user
        self._pool = pool
        self._links: dict[int, Call] = {}
        self._waiting: dict[int, list[bytes]] = {}
        self._beside = Tasks()
        asyncio.get_running_loop().add_reader(tun, self._on_readable)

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
        for to, batch in batches.items():
            self._send(to, batch)

    def _send(self, to: int, batch: list[bytes]) -> None:
        link = self._links.get(to)
        if link is None:
            if to not in self._waiting:
                self._beside.start(self._link(to), f"link to part {to} of {self._part.of}")
            self._waiting[to] = [*self._waiting.get(to, ()), *batch][:WAITING_MAX]
            return
        step = CHUNK_BYTES // PACKET_BYTES_MAX
        for at in range(0, len(batch), step):
            if link.peer.unsent_bytes < UNSENT_BYTES_MAX:
                link.send_data(0, 0, b"".join(batch[at : at + step]))

    async def _link(self, to: int) -> None:
        """Connect, and stay until that ends; the next packet begins anew."""
        try:
            asked = {"job": self._part.of, "user": self._user, "to": to, "from": self._part.index}
            call = await self._pool.open(self.nodes[to], "part.link", asked)
            await call.receive()
            self._links[to] = call
            self._send(to, self._waiting.pop(to))
            await call.result()
        except XosError as error:
            log.info("part %d of %s has no link to node %s: %s", self._part.index, self._part.of, self.nodes[to], error)
            self._links.pop(to, None)
            self._waiting.setdefault(to, [])
            await asyncio.sleep(AGAIN_S)
        self._links.pop(to, None)
        self._waiting.pop(to, None)

    def deliver(self, data: bytes | memoryview) -> bool:
        """Give the part packets that came for it; False: it has ended."""
        for packet in packets(data) if self._tun >= 0 else ():
            if receiver(packet) == self._part.index:
                with contextlib.suppress(OSError):  # the kernel does not take it: lost, as on a wire
                    os.write(self._tun, packet)
        return self._tun >= 0

    async def close(self) -> None:
        """Carry no more."""
        asyncio.get_running_loop().remove_reader(self._tun)
        os.close(self._tun)
        self._tun = -1
        await self._beside.close()
        await self._pool.close()
