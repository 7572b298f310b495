"""`ssh CLUSTER`: connects ssh to the least busy machine, and vouches for its sessions there while ssh runs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import time
from typing import Final

from xtreemos.aem import cluster_login
from xtreemos.aem.agent.login.session import Session
from xtreemos.aem.agent.ssh.sshclients import SshClient, tcp_sockets
from xtreemos.aem.discovery import groups
from xtreemos.aem.discovery.need import SOME, Need
from xtreemos.aem.discovery.nodes import ALL_NODES, CONNECT_S, GATHER_S, Candidate, NodePool, NoNode
from xtreemos.aem.discovery.registry import RegistryView, narrowed
from xtreemos.aem.scheduling.fit import explain
from xtreemos.errors import XosError
from xtreemos.fabric.rpcsockets import reached
from xtreemos.foundation.cancelling import Tasks
from xtreemos.foundation.reaping import start_ticks
from xtreemos.names import check_full_node
from xtreemos.vo.children import Ticket, sign_ticket
from xtreemos.vo.limits import Limits

log = logging.getLogger(__name__)

LOOK_S: Final = 2.0


class ClusterDoor:
    """Of one log-in."""

    def __init__(self, session: Session, pool: NodePool, registry: RegistryView, beside: Tasks) -> None:
        self._session = session
        self._pool = pool
        self._registry = registry
        self._beside = beside
        self._clients: dict[tuple[str, str], set[SshClient]] = {}
        """By cluster and machine."""

    async def connect(self, cluster: str, pid: int) -> tuple[str, socket.socket]:
        """Return a machine, and a connection to its sshd for the ssh process `pid`. Raises NoNode, Unreachable."""
        where = await narrowed(self._registry, groups.query_of(check_full_node(cluster)))
        failures = []
        for one in self._pool.ordered(await self._pool.ask(where, ALL_NODES, GATHER_S, Need(limit=SOME)), ()):
            try:
                await self._pool.verify(one.node, where)
                sock = await self._sshd_of(one)
            except (XosError, OSError) as error:
                failures.append((one.node, str(error)))
                continue
            if (cluster, one.node) not in self._clients:
                self._beside.start(self._attend(cluster, one.node), f"sessions on {one.node}")
            client = SshClient(one.node, pid, start_ticks(pid), frozenset({os.fstat(sock.fileno()).st_ino}))
            self._clients.setdefault((cluster, one.node), set()).add(client)
            return one.node, sock
        raise NoNode(f"no machine of cluster {cluster} takes a log-in", explain(failures) or "see `xos nodes --machines`")

    async def _sshd_of(self, one: Candidate) -> socket.socket:
        if one.facts.get("drained"):  # scp would not show its refusal
            raise NoNode("it is drained")
        if not one.ssh:
            raise NoNode("it has no sshd")
        return await (self._pool.door(one.node, "ssh") if one.relays else reached(one.address, one.ssh, CONNECT_S))

    def _has_clients(self, cluster: str, node: str) -> bool:
        connections = tcp_sockets()
        left = self._clients[cluster, node] = {one for one in self._clients[cluster, node] if one.is_connected(connections)}
        return bool(left)

    async def _attend(self, cluster: str, node: str) -> None:
        vouching = self._beside.start(self._vouch_for_ever(cluster, node), f"vouch on {node}")
        while self._has_clients(cluster, node):  # nothing announces the end of another process's socket
            await asyncio.sleep(LOOK_S)
        vouching.cancel()
        del self._clients[cluster, node]

    async def _vouch_for_ever(self, cluster: str, node: str) -> None:
        where = groups.query_of(cluster)
        while True:
            try:
                with contextlib.closing(await self._pool.open(node, "cluster.attend", {})) as call:
                    async for seed in call.events():
                        await self._pool.verify(node, where)
                        job, now = cluster_login.job_of(self._session.credentials.sid, node, str(seed)), int(time.time())
                        limits = Limits(where=where, started_at=now)
                        ticket = sign_ticket(Ticket(job, node, now, limits), self._session.issued)
                        await self._pool.call(node, "cluster.vouch", {"job": job, "ticket": ticket})
            except XosError as error:  # xosd may be restarting
                log.info("the sessions on node %s cannot start jobs: %s", node, error)
            await asyncio.sleep(LOOK_S)
