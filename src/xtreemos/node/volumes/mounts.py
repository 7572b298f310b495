"""Mounts of single volumes that root of this machine asked for (`xos fs mount`): each a process of its own, beside the supervised mount of the VO.

They are started detached and found again by what lies in RUN/fs/VO/mounts: NAME.json (`Record`), NAME.sock (control), NAME.log, NAME.tickets
(the tickets that it may use; xosd hands it new ones). NAME is a hash of the folder. `xos fs umount` and `xos down` end them.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from xtreemos.errors import NotFound, PermissionRefused, TryLater, Unreachable, UsageError, XosError
from xtreemos.fabric import rpc
from xtreemos.foundation import portable
from xtreemos.foundation.linux.mountinfo import mount_list, mount_rows, uppermost
from xtreemos.foundation.linux.process_exit import start_ticks
from xtreemos.foundation.paths import GRID_FILES, NodePaths
from xtreemos.foundation.tools import modules
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.config import load_node
from xtreemos.node.volumes.home_binds import FS_TYPE, HOMES
from xtreemos.xtreemfs.auth.node_identities import NodeIdentities
from xtreemos.xtreemfs.fuse import syscalls
from xtreemos.xtreemfs.fuse.errors import MountFailed

READY_S = 30.0
END_S = 30.0
FLUSH_S = 5.0
LOOK_S = 0.3
USERS_MAX = 8  # processes named when a mount is busy
NOBODY = 65534


class MountBusy(XosError):
    """Programs have files of the mount open or work in it; nothing was unmounted. End them, or use --lazy."""

    fault = "caller"
    code = "mount-busy"


class NotWritten(XosError):
    """Not everything that was written could be brought to the object servers; the text says whether it is still mounted."""

    fault = "environment"
    code = "mount-not-written"


class Record(msgspec.Struct, frozen=True):
    """One mount. `owner` is whose ticket it acts by as the volume's root, "" if everybody acts as themselves."""

    dir: str
    vo: str
    volume: str
    owner: str
    pid: int
    ticks: int
    """Start time of the process, in clock ticks after boot."""
    since: float
    device: tuple[int, int] | None = None
    """The kernel's number of the mounted file system, by which we know it from what others mount at the folder. None: it is not known (yet)."""

    @property
    def name(self) -> str:
        """Stem of its files."""
        return name_of(self.dir)

    def is_alive(self) -> bool:
        """Whether its process is there."""
        return start_ticks(self.pid) == self.ticks

    def is_mounted(self) -> bool:
        """Whether its folder shows it (still), dead or alive. The number of one that has ended may be a disk's now; an older version has noted none."""
        row = uppermost(self.dir)
        return row is not None and row.kind == FS_TYPE and self.device in (None, row.device)

    @property
    def place(self) -> str:
        """Where it is now: a folder above it may have been renamed."""
        found = syscalls.place_of(self.device, self.dir) if self.device is not None and self.is_alive() else None
        return found or self.dir


def name_of(folder: str) -> str:
    """Return the stem of the files of a mount at this folder."""
    return hashlib.sha256(os.fsencode(folder)).hexdigest()[:12]


def folder_of(paths: NodePaths, vo: str) -> Path:
    """Where a VO's mounts are noted."""
    return paths.run / "fs" / vo / "mounts"


def control_of(paths: NodePaths, record: Record) -> Path:
    """Control socket of a mount."""
    return folder_of(paths, record.vo) / f"{record.name}.sock"


def records(paths: NodePaths) -> list[Record]:
    """Return the mounts of this machine, by folder; what has ended and left nothing mounted is forgotten."""
    found = []
    for path in sorted((paths.run / "fs").glob("*/mounts/*.json")):
        record = msgspec.json.decode(path.read_bytes(), type=Record)
        if record.is_alive() or record.is_mounted():
            found.append(record)
        else:
            _forget(paths, record)
    return sorted(found, key=lambda record: record.dir)


def _forget(paths: NodePaths, record: Record) -> None:
    folder = folder_of(paths, record.vo)
    shutil.rmtree(folder / f"{record.name}.tickets", ignore_errors=True)
    for kind in ("sock", "sessions", "json"):  # the log stays: it may say why
        (folder / f"{record.name}.{kind}").unlink(missing_ok=True)


