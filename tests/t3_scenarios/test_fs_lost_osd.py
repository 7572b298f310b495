"""The disk of an object server is lost, and it begins again with an empty one: what was there is no hole, but an error until it is written anew."""

from __future__ import annotations

import errno
import json
import mmap
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from instruments.fsgrid import FsGrid, wait_for
from kits.fsgrid import on_mounts, sync_mount
from xtreemos.xtreemfs.model import SUM_BYTES, VolumePolicy

pytestmark = [*on_mounts(timeout_s=120), pytest.mark.integrity]
DATA = os.urandom(9 * SUM_BYTES)  # more than a mount keeps of a file that it has written


def lose_disk(osd):
    """Start an object server again with an empty disk."""
    osd.kill()
    disk = Path(osd.words[osd.words.index("--disk") + 1])
    since = json.loads((disk / "osd-disk.json").read_text())["since"]
    shutil.rmtree(disk)
    disk.mkdir()
    wait_for(lambda: int(time.time()) > since, "the next second")
    osd.start()


def is_lost(work):
    """Whether something fails as it does for damaged files."""
    try:
        work()
    except OSError as error:
        return error.errno == errno.EIO
    return False


def append(path, data):
    with path.open("ab") as file:
        file.write(data)


@pytest.mark.log_warnings(".")
def test_files_of_a_lost_disk_are_errors_and_no_zeros_and_can_be_written_anew():
    with FsGrid(mounts=2, verbose=False) as grid:
        here, there = grid.paths
        for name in ("kept-open", "read", "appended", "cut", "truncated", "replaced", "removed"):
            (here / name).write_bytes(DATA)
        (here / "empty").touch()
        sync_mount(here)
        held = os.open(there / "kept-open", os.O_RDWR)
        lose_disk(grid.osds[0])
        assert is_lost(lambda: os.pread(held, 100, 0))
        os.close(held)
        assert is_lost((there / "read").read_bytes)
        assert is_lost(lambda: append(there / "appended", b"more"))
        assert is_lost((there / "appended").read_bytes)
        assert is_lost(lambda: os.truncate(there / "cut", 100))
        os.truncate(there / "truncated", 0)
        os.truncate(there / "truncated", 90)
        (there / "read").write_bytes(b"anew")
        (there / "new").write_bytes(b"new")
        (there / "new").rename(there / "replaced")
        (there / "removed").unlink()
        append(there / "empty", b"first")
        os.truncate(there / "empty", 9)
        for path in (here, there):
            assert (path / "truncated").read_bytes() == bytes(90)
            assert (path / "read").read_bytes() == b"anew"
            assert (path / "replaced").read_bytes() == b"new"
            assert (path / "empty").read_bytes() == b"first".ljust(9, b"\0")
            assert not (path / "removed").exists()


@pytest.mark.log_warnings(".")
def test_a_file_that_was_lost_with_the_table_is_an_error_and_the_others_are_served():
    with FsGrid(mounts=2, verbose=False) as grid:
        (here, there), osd = grid.paths, grid.osds[0]
        disk = Path(osd.words[osd.words.index("--disk") + 1])
        (here / "lost").write_bytes(DATA)
        sync_mount(here)
        doomed = list(disk.glob("columns/???/*"))
        (here / "kept").write_bytes(DATA)
        (here / "sparse").touch()
        os.truncate(here / "sparse", len(DATA))
        sync_mount(here)
        osd.kill()
        for path in doomed:
            path.unlink()
        os.truncate(disk / "marks/data.mdb", 0)
        osd.start()
        assert is_lost((there / "lost").read_bytes)
        assert is_lost(lambda: append(there / "lost", b"more"))
        assert (there / "kept").read_bytes() == DATA
        assert (there / "sparse").read_bytes() == bytes(len(DATA))


def write_through(path, data):
    """Write over the beginning of a file; OSError also if the bytes do not arrive."""
    with path.open("r+b") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def read_there(path, length):
    """Return the first bytes of a file as its object servers have them, not the kernel."""
    descriptor, page = os.open(path, os.O_RDONLY | os.O_DIRECT), mmap.mmap(-1, mmap.PAGESIZE)
    try:
        return page[: min(length, os.preadv(descriptor, [page], 0))]
    finally:
        os.close(descriptor)


