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
import time
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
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
SOCKETS = "agents"
END_S = 5.0

Asked = Callable[[Account, rpc.ServerCall], Awaitable[Any]]


def _pids(paths: NodePaths, node: str, vos: Iterable[str], uids: Container[int]) -> list[int]:
    """The uid alone does not identify an agent, because a mapped account also has the local person's processes."""
    endings, found = tuple(os.fsencode(f"{MODULE}\0{paths.dir}\0{vo}\0{node}\0") for vo in vos), []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            if process.stat().st_uid in uids and (process / "cmdline").read_bytes().endswith(endings):
                found.append(int(process.name))
    return found


def _end(pids: Iterable[int]) -> None:
    """An agent that has lost xosd exits by itself. Wait for that, and kill those that are left after END_S."""
    until_s = time.monotonic() + END_S
    for pid in [pid for pid in pids if not end_process(pid, 0, max(0.0, until_s - time.monotonic()))]:
        end_process(pid, signal.SIGKILL, END_S)


def end_all(paths: NodePaths, node: str, vos: Iterable[str]) -> None:
    """End the agents of a node whose xosd has stopped. Blocks."""
    _end(_pids(paths, node, vos, {int(path.stem) for path in (paths.run / SOCKETS).glob("*.sock")}))


class Agents:
    """`methods` answer the calls of the agent of an account."""

    def __init__(self, paths: NodePaths, node: str, methods: Mapping[str, Asked]) -> None:
        self._paths = paths
        self._node = node
        self._methods = methods
        self._peers: dict[Account, rpc.Peer] = {}
        self._turn = asyncio.Lock()

    def _socket(self, account: Account) -> Path:
        return self._paths.run / SOCKETS / f"{account.uid}.sock"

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
        """End the agent of an account without jobs."""
        async with self._turn:
            self._socket(account).unlink(missing_ok=True)
            if (peer := self._peers.pop(account, None)) is not None:
                peer.close()
            pids = await asyncio.to_thread(_pids, self._paths, self._node, [account.vo], {account.uid})
        await asyncio.to_thread(_end, pids)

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
