"""Claims about real mounts of a small file system: two "nodes" on this machine see one file system, and what was acknowledged is not lost."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import random
import resource
import signal
import struct
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from instruments.fsgrid import FsGrid, ask, carry_out, wait_for
from kits.fsgrid import maps_direct_files, on_mounts, patiently
from kits.osd import places
from xtreemos.errors import TryLater
from xtreemos.foundation.linux.process_exit import waits_in_kernel
from xtreemos.node.volumes.mounts import _refusal, users_of
from xtreemos.xtreemfs.fuse import acl
from xtreemos.xtreemfs.fuse.constants import MINOR_OF_LINUX_6_1, NOTIFY_MINOR, Notify
from xtreemos.xtreemfs.model import Layout, Replica, VolumePolicy
from xtreemos.xtreemfs.mrc.methods.names import ATTR_ROWS_MAX
from xtreemos.xtreemfs.osd.files import RealDisk
from xtreemos.xtreemfs.protocol import calls, messages

pytestmark = [*on_mounts(timeout_s=120), pytest.mark.integrity]


def program(code: str, *args: object, timeout_s: float = 60) -> subprocess.CompletedProcess[str]:
    """Run a bit of Python as a program of its own: it may hang or be refused without harm to the test."""
    return subprocess.run(
        [sys.executable, "-c", f"import os, sys, fcntl, mmap, time\na = sys.argv[1:]\n{code}", *map(str, args)],
        capture_output=True, text=True, timeout=timeout_s, check=False,
    )  # fmt: skip


@pytest.fixture
def background():
    """Start such programs, which are ended with the test: `background(CODE, ARGUMENT...)`."""
    started = []

    def start(code: str, *args: object) -> subprocess.Popen[str]:
        words = [sys.executable, "-c", f"import os, sys, fcntl, mmap, time\na = sys.argv[1:]\n{code}", *map(str, args)]
        started.append(subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        return started[-1]

    yield start
    for popen in started:
        popen.kill()
        with popen:
            pass


@pytest.fixture(scope="module")
def grid(request):
    minors = getattr(request, "param", None)
    with FsGrid(osds=2, mounts=2, policy=VolumePolicy(width=2, object_bytes=1 << 20), fuse_minors=minors) as made:
        yield made


OLD_KERNELS = {"c1": MINOR_OF_LINUX_6_1, "c2": MINOR_OF_LINUX_6_1}
both_protocols = pytest.mark.parametrize("grid", [None, OLD_KERNELS], ids=["new", "old"], indirect=True)


@pytest.fixture
def two(grid, request):
    """The same fresh folder through both mounts."""
    name = request.node.name
    (grid.paths[0] / name).mkdir()
    yield grid.paths[0] / name, grid.paths[1] / name
    for mounted in grid.mounts:
        status = mounted.ask("fs.status")
        assert status["bugs"] == 0, mounted.text()[-2000:]


# ------------------------------------------------------------------------------------------------------------------ coherence


@pytest.mark.story
def test_what_is_written_here_is_read_there_at_once(two):
    here, there = two
    for turn in range(20):
        source, target = (here, there) if turn % 2 else (there, here)
        (source / "f").write_bytes(b"%d" % turn * 3000)
        assert (target / "f").read_bytes() == b"%d" % turn * 3000
        assert (target / "f").stat().st_size == (source / "f").stat().st_size


def test_open_files_see_each_other_byte_by_byte(two):
    here, there = two
    with (here / "f").open("wb+", buffering=0) as one, (there / "f").open("rb+", buffering=0) as other:
        for turn in range(30):
            os.pwrite(one.fileno(), bytes([turn]) * 100, turn * 50)
            assert os.pread(other.fileno(), 100, turn * 50) == bytes([turn]) * 100
            os.pwrite(other.fileno(), bytes([100 + turn]) * 10, turn * 50)
            assert os.pread(one.fileno(), 10, turn * 50) == bytes([100 + turn]) * 10


@both_protocols
def test_names_change_for_both_at_once(two):
    here, there = two
    assert not (there / "x").exists()
    (here / "x").mkdir()
    assert (there / "x").is_dir()
    (there / "x" / "y").write_text("y")
    assert os.listdir(here / "x") == ["y"]
    (here / "x" / "y").rename(here / "z")
    assert not (there / "x" / "y").exists()
    assert (there / "z").read_text() == "y"
    (there / "z").unlink()
    assert not (here / "z").exists()
    (there / "x").rmdir()
    with pytest.raises(FileNotFoundError):
        os.listdir(here / "x")


@pytest.mark.parametrize("before", [0, 300], ids=["empty", "long"])
def test_a_directory_that_is_read_again_shows_nothing_of_what_was_read_before(two, before):
    """Programs may keep one open and rewind it; here names change elsewhere between two of its reads."""
    here, there = two
    names = {f"{number:0200}" for number in range(before)}
    for name in names:
        (there / name).mkdir()
    (there / "old").mkdir()
    fd = os.open(here, os.O_RDONLY | os.O_DIRECTORY)
    try:
        assert set(os.listdir(fd)) == names | {"old"}
        (there / "old").rmdir()
        assert set(os.listdir(here)) == names  # now known here, to be read without asking
        os.lseek(fd, 0, os.SEEK_SET)
        seen = getdents(fd)
        (there / "new").mkdir()
        while more := getdents(fd):
            seen += more
    finally:
        os.close(fd)
    assert sorted(set(seen) - {"new"}) == sorted([*names, ".", ".."])


def getdents(fd: int) -> list[str]:
    """Return the names that one getdents64(2) reads; none: the directory is at its end."""
    buffer = ctypes.create_string_buffer(32768)
    length = ctypes.CDLL(None, use_errno=True).getdents64(fd, buffer, len(buffer))
    assert length >= 0, os.strerror(ctypes.get_errno())
    names, at = [], 0
    while at < length:
        _ino, _off, size, _type = struct.unpack_from("=QqHB", buffer, at)
        names.append(ctypes.string_at(ctypes.addressof(buffer) + at + 19).decode())
        at += size
    return names


@both_protocols
def test_attributes_change_for_both_at_once(two):
    here, there = two
    (here / "f").write_text("f")
    assert (there / "f").stat().st_mode & 0o777 == 0o644
    (here / "f").chmod(0o600)
    assert (there / "f").stat().st_mode & 0o777 == 0o600
    os.utime(there / "f", ns=(1, 2))
    assert (here / "f").stat().st_mtime_ns == 2
    os.setxattr(here / "f", "user.k", b"v")
    assert os.getxattr(there / "f", "user.k") == b"v"
    os.setxattr(there / "f", "user.k", b"w")
    assert os.getxattr(here / "f", "user.k") == b"w"


SIT = """
for line in sys.stdin:
    try: print(os.getcwd(), flush=True)
    except OSError as error: print(error, flush=True)
