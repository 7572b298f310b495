"""Where a node and a user's session keep their files, and on which ports a node listens. The only place that joins these paths."""

from __future__ import annotations

import binascii
import os
from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path

from xtreemos.foundation import platform

DEFAULT_DIR = Path("/var/lib/xtreemos")

GRID_FILES = Path("/xos")
"""Where a machine shows the grid's files: a folder for each VO, in which its volumes are."""

SEATS = Path("/run/xtreemos/seats")
"""Folders of the agents' sockets of grid users who sit at this machine, by uid. xosd makes them; they outlive log-outs, as /run/user does not."""

PERSONAL_VO = "personal"
PERSONAL_VARIABLE = "XOS_PERSONAL_DIR"
PERSONAL_JOB = "XOS_PERSONAL_JOB"
"""This variable is set in the jobs of a personal grid. They share /tmp and /dev/shm with other accounts, so it names a private folder."""

NODE_PORTS = range(7600, 7700)
"""TCP ports that nodes keep for themselves: no job reaches one, on whatever machine."""
RPC_PORT = 7601
NATS_PORT = 7602
ROUTE_PORT = 7603
SSHD_PORT = 7622  # of the node's first VO


@dataclass(frozen=True, slots=True)
class VoPorts:
    """Where a node serves the files of one VO, and ssh."""

    mrc: int
    osd: int
    sshd: int


def vo_ports(place: int) -> VoPorts:
    """Return the ports of the VO that has this place, from 0, in the node's list. No two VOs share one; 30 have room in NODE_PORTS."""
    if place < 6:
        return VoPorts(7610 + 2 * place, 7611 + 2 * place, SSHD_PORT + place)
    first = 7628 + 3 * (place - 6)
    return VoPorts(first, first + 1, first + 2)


def standby_ports(place: int, vos: int) -> range:
    """Return the ports on which a core node serves names of others in their place: for the VO that has this place, of `vos` in all.

    The first VO has six; further ones have three from 7699 downwards, as long as no VO needs them for its own servers.
    """
    if not place:
        return range(7604, 7610)
    first = NODE_PORTS[-1] + 1 - 3 * place
    return range(first, first + 3) if first > max(vo_ports(vos - 1).sshd, SSHD_PORT + 5) else range(0)


def is_everywhere(path: str, user: str, vo: str) -> bool:
    """Tell whether a path is in the user's home or in a volume of the VO, and so the same on every node."""
    from xtreemos.names import unix_name  # only here: every command imports this module

    return f"{path}/".startswith((f"/home/{unix_name(user, vo)}/", f"{GRID_FILES}/{vo}/"))


@lru_cache(maxsize=1024)
def below(folder: Path, *names: str) -> Path:
    """Join a path that every start of a job needs. pathlib would parse and format it each time."""
    return folder.joinpath(*names)


@dataclass(frozen=True)
class NodePaths:
    """Paths of one node whose folder is `dir`."""

    dir: Path

    @property
    def grid_json(self) -> Path:
        """Public facts of the grid, 0644."""
        return self.dir / "grid.json"

    @cached_property
    def private(self) -> Path:
        """Keys and state, 0700."""
        return self.dir / "node"

    @cached_property
    def run(self) -> Path:
        """Sockets and process ids; gone after a reboot on the default folder."""
        return Path("/run/xtreemos") if self.dir == DEFAULT_DIR else self.dir / "run"

    @property
    def log(self) -> Path:
        """One log file per process."""
        return Path("/var/log/xtreemos") if self.dir == DEFAULT_DIR else self.dir / "log"

    @property
    def nested_groups(self) -> Path:
        """Exists if all of the node's processes know nested control groups. A mount process of an earlier release would not find their jobs."""
        return self.run / "nested-groups"

    @property
    def renewal_lock(self) -> Path:
        """Is locked while a command replaces xosd and the file system's processes."""
        return below(self.run, "renewal.lock")

    @property
    def jobd_socket(self) -> Path:
        """Where jobd listens, for uid 0 only."""
        return self.run / "jobd.sock"

    @property
    def admin_socket(self) -> Path:
        """Where xosd listens for commands of this machine."""
        return self.run / "xosd.sock"

    @property
    def guests_socket(self) -> Path:
        """Where xosd takes descriptors from agents of this machine; anybody may connect."""
        return self.run / "guests.sock"

    def mount_socket(self, vo: str) -> Path:
        """Return the socket on which a VO's mount process serves root."""
        return below(self.run, "fs", vo, "mount.sock")

    @property
    def console_socket(self) -> Path:
        """Where xosd listens for the front of the shared console, for uid 0 only."""
        return self.run / "console.sock"

    @property
    def sign_ins(self) -> Path:
        """One folder per sign-in at the shared console: its worker's socket and private HOME."""
        return self.run / "console"

    @cached_property
    def jobs(self) -> Path:
        """One folder per job attempt: bundle, spool, init's FIFO."""
        return self.private / "jobs"

    @property
    def userdb(self) -> Path:
        """One folder per VO with the socket that its sandboxes ask for names."""
        return self.run / "userdb"

    @property
    def snapshot(self) -> Path:
        """The members that userdb answers for."""
        return self.run / "userdb.json"

    @property
    def services(self) -> Path:
        """What the supervisor keeps running."""
        return self.private / "services.json"

    @property
    def fabric(self) -> Path:
        """Configuration, certificates and data of the NATS server (core nodes)."""
        return self.private / "fabric"

    @property
    def ssh_front(self) -> Path:
        """The program that sshd runs for a grid user: the account's shell outside sandboxes."""
        return self.dir / "bin" / "xos-ssh"

    @property
    def restic_cache(self) -> Path:
        """What restic remembers of the repositories that volumes are backed up to. It can be deleted."""
        return self.dir / "restic-cache"

    @property
    def restore_journal(self) -> Path:
        """Exists while `xos core restore` replaces the node's state."""
        return self.dir / "restore.json"

    def purge_mark(self, vo: str) -> Path:
        """Exists while the purge of a VO is unfinished: its data was found to be expendable."""
        return self.private / f"purge-{vo}"

    def backups(self, vo: str) -> Path:
        """Nightly backups of what a VO has in the fabric (core nodes)."""
        return self.private / "backups" / vo


