"""File calls of jobs wait for an absent server, on real servers and mounts whose timeouts are shortened."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import sys

import pytest

from instruments.fsgrid import FsGrid, wait_for
from kits.fsgrid import on_mounts
from kits.membermounts import Groups
from xtreemos.xtreemfs.lease.model import RECALL_ANSWER_S
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = [*on_mounts(timeout_s=180), pytest.mark.log_warnings(".")]

SHORT_MOUNT = f"""#!{sys.executable}
import sys
from xtreemos.xtreemfs.client.session import connection
connection.DEADLINE_S, connection.DOUBT_S = 4.0, 1.0
from xtreemos.xtreemfs.client.data import file
file.RELOCATE_S = 2.0
from xtreemos.xtreemfs.client.session import session
session.CHANGES_MAX = 16
from xtreemos.xtreemfs.client.__main__ import main
sys.exit(main(sys.argv[sys.argv.index("-m") + 2 :]))
"""
FILLED_MRC = f"""#!{sys.executable}
import os, runpy, sys
from xtreemos.xtreemfs.mrc.store.disk import FolderDisk
FolderDisk.free_bytes = lambda _disk, flag=sys.argv[0]: 1 << 20 if os.path.exists(flag) else 1 << 40
del sys.argv[: sys.argv.index("-m") + 1]
runpy.run_module(sys.argv[0], run_name="__main__")
"""
"""Its disk is full for as long as this script exists."""
MANY_READERS = """
import os, signal, _thread
fd = os.open("old", os.O_RDONLY | os.O_DIRECT)
_thread.stack_size(1 << 16)
for _ in range(1100):
    _thread.start_new_thread(os.pread, (fd, 1, 0))
