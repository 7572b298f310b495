"""What a database's commit costs at a distance, in round trips, and what it leaves behind after a fault."""

from __future__ import annotations

import contextlib
import os
import sqlite3
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from instruments.fsgrid import FsGrid, wait_for
from kits.fsgrid import on_mounts, patiently
from kits.released import checkout
from xtreemos.foundation.releases import Release
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = on_mounts(timeout_s=180)

OVERWRITING = """
import os, sys
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
for _turn in range(2):
    os.write(fd, b"old")
    os.fsync(fd)
print(os.fstat(fd).st_mtime_ns)
input()
os.pwrite(fd, b"new", 0)
print(os.fstat(fd).st_mtime_ns)
os.fdatasync(fd)
"""
COUNTING = """
import select, sqlite3, sys
db, commits = sqlite3.connect(sys.argv[1], timeout=120, isolation_level=None), 0
while commits < 10 or not select.select([0], [], [], 0.05)[0]:
    db.executescript("begin immediate; update t set x = x + 1; commit")
    commits += 1
print(commits)
"""


@pytest.fixture(scope="module")
def grid():
    """The first mount is far from the servers."""
    one = FsGrid(osds=1, mounts=2, policy=VolumePolicy(ahead=True))
    one.mounts[0].words[0] = "kits.far_mount"
    one.paths[0].with_suffix(".trips").touch()
    with one:
        one.mounts[0].begin_keeping()
        yield one


def calls(mount):
    return Counter(mount.ask("fs.status")["mrcs"]["n1"]["methods"])


def trips_of(grid, work):
    """Return the round trips of the best of several runs: a renewal may fall between two calls."""
    counter, found = grid.paths[0].with_suffix(".trips"), []
    for _run in range(8):
        before = counter.stat().st_size
        work()
        found.append(counter.stat().st_size - before)
    print(found)
    return min(found)


@contextlib.contextmanager
def database(path, mode="delete"):
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript(f"pragma journal_mode={mode}; create table t(x); insert into t values (0)")
        yield db


@contextlib.contextmanager
def synced_file(path):
    with path.open("wb", buffering=0) as file:
        file.write(b"old")
        os.fsync(file)
        file.write(b"old")
        os.fsync(file)
        yield file.fileno()


def overwrite(fd):
    os.pwrite(fd, b"new", 0)
    os.fdatasync(fd)


@pytest.mark.parametrize(("mode", "trips_max"), [("delete", 5), ("wal", 2)])
def test_an_sqlite_commit_takes_five_round_trips_at_most(grid, mode, trips_max):
    with database(grid.paths[0] / f"{mode}.db", mode) as db:
        assert trips_of(grid, lambda: db.execute("update t set x = x + 1")) <= trips_max


def test_fdatasync_of_overwritten_bytes_takes_one_round_trip(grid):
    with synced_file(grid.paths[0] / "quick") as fd:
        assert trips_of(grid, lambda: overwrite(fd)) == 1
        assert (grid.paths[1] / "quick").stat().st_mtime_ns == os.fstat(fd).st_mtime_ns


@pytest.mark.integrity
def test_the_final_mtime_of_an_fdatasync_never_precedes_its_bytes(grid):
    mount = grid.mounts[0]
    argv = [sys.executable, "-uc", OVERWRITING, mount.path / "times"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as program:
        old_ns, before = int(program.stdout.readline()), calls(mount)["mrc.update"]
        grid.osds[0].pause()
        try:
            program.stdin.write(b"\n")
            final_ns = int(program.stdout.readline())
            wait_for(lambda: calls(mount)["mrc.update"] > before, "the update beside the bytes")
        finally:
            mount.kill_and_restart(meanwhile=grid.osds[0].resume)
    assert old_ns < patiently((grid.paths[1] / "times").stat).st_mtime_ns < final_ns


@pytest.mark.integrity
def test_fdatasync_waits_until_the_mrc_has_a_new_mtime(grid):
    with ThreadPoolExecutor() as pool, synced_file(grid.paths[0] / "waits") as fd:
        os.pwrite(fd, b"new", 0)
        grid.mrc.pause()
        try:
            syncing = pool.submit(os.fdatasync, fd)
            wait_for(lambda: not grid.mounts[0].ask("fs.status")["dirty_bytes"], "the answer of the OSD")
            with pytest.raises(TimeoutError):
                syncing.result(0.2)
        finally:
            grid.mrc.resume()
        syncing.result()


@pytest.mark.soak
@pytest.mark.timeout(900)  # the release may have to be set up
@pytest.mark.parametrize("case", ["failover", "old-mrc", "old-mount"])
def test_no_commit_is_lost_when_a_second_node_joins_the_only_user_of_a_database(case):
    grid = FsGrid(osds=1, mounts=2, policy=VolumePolicy(ahead=True))
    if old := {"old-mrc": grid.mrc, "old-mount": grid.mounts[1]}.get(case):
        old.python = str(checkout(Release(0, 3)) / ".venv/bin/python")

    def count_on(path):
        return subprocess.Popen([sys.executable, "-c", COUNTING, path / "db"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    with grid:
        if not old:
            grid.add_copies("n1", "n2", "n3")
            wait_for(lambda: "with standbys on n2 and n3" in grid.mrc.text(), "two standbys")
        with database(grid.paths[1] / "db") as db, count_on(grid.paths[0]) as first:
            wait_for(lambda: calls(grid.mounts[0])["mrc.delegatelocks"], "the request for a delegation")
            if not old:
                grid.mrc.kill()
            commits = int(count_on(grid.paths[1]).communicate()[0]) + int(first.communicate()[0])
            assert db.execute("select x from t").fetchall() == [(commits,)]