def find_grid_dir(option: str | None = None) -> Path:
    """Tell which folder holds the grid's facts: option, XOS_GRID, the user's own, the machine's."""
    if option:
        return Path(option)
    if os.environ.get("XOS_GRID"):
        return Path(os.environ["XOS_GRID"])
    own = Path(os.environ.get("HOME", "/")) / ".config" / "xtreemos"
    try:
        return own if (own / "grid.json").exists() else DEFAULT_DIR
    except OSError:  # the home cannot be looked into: it may be the grid's own, not reachable before the log-in
        return DEFAULT_DIR


def has_node(directory: Path) -> bool:
    """Tell whether this machine has a node, up or down, in this folder or the default one."""
    return any(os.path.isdir(NodePaths(folder).private) for folder in (directory, DEFAULT_DIR))


def personal_dir() -> Path:
    """Folder of the calling user's personal grid. Check its owner before use."""
    if named := os.environ.get(PERSONAL_VARIABLE):
        return Path(os.path.abspath(named))
    return host_state_dir("grid")


def host_state_dir(kind: str) -> Path:
    """Folder of the caller's grid or node on this machine. Machines may share a home, so the name depends on the host."""
    return user_state_dir() / f"{kind}-{binascii.crc32(os.fsencode(os.uname().nodename)) >> 8:06x}"


def is_personal_session(vo: str | None) -> bool:
    """Tell whether commands for this VO, or for the default one, go to the caller's personal grid."""
    is_named = vo == PERSONAL_VO if vo else os.path.realpath(agent_dir() / "agent.sock").endswith(f"/agent-{PERSONAL_VO}.sock")
    return is_named and (PERSONAL_JOB in os.environ or os.access(personal_link(), os.W_OK))


def personal_link() -> Path:
    """Link to the folder of the personal grid that the caller has logged in to, for shells that lack its variable."""
    return agent_dir() / "personal-grid"


def user_state_dir() -> Path:
    """Folder of the state that the calling user keeps on this machine."""
    return Path(os.path.expanduser("~/.local/state/xtreemos"))


def agent_dir() -> Path:
    """Folder of the session agent's sockets for the calling user. It is never one that another user has created in /tmp.

    Cron, `su` and services do not know XDG_RUNTIME_DIR: they find the session in /run/user/UID all the same. `native/ghost.c` has the same rule.
    """
    if os.environ.get("XOS_AGENT_DIR"):
        return Path(os.environ["XOS_AGENT_DIR"])
    seat = SEATS / str(os.getuid())
    if os.path.isdir(seat):
        return seat
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    if runtime and os.path.isdir(runtime):
        return Path(runtime) / "xtreemos"
    usual = Path(f"/run/user/{os.getuid()}/xtreemos")
    other = Path(platform.temporary_root(), f"xtreemos-{os.getuid()}")
    if os.path.isdir(usual):
        return usual
    try:
        return other if other.lstat().st_uid == os.getuid() else usual
    except OSError:
        return usual if os.path.isdir(usual.parent) else other