signal.pause()
"""
MAPS = "import mmap, os; print(mmap.mmap(os.open('mapped', os.O_RDONLY), 0, prot=mmap.PROT_READ)[:3].decode())"


def executable(path, text):
    path.write_text(text)
    path.chmod(0o755)
    return str(path)


@pytest.fixture
def grid(tmp_path):
    """New files of the first mount go to the OSD on n1, those of the second to n2."""
    made = FsGrid(osds=2, mounts=2, together=True, policy=VolumePolicy(placement="near"))
    made.mounts[0].python = executable(tmp_path / "mount", SHORT_MOUNT)
    with made:
        made.folder.chmod(0o755)
        made.paths[0].chmod(0o777)
        for name in ("old", "mapped", "big", "log"):
            (made.paths[1] / name).write_text("old\n" * 50_000)
            (made.paths[1] / name).chmod(0o666)
        made.mounts[1].ask("fs.sync")
        yield made


@pytest.fixture
def jobs(grid):
    with contextlib.closing(Groups()) as groups:
        yield groups


def waiting(grid):
    """Return the server that each job waits for at the first mount."""
    return {job: (row["kind"], row["node"]) for job, row in grid.mounts[0].ask("fs.waiting")["jobs"].items()}


def test_jobs_wait_for_an_absent_osd_and_can_be_killed_while_work_on_other_files_goes_on(grid, jobs):
    here, there = grid.paths
    (there / "empty").touch()
    (there / "empty").chmod(0o666)
    grid.osds[1].pause()
    writer = jobs.start(here, "dd", "if=/dev/zero", "of=big", "bs=1M", "count=80", "conv=notrunc,fsync", job="writer.1")
    mapper = jobs.start(here, "python3", "-c", MAPS, job="mapper.1")
    jobs.start(here, "python3", "-c", MANY_READERS, job="readers.1")
    wait_for(lambda: waiting(grid) == dict.fromkeys(("writer.1", "mapper.1", "readers.1"), ("osd", "n2")), "all wait", 60)
    wait_for(lambda: grid.mounts[0].ask("fs.status")["outstanding"] > 1100, "more requests wait than the bound allows", 60)
    with pytest.raises(TimeoutError):
        (here / "log").read_text()
    jobs.sh(here, "dd if=/dev/zero of=healthy bs=1M count=10 conv=fsync", job="bystander.1")
    jobs.sh(here, "echo moved >> empty && sync empty", job="bystander.1")
    assert (there / "empty").read_text() == "moved\n"
    jobs.kill("readers.1")
    grid.osds[1].resume()
    assert (writer.wait(), mapper.communicate()[0]) == (0, "old\n")
    assert (there / "big").read_bytes() == bytes(80 << 20)
    assert waiting(grid) == {}


def test_a_new_file_waits_while_all_osds_are_shut_down_and_other_changes_go_on(grid, jobs):
    here = grid.paths[0]
    jobs.sh(here, "mkdir a b", job="bystander.1")
    for osd in grid.osds:
        osd.kill()
    for record in grid.directory.glob("osd.*.json"):
        (grid.folder / "record").write_text(json.dumps(json.loads(record.read_text()) | {"state": "away"}))
        os.replace(grid.folder / "record", record)
    wait_for(lambda: not os.statvfs(here).f_bavail, "the MRC has heard of it")
    creator = jobs.start(here / "a", "sh", "-ec", "echo new >new; sync new", job="creator.1")
    wait_for(lambda: waiting(grid).get("creator.1", ("",))[0] == "osd", "the job waits")
    jobs.sh(here / "b", "seq 20 | xargs mkdir", job="bystander.1")
    grid.osds[0].start()
    assert creator.wait() == 0


def test_jobs_wait_for_an_absent_mrc_and_other_programs_time_out(grid, jobs, tmp_path):
    here, there = grid.paths
    grid.mrc.kill()
    worker = jobs.start(here, "sh", "-ec", "echo new >> log; sync log; mv log renamed; echo; mkdir made", job="worker.1")
    jobs.start(here, "cat", "old", job="killed.1")
    wait_for(lambda: waiting(grid) == dict.fromkeys(("worker.1", "killed.1"), ("mrc", "n1")), "both wait")
    with pytest.raises(TimeoutError):
        os.statvfs(here)
    jobs.kill("killed.1")
    grid.mrc.python = executable(tmp_path / "mrc", FILLED_MRC)
    grid.mrc.start()
    assert worker.stdout.readline() == "\n"
    wait_for(lambda: waiting(grid), "the job waits for room on the MRC's disk")
    with pytest.raises(OSError, match="No space"):
        (there / "refused").mkdir()
    (tmp_path / "mrc").unlink()
    assert worker.wait() == 0
    assert (there / "renamed").read_text() == "old\n" * 50_000 + "new\n"


@pytest.mark.parametrize("record", ["osd.n2", "mrc.n1"])
def test_a_wait_ends_with_eio_when_the_server_is_removed_for_good(grid, jobs, record):
    here = grid.paths[0]
    grid.osds[1].kill()
    scripts = {"reader.1": "cat old", "writer.1": "echo new | dd of=log conv=notrunc,fsync"}
    started = [jobs.start(here, "sh", "-c", f"{script} 2>&1", job=job) for job, script in scripts.items()]
    wait_for(lambda: waiting(grid).keys() == scripts.keys(), "both wait")
    if record == "mrc.n1":
        grid.mrc.kill()
    (grid.directory / f"{record}.json").unlink()
    for process in started:
        assert os.strerror(errno.EIO) in process.communicate()[0]
    wait_for(lambda: not grid.mounts[0].ask("fs.status")["dirty_bytes"], "the unwritten bytes are dropped")


@pytest.mark.soak
def test_a_job_waits_for_a_file_that_cannot_be_fenced_until_its_osd_is_removed(grid, jobs):
    here, there = grid.paths
    holder = jobs.start(there, "sh", "-c", "exec 3<>log; while echo x >&3; do echo; sleep 1; done", job="holder.1")
    holder.stdout.readline()
    grid.osds[1].kill()
    grid.mounts[1].kill()
    reader = jobs.start(here, "sh", "-c", "cat log 2>&1", job="reader.1")
    wait_for(lambda: waiting(grid).get("reader.1", ("",))[0] == "osd", "the MRC has given up on the OSD", 60)
    with pytest.raises(TimeoutError):
        (here / "log").read_text()
    assert reader.poll() is None
    (grid.directory / "osd.n2.json").unlink()
    assert os.strerror(errno.EIO) in reader.communicate()[0]


@pytest.mark.soak
def test_a_look_from_another_node_loses_no_byte_that_waits_for_an_osd(grid, jobs):
    here, there = grid.paths
    grid.osds[1].pause()
    writer = jobs.start(here, "sh", "-ec", "echo new >> log; sync log", job="writer.1")
    wait_for(lambda: waiting(grid), "the writer waits")
    looker = jobs.start(there, "ls", "-l", "log", job="looker.1")

    def looked_s():
        return grid.mounts[1].ask("fs.waiting")["jobs"].get("looker.1", {}).get("for_s", 0)

    wait_for(lambda: looked_s() > 2 * RECALL_ANSWER_S, "the recall is overdue, and the write's token has expired", 150)
    assert grid.mounts[0].ask("fs.status")["mrcs"]["n1"]["suspensions"] == 0
    jobs.sh(here, "echo fine > healthy && sync healthy", job="bystander.1")
    grid.osds[1].resume()
    assert (writer.wait(), looker.wait()) == (0, 0)
    assert (there / "log").read_text() == "old\n" * 50_000 + "new\n"


def test_a_wait_for_a_lock_is_reported_only_while_its_holder_on_another_node_is_paused(grid, jobs):
    here, there = grid.paths
    jobs.start(there, "flock", "log", "sh", "-c", "touch held; exec sleep infinity", job="holder.1")
    wait_for((there / "held").exists, "the lock is held")
    jobs.start(here, "flock", "log", "true", job="waiter.1")

    def waiting_with(paused):
        grid.mounts[1].ask("fs.waiting", {"paused": {paused: (9.0, 0)}})
        return waiting(grid)

    wait_for(lambda: waiting_with("holder.1") == {"waiter.1": ("lock", "")}, "the waiter learns of the pause")
    wait_for(lambda: not waiting_with("bystander.1"), "the report expires")
