"""Renames on two nodes that cross are done one after the other, each of them, as on one machine."""

from __future__ import annotations

import ctypes
import errno
import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from instruments.fsgrid import FsGrid
from kits.fsgrid import on_mounts

pytestmark = [*on_mounts(timeout_s=120), pytest.mark.integrity]
NOREPLACE, EXCHANGE = 1, 2
MAKE = {"file": lambda path: path.write_text(path.name), "folder": lambda path: (path / path.name).mkdir(parents=True)}
ROUNDS, SWAPS = 8, 5
LIBC = ctypes.CDLL(None, use_errno=True)


@pytest.fixture(scope="module")
def grid() -> Iterator[FsGrid]:
    with FsGrid(mounts=2) as made:
        yield made
        assert [mounted.ask("fs.status")["bugs"] for mounted in made.mounts] == [0, 0]


@pytest.fixture
def two(grid, request):
    """The same fresh folder through both mounts."""
    (grid.paths[0] / request.node.name).mkdir()
    return [path / request.node.name for path in grid.paths]


def rename(old: Path, new: Path, flags: int) -> int:
    """renameat2; return its errno."""
    return LIBC.renameat2(-100, bytes(old), -100, bytes(new), flags) and ctypes.get_errno()


def change_names(folder: Path) -> None:
    """If two nodes do so at once, their kernels keep no names of that directory for a while, and look them up for each use."""
    for _ in range(100):
        (folder / "new").touch()
        (folder / "new").unlink(missing_ok=True)


def content(path: Path) -> str:
    return path.read_text() if path.is_file() else os.listdir(path)[0]


@pytest.mark.parametrize("make", MAKE.values(), ids=MAKE)
def test_of_two_who_move_the_same_one_does(two, make):
    """The other one's kernel finds it under the old name, and then under the new one: it would say that all is done."""

    def move(folder: Path) -> bool:
        try:
            (folder / "a").rename(folder / "b")
        except FileNotFoundError:
            return False
        return True

    with ThreadPoolExecutor(2) as nodes:
        for turn in range(3 * ROUNDS):
            make(two[0] / "a")
            assert sorted(nodes.map(move, two)) == [False, True], turn
            assert [content(folder / "b") for folder in two] == ["a", "a"]
            (two[0] / "b").rename(two[0] / f"was{turn}")


@pytest.mark.parametrize("other", MAKE.values(), ids=MAKE)
@pytest.mark.parametrize("one", MAKE.values(), ids=MAKE)
def test_each_exchange_of_two_names_is_done(two, one, other):
    """An even number of them, so that all is as it was."""

    def swap(folder: Path) -> list[int]:
        return [rename(folder / "a", folder / "b", EXCHANGE) for _ in range(SWAPS)]

    with ThreadPoolExecutor(2) as nodes:
        for turn in range(ROUNDS):
            folders = [folder / str(turn) for folder in two]
            folders[0].mkdir()
            one(folders[0] / "a")
            other(folders[0] / "b")
            assert list(nodes.map(swap, folders)) == [[0] * SWAPS] * 2
            assert [content(folder / name) for folder in folders for name in "ab"] == ["a", "b"] * 2, turn


def test_who_has_seen_a_folder_before_another_node_moved_it_renames_in_it(two):
    here, there = two
    (there / "old").mkdir()
    (there / "old" / "a").touch()
    at = os.open(here, os.O_RDONLY)
    try:
        os.stat("old", dir_fd=at)
        (there / "old").rename(there / "new")
        os.rename("new/a", "new/b", src_dir_fd=at, dst_dir_fd=at)
        os.stat("new", dir_fd=at)
        (there / "new").rename(there / "newer")
        os.rename("newer", "newest", src_dir_fd=at, dst_dir_fd=at)
    finally:
        os.close(at)
    assert os.listdir(there / "newest") == ["b"]


def test_a_folder_that_was_moved_here_keeps_its_name_and_what_is_mounted_below_when_a_rename_of_it_is_refused(two):
    """Who renames has seen it under its first name, and no other node renames it."""
    here, _there = two
    with ThreadPoolExecutor(2) as nodes:
        list(nodes.map(change_names, two))
    (here / "a" / "disk").mkdir(parents=True)
    (here / "taken").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "none", here / "a" / "disk"], check=True)
    inside = os.open(here / "a" / "disk", os.O_RDONLY)
    try:
        (here / "a").stat()
        subprocess.run(["mv", here / "a", here / "b"], check=True)
        assert rename(here / "b", here / "taken", NOREPLACE) == errno.EEXIST
        assert os.readlink(f"/proc/self/fd/{inside}") == str(here / "b" / "disk")
        assert (here / "b" / "disk").is_mount()
    finally:
        os.close(inside)
        subprocess.run(["umount", here / "b" / "disk"], check=False)
