"""What tests of real mounts share."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest

from instruments.fsgrid import Process, ask, wait_for
from instruments.fsjepsen.net import CutGrid
from instruments.fsjepsen.power import PowerDisk
from xtreemos.xtreemfs import calls, protocol

T = TypeVar("T")


def on_mounts(*, timeout_s: int) -> list[pytest.MarkDecorator]:
    """Return the `pytestmark` of a module whose tests use real mounts; each may take so long."""
    able = os.geteuid() == 0 and Path("/dev/fuse").exists()
    return [pytest.mark.root, pytest.mark.timeout(timeout_s), pytest.mark.skipif(not able, reason="needs root and /dev/fuse")]


def patiently(call: Callable[[], T]) -> T:
    """Use files that a dead, frozen or cut off mount has a lease of. That ends after 10 s, and a system call fails after 15: on a busy machine
    it may have to be made again.
    """
    for _try in range(3):
        with contextlib.suppress(TimeoutError):
            return call()
    return call()


def need_loop_devices() -> None:
    """Skip a test whose disks have to forget, where none can be made."""
    try:
        PowerDisk().close()
    except RuntimeError as error:
        pytest.skip(f"no loop devices: {error}")


@contextlib.contextmanager
def power_grid(**settings: Any) -> Iterator[CutGrid]:
    """A grid whose servers can lose power, and whose MRC has seen its OSDs."""
    need_loop_devices()
    with CutGrid(power=True, **settings) as grid:
        status = calls.params(protocol.Status(protocol.Who(0)))
        wait_for(lambda: ask(grid.mrc_socket, "mrc.status", status)["uptime_s"] >= 1, "a look at the OSDs")
        yield grid


def lose_power(grid: CutGrid, *servers: Process) -> None:
    """These servers go down at the same time, lose what they had not synced, and come back."""
    for server in servers:
        server.kill()
    for server in servers:
        grid.lose_power(server)
        server.start()
