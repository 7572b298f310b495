"""Claims about what programs on three mounts of a real file system are told while its processes are killed, frozen and cut off.

Each is a short run of `instruments.fsjepsen`, whose judge knows what a single machine could have said; `bench/fs_soak.py` runs the same for long.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import sqlite3
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from instruments.fsgrid import ask, wait_for
from instruments.fsjepsen.net import CutGrid
from instruments.fsjepsen.power import PowerDisk
from instruments.fsjepsen.run import Plan, Run, run
from kits.fsgrid import on_mounts, patiently
from xtreemos.xtreemfs.client.cache.pages import SHOW_S
from xtreemos.xtreemfs.fuse.constants import MINOR_OF_LINUX_6_1
from xtreemos.xtreemfs.model import VolumePolicy
from xtreemos.xtreemfs.protocol import calls, messages

pytestmark = [*on_mounts(timeout_s=180), pytest.mark.integrity]


@pytest.fixture(scope="module")
def grid(request):
    policy = VolumePolicy(width=2, object_bytes=1 << 18)
    with CutGrid(osds=2, mounts=3, policy=policy, fuse_minors=getattr(request, "param", None)) as made:
        yield made


def judged(grid, request, plan, turn=0):
    """Run a plan in a folder of its own and return its report, which must be without problems."""
    report = Run(grid, plan, request.node.name.replace("[", "-").replace("]", f"-{turn}")).go()
    assert not report.problems, str(report)
    return report


@pytest.mark.story
@pytest.mark.parametrize("plan", [
    Plan("register", 1.5, sync=False, pause_s=0.004),
    Plan("register+mapped", 1.5, sync=False, pause_s=0.004),
    Plan("length", 1.5, sync=False, pause_s=0.004),
    Plan("replaced", 1.5, sync=False, pause_s=0.004),
    Plan("tail", 1.5, sync=False, pause_s=0.004),
    Plan("names", 1.5),
    Plan("elect", 1.5),
    Plan("append", 1.5, workers=16),
    Plan("locked", 1.5),
    Plan("locked", 1.5, how="flock"),
], ids=["registers", "mappings", "lengths", "replaced files", "ends", "names", "elections", "appends", "locks", "flocks"])  # fmt: skip
def test_without_faults_no_call_fails_and_the_history_is_linearizable(grid, request, plan):
    assert any(judged(grid, request, plan, turn).done > 10 for turn in range(3)), "the machine stood still each time"


QUERIES = """
import sqlite3, sys, time
path, begin, writes = sys.argv[1], float(sys.argv[2]), int(sys.argv[3])
db = sqlite3.connect(path, timeout=60, isolation_level=None)
seen = turns = 0
while time.monotonic() < begin + 4 or not turns:
    if writes:
        db.execute("begin immediate")
    count, last = db.execute("select count(*), ifnull(max(n), -1) from t").fetchone()
    assert last == count - 1 and count >= seen, (count, last, seen)
    if writes:
        db.executemany("insert into t values (?, ?)", [(count + one, "x" * 300) for one in range(20)])
        db.execute("commit")
    seen = count + 20 * writes
    turns += 1
