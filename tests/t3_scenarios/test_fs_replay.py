"""Jobs write while their mount is cut off, another node uses the files, and the cut heals: on real servers and mounts."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import signal
import sys
import time

import pytest

from instruments.fsgrid import FsGrid, wait_for
from instruments.fsjepsen.net import CutGrid
from kits.fsgrid import back_up_metadata, lose_power, on_mounts, patiently, power_grid
from kits.membermounts import Groups
from kits.released import checkout
from xtreemos.foundation.releases import Release
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = [*on_mounts(timeout_s=180), pytest.mark.integrity]

RESTLESS_MOUNT = f"""#!{sys.executable}
import sys
from xtreemos.xtreemfs.lease import resting
resting.IDLE_S = 600.0  # however busy the machine is, the leases are still held at the cut
from xtreemos.xtreemfs.client.control import Control
def start(self, path, more, start=Control.start):
    async def supersede(call):  # as the gate does, which only the users' mount has
        self._client.stakes.supersede(call.params["job"])
    return start(self, path, more | dict(supersede=supersede))
Control.start = start
from xtreemos.xtreemfs.client.__main__ import main
sys.exit(main(sys.argv[sys.argv.index("-m") + 2 :]))
"""
INTERPRETER = """
import errno, fcntl, mmap, os, sys
from pathlib import Path
def appending(name):
    return os.open(name, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
for line in sys.stdin:
    try:
        exec(line)
    except OSError as error:
        print(errno.errorcode[error.errno], flush=True)
    else:
        print("ok", flush=True)
"""
WITHOUT_REPLAY = Release(0, 3)
WHOLE = {"settled": True, "lost": False, "name": ""}
SYNCED = WHOLE | {"syncs": True}


class Job:
    """A job that executes lines of Python in the root of a mount."""

    def __init__(self, groups, mount, name):
        self.name, self._mount = name, mount
        self._process = groups.start(mount.path, "python3", "-Ic", INTERPRETER, job=name)

    def begin(self, line):
        print(line, file=self._process.stdin, flush=True)

    def result(self):
        return self._process.stdout.readline().strip()

    def do(self, *lines):
        for line in lines:
            self.begin(line)
            assert self.result() == "ok", line

    def drain(self, wait_s=60, since_at=0):
        return self._mount.ask("fs.drain", {"job": self.name, "wait_s": wait_s, "since_at": since_at})

    def sync(self):
        return self._mount.ask("fs.drain", {"job": self.name, "wait_s": 60, "sync_as": 0})


@contextlib.contextmanager
def jobs_on(grid, mount, *names):
    grid.folder.chmod(0o755)
    mount.path.chmod(0o777)
    with contextlib.closing(Groups()) as groups:
        yield [Job(groups, mount, name) for name in names]
    assert all("Traceback" not in text for _name, text in grid.logs())


def restart_with(mount, python):
    mount.stop()
    mount.python = str(python)
    mount.start()


@pytest.fixture
def restless(tmp_path):
    (tmp_path / "python").write_text(RESTLESS_MOUNT)
    (tmp_path / "python").chmod(0o755)
    return tmp_path / "python"


def tree(folder):
    """Look at all files, as `ls -lR` and `cat` do."""
    return patiently(lambda: {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()})


@pytest.mark.parametrize(
    ("copies", "restarts"), [(2, True), pytest.param(1, False, marks=pytest.mark.soak)], ids=["replicas-restart", "plain"]
)
def test_a_cut_loses_only_what_another_node_has_written_or_another_attempt_has_superseded(restless, copies, restarts):
    with CutGrid(osds=copies, mounts=2, policy=VolumePolicy(ahead=True, copies=copies)) as grid:
        mount, there = grid.mounts[0], grid.paths[1] / "d"
        restart_with(mount, restless)
        with jobs_on(grid, mount, "worker.1", "mover.1", "loser.1", "late.1", "old.1") as (worker, mover, loser, late, old):
            worker.do("os.makedirs('d/a/sub'); os.mkdir('d/b')")
            for job in (worker, mover, loser, late, old):
                job.do(f"os.chdir('d'); log = appending('{job.name}'); os.write(log, b'1')")
            worker.do(
                "fcntl.flock(log, fcntl.LOCK_EX); [Path(name).write_text('1') for name in ('gone', 'first', 'reused')]",
                "hidden = os.open('hidden', os.O_CREAT | os.O_RDWR); os.write(hidden, b'1'); os.unlink('hidden')",
                "fd = os.open('mapped', os.O_CREAT | os.O_RDWR); os.write(fd, b'1.'); pages = mmap.mmap(fd, 0); pages[0]",
            )
            loser.do("fcntl.flock(log, fcntl.LOCK_EX)")
            mount.ask("fs.sync")
            grid.cut(mount)
            worker.do("os.write(log, b'2'); os.write(hidden, b'2'); pages[1:] = b'2'")
            loser.do("Path('journal').write_text('2')")
            late.do("os.write(log, b'2'); os.unlink('reused')")
            old.do("os.write(log, b'2'); Path('stale').write_text('2')")
            worker.do("os.mkdir('e'); Path('e/new').write_text('2'); os.rename('first', 'second'); os.unlink('gone')")
            worker.begin("os.fsync(log)")
            mover.begin("os.rename('a/sub', 'b/sub')")
            assert not worker.drain(wait_s=0.1)["settled"]
            assert all(mount.ask("fs.status")[count] >= 5 for count in ("unsent_bytes", "unsent_changes"))

            before = tree(there)
            assert set(before.values()) == {b"1", b"1."}
            theirs = dict.fromkeys(("late.1", "reused", "beside"), b"theirs")
            for name, data in theirs.items():
                (there / name).write_bytes(data)
            with (there / "loser.1").open() as locked:
                fcntl.flock(locked, fcntl.LOCK_EX)
            grid.mounts[1].ask("fs.sync")
            if restarts:
                grid.mrc.kill()
                grid.mrc.start()
            mount.ask("supersede", {"job": old.name})
            grid.heal(mount)

            assert (worker.result(), mover.result()) == ("ok", "ok")
            worker.do("os.write(log, b'3'); pages.flush(); os.fsync(hidden); assert os.pread(hidden, 9, 0) == b'12'")
            assert worker.drain() == mover.drain() == WHOLE
            assert [job.drain()["name"] for job in (loser, late)] == ["d/loser.1", "d/reused"]
            assert loser.drain(since_at=time.time()) == WHOLE, "the next job in the same sandbox"
            del before["gone"], before["first"]
            wanted = before | theirs | {"worker.1": b"123", "mapped": b"12", "e/new": b"2", "second": b"1"}
            assert tree(there) == tree(mount.path / "d") == wanted
            assert (there / "b/sub").is_dir()


def test_a_job_hears_of_the_bytes_that_died_with_the_mount_process():
    with FsGrid(policy=VolumePolicy(ahead=True)) as grid:
        mount = grid.mounts[0]
        mount.begin_keeping()
        with jobs_on(grid, mount, "loser.1", "other.1") as (loser, other):
            other.do("log = appending('synced'); os.write(log, b'1'); os.fsync(log)")
            grid.osds[0].pause()
            loser.do("os.write(appending('result'), b'1')")
            for _twice in range(2):
                mount.kill_and_restart(signal.SIGKILL, meanwhile=grid.osds[0].resume)
                assert (loser.drain(), other.drain()) == ({"settled": True, "lost": True, "name": "result"}, WHOLE)


def test_a_job_hears_of_an_append_that_the_killed_mount_process_had_not_answered():
    with FsGrid(mounts=2) as grid:
        mount = grid.mounts[0]
        mount.begin_keeping()
        with jobs_on(grid, mount, "loser.1", "other.1") as (loser, other):
            other.do("log = appending('synced'); os.write(log, b'1'); os.fsync(log)")
            loser.do("log = appending('result'); os.write(log, b'1'); os.fsync(log)")
            assert (grid.paths[1] / "result").read_bytes() == b"1"  # so the next append needs the MRC
            grid.mrc.pause()
            loser.begin("os.write(log, b'2')")
            wait_for(lambda: loser.name in mount.ask("fs.waiting")["jobs"], "the append")
            mount.kill_and_restart(signal.SIGKILL, meanwhile=grid.mrc.resume)
            assert loser.result() == "EIO"
            loser.do("os.write(log, b'3'); os.fsync(log)")
            assert (grid.paths[1] / "result").read_bytes() == b"13"
            assert (loser.drain()["lost"], other.drain()) == (True, WHOLE)


def test_a_job_hears_that_the_only_osd_has_lost_its_unsynced_bytes_with_the_power():
    with power_grid() as grid, jobs_on(grid, grid.mounts[0], "loser.1", "other.1") as (loser, other):
        other.do("log = appending('synced'); os.write(log, b'1'); os.fsync(log)")
        loser.do("Path('result').write_text('1')")
        assert loser.drain() == WHOLE
        lose_power(grid, grid.osds[0])

        def has_heard():
            (grid.folder / "record").write_bytes((grid.directory / "osd.n1.json").read_bytes())
            os.replace(grid.folder / "record", grid.folder / "dir-c1/osd.n1.json")  # a mount behind wires has its own directory
            return loser.drain()["lost"]

        wait_for(has_heard, "the loss")
        assert other.drain() == WHOLE


def test_the_sync_of_a_job_covers_every_kind_of_change_and_the_files_of_a_killed_mount_process():
    with power_grid(policy=VolumePolicy(ahead=True)) as grid, contextlib.ExitStack() as stack:
        mount, large = grid.mounts[0], b"x" * 300_000
        mount.begin_keeping()
        early, late, loser = stack.enter_context(jobs_on(grid, mount, "early.1", "late.1", "loser.1"))
        late.do("[Path(name).write_bytes(b'x' * 300_000) for name in ('cut', 'dated')]")
        assert late.sync() == SYNCED
        early.do("Path('early').write_bytes(b'x' * 300_000)")
        assert early.drain() == WHOLE
        mount.kill_and_restart(signal.SIGKILL)
        assert early.sync() == SYNCED
        late.do(
            "os.truncate('cut', 5); os.utime('dated', (7, 7)); os.mkdir('d'); Path('d/small').write_text('1')",
            "os.copy_file_range(os.open('early', os.O_RDONLY), os.open('copy', os.O_CREAT | os.O_WRONLY), 300_000)",
            "Path('gone').write_text('1'); os.unlink('gone')",
        )
        assert late.sync() == SYNCED
        loser.do("Path('lost').write_text('1')")
        assert loser.drain() == WHOLE
        mount.kill_and_restart(signal.SIGKILL)
        lose_power(grid, grid.osds[0])
        assert loser.sync()["lost"], "the mount's directory has not reported the reboot, but the sync finds the loss"
        (mount.path / "lost").unlink()
        assert tree(mount.path) == {"early": large, "cut": b"xxxxx", "dated": large, "copy": large, "d/small": b"1"}
        assert (mount.path / "dated").stat().st_mtime == 7


def test_the_sync_of_a_job_does_not_wait_for_a_file_that_another_node_has_removed():
    with FsGrid(mounts=2) as grid, jobs_on(grid, grid.mounts[0], "producer.1") as (producer,):
        producer.do("Path('taken').write_bytes(b'x' * 300_000)")
        (column,) = grid.folder.rglob("*.sums")
        (grid.paths[1] / "taken").unlink()
        wait_for(lambda: not column.exists(), "the deletion of its bytes")
        assert producer.sync() == SYNCED


@pytest.mark.soak
@pytest.mark.parametrize("old", ["mount", "mrc"])
def test_with_an_earlier_release_the_bytes_of_an_evicted_writer_are_lost_and_reported(old):
    python, grid = str(checkout(WITHOUT_REPLAY) / ".venv/bin/python"), CutGrid(mounts=2)
    grid.mrc.python = python if old == "mrc" else sys.executable
    with grid:
        mount = grid.mounts[0]
        restart_with(mount, python if old == "mount" else sys.executable)
        with jobs_on(grid, mount, "writer.1") as (writer,):
            writer.do("fd = os.open('f', os.O_CREAT | os.O_RDWR); os.write(fd, b'1'); os.fsync(fd)")
            grid.cut(mount)
            writer.do("os.write(fd, b'2')")
            assert tree(grid.paths[1]) == {"f": b"1"}
            grid.heal(mount)
            writer.begin("os.fsync(fd)")
            assert writer.result() == "EIO"
            writer.do("os.pwrite(fd, b'3', 1); os.fsync(fd)")
            assert tree(grid.paths[1]) == {"f": b"13"}


@pytest.mark.soak
def test_standbys_of_an_earlier_release_follow_a_replay_and_take_over(restless):
    def record():
        return json.loads((grid.directory / "mrc.n1.json").read_bytes())

    with CutGrid(mounts=2, policy=VolumePolicy(ahead=True)) as grid:
        mount = grid.mounts[0]
        restart_with(mount, restless)
        standbys = grid.add_copies("n1", "n2", "n3", python=str(checkout(WITHOUT_REPLAY) / ".venv/bin/python"))
        wait_for(lambda: len(record().get("standbys", ())) == 2, "two standbys", 60)
        with jobs_on(grid, mount, "writer.1") as (writer,):
            writer.do("os.makedirs('d/leased')")
            writer.do("log = appending('d/f'); os.write(log, b'1'); os.fsync(log); fcntl.flock(log, fcntl.LOCK_EX)")
            grid.cut(mount)
            writer.do("os.write(log, b'2'); Path('d/new').write_text('2')")
            assert tree(grid.paths[1]) == {"d/f": b"1"}
            grid.heal(mount)
            assert writer.drain() == WHOLE
        mount.ask("fs.sync")
        assert all(one.pid and " ERROR " not in one.text() for one in standbys)
        grid.mrc.kill()
        wait_for(lambda: record()["node"] != "n1", "the failover", 60)
        assert tree(grid.add_mount().path) == {"d/f": b"12", "d/new": b"2"}


@pytest.mark.log_warnings(".")
def test_a_job_whose_open_file_fails_after_a_restore_has_lost_data_although_no_byte_was_unsent():
    with FsGrid() as grid, jobs_on(grid, grid.mounts[0], "syncer", "creator", "bystander") as (syncer, creator, bystander):
        syncer.do("file = appending('old')", "os.write(file, b'one')", "os.fsync(file)")
        bystander.do("file = appending('other')", "os.write(file, b'one')", "os.fsync(file)")
        restore = back_up_metadata(grid)
        creator.do("file = appending('new')", "os.write(file, b'one')", "os.fsync(file)")
        syncer.do("os.write(file, b'two')", "os.close(os.dup(file))")
        restore()
        syncer.begin("os.fsync(file)")
        assert (syncer.result(), syncer.drain()["name"]) == ("EIO", "old")
        creator.begin("os.write(file, b'two')")
        assert creator.result() in {"EIO", "ESTALE"}
        assert creator.drain()["name"] == "new"
        bystander.do("os.write(file, b'two')", "os.fsync(file)")
        assert bystander.drain() == WHOLE