def find(paths: NodePaths, folder: str) -> Record:
    """Return the mount at a folder; NotFound if there is none of ours."""
    for record in records(paths):
        if folder in (record.dir, record.place):
            return record
    raise NotFound(f"{folder} is no mount that `xos fs mount` made", "`xos fs mount` without words lists them")


# -- beginning -------------------------------------------------------------------------------------------------------------


async def check_ticket(paths: NodePaths, vo: str, owner: str) -> None:
    """Raise PermissionRefused unless this node may act for `owner`, whose ticket it needs."""
    people = NodeIdentities(paths.snapshot, paths.run / "fs" / vo / "tickets", vo=vo)
    uid = people.local_id("u", owner)
    if uid == NOBODY or not await people.tickets(uid):
        raise PermissionRefused(
            f"{owner} is not logged in on this machine, so it may not act for them",
            f"have them log in here: xos login {owner}@{vo}",
        )


def start(paths: NodePaths, *, vo: str, volume: str, folder: Path, owner: str = "", read_only: bool = False) -> Record:
    """Mount a volume at a folder; returns when it is mounted.

    Args:
        paths: the node's.
        vo: the VO.
        volume: its name.
        folder: where; an existing folder, as `realpath` gives it.
        owner: act as root of the volume by the ticket of this user (see `check_ticket`); "": everybody acts as themselves.
        read_only: refuse changes.

    Raises:
        UsageError: the folder is no folder or taken. TryLater: the process ended, or did not get ready; nothing is left behind.
    """
    notes = folder_of(paths, vo)
    notes.mkdir(parents=True, exist_ok=True, mode=0o700)
    log = notes / f"{name_of(str(folder))}.log"
    with log.open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # of two at one folder the second hears that it is taken
        _check_folder(paths, folder)
        under = syscalls.device_of(str(folder))
        process = _launch(paths, vo, volume, folder, owner, read_only=read_only)
        record = Record(str(folder), vo, volume, owner, process.pid, start_ticks(process.pid) or 0, time.time())
        try:
            _note(paths, record)
            _wait_mounted(process, log)
            record = msgspec.structs.replace(record, device=syscalls.device_of(str(folder)))
            _note(paths, record)
        except BaseException:
            try:
                process.kill()
                process.wait()
            finally:  # also if Ctrl-C is pressed again
                made = syscalls.device_of(str(folder))
                if made != under:
                    _detach(msgspec.structs.replace(record, device=made))
                _forget(paths, record)
            raise
    return record


def _launch(paths: NodePaths, vo: str, volume: str, folder: Path, owner: str, *, read_only: bool) -> subprocess.Popen[bytes]:
    name, notes = name_of(str(folder)), folder_of(paths, vo)
    tickets = notes / f"{name}.tickets"
    _copy_tickets(paths.run / "fs" / vo / "tickets", tickets, owner)
    argv = [sys.executable, "-m", "xtreemos.xtreemfs.client", str(folder), "--vo", vo, "--node", load_node(paths).name]
    argv += ["--volume", volume, "--directory", str(paths.admin_socket), "--credential", str(paths.private / "vo" / vo)]
    argv += ["--control", str(notes / f"{name}.sock"), "--snapshot", str(paths.snapshot), "--tickets", str(tickets)]
    argv += [*(["--root", "--as", owner] if owner else []), *(["--read-only"] if read_only else [])]
    with (notes / f"{name}.log").open("wb") as log:
        return subprocess.Popen(  # its own session: it outlives this command and its terminal
            argv, env={**os.environ, "PYTHONPATH": str(modules())}, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log,
            start_new_session=True, cwd="/",
        )  # fmt: skip


def _note(paths: NodePaths, record: Record) -> None:
    write_atomically(folder_of(paths, record.vo) / f"{record.name}.json", msgspec.json.encode(record))