"""


def test_a_database_that_grows_is_whole_for_who_reads_it_on_other_nodes(grid):
    with contextlib.closing(sqlite3.connect(grid.paths[0] / "db")) as made:
        made.execute("create table t (n integer primary key, text)")
    begin = time.monotonic()

    def program(number):
        words = [sys.executable, "-c", QUERIES, str(grid.paths[number % 3] / "db"), str(begin), str(int(number == 1))]
        return subprocess.run(words, check=False, capture_output=True, text=True, timeout=120)

    with ThreadPoolExecutor(6) as pool:
        assert [(done.returncode, done.stderr) for done in pool.map(program, range(6))] == [(0, "")] * 6


SERVERS = ("kill-mrc", "kill-osd", "blink-mrc", "blink-osd")


@pytest.mark.parametrize("workload", ["register", "names", "append", "files"])
def test_servers_that_are_killed_and_paused_lose_and_reorder_nothing(grid, request, workload):
    judged(grid, request, Plan(workload, 3.0, faults=SERVERS, every_s=0.4, seed=7, pause_s=0.005))


@pytest.fixture
def power_disk():
    try:
        disk = PowerDisk()
    except RuntimeError as error:
        pytest.skip(f"no loop devices: {error}")
    with contextlib.closing(disk):
        yield disk


def test_a_disk_whose_power_went_has_what_was_synced_and_works_though_another_name_space_has_it_mounted(power_disk):
    with (power_disk.folder / "synced").open("wb") as file:
        file.write(b"all of it")
        file.flush()
        os.fsync(file.fileno())
    (power_disk.folder / "not synced").write_bytes(b"lost")
    words = ["unshare", "--mount", "sh", "-c", "echo begun; read line"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as other:
        assert other.stdout.readline() == "begun\n"
        power_disk.lose_power()
        assert {path.name: path.read_bytes() for path in power_disk.folder.iterdir()} == {"synced": b"all of it"}
        (power_disk.folder / "new").touch()
        other.communicate("\n")


@pytest.mark.usefixtures("power_disk")
def test_servers_whose_power_goes_lose_nothing_that_was_synced():
    plans = [Plan(workload, 3.0, faults=("power-mrc", "power-osd"), every_s=0.4, seed=7, pause_s=0.005) for workload in ("files", "append", "names")]
    assert not [str(report) for report in run(plans) if report.problems]


def test_a_cut_in_the_middle_of_giving_back_a_lease_overwrites_no_record_of_others(grid, request):
    judged(grid, request, Plan("append", 4.0, faults=("cut-mount",), every_s=0.4, seed=3, pause_s=0.005))


def test_a_client_that_is_frozen_for_longer_than_its_lease_is_fenced(grid, request):
    report = judged(grid, request, Plan("locked", 3.0, faults=("freeze-mount",), every_s=0.5, seed=1))
    assert report.faults["freeze-mount"]


def status_of(grid):
    """What the MRC says of itself."""
    return ask(grid.mrc_socket, "mrc.status", calls.params(messages.Status(messages.Who(0))))


def recalls_of(grid):
    """How many the MRC has sent."""
    return status_of(grid)["recalls"]


def test_a_lease_that_goes_back_while_its_node_is_cut_off_is_no_error_for_who_syncs(grid, request):
    here, there = grid.mounts[:2]
    name = request.node.name
    with (here.path / name).open("wb", buffering=0) as file, ThreadPoolExecutor(2) as pool:
        file.write(b"all of it")
        for osd in grid.osds:
            osd.pause()
        recalls = recalls_of(grid)
        synced = pool.submit(os.fsync, file.fileno())
        seen = pool.submit((there.path / name).read_bytes)
        wait_for(lambda: recalls_of(grid) > recalls, "the recall of the file")
        grid.cut(here, "mrc")
        for osd in grid.osds:
            osd.resume()
        wait_for(lambda: not here.ask("fs.status")["dirty_bytes"], "the bytes at the OSDs")
        grid.heal(here)
        synced.result(20)
        assert seen.result(20) == b"all of it"


STORE = """
import mmap, os, sys
fd = os.open(sys.argv[1], os.O_RDWR)
pages = mmap.mmap(fd, 8192)
pages[0:4] = b"mine"
print("stored", flush=True)
sys.stdin.readline()
try:
    pages.flush()
    os.fsync(fd)
except OSError as error:
    print(error.errno)
