"""Two connections that meet at a relay, a core node's RPC port. Each begins with MARK and a ticket in place of a TLS hello.

The relay answers JOINED to both when both are there, and copies bytes from then on. What goes through it is TLS or ssh between the two ends.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Final

from xtreemos.fabric.rpcsockets import keep_alive, reached

MARK: Final = b"R"  # a TLS record begins with 0x14 to 0x17
TICKET_BYTES: Final = 16
JOINED: Final = b"J"
MEET_S: Final = 5.0


async def meet(host: str, port: int, ticket: bytes) -> socket.socket:
    """Return a connection to whoever shows the other ticket of a pair. Raises OSError, which TimeoutError is."""
    loop = asyncio.get_running_loop()
    sock = await reached(host, port, MEET_S)
    try:
        keep_alive(sock)
        async with asyncio.timeout(MEET_S):
            await loop.sock_sendall(sock, MARK + ticket)
            if await loop.sock_recv(sock, 1) != JOINED:
                raise ConnectionRefusedError("the relay has found nobody at the other end")
    except BaseException:
        sock.close()
        raise
    return sock


async def read_ticket(sock: socket.socket) -> bytes:
    """Read the mark with which a connection begins, and return the ticket behind it, short if it ends before. Not a byte more is read. Raises OSError."""
    said = b""
    while len(said) <= TICKET_BYTES and (more := await asyncio.get_running_loop().sock_recv(sock, 1 + TICKET_BYTES - len(said))):
        said += more
    return said[1:]