"""
CHANGES = {
    "make": lambda folder: (folder / "absent").write_text("x"),
    "make-below": lambda folder: (folder / "sub" / "absent").write_text("x"),
    "remove": lambda folder: (folder / "f").unlink(),
    "rename": lambda folder: (folder / "f").rename(folder / "absent"),
    "rename-folder": lambda folder: (folder / "other").rename(folder / "absent"),
    "rmdir": lambda folder: (folder / "other").rmdir(),
    "touch": os.utime,
    "xattr": lambda folder: os.setxattr(folder, "user.k", b"v"),
    "chmod": lambda folder: (folder / "sub").chmod(0o711),
    "refused": lambda folder: subprocess.run(["rmdir", folder / "sub"], check=False, stderr=subprocess.DEVNULL),
}


def where(sitter: subprocess.Popen[str]) -> str:
    assert sitter.stdin is not None
    assert sitter.stdout is not None
    sitter.stdin.write("where\n")
    sitter.stdin.flush()
    return sitter.stdout.readline().strip()


def is_blocked(popen: subprocess.Popen[str]) -> bool:
    return Path(f"/proc/{popen.pid}/syscall").read_text().strip() != "running"


@both_protocols
def test_a_folder_that_others_replace_is_seen_at_once_also_where_the_kernel_keeps_names_of_folders(two):
    here, there = two
    (there / "sub").mkdir()
    for _turn in range(3):
        assert (here / "sub").stat().st_ino == (there / "sub").stat().st_ino
        os.setxattr(there, "user.k", b"v")
        assert (here / "sub").is_dir()
        (there / "sub").rmdir()
        assert not (here / "sub").exists()
        (there / "sub").mkdir()


def test_what_has_no_extended_attributes_is_known_to_have_none_until_it_has(grid, two):
    here, there = two
    for name in "ab":
        (there / name).touch()
    with os.scandir(here) as entries:
        assert {entry.name: entry.stat().st_size for entry in entries} == {"a": 0, "b": 0}
    grid.mrc.pause()
    try:
        for name in "ab":  # as `ls -l` does
            assert os.listxattr(here / name) == []
            with pytest.raises(OSError, match="No data"):
                os.getxattr(here / name, "user.k")
    finally:
        grid.mrc.resume()
    os.setxattr(there / "a", "user.k", b"v")
    assert (os.listxattr(here / "a"), os.getxattr(here / "a", "user.k")) == (["user.k"], b"v")
    rows = [(acl.USER_OBJ, 6, acl.NO_ID), (acl.USER, 4, 4321), (acl.GROUP_OBJ, 4, acl.NO_ID), (acl.MASK, 4, acl.NO_ID), (acl.OTHER, 0, acl.NO_ID)]
    os.setxattr(there / "b", acl.ACCESS, acl.encode(acl.make(rows)))
    assert os.getxattr(here / "b", acl.ACCESS) == os.getxattr(there / "b", acl.ACCESS)


def test_an_access_list_that_was_read_before_chmod_is_read_anew(two):
    """The kernel goes by what it reads: else the mode would take no right from whom the list names."""
    rows = [(acl.USER_OBJ, 7, acl.NO_ID), (acl.USER, 7, 4321), (acl.GROUP_OBJ, 5, acl.NO_ID), (acl.MASK, 7, acl.NO_ID), (acl.OTHER, 5, acl.NO_ID)]
    (two[0] / "f").touch()
    os.setxattr(two[0] / "f", acl.ACCESS, acl.encode(acl.make(rows)))
    before = [os.getxattr(folder / "f", acl.ACCESS) for folder in two]
    (two[0] / "f").chmod(0o700)
    rows[3:] = [(acl.MASK, 0, acl.NO_ID), (acl.OTHER, 0, acl.NO_ID)]
    after = [os.getxattr(folder / "f", acl.ACCESS) for folder in two]
    assert before[0] == before[1] != after[0]
    assert after == [acl.encode(acl.make(rows))] * 2



def test_an_access_list_is_read_anew_after_each_change_elsewhere(two):
    """Also if nobody asks for other attributes in between: the kernel then has only the list to forget."""
    (two[0] / "f").touch()
    for person in range(1000, 1050):
        rows = [(acl.USER_OBJ, 7, acl.NO_ID), (acl.USER, 7, person), (acl.GROUP_OBJ, 5, acl.NO_ID), (acl.MASK, 7, acl.NO_ID), (acl.OTHER, 0, acl.NO_ID)]
        os.setxattr(two[0] / "f", acl.ACCESS, acl.encode(acl.make(rows)))
        assert acl.decode(os.getxattr(two[1] / "f", acl.ACCESS)) == acl.make(rows)


def test_who_looks_at_the_first_names_of_a_long_list_waits_for_no_answer(grid, two):
    here, there = two
    for number in range(ATTR_ROWS_MAX + 10):
        (there / str(number)).symlink_to("somewhere")
    with os.scandir(here) as entries:
        first = next(entries)
        grid.mrc.pause()
        try:
            assert first.stat(follow_symlinks=False).st_size == len("somewhere")
        finally:
            grid.mrc.resume()
        assert sum(1 for _entry in entries) == ATTR_ROWS_MAX + 9


def test_who_looks_at_all_names_after_he_has_listed_them_has_few_single_questions(grid, two):
    here, there = two
    for number in range(ATTR_ROWS_MAX + 100):
        (there / str(number)).symlink_to("somewhere")
    names = os.listdir(here)
    (here / names.pop(0)).unlink()  # `rm` looks at the next one then
    before = grid.mounts[0].ask("fs.status")["mrcs"]["n1"]["calls"]
    for name in names:  # as `find` and `du` do
        os.lstat(here / name)
    assert grid.mounts[0].ask("fs.status")["mrcs"]["n1"]["calls"] < before + 50


@pytest.mark.parametrize("replaced", [False, True])
def test_what_was_written_before_a_file_went_is_seen_by_who_has_it_open_elsewhere(two, replaced):
    here, there = two
    (here / "f").write_bytes(b"old")
    with (there / "f").open("rb", buffering=0) as file:
        (here / "f").write_bytes(b"newer bytes")
        if replaced:
            (here / "g").touch()
            (here / "g").rename(here / "f")
        else:
            (here / "f").unlink()
        assert os.pread(file.fileno(), 99, 0) == b"newer bytes"
        assert (os.fstat(file.fileno()).st_size, os.fstat(file.fileno()).st_nlink) == (11, 0)


@pytest.mark.parametrize("listed", [False, True])
def test_after_some_files_written_elsewhere_the_others_are_known_without_asking(grid, two, listed):
    here, there = two
    for number in range(100):
        (there / f"f{number}").write_bytes(bytes(number))
    names = [entry.name for entry in os.scandir(here)] if listed else sorted(os.listdir(there), reverse=True)
    for name in names[:8]:
        assert (here / name).stat().st_size == int(name[1:])
    grid.mrc.pause()
    try:
        assert [(here / name).stat().st_size for name in names] == [int(name[1:]) for name in names]
        assert not (here / "absent").exists()
    finally:
        grid.mrc.resume()



@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@both_protocols
def test_a_working_folder_keeps_its_name_whatever_others_change_around_it(grid, two, change, background):
    """What the kernel forgot it would have to ask our frozen mount process again, and until then nobody knows where they are."""
    here, there = two
    for folder in ("sub", "sub/in", "other"):
        (here / folder).mkdir()
    for name in ("f", "sub/in/f"):
        (here / name).write_text("f")
    stands = [here, here / "sub", here / "sub" / "in"]
    sitters = [background("os.chdir(a[0])" + SIT, stand) for stand in stands]
    assert [where(sitter) for sitter in sitters] == [str(stand) for stand in stands]
    for name in ("absent", "sub/absent", "f", "other", "sub/in/f"):
        (here / name).exists()  # so the kernel remembers it
    change(there)
    grid.mounts[0].pause()
    try:
        walker = background("print('now', flush=True)\nos.path.exists(a[0])", here / "sub" / "in" / "new")
        assert walker.stdout.readline() == "now\n"
        wait_for(lambda: is_blocked(walker), "the walker to ask")
        answers = [where(sitter) for sitter in sitters]
    finally:
        grid.mounts[0].resume()
    assert answers == [str(stand) for stand in stands]
    assert walker.wait(30) == 0


@both_protocols
def test_a_working_folder_keeps_its_name_if_that_name_was_absent_a_moment_ago(two, background):
    here, there = two
    assert not (here / "sub").exists()
    os.setxattr(there, "user.k", b"1")  # this recalls the whole directory; the kernel then keeps no names of its folders
    assert not (here / "sub").exists()
    (there / "sub").mkdir()
    sitter = background("os.chdir(a[0])" + SIT, here / "sub")
    assert where(sitter) == str(here / "sub")
    os.setxattr(there, "user.k", b"2")
    assert where(sitter) == str(here / "sub")


@both_protocols
def test_a_name_that_was_absent_is_found_after_a_recall_of_its_whole_directory(two):
    here, there = two
    assert not (here / "f").exists()
    os.setxattr(there, "user.k", b"v")
    (there / "f").touch()
    assert (here / "f").exists()


@both_protocols
def test_who_works_below_a_folder_that_another_node_moves_is_told_where_that_is_now(two, background):
    here, there = two
    for folder in ("a/in", "b/in", "full/x"):
        (here / folder).mkdir(parents=True)
    sitters = [background("os.chdir(a[0])" + SIT, here / folder) for folder in ("a/in", "b/in")]

    def wait_where(*folders: str) -> None:
        wait_for(lambda: [where(sitter) for sitter in sitters] == [str(here / folder) for folder in folders], f"to work in {folders}")

    wait_where("a/in", "b/in")
    for old, new in (("a", "c"), ("c", "b/c")):
        (there / old).rename(there / new)
        (there / old / "in").mkdir(parents=True)  # others work there now
        wait_where(f"{new}/in", "b/in")
    with pytest.raises(OSError, match="not empty"):
        (there / "b").rename(there / "full")
    exchange = 2
    assert ctypes.CDLL(None).renameat2(-1, bytes(there / "b" / "c"), -1, bytes(there / "a"), exchange) == 0
    wait_where("a/in", "b/in")


@both_protocols
def test_of_a_directory_in_which_two_change_names_at_once_the_kernel_keeps_none(grid, two, background):
    """Each holds its kernel's lock of the directory while it waits for the other to forget a name in it."""
    contend = """
end = time.time() + 1
while time.time() < end:
    try:
        os.close(os.open(a[0], os.O_CREAT | os.O_EXCL))
        os.unlink(a[0])
    except OSError: pass
"""
    before = [mounted.ask("fs.status")["epochs"] for mounted in grid.mounts]
    writers = [background(contend, folder / "lock") for folder in two for _ in range(2)]
    assert [writer.wait(30) for writer in writers] == [0] * 4
    epochs = [mounted.ask("fs.status")["epochs"] - was for mounted, was in zip(grid.mounts, before, strict=True)]
    assert max(epochs) <= 1, epochs


LOCK_HOLDER = """
import ctypes
pages = mmap.mmap(os.open(a[1], os.O_RDWR), 4096)
folder = os.open(a[0], os.O_RDONLY)
print("ready", flush=True)
sys.stdin.readline()
ctypes.CDLL(None).getdents64(folder, ctypes.byref(ctypes.c_char.from_buffer(pages)), 4096)
"""


