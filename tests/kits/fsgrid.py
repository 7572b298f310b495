"""What tests of real mounts share."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest

from instruments.fsgrid import MountProcess, Process, ask, wait_for
from instruments.fsjepsen.net import CutGrid
from instruments.fsjepsen.power import PowerDisk
from xtreemos.xtreemfs.fuse.constants import FLAG_MINOR, InitFlag
from xtreemos.xtreemfs.protocol import calls, messages

T = TypeVar("T")


def on_mounts(*, timeout_s: int) -> list[pytest.MarkDecorator]:
    """Return the `pytestmark` of a module whose tests use real mounts; each may take so long."""
    able = os.geteuid() == 0 and Path("/dev/fuse").exists()
    return [pytest.mark.root, pytest.mark.timeout(timeout_s), pytest.mark.skipif(not able, reason="needs root and /dev/fuse")]


def maps_direct_files(mounted: MountProcess) -> bool:
    """Whether a file whose reads bypass the kernel's pages can have a shared mapping. That needs Linux 6.6."""
    return mounted.ask("fs.status")["fuse_minor"] >= FLAG_MINOR[InitFlag.DIRECT_IO_ALLOW_MMAP]


def patiently(call: Callable[[], T]) -> T:
    """Use files that a dead, frozen or cut off mount has a lease of. That ends after 10 s, and a system call fails after 15: on a busy machine
    it may have to be made again.
    """
    for _try in range(3):
        with contextlib.suppress(TimeoutError):
            return call()
    return call()


def sync_mount(path: Path) -> None:
    """Have the kernel write back one file system. `os.sync` would also save what a test beside this one is about to lose with the power."""
    subprocess.run(["sync", "--file-system", path], check=True)


def need_loop_devices() -> None:
    """Skip a test whose disks have to forget, where none can be made."""
    try:
        PowerDisk().close()
    except RuntimeError as error:
        pytest.skip(f"no loop devices: {error}")


@contextlib.contextmanager
def power_grid(*, osd_module: str = "", **settings: Any) -> Iterator[CutGrid]:
    """A grid whose servers can lose power, and whose MRC has seen its OSDs. These run `osd_module`, if one is named."""
    need_loop_devices()
    grid = CutGrid(power=True, **settings)
    for osd in grid.osds:
        osd.words[0] = osd_module or osd.words[0]
    with grid:
        status = calls.params(messages.Status(messages.Who(0)))
        wait_for(lambda: ask(grid.mrc_socket, "mrc.status", status)["uptime_s"] >= 1, "a look at the OSDs")
        yield grid


def lose_power(grid: CutGrid, *servers: Process) -> None:
    """These servers go down at the same time, lose what they had not synced, and come back."""
    for server in servers:
        server.kill()
    for server in servers:
        grid.lose_power(server)
        server.start()


def back_up_metadata(grid):
    """Copy the metadata server's folder; return the function that puts the copy back."""
    folder = grid.mrc_socket.with_suffix("")
    copy = folder.with_suffix(".copy")
    grid.mrc.kill()
    shutil.copytree(folder, copy)
    grid.mrc.start()

    def restore():
        grid.mrc.kill()
        shutil.rmtree(folder)
        copy.rename(folder)
        grid.mrc.start()

    return restore
