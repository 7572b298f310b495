"""Claims about times of files where the nodes' clocks differ: all of them are made by the metadata server's."""

from __future__ import annotations

import mmap
import os
import struct
import subprocess
import time
from pathlib import Path

import pytest

from instruments.fsgrid import FsGrid, wait_for
from kits.fsgrid import on_mounts
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = on_mounts(timeout_s=120)

LATE_S = -50
OFF_S = 10.0  # less than any clock here is wrong by, and more than a busy machine takes for a call
SHIFT = """
import mmap, os, struct, sys, time
words = sys.orig_argv
path = os.path.join(os.path.dirname(__file__), "-".join([words[2].split(".")[-1], words[words.index("--node") + 1]])) if "--node" in words else ""
if os.path.exists(path):
    with open(path, "rb") as file:
        shift = mmap.mmap(file.fileno(), 8, prot=mmap.PROT_READ)
    def shifted(real, unit):
        return lambda: real() + struct.unpack("q", shift)[0] * unit
    time.time, time.time_ns = shifted(time.time, 1), shifted(time.time_ns, 10**9)
"""


class Clocks:
    """The clocks of a grid's processes, by "client-c2" and the like."""

    def __init__(self, folder: Path, **shifts_s: int) -> None:
        self._folder = folder
        (folder / "sitecustomize.py").write_text(SHIFT)
        for name, shift_s in shifts_s.items():
            self.set(name.replace("_", "-"), shift_s)

    def set(self, name: str, shift_s: int) -> None:
        """Set one; it must have been given when the grid began."""
        path = self._folder / name
        path.touch()
        with path.open("rb+") as file:
            file.write(struct.pack("q", shift_s))


@pytest.fixture(scope="module", params=[False, True], ids=["plain", "ahead"])
def grid(request, tmp_path_factory):
    """The second node's clock is late."""
    folder = tmp_path_factory.mktemp("clocks")
    clocks = Clocks(folder, client_c2=LATE_S, mrc_n1=0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
        with FsGrid(mounts=2, policy=VolumePolicy(ahead=request.param)) as made:
            made.clocks = clocks
            yield made


@pytest.fixture
def two(grid, request):
    """The same fresh folder through both mounts."""
    name = request.node.originalname + str(len(os.listdir(grid.paths[0])))
    (grid.paths[0] / name).mkdir()
    yield tuple(path / name for path in grid.paths)
    for mounted in grid.mounts:
        assert mounted.ask("fs.status")["bugs"] == 0, mounted.text()[-2000:]


def append(path):
    with path.open("ab") as file:
        file.write(b"text")


def store(path):
    with path.open("rb+") as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[:3] = b"new"
        mapping.flush()


CHANGES = {
    "create": lambda f: f.with_name("new").touch(),
    "mkdir": lambda f: f.with_name("new").mkdir(),
    "symlink": lambda f: f.with_name("new").symlink_to("f"),
    "write": lambda f: f.write_bytes(b"text"),
    "append": append,
    "map": store,
    "truncate": lambda f: os.truncate(f, 2),
    "touch": os.utime,
    "chmod": lambda f: f.chmod(0o600),
    "xattr": lambda f: os.setxattr(f, "user.x", b"1"),
    "link": lambda f: f.with_name("new").hardlink_to(f),
    "rename": lambda f: f.rename(f.with_name("new")),
    "remove": lambda f: f.unlink(),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_change_has_the_same_time_whatever_its_node_s_clock_says(two, change):
    here, there = two
    (here / "f").write_bytes(b"some text")
    was = (here / "f").stat().st_ctime_ns
    change(there / "f")
    for name in {"f", "new"} & set(os.listdir(here)):
        seen, shown = (here / name).stat(), (there / name).stat()
        assert (seen.st_mtime_ns, seen.st_ctime_ns) == (shown.st_mtime_ns, shown.st_ctime_ns)
        assert all(abs(at - time.time()) < OFF_S for at in (seen.st_mtime, seen.st_ctime))
        assert seen.st_ctime_ns > was or change in {CHANGES[name] for name in ("create", "mkdir", "symlink")}
    for folder in two:
        assert abs(folder.stat().st_mtime - time.time()) < OFF_S


def test_make_builds_anew_what_was_changed_on_another_node(two):
    (two[0] / "Makefile").write_text("o: i\n\tcat i > o\n")
    for turn, (writer, maker) in enumerate([(0, 0), (1, 0), (0, 1), (1, 1), (0, 1), (1, 0)]):
        (two[writer] / "i").write_text(str(turn))
        subprocess.run(["make", "-C", two[maker]], check=True, capture_output=True)
        assert (two[0] / "o").read_text() == str(turn)


def test_times_that_a_program_sets_are_taken_as_they_are(two):
    here, there = two
    for at_ns in (10**18, 2 * 10**18):
        (there / "f").write_text("text")
        os.utime(there / "f", ns=(at_ns, at_ns))
        assert (here / "f").stat().st_mtime_ns == at_ns
        (here / "f").write_text("more")
        assert abs((there / "f").stat().st_mtime - time.time()) < OFF_S


def test_the_metadata_server_s_clock_is_followed_when_it_is_set(grid, two):
    here, there = two

    def error_s() -> float:
        (there / "f").write_text("text")
        return (here / "f").stat().st_mtime - time.time()

    for shift_s in (-30, 0):
        grid.clocks.set("mrc-n1", shift_s)

        def is_followed(shift_s=shift_s) -> bool:
            (there / "f").unlink(missing_ok=True)
            return abs(error_s() - shift_s) < OFF_S

        wait_for(is_followed, "the next renewal", timeout_s=20)


def test_what_the_kernel_stores_into_an_object_server_s_file_has_the_metadata_server_s_time(tmp_path, monkeypatch):
    Clocks(tmp_path, mrc_n1=LATE_S)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with FsGrid(mounts=2, together=True, passthrough=4096) as grid:
        here, there = (path / "f" for path in grid.paths)
        here.write_bytes(bytes(1 << 16))
        was = there.stat().st_mtime_ns

        def is_lent() -> bool:
            with here.open("rb"):
                if os.getxattr(here, "user.xtreemfs.passthrough") != b"yes":
                    return False
                store(here)
                return True

        wait_for(is_lent, "the object server's file")
        wait_for(lambda: there.stat().st_mtime_ns > was, "its time", timeout_s=30)
        assert abs(there.stat().st_mtime - time.time() - LATE_S) < OFF_S