@both_protocols
def test_no_old_name_is_seen_while_the_lock_of_its_directory_is_in_the_way(grid, two, background):
    """A program holds the lock for as long as we like: it lists the directory into a page that a frozen OSD has."""
    here, there = two
    (there / "d").mkdir()
    (there / "d" / "old").touch()
    with (there / "page").open("wb", 0) as page:
        page.write(b"x" * (1 << 20))
        os.fsync(page.fileno())
    holder = background(LOCK_HOLDER, here / "d", here / "page")
    assert holder.stdout.readline() == "ready\n"
    with contextlib.ExitStack() as frozen:
        for osd in grid.osds:
            frozen.callback(osd.resume)
            osd.pause()
        holder.stdin.close()
        wait_for(lambda: grid.mounts[0].ask("fs.status")["outstanding"] and waits_in_kernel(holder.pid), "the page fault")
        assert (here / "d" / "old").exists()
        (there / "d" / "old").rename(there / "d" / "new")
        looker = background("print('now', flush=True)\nprint(os.path.exists(a[0]))", here / "d" / "old")
        assert looker.stdout.readline() == "now\n"
        wait_for(lambda: looker.poll() is not None or waits_in_kernel(looker.pid), "the look")
    assert looker.stdout.readline() == "False\n"


def requests_of(mounted, work) -> Counter[str]:
    """Return what a mount is asked while `work` runs, by operation."""
    before = Counter(mounted.ask("fs.status")["requests"])
    work()
    return Counter(mounted.ask("fs.status")["requests"]) - before


def fewest_lookups(mounted, work) -> int:
    """Names expire, so a busy machine can add look-ups to any one run."""
    return min(requests_of(mounted, work)["LOOKUP"] for _ in range(5))


def has_epochs(mounted) -> bool:
    return mounted.ask("fs.status")["fuse_minor"] >= NOTIFY_MINOR[Notify.INC_EPOCH]


@both_protocols
def test_only_a_kernel_with_epochs_keeps_names_and_their_absence(grid, two):
    deep = two[0] / "a" / "b" / "c"
    deep.mkdir(parents=True)
    (deep / "f").touch()

    def look():
        assert all((deep / "f").exists() and not (deep / "absent").exists() for _ in range(100))

    lookups = fewest_lookups(grid.mounts[0], look)
    assert lookups <= 6 if has_epochs(grid.mounts[0]) else lookups >= 1000


@both_protocols
def test_a_listing_makes_the_kernel_forget_nothing(grid, two):
    names = [two[0] / f"{number}" for number in range(20)]
    for name in names:
        name.touch()

    def look():
        assert len(os.listdir(two[0])) == len([name.stat() for name in names])

    # Without epochs each component of each path is looked up, and no more.
    components = 0 if has_epochs(grid.mounts[0]) else 2 * len(names)
    assert fewest_lookups(grid.mounts[0], look) <= components + 1


def test_who_looks_for_the_end_of_a_file_finds_it_where_another_node_has_just_put_it(grid, two):
    """Also when the program is killed that has the kernel know it."""
    mounted = grid.mounts[1]
    with (two[0] / "f").open("wb+", 0) as here, (two[1] / "f").open("rb+", 0) as there:
        for turn in range(60):
            size = turn * 577 % 9000 + 1
            here.truncate(size)
            assert there.seek(0, os.SEEK_END) == size
            there.seek(0)
            assert there.read(1) == b"\0", "so that there are pages to drop"
            if turn == 30:
                looks = mounted.ask("fs.status")["looks"]
                subprocess.run(["pkill", "-9", "--parent", str(mounted.pid)], check=True)
    assert mounted.ask("fs.status")["looks"] > looks > 0


APPEND = """
fd = os.open(a[0], os.O_WRONLY | os.O_APPEND)
for n in range(int(a[2])):
    os.write(fd, (a[1] + " %06d" % n).ljust(63).encode() + b"\\n")
"""


def test_appends_from_both_interleave_whole_records(two, background):
    here, there = two
    (here / "log").touch()
    writers = [
        background(APPEND, folder / "log", name, 150) for folder, name in ((here, "a"), (there, "b"), (here, "c"), (there, "d"))
    ]
    assert [writer.wait(60) for writer in writers] == [0, 0, 0, 0]
    lines = (there / "log").read_text().splitlines()
    assert len(lines) == 600
    assert all(len(line) == 63 for line in lines)
    for name in "abcd":
        assert [line.strip() for line in lines if line.startswith(name)] == [f"{name} {n:06d}" for n in range(150)]


def test_a_shared_mapping_is_seen_by_the_other_after_msync_or_close(two):
    here, there = two
    (here / "m").write_bytes(bytes(8192))
    with (
        (here / "m").open("rb+") as one,
        (there / "m").open("rb+") as other,
        mmap.mmap(one.fileno(), 8192) as mine,
        mmap.mmap(other.fileno(), 8192) as theirs,
    ):
        for turn in range(1, 10):
            mine[turn * 100 : turn * 100 + 5] = b"hello"
            mine.flush()
            assert theirs[turn * 100 : turn * 100 + 5] == b"hello"
            theirs[5000 + turn] = turn
            theirs.flush()
            assert mine[5000 + turn] == turn
    assert (there / "m").read_bytes()[100:105] == b"hello"


def test_a_file_that_is_open_lives_on_when_its_name_goes_elsewhere(two):
    here, there = two
    (here / "f").write_bytes(b"still here")
    with (there / "f").open("rb+") as opened:
        (here / "f").unlink()
        assert opened.read() == b"still here"
        opened.write(b" and growing")
        opened.flush()
        opened.seek(0)
        assert opened.read() == b"still here and growing"
        assert os.fstat(opened.fileno()).st_nlink == 0


# ---------------------------------------------------------------------------------------------------------------------- locks


@pytest.mark.story
@pytest.mark.parametrize("how", ["lockf", "flock"])
def test_a_lock_excludes_the_other_node(two, how, background):
    here, there = two
    (here / "l").touch()
    with (here / "l").open("rb+") as held:
        getattr(fcntl, how)(held, fcntl.LOCK_EX)
        code = f"f = open(a[0], 'rb+')\ntry: fcntl.{how}(f, fcntl.LOCK_EX | fcntl.LOCK_NB)\nexcept BlockingIOError: sys.exit(3)"
        assert program(code, there / "l").returncode == 3
        waiting = background(f"f = open(a[0], 'rb+')\nfcntl.{how}(f, fcntl.LOCK_EX)\nprint('got', flush=True)", there / "l")
        assert waiting.stdout is not None
        with pytest.raises(subprocess.TimeoutExpired):
            waiting.wait(0.5)
    assert waiting.stdout.readline() == "got\n"
    assert waiting.wait(30) == 0


HOLDER = """
import struct
f = open(a[0], 'rb+')
for kind, at in (fcntl.F_RDLCK, 1), (fcntl.F_WRLCK, 10), (fcntl.F_RDLCK, 20):
    fcntl.fcntl(f, fcntl.F_SETLK, struct.pack('hhqqi4x', kind, os.SEEK_SET, at, 5, 0))
print('held', flush=True)
sys.stdin.read()
"""
LISTER = """
import struct
f, at = open(a[0], 'rb+'), 0
while True:
    kind, _, start, length, _ = struct.unpack('hhqqi4x', fcntl.fcntl(f, fcntl.F_GETLK, struct.pack('hhqqi4x', fcntl.F_WRLCK, os.SEEK_SET, at, 0, 0)))
    if kind == fcntl.F_UNLCK: break
    print(kind, start, length)
    at = start + length
"""


def test_who_lists_the_locks_of_a_file_finds_the_same_as_on_a_local_disk(two, tmp_path, background):
    here, there = two
    found = []
    for held, asked in ((tmp_path, tmp_path), (here, here), (here, there)):
        (held / "l").touch()
        holder = background(HOLDER, held / "l")
        assert holder.stdout.readline() == "held\n"
        found.append(program(LISTER, asked / "l").stdout)
        holder.communicate()
    assert found[0].count("\n") == 3
    assert found[1:] == found[:1] * 2


