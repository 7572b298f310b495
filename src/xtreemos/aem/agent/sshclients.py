"""Tells whether an ssh client that the agent has signed a log-in for still runs, by this machine's kernel and not by the node's word.

The client's process is not enough: with `ssh -f` or `ControlPersist` it forks, and a child keeps the connection.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

import msgspec

from xtreemos.foundation.reaping import start_ticks

_INODE_COLUMN = 9


class SshClient(msgspec.Struct, frozen=True):
    """A log-in to `node` by the process `pid`, which began at `ticks` and had these sockets then. `ticks` None: the process cannot be seen."""

    node: str
    pid: int
    ticks: int | None
    sockets: frozenset[int]

    def is_connected(self, connections: set[int]) -> bool:
        """Tell whether the session may still run; `connections`: see `tcp_sockets`. One that cannot be seen counts until the log-out."""
        return self.ticks is None or start_ticks(self.pid) == self.ticks or not self.sockets.isdisjoint(connections)


def client_of(node: str, pid: int) -> SshClient:
    """Describe the process that is logging in to `node` now."""
    sockets = set()
    with contextlib.suppress(FileNotFoundError, PermissionError, ProcessLookupError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                if found := re.fullmatch(r"socket:\[(\d+)]", os.readlink(link)):
                    sockets.add(int(found[1]))
    return SshClient(node, pid, start_ticks(pid), frozenset(sockets))


def tcp_sockets() -> set[int]:
    """Return the inode numbers of this machine's open TCP sockets."""
    found = set()
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError):  # a kernel without IPv6
            found |= {int(row.split()[_INODE_COLUMN]) for row in Path("/proc/net", table).read_text().splitlines()[1:]}
    return found
