"""Claims about real mounts of a volume in which names are made ahead: others see them at once, what is synced stays, what is lost is told."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import os
import subprocess
import sys
from pathlib import Path

import pytest

from instruments.fsgrid import FsGrid, wait_for
from kits.fsgrid import on_mounts, patiently
from xtreemos.xtreemfs.fuse import acl
from xtreemos.xtreemfs.model import VolumePolicy
from xtreemos.xtreemfs.mrc.fsck import rules
from xtreemos.xtreemfs.mrc.methods.names import ATTR_ROWS_MAX
from xtreemos.xtreemfs.mrc.store.database import Snapshot

pytestmark = [*on_mounts(timeout_s=120), pytest.mark.integrity]


@pytest.fixture(scope="module")
def grid():
    with FsGrid(osds=2, mounts=2, policy=VolumePolicy(ahead=True, width=2, object_bytes=1 << 18)) as made:
        yield made
        check_store(made)


def check_store(grid):
    """Whatever was made ahead, killed and taken over: the metadata server's store is sound as of its last commit."""
    snapshot = Snapshot(grid.folder / "mrc-n1")
    try:
        assert [problem.text for problem in rules.check(snapshot)] == []
    finally:
        snapshot.close()


@pytest.fixture
def two(grid, request):
    """The same fresh folder through both mounts; the first has it for itself."""
    name = request.node.name
    here = grid.paths[0] / name
    here.mkdir()
    for number in range(3):  # from the second name on it is worth asking for the directory
        (here / f".{number}").touch()
    wait_for(lambda: os.getxattr(here, "user.xtreemfs.lease") == b"write", "the directory's lease")
    for number in range(3):
        (here / f".{number}").unlink()
    yield here, grid.paths[1] / name
    for mounted in grid.mounts:
        assert mounted.ask("fs.status")["bugs"] == 0, mounted.text()[-2000:]
        assert "Traceback" not in mounted.text()


def look(path):
    """What stat says that must be the same everywhere."""
    found = path.lstat()
    owner = found.st_uid, found.st_gid
    return found.st_ino, found.st_mode, found.st_nlink, *owner, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def has_lease(folder):
    """Ask for a folder's lease as programs do, by changing names; tell whether it is there."""
    (folder / "new").touch()
    (folder / "new").unlink()
    return os.getxattr(folder, "user.xtreemfs.lease") == b"write"


def make_all_kinds(folder):
    old = os.umask(0o027)
    try:
        (folder / "dir").mkdir(mode=0o775)
        os.close(os.open(folder / "dir" / "file", os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o666))
        os.symlink("somewhere", folder / "dir" / "link")
        os.mkfifo(folder / "dir" / "fifo")
        (folder / "dir" / "full").write_bytes(b"x" * 5000)
    finally:
        os.umask(old)


def test_a_listing_shows_what_was_changed_just_before(two):
    here, _there = two
    for number in range(100):
        (here / f"{number}").mkdir(mode=0o700)
        (here / f"{number}").chmod(0o755)
        with os.scandir(here) as found:  # the kernel takes attributes with the names
            assert {one.stat().st_mode & 0o777 for one in found} == {0o755}, number


def test_what_is_mounted_in_a_folder_stays_when_others_make_names_there(two):
    there, here = two  # that one has the directory for itself
    mounted = there / "mounted"
    mounted.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", mounted], check=True)
    try:
        (mounted / "file").touch()
        for number in range(3):  # from the second name on it is worth asking for the directory
            (here / f"{number}").touch()
            assert (mounted / "file").exists()
    finally:
        subprocess.run(["umount", mounted], check=True)


@pytest.mark.parametrize("lock", [fcntl.flock, fcntl.lockf])
def test_who_waits_for_a_lock_of_a_new_file_gets_it(two, lock):
    here, _there = two
    for number in range(20):
        with (here / f"{number}").open("w") as file:
            lock(file, fcntl.LOCK_EX)


@pytest.mark.story
@pytest.mark.parametrize("sgid", [False, True], ids=["plain", "set-group-id"])
def test_others_see_at_once_what_was_made_and_see_the_same(two, sgid):
    here, there = two
    if sgid:
        os.chown(here, 0, 4242)
        here.chmod(0o2775)
    make_all_kinds(here)
    names = [".", "dir", "dir/file", "dir/link", "dir/fifo", "dir/full"]
    seen = [look(here / name) for name in names]
    assert [look(there / name) for name in names] == seen
    assert [look(here / name) for name in names] == seen
    assert (there / "dir" / "full").read_bytes() == b"x" * 5000
    assert sorted(os.listdir(there / "dir")) == ["fifo", "file", "full", "link"]
    assert look(here / "dir")[4] == (4242 if sgid else 0)


