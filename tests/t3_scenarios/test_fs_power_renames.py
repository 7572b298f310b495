"""What is left of a file that took the place of another one when the power of all servers goes, and nobody had synced it."""

from __future__ import annotations

import ctypes
import errno
import os
import re
import subprocess
from pathlib import Path

import pytest

from instruments.fsgrid import MountProcess, wait_for
from instruments.fsjepsen.net import CutGrid
from kits.fsgrid import lose_power, on_mounts, patiently, power_grid
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = on_mounts(timeout_s=120)

COUNT = 5
OLD, NEW = "colour=red\n" * 3000, "colour=blue\n" * 3000
EXCHANGE = 2  # of renameat2(2)


@pytest.fixture
def grid(request):
    """Two mounts of a volume with the policy that the test says, else a plain one."""
    with power_grid(osds=2, mounts=2, policy=getattr(request, "param", None)) as made:
        yield made


def write_synced(path: Path) -> None:
    """Write the old text, and have it on the disks."""
    with path.open("w") as file:
        file.write(OLD)
        file.flush()
        os.fsync(file.fileno())


def exchange(one: Path, other: Path) -> None:
    """Have two files change places."""
    if ctypes.CDLL(None, use_errno=True).renameat2(-100, bytes(one), -100, bytes(other), EXCHANGE):
        raise OSError(ctypes.get_errno(), "renameat2")


def lose_all_power(grid: CutGrid, *clients: MountProcess) -> None:
    """All servers go down, and these mounts with them; the servers come back."""
    for client in clients:
        client.kill()
    lose_power(grid, *grid.osds, *grid.mrcs)


@pytest.mark.parametrize(("grid", "way"), [
    (VolumePolicy(), "moved"),
    pytest.param(VolumePolicy(), "moved elsewhere", marks=pytest.mark.soak),
    pytest.param(VolumePolicy(), "exchanged", marks=pytest.mark.soak),
    pytest.param(VolumePolicy(), "client too", marks=pytest.mark.soak),
    (VolumePolicy(ahead=True), "moved"),
    pytest.param(VolumePolicy(width=2, object_bytes=16384), "moved elsewhere", marks=pytest.mark.soak),
], ids=["moved", "moved by another node", "exchanged", "with the client", "ahead", "striped"], indirect=["grid"])  # fmt: skip
def test_what_took_the_place_of_an_old_file_is_whole_when_the_power_goes(grid, way):
    here, there = grid.paths
    for number in range(COUNT):
        write_synced(here / f"f{number}")
        (here / f"new{number}").write_text(NEW)
        mover = there if way == "moved elsewhere" else here
        (exchange if way == "exchanged" else os.replace)(mover / f"new{number}", mover / f"f{number}")
    lose_all_power(grid, *grid.mounts[:way == "client too"])
    assert [patiently((there / f"f{number}").read_text) for number in range(COUNT)] == [NEW] * COUNT


@pytest.mark.parametrize("late", [False, pytest.param(True, marks=pytest.mark.soak)], ids=["at once", "when it has the length that is left"])
def test_a_file_whose_bytes_are_lost_does_not_take_the_place_of_another(grid, late):
    old, new = grid.paths[0] / "old", grid.paths[0] / "new"
    write_synced(old)
    new.write_text(NEW)
    lose_all_power(grid)
    if late:
        wait_for(lambda: new.stat().st_size == 0, "the length that is left")
    with pytest.raises(OSError, match=re.escape(os.strerror(errno.EIO))):
        new.replace(old)
    assert old.read_text() == OLD
    new.write_text(NEW)
    new.replace(old)
    assert old.read_text() == NEW


def test_who_may_not_read_a_file_may_rename_it_over_another(grid):
    here, there = (path / "folder" for path in grid.paths)
    here.mkdir()
    os.chown(here, 1000, 1000)
    (here / "old").write_text(OLD)
    (here / "new").write_text(NEW)
    (here / "new").chmod(0o600)
    subprocess.run(["mv", "-f", "new", "old"], cwd=there, user=1000, check=True)
    assert (here / "old").read_text() == NEW


def test_a_file_that_was_written_over_in_place_is_whole_when_the_power_goes(grid):
    files = [grid.paths[0] / f"f{number}" for number in range(COUNT)]
    for path in files:
        write_synced(path)
    for path in files:
        path.write_text(NEW)
    for osd in grid.osds:  # its journal has that they were cut: every few seconds it is written, and now by this
        write_synced(Path(osd.words[osd.words.index("--disk") + 1]) / "other")
    lose_all_power(grid)
    assert [(grid.paths[1] / path.name).read_text() for path in files] == [NEW] * COUNT