def flocked(file, operation: int) -> bool:
    try:
        fcntl.flock(file, operation | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def test_whole_file_locks_are_converted_as_on_a_local_disk(two, tmp_path):
    chance = random.Random(5)
    steps = [(chance.randrange(3), chance.choice([fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN])) for _ in range(200)]
    answers = []
    for folders in ((tmp_path,) * 3, (*two, two[1])):
        (folders[0] / "l").touch()
        with contextlib.ExitStack() as stack:
            files = [stack.enter_context((folder / "l").open("rb+")) for folder in folders]
            answers.append([(who, operation, flocked(files[who], operation)) for who, operation in steps])
    assert answers[1] == answers[0]


def test_all_who_share_a_lock_and_want_it_alone_get_it_in_turn(two, background):
    (two[0] / "l").touch()
    code = "f = open(a[0], 'rb+')\nfcntl.flock(f, fcntl.LOCK_SH)\nprint('shared', flush=True)\nsys.stdin.readline()\nfcntl.flock(f, fcntl.LOCK_EX)"
    programs = [background(code, folder / "l") for folder in (*two, two[0])]
    assert [program.stdout.readline() for program in programs] == ["shared\n"] * 3
    for program in programs:
        program.stdin.write("\n")
        program.stdin.flush()
    assert [program.wait(10) for program in programs] == [0, 0, 0]


def test_who_gives_up_waiting_for_a_lock_alone_does_not_share_it_any_more(grid, two, background):
    here, there = two
    (here / "l").touch()
    code = """
import signal
signal.signal(signal.SIGALRM, lambda *_: sys.exit(print("gave up", flush=True) or sys.stdin.read()))
f = open(a[0], "rb+")
fcntl.flock(f, fcntl.LOCK_SH)
print("shares", flush=True)
fcntl.flock(f, fcntl.LOCK_EX)
"""
    with (there / "l").open("rb+") as theirs:
        fcntl.flock(theirs, fcntl.LOCK_SH)
        waiter = background(code, here / "l")
        assert waiter.stdout.readline() == "shares\n"
        wait_for(lambda: grid.mounts[0].ask("fs.status")["lock_waits"], "it waits")
        waiter.send_signal(signal.SIGALRM)
        assert waiter.stdout.readline() == "gave up\n"
        assert flocked(theirs, fcntl.LOCK_EX)


def test_a_wait_for_a_lock_ends_with_a_signal(two, background):
    here, there = two
    (here / "l").touch()
    with (here / "l").open("rb+") as held:
        fcntl.lockf(held, fcntl.LOCK_EX)
        waiting = background("f = open(a[0], 'rb+')\nprint('go', flush=True)\nfcntl.lockf(f, fcntl.LOCK_EX)", there / "l")
        assert waiting.stdout is not None
        assert waiting.stdout.readline() == "go\n"
        time.sleep(0.3)
        waiting.terminate()
        assert waiting.wait(30) != 0


def test_a_lock_goes_with_its_process(two, background):
    here, there = two
    (here / "l").touch()
    holder = background(
        "f = open(a[0], 'rb+')\nfcntl.lockf(f, fcntl.LOCK_EX)\nprint('got', flush=True)\nsys.stdin.read()", here / "l"
    )
    assert holder.stdout is not None
    assert holder.stdout.readline() == "got\n"
    holder.kill()
    holder.wait()
    with (there / "l").open("rb+") as wanted:
        fcntl.lockf(wanted, fcntl.LOCK_EX)


RINGING = """
import ctypes, signal
signal.signal(signal.SIGALRM, lambda *_: None)
with open(a[0], "wb", buffering=0) as file:
    file.write(bytes(100000))
    signal.setitimer(signal.ITIMER_REAL, 0.3, 0.1)
    print("go", flush=True)
    done = ctypes.CDLL(None, use_errno=True).fsync(file.fileno())  # os.fsync calls again after EINTR
    print(done, ctypes.get_errno(), flush=True)
"""


def test_a_signal_ends_a_call_only_if_it_ends_the_program(grid, two, background):
    """As on a local disk; PostgreSQL ends all its sessions if fsync says EINTR."""
    here, there = two
    (here / "g").write_bytes(b"g")
    for osd in grid.osds:
        osd.pause()
    try:
        syncing = background(RINGING, here / "f")
        killed = background("with open(a[0]) as file: print('go', flush=True), file.read()", there / "g")
        assert [program.stdout.readline() for program in (syncing, killed)] == ["go\n"] * 2
        with pytest.raises(subprocess.TimeoutExpired):
            syncing.wait(2.5)  # longer than a call goes on for who is killed
        killed.terminate()
        assert killed.wait(8) == -signal.SIGTERM  # no server is waited for so long
    finally:
        for osd in grid.osds:
            osd.resume()
    assert syncing.stdout.readline() == "0 0\n"


# ----------------------------------------------------------------------------------------------------------------------- data


@contextlib.contextmanager
def files_of_at_most(osds, size):
    """Let OSDs have no longer files meanwhile."""
    for osd in osds:
        resource.prlimit(osd.pid, resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))
    try:
        yield
    finally:
        for osd in osds:
            resource.prlimit(osd.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))


def test_a_range_that_some_osds_have_zeroed_and_one_has_refused_is_the_same_on_both_nodes(grid, two):
    here, there = two
    at, zero_range = 126 << 20, 16
    libc = ctypes.CDLL(None, use_errno=True)
    with (here / "f").open("wb+", buffering=0) as file:
        os.pwrite(file.fileno(), b"old " * 1024, at)  # a page, which the kernel keeps
        with files_of_at_most(grid.osds, 64 << 20):
            assert libc.fallocate(file.fileno(), zero_range, ctypes.c_int64(at), ctypes.c_int64(3 << 20)) == -1
        assert ctypes.get_errno() == errno.EFBIG
        seen = os.pread(file.fileno(), 3, at)
        with (there / "f").open("rb", buffering=0) as other:
            assert os.pread(other.fileno(), 3, at) == seen == bytes(3)


def test_a_file_that_one_osd_lets_grow_and_another_does_not_is_as_long_as_it_was_on_both(grid, two):
    with (two[0] / "f").open("wb", buffering=0) as file:
        file.write(b"the only one of its kind")
        os.fsync(file.fileno())
        ino = os.fstat(file.fileno()).st_ino
        with files_of_at_most(grid.osds[:1], 1 << 20), pytest.raises(OSError, match="File too large"):
            os.posix_fallocate(file.fileno(), 0, 8 << 20)
    lengths = {length for disk in grid.folder.glob("disk-*") for _path, _at, length in places(disk, ino)}
    assert lengths - {0} == {24}


def test_a_write_where_no_object_server_can_have_bytes_is_refused_at_once(grid, two, tmp_path):
    longest = RealDisk(tmp_path / "disk").longest()  # ext4: 16 TiB, less a block
    if longest > 1 << 60:
        pytest.skip("files of this disk have no end")
    edge = Layout(1, 1 << 20, (Replica(("a", "b")),)).offset_of(0, longest, 2)
    with (two[0] / "f").open("wb+", buffering=0) as file:
        file.write(b"first")
        assert os.pwrite(file.fileno(), bytes(4096) + b"HELLO", edge - 4096) == 4096, "as much as there is a place for"
        for at in (edge, 2 * edge):
            with pytest.raises(OSError, match="File too large"):
                os.pwrite(file.fileno(), b"HELLO", at)
        os.fsync(file.fileno())
        assert (two[1] / "f").stat().st_size == edge
        assert os.pread(file.fileno(), 5, 0) == b"first"


def test_what_is_lost_as_a_program_ends_without_closing_is_told_to_who_opens_the_file_next(grid, two):
    code = "import os, sys; os.write(os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY), bytes(8 << 20)); os._exit(0)"
    with files_of_at_most(grid.osds, 1 << 20):
        subprocess.run([sys.executable, "-c", code, two[0] / "f"], check=True)
    with pytest.raises(OSError, match="File too large"), (two[0] / "f").open("r+b", buffering=0) as file:
        os.fsync(file.fileno())


def test_who_closes_hears_of_a_loss_once_also_after_a_child_did_and_so_does_who_syncs_the_file_next(grid, two):
    file = (two[0] / "f").open("ab", buffering=0)
    with files_of_at_most(grid.osds, 1 << 20):
        file.write(bytes(8 << 20))
        subprocess.run(["true"], check=True)  # Python closes the file there
        with pytest.raises(OSError, match="File too large"):
            os.close(os.dup(file.fileno()))
    subprocess.run(["sh", "-c", "exec 3>&-"], stdout=file, check=True)  # started later, it has lost nothing
    file.close()
    with (two[0] / "f").open("ab"):
        pass
    with pytest.raises(OSError, match="File too large"), (two[0] / "f").open("rb") as file:
        os.fsync(file.fileno())
    with (two[0] / "f").open("rb") as file:
        os.fsync(file.fileno())


def test_a_program_that_is_killed_while_it_truncates_takes_no_bytes_of_another(grid, two, background):
    here, there = two
    written = b"A" * (1 << 20) + b"B" * 1000  # a full MiB is sent at once, the rest waits
    cuts = background("sys.stdin.readline()\nos.truncate(a[0], 1000)", here / "f")
    with (here / "f").open("wb", buffering=0) as file:
        file.write(b"x")
        os.fsync(file.fileno())
        for osd in grid.osds:
            osd.pause()
        try:
            asked = grid.mounts[0].ask("fs.status")["requests"].get("SETATTR", 0)
            os.pwrite(file.fileno(), written, 0)
            cuts.stdin.write("now\n")
            cuts.stdin.flush()
            wait_for(lambda: grid.mounts[0].ask("fs.status")["requests"].get("SETATTR", 0) > asked, "truncation")
            cuts.kill()
            cuts.wait()
        finally:
            for osd in grid.osds:
                osd.resume()
        os.fsync(file.fileno())
    assert (there / "f").read_bytes() == written