def wait_sent(grid):
    """Wait until a message is on its way to the MRC, which is paused: what is made from now on waits for the answer."""
    wait_for(lambda: grid.mounts[0].ask("fs.status")["mrcs"]["n1"]["names_ahead"]["sent"], "the first message")


def set_basic_acl(fd, mode):
    """What `cp -p` does instead of chmod."""
    os.setxattr(fd, acl.ACCESS, acl.encode(acl.minimal(mode)))


@pytest.mark.parametrize("chmod", [os.fchmod, set_basic_acl], ids=["tar", "cp"])
def test_files_as_tar_and_cp_make_them_wait_for_no_mrc(grid, two, chmod):
    here, there = two
    grid.mrc.pause()
    try:
        (here / "sent").touch()
        wait_sent(grid)
        for number in range(20):
            fd = os.open(here / str(number), os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
            os.write(fd, b"hello")
            os.fchown(fd, 0, 0)
            os.utime(fd, ns=(1, 2))
            chmod(fd, 0o751)
            os.close(fd)
        (here / "dir").mkdir(0o700)
        fd = os.open(here / "dir", os.O_RDONLY)
        chmod(fd, 0o751)
        os.removexattr(fd, acl.DEFAULT)
        os.close(fd)
    finally:
        grid.mrc.resume()
    for number in range(20):
        seen = look(there / str(number))
        assert (seen[1] & 0o777, seen[5], seen[6]) == (0o751, 5, 2)
        assert look(here / str(number)) == seen
    assert look(there / "dir")[1] & 0o777 == look(here / "dir")[1] & 0o777 == 0o751


def test_what_is_changed_renamed_linked_and_removed_waits_for_no_mrc_and_others_see_it(grid, two):
    here, there = two
    (here / "d").mkdir()
    (here / "empty").mkdir()
    for name in "abc":
        (here / name).write_text(name)
    assert look(there / "a") == look(here / "a"), "the MRC knows all of these, and the folder is shared"
    wait_for(lambda: has_lease(here), "the directory's lease")
    assert not (here / "second").exists(), "asked behind the list of all names, which comes with the lease"
    os.setxattr(here / "c", "user.xtreemfs.flush", b"1")  # only the MRC replaces a file that has unwritten bytes
    grid.mrc.pause()
    try:
        (here / "b").chmod(0o640)
        os.chown(here / "b", 1234, 4321)
        (here / "d").chmod(0o711)
        os.utime(here / "d", ns=(3, 4))
        os.link(here / "b", here / "second")
        (here / "b").rename(here / "c")
        (here / "empty").rmdir()
        (here / "tmp").write_text("short-lived")
        (here / "tmp").unlink()
        with (here / "open").open("w+") as still:
            (here / "open").unlink()
            still.write("x")
            assert os.fstat(still.fileno()).st_nlink == 0
        seen = [look(here / name) for name in (".", "c", "second", "d")]
    finally:
        grid.mrc.resume()
    assert [look(there / name) for name in (".", "c", "second", "d")] == seen
    assert (seen[1][1] & 0o777, seen[1][2], seen[1][3:5], seen[3][1] & 0o777, seen[3][6]) == (0o640, 2, (1234, 4321), 0o711, 4)
    assert sorted(os.listdir(there)) == ["a", "c", "d", "second"]
    assert (there / "second").read_text() == "b"


def test_who_removes_files_that_another_node_made_soon_waits_for_no_mrc(grid, two):
    here, there = two
    for number in range(400):
        (here / str(number)).touch()
    names = [str(number) for number in range(399)]
    while os.getxattr(there / "399", "user.xtreemfs.lease") != b"write":
        (there / names.pop(0)).unlink()
    grid.mrc.pause()
    try:
        (there / "399").unlink()
    finally:
        grid.mrc.resume()
    assert sorted(os.listdir(here), key=int) == names


def test_closed_files_wait_for_no_osd_and_others_see_them_whole(grid, two):
    here, there = two
    for osd in grid.osds:
        osd.pause()
    try:
        for number in range(100):
            (here / str(number)).write_bytes(b"%d" % number * 1000)
        assert (here / "7").read_bytes() == b"7" * 1000
    finally:
        for osd in grid.osds:
            osd.resume()
    assert [(there / str(number)).read_bytes() for number in range(100)] == [b"%d" % number * 1000 for number in range(100)]


def test_a_small_file_that_was_read_is_copied_without_its_osd(grid, two):
    here, there = two
    (there / "source").write_bytes(b"x" * 50_000)
    assert len((here / "source").read_bytes()) == 50_000
    for osd in grid.osds:
        osd.pause()
    try:
        with (here / "source").open("rb") as source, (here / "target").open("wb") as target:
            assert os.copy_file_range(source.fileno(), target.fileno(), 1 << 30) == 50_000
    finally:
        for osd in grid.osds:
            osd.resume()
    assert (there / "target").read_bytes() == b"x" * 50_000


def test_a_default_acl_that_is_set_here_holds_for_what_is_made_here(two):
    here, there = two
    (here / "d").mkdir()
    (here / "d" / "before").touch(0o644)
    os.setxattr(here / "d", acl.DEFAULT, acl.encode(acl.minimal(0o750)))
    for number in range(4):
        (here / "d" / str(number)).touch(0o666)
        assert look(here / "d" / str(number))[1] & 0o777 == 0o640
    assert look(there / "d" / "3") == look(here / "d" / "3")


def test_a_race_for_names_has_one_winner_and_a_full_folder_is_not_removed(two):
    here, there = two
    (here / "f").touch()
    with pytest.raises(FileExistsError):
        os.open(there / "f", os.O_CREAT | os.O_EXCL | os.O_WRONLY)
    (here / "d").mkdir()
    (here / "d" / "f").touch()
    with pytest.raises(OSError, match="not empty"):
        (there / "d").rmdir()


def test_what_is_new_is_changed_renamed_linked_and_removed_like_anything(two):
    here, there = two
    (here / "1").write_text("text")
    (here / "1").chmod(0o600)
    os.setxattr(here / "1", "user.k", b"v")
    os.utime(here / "1", ns=(5, 6))
    (here / "1").rename(here / "2")
    os.link(here / "2", here / "3")
    (here / "2").unlink()
    assert os.listdir(here) == os.listdir(there) == ["3"]
    assert (there / "3").read_text() == "text"
    assert (look(there / "3")[1] & 0o777, look(there / "3")[6], os.getxattr(there / "3", "user.k")) == (0o600, 6, b"v")


@pytest.mark.parametrize("remover", [0, 1])
def test_an_open_fifo_outlives_its_name(two, remover):
    here, there = two
    os.mkfifo(here / "f")
    with open(here / "f", "r+b", buffering=0) as fifo:
        (two[remover] / "f").unlink()
        assert os.listdir(there) == os.listdir(here) == []
        os.fchmod(fifo.fileno(), 0o600)
        fifo.write(b"x")
        status = os.fstat(fifo.fileno())
        assert (fifo.read(1), status.st_nlink, status.st_mode) == (b"x", 0, 0o10600)


def test_an_mrc_that_is_killed_again_and_again_loses_no_change_and_makes_none_twice(grid, two):
    here, there = two
    for number in range(120):
        (here / "new").touch()
        (here / "new").chmod(0o604)
        (here / "new").rename(here / str(number))
        (here / "gone").touch()
        (here / "gone").unlink()
        if number % 40 == 30:
            grid.mrc.kill()
            grid.mrc.start()
    assert sorted(map(int, os.listdir(there))) == list(range(120))
    assert {(there / str(number)).stat().st_mode & 0o777 for number in range(120)} == {0o604}


def test_what_was_synced_survives_kill_9_of_everything(grid, two):
    here, there = two
    for number in range(20):
        (here / f"a{number}").touch()
    folder = os.open(here, os.O_RDONLY)
    os.fsync(folder)
    os.close(folder)
    for number in range(20):
        (here / f"b{number}").touch()
    fd = os.open(here / "last", os.O_CREAT | os.O_WRONLY)
    os.fsync(fd)  # and with it goes what was made before
    os.close(fd)
    grid.mounts[0].kill()
    try:
        grid.mrc.kill()
        grid.mrc.start()
        assert len(patiently(lambda: os.listdir(there))) == 41
    finally:
        grid.mounts[0].start()


def test_a_file_that_takes_the_place_of_another_is_whole_though_its_mount_dies(grid, two):
    here, there = two
    (here / "file").write_text("old")
    fd = os.open(here / "new", os.O_CREAT | os.O_WRONLY)
    os.write(fd, b"all of it")
    (here / "new").rename(here / "file")
    grid.mounts[0].kill()
    with contextlib.suppress(OSError):
        os.close(fd)
    assert patiently((there / "file").read_text) in {"old", "all of it"}
    grid.mounts[0].start()


PROGRAM = """
import errno, os, sys
os.chdir(sys.argv[1])
def error_of(call, *args):
    try: call(*args)
    except OSError as error: return errno.errorcode[error.errno]
    return "none"
folder = os.open(".", os.O_RDONLY)
print("ready", flush=True); sys.stdin.readline()
first = os.open("first", os.O_CREAT | os.O_WRONLY)
print("sent", flush=True); sys.stdin.readline()
second = os.open("second", os.O_CREAT | os.O_WRONLY)
os.mkdir("third"); inside = os.open("third/inside", os.O_CREAT | os.O_WRONLY)
print("made", flush=True); sys.stdin.readline()
print(error_of(os.fsync, second), error_of(os.fsync, inside), error_of(os.fsync, folder), error_of(os.fsync, folder), error_of(os.close, second), flush=True)
print(*sorted(os.listdir(".")), flush=True)
"""


class Program:
    """Makes names when told to, and says what it hears of them."""

    def __init__(self, folder: Path) -> None:
        words = [sys.executable, "-c", PROGRAM, str(folder)]
        self.popen = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd="/")
        assert self.line() == "ready"

    def line(self) -> str:
        assert self.popen.stdout is not None
        return self.popen.stdout.readline().strip()

    def goes_on(self) -> str:
        assert self.popen.stdin is not None
        self.popen.stdin.write("\n")
        self.popen.stdin.flush()
        return self.line()


