"""Snapshots of volumes with real servers and mounts: what they show, while programs work on."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
import shutil
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from instruments.fsgrid import USER, FsGrid, wait_for
from kits.fsgrid import on_mounts, patiently
from xtreemos.cli.fs import restore
from xtreemos.errors import NotFound, RemoteError
from xtreemos.fabric import rpc
from xtreemos.xtreemfs.model import VolumePolicy
from xtreemos.xtreemfs.protocol import calls, messages
from xtreemos.xtreemfs.protocol import snapshots as ps

pytestmark = on_mounts(timeout_s=120)


@pytest.fixture(scope="module")
def grid():
    with FsGrid(osds=2, mounts=2) as one:
        yield one


def ask(grid, method, message, kind=None, user=USER):
    """Make a call to the MRC as a user: `message` takes who asks."""

    async def work():
        peer = await rpc.connect_unix(grid.mrc_socket)
        try:
            actor, *_more = await peer.call("mrc.act", calls.params(messages.Act(f"local:{user}".encode())))
            body = await peer.call(method, calls.params(message(messages.Who(actor))), timeout_s=30)
            return calls.answer_of(body, kind) if kind is not None else body
        finally:
            peer.close()

    return asyncio.run(work())


def snapshot(grid, name=""):
    return ask(grid, "mrc.snapshot", lambda who: ps.MakeSnapshot(who, grid.volume, name), ps.SnapshotRow)


def remove(grid, name):
    ask(grid, "mrc.rmsnapshot", lambda who: ps.RemoveSnapshot(who, grid.volume, name))


def refused(number, call, *args, **more):
    with pytest.raises(OSError) as caught:
        call(*args, **more)
    assert caught.value.errno == number


@pytest.mark.story
def test_a_snapshot_shows_what_was_there_and_is_in_no_listing(grid):
    a, b = grid.paths
    refused(errno.ENOENT, os.stat, a / ".snapshots")
    (a / "dir").mkdir()
    (a / "dir" / "gone").write_bytes(b"x" * 100_000)
    (a / "moved").write_text("one")
    (a / "moved").chmod(0o640)
    snapshot(grid, "first")
    (a / "dir" / "gone").unlink()
    (a / "moved").rename(a / "there")
    (a / "new").write_text("later")
    for root in (a, b):
        then = root / ".snapshots" / "first"
        assert sorted(os.listdir(root / ".snapshots")) == ["first"]
        assert sorted(os.listdir(then)) == ["dir", "moved"]
        assert (then / "dir" / "gone").read_bytes() == b"x" * 100_000
        assert (then / "moved").read_text() == "one"
        assert (then / "moved").stat().st_mode & 0o777 == 0o640
        assert os.statvfs(then / "moved").f_bavail == 0
        assert ".snapshots" not in os.listdir(root)
        refused(errno.ENOENT, os.stat, then / "new")
        refused(errno.ENOENT, os.stat, then / ".snapshots")
        refused(errno.EROFS, (then / "x").write_text, "x")
        refused(errno.EROFS, (then / "moved").write_text, "x")
        refused(errno.EROFS, (then / "moved").unlink)
        refused(errno.EROFS, os.mkdir, root / ".snapshots" / "x")
        refused(errno.EROFS, os.chmod, then / "moved", 0o600)
    remove(grid, "first")
    refused(errno.ENOENT, os.stat, a / ".snapshots")


def test_the_folder_of_snapshots_keeps_its_name_while_another_node_changes_the_top_folder(grid):
    """The kernel refuses a backup's bind mount of a snapshot if a folder above the snapshot has lost its name."""
    a, b = grid.paths
    snapshot(grid, "kept")
    folder = os.open(a / ".snapshots", os.O_PATH)
    try:
        os.setxattr(b, "user.k", b"v")  # this recalls the whole top folder
        assert os.readlink(f"/proc/self/fd/{folder}") == str(a / ".snapshots")
    finally:
        os.close(folder)
        remove(grid, "kept")