def _check_folder(paths: NodePaths, folder: Path) -> None:
    taken = next((record for record in records(paths) if record.dir == str(folder)), None)
    if taken is not None and taken.is_alive() and not taken.is_mounted():
        where = f"is at {taken.place} now" if taken.place != taken.dir else "has not ended yet: programs use it"
        raise UsageError(f"volume {taken.volume} was mounted at {folder} and {where}", "end that first, or take another folder")
    if taken is not None:
        state = "" if taken.is_alive() else ", and its process has died"
        raise UsageError(f"volume {taken.volume} is mounted at {folder} already{state}", f"to end that: xos fs umount {folder}")
    homes = tuple(f".{vo}" for vo in load_node(paths).vos)
    if GRID_FILES in (folder, folder.parent) or (folder.parent == HOMES and folder.name.endswith(homes)):
        raise UsageError(f"{folder} is where this node shows the grid's files", "take another folder")
    try:
        str(folder).encode()
    except UnicodeEncodeError:
        raise UsageError(f"the name of {str(folder)!a} is not UTF-8", "take another folder") from None
    if not folder.is_dir():
        raise UsageError(f"{folder} is no folder", "make it first")


def _copy_tickets(source: Path, target: Path, owner: str) -> None:
    """Give a mount what it may use: everybody's tickets, or the owner's alone."""
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(mode=0o700)
    for path in [source / owner] if owner else source.glob("[!.]*"):  # with a dot begins what is being written
        with contextlib.suppress(FileNotFoundError):  # withdrawn meanwhile
            shutil.copyfile(path, target / path.name)


def _wait_mounted(process: subprocess.Popen[bytes], log: Path) -> None:
    assert process.stdout is not None
    with process.stdout:
        readable, _w, _x = select.select([process.stdout], [], [], READY_S)
        line = process.stdout.readline().strip() if readable else b""
    if line == b"mounted":
        return
    if not readable:
        raise TryLater(f"the volume was not mounted within {READY_S:g} s", f"see {log}")
    process.wait()
    words = log.read_text(errors="replace").strip().splitlines()
    raise TryLater(f"the volume was not mounted: {words[-1] if words else 'the process ended'}", f"see {log}")


# -- ending ----------------------------------------------------------------------------------------------------------------


async def end(paths: NodePaths, record: Record, *, lazy: bool, tell: Callable[[int], None]) -> bool:
    """Unmount: when it returns all that was written is on the object servers' disks (not so with `lazy`).

    Args:
        paths: the node's.
        record: which one.
        lazy: out of sight at once; programs that have files open there go on, and the process ends after the last of them.
        tell: called now and then with the bytes that are still to be sent.

    Returns:
        False if its process had died: what it had not sent is lost (programs that had synced lost nothing).

    Raises:
        MountBusy, NotWritten: it is still mounted.
    """
    if not record.is_alive():
        _detach(record)
        _forget(paths, record)
        return False
    peer = await rpc.connect_unix(control_of(paths, record))
    try:
        ending = asyncio.ensure_future(peer.call("fs.unmount", {"lazy": lazy}))
        while not ending.done():
            await asyncio.wait([ending], timeout=LOOK_S)
            if not ending.done():
                tell(int((await peer.call("fs.status", timeout_s=END_S))["dirty_bytes"]))
        try:
            answer = ending.result()
        except Unreachable:
            raise
        except XosError as error:
            raise _refusal(record, error, (await peer.call("fs.status", timeout_s=END_S)).get("askers", ())) from error
    finally:
        peer.close()
    if not lazy and not answer["mounted"] and await asyncio.to_thread(_wait_ended, record):
        _forget(paths, record)
    if answer["failed"]:
        state = f"{record.place} is still mounted" if answer["mounted"] else "it is unmounted"
        hint = "write them again or remove them, or give them up with --lazy" if answer["mounted"] else "write them again"
        raise NotWritten(f"bytes of {unwritten(answer)} were lost on their way to the object servers; {state}", hint)
    return True


def unwritten(answer: dict[str, Any]) -> str:
    """Return for people which files a mount process could not write back, "" if there are none; `answer` is that of `fs.sync` and the like."""
    unnamed = answer["failed"] - len(answer["names"])
    return ", ".join(answer["names"]) + (f" and {unnamed} more" if unnamed else "")


