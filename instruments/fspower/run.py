"""`python -m instruments.fspower`: the machines of a lab lose their power one after the other, one in ten for good with its disk. Root only.

After each cut the files of earlier ones are read again, by the machine that has just come back: no byte of them may have changed.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from instruments.fspower import programs
from instruments.fspower.cut import Cut, Outcome, Trial, fetch
from instruments.fspower.machines import NODES, Machines

FOR_GOOD_EACH = 10
KEPT = 4
"""So many of the latest cuts keep their files, and the first one."""


class Series:
    """Cuts on one lab, and what they have left in it."""

    def __init__(self, machines: Machines, scratch: Path) -> None:
        self._machines, self._scratch = machines, scratch
        self._kept: dict[str, dict[str, bytes]] = {}
        """Folder of the grid -> file in it -> hash of its bytes."""

    def cut(self, cut: Cut, meanwhile: Callable[[], None] = lambda: None) -> Outcome:
        """Carry out one more, as `Trial.run`. What its programs logged is in the scratch folder until the next."""
        shutil.rmtree(self._scratch, ignore_errors=True)
        self._scratch.mkdir(parents=True)
        self._machines.wait_whole(cut.witness)
        outcome = Trial(self._machines, cut, self._scratch, [*self._kept]).run(meanwhile)
        if changed := self.changed(cut.victim):
            outcome.problems.append(f"{len(changed)} files of earlier cuts are not what they were: {changed[:5]}")
        self._kept[cut.folder] = _hashes(self._scratch / "found")
        for folder in [*self._kept][1:-KEPT]:
            self._machines.sh(cut.witness, f"rm -r {folder}")
            del self._kept[folder]
        return outcome

    def changed(self, node: str) -> list[str]:
        """Return the files of the cuts so far that a machine does not find as they were left."""
        found = set[str]()
        for folder, hashes in self._kept.items():
            fetch(self._machines, node, folder, target := self._scratch / "earlier")
            found |= {f"{folder}/{name}" for name, _hash in hashes.items() ^ _hashes(target).items()}
            shutil.rmtree(target)
        return sorted(found)


def _hashes(folder: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).digest() for path in folder.rglob("*") if path.is_file()
    }


def at_random(machines: Machines, count: int, seed: int) -> Iterator[Cut]:
    """Yield cuts of any machine under programs in any volume."""
    chance = random.Random(seed)
    lost = chance.randrange(FOR_GOOD_EACH)
    for number in range(count):
        volume = chance.choice(sorted(machines.volumes.values()))
        yield Cut(chance.choice(NODES), number % FOR_GOOD_EACH == lost, f"{volume}/cut{number}", seed + number)


def under_programs(machines: Machines, victim: str, everyday: Sequence[programs.Program]) -> Cut:
    """Return the cut of a machine under everyday programs; they work in the volume whose names it keeps, if there is one."""
    volume = machines.volumes.get(victim, machines.volumes["n1"])
    return Cut(victim, for_good=False, folder=f"{volume}/under-{victim}", programs=everyday)


def line_of(cut: Cut, outcome: Outcome) -> str:
    """Return what is said of one."""
    under = f" under {', '.join(program.name for program in cut.programs)}" if cut.programs else ""
    return (
        f"{cut.victim}{' with its disk' if cut.for_good else ''}{under} in {cut.folder}: {outcome.done} steps, "
        f"reads stood {outcome.read_s:.1f} s, writes and names {outcome.write_s:.1f} s ({outcome.slowest})"
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Exit code 0: nothing went wrong. It ends at the first cut at which something did."""
    parser = argparse.ArgumentParser(
        prog="python -m instruments.fspower", description="Power cuts of whole machines under programs."
    )
    parser.add_argument("--cuts", type=int, default=10, help="of machines at random")
    parser.add_argument(
        "--programs", action="store_true", help="first each machine once under tar, git, sqlite, PostgreSQL and make"
    )
    parser.add_argument("--encrypt", action="store_true", help="on encrypted volumes")
    parser.add_argument("--seed", type=int, default=int(time.time()) % 100_000)
    parser.add_argument("--keep", type=Path, default=Path(tempfile.gettempdir()) / "fspower", help="where logs of a failure stay")
    said = parser.parse_args(argv)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the lab goes
    keep = said.keep / str(said.seed)
    with Machines(f"fspower-{os.getpid()}", encrypt=said.encrypt) as machines:
        series = Series(machines, keep / "cut")
        cuts = [under_programs(machines, node, programs.installed()) for node in NODES if said.programs] + [
            *at_random(machines, said.cuts, said.seed)
        ]
        for number, cut in enumerate(cuts, 1):
            try:
                outcome = series.cut(cut)
            except (RuntimeError, subprocess.SubprocessError) as error:
                outcome = Outcome(problems=[str(error)])
            print(f"{number}: {line_of(cut, outcome)}", *outcome.problems, sep="\n", flush=True)
            if outcome.problems:
                for node, logs in machines.logs.items():
                    shutil.copytree(logs, keep / node, dirs_exist_ok=True)
                options = f"{' --programs' * said.programs}{' --encrypt' * said.encrypt}"
                print(f"logs are in {keep}; again: {parser.prog} --cuts {said.cuts} --seed {said.seed}{options}")
                return 1
    shutil.rmtree(keep, ignore_errors=True)
    return 0