@pytest.mark.integrity
def test_bytes_stay_as_they_were_whatever_becomes_of_the_file(grid):
    a, b = grid.paths
    content = {"small": os.urandom(3_000), "big": os.urandom(9 << 20), "log": b"line\n" * 1000, "cut": os.urandom(6 << 20), "short": os.urandom(400_000)}
    files = {name: (a / name).open("wb+", buffering=0) for name in content}
    for name, data in content.items():
        files[name].write(data)  # neither closed nor synced
    made = snapshot(grid, "bytes")
    assert made.unheard == 0
    (a / "small").write_bytes(b"another")
    files["big"].seek(5 << 20)
    files["big"].write(b"in the middle" * 1000)
    files["log"].write(b"more\n" * 5000)
    with (b / "cut").open("wb") as cut:
        cut.write(b"new")
    os.truncate(b / "short", 100_000)
    for root in (a, b):
        then = root / ".snapshots" / "bytes"
        for name, data in content.items():
            assert (then / name).stat().st_size == len(data)
            assert (then / name).read_bytes() == data, name
    second = {name: (b / name).read_bytes() for name in content}
    assert second["cut"] == b"new"
    assert second["log"] == content["log"] + b"more\n" * 5000
    snapshot(grid, "again")
    for name in content:
        (b / name).write_bytes(b"")
        (a / name).unlink()
    for name, data in content.items():
        assert (b / ".snapshots" / "bytes" / name).read_bytes() == data, name
        assert (a / ".snapshots" / "again" / name).read_bytes() == second[name], name
    for file in files.values():
        file.close()
    remove(grid, "again")
    assert (a / ".snapshots" / "bytes" / "big").read_bytes() == content["big"]
    remove(grid, "bytes")


@pytest.mark.integrity
def test_a_database_and_a_build_go_on_and_each_opens_its_copy(grid):
    a, _b = grid.paths
    stop, counts = threading.Event(), []

    def fill():
        with contextlib.closing(sqlite3.connect(a / "db")) as db:
            db.execute("create table t (n integer primary key, pad text, half integer)")
            while not stop.is_set():
                with db:  # two rows that only make sense together
                    db.execute("insert into t (pad, half) values (?, 1)", ("x" * 3000,))
                    db.execute("insert into t (pad, half) values (?, 2)", ("y" * 3000,))
                counts.append(1)

    def build():
        for turn in itertools.count():
            folder = a / f"build{turn % 3}"
            folder.mkdir(exist_ok=True)
            for number in range(20):
                part = folder / f".{number}.tmp"
                part.write_text(f"{turn}\n" * 500)
                part.rename(folder / f"{number}.o")  # whole, or not there
            if stop.is_set():
                return

    with ThreadPoolExecutor(2) as pool:
        work = [pool.submit(fill), pool.submit(build)]
        try:
            took = []
            for turn in range(3):
                wait_for(lambda turn=turn: len(counts) > 20 * (turn + 1), "rows")
                began = time.monotonic()
                assert snapshot(grid, f"s{turn}").unheard == 0
                took.append(time.monotonic() - began)
        finally:
            stop.set()
        for one in work:
            one.result()
    assert max(took) < 3
    for turn in range(3):
        then = a / ".snapshots" / f"s{turn}"
        copy = grid.folder / f"copy{turn}"
        copy.mkdir()
        for name in ("db", "db-journal"):
            if (then / name).exists():
                shutil.copy(then / name, copy / name)
        with contextlib.closing(sqlite3.connect(copy / "db")) as db:
            assert db.execute("pragma integrity_check").fetchone() == ("ok",)
            assert db.execute("select sum(half = 1) - sum(half = 2), count(*) > 20 from t").fetchone() == (0, 1)
        for made in then.glob("build*/*.o"):
            lines = made.read_text().splitlines()
            assert len(lines) == 500, made
            assert len(set(lines)) == 1
        remove(grid, f"s{turn}")