def _refusal(record: Record, error: XosError, askers: Iterable[int]) -> XosError:
    """Say why a mount could not be taken away. `askers`: programs that wait for its answer, perhaps in a close: that file is open, and not among the open ones."""
    place = record.place
    for row in mount_rows(mount_list()):
        if row.place.startswith(f"{place}/"):
            return MountBusy(f"{row.place} is mounted within {place}", "unmount that first, or use --lazy")
    users = list(users_of(place))
    users += [(pid, command) for pid in askers if (command := _command(pid)) and (pid, command) not in users]
    if not users and "busy" not in error.message:
        return error
    named = ", ".join(f"{pid} ({word})" for pid, word in users[:USERS_MAX]) or "a program"
    return MountBusy(f"{place} is in use by {named}{' and more' if len(users) > USERS_MAX else ''}", "end them, or use --lazy")


def users_of(folder: str) -> Iterator[tuple[int, str]]:
    """Yield (pid, command) of processes that work in a folder or have files below it open, without touching it."""
    for process in Path("/proc").iterdir():
        if not process.name.isdigit():
            continue
        links = [process / "cwd", process / "root", process / "exe"]
        with contextlib.suppress(OSError):  # it has ended meanwhile
            links += (process / "fd").iterdir()
        for link in links:
            with contextlib.suppress(OSError):
                target = os.readlink(link)
                if target == folder or target.startswith(f"{folder}/"):
                    yield int(process.name), _command(int(process.name))
                    break


def _command(pid: int) -> str:
    """Return the name of what a process runs; "" if it has ended."""
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""


def _wait_ended(record: Record) -> bool:
    """Wait until the process is gone; it is killed after END_S. Returns whether it is."""
    try:
        watched = portable.pidfd_open(record.pid)
    except ProcessLookupError:
        return True
    try:
        if record.is_alive() and not select.select([watched], [], [], END_S)[0]:
            portable.pidfd_send_signal(watched, signal.SIGKILL)
            select.select([watched], [], [], END_S)
    finally:
        os.close(watched)
    return not record.is_alive()


def _detach(record: Record) -> None:
    if record.is_mounted():
        take_away(record.dir)


def take_away(folder: str) -> None:
    """Take away what a dead process of ours left mounted, if there is anything. A program that waits there for an answer gets an error."""
    row = uppermost(folder)
    if row is not None and row.kind == FS_TYPE:
        with contextlib.suppress(MountFailed):  # somebody else was faster
            syscalls.unmount(folder, lazy=True, force=True)


def end_all(paths: NodePaths, say: Callable[[str], None]) -> None:
    """End every mount before the node stops: what is busy is taken away under its users, after all was written back."""
    for record in records(paths):
        try:
            asyncio.run(end(paths, record, lazy=False, tell=lambda _left: None))
        except (XosError, OSError) as error:
            say(f"{record.dir}: {error}; it is taken away")
            _terminate(record)
            _detach(record)
            _forget(paths, record)


async def unsent_warning(paths: NodePaths, vo: str, flush_s: float = FLUSH_S) -> str:
    """Give a VO's own mount a moment to send its data before the node stops. Return a warning about the rest; "" if there is none."""
    try:
        peer = await rpc.connect_unix(paths.mount_socket(vo))
    except Unreachable:  # the node has no mount process
        return ""
    try:
        with contextlib.suppress(XosError):  # the status tells how far it got
            await peer.call("fs.flush", timeout_s=flush_s)
        status = await peer.call("fs.status", timeout_s=FLUSH_S)
    except XosError as error:
        return f"warning: the mount of VO {vo} does not say whether all written data was sent: {error.message}"
    finally:
        peer.close()
    size, changes = status.get("unsent_bytes", status["dirty_bytes"]), status.get("unsent_changes", 0)
    if not size and not changes:
        return ""
    unsent = f"{size} written bytes and {changes} metadata changes have not reached the file servers of VO {vo}"
    return f"warning: {unsent}; they are lost unless the servers answer before this node has stopped"


def abandon_all(paths: NodePaths, vo: str) -> None:
    """Take away the mounts of a VO that has no servers to write to any more."""
    for record in records(paths):
        if record.vo == vo:
            _detach(record)
            _terminate(record)


def _terminate(record: Record) -> None:
    if record.is_alive():
        with contextlib.suppress(ProcessLookupError):
            os.kill(record.pid, signal.SIGTERM)
        _wait_ended(record)
