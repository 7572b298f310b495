"""Ends processes that the supervisor keeps: for a while, or, at `xos up --restart`, so that it starts them with the software and settings of now."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import itertools
import json
import logging
import os
import select
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from xtreemos.errors import XosError
from xtreemos.fabric import rpc
from xtreemos.foundation import portable
from xtreemos.foundation.doctor.requirements import version_of
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.config import NodeConfig
from xtreemos.node.supervisor import supervise
from xtreemos.node.volumes.notify import tell
from xtreemos.xtreemfs.fuse.constants import NOTIFY_MINOR, Notify
from xtreemos.xtreemfs.fuse.options import newest_minor

log = logging.getLogger(__name__)

END_S: Final = 10.0
STOP_S: Final = 30.0  # longer than the supervisor waits before it kills
SERVED_S: Final = 30.0  # until an object or metadata server that was started anew listens: most often two
ATTEMPTS_PER_STATUS: Final = 30  # xosd is asked only about a server that is late
WRITE_BACK_S: Final = 5.0
HANDS_OVER: Final = (6, 9)  # Linux; an older one cannot send a new mount process what the last one has not answered


@contextlib.contextmanager
def holding_jobs_back(paths: NodePaths, config: NodeConfig) -> Iterator[None]:
    """Keep detached jobs off the node while the caller renews it, and until the new mount processes listen.

    Xosd is back first, and would start jobs on files that are about to go away. The lock ends with a command that is killed.
    """
    mounts = [paths.mount_socket(vo) for vo in config.vos if config.files == "grid" and paths.mount_socket(vo).exists()]
    with renewal_lock(paths):
        yield
        asyncio.run(_wait_all_served(paths, mounts, END_S))


@contextlib.contextmanager
def renewal_lock(paths: NodePaths) -> Iterator[None]:
    """Let `is_renewing` hold during the block, in which the caller restarts or stops the node's daemons."""
    with open(os.open(paths.renewal_lock, os.O_RDONLY | os.O_CREAT, 0o600), "rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        yield


def is_renewing(paths: NodePaths) -> bool:
    """Tell whether a command holds the `renewal_lock`."""
    try:
        with paths.renewal_lock.open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:  # most often there is no such file
        return isinstance(error, BlockingIOError)
    return False


def renew(paths: NodePaths, *kinds: str, number: int = signal.SIGTERM) -> None:
    """End services of these kinds by a signal, one after the other, and wait until each is gone."""
    for kind in kinds:
        for pid in _running(paths, kind):
            if not end_process(pid, number, END_S):
                end_process(pid, signal.SIGKILL, END_S)


def stop_service(paths: NodePaths, service: str) -> bool:
    """Take a service off the supervisor's list until that is written anew; tell whether the service has ended."""
    running = supervise.read_pids(str(paths.run))
    rows = [one for one in json.loads(paths.services.read_text()) if one["name"] != service]
    write_atomically(paths.services, json.dumps(rows, indent=1).encode())
    if supervise.SELF in running:
        os.kill(int(running[supervise.SELF]["pid"]), signal.SIGHUP)
    return service not in running or end_process(int(running[service]["pid"]), 0, STOP_S)  # the supervisor sends the signals


def renew_idle_jobd(paths: NodePaths) -> None:
    """Replace a jobd that would restore programs as root or cannot freeze them, unless it has a job. Call while xosd starts, which gives it none."""
    if asyncio.run(_is_old_and_idle(paths)):
        renew(paths, "jobd")


async def _is_old_and_idle(paths: NodePaths) -> bool:
    try:
        peer = await rpc.connect_unix(paths.jobd_socket)
        try:
            return not (await peer.call("hello", timeout_s=END_S)).get("fences") and not await peer.call("list", timeout_s=END_S)
        finally:
            peer.close()
    except XosError:  # the supervisor is starting a new one
        return False


def renew_files(paths: NodePaths, config: NodeConfig) -> None:
    """Renew the file system's processes; xosd runs. Programs go on: a mount is handed over, not unmounted, and only once there are servers to write to."""
    folders = [paths.run / "fs" / vo for vo in config.vos]
    servers = [folder / f"{kind}.sock" for folder in folders for kind in ("mrc", "osd") if (folder / f"{kind}.sock").exists()]
    renew(paths, "mrc", "osd", "standby")
    if version_of(os.uname().release) < HANDS_OVER or newest_minor() < NOTIFY_MINOR[Notify.RESEND]:
        log.warning("the mount process stays: handing over the files that programs have open needs Linux 6.9; `xos down` and `xos up` replace it")
        return
    asyncio.run(_write_back(paths, servers, [folder / "mount.sock" for folder in folders]))
    renew(paths, "mount", number=signal.SIGHUP)
    renew(paths, "images")


def _running(paths: NodePaths, kind: str) -> list[int]:
    return [int(row["pid"]) for name, row in supervise.read_pids(str(paths.run)).items() if name.partition(".")[0] == kind]


async def _write_back(paths: NodePaths, servers: list[Path], mounts: list[Path]) -> None:
    """Have mount processes send what programs wrote until now, once the servers listen. One of an older version does not by itself."""
    await _wait_all_served(paths, servers, SERVED_S)
    await asyncio.gather(*(tell(mount, "fs.flush", limit_s=WRITE_BACK_S) for mount in mounts))


async def _wait_all_served(paths: NodePaths, servers: list[Path], limit_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            await asyncio.gather(*(_wait_served(paths, server) for server in servers))


async def _unserved_vos(paths: NodePaths) -> set[str]:
    """Return the VOs that xosd cannot serve; none while xosd does not answer."""
    try:
        peer = await rpc.connect_unix(paths.admin_socket)
        try:
            return {row["vo"] for row in (await peer.call("status", timeout_s=END_S))["unserved"]}
        finally:
            peer.close()
    except XosError:
        return set()


async def _wait_served(paths: NodePaths, server: Path) -> None:
    """Wait until a server listens, unless xosd cannot serve its VO: such a server never will."""
    for attempt in itertools.count(1):
        try:
            (await rpc.connect_unix(server)).close()
        except XosError:
            if attempt % ATTEMPTS_PER_STATUS == 0 and server.parent.name in await _unserved_vos(paths):
                return
            await asyncio.sleep(0.1)
        else:
            return


def end_process(pid: int, number: int, wait_s: float) -> bool:
    """Send a process a signal that ends it; tell whether it is gone."""
    try:
        watched = portable.pidfd_open(pid)
    except ProcessLookupError:
        return True
    try:
        with contextlib.suppress(ProcessLookupError):
            portable.pidfd_send_signal(watched, number)
        return bool(select.select([watched], [], [], wait_s)[0])
    finally:
        os.close(watched)
