"""The agents of jobs on this node, one for each user (`aem.agent.jobsagent`): starts them, and finds them again after a restart of this daemon."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from xtreemos.errors import TryLater
from xtreemos.fabric import rpc
from xtreemos.foundation.accounts import Account
from xtreemos.foundation.jobd.launch import init_path
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.tools import SYSTEM_PATH, as_user, modules
from xtreemos.node.people.scope import member_scope

Asked = Callable[[Account, rpc.ServerCall], Awaitable[Any]]


class Agents:
    """`methods` answer the calls of the agent of an account."""

    def __init__(self, paths: NodePaths, node: str, methods: Mapping[str, Asked]) -> None:
        self._paths = paths
        self._node = node
        self._methods = methods
        self._peers: dict[Account, rpc.Peer] = {}
        self._turn = asyncio.Lock()

    def _socket(self, account: Account) -> Path:
        return self._paths.run / "agents" / f"{account.uid}.sock"

    async def find(self, account: Account) -> rpc.Peer | None:
        """Return the connection to a user's agent, None if there is none."""
        async with self._turn:
            with contextlib.suppress(rpc.NoConnection):
                return await self._connect(account)
        return None

    async def need(self, account: Account) -> rpc.Peer:
        """Return the connection to a user's agent, which is started if there is none. Raises TryLater."""
        async with self._turn:
            with contextlib.suppress(rpc.NoConnection):
                return await self._connect(account)
            try:
                await asyncio.to_thread(self._start, account)
            except (OSError, subprocess.CalledProcessError) as error:
                raise TryLater(f"node {self._node} cannot start an agent for your jobs: {error}", "tell its owner") from error
            return await self._connect(account)

    async def _connect(self, account: Account) -> rpc.Peer:
        peer = self._peers.pop(account, None)
        if peer is None or peer.is_lost:
            handlers = {name: functools.partial(method, account) for name, method in self._methods.items()}
            peer = await rpc.connect_unix(self._socket(account), handlers)
        self._peers[account] = peer
        return peer

    def _start(self, account: Account) -> None:
        """Start an agent that is nobody's child, and has not our keyring. Its socket listens at once: calls wait in it while Python is loaded."""
        path, log = self._socket(account), self._paths.log / "agents.log"
        path.parent.mkdir(mode=0o700, exist_ok=True)
        path.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener, log.open("ab") as written:
            log.chmod(0o640)
            listener.bind(str(path))
            listener.listen()
            agent = [sys.executable, "-s", "-m", "xtreemos.aem.agent.jobsagent", str(self._paths.dir), account.vo, self._node]
            scope, become = member_scope(f"agent of the jobs of {account.unix_name}"), as_user(account.uid)
            folders = [str(modules())]
            if account.uid == os.geteuid():  # a node without root
                scope, become = [], ["/usr/bin/setpriv", "--ambient-caps=-all", "--"]
                folders += filter(None, sys.path)  # `pip install --user` puts the dependencies where -s does not look
            subprocess.run(
                ["setsid", "--fork", *scope, str(init_path()), "--launch", "--", *become, *agent],  # root makes the keyring: the user's room may be full
                stdin=listener.fileno(),
                stdout=written,
                stderr=written,
                env={"PATH": SYSTEM_PATH, "PYTHONPATH": ":".join(folders), "LANG": "C.UTF-8"},
                cwd="/",
                check=True,
            )