@pytest.mark.log_warnings(".")
def test_who_has_an_empty_file_since_before_the_disk_was_lost_can_write_it():
    with FsGrid(osds=2, mounts=2, verbose=False, policy=VolumePolicy(width=2, object_bytes=SUM_BYTES)) as grid:
        here, there = grid.paths
        names = ("written", "long", "lengthened", "again")
        for name in names:
            (here / name).touch()
        write_through(here / "again", b"lost")
        lose_disk(grid.osds[0])
        lose_disk(grid.osds[1])
        write_through(here / "written", b"first")
        write_through(here / "long", DATA)
        os.truncate(here / "lengthened", 3 * SUM_BYTES)
        assert is_lost(lambda: write_through(here / "again", b"x"))
        for path in (here, there):
            assert (path / "written").read_bytes() == b"first"
            assert (path / "long").read_bytes() == DATA
            assert (path / "lengthened").read_bytes() == bytes(3 * SUM_BYTES)
            assert is_lost((path / "again").read_bytes)


@pytest.mark.log_warnings(".")
def test_files_that_were_made_ahead_are_lost_for_who_made_them_and_more_can_be_made():
    with FsGrid(mounts=1, verbose=False, policy=VolumePolicy(ahead=True)) as grid:
        folder = grid.paths[0] / "folder"
        folder.mkdir()
        old = [folder / f"old{number}" for number in range(8)]
        for path in old:
            path.touch()
            write_through(path, DATA)
        lose_disk(grid.osds[0])
        assert [path.name for path in old if not is_lost(lambda path=path: read_there(path, 5))] == []
        new = [folder / f"new{number}" for number in range(8)]
        for path in new:
            path.touch()
            write_through(path, b"new")
        assert [read_there(path, 5) for path in new] == [b"new"] * len(new)


@pytest.mark.log_warnings(".")
def test_a_new_file_whose_first_fsync_waits_for_the_lost_disk_is_written_to_the_new_disk():
    """The MRC has its provisional size by then, which says nothing about the former disk."""
    with FsGrid(mounts=2, verbose=False, policy=VolumePolicy(ahead=True)) as grid, ThreadPoolExecutor() as pool:
        here, there = (path / "folder" for path in grid.paths)
        here.mkdir()
        (here / "old").touch()
        write_through(here / "old", b"old")
        grid.osds[0].kill()
        with (here / "new").open("wb", buffering=0) as file:
            file.write(b"new")
            synced = pool.submit(os.fsync, file.fileno())
            lose_disk(grid.osds[0])
            synced.result()
        assert is_lost(lambda: write_through(here / "old", b"x")), "its size is provisional too, but its bytes had arrived"
        assert is_lost((there / "old").read_bytes)
        assert (there / "new").read_bytes() == b"new"


@pytest.mark.log_warnings(".")
def test_of_striped_files_those_are_lost_that_had_bytes_on_the_lost_disk():
    with FsGrid(osds=2, mounts=2, verbose=False, policy=VolumePolicy(width=2, object_bytes=SUM_BYTES)) as grid:
        here, there = grid.paths
        (here / "large").write_bytes(DATA)
        small = [f"small{number}" for number in range(12)]  # each on one server, half of them on the first
        for name in small:
            (here / name).write_bytes(b"small")
        sync_mount(here)
        lose_disk(grid.osds[1])
        assert is_lost((there / "large").read_bytes)
        lost = [name for name in small if is_lost((there / name).read_bytes)]
        assert 0 < len(lost) < len(small)
        for name in small:
            if name in lost:
                (there / name).write_bytes(b"")
            with (there / name).open("r+b") as file:
                file.seek(3 * SUM_BYTES)  # what lies between is a hole
                file.write(b"end")
        for name in small:
            wanted = (b"" if name in lost else b"small").ljust(3 * SUM_BYTES, b"\0") + b"end"
            assert (here / name).read_bytes() == (there / name).read_bytes() == wanted
