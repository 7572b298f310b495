"""Claims about a mount process that is killed and started again on the same connection to the kernel: programs go on, and hear what was lost."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from instruments.fsgrid import FsGrid, Process, ask, wait_for
from kits.fsgrid import on_mounts
from xtreemos.fabric import rpc
from xtreemos.xtreemfs.fuse.constants import MINOR_OF_LINUX_6_12
from xtreemos.xtreemfs.protocol import calls, messages

pytestmark = [*on_mounts(timeout_s=120), pytest.mark.integrity]
PASSED_BYTES = 1 << 20  # files of the first mount's node that are so large are read by the kernel itself
PREFACE = """
import errno, fcntl, mmap, os, sys
os.chdir(sys.argv[1])
def said(line): print(line, flush=True)
def error_of(call, *args):
    try: call(*args)
    except OSError as error: return errno.errorcode[error.errno]
    return "none"
def go_on(): said("waiting"); sys.stdin.readline()
"""


class Job:
    """A program in a folder. The test process itself keeps no file of the mount open: it would have to wait for itself."""

    def __init__(self, folder: Path, code: str) -> None:
        words = [sys.executable, "-c", PREFACE + code, str(folder)]
        self._popen = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd="/")

    def until_waiting(self) -> list[str]:
        """Return what it says until it waits, or ends."""
        assert self._popen.stdout is not None
        lines = []
        while (line := self._popen.stdout.readline().rstrip()) and line != "waiting":
            lines.append(line)
        return lines

    def let_go_on(self) -> None:
        assert self._popen.stdin is not None
        self._popen.stdin.write("\n")
        self._popen.stdin.flush()

    def goes_on(self) -> list[str]:
        self.let_go_on()
        return self.until_waiting()

    def is_looking_up(self) -> bool:
        """Tell whether a name is being looked up for it, in a directory that it holds the lock of if it wants to change that."""
        return self._is_in("fuse_lookup")

    def is_asking(self) -> bool:
        """Tell whether it waits for the attributes of a file."""
        return self._is_in("fuse_do_getattr")

    def _is_in(self, function: str) -> bool:
        return function in Path(f"/proc/{self._popen.pid}/stack").read_text()

    def end(self) -> None:
        self._popen.kill()
        with self._popen:
            pass


@contextlib.contextmanager
def paused(*processes: Process) -> Iterator[None]:
    for process in processes:
        process.pause()
    try:
        yield
    finally:
        for process in processes:
            process.resume()


def has_recalled(grid: FsGrid) -> bool:
    """Whether the MRC has called something back. That leaves when all before it is on the disk, one step of its loop later: by its next answer."""

    async def ask() -> bool:
        peer = await rpc.connect_unix(grid.mrc_socket)
        try:
            first, _later = [await peer.call("mrc.status", calls.params(messages.Status(messages.Who(0)))) for _time in range(2)]
            return bool(first["recalls_out"]) and first["durable"] == first["seq"]
        finally:
            peer.close()

    return asyncio.run(ask())


def waiting_at_mrc(grid: FsGrid) -> int:
    """How many operations wait for a lease."""
    return ask(grid.mrc_socket, "mrc.status", calls.params(messages.Status(messages.Who(0))))["waiting"]


def held_threads(pid: int) -> int:
    """How many threads of a process wait for a directory's lock in order to tell the kernel that a name is gone."""
    stacks = []
    for stack in Path(f"/proc/{pid}/task").glob("*/stack"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            stacks.append(stack.read_text())
    return sum("fuse_reverse_inval_entry" in stack for stack in stacks)


@pytest.fixture(scope="module")
def grid(request):
    with FsGrid(osds=2, mounts=2, together=True, passthrough=PASSED_BYTES, fuse_minors=getattr(request, "param", None)) as made:
        made.mounts[0].begin_keeping()
        yield made


@pytest.fixture
def job(grid, request):
    """Start a program in a fresh folder of the first mount: `job(CODE)`; `job.there` is that folder through the second."""
    started = []

    def start(code: str) -> Job:
        started.append(Job(grid.paths[0] / request.node.name, code))
        return started[-1]

    start.there = grid.paths[1] / request.node.name
    start.there.mkdir()
    yield start
    for one in started:
        one.end()
    for mounted in grid.mounts:
        assert mounted.ask("fs.status")["bugs"] == 0, mounted.text()[-2000:]
        assert mounted.pid
        assert "may be old" not in mounted.text(), "the kernel has not dropped its pages in time"


@pytest.mark.story
def test_working_folder_open_files_and_removed_files_stay(grid, job):
    program = job("""
kept = os.open("kept", os.O_RDWR | os.O_CREAT)
os.pwrite(kept, b"one", 0); os.fsync(kept)
gone = os.open("gone", os.O_RDWR | os.O_CREAT); os.unlink("gone")
os.pwrite(gone, b"still here", 0); os.fsync(gone)
sealed = os.open("sealed", os.O_RDWR | os.O_CREAT, 0o444)
row = os.scandir(".")
go_on()
said(os.getcwd().rpartition("/")[2]); said(sorted(e.name for e in row)); said(sorted(os.listdir()))
said(os.pread(kept, 9, 0)); said(os.pread(gone, 99, 0)); said(os.fstat(gone).st_nlink)
os.pwrite(kept, b"two", 3); os.pwrite(sealed, b"by right of its open", 0)
said(error_of(os.fsync, kept)); said(error_of(os.fsync, sealed)); said(error_of(os.close, kept))
go_on()
os.mkdir("made"); said(sorted(os.listdir()))
""")
    program.until_waiting()
    grid.mounts[0].kill_and_restart()
    names = "['kept', 'sealed']"
    assert program.goes_on() == [job.there.name, names, names, "b'one'", "b'still here'", "0", "none", "none", "none"]
    assert (job.there / "kept").read_bytes() == b"onetwo"
    assert (job.there / "sealed").read_bytes() == b"by right of its open"
    grid.mounts[0].kill_and_restart()
    grid.mounts[0].kill_and_restart()
    assert program.goes_on() == ["['kept', 'made', 'sealed']"]
    assert (job.there / "made").is_dir()


def test_lost_bytes_are_told_once_at_fsync_and_others_are_synced(grid, job):
    program = job("""
f = os.open("f", os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_TRUNC); g = os.open("g", os.O_RDWR | os.O_CREAT)
os.write(f, b"synced;"); os.fsync(f); os.write(g, b"closed"); os.close(os.dup(g)); os.write(f, b"lost;")
go_on()
os.write(f, b"later;"); said(error_of(os.fsync, f)); said(error_of(os.fsync, f)); said(error_of(os.close, f))
go_on()
said(error_of(os.fsync, g))
""")
    program.until_waiting()
    grid.mounts[0].kill_and_restart()
    assert program.goes_on() == ["EIO", "none", "EIO"]
    with paused(*grid.osds):
        program.let_go_on()
        wait_for(lambda: grid.mounts[0].ask("fs.status")["outstanding"], "the OSD's disk, where what the killed process had sent may not be yet", 10)
    assert program.until_waiting() == ["none"]
    assert (job.there / "f").read_bytes() == b"synced;later;"
    assert (job.there / "g").read_bytes() == b"closed"


@pytest.mark.soak
def test_a_loss_that_only_close_has_reported_is_reported_by_sync_after_the_file_has_left_the_cache(grid, job):
    program = job("""
f = os.open("f", os.O_WRONLY | os.O_CREAT | os.O_APPEND); os.fsync(f); os.write(f, b"lost")
go_on()
said(error_of(os.close, f)); os.stat("f")
go_on()
f = os.open("f", os.O_RDONLY); said(error_of(os.fsync, f)); said(error_of(os.fsync, f))
""")
    program.until_waiting()
    mounted = grid.mounts[0]
    mounted.words += ["--inodes", "0"]
    try:
        mounted.kill_and_restart()
        assert program.goes_on() == ["EIO"]
        known = mounted.ask("fs.status")["inodes"]
        wait_for(lambda: mounted.ask("fs.status")["inodes"] < known, "the mount to forget the file")
        assert program.goes_on() == ["EIO", "none"]
    finally:
        del mounted.words[-2:]
        mounted.kill_and_restart()


@pytest.mark.soak
def test_a_loss_is_not_reported_as_a_timeout(grid, job):
    program = job("""
f = os.open("f", os.O_WRONLY | os.O_CREAT | os.O_APPEND); os.write(f, b"synced"); os.fsync(f); os.write(f, b"lost")
go_on()
said(error_of(os.fsync, f))
""")
    program.until_waiting()
    grid.mounts[0].kill_and_restart()
    assert (job.there / "f").read_bytes() == b"synced"
    with paused(*grid.osds):
        assert program.goes_on() == ["EIO"]


def test_a_mount_process_that_is_replaced_loses_nothing(grid, job):
    program = job("""
import threading
log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND); taken = os.open("taken", os.O_RDWR | os.O_CREAT)
fcntl.lockf(taken, fcntl.LOCK_EX)
stop, failed = threading.Event(), []
def write():
    number = 0
    while not stop.is_set():
        for call in (lambda: os.write(log, b"%07d\\n" % number), lambda: os.close(os.open("new%d" % number, os.O_CREAT | os.O_EXCL))):
            try: call()
            except OSError as error: failed.append(error)
        number += 1
    said(number)
writer = threading.Thread(target=write); writer.start()
go_on(); stop.set(); writer.join(); said(failed); said(error_of(os.fsync, log))
""")
    program.until_waiting()
    for _time in range(3):
        grid.mounts[0].kill_and_restart(signal.SIGHUP)
    count, *rest = program.goes_on()
    assert rest == ["[]", "none"]
    assert (job.there / "log").read_bytes() == b"".join(b"%07d\n" % number for number in range(int(count)))
    assert len(list(job.there.glob("new*"))) == int(count)


def test_a_file_that_was_made_shorter_stays_so(grid, job):
    program = job("""
for name in "opened", "cut", "by name":
    with open(name, "wb") as file: file.write(b"long " * 10_000); file.flush(); os.fsync(file.fileno())
f = os.open("opened", os.O_WRONLY | os.O_TRUNC); g = os.open("cut", os.O_RDWR); os.ftruncate(g, 4); os.truncate("by name", 0)
go_on()
os.write(f, b"short"); said(error_of(os.fsync, f)); said(os.fstat(f).st_size); said(os.pread(g, 9, 0)); said(os.stat("by name").st_size)
""")
    program.until_waiting()
    grid.mounts[0].kill_and_restart()
    assert program.goes_on() == ["none", "5", "b'long'", "0"]
    assert (job.there / "opened").read_bytes() == b"short"


@pytest.mark.parametrize("grid", [None, {"n1": MINOR_OF_LINUX_6_12}], ids=["new", "old"], indirect=True)
def test_what_the_kernel_had_cached_is_not_believed_any_more(grid, job):
    (job.there / "old").write_text("old " * 1000)
    (job.there / "closed").write_text("old " * 1000)
    (job.there / "name").write_text("")
    program = job("""
f = os.open("old", os.O_RDWR); m = mmap.mmap(f, 4000); said(m[:3]); said(open("closed").read(3)); os.stat("name"); d = os.open(".", os.O_RDONLY)
go_on()
said(m[:3]); said(os.pread(f, 3, 0)); said(open("closed").read(3)); said(os.path.exists("name")); said(oct(os.fstat(d).st_mode))
m[0:3] = b"ours"[:3]; m.flush(); os.fsync(f)
""")

    def change() -> None:
        (job.there / "old").write_text("new " * 1000)
        (job.there / "closed").write_text("new " * 1000)
        (job.there / "name").unlink()
        job.there.chmod(0o711)

    program.until_waiting()
    grid.mounts[0].kill_and_restart()
    change()
    assert program.goes_on() == ["b'new'", "b'new'", "new", "False", "0o40711"]
    assert (job.there / "old").read_text()[:4] == "our "


MAPPER = """
f = os.open("f", os.O_RDWR); m = mmap.mmap(f, 4096); m[0:4] = b"mine"
go_on()
said(error_of(m.flush)); said(m[:12])
"""


def test_stores_into_a_mapping_survive_if_no_other_node_has_written(grid, job):
    (job.there / "f").write_bytes(b"." * 4096)
    program = job(MAPPER)
    program.until_waiting()
    grid.mounts[0].kill_and_restart()
    assert program.goes_on() == ["none", "b'mine........'"]
    assert (job.there / "f").read_bytes()[:12] == b"mine........"


@pytest.mark.parametrize("pause", ["short", pytest.param("longer than the lease", marks=pytest.mark.soak)])
def test_an_old_mapped_page_does_not_overwrite_what_another_node_has_synced(grid, job, pause):
    (job.there / "f").write_bytes(b"." * 4096)
    other = job(f"""
f = os.open({str(job.there / "f")!r}, os.O_WRONLY)
go_on()
os.pwrite(f, b"them", 8); said(error_of(os.fsync, f))
""")
    other.until_waiting()
    program = job(MAPPER)
    program.until_waiting()
    said = []

    def write_elsewhere() -> None:
        other.let_go_on()
        if pause == "short":  # the other node is first in the queue for the lease
            wait_for(lambda: waiting_at_mrc(grid), "the other node's request")
        else:
            said.extend(other.until_waiting())

    grid.mounts[0].kill_and_restart(meanwhile=write_elsewhere)
    assert said + other.until_waiting() == ["none"]
    assert program.goes_on() == ["EIO", "b'........them'"]
    assert (job.there / "f").read_bytes()[:12] == b"........them"


def test_others_get_what_the_killed_process_had_though_nobody_uses_the_mount(grid, job):
    job("open('f', 'w').write('closed')").until_waiting()
    grid.mounts[0].kill_and_restart()
    assert grid.mounts[0].ask("fs.status")["mrcs"], "nobody tells the MRC that the old process is gone: its session has to expire"
    assert (job.there / "f").read_text() == "closed"


def test_what_another_node_has_just_synced_is_there_for_who_asked_the_killed_process(grid, job):
    (job.there / "f").write_bytes(b"x" * 1000)
    program = job("""
f = os.open("f", os.O_RDWR); os.pread(f, 9999, 0)
go_on()
m = mmap.mmap(f, 0); said(m[-1:]); said(len(os.pread(f, 9999, 0)))
""")
    program.until_waiting()
    with (job.there / "f").open("ab") as file:
        file.write(b"y" * 8000)
        file.flush()
        os.fsync(file.fileno())
    grid.mounts[0].pause()
    program.let_go_on()
    wait_for(program.is_asking, "the question")
    grid.mounts[0].kill_and_restart()
    assert program.until_waiting() == ["b'y'", "9000"]


def test_files_that_the_kernel_reads_by_itself_go_on_and_can_be_opened_beside(grid, job):
    program = job("""
with open("f", "wb") as file: file.write(b"old " * 500_000)
f = os.open("f", os.O_RDONLY); said(os.getxattr("f", "user.xtreemfs.passthrough")); m = mmap.mmap(f, 4, prot=mmap.PROT_READ)
go_on()
said(os.pread(f, 4, 0)); said(m[:])
g = os.open("f", os.O_RDWR); said(os.pread(g, 4, 0)); os.pwrite(g, b"mine", 0); said(os.pread(f, 4, 0)); said(error_of(os.fsync, g))
go_on()
os.close(f); os.close(g); said(open("f", "rb").read(4))
""")
    first = program.until_waiting()
    grid.mounts[0].kill_and_restart()
    with (job.there / "f").open("r+b") as file:
        os.pwrite(file.fileno(), b"new ", 0)  # told to write through: the kernel here reads the OSD's file
        assert program.goes_on() == ["b'new '", "b'new '", "b'new '", "b'mine'", "none"]
    grid.mounts[0].kill_and_restart()
    assert program.goes_on() == ["b'mine'"]
    assert "(" not in first[0]
    assert (job.there / "f").read_bytes()[:4] == b"mine"


def test_what_is_stored_in_mappings_that_the_kernel_made_by_itself_reaches_others_also_after_a_takeover(grid, job):
    program = job("""
import ctypes
libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_void_p
def opened(name):
    with open(name, "wb") as file: file.write(b"old " * 500_000)
    return os.open(name, os.O_RDONLY), os.open(name, os.O_RDWR)
def store(data): m[0:5] = data; ctypes.memmove(place, data, 5)
f, g = opened("f"); m = mmap.mmap(g, 4096); said(os.getxattr("f", "user.xtreemfs.passthrough"))
closed = opened("closed"); place = libc.mmap(None, ctypes.c_size_t(4096), 3, mmap.MAP_SHARED, closed[1], ctypes.c_long(0)); [os.close(fd) for fd in closed]
store(b"first")
go_on()
store(b"later"); os.fsync(g)
go_on()
libc.munmap(ctypes.c_void_p(place), ctypes.c_size_t(4096))
go_on()
""")
    assert program.until_waiting() == ["b'yes'"]
    wait_for(lambda: grid.mounts[0].ask("fs.status")["passthrough"]["open"] == 1, "the kernel's word that one file is closed")
    grid.mounts[0].kill_and_restart()
    assert (job.there / "f").read_bytes()[:5] == (job.there / "closed").read_bytes()[:5] == b"first"
    program.goes_on()
    assert (job.there / "f").read_bytes()[:5] == b"later"
    program.goes_on()
    try:
        wait_for(lambda: (job.there / "closed").read_bytes()[:5] == b"later", "the end of the mapping")
    except RuntimeError as error:
        pytest.fail(f"{error}\n{grid.mounts[0].ask('fs.status')}\n{grid.mounts[0].text()[-2000:]}")


def test_a_mount_without_passthrough_keeps_the_files_that_it_inherits_and_hands_over_no_others(grid, job):
    """As after an upgrade from release 0.3."""
    program = job("""
import ctypes
libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_void_p
def opened(name):
    with open(name, "wb") as file: file.write(b"old " * 500_000); file.flush(); os.fsync(file.fileno())
    return os.open(name, os.O_RDONLY)
f = opened("f"); closed = opened("closed"), os.open("closed", os.O_RDWR)
place = libc.mmap(None, ctypes.c_size_t(4096), 3, mmap.MAP_SHARED, closed[1], ctypes.c_long(0))
said({os.getxattr(name, "user.xtreemfs.passthrough") for name in ("f", "closed")}); [os.close(fd) for fd in closed]
go_on()
g = os.open("f", os.O_RDWR); os.pwrite(g, b"mine", 0); said(os.pread(f, 4, 0))
again = os.open("closed", os.O_RDONLY); said(os.pread(again, 4, 0)); ctypes.memmove(place, b"kept", 4); said(os.pread(again, 4, 0))
later = opened("later"); said(os.getxattr("later", "user.xtreemfs.passthrough"))
""")
    assert program.until_waiting() == ["{b'yes'}"]
    mounted = grid.mounts[0]
    mounted.words += ["--passthrough", "off"]
    try:
        mounted.kill_and_restart(signal.SIGHUP)
        assert program.goes_on() == ["b'mine'", "b'old '", "b'kept'", "b'no'"]
    finally:
        del mounted.words[-2:]
        mounted.kill_and_restart(signal.SIGHUP)


def test_locks_are_held_all_the_time_and_given_back_at_close(grid, job):
    program = job("""
f = open("f", "w"); fcntl.lockf(f, fcntl.LOCK_EX, 10); g = open("g", "w"); fcntl.flock(g, fcntl.LOCK_EX)
go_on()
fcntl.lockf(f, fcntl.LOCK_UN, 5)
go_on()
f.close(); g.close()
go_on()
""")
    program.until_waiting()
    grid.mounts[0].kill_and_restart()
    with (job.there / "f").open("r+") as f, (job.there / "g").open("r+") as g:
        for taken in (lambda: fcntl.lockf(f, fcntl.LOCK_EX | fcntl.LOCK_NB), lambda: fcntl.flock(g, fcntl.LOCK_EX | fcntl.LOCK_NB)):
            with pytest.raises(BlockingIOError):
                taken()
        program.goes_on()
        fcntl.lockf(f, fcntl.LOCK_EX | fcntl.LOCK_NB, 5)
        program.goes_on()
        fcntl.lockf(f, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(g, fcntl.LOCK_EX)  # had soon: the kernel tells of the last close after it has returned


def test_a_shared_lock_that_is_being_converted_is_not_brought_back(grid, job):
    program = job("""
g = open("g", "w"); fcntl.flock(g, fcntl.LOCK_SH)
go_on()
said([error_of(fcntl.flock, g, fcntl.LOCK_EX), error_of(os.write, g.fileno(), b"mine")])
go_on()
""")
    program.until_waiting()
    with (job.there / "g").open("r+") as g:
        fcntl.flock(g, fcntl.LOCK_SH)
        program.let_go_on()
        wait_for(lambda: grid.mounts[0].ask("fs.status")["lock_waits"], "the wait for the lock")
        grid.mounts[0].kill_and_restart()
        fcntl.flock(g, fcntl.LOCK_EX)
    assert program.until_waiting() == ["['none', 'none']"]


def test_who_lost_a_lock_is_told_by_every_next_process_until_the_file_is_closed(grid, job):
    program = job("""
g = os.open("g", os.O_RDWR | os.O_CREAT); fcntl.flock(g, fcntl.LOCK_EX)
for _time in range(2):
    go_on()
    said(error_of(os.pwrite, g, b"mine", 0))
error_of(os.close, g); g = os.open("g", os.O_RDWR)
go_on()
said(error_of(os.pwrite, g, b"anew", 0)); os.close(g)
""")
    program.until_waiting()
    mounted = grid.mounts[0]
    with (job.there / "g").open("r+b", buffering=0) as g:
        with paused(mounted):
            fcntl.flock(g, fcntl.LOCK_EX)  # had as soon as the other's session is over
            g.write(b"theirs")
        wait_for(lambda: "a lock on inode" in mounted.text(), "the news")
        mounted.kill_and_restart(signal.SIGHUP)
        assert program.goes_on() == ["EIO"]
        mounted.kill_and_restart()
        assert program.goes_on() == ["EIO"]
        assert (job.there / "g").read_bytes() == b"theirs"
    mounted.kill_and_restart()
    assert program.goes_on() == ["none"]


def test_requests_under_way_are_answered_by_the_next_process(grid, job):
    (job.there / "big").write_bytes(b"x" * 300_000)
    reader = job("""
f = os.open("big", os.O_RDONLY)
go_on()
said(len(os.pread(f, 300_000, 0)))
""")
    maker = job("""
go_on()
said(error_of(os.mkdir, "made"))
""")
    reader.until_waiting()
    maker.until_waiting()
    with paused(*grid.osds, grid.mrc):
        reader.let_go_on()
        maker.let_go_on()
        wait_for(lambda: grid.mounts[0].ask("fs.status")["outstanding"] >= 2, "the requests")
        grid.mounts[0].kill_and_restart()
    assert reader.until_waiting() == ["300000"]
    said = maker.until_waiting()
    assert said in (["none"], ["EIO"]), "of a change that was under way nobody knows"
    assert (job.there / "made").is_dir()


@pytest.mark.parametrize("kept", [True, False])
def test_one_that_the_kernel_holds_is_taken_over_before_it_ends(grid, job, kept):
    """A killed process does not end while a thread of it waits for a directory's lock, whose holder waits for an answer: of the next process.

    Linux 7.3 lets that thread die; there the takeover meets only the lock's holder.
    """
    mounted = grid.mounts[0]
    (job.there / "old").write_text("")
    maker = job("""
os.stat("old"); os.chmod(".", 0o755); os.stat(".")  # the kernel need not ask for the directory's attributes before it takes its lock
go_on()
said(error_of(os.mkdir, "made"))
""")
    remover = job(f"""
go_on()
said(error_of(os.unlink, {str(job.there / "old")!r}))
""")
    remover.until_waiting()
    maker.until_waiting()
    with paused(mounted):
        remover.let_go_on()  # the MRC calls the name back from the first mount
        wait_for(lambda: has_recalled(grid), "the recall")
        grid.mrc.pause()
        maker.let_go_on()  # has the directory's lock from now on
        wait_for(maker.is_looking_up, "the request")
    held = mounted.pid

    def look() -> None:
        if not kept:
            mounted.keeper.clear()  # as when a supervisor lets it go, or was killed as well: the next one mounts anew

    try:
        wait_for(lambda: held_threads(held), "a thread that the kernel holds")
        mounted.kill_and_restart(meanwhile=look)
    finally:
        grid.mrc.resume()
    said = maker.until_waiting()
    assert said in ((["none"], ["EIO"]) if kept else (["ECONNABORTED"],)), "of a change that was under way nobody knows"
    assert os.listdir(mounted.path)  # whoever mounts anew tells the MRC of the dead one with its first question
    assert remover.until_waiting() == ["none"]
    wait_for(lambda: not held_threads(held), "the end of the old process")
    assert set(os.listdir(job.there)) <= {"made"}
    assert os.listdir(mounted.path / job.there.name) == os.listdir(job.there)


def test_a_mount_that_ends_in_good_order_leaves_nothing(grid):
    mounted = grid.mounts[0]
    (mounted.path / "something").touch()
    assert mounted.stop() == 0
    assert mounted.keeper is not None
    assert mounted.keeper.look() is None
    mounted.start()
    mounted.keeper.clear()  # as when a supervisor lets it go: nothing is left to go on with
    mounted.kill_and_restart()
    assert os.listdir(mounted.path)
    assert "not taken over" not in mounted.text()
