"""The agents of jobs on this node, one for each user (`aem.agent.jobsagent`): starts them, and finds them again after a restart of this daemon."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from xtreemos.errors import TryLater
from xtreemos.fabric import rpc
from xtreemos.foundation.identity.accounts import Account
from xtreemos.foundation.ipc.socketpaths import bind_path
from xtreemos.foundation.jobd.launch import init_path
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.tools import SYSTEM_PATH, as_user, modules
from xtreemos.node.renewing import end_process
from xtreemos.node.ssh.scope import job_agent_scope

MODULE = "xtreemos.aem.agent.jobsagent"
END_S = 5.0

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

    async def end(self, account: Account) -> None:
        """End the agent of an account without jobs. An agent that has lost xosd exits by itself; it is killed after END_S."""
        async with self._turn:
            self._socket(account).unlink(missing_ok=True)
            if (peer := self._peers.pop(account, None)) is not None:
                peer.close()
            pids = await asyncio.to_thread(self._pids, account)
        for pid in pids:
            if not await asyncio.to_thread(end_process, pid, 0, END_S):
                await asyncio.to_thread(end_process, pid, signal.SIGKILL, END_S)

    def _pids(self, account: Account) -> list[int]:
        """The uid alone does not identify an agent, because a mapped account also has the local person's processes."""
        words, found = os.fsencode(f"{MODULE}\0{self._paths.dir}\0{account.vo}\0{self._node}\0"), []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
                if process.stat().st_uid == account.uid and (process / "cmdline").read_bytes().endswith(words):
                    found.append(int(process.name))
        return found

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
            bind_path(listener, path)
            listener.listen()
            agent = [sys.executable, "-s", "-m", MODULE, str(self._paths.dir), account.vo, self._node]
            scope, become = job_agent_scope(f"agent of the jobs of {account.unix_name}"), as_user(account.uid)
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
