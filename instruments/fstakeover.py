"""`python -m instruments.fstakeover`: programs use files while the servers of their names are killed and frozen in turn, and others take over.

Three metadata servers keep the same names. Each fault hits the primary or a copy, as soon as there are two standbys again; a node that has ended is started
again, as a supervisor does. At the end every name must be as its program left it, on both mounts, and no call may have failed. Root only. The seed
repeats the order of faults.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from instruments.fsgrid import FsGrid, Process, wait_for
from xtreemos.xtreemfs.model import MrcRecord

GROUP = "n1"
FAULTS = ("kill", "kill", "freeze", "freeze", "doze", "kill a copy")
STANDBYS_S = 60.0
LAST_S = 12.0
"""After the last fault: longer than a lease."""


class Program(threading.Thread):
    """Makes, syncs, renames and removes files of its own; `files` is what must be there."""

    def __init__(self, folder: Path, name: str) -> None:
        super().__init__(name=name, daemon=True)
        self.folder = folder
        self.files: dict[str, str] = {}
        self.over = threading.Event()
        self.count = 0
        self.longest_s = 0.0
        self.error = ""

    def run(self) -> None:
        """See `threading.Thread`."""
        chance = random.Random(self.name)
        try:
            while not self.over.is_set():
                begun = time.monotonic()
                self._step(chance)
                self.longest_s = max(self.longest_s, time.monotonic() - begun)
        except OSError as error:
            self.error = f"{type(error).__name__}: {error}"

    def _step(self, chance: random.Random) -> None:
        self.count += 1
        new, what = f"{self.name}-{self.count}", chance.random()
        if what < 0.6 or not self.files:
            with (self.folder / new).open("w") as file:
                file.write(new)
                file.flush()
                os.fsync(file.fileno())
            self.files[new] = new
            return
        old = chance.choice(list(self.files))
        if what < 0.8:
            (self.folder / old).rename(self.folder / new)
            self.files[new] = self.files.pop(old)
        else:
            (self.folder / old).unlink()
            del self.files[old]

    def faults(self, folder: Path) -> list[str]:
        """Return what is not as it must be, seen through a mount."""
        there = {name for name in os.listdir(folder) if name.startswith(f"{self.name}-")}
        found = [f"{name} is lost" for name in self.files.keys() - there] + [f"{name} is back" for name in there - self.files.keys()]
        return found + [f"{name} has other bytes" for name in self.files.keys() & there if (folder / name).read_text() != self.files[name]]


class Servers:
    """The three, and who has the names."""

    def __init__(self, grid: FsGrid) -> None:
        self._record = grid.directory / f"mrc.{GROUP}.json"
        self.processes: dict[str, Process] = {GROUP: grid.mrc, **dict(zip(("n2", "n3"), grid.add_copies(GROUP, "n2", "n3"), strict=True))}

    @property
    def record(self) -> MrcRecord:
        """What the directory says."""
        return msgspec.json.decode(self._record.read_bytes(), type=MrcRecord)

    def are_whole(self) -> bool:
        """Start each node that has ended; tell whether there are two standbys."""
        for process in self.processes.values():
            if not process.pid:
                process.start()
        return len(self.record.standbys) == len(self.processes) - 1

    def harm(self, fault: str, chance: random.Random) -> None:
        """Do something to the primary, or to a copy."""
        primary = self.record.node
        victim = self.processes[primary]
        if fault == "kill":
            victim.kill()
        elif fault == "kill a copy":
            self.processes[chance.choice(sorted(self.processes.keys() - {primary}))].kill()
        else:
            victim.pause()
            if fault == "freeze":
                wait_for(lambda: self.record.node != primary, "another primary", STANDBYS_S)
            threading.Event().wait(chance.uniform(0.5, 3.5))
            victim.resume()


def run(seconds: float, seed: int) -> list[str]:
    """Do it; return what went wrong."""
    chance = random.Random(seed)
    with FsGrid(mounts=2) as grid:
        servers = Servers(grid)
        wait_for(servers.are_whole, "two standbys", STANDBYS_S)
        programs = [Program(path, f"{place}{number}") for place, path in zip("ab", grid.paths, strict=True) for number in (1, 2)]
        for program in programs:
            program.start()
        end, count = time.monotonic() + seconds, 0
        while time.monotonic() < end:
            servers.harm(chance.choice(FAULTS), chance)
            wait_for(servers.are_whole, "two standbys", STANDBYS_S)
            threading.Event().wait(chance.uniform(0.0, 2.0))
            count += 1
        threading.Event().wait(LAST_S)
        for program in programs:
            program.over.set()
            program.join()
        sys.stdout.write(
            f"{count} faults, {servers.record.term} take-overs, {sum(one.count for one in programs)} changes, "
            f"the longest took {max(one.longest_s for one in programs):.1f} s\n"
        )
        return [f"{one.name}: {one.error}" for one in programs if one.error] + [
            fault for one in programs for path in grid.paths for fault in one.faults(path)
        ]


def main(argv: Sequence[str]) -> int:
    """Exit code 0: nothing went wrong."""
    parser = argparse.ArgumentParser(prog="python -m instruments.fstakeover", description="Files in use while the servers of their names fail.")
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=int(time.time()) % 100_000)
    said = parser.parse_args(argv)
    found = run(said.seconds, said.seed)
    for line in found:
        sys.stdout.write(f"{line}\n")
    if found:
        sys.stdout.write(f"again: python -m instruments.fstakeover --seconds {said.seconds:g} --seed {said.seed}\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