"""


@pytest.mark.soak
def test_a_page_changed_in_a_mapping_before_its_machine_slept_goes_over_nothing_that_others_wrote(grid, request):
    here, there = grid.mounts[:2]
    name = request.node.name
    (here.path / name).mkdir()
    for number in range(300):  # the kernel's caches are still being emptied when the session stands again
        (here.path / name / f"{number}").touch()
    (here.path / name / "f").write_bytes(bytes(8192))
    words = [sys.executable, "-c", STORE, str(here.path / name / "f")]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        assert program.stdout.readline() == "stored\n"
        here.pause()
        grid.cut(here)

        def write_theirs():
            with (there.path / name / "f").open("rb+") as file:
                file.write(b"\0" * 100 + b"theirs")
                file.flush()
                os.fsync(file.fileno())

        patiently(write_theirs)
        grid.heal(here)
        here.resume()
        wait_for(lambda: here.ask("fs.status")["mrcs"]["n1"]["valid_ms"], "the session")
        assert program.communicate("\n", timeout=30)[0] == f"{errno.EIO}\n"
    assert (there.path / name / "f").read_bytes() == (b"\0" * 100 + b"theirs").ljust(8192, b"\0")


@pytest.mark.parametrize("look", [lambda fd: fcntl.lockf(fd, fcntl.LOCK_EX), pytest.param(os.fstat, marks=pytest.mark.soak)], ids=["locks", "asks"])
def test_who_locks_or_asks_about_a_file_after_its_mount_was_frozen_reads_what_others_wrote(grid, request, look):
    here, there = grid.mounts[:2]
    name = request.node.name
    (here.path / name).write_bytes(b"old")

    def write_theirs():
        with (there.path / name).open("rb+") as file:
            file.write(b"new")
            file.flush()
            os.fsync(file.fileno())

    file = os.open(here.path / name, os.O_RDWR)
    with ThreadPoolExecutor(2) as pool:
        grid.cut(here, "osd")
        os.write(file, b"own")
        recalls = recalls_of(grid)
        written = pool.submit(patiently, write_theirs)
        wait_for(lambda: recalls_of(grid) > recalls, "the recall, for which this mount cannot write its bytes")
        here.pause()
        written.result(60)
        looked = pool.submit(lambda: (look(file), os.pread(file, 3, 0))[1])
        here.resume()
        wait_for(lambda: here.ask("fs.status")["mrcs"]["n1"]["valid_ms"], "the session")
        grid.heal(here)
        assert looked.result(30) == b"new"
        with pytest.raises(OSError, match="Input/output"):  # its own bytes are void, and it is told so
            os.close(file)


def test_who_gets_a_lock_that_a_program_of_its_node_has_lost_sees_nothing_of_what_that_one_goes_on_writing(grid, request):
    here, there = grid.mounts[:2]
    name = request.node.name
    (here.path / name).write_bytes(b"old")

    def write_theirs():
        with (there.path / name).open("rb+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(b"new")
            file.flush()
            os.fsync(file.fileno())

    def read_locked():
        with (here.path / name).open("rb") as file:  # this process has lost a lock, and may open nothing for writing
            fcntl.flock(file, fcntl.LOCK_EX)
            return file.read(), time.monotonic()

    loser = os.open(here.path / name, os.O_RDWR)
    with ThreadPoolExecutor(1) as pool:
        fcntl.flock(loser, fcntl.LOCK_EX)
        assert os.pread(loser, 3, 0) == b"old"
        here.pause()
        patiently(write_theirs)
        read = pool.submit(read_locked)
        here.resume()
        wait_for(lambda: status_of(grid)["locks"], "the lock for who waits for it")
        told = time.monotonic()  # beforehand: the reader may go on before the write returns here
        with pytest.raises(OSError, match="Input/output"):
            os.pwrite(loser, b"bad", 0)
        seen, at = read.result(30)
        assert seen == b"new"
        assert at > told
    with pytest.raises(OSError, match="Input/output"):
        os.close(loser)


def test_a_read_that_waits_for_the_servers_ends_behind_what_others_have_synced(grid):
    """The kernel ignores our answer about the length if the session lapses meanwhile. It must get the file's last bytes first."""
    here, there = (path / "tail" for path in grid.paths[:2])

    def suspensions():
        return grid.mounts[0].ask("fs.status")["mrcs"]["n1"]["suspensions"]

    here.write_bytes(b"first;")
    with here.open("rb", 0) as reader, ThreadPoolExecutor() as pool:
        with there.open("ab", 0) as other:
            other.write(b"second;")
            os.fsync(other.fileno())
        with contextlib.ExitStack() as away:
            before = suspensions()
            for server in (grid.mrc, *grid.osds):
                away.callback(server.resume)
                server.pause()
            read = pool.submit(os.pread, reader.fileno(), 1000, 0)
            wait_for(lambda: suspensions() > before, "the session to lapse")
            grid.mrc.resume()
            assert not wait([read], timeout=3 * SHOW_S).done
        assert read.result() == b"first;second;"


@pytest.mark.parametrize("grid", [dict.fromkeys(("c2", "c3"), MINOR_OF_LINUX_6_1)], ids=["old"], indirect=True)
def test_names_are_linearizable_between_old_and_new_kernels(grid, request):
    plans = Plan("names", 1.5), Plan("replaced", 1.5, sync=False, pause_s=0.004)
    assert all(judged(grid, request, plan, turn).done for turn, plan in enumerate(plans))
