"""The large memory of a job travels while the job runs, and arrives exactly."""

from __future__ import annotations

import json
import re

import pytest

from kits.grid import until
from kits.moves import expect_protection, has_pager, layers_of, run, stalled_move, start_churn, wait_checked

KEEPER = r"""
import ctypes, fcntl, hashlib, os, socket, sys, time

def state():
    rows = [line.split() for line in open("/proc/self/maps")]
    reserved = sum(int(row[0].split("-")[1], 16) - int(row[0].split("-")[0], 16) for row in rows if row[1] == "---p")
    reserved = reserved, [row[:2] for row in rows if row[0].startswith("1000")], ctypes.string_at(apart, 4096).count(2)
    return hashlib.sha256(ballast).digest(), reserved, os.listdir("/proc/self/fd"), open(f"/tmp/{os.environ['XOS_JOB']}").read()

libc, at, half = ctypes.CDLL(None), ctypes.c_void_p(1 << 36), 2 << 20
libc.mmap(at, 2 * half, 0, 0x22, -1, None)  # reserve a range, and use half of it
assert not libc.mprotect(at, half + 8192, 3)
ctypes.memset(at, 1, half + 8192)
assert not libc.mprotect(at, 4096, 0) and not libc.mprotect(ctypes.c_void_p(at.value + 4096), 4096, 7)
assert not libc.munmap(ctypes.c_void_p(at.value + 2 * half - 8192), 4096)
assert not libc.mprotect(apart := ctypes.c_void_p(at.value + 2 * half - 4096), 4096, 3)  # CRIU saves this page
ctypes.memset(apart, 2, 4096)
ballast = os.urandom(1 << 20) * 64
open(f"/tmp/{os.environ['XOS_JOB']}", "w").write("kept")
fcntl.flock(lock := open("lock", "w"), fcntl.LOCK_EX)
before = state()
open("job", "w").write(os.environ["XOS_JOB"])
while not os.path.exists("go"):
    time.sleep(0.05)
assert state() == before, (state(), before)
assert not libc.mprotect(at, size := 2 * half - 8192, 3) and ctypes.string_at(at, size).count(1) == half + 8192
assert libc.mremap(at, size, 4 * half, 1) != -1
print(sys.stdin.read(), end="")
print(socket.gethostname(), *(line.split()[1] for line in open("/proc/self/status") if line.startswith("CapPrm")), file=sys.stderr)
"""

WORKERS = r"""
import mmap, os, time, zlib

def state():
    return [zlib.crc32(one) for one in (ballast, anonymous, named)]

ballast, anonymous = bytearray(os.urandom(1 << 20)) * 100, mmap.mmap(-1, 10 << 20)
os.ftruncate(fd := os.open("/dev/shm/named", os.O_RDWR | os.O_CREAT), 10 << 20)
named = mmap.mmap(fd, 0)
anonymous[:] = named[:] = os.urandom(10 << 20)
ready, has_started = os.pipe()
worker = next((number for number in range(1, 5) if not os.fork()), 0)
if worker:
    memoryview(ballast)[: 10 << 20] = anonymous
    ballast[: 10 << 20 : 4096] = bytes([worker]) * 2560
before = state()
os.close(has_started)
if not worker and not os.read(ready, 1):
    open("job", "w").write(os.environ["XOS_JOB"])
while not os.path.exists("go"):
    time.sleep(0.1)
assert state() == before
assert worker or not any(os.wait()[1] for _ in range(4))
"""
"""Has 160 MiB of data: 100 that five processes share by fork, 10 of each worker's own, and 20 of shared memory."""

REWRITER = r"""
import mmap, os, signal, time

def fill(byte, file):
    for area in areas[::2]:
        area[::4096] = byte * 256
    open(file, "w").write(os.environ["XOS_JOB"])

areas = [mmap.mmap(-1, 1 << 20, kind) for kind in (mmap.MAP_PRIVATE, mmap.MAP_SHARED) * 20]
fill(b"a", os.devnull)
if is_parent := all(os.fork() for _ in range(4)):
    signal.signal(signal.SIGUSR1, lambda *_: fill(b"b", "job"))
    fill(b"a", "job")
while not os.path.exists("go"):
    time.sleep(0.1)
assert not is_parent or not any(os.wait()[1] for _ in range(4))
"""
"""Four workers share areas that are too small for the pager. Their parent has its own copy, which is equal until SIGUSR1."""

WITH_ORPHAN = r"""
import os, signal, time

name = "orphan"
signal.signal(signal.SIGUSR1, lambda *_: open("got", "w").write(name))
if os.fork():
    name = "program"
    os.wait()
    os.setpgid(0, 1)
    open("job", "w").write(os.environ["XOS_JOB"])
elif orphan := os.fork():
    os.setpgid(orphan, orphan)
    os._exit(0)
time.sleep(999)
"""