def leave_untold(grid, folder):
    """Have a program make names of which the MRC gets the first alone: it is paused, and one message is under way at a time."""
    program = Program(folder)
    grid.mounts[0].ask("fs.sync")  # the folder itself must not be among the lost names
    grid.mrc.pause()
    assert program.goes_on() == "sent"
    wait_sent(grid)
    assert program.goes_on() == "made", "names are made while the MRC says nothing"
    return program


@contextlib.contextmanager
def ended(program):
    try:
        yield
    finally:
        program.popen.kill()
        with program.popen:
            pass


def test_a_new_file_has_no_extended_attributes_and_nobody_is_asked(grid, two):
    (two[0] / "before").touch()
    (two[0] / "new").touch()
    grid.mrc.pause()
    try:
        assert os.listxattr(two[0] / "new") == []
        with pytest.raises(OSError, match="No data"):  # as `ls -l` asks
            os.getxattr(two[0] / "new", "security.selinux")
    finally:
        grid.mrc.resume()


def test_what_was_written_before_a_file_went_is_seen_by_who_has_it_open_elsewhere(two):
    here, there = two
    (here / "f").write_bytes(b"old")
    with (there / "f").open("rb", buffering=0) as file:
        (here / "f").write_bytes(b"newer bytes")
        (here / "f").unlink()
        assert os.pread(file.fileno(), 99, 0) == b"newer bytes"


