"""What keeps a job's processes from going on elsewhere, by a look at /proc: CRIU has no dry run, and of some things it would say nothing until it is too late.

No file system but tmpfs is asked, so a server that is away holds nothing up. Processes may come and go meanwhile.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import os
import re
import stat
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from xtreemos.foundation.criu.images import WRITABLE
from xtreemos.foundation.linux.mountinfo import mount_rows
from xtreemos.foundation.linux.tcptable import LISTEN, TcpSocket, sockets_in

GPU = re.compile(r"/dev/(nvidia|dri/|kfd|accel/)")
SOCKET = re.compile(r"socket:\[(\d+)\]")
TCP_OPEN = frozenset({"01", "02", "04", "05"})  # established, connecting, and closed by the job only
TCP_CLOSED_BY_PEER = frozenset({"08", "09", "0B"})  # see `connections.py`
TCP_CLOSE, TCP_CLOSE_WAIT = "07", "08"
UNKNOWN = ("0.0.0.0", 0)
UNIX_CONNECTED = "03"
ONE_READ_BYTES = 100 * 20  # the C library reads at least 100 entries at once, and tmpfs counts 20 bytes for each
LISTING_ENDS = (0, 2**31 - 1)


class Kind(Enum):
    """What is in the way of a save."""

    GPU = auto()
    TRACER = auto()
    TCP = auto()
    UNIX = auto()
    UNSETTLED = auto()
    """A connection between parts that is just beginning or ending."""
    SHARED = auto()
    """The job's sandbox or streams are not its own, which `--keep` prevents."""
    OTHER = auto()


class Obstacle(NamedTuple):
    """`text` follows the job's name, as "holds a GPU" does. `peer`: the other end of a connection, ADDRESS:PORT or a socket's path."""

    kind: Kind
    text: str
    peer: str = ""


def open_files(pids: Iterable[int]) -> set[str]:
    """Return all that processes have open, mapped or as their working folder, by the names that they know."""
    found: set[str] = set()
    for pid in pids:
        for link in (f"/proc/{pid}/cwd", *_entries(f"/proc/{pid}/fd"), *_entries(f"/proc/{pid}/map_files")):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                found.add(os.readlink(link))
    return found


def obstacle(
    pids: Sequence[int],
    *,
    drop_connections: bool = False,
    inside: tuple[str, ...] = (),
    is_optional: bool = False,
    may_hold_gpu: bool = False,
) -> Obstacle | None:
    """Return why these processes of one job cannot move; None if nothing is seen. Blocks for some milliseconds.

    `inside`: how the addresses begin that are the same wherever the job is. `is_optional`: see `far_ends`.
    """
    names = open_files(pids)
    if not may_hold_gpu and any(GPU.match(name) for name in names):
        return Obstacle(Kind.GPU, "holds a GPU")
    if any(name.startswith("/dev/infiniband/") for name in names):
        return Obstacle(Kind.OTHER, "holds an RDMA device")
    if any(map(_is_in_container, pids)):
        return Obstacle(Kind.OTHER, "is running a container")
    if any(re.search(r"^TracerPid:\s*[1-9]", _text(f"/proc/{pid}/status"), re.MULTILINE) for pid in pids):
        return Obstacle(Kind.TRACER, "is being traced")
    temporary = {name for name in names if os.fsencode(name).startswith(WRITABLE)}
    if temporary and (listed := next((name for pid in pids for name in _half_listed(pid, temporary)), None)):
        return Obstacle(Kind.OTHER, f"is in the middle of listing {listed}, which is in memory")
    sockets = {found[1] for name in names if (found := SOCKET.fullmatch(name))}
    if not sockets:
        return None
    net = f"/proc/{pids[0]}/net"
    table = "" if drop_connections else _text(f"{net}/tcp") + _text(f"{net}/tcp6")
    far = far_ends(table, sockets - to_itself(table, sockets), is_optional=is_optional)
    peers = [(Kind.TCP, end) for end in far if not end.startswith(inside)]
    peers += [(Kind.UNIX, path) for path in served_outside(_text(f"{net}/unix"), sockets)]
    return next((Obstacle(kind, f"talks to {peer}", peer) for kind, peer in peers), None)


def _is_in_container(pid: int) -> bool:
    """Tell whether a process is in another user namespace than the caller."""
    try:
        return os.readlink(f"/proc/{pid}/ns/user") != os.readlink("/proc/self/ns/user")
    except (FileNotFoundError, ProcessLookupError, PermissionError):  # each can mean that it has just exited
        return False


