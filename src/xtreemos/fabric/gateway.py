"""The handshake with a gateway, which forwards TCP for machines without a way out (`node/slurm/forwarding.py`).

The gateway sends a nonce. The client answers with an HMAC of nonce and target, and the target `HOST:PORT`, padded with zeros. The
gateway sends CONNECTED and then copies bytes, or it closes the connection. The bytes are TLS between the two ends.
"""

from __future__ import annotations

import asyncio
import functools
import hmac
import os
import socket
from pathlib import Path
from typing import Final

import msgspec

VARIABLE: Final = "XOS_GATEWAY"
NONCE_BYTES: Final = 16
_PROOF_BYTES: Final = 32
_TARGET_BYTES: Final = 262
REQUEST_BYTES: Final = _PROOF_BYTES + _TARGET_BYTES
CONNECTED: Final = b"C"


class Gateway(msgspec.Struct, frozen=True):
    """Where a gateway listens, and the key that opens it."""

    host: str
    port: int
    key: bytes


def configured() -> Gateway | None:
    """Return the gateway through which this process reaches the grid, if it has one. Raises OSError."""
    return _read(path) if (path := os.environ.get(VARIABLE)) else None


@functools.cache
def _read(path: str) -> Gateway:
    try:
        return msgspec.json.decode(Path(path).read_bytes(), type=Gateway)
    except msgspec.DecodeError as error:
        raise OSError(f"{path} describes no gateway") from error


def request(key: bytes, nonce: bytes, host: str, port: int) -> bytes:
    """Return a client's answer to the nonce."""
    target = f"{host}:{port}".encode().ljust(_TARGET_BYTES, b"\0")
    return hmac.digest(key, nonce + target, "sha256") + target


def target_of(key: bytes, nonce: bytes, said: bytes) -> tuple[str, int] | None:
    """Return the host and port of a request; None if it is forged or malformed."""
    proof, target = said[:_PROOF_BYTES], said[_PROOF_BYTES:]
    if not hmac.compare_digest(proof, hmac.digest(key, nonce + target, "sha256")):
        return None
    host, _colon, port = target.rstrip(b"\0").rpartition(b":")
    return (host.decode(), int(port)) if host.isascii() and port.isdigit() and 0 < int(port) < 1 << 16 else None


async def receive(sock: socket.socket, count: int) -> bytes:
    """Read exactly `count` bytes. Raises OSError."""
    said = b""
    while len(said) < count:
        if not (more := await asyncio.get_running_loop().sock_recv(sock, count - len(said))):
            raise ConnectionRefusedError("the handshake with the gateway was broken off")
        said += more
    return said


async def ask(sock: socket.socket, key: bytes, host: str, port: int) -> None:
    """Turn a new connection to a gateway into one to the target, or close it and raise OSError."""
    try:
        await asyncio.get_running_loop().sock_sendall(sock, request(key, await receive(sock, NONCE_BYTES), host, port))
        if await receive(sock, 1) != CONNECTED:
            raise ConnectionRefusedError("another program has the gateway's port")
    except BaseException:
        sock.close()
        raise
