"""The folder of a personal grid, and the record of its machines."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import secrets
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.errors import NotFound, TryLater, UsageError
from xtreemos.foundation.paths import PERSONAL_VARIABLE, PERSONAL_VO, NodePaths, user_state_dir
from xtreemos.foundation.util import formats
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.names import BadName, check_user, personal_node
from xtreemos.node.gpus.device_order import LentCard
from xtreemos.node.rootless.logout import account_name
from xtreemos.node.rootless.settings import TRIAL_PREFIX, check_folder, make_folder

VO: Final = PERSONAL_VO
LOOPBACK: Final = "127.0.0.1"
PORTS: Final = range(20000, 30000, 2)
"""A grid takes one of these and the next one. They lie below the ports that Linux gives to outgoing connections."""
PORT_TRIES: Final = 100
NFS_UNLINK_S: Final = 10.0


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """A machine that is reached by ssh. The paths are its own; `software` is "" if nothing was installed there."""

    destination: str
    label: str
    python: str
    folder: str
    software: str = ""
    identity: str = ""
    """Tells the machine from others until its next boot."""
    gpus: tuple[LentCard, ...] = ()


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """The file `personal.json`. `nodes` counts the nodes on this machine, of which the first has the name `label`."""

    user: str
    password: str
    label: str
    port: int
    nodes: int = 1
    hosts: tuple[Host, ...] = ()
    is_founded: bool = False
    gpus: tuple[LentCard, ...] = ()
    """The cards of this machine, which its first node lends."""

    @property
    def lends_gpus(self) -> bool:
        return bool(self.gpus or any(host.gpus for host in self.hosts))

    def local_labels(self) -> list[str]:
        """Return the labels of the nodes on this machine."""
        return [self.label, *(f"{self.label}-{number}" for number in range(2, self.nodes + 1))]

    def name_of(self, label: str) -> str:
        """Return the name of the node with this label."""
        return personal_node(label, self.user)


@dataclass(frozen=True, slots=True)
class Places:
    """The paths of one personal grid. `dir` also holds the `grid.json` of the session."""

    dir: Path

    @property
    def core(self) -> NodePaths:
        return NodePaths(self.dir / "core")

    @property
    def record(self) -> Path:
        return self.dir / "personal.json"

    def node(self, index: int) -> NodePaths:
        """Return the paths of a node on this machine, counted from 0."""
        return NodePaths(self.dir / f"n{index + 1}")

    def check(self) -> None:
        """Raise UsageError unless the folder is absent or private to the caller."""
        check_folder(self.dir, PERSONAL_VARIABLE)

    def others(self) -> str:
        """Name a grid that the account has founded under another host name; "" if there is none."""
        found = min(user_state_dir().glob(f"grid-*/{self.record.name}"), default=None)
        return f"to use the grid of another host name instead, set {PERSONAL_VARIABLE}={found.parent}" if found else ""

    def load(self) -> Record:
        """Return the record. Raises NotFound, UsageError, NewerFormat."""
        self.check()
        if not self.record.exists():
            raise NotFound(f"you have no personal grid in {self.dir} on this machine", self.others() or "make one: xos personal up")
        return formats.read_edited(self.record, Record)

    def save(self, record: Record) -> Record:
        """Store the record, and return it."""
        write_atomically(self.record, formats.to_json(record), 0o600)
        return record

    @contextlib.contextmanager
    def locked(self) -> Iterator[Record]:
        """Yield the record while no other command changes the grid."""
        self.load()
        with (self.dir / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield self.load()

    def create(self) -> None:
        """Make the folder and the record, unless they exist. The folder must be new or empty."""
        if self.record.exists():
            return
        make_folder(self.dir, PERSONAL_VARIABLE)
        if (names := self._names()) and not names & {"lock", self.record.name}:
            raise UsageError(f"{self.dir} has other files", f"name a new folder in {PERSONAL_VARIABLE}")
        with (self.dir / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if self.record.exists():
                return
            if self._names() != {"lock"}:
                raise UsageError(f"{self.dir} has other files", f"name a new folder in {PERSONAL_VARIABLE}")
            user, label = user_for(account_name()), label_for(socket.gethostname())
            self.save(Record(user=user, password=secrets.token_urlsafe(32), label=label, port=free_port()))

    def _names(self) -> set[str]:
        return {name for name in os.listdir(self.dir) if not name.startswith(TRIAL_PREFIX)}

    def delete(self) -> None:
        """Delete the grid's own files, the record last."""
        unfinished = [*self.dir.glob(".grid.json.*"), *self.dir.glob(f".{self.record.name}.*")]
        for path in (*unfinished, self.dir / "grid.json", self.dir / "lock", self.record):
            path.unlink(missing_ok=True)

    def delete_folder(self) -> bool:
        """Delete the folder if it is empty, and tell whether it is gone. Call it after the lock is closed.

        NFS renames a deleted file that is still open to `.nfs*`, and removes that file asynchronously after its close.
        """
        deadline_s = time.monotonic() + NFS_UNLINK_S
        while any(self.dir.glob(".nfs*")) and time.monotonic() < deadline_s:
            time.sleep(0.05)
        if os.listdir(self.dir):
            return False
        self.dir.rmdir()
        return True


def user_for(account: str) -> str:
    """Return the member's name for an account. Pure."""
    try:
        return check_user(account)
    except BadName:
        return "me"


def label_for(host: str) -> str:
    """Return a node's label for a host name or a destination of ssh. It leaves room for a number. Pure."""
    host = host.rpartition("@")[2].lower()
    short = host if re.fullmatch(r"[0-9.]+", host) else host.partition(".")[0]
    return re.sub(r"[^a-z0-9]+", "-", short).strip("-")[:27] or "node"


def are_free(port: int) -> bool:
    """Tell whether a grid could listen on this port and the next one."""
    try:
        with socket.create_server((LOOPBACK, port)), socket.create_server((LOOPBACK, port + 1)):
            return True
    except OSError:
        return False


def free_port() -> int:
    """Return a random port for which `are_free` holds. Raises TryLater."""
    for _ in range(PORT_TRIES):
        if are_free(port := secrets.choice(PORTS)):
            return port
    raise TryLater(f"no port of {LOOPBACK} is free", "check that the loopback interface is up")
