"""A login node's gateway, on loopback."""

import asyncio
import socket

import pytest

from xtreemos.fabric import gateway
from xtreemos.fabric.rpcsockets import reached_by
from xtreemos.node.slurm.forwarding import Forwarder

HOST, KEY = "127.0.0.1", b"k" * 32


async def through(key, allowed):
    with socket.create_server((HOST, 0)) as target:
        listener = socket.create_server((HOST, 0))
        forwarder = Forwarder(listener, KEY, lambda host: asyncio.sleep(0, host in allowed))
        try:
            with await reached_by(gateway.Gateway(*listener.getsockname(), key), *target.getsockname(), 60) as near:
                with target.accept()[0] as far:
                    far.sendall(b"hello")
                return await gateway.receive(near, 5)
        finally:
            await forwarder.close()


def test_the_gateway_forwards_only_with_its_key_and_only_to_the_vo():
    assert asyncio.run(through(KEY, [HOST])) == b"hello"
    for key, allowed in [(b"another", [HOST]), (KEY, [])]:
        with pytest.raises(ConnectionRefusedError):
            asyncio.run(through(key, allowed))
    assert gateway.target_of(KEY, b"new nonce", gateway.request(KEY, b"old nonce", HOST, 1)) is None
