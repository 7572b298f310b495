"""Sockets in the network of a job, used from outside: a socket stays in the network in which it was made. Source: network_namespaces(7)."""

from __future__ import annotations

import ctypes
import os
import socket
from concurrent.futures import ThreadPoolExecutor

CLONE_NEWNET = 0x40000000

_libc = ctypes.CDLL(None, use_errno=True)


def tcp_socket_in(netns: str) -> socket.socket:
    """Return a new, non-blocking IPv4 socket of the network at this path. Raises OSError."""

    def make() -> socket.socket:
        with open(netns, "rb") as network:
            if _libc.setns(network.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), netns)
        return socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)

    with ThreadPoolExecutor(1) as thread:  # it changes that thread for good, so the thread ends
        return thread.submit(make).result()