def test_holes_sizes_and_special_calls(two):
    here, there = two
    with (here / "s").open("wb+") as file:
        os.pwrite(file.fileno(), b"end", 5_000_000)
        assert file.seek(0, os.SEEK_DATA) >= 0
        os.truncate(here / "s", 10_000_000)
        os.posix_fallocate(file.fileno(), 0, 100)
    assert (there / "s").stat().st_size == 10_000_000
    assert (there / "s").read_bytes()[5_000_000:5_000_003] == b"end"
    with (there / "s").open("rb") as source, (there / "copy").open("wb") as target:
        assert os.copy_file_range(source.fileno(), target.fileno(), 6_000_000) > 0
    fd = os.open(here, os.O_TMPFILE | os.O_RDWR)
    os.write(fd, b"anonymous")
    assert os.pread(fd, 100, 0) == b"anonymous"
    assert os.fstat(fd).st_nlink == 0
    os.close(fd)


@pytest.mark.story
def test_large_files_are_striped_and_come_back_right(two):
    here, there = two
    data = os.urandom(9_000_000)
    (here / "big").write_bytes(data)
    assert (there / "big").read_bytes() == data
    assert os.getxattr(there / "big", "user.xtreemfs.width") == b"2"
    assert set(os.getxattr(there / "big", "user.xtreemfs.osds").decode().split()) == {"n1", "n2"}


def test_a_file_that_was_never_opened_here_tells_where_its_bytes_are(two):
    here, there = two
    (here / "a").write_bytes(b"a")
    assert (there / "a").stat().st_size == 1
    assert os.getxattr(there / "a", "user.xtreemfs.osds") == os.getxattr(here / "a", "user.xtreemfs.osds")


def test_programs_agree_while_both_write_one_file(two, background):
    """Each adds one to a counter under a lock; none is lost."""
    here, there = two
    (here / "n").write_text("0")
    code = """
f = open(a[0], "r+")
for _ in range(25):
    fcntl.lockf(f, fcntl.LOCK_EX)
    f.seek(0); n = int(f.read()); f.seek(0); f.write(str(n + 1)); f.flush()
    fcntl.lockf(f, fcntl.LOCK_UN)
"""
    workers = [background(code, folder / "n") for folder in (here, there, here, there)]
    assert [worker.wait(60) for worker in workers] == [0] * 4
    assert (there / "n").read_text() == "100"


# ------------------------------------------------------------------------------------------------------------------- failures


@pytest.mark.story
def test_what_fsync_acknowledged_survives_kill_9_of_everything():
    with FsGrid(osds=1, mounts=1) as grid:
        path = grid.paths[0]
        with (path / "f").open("wb") as file:
            file.write(b"acknowledged" * 1000)
            file.flush()
            os.fsync(file.fileno())
        for process in (grid.mounts[0], grid.mrc, grid.osds[0]):
            process.kill()
        grid.osds[0].start()
        grid.mrc.start()
        wait_for(grid.mrc_socket.exists, "the MRC")
        grid.mounts[0].start()
        assert program("print(open(a[0], 'rb').read() == b'acknowledged' * 1000)", path / "f").stdout == "True\n"


def test_a_mount_that_ends_in_good_order_has_nothing_fenced():
    with FsGrid(osds=1, mounts=1) as grid:
        path = grid.paths[0]
        for number in range(400):  # more than go in one message
            (path / f"f{number}").write_bytes(b"x" * number)
        with (path / "f0").open("r+b") as file:
            file.write(b"mapped")
            file.flush()
            with mmap.mmap(file.fileno(), 6) as mapped:
                mapped[:] = b"stored"
        assert grid.mounts[0].stop() == 0
        assert "fencing" not in grid.mrc.text()
        grid.mounts[0].start()
        assert (path / "f0").read_bytes() == b"stored"
        assert [(path / f"f{number}").stat().st_size for number in (1, 399)] == [1, 399]


@pytest.mark.soak
def test_a_sparse_file_stays_sparse_when_its_writers_node_dies(background):
    code = "fd = os.open(a[0], os.O_WRONLY | os.O_CREAT)\nos.ftruncate(fd, 1 << 20)\nprint('begun', flush=True)\nsys.stdin.read()"
    with FsGrid(osds=1, mounts=2) as grid:
        writer = background(code, grid.paths[0] / "f")
        assert writer.stdout is not None
        assert writer.stdout.readline() == "begun\n"
        grid.mounts[0].kill()
        found = (grid.paths[1] / "f").stat()
        assert (found.st_size, found.st_blocks) == (1 << 20, 0)


def test_what_a_dead_node_wrote_into_a_sparse_file_is_no_hole(background):
    """`tar --sparse` and `cp` take a file that takes nothing for zeros."""
    code = """
fd = os.open(a[0], os.O_WRONLY | os.O_CREAT)
os.ftruncate(fd, 1 << 30)
for number in range(128):
    os.pwrite(fd, b'x' * (1 << 20), number << 20)
print('begun', flush=True)
sys.stdin.read()"""
    with FsGrid(osds=1, mounts=2) as grid:
        writer = background(code, grid.paths[0] / "f")
        assert writer.stdout is not None
        assert writer.stdout.readline() == "begun\n"
        grid.mounts[0].kill()
        with (grid.paths[1] / "f").open("rb") as file:
            there = file.read(128 << 20).count(b"x")
            assert 512 * os.stat(file.fileno()).st_blocks >= there > 0


def test_a_restart_of_the_servers_is_a_pause_and_no_error(background):
    code = """
fd = os.open(a[0], os.O_RDWR | os.O_CREAT)
os.write(fd, b'before ')
print('begun', flush=True)
sys.stdin.readline()
os.write(fd, b'between ')
os.fsync(fd)
os.close(os.open(a[0] + '2', os.O_CREAT))
print(open(a[0], 'rb').read())
"""
    with FsGrid(osds=1, mounts=1) as grid:
        writer = background(code, grid.paths[0] / "f")
        assert writer.stdout is not None
        assert writer.stdin is not None
        assert writer.stdout.readline() == "begun\n"
        grid.mrc.kill()
        grid.osds[0].kill()
        writer.stdin.write("\n")
        writer.stdin.flush()
        grid.osds[0].start()
        grid.mrc.start()
        assert writer.stdout.readline() == "b'before between '\n"
        assert writer.wait(30) == 0
        assert sorted(os.listdir(grid.paths[0])) == ["f", "f2"]


def test_a_frozen_client_is_fenced_and_told(background):
    with FsGrid(osds=1, mounts=2) as grid:
        here, there = grid.paths
        writer = background(
            "fd = os.open(a[0], os.O_RDWR | os.O_CREAT)\nos.write(fd, b'old')\nos.fsync(fd)\nos.pwrite(fd, b'lost', 0)\n"
            "print('written', flush=True)\nsys.stdin.readline()\n"
            "try: os.fsync(fd)\nexcept OSError as e: print(e.errno)\nelse: print('no error')\nprint(open(a[0], 'rb').read())",
            here / "f",
        )
        assert writer.stdout is not None
        assert writer.stdin is not None
        assert writer.stdout.readline() == "written\n"
        grid.mounts[0].pause()
        started = time.monotonic()
        patiently(lambda: (there / "f").write_bytes(b"theirs"))
        assert time.monotonic() - started < 40  # as long as a lease, and what a busy machine adds
        grid.mounts[0].resume()
        writer.stdin.write("\n")
        writer.stdin.flush()
        assert writer.stdout.readline() == f"{errno.EIO}\n"
        assert writer.stdout.readline() == "b'theirs'\n"
        assert writer.wait(30) == 0


def test_who_keeps_a_mount_busy_by_a_close_that_waits_for_a_server_is_named(background):
    """The kernel takes a file from those that a process has open before it asks us to close it."""
    with FsGrid(osds=1, mounts=1) as grid:
        path = grid.paths[0]
        code = "fd = os.open(a[0], os.O_RDWR | os.O_CREAT)\nos.write(fd, b'x' * 5000)\nprint(flush=True)\nsys.stdin.readline()\nos.close(fd)"
        closing = background(code, path / "f")
        assert closing.stdout.readline() == "\n"
        grid.osds[0].pause()
        closing.stdin.write("\n")
        closing.stdin.flush()
        wait_for(lambda: grid.mounts[0].ask("fs.status")["askers"] == [closing.pid], "it waits")
        assert not [pid for pid, _command in users_of(str(path)) if pid == closing.pid]
        refusal = _refusal(SimpleNamespace(place=str(path)), TryLater("busy"), grid.mounts[0].ask("fs.status")["askers"])
        assert f"in use by {closing.pid} (python" in refusal.message
        grid.osds[0].resume()
        assert closing.wait(30) == 0


