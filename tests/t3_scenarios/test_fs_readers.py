"""Who reads a small file while it is overwritten, on that node and on others, sees what was written, in that order, and nothing else."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from instruments.fsgrid import FsGrid
from kits.fsgrid import on_mounts

pytestmark = [*on_mounts(timeout_s=120), pytest.mark.integrity]

READER = """
import mmap, os, sys, time
path, newest, end, how = sys.argv[1], sys.argv[2], float(sys.argv[3]), sys.argv[4:]
fd, reads = os.open(path, os.O_RDONLY), 0
with open(newest, "r+b") as file:
    known = mmap.mmap(file.fileno(), 8)
while time.monotonic() < end or not reads:
    if "anew" in how:
        os.close(fd)
        fd = os.open(path, os.O_RDONLY)
    least = known[:]
    data = os.pread(fd, 65536, 0)
    if data or "in place" in how:
        assert b"\\0" not in data and data[:8] >= least, (least, len(data), data[:8])
        reads += 1
        if "tells" in how and data[:8] > known[:]:
            known[:] = data[:8]
"""
STARVED = """
import os, sys, time
path, end, number = sys.argv[1], float(sys.argv[2]), 0
os.sched_setaffinity(0, {0})
if os.fork():
    os.nice(19)
    fd = os.open(path, os.O_RDWR)
    while time.monotonic() < end:
        number += 1
        os.ftruncate(fd, 0)
        os.pwrite(fd, b"%08d" % number * 500, 0)
while time.monotonic() < end:
    pass
"""
IN_TURNS = """
import os, sys, time
what, path, end = sys.argv[1], sys.argv[2], float(sys.argv[3])
fd, reads, zeros = os.open(path, os.O_RDONLY), 0, 0
while time.monotonic() < end:
    if what == "append":
        with open(path, "ab") as file:
            file.write(b"a" * 100)
    elif what == "truncate":
        os.truncate(path, 0)
        time.sleep(0.01)
    else:
        if what == "anew":
            os.close(fd)
            fd = os.open(path, os.O_RDONLY)
        reads += 1
        zeros += b"\\0" in os.pread(fd, 65536, 0)
    time.sleep(0.001)
print(reads, zeros)
"""
"""One of several programs that use a small file; who reads says how often, and how often there were zeros."""
SECONDS = 2.0


@pytest.fixture(scope="module")
def grid() -> Iterator[FsGrid]:
    with FsGrid(mounts=2) as made:
        yield made


@pytest.fixture
def newest(tmp_path) -> Path:
    """The newest version that anybody has read, or finished to write."""
    (tmp_path / "newest").write_bytes(b"%08d" % 0)
    return tmp_path / "newest"


def start_readers(paths, newest, end, *how):
    """Start a program for each path that reads it until then; it says on standard error what was wrong. `how`: "in place", else it may be empty; "anew": opened each time;
    "tells" what it has read."""
    words = [newest, str(end), *how]
    return [subprocess.Popen([sys.executable, "-c", READER, path, *words], stderr=subprocess.PIPE, text=True) for path in paths]


@pytest.mark.parametrize("count", [1, 512], ids=["a few bytes", "a page"])
@pytest.mark.parametrize("anew", [True, False], ids=["anew", "in place"])
def test_readers_see_whole_versions_in_order(grid, newest, anew, count):
    """`anew`: truncated and written, as a shell's `echo > file` does. Of a whole page see src/xtreemos/xtreemfs/client/DEVIATIONS.md: what is being written may be seen early on its node."""
    here, there = (path / f"{anew} {count}" for path in grid.paths)
    here.write_bytes(b"%08d" % 0 * count)
    end = time.monotonic() + SECONDS
    readers = start_readers((here, here, there, there), newest, end, "anew" if anew else "in place", "tells" if count == 1 else "")
    number = 0
    while time.monotonic() < end or number < 2:
        number += 1
        fd = os.open(here, os.O_RDWR | (os.O_TRUNC if anew else 0))
        os.write(fd, b"%08d" % number * count)
        os.close(fd)
        with newest.open("r+b") as file:
            file.write(b"%08d" % number)
    assert [reader.communicate()[1] for reader in readers] == [""] * 4


