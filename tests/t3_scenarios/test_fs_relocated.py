"""A file that has no bytes yet is placed on other object servers when all of its own fail."""

from __future__ import annotations

import errno
import os

import pytest

from instruments.fsgrid import FsGrid
from kits.fsgrid import on_mounts
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = on_mounts(timeout_s=120)
DATA = os.urandom(3 << 20)


def osds_of(path) -> set[str]:
    return set(os.getxattr(path, "user.xtreemfs.copies").decode().replace(",", " ").split())


def lock(grid: FsGrid, node: str) -> None:
    """Have an object server refuse new bytes, as a full one does."""
    osd = grid.osds[int(node[1:]) - 1]
    osd.stop()
    (grid.folder / f"disk-{node}" / "locked").touch()
    osd.start()


def append(path, data: bytes) -> None:
    with path.open("ab", buffering=0) as file:
        while data:
            data = data[file.write(data) :]
        os.fsync(file.fileno())


@pytest.mark.parametrize(
    "fault", ["full", pytest.param("full and dead", marks=pytest.mark.soak), pytest.param("dead", marks=pytest.mark.soak)]
)
def test_a_new_file_whose_places_fail_is_placed_anew(fault):
    with FsGrid(osds=4, mounts=2, policy=VolumePolicy(copies=2, ahead=True)) as grid:
        new, there = (path / "new" for path in grid.paths)
        new.touch()
        first, second = places = sorted(osds_of(new))
        for node, is_dead in ((first, "dead" in fault), (second, fault == "dead")):
            if is_dead:
                grid.osds[int(node[1:]) - 1].kill()
            else:
                lock(grid, node)
        append(new, DATA)
        assert there.read_bytes() == DATA
        assert osds_of(there) == {"n1", "n2", "n3", "n4"}.difference(places)


def test_a_file_that_has_bytes_stays_where_they_are():
    with FsGrid(osds=2, policy=VolumePolicy(copies=1)) as grid:
        old = grid.paths[0] / "old"
        append(old, b"old")
        (place,) = osds_of(old)
        lock(grid, place)
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            append(old, DATA)
        assert old.read_bytes()[:3] == b"old"