def test_a_write_that_waited_while_its_lock_was_lost_is_not_done(background):
    with FsGrid(osds=1, mounts=2) as grid:
        here, there = grid.paths
        holder = background(
            "fd = os.open(a[0], os.O_RDWR | os.O_CREAT)\nfcntl.lockf(fd, fcntl.LOCK_EX)\nos.write(fd, b'before')\nos.fsync(fd)\n"
            "print('locked', flush=True)\nsys.stdin.readline()\n"
            "try:\n os.pwrite(fd, b'late', 0)\n os.fsync(fd)\nexcept OSError as e: print(e.errno)\nelse: print('no error')",
            here / "f",
        )
        assert holder.stdout is not None
        assert holder.stdin is not None
        assert holder.stdout.readline() == "locked\n"
        grid.mounts[0].pause()
        holder.stdin.write("\n")
        holder.stdin.flush()
        with (there / "f").open("rb+") as file:
            fcntl.lockf(file, fcntl.LOCK_EX)  # had as soon as the other's session is over
            assert file.read() == b"before"
            file.seek(0)
            file.write(b"theirs")
            file.flush()
            os.fsync(file.fileno())
        grid.mounts[0].resume()
        assert holder.stdout.readline() == f"{errno.EIO}\n"
        assert (there / "f").read_bytes() == b"theirs"


def test_a_server_that_is_away_costs_a_bounded_time_and_an_error_and_what_was_lost_is_not_shown(background):
    with FsGrid(osds=1, mounts=1) as grid:
        path = grid.paths[0]
        (path / "f").write_bytes(b"x" * 200_000)
        (path / "g").write_bytes(b"old")
        (path / "holes").touch()
        assert (path / "g").read_bytes() == b"old"  # so that the kernel has its page
        grid.mounts[0].ask("fs.sync")
        grid.osds[0].pause()
        started = time.monotonic()
        writer = background(
            "fd = os.open(a[0], os.O_WRONLY)\nos.write(fd, b'new')\ntry: os.fsync(fd)\nexcept OSError as e: print(e.errno)",
            path / "g",
        )
        reader = (
            "fd = os.open(a[0], os.O_RDONLY)\nos.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)\n"
            "try: os.pread(fd, 4096, 0)\nexcept OSError as e: print(e.errno)"
        )
        assert int(program(reader, path / "f").stdout) in {errno.ETIMEDOUT, errno.EIO}
        assert writer.communicate(timeout=60)[0] in {f"{errno.EIO}\n", f"{errno.ETIMEDOUT}\n"}
        assert time.monotonic() - started < 40  # 16 s at most, and what a busy machine adds
        assert "the OSD on n1" in grid.mounts[0].text()
        assert grid.mounts[0].ask("fs.sync") == {"failed": 1, "names": ["g"]}
        grid.osds[0].resume()
        wait_for(lambda: not grid.mounts[0].ask("fs.sync")["failed"], "the bytes have waited for the OSD")
        grid.osds[0].kill()
        (grid.folder / "disk-n1" / "locked").touch()  # from now on it takes no new bytes
        grid.osds[0].start()
        assert (path / "g").read_bytes() == b"new"
        fd = os.open(path / "holes", os.O_RDWR)
        os.ftruncate(fd, 1 << 20)
        os.fsync(fd)
        with pytest.raises(OSError, match="space"):
            os.pwrite(fd, b"lost", 0)
        stored = mmap.mmap(fd, 1 << 20)  # of these bytes nobody can be told as they come
        for _turn in range(40):
            for at in range(0, 1 << 20, 1 << 13):
                stored[at : at + 4] = b"lost"
            with pytest.raises(OSError, match="space"):
                os.fsync(fd)
            assert os.pread(fd, 1 << 20, 0) == bytes(1 << 20), "bytes whose loss was told"
        with pytest.raises(OSError, match="space"):
            os.close(fd)


@both_protocols
def test_a_file_that_was_renamed_by_a_change_that_nobody_answered_is_not_written_by_its_old_name(grid, two, background):
    here, there = two
    (here / "new").write_bytes(b"whole")
    assert os.listdir(here) == ["new"]  # so that the names are known here

    def renames():
        return sum(count for name, count in grid.mounts[0].ask("fs.status")["requests"].items() if name.startswith("RENAME"))

    before = renames()
    grid.mrc.pause()
    try:
        mover = background("os.rename(a[0], a[1])", here / "new", here / "file")
        wait_for(lambda: renames() > before, "the rename is asked for")
        grid.mounts[0].ask("fs.status")  # now it is on its way to the MRC
        mover.kill()
        mover.wait()
    finally:
        grid.mrc.resume()
    (here / "new").write_bytes(b"next")
    assert {name: (there / name).read_bytes() for name in os.listdir(there)} == {"file": b"whole", "new": b"next"}


def test_times_set_by_who_has_the_file_alone_are_seen_elsewhere_at_once(two):
    here, there = two
    (here / "f").write_text("x")
    os.utime(here / "f", ns=(10**18 + 1, 10**18 + 2))
    seen = (there / "f").stat()
    assert (seen.st_atime_ns, seen.st_mtime_ns) == (10**18 + 1, 10**18 + 2)
    assert seen.st_ctime_ns > time.time_ns() - 60 * 10**9


def test_who_looks_before_the_answer_to_a_change_has_come_does_not_see_what_was(grid, two, background):
    here, there = two
    (here / "f").touch(0o600)
    assert all((at / "f").stat().st_mode & 0o777 == 0o600 for at in (there, here)), "both nodes' kernels keep it"
    status = calls.params(messages.Status(messages.Who(0)))
    grid.mounts[1].pause()
    try:
        changer = background("os.chmod(a[0], 0o640)", here / "f")
        wait_for(lambda: ask(grid.mrc_socket, "mrc.status", status)["waiting"], "the change")
        grid.mounts[0].pause()
        grid.mounts[1].resume()
        wait_for(lambda: (there / "f").stat().st_mode & 0o777 == 0o640, "the other node sees it")
        looker = background("print('looks', flush=True); print(oct(os.stat(a[0]).st_mode & 0o777))", here / "f")
        assert looker.stdout.readline() == "looks\n"
    finally:
        for mounted in grid.mounts:
            mounted.resume()
    assert looker.stdout.read() == "0o640\n"
    assert changer.wait() == 0


def test_who_sets_mode_and_owner_to_what_they_are_waits_for_no_mrc_but_the_change_is_seen(grid, two):
    here, there = two
    (here / "f").touch(0o600)
    before = (here / "f").stat().st_ctime_ns
    grid.mrc.pause()
    try:
        os.chown(here / "f", 0, 0)
        (here / "f").chmod(0o600)
        os.setxattr(here / "f", acl.ACCESS, acl.encode(acl.minimal(0o600)))
        changed = (here / "f").stat().st_ctime_ns
    finally:
        grid.mrc.resume()
    assert before < changed == (there / "f").stat().st_ctime_ns


def test_a_chown_to_nobody_new_takes_set_id_bits_from_files_and_new_times_do_not(two):
    here, there = two
    (here / "f").touch()
    (here / "f").chmod(0o6755)
    os.utime(here / "f", (1, 1))
    assert (there / "f").stat().st_mode & 0o7777 == 0o6755
    (here / "f").write_text("")  # so that this node has the file alone again
    os.chown(here / "f", -1, -1)
    assert [(at / "f").stat().st_mode & 0o7777 for at in (here, there)] == [0o755, 0o755]


def test_thousands_of_scattered_pieces_are_written_and_seen_elsewhere(two):
    here, there = two
    count, stride = 3000, 4096
    fd = os.open(here / "f", os.O_WRONLY | os.O_CREAT)
    for number in range(count, 0, -1):
        os.pwrite(fd, number.to_bytes(4, "big"), number * stride)
    os.fsync(fd)
    os.close(fd)
    data = (there / "f").read_bytes()
    assert all(int.from_bytes(data[at : at + 4], "big") == at // stride for at in range(0, len(data), stride))
    assert data.count(0) > len(data) - 4 * count


def test_a_quota_is_filled_by_writers_on_two_nodes_to_the_last_request_and_never_beyond():
    quota = 8 << 20
    with FsGrid(mounts=2, policy=VolumePolicy(quota_bytes=quota)) as grid:
        one, two = grid.paths
        for number in range(40):  # closed files keep nothing that others need
            (grid.paths[number % 2] / f"small{number}").write_bytes(bytes(10_000))
        first = os.open(one / "first", os.O_CREAT | os.O_WRONLY)
        second = os.open(two / "second", os.O_CREAT | os.O_WRONLY)
        taken = [0, 0]
        while added := [_writes(first, 128 << 10), _writes(second, 128 << 10)]:
            if not any(added):
                break
            taken = [taken[0] + added[0], taken[1] + added[1]]
        assert quota - (128 << 10) < sum(taken) + 400_000 <= quota
        assert min(taken) > 1 << 20, "both found room"
        assert os.statvfs(one).f_bfree * 4096 <= quota - 400_000 - taken[0]
        os.fsync(first)
        os.fsync(second)
        assert os.statvfs(one).f_bfree * 4096 < 128 << 10
        os.close(first)
        (one / "first").unlink()
        os.ftruncate(second, taken[1] + taken[0])
        os.ftruncate(second, 1 << 20)
        os.posix_fallocate(second, 0, 3 << 20)
        os.fsync(second)
        assert (two / "second").stat().st_size == 3 << 20
        with pytest.raises(OSError, match="quota"):
            os.ftruncate(second, quota)
        os.close(second)
        assert (one / "second").stat().st_size == 3 << 20  # as rm does: the MRC keeps the file for a second then
        (one / "second").unlink()
        with (one / "third").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, 7 << 20)