@pytest.fixture(autouse=True)
def _nothing_left(grid):
    yield
    grid.kill_all()


def migrate(grid, job: str, node: str) -> int:
    """Move a job with pre-copy, and return the bytes that were sent during its pause."""
    done = grid.sh(f"xos migrate --json {job} {node}")
    assert done.returncode == 0, done
    moved = json.loads(done.stdout)
    assert moved["precopied_bytes"] > 60 << 20, done
    return moved["bytes"] - moved["precopied_bytes"]


@pytest.mark.story
@pytest.mark.integrity
def test_no_word_is_wrong_after_threads_have_remapped_discarded_forked_and_read_directly_during_moves(grid):
    job = start_churn(grid, "--node n2")
    wait_checked(grid, job, "n2")
    for source, node in ("n2", "n1"), ("n1", "n2"):
        with expect_protection(grid, source):
            migrate(grid, job, node)
        wait_checked(grid, job, node)


@pytest.mark.integrity
def test_a_job_near_its_memory_limit_keeps_its_unread_input_its_lock_and_its_tmp(grid):
    script = r"""
        cat >program.py; seq 100000 | xos run --node n2 --memory 100M -- python3 program.py >out 2>err &
        xos migrate --json $(job_of) | grep -Eq '"precopied_bytes": ?[1-9]'
        flock -n lock echo unlocked || true
        touch go; wait $! || true; tail -n 1 err; seq 100000 | cmp - out
    """
    assert run(grid, script, stdin=KEEPER.encode()) == "n1 0000000000000000\n"


@pytest.mark.integrity
def test_memory_that_workers_share_is_sent_once_and_stays_shared(grid):
    script = r"""
        cat >program.py; xos run -n --node n2 --memory 200M -- python3 program.py &
        xos migrate --json $(job_of); echo ,; xos migrate --json $(job_of)
        touch go; wait $!
    """
    for moved in json.loads(f"[{run(grid, script, stdin=WORKERS.encode())}]"):
        assert 140 << 20 < moved["precopied_bytes"] < moved["bytes"] < 1.2 * (160 << 20)


@pytest.mark.integrity
@pytest.mark.soak(case="slow-tests")
def test_memory_that_workers_share_is_stored_once_and_restored_within_the_limit(grid):
    script = r"""
        cat >program.py; xos sub --keep 2s --node n2 --memory 250M -- python3 program.py </dev/null >/dev/null
        job=$(job_of); named=$(xos checkpoint $job)
        touch now; until [ /xos/demo/checkpoints-alice/$job.image -nt now ]; do sleep 0.2; done
        xos checkpoint --json; echo ", \"$job\", \"$named\""
        exec >&2; xos kill -9 $job; xos wait $job || touch go
        for saved in $job $named; do xos wait $(xos restart $saved --node n1); done
    """
    rows, job, named = json.loads(f"[{run(grid, script, stdin=WORKERS.encode())}]")
    grid.sh(f"xos checkpoint --remove {job} {named}")
    sizes = {row["id"]: row["bytes"] >> 20 for row in rows}
    assert 160 <= sizes[named] < 240
    assert 160 <= sizes[job] < 400  # its chain may have begun while the workers started


@pytest.mark.integrity
def test_a_plain_save_is_refused_only_if_lost_sharing_would_exceed_the_limit(grid):
    script = r"""
        cat >program.py; xos run -n --node n2 --memory 90M -- python3 program.py &
        job=$(job_of); saved=$(xos checkpoint $job); rm job; xos kill -USR1 $job
        for command in checkpoint migrate; do xos $command $(job_of) 2>&1 | grep 'runs on'; done
        exec >&2; touch go; wait $!; xos restart --force $saved </dev/null; xos checkpoint --remove $saved
    """
    said = run(grid, script, stdin=REWRITER.encode())
    assert len(re.findall(r"its restore could need 1\d\d MiB of memory, and its limit is 90 MiB", said)) == 2, said


@pytest.mark.integrity
@pytest.mark.soak(case="slow-tests")
def test_each_part_of_a_parallel_job_stores_the_memory_of_its_workers_once(grid):
    script = r"""
        sed 's/open("job"/open(os.uname().nodename/' >program.py
        xos run -n --nodes 2 --each --memory 250M -- python3 program.py &
        until [ -s p0 ] && [ -s p1 ]; do sleep 0.1; done
        xos checkpoint --json $(cat p0) | tee saved
        exec >&2; touch go; wait $!
        saved=$(python3 -c 'import json; print(json.load(open("saved"))["id"])')
        xos restart $saved </dev/null; xos checkpoint --remove $saved
        ! ls /xos/demo/checkpoints-alice | grep $saved
    """
    assert 2 * 160 <= json.loads(run(grid, script, stdin=WORKERS.encode()))["bytes"] >> 20 < 2 * 240