@pytest.mark.guard
def test_what_is_refused(grid):
    (grid.paths[0] / "x").write_text("x")
    for method, message in (
        ("mrc.snapshot", lambda who: ps.MakeSnapshot(who, grid.volume, "mine")),
        ("mrc.rmsnapshot", lambda who: ps.RemoveSnapshot(who, grid.volume, "mine")),
        ("mrc.setnights", lambda who: ps.SetNights(who, grid.volume, 3)),
    ):
        with pytest.raises(RemoteError, match="does not own"):
            ask(grid, method, message, user="somebody")
    with pytest.raises(RemoteError, match="no name for a snapshot"):
        snapshot(grid, "../x")
    snapshot(grid, "one")
    with pytest.raises(RemoteError, match="already"):
        snapshot(grid, "one")
    with pytest.raises(RemoteError, match="no snapshot"):
        remove(grid, "two")
    listed = ask(grid, "mrc.snapshots", lambda who: ps.ListSnapshots(who, grid.volume), ps.SnapshotList, user="somebody")
    assert [row.name for row in listed.rows] == ["one"]
    assert listed.nights == 0
    remove(grid, "one")


@pytest.mark.integrity
def test_a_file_a_folder_and_a_volume_are_restored_and_nothing_is_lost(grid):
    a, b = grid.paths
    for entry in os.listdir(a):
        shutil.rmtree(a / entry) if (a / entry).is_dir() else (a / entry).unlink()
    (a / "dir").mkdir()
    (a / "dir" / "file").write_text("first")
    (a / "dir" / "file").chmod(0o640)
    snapshot(grid, "one")
    (a / "dir" / "file").write_text("second, by mistake")
    snapshot(grid, "two")
    done = restore.restore(a / "dir" / "file")
    assert done.snapshot == "one"
    assert (b / "dir" / "file").read_text() == "first"
    assert (b / "dir" / "file").stat().st_mode & 0o777 == 0o640
    assert Path(done.kept).read_text() == "second, by mistake"
    shutil.rmtree(b / "dir")
    assert restore.restore(b / "dir", "two").kept == ""
    assert sorted(os.listdir(a / "dir")) == ["file"]
    assert (a / "dir" / "file").read_text() == "second, by mistake"
    (a / "new").write_text("later")
    done = restore.restore(a, "one")
    assert (b / "dir" / "file").read_text() == "first"
    assert sorted(os.listdir(done.kept)) == ["dir", "new"]
    with pytest.raises(NotFound, match="no snapshot has"):
        restore.restore(a / "never")
    remove(grid, "one")
    remove(grid, "two")


def change(path, data, at=0):
    """Write into a file, and sync it."""
    with path.open("r+b" if path.exists() else "wb") as file:
        file.seek(at)
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


@pytest.mark.soak
@pytest.mark.log_warnings(".")
def test_of_files_with_two_copies_either_server_may_be_gone():
    with FsGrid(osds=2, mounts=3, together=True, policy=VolumePolicy(copies=2)) as grid:
        writer = grid.paths[2]
        first = {name: os.urandom(size) for name, size in {"small": 3_000, "middle": 300_000, "large": 9 << 20}.items()}
        for name, data in first.items():
            change(writer / name, data)
            change(writer / f"{name}.gone", data)
        snapshot(grid, "one")
        for name in first:
            change(writer / name, b"changed" * 300, 1000)
            (writer / f"{name}.gone").unlink()
        second = {name: (writer / name).read_bytes() for name in first}
        snapshot(grid, "two")

        def check(*paths):
            for path, (name, data) in itertools.product(paths, first.items()):
                assert patiently((path / ".snapshots/one" / name).read_bytes) == data
                assert patiently((path / ".snapshots/one" / f"{name}.gone").read_bytes) == data
                assert patiently((path / ".snapshots/two" / name).read_bytes) == second[name]

        check(*grid.paths)
        grid.osds[0].pause()
        for name in first:
            change(writer / name, b"again" * 300, 2000)  # the copy there is given up
        check(*grid.paths[1:])
        grid.osds[0].resume()
        for name in first:
            change(writer / name, b"and again" * 300, 2000)
        check(*grid.paths)
        for name in first:
            (writer / name).unlink()
        check(*grid.paths)