def _writes(fd, count):
    try:
        return os.write(fd, bytes(count))
    except OSError as error:
        if error.errno != errno.EDQUOT:
            raise
        return 0


def test_holes_of_an_open_file_take_nothing_of_the_disk(two):
    free = os.statvfs(two[0]).f_bavail
    with open(two[0] / "sparse", "wb") as file:
        os.pwrite(file.fileno(), b"x", 1 << 40)
        assert os.statvfs(two[0]).f_bavail > free // 2


def test_a_file_that_was_removed_makes_room_for_a_new_one_at_once_where_files_are_limited():
    with FsGrid(mounts=1, policy=VolumePolicy(quota_files=4)) as grid:
        folder = grid.paths[0]
        for name in "012":  # the volume's root is one, too
            (folder / name).write_text("text")
        with pytest.raises(OSError, match="quota"):
            (folder / "3").write_text("text")
        for _round in range(4):
            (folder / "0").unlink()
            (folder / "0").write_text("text")


def test_a_removed_file_that_stays_open_does_not_hold_up_whom_a_limit_refuses():
    with FsGrid(mounts=1, policy=VolumePolicy(quota_files=4)) as grid:
        folder = grid.paths[0]
        for name in "012":
            (folder / name).write_text("text")
        with (folder / "0").open():
            (folder / "0").unlink()
            started = time.monotonic()
            for _round in range(20):
                with pytest.raises(OSError, match="quota"):
                    (folder / "3").touch()
            assert time.monotonic() - started < 10  # the first one waits for a second


def test_what_a_node_wrote_before_it_left_is_known_to_all_at_once_and_there_when_it_is_back():
    with FsGrid(osds=2, mounts=2, together=True, policy=VolumePolicy(placement="near")) as grid:
        here, there = grid.paths
        (there / "f").write_text("text")
        assert grid.mounts[1].ask("fs.part") == {"failed": 0, "names": []}
        record = grid.directory / "osd.n2.json"
        kept = record.read_bytes()
        grid.mounts[1].kill()
        grid.osds[1].kill()
        record.unlink()
        started = time.monotonic()
        assert (here / "f").stat().st_size == 4
        assert time.monotonic() - started < 8, "nobody has to wait until the lease of who left has ended"
        with pytest.raises(OSError, match=r"timed out|No route|Input/output"):
            (here / "f").read_text()
        record.write_bytes(kept)
        grid.osds[1].start()
        wait_for(lambda: program("print(open(a[0]).read())", here / "f").stdout == "text\n", "its text is read")


def test_a_copy_that_a_quota_ends_tells_how_much_was_copied_and_that_is_read():
    quota = 16 << 20
    with FsGrid(mounts=1, policy=VolumePolicy(quota_bytes=quota)) as grid:
        path = grid.paths[0]
        data = os.urandom(9 << 20)
        (path / "a").write_bytes(data)
        (path / "b").write_bytes(bytes(3 << 20))
        source, target = os.open(path / "a", os.O_RDONLY), os.open(path / "b", os.O_RDWR)
        assert os.pread(target, 3 << 20, 0) == bytes(3 << 20)
        copied = os.copy_file_range(source, target, len(data))
        assert 3 << 20 < copied < len(data)
        assert os.pread(target, len(data), 0) == data[:copied]
        with pytest.raises(OSError, match="quota"):
            os.copy_file_range(source, target, len(data), copied, copied)
        os.fsync(target)
        assert os.fstat(target).st_size == copied <= quota - len(data)
        os.close(source)
        os.close(target)


def test_a_command_is_given_the_mounts_and_its_exit_code_is_the_answer(grid, capfd):
    assert carry_out(grid, ["sh", "-c", "echo made > {1}/by-command && grep -q made {2}/by-command && exit 3"]) == 3
    assert "mrc-n1: " in capfd.readouterr().err
    assert carry_out(grid, ["rm", "{2}/by-command"]) == 0


def test_changes_of_names_are_done_once_while_the_mrc_is_killed_again_and_again(background):
    code = """
made, folder = [], a[0]
try:
    for number in range(10**6):
        path = f"{folder}/f{number}"
        fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY)
        os.write(fd, b"%d" % number)
        os.close(fd)
        os.chmod(path, 0o640)
        os.mkdir(f"{folder}/d{number}")
        os.rename(path, f"{folder}/d{number}/g")
        os.link(f"{folder}/d{number}/g", f"{folder}/l{number}")
        os.symlink("g", f"{folder}/d{number}/s")
        os.setxattr(f"{folder}/l{number}", "user.n", b"%d" % number, os.XATTR_CREATE)
        if number % 2:
            os.unlink(f"{folder}/l{number}")
            os.unlink(f"{folder}/d{number}/s")
            os.unlink(f"{folder}/d{number}/g")
            os.rmdir(f"{folder}/d{number}")
        print(number, flush=True)
except OSError as error:
    print("failed", number, error, flush=True)
"""
    with FsGrid(mounts=2) as grid:
        one, two = grid.paths
        (one / "w").mkdir()
        running = background(code, one / "w")
        lines = []
        for _life in range(3):
            lines += [running.stdout.readline() for _ in range(12)]
            grid.mrc.kill()
            grid.mrc.start()
        running.terminate()
        lines += running.stdout.readlines()
        assert not [line for line in lines if "failed" in line]
        last = int(lines[-1])
        listed = set(os.listdir(two / "w"))
        assert {f"{kind}{number}" for number in range(0, last + 1, 2) for kind in "dl"} <= listed
        assert len(listed) <= last + 2 + 3, "what was removed stays removed"
        for number in range(0, last, 10):
            assert (two / "w" / f"d{number}" / "g").read_bytes() == b"%d" % number
            assert (two / "w" / f"l{number}").stat().st_nlink == 2


def test_a_mount_forgets_files_that_only_the_kernel_remembers(grid):
    folder = grid.paths[0] / "many"
    folder.mkdir()
    for number in range(1000):
        (folder / f"f{number}").write_bytes(b"%d" % number)
    mounted = grid.add_mount("--inodes", "200")
    there = mounted.path / "many"
    with (there / "f0").open("rb") as kept:

        def knows_all():
            assert sum(entry.stat().st_size for entry in os.scandir(there)) == 2890
            return mounted.ask("fs.status")["inodes"] > 1000

        wait_for(knows_all, "a look at all files between two tidyings")
        wait_for(lambda: mounted.ask("fs.status")["inodes"] <= 200, "files are forgotten")
        assert kept.read() == b"0"
    assert [(there / f"f{number}").read_bytes() for number in (0, 1, 999)] == [b"0", b"1", b"999"]


def is_refused(grid, folder: Path, flags: int) -> bool:
    """Tell whether the kernel is too old to map a file that is opened with these flags, and check that it says so."""
    if flags == os.O_RDWR or maps_direct_files(grid.mounts[0]):
        return False
    (folder / "f").write_bytes(b"a")
    assert "No such device" in program("mmap.mmap(os.open(a[0], int(a[1])), 0, prot=mmap.PROT_READ)", folder / "f", flags).stderr
    return True


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_RDWR | os.O_APPEND, os.O_RDWR | os.O_DIRECT, os.O_RDONLY | os.O_DIRECT])
def test_a_mapping_shows_what_others_write_however_its_file_was_opened(grid, two, background, flags):
    here, there = two
    if is_refused(grid, here, flags):
        return
    (there / "f").write_bytes(b"a" * 8192)
    mapped = background(
        "m = mmap.mmap(os.open(a[0], int(a[1])), 0, prot=mmap.PROT_READ)\nfor _line in sys.stdin: print(m[:3].decode(), flush=True)",
        here / "f", flags,
    )  # fmt: skip

    def look():
        print(file=mapped.stdin, flush=True)
        return mapped.stdout.readline()

    assert look() == "aaa\n"
    with (there / "f").open("r+b") as file:
        file.write(b"BBB")
        file.flush()
        os.fsync(file.fileno())
    assert look() == "BBB\n"
    stored = program("m = mmap.mmap(os.open(a[0], os.O_RDWR), 0)\nm[100] = 90\nm.flush()", here / "f")
    assert stored.returncode == 0
    assert (there / "f").read_bytes()[:101] == b"BBB" + b"a" * 97 + b"Z"


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_RDWR | os.O_APPEND, os.O_RDWR | os.O_DIRECT])
def test_what_a_mapping_was_given_is_there_for_who_looks_next_however_its_file_was_opened(grid, two, background, flags):
    here, there = two
    if is_refused(grid, here, flags):
        return
    (here / "f").write_bytes(b"a" * 8192)
    storing = background(
        "m = mmap.mmap(os.open(a[0], int(a[1])), 0)\nm[3327:3332] = b'hello'\nprint(flush=True)\nsys.stdin.readline()", here / "f", flags
    )
    assert storing.stdout.readline() == "\n"
    found = program("sys.stdout.write(open(a[0]).read())", there / "f")
    assert found.stdout == "a" * 3327 + "hello" + "a" * (8192 - 3332)
    storing.communicate("\n", timeout=30)
    assert storing.returncode == 0


