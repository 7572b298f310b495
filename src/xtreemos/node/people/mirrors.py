"""Shows the TCP ports of lingering ssh sessions on the loopback of their user's other connections.

A connection gets its network before sshd knows the user, so the connections of one user cannot share a network.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from xtreemos.foundation.ipc.listener import accept_each
from xtreemos.foundation.linux import tcptable
from xtreemos.foundation.network.netsockets import tcp_socket_in, tcp_table
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.util.shares import may_take
from xtreemos.node.address.relay import Allowance, carry

log = logging.getLogger(__name__)

SOCKETS_MAX: Final = 256  # of the descriptors of xosd
SOCKETS_EACH_MAX: Final = 96
LISTENERS_EACH_MAX: Final = 32
BYTES_PER_S: Final = 100 << 20
CONNECT_S: Final = 5.0
_LOOPBACK_OF: Final = {"127.0.0.1": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::1": "::1", "::": "::1"}


class Network(NamedTuple):
    """The network of a connection, and its user."""

    path: str
    uid: int


class Mirror(NamedTuple):
    """A listener in `target` that leads to the same port in `source`."""

    source: Network
    address: tcptable.Address
    target: Network


def plan(tables: dict[Network, str], targets: Sequence[Network]) -> list[Mirror]:
    """Return the mirrors for the listeners in the TCP tables of the sources. Of two sources with one port, the first wins. Pure."""
    found: dict[tuple[Network, int], Mirror] = {}
    for source, table in tables.items():
        for one in tcptable.sockets_in(table):
            host, port = one.local
            if one.state == tcptable.LISTEN and one.uid == source.uid and host in _LOOPBACK_OF:  # a mirror is root's
                for target in targets:
                    if target.uid == source.uid and target != source:
                        found.setdefault((target, port), Mirror(source, (_LOOPBACK_OF[host], port), target))
    return list(found.values())


def may_grow(own: int, total: int) -> bool:
    """A user gets another socket only while holding less than half as many as are free, which leaves room for others. Pure."""
    return may_take(own, SOCKETS_MAX - total, ratio=0.5)


class Mirrors:
    """The listeners and their streams."""

    def __init__(self) -> None:
        self._listeners: dict[Mirror, Callable[[], None]] = {}
        self._streams: dict[tuple[Network, Network], Tasks] = {}
        self._sockets = Counter[int]()
        """The sockets of streams, by uid."""

    def update(self, sources: Sequence[Network], targets: Sequence[Network]) -> None:
        """Open and close listeners. A network that is no target loses its streams, too: another user may get it next."""
        counts = Counter(one.uid for one in targets)
        wanted = plan({one: _table_of(one) for one in sources if counts[one.uid] > 1}, targets)
        for mirror in self._listeners.keys() - wanted:
            self._listeners.pop(mirror)()
        for ends in [ends for ends in self._streams if not set(ends) <= set(targets)]:
            self._streams.pop(ends).cancel()
        counts = Counter[int]()
        for mirror in sorted(wanted, key=lambda one: one not in self._listeners):
            counts[uid := mirror.source.uid] += 1
            if mirror not in self._listeners and counts[uid] <= LISTENERS_EACH_MAX and self._has_room(uid):
                try:
                    self._listen(mirror)
                except OSError as error:  # usually the target has its own server on this port
                    log.debug("ssh: port %d of uid %d is not mirrored: %s", mirror.address[1], uid, error)

    def _has_room(self, uid: int) -> bool:
        own = self._sockets[uid] + sum(one.source.uid == uid for one in self._listeners)
        return self._sockets[uid] < SOCKETS_EACH_MAX and may_grow(own, self._sockets.total() + len(self._listeners))

    def _listen(self, mirror: Mirror) -> None:
        with tcp_socket_in(mirror.target.path) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(("127.0.0.1", mirror.address[1]))
            sock.listen()
            self._listeners[mirror] = accept_each(sock.dup(), functools.partial(self._accept, mirror))

    def _accept(self, mirror: Mirror, sock: socket.socket, _peer: object) -> None:
        if not self._has_room(uid := mirror.source.uid):
            log.info("ssh: uid %d has too many connections to lingering sessions", uid)
            sock.close()
            return

        def ended(_task: object) -> None:
            sock.close()
            self._sockets[uid] -= 2

        self._sockets[uid] += 2
        streams = self._streams.setdefault((mirror.source, mirror.target), Tasks())
        streams.start(_join(sock, mirror), "mirrored port").add_done_callback(ended)


def _table_of(network: Network) -> str:
    try:
        return tcp_table(network.path)
    except OSError as error:
        log.info("ssh: the ports of %s are unknown: %s", network.path, error)
        return ""


async def _join(client: socket.socket, mirror: Mirror) -> None:
    try:
        with tcp_socket_in(mirror.source.path, socket.AF_INET6 if ":" in mirror.address[0] else socket.AF_INET) as server:
            await asyncio.wait_for(asyncio.get_running_loop().sock_connect(server, mirror.address), CONNECT_S)
            for sock in (client, server):
                sock.setblocking(False)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await carry(client, server, Allowance(BYTES_PER_S))
    except OSError as error:
        log.debug("ssh: port %d of a lingering session does not answer: %s", mirror.address[1], error)
