"""Starts the worker of one sign-in under the member's uid, and removes what it leaves.

The worker ends when its connection to xosd does, and its agent ends with the worker. So neither outlives a killed xosd.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import os
import shutil
import socket
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from xtreemos.aem.agent.login.session import pack
from xtreemos.fabric import rpc
from xtreemos.foundation.identity.accounts import Account
from xtreemos.foundation.linux import cgroup_paths, loopdisk
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.tools import SYSTEM_PATH, as_user, modules
from xtreemos.foundation.values.console_origin import FRONT_UID
from xtreemos.node.console.switch import END_S
from xtreemos.node.daemons import CONSOLE_SERVICE
from xtreemos.node.ssh.scope import KILLED_FIRST, member_scope
from xtreemos.vo.client.cda_client import Issued

START_S: Final = 120.0
SOCKET: Final = "http.sock"

Hosting = Callable[[cgroup_paths.Account, int], contextlib.AbstractAsyncContextManager[None]]
"""Keeps a process in a member's control group, and under the rules of `node/sandbox/protection.py`."""


@contextlib.contextmanager
def _place(folder: Path, uid: int) -> Iterator[socket.socket]:
    """Make a folder of root with the member's private HOME, and yield a listener there to which only the front can connect."""
    folder.mkdir(mode=0o711, parents=True)
    try:
        loopdisk.make_guest_folder(folder / "home", uid)
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(folder / SOCKET))
            (folder / SOCKET).chmod(0o600)
            os.chown(folder / SOCKET, FRONT_UID, FRONT_UID)
            listener.listen()
            yield listener
    finally:
        remove_place(folder)


def remove_place(folder: Path) -> None:
    """Remove the folder of one sign-in."""
    loopdisk.remove_guest_folder(folder / "home")
    shutil.rmtree(folder, ignore_errors=True)  # the agent of a killed worker removes its sockets meanwhile


@contextlib.asynccontextmanager
async def running(
    paths: NodePaths,
    tag: str,
    account: Account,
    *,
    gids: Sequence[int],
    issued: Issued,
    origin: str,
    apps: str,
    hosting: Hosting | None,
) -> AsyncIterator[rpc.Peer]:
    """Yield the connection to a worker that serves its pages. Raises what the worker or its agent says, CgroupError and OSError.

    The worker enters the member's group before it gets the session, so its agent begins there, too. `hosting` is None
    while members have no groups on this node.
    """
    home = str(paths.sign_ins / tag / "home")
    env = {"PATH": SYSTEM_PATH, "HOME": home, "XOS_AGENT_DIR": home, "XOS_GRID": str(paths.dir), "LANG": "C.UTF-8"}
    python = [sys.executable, "-P", "-s", "-m", "xtreemos.console.shared.worker"]
    before = KILLED_FIRST if hosting else member_scope(f"console of {account.unix_name}")  # systemd would move it out again
    argv = [*before, *as_user(account.uid, gids), *python]
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    peer = rpc.over_unix(ours, {}, ours_odd=True, label="the console's worker")
    with theirs, contextlib.closing(peer), _place(paths.sign_ins / tag, account.uid) as listener:
        with theirs, (paths.log / f"{CONSOLE_SERVICE}.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *argv,
                env=env | {"PYTHONPATH": str(modules())},
                stdin=theirs.fileno(),
                stdout=log,
                stderr=log,
                cwd="/",
                start_new_session=True,
            )
        try:
            member = cgroup_paths.Account(account.vo, account.user)
            async with hosting(member, process.pid) if hosting else contextlib.nullcontext():
                session = base64.b64encode(pack(issued)).decode()
                params = {"vo": account.vo, "user": account.user, "session": session, "origin": origin, "apps": apps}
                await peer.call("start", params, timeout_s=START_S, fds=[listener.fileno()])
                listener.close()  # else the front would wait for a worker that has ended
                yield peer
        finally:
            peer.close()
            try:
                await asyncio.wait_for(process.wait(), END_S)
            except TimeoutError:
                process.kill()