def _half_listed(pid: int, names: set[str]) -> Iterator[str]:
    """Yield those names that are directories in memory which a process has read in part. A restore changes their order."""
    in_memory = {row.id for row in mount_rows(_text(f"/proc/{pid}/mountinfo")) if row.kind == "tmpfs"}
    for link in _entries(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if (name := os.readlink(link)) not in names:
                continue
            info = dict(re.findall(r"(pos|mnt_id):\s*(\d+)", _text(link.replace("/fd/", "/fdinfo/"))))
            if info.get("mnt_id") in in_memory and int(info.get("pos", 0)) not in LISTING_ENDS:
                status = os.stat(link)
                if stat.S_ISDIR(status.st_mode) and status.st_size > ONE_READ_BYTES:
                    yield name


def far_ends(table: str, sockets: set[str], *, is_optional: bool = False) -> Iterator[str]:
    """Yield `ADDRESS:PORT` of the connections that leave the job, out of the kernel's table of TCP sockets. Pure.

    A peer that has closed only its own direction looks like one that has gone. If it is the job's client, it may wait for an answer.
    A server may have closed its listener, but xosd's relay holds the client's end in the job's network.
    Few of the job's own servers wait like that, so only a move that `is_optional` avoids this risk.
    """
    rows = list(sockets_in(table))
    served_ports = {one.local[1] for one in rows if one.state == LISTEN}
    held_ends = {(one.local, one.remote) for one in rows if one.inode}
    for one in rows:
        host, port = one.remote
        is_accepted = one.local[1] in served_ports or (one.remote, one.local) in held_ends
        owes_answer = one.state == TCP_CLOSE_WAIT and (is_accepted or is_optional)
        is_open = one.state in TCP_OPEN or owes_answer or (one.state in TCP_CLOSED_BY_PEER and one.unsent_bytes)
        if is_open and str(one.inode) in sockets and not ipaddress.ip_address(host).is_loopback:
            yield f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def to_itself(table: str, sockets: set[str]) -> set[str]:
    """Return those of a job's TCP sockets that are connected to the job itself. Pure.

    The address does not tell: xosd relays the connections of others from a socket in the job's network. An end that no process holds
    is not accepted yet, which CRIU refuses, or is closed, which is harmless once all its bytes have arrived.
    """
    ends = {(one.local, one.remote): one for one in sockets_in(table)}

    def is_inner(one: TcpSocket) -> bool:
        other = ends.get((one.remote, one.local))
        if other is not None and other.inode:
            return str(other.inode) in sockets
        is_unaccepted = other is not None and other.state == "01"
        return is_unaccepted or (one.state == TCP_CLOSE_WAIT and one.local[0] == one.remote[0])

    return sockets & {str(one.inode) for one in ends.values() if is_inner(one)}


def inet_sockets(pids: Sequence[int]) -> tuple[list[TcpSocket], list[TcpSocket]]:
    """Return the TCP and the UDP sockets of a job's processes.

    The kernel lists no TCP socket that is only bound, or has ended. Such a one has the addresses UNKNOWN here.
    """
    sockets = {int(found[1]) for name in open_files(pids) if (found := SOCKET.fullmatch(name))}

    def listed(kind: str) -> list[TcpSocket]:
        table = "".join(_text(f"/proc/{pids[0]}/net/{name}") for name in (kind, f"{kind}6") if sockets)
        return [one for one in sockets_in(table) if one.inode in sockets]

    tcp = listed("tcp")
    unlisted = _tcp_inodes(pids) - {one.inode for one in tcp} if sockets else set()
    return [*tcp, *(TcpSocket(UNKNOWN, UNKNOWN, TCP_CLOSE, 0, inode) for inode in unlisted)], listed("udp")


def _tcp_inodes(pids: Sequence[int]) -> set[int]:
    inodes = set()
    for link in (link for pid in pids for link in _entries(f"/proc/{pid}/fd")):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if (found := SOCKET.fullmatch(os.readlink(link))) and _is_tcp(link):
                inodes.add(int(found[1]))
    return inodes


def _is_tcp(link: str) -> bool:
    try:
        return os.getxattr(link, "system.sockprotoname").startswith(b"TCP")
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.ENODATA):  # the descriptor has just become another file's
            raise
        return False


def served_outside(table: str, sockets: set[str]) -> list[str]:
    """Return the names of the Unix sockets of others that the job is connected to. Pure.

    The server's end of a connection stands in the table of the client's network. Inode 0: it was not accepted yet.
    """
    rows = [row for line in table.splitlines()[1:] if len(row := line.split(None, 7)) == 8]
    return [name for *_before, state, inode, name in rows if state == UNIX_CONNECTED and inode != "0" and inode not in sockets]


def _entries(folder: str) -> list[str]:
    try:
        return [f"{folder}/{name}" for name in os.listdir(folder)]
    except (FileNotFoundError, ProcessLookupError):
        return []


def _text(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESRCH, errno.EINVAL):  # EINVAL: the mounts of a process that has exited
            raise
        return ""