@pytest.mark.story
@pytest.mark.integrity
def test_a_kept_job_stores_its_changes_as_layers_and_is_restored_only_from_all_of_them(grid):
    job = start_churn(grid, "--keep 1s --node n2")
    wait_checked(grid, job, "n2")
    until(lambda: len(layers_of(grid, job)) >= 4, "an incremental checkpoint", 120)
    grid.sh(f"xos kill -9 {job}; xos wait {job}")
    until(lambda: not has_pager(grid), "the end of the pager", 60)

    def is_listed_with_its_layers() -> bool:
        (row,) = (one for one in json.loads(grid.out("xos checkpoint --json")) if one["id"] == job)
        return 0 < row["bytes"] - sum(layers_of(grid, job).values()) <= int(grid.out(f"stat -c %s {place}.image"))

    place = f"/xos/demo/checkpoints-alice/{job}"
    until(is_listed_with_its_layers, "the end of the last save")
    layer = min(layers_of(grid, job))
    refused = grid.sh(f"mv {layer} {place}.aside; xos wait $(xos restart {job} --node n1) 2>&1; mv {place}.aside {layer}")
    assert f"layer {layer[-16:]} of the checkpoint is missing" in refused.stdout.decode(), refused
    wait_checked(grid, restored := grid.out(f"xos restart {job} --node n1").strip(), "n1")
    grid.sh(f"xos kill -9 {restored}; xos wait {restored}; xos checkpoint --remove {restored}")
    grid.out(f"xos checkpoint --remove {job} && test ! -e {place}.layers")


def test_a_large_program_stays_in_the_foreground_of_its_terminal(grid, own_shell):
    shell = own_shell
    shell.sendline("xos run --node n2 -- env PS1='far''> ' bash --norc --noediting -i")
    shell.expect_exact("far> ")
    shell.sendline("""python3 -c "b = b'x' * (64 << 20); print('JOB=$XOS_JOB'); print(input().upper(), b.count(b'x'))" """)
    shell.expect(r"JOB=(j\w{12})\s")
    job = shell.match[1]
    shell.send("half a")
    shell.expect_exact("half a")
    assert migrate(grid, job, "n1") < 32 << 20
    shell.sendline(" line")
    shell.expect_exact(f"HALF A LINE {64 << 20}")
    shell.sendline("exit")
    shell.expect_exact("xos-t5> ")


def test_a_signal_reaches_a_moved_program_although_an_orphan_looks_more_like_it(grid):
    script = r"""
        cat >program.py; xos run -n --node n2 -- python3 program.py &
        xos migrate $(job_of) >&2; xos migrate $(job_of) >&2; xos kill -USR1 $(job_of)
        until [ -s got ]; do sleep 0.1; done; cat got; xos kill -9 $(job_of); ! wait $!
    """
    assert run(grid, script, stdin=WITH_ORPHAN.encode()) == "program"


def test_a_move_outlasts_a_stall_of_the_target(grid):
    job, xosd = start_churn(grid, "--node n2"), grid.pid("n1", "xosd")
    wait_checked(grid, job, "n2")
    with stalled_move(grid, job) as name:
        grid.out(f"kill -STOP {xosd}; sleep 5; kill -CONT {xosd}", user=None)
    until(lambda: grid.sh(f"kill -0 $(cat {name}.pid)").returncode, "the end of the move", 60)
    assert re.search(r'"precopied_bytes": ?[1-9]', grid.out(f"cat {name}"))
    wait_checked(grid, job, "n1")


@pytest.mark.soak(case="slow-tests")
def test_a_cancelled_move_leaves_the_job_and_a_move_whose_pager_dies_is_repeated_without_it(grid):
    job = start_churn(grid, "--node n2")
    wait_checked(grid, job, "n2")
    with stalled_move(grid, job) as name:
        grid.out(f"kill $(cat {name}.pid)")
        until(lambda: not has_pager(grid), "the end of the pager")
    until(lambda: f"cancelled; job {job} continues on node n2" in grid.out(f"cat {name}"), "the outcome")
    assert grid.row(job)["node"] == "n2"
    for node in ("n1", "n2"):
        migrate(grid, job, node)
        wait_checked(grid, job, node)
    with stalled_move(grid, job) as name:
        grid.out(f"kill -9 $(pgrep -x -P {grid.pid('n2', 'xosd')} pager)", user=None, node="n2")
    until(lambda: grid.sh(f"kill -0 $(cat {name}.pid)").returncode, "the end of the move", 60)
    notes, brace, result = grid.out(f"cat {name}").partition("{")
    assert "pre-copy has failed (the pager was killed)" in notes
    assert brace, notes
    assert json.loads(brace + result)["precopied_bytes"] == 0
    wait_checked(grid, job, "n1")
