"""Random changes of names through a mount that is killed: another one sees a state that was there, not older than the last fsync. So it is on ext4.

XOS_CRASH_SEEDS=N runs N rounds, XOS_SIM_FIRST=K begins at K. A failure names the seed.
"""

from __future__ import annotations

import os
from pathlib import Path
from random import Random

import pytest

from instruments.fsgrid import FsGrid, wait_for
from kits.fsgrid import on_mounts, patiently
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = on_mounts(timeout_s=180)

SEEDS = int(os.environ.get("XOS_CRASH_SEEDS", "4"))
FIRST = int(os.environ.get("XOS_SIM_FIRST", "0"))
STEPS = 250
NAMES = "abcdef"

Tree = dict[str, int]
"""Path below the top -> inode number, as every mount shows it."""


class Program:
    """Changes names and remembers each state: at first there are two folders, which stay."""

    def __init__(self, top: Path, random: Random) -> None:
        self.top, self.random = top, random
        self.tree: Tree = {}
        for name in ("one", "two"):
            (top / name).mkdir()
            self.tree[name] = (top / name).stat().st_ino
        self.states = [dict(self.tree)]
        self.synced = 0
        """Index of the oldest state that may be found after a crash."""

    def run(self, steps: int) -> None:
        for _ in range(steps):
            kinds = (self.make, self.make, self.mkdir, self.rename, self.rename, self.link, self.remove, self.sync)
            self.random.choice(kinds)()
            if self.tree != self.states[-1]:
                self.states.append(dict(self.tree))

    def free(self) -> str:
        """A place for a name: perhaps one that is taken."""
        return self.random.choice(("", "one/", "two/")) + self.random.choice(NAMES)

    def found(self, *, folders: bool = False) -> str:
        """A name that is there, of a file or of a small folder; "" if there is none."""
        there = [path for path in self.tree if path not in {"one", "two"} and (self.top / path).is_dir() == folders]
        return self.random.choice(sorted(there)) if there else ""

    def make(self) -> None:
        place = self.free()
        if place in self.tree:
            return
        fd = os.open(self.top / place, os.O_CREAT | os.O_EXCL | os.O_WRONLY)
        self.tree[place] = os.fstat(fd).st_ino
        if self.random.random() < 0.3:
            os.write(fd, place.encode())
        if self.random.random() < 0.1:
            os.fsync(fd)
            self.synced = len(self.states)  # the state with this file is the next one
        os.close(fd)

    def mkdir(self) -> None:
        place = self.free()
        if place not in self.tree:
            (self.top / place).mkdir()
            self.tree[place] = (self.top / place).stat().st_ino

    def rename(self) -> None:
        old, new = self.found(), self.free()
        if old and new != old and not (new in self.tree and (self.top / new).is_dir()):
            if self.tree.get(new) == self.tree[old]:
                return  # two names of one file: rename does nothing
            (self.top / old).rename(self.top / new)
            self.tree[new] = self.tree.pop(old)

    def link(self) -> None:
        old, new = self.found(), self.free()
        if old and new not in self.tree:
            os.link(self.top / old, self.top / new)
            self.tree[new] = self.tree[old]

    def remove(self) -> None:
        folder = self.random.random() < 0.3
        place = self.found(folders=folder)
        if place:
            (self.top / place).rmdir() if folder else (self.top / place).unlink()
            del self.tree[place]

    def sync(self) -> None:
        if self.random.random() < 0.3 and len(self.states) > 1:
            for folder in ("", "one", "two"):
                fd = os.open(self.top / folder, os.O_RDONLY)
                os.fsync(fd)
                os.close(fd)
            self.synced = len(self.states) - 1


def look(top: Path) -> Tree:
    """What there is, as another mount shows it."""
    return {
        str(Path(folder, name).relative_to(top)): Path(folder, name).stat().st_ino
        for folder, folders, files in os.walk(top)
        for name in (*folders, *files)
    }


@pytest.fixture(scope="module")
def grid():
    with FsGrid(osds=1, mounts=2, policy=VolumePolicy(ahead=True)) as made:
        yield made


@pytest.mark.parametrize(
    "seed",
    [FIRST, *(pytest.param(seed, marks=pytest.mark.soak(case="fs-ahead-crash")) for seed in range(FIRST + 1, FIRST + SEEDS))],
)
def test_after_a_crash_there_is_a_state_that_was_there_not_older_than_the_last_fsync(grid, seed):
    here, there = (path / f"seed-{seed}" for path in grid.paths)
    here.mkdir()
    program = Program(here, Random(seed))
    wait_for(lambda: _is_held(here), "the folder's lease")
    program.run(STEPS)
    untold = grid.mounts[0].ask("fs.status")["mrcs"]["n1"]["names_ahead"]
    grid.mounts[0].kill()
    found = patiently(lambda: look(there))
    grid.mounts[0].start()
    assert found in program.states[program.synced :], (f"seed {seed}", untold, found, program.states[program.synced])


def _is_held(folder: Path) -> bool:
    (folder / "first").touch()
    (folder / "first").unlink()
    return os.getxattr(folder, "user.xtreemfs.lease") == b"write"