def test_who_renames_every_name_that_he_reads_comes_to_an_end(two):
    here, _there = two
    count = ATTR_ROWS_MAX + 50
    for number in range(count):
        (here / f"f{number}").touch()
    seen = 0
    with os.scandir(here) as entries:
        for entry in itertools.islice(entries, 2 * count):
            os.rename(entry, here / "for-now")  # each of both gives it a new place behind all others
            os.rename(here / "for-now", entry)
            seen += 1
    assert seen == count


def test_a_frozen_client_hears_of_the_names_that_were_lost(grid, two):
    here, there = two
    program = leave_untold(grid, here)
    with ended(program):
        grid.mounts[0].pause()
        grid.mrc.resume()
        try:
            seen = patiently(lambda: os.listdir(there))
            (there / "second").mkdir()  # a look alone loses nothing
        finally:
            grid.mounts[0].resume()  # or the program could not even be killed
        assert seen == ["first"]
        assert program.goes_on() == "EIO EIO EIO none EIO"
        assert program.line() == "first second"


def error_of(path, flags):
    """What fsync says to who opens a file."""
    fd = os.open(path, flags)
    try:
        os.fsync(fd)
    except OSError as error:
        return errno.errorcode[error.errno]
    finally:
        with contextlib.suppress(OSError):
            os.close(fd)
    return "none"