STORE = """
f = os.open(a[0], os.O_RDWR)
m = mmap.mmap(f, 0)
os.close(f)
m[:409600] = b"x" * 409600
print(flush=True)
sys.stdin.readline()
"""


@pytest.mark.parametrize("copy", ["cp f g", "tar -cSf t f; tar -xOf t > g", "copy_file_range"])
def test_what_a_mapping_was_given_is_copied_though_the_kernel_has_not_written_it_back(two, background, copy):
    """Programs look for holes first, and do not even look if a file takes no room. `tar` may say that it has changed meanwhile: see src/xtreemos/xtreemfs/client/DEVIATIONS.md."""
    here, _there = two
    (here / "f").touch()
    os.truncate(here / "f", 1 << 20)
    storing = background(STORE, here / "f")
    assert storing.stdout.readline() == "\n"
    if copy == "copy_file_range":
        with (here / "f").open("rb") as source, (here / "g").open("wb") as target:
            assert os.copy_file_range(source.fileno(), target.fileno(), 1 << 20) == 1 << 20
    else:
        subprocess.run(copy, shell=True, cwd=here, check=True)
    assert (here / "g").read_bytes() == b"x" * 409600 + bytes((1 << 20) - 409600)
    with (here / "f").open("rb") as file:
        assert [os.lseek(file.fileno(), 0, how) for how in (os.SEEK_DATA, os.SEEK_HOLE)] == [0, 409600]


@pytest.fixture
def stored(two, background):
    """A file of which programs on both nodes store the first two bytes by mappings, all the time."""
    code = "m = mmap.mmap(os.open(a[0], os.O_RDWR), 0)\nwhile True:\n    m[int(a[1])] = (m[int(a[1])] + 1) % 256\n    time.sleep(0.001)"
    (two[0] / "f").write_bytes(bytes(1 << 18))
    for number, folder in enumerate(two):
        background(code, folder / "f", number)
    with (two[0] / "f").open("rb+", buffering=0) as file:
        yield file.fileno()


def test_a_hole_in_a_page_stays_while_programs_store_beside_it(stored):
    """The kernel writes back whole pages, also while a hole is being made."""
    libc, found = ctypes.CDLL(None, use_errno=True), []
    for how in (3, 16) * 40:  # punch, and keep the size; zero
        os.pwrite(stored, b"old" * 100, 1000)
        assert libc.fallocate(stored, how, ctypes.c_int64(1000), ctypes.c_int64(300)) == 0
        time.sleep(0.005)
        found.append(os.pread(stored, 300, 1000))
    assert found == [bytes(300)] * 80


def test_what_is_copied_into_a_page_stays_while_programs_store_beside_it(two, stored):
    found = []
    with (two[0] / "source").open("wb+", buffering=0) as source:
        for turn in range(150):
            os.pwrite(source.fileno(), bytes([turn]) * (1 << 17), 0)
            assert os.copy_file_range(source.fileno(), stored, 1 << 17, 0, 1000) == 1 << 17
            time.sleep(0.005)
            found.append(os.pread(stored, 1, 1000)[0])
    assert found == list(range(150))


class Slow:
    """Two pages of memory of which the second is not there before `go`: the kernel waits for it within a write, as for a slow disk."""

    def __init__(self, first: bytes) -> None:
        self.memory = mmap.mmap(-1, 2 * mmap.PAGESIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self.memory[: mmap.PAGESIZE] = first * mmap.PAGESIZE
        self.second = ctypes.addressof(ctypes.c_char.from_buffer(self.memory)) + mmap.PAGESIZE
        self.fd = ctypes.CDLL(None).syscall(323, os.O_CLOEXEC)  # userfaultfd
        if self.fd < 0:
            pytest.skip("needs userfaultfd on x86-64")
        fcntl.ioctl(self.fd, 0xC018AA3F, struct.pack("QQQ", 0xAA, 0, 0))  # UFFDIO_API
        fcntl.ioctl(self.fd, 0xC020AA00, struct.pack("QQQQ", self.second, mmap.PAGESIZE, 1, 0))  # UFFDIO_REGISTER

    def go(self) -> None:
        fcntl.ioctl(self.fd, 0xC020AA04, struct.pack("QQQq", self.second, mmap.PAGESIZE, 0, 0))  # UFFDIO_ZEROPAGE
        os.close(self.fd)


def test_what_is_written_stays_though_its_page_was_dropped_and_read_again_before_the_kernel_had_all_of_it(two):
    """The kernel has put it into that page, and goes on to the next. What it writes back later has the bytes from before."""
    here, there = two
    (here / "f").write_bytes(b"a" * 8192)
    with (here / "f").open("rb+", buffering=0) as file, (there / "f").open("rb+", buffering=0) as other, ThreadPoolExecutor(1) as pool:
        mapped, slow = mmap.mmap(file.fileno(), 8192), Slow(b"n")
        assert mapped[1000] == ord("a")
        writing = pool.submit(os.pwrite, file.fileno(), memoryview(slow.memory)[1000:8000], 1000)
        try:
            wait_for(lambda: mapped[1000] != ord("a"), "the first page has it")
            os.pwrite(other.fileno(), b"there", 10)
            mapped[0] = ord("b")
        finally:
            slow.go()
        assert writing.result(timeout=30) == 7000
        new = b"n" * 100
        assert (mapped[1000:1100], os.pread(file.fileno(), 100, 1000), os.pread(other.fileno(), 100, 1000)) == (new, new, new)
        assert os.pread(other.fileno(), 15, 0) == b"b" + b"a" * 9 + b"there"


def test_what_is_stored_behind_a_copied_range_stays(two, background):
    """The kernel throws away all pages in which it believes that we have written."""
    (two[0] / "f").write_bytes(bytes(1 << 18))
    (two[0] / "source").write_bytes(bytes(100_000))
    copying = background(
        "source, target = os.open(a[1], os.O_RDONLY), os.open(a[0], os.O_RDWR)\n"
        "while os.copy_file_range(source, target, 100_000, 0, 0): pass",
        two[0] / "f", two[0] / "source",
    )  # fmt: skip
    lost = program(
        "m = mmap.mmap(os.open(a[0], os.O_RDWR), 0)\n"
        "for n in range(300): m[100_100] = n % 256; time.sleep(0.002); assert m[100_100] == n % 256, n",
        two[0] / "f",
    ).stderr  # fmt: skip
    assert (lost, copying.poll()) == ("", None)


def test_a_striped_file_with_one_part_written_takes_room_on_every_node(two):
    """`tar --sparse` takes a file that takes none for zeros."""
    with (two[0] / "f").open("wb") as file:
        file.seek(3 << 20)
        file.write(b"x")
    assert [(folder / "f").stat().st_blocks for folder in two] == [8, 8]


def test_what_is_not_written_yet_counts_as_taken(two):
    """Else a file that is full looks sparse to `du` and `cp`."""
    with (two[0] / "f").open("wb", buffering=0) as file:
        for length in (1, 4096, 1 << 20):
            file.write(bytes(length))
            assert os.fstat(file.fileno()).st_blocks == -(-file.tell() // 4096) * 8
            os.fsync(file.fileno())


def test_a_file_is_truncated_while_programs_store_into_it_and_others_use_it(two, background):
    """Until a truncation is over the kernel writes back no page, and what others ask for waits for its pages."""
    here, there = two
    (here / "f").write_bytes(bytes(16384))
    until = time.monotonic() + 2
    storing = background(
        "m = mmap.mmap(os.open(a[0], os.O_RDWR), 8192)\n"
        "while time.monotonic() < float(a[1]): m[0] = m[4096] = 1; time.sleep(0.001)\n"
        "m[0] = 2",
        here / "f", until,
    )  # fmt: skip
    cutting = background(
        "fd, n = os.open(a[0], os.O_RDWR), 0\n"
        "while time.monotonic() < float(a[1]): n += 1; os.ftruncate(fd, 8192 + n % 8192); time.sleep(0.001)",
        here / "f", until,
    )  # fmt: skip
    fd = os.open(there / "f", os.O_RDWR)
    while time.monotonic() < until:
        os.pread(fd, 64, 0)
        os.pwrite(fd, b"x", 5000)
    assert (storing.wait(timeout=30), cutting.wait(timeout=30), os.pread(fd, 1, 0)) == (0, 0, b"\2")
    os.close(fd)


def test_who_reads_elsewhere_gets_the_file_though_programs_use_its_mappings_without_a_pause(two, background):
    (two[0] / "f").write_bytes(bytes(1 << 22))
    for step in (37, 2, 1, 5, 3, 11):
        background("m, n = mmap.mmap(os.open(a[0], os.O_RDWR), 0), 0\nwhile True: n += int(a[1]); m[n % 1024 << 12] = n & 255", two[0] / "f", step)
    wait_for(lambda: any((two[0] / "f").read_bytes()), "they store into it")
    with (two[1] / "f").open("rb", buffering=0) as file:
        assert [len(os.pread(file.fileno(), 1, page * 200_000)) for page in range(20)] == [1] * 20, "it was ETIMEDOUT"