def test_nobody_sees_zeros_while_the_machine_has_no_time_for_who_truncates(grid, newest):
    """The kernel goes by the old size until that program runs on."""
    path = grid.paths[0] / "starved"
    path.write_bytes(b"%08d" % 0 * 500)
    end = time.monotonic() + SECONDS
    readers = start_readers((path, path), newest, end)
    subprocess.run([sys.executable, "-c", STARVED, path, str(end)], check=True)
    assert [reader.communicate()[1] for reader in readers] == [""] * 2


def test_who_asks_how_long_files_are_that_have_grown_does_not_wait_for_their_object_server(grid):
    here, there = grid.paths
    names = [f"grown {number}" for number in range(4)]
    files = []
    for name in names:
        (there / name).write_bytes(b"a" * 100)
        files.append((here / name).open("rb", buffering=0))
        assert files[-1].read(10) == b"a" * 10
        with (there / name).open("ab") as file:
            file.write(b"b" * 9000)
            file.flush()
            os.fsync(file.fileno())
    grid.osds[0].pause()
    try:
        begun = time.monotonic()
        assert {os.fstat(file.fileno()).st_size for file in files} == {9100}
        assert {(here / name).stat().st_size for name in names} == {9100}
        (here / names[0]).open("rb").close()
        assert time.monotonic() - begun < 10, "a program waited until the server was given up"
    finally:
        grid.osds[0].resume()
    for file in files:
        assert file.read() == b"a" * 90 + b"b" * 9000
        file.close()


def test_nobody_sees_zeros_while_the_metadata_server_is_being_told_of_a_truncation(grid):
    path = grid.paths[0] / "told"
    path.write_bytes(b"a" * 500)
    with path.open("rb+", buffering=0) as file:
        file.write(b"b")  # so that the lease is there
        os.fsync(file.fileno())
        grid.mrc.pause()
        try:
            truncating = subprocess.Popen([sys.executable, "-c", "import os, sys; os.truncate(sys.argv[1], 0)", path])
            end = time.monotonic() + 1
            reading = subprocess.Popen([sys.executable, "-c", "import sys; print(open(sys.argv[1], 'rb').read())", path], stdout=subprocess.PIPE)
            with pytest.raises(subprocess.TimeoutExpired):
                truncating.wait(end - time.monotonic())
        finally:
            grid.mrc.resume()
        assert reading.communicate()[0] in {b"b'b%s'\n" % (b"a" * 499), b"b''\n"}
        assert truncating.wait() == 0


@pytest.mark.parametrize(("how", "zeros_most"), [("anew", 0.0), ("open", 0.005)], ids=["opened since", "opened before"])
def test_nobody_sees_zeros_while_one_node_appends_and_another_truncates(grid, how, zeros_most):
    """Of what was opened before they began see src/xtreemos/xtreemfs/client/DEVIATIONS.md."""
    here, there = (path / f"in turns {how}" for path in grid.paths)
    here.touch()
    begun = time.monotonic()
    end = begun + 4 * SECONDS

    def start(what, path):
        return subprocess.Popen([sys.executable, "-c", IN_TURNS, what, path, str(end)], stdout=subprocess.PIPE, text=True)

    readers = [start("open", path) for path in (here, there)] if how == "open" else []
    others = [start("truncate", here), start("append", there), start("append", here)]
    if how == "anew":
        time.sleep(SECONDS)
        readers = [start("anew", path) for path in (here, there)]
    for reader in readers:
        reads, zeros = map(int, reader.communicate()[0].split())
        assert reads > 20
        assert zeros <= zeros_most * reads
    assert [other.communicate()[0] for other in others] == ["0 0\n"] * 3