def test_bytes_of_closed_files_that_were_lost_with_the_mount_process_are_told_to_who_opens_them_next():
    with FsGrid(osds=1, mounts=1, policy=VolumePolicy(ahead=True)) as grid:
        grid.mounts[0].begin_keeping()
        here = grid.paths[0]
        for name in ("synced", "lost", "cut"):
            (here / name).write_bytes(b"before")
            assert error_of(here / name, os.O_RDONLY) == "none"
        grid.osds[0].pause()
        for name in ("lost", "cut"):
            with (here / name).open("r+b") as file:
                file.write(b"later!")
        grid.mounts[0].kill_and_restart(meanwhile=grid.osds[0].resume)
        assert [error_of(here / "lost", os.O_RDONLY) for _time in range(2)] == ["EIO", "none"]
        assert error_of(here / "cut", os.O_WRONLY | os.O_TRUNC) == "none", "nothing of it is missed"
        assert error_of(here / "synced", os.O_WRONLY) == "none"
        assert (here / "synced").read_bytes() == b"before"


@pytest.fixture(scope="module")
def kept():
    """Two mounts, of which the first goes on if its process is killed."""
    with FsGrid(osds=1, mounts=2, policy=VolumePolicy(ahead=True)) as grid:
        grid.mounts[0].begin_keeping()
        yield grid
        assert grid.mounts[0].ask("fs.status")["bugs"] == 0, grid.mounts[0].text()[-3000:]
        check_store(grid)


def test_a_mount_process_that_is_killed_and_taken_over_tells_of_the_names_that_were_lost(kept):
    here = kept.paths[0] / "d"
    here.mkdir()
    wait_for(lambda: has_lease(here), "the directory's lease")
    program = leave_untold(kept, here)
    with ended(program):
        kept.mounts[0].kill_and_restart(meanwhile=kept.mrc.resume)
        assert program.goes_on() == "EIO EIO EIO none EIO"
        assert program.line() in {"", "first"}, "what was on its way to the MRC may have come there"
        with pytest.raises(OSError, match=r".") as caught:
            (here / "second").stat()
        assert caught.value.errno == errno.ENOENT


def test_a_lost_mode_is_told_though_the_file_was_opened_and_closed_since(kept):
    here = kept.paths[0] / "modes"
    here.mkdir()
    wait_for(lambda: has_lease(here), "the directory's lease")
    (here / "f").write_text("text")
    assert error_of(here / "f", os.O_RDONLY) == "none"
    kept.mrc.pause()
    (here / "sent").touch()
    wait_sent(kept)
    (here / "f").chmod(0o600)
    (here / "f").open().close()
    wait_for(lambda: kept.mounts[0].ask("fs.status")["open_files"] == 0, "the word of the kernel that it is closed")
    kept.mounts[0].kill_and_restart(meanwhile=kept.mrc.resume)
    assert error_of(here / "f", os.O_RDONLY) == "EIO"


def test_what_was_removed_and_not_told_is_there_again_and_the_next_process_goes_on_from_there(kept):
    here, there = (path / "e" for path in kept.paths)
    here.mkdir()
    wait_for(lambda: has_lease(here), "the directory's lease")
    (here / "old").write_text("text")
    assert error_of(here / "old", os.O_RDONLY) == "none"
    folder = os.open(here, os.O_RDONLY)
    kept.mrc.pause()
    (here / "sent").touch()
    wait_sent(kept)  # the next one waits for the answer
    (here / "old").unlink()
    kept.mounts[0].kill_and_restart(meanwhile=kept.mrc.resume)
    with pytest.raises(OSError, match="Input/output"):
        os.fsync(folder)
    assert (here / "old").read_text() == "text"
    wait_for(lambda: has_lease(here), "the directory's lease")
    for number in range(5):
        (here / "new").write_text(str(number))
        (here / "new").rename(here / "old")
    (here / "old").chmod(0o604)
    os.fsync(folder)
    os.close(folder)
    assert sorted(set(os.listdir(there)) - {"sent"}) == ["old"]
    assert ((there / "old").read_text(), look(there / "old")) == ("4", look(here / "old"))
