"""`python -m instruments.fscrowd DIR1 DIR2 ...`: crowds of programs use one file through several mounts, and none may stand still.

Each round draws what programs do with the file on each mount, all at once: append, read, truncate, map, replace. What they read is not
judged (`fsjepsen` does that), only that no call fails and none takes long. The seed is printed and repeats the run.
"""

from __future__ import annotations

import argparse
import fcntl
import mmap
import os
import random
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, wait
from dataclasses import dataclass
from multiprocessing import get_context
from pathlib import Path

LIMIT_S = 10.0
"""What waits for something that never comes fails after 15 s; anything else is over long before, also on a busy machine."""
FILE_BYTES = 10_000
CROWD_MAX = 5
ANEW_CALLS = 50
"""After so many calls a program opens the file anew."""


@dataclass(slots=True)
class File:
    """The file as one program has it open; `pages`: its first page, mapped, for a program that uses that."""

    path: Path
    fd: int = -1
    pages: mmap.mmap | None = None

    def open_anew(self, flags: int, protection: int) -> None:
        if self.fd >= 0:
            os.close(self.fd)
        self.fd = os.open(self.path, flags)
        if protection:
            self.pages = mmap.mmap(self.fd, mmap.PAGESIZE, flags=mmap.MAP_SHARED, prot=protection)


def _open(file: File, flags: int, data: bytes = b"") -> None:
    fd = os.open(file.path, flags)
    try:
        if data:
            os.write(fd, data)
    finally:
        os.close(fd)


def _replace(file: File, _number: int) -> None:
    new = file.path.with_name(f"{file.path.name}.{os.getpid()}")
    new.write_bytes(bytes(FILE_BYTES))
    new.rename(file.path)


def _read_anew(file: File, _number: int) -> None:
    os.posix_fadvise(file.fd, 0, 0, os.POSIX_FADV_DONTNEED)
    os.pread(file.fd, 100, 4000)


def _write_locked(file: File, number: int) -> None:
    fcntl.lockf(file.fd, fcntl.LOCK_EX, 1, number % 3)
    os.pwrite(file.fd, b"l", number % 3)
    fcntl.lockf(file.fd, fcntl.LOCK_UN, 1, number % 3)


def _write_synced(file: File, number: int) -> None:
    os.pwrite(file.fd, b"s", number % FILE_BYTES)
    os.fsync(file.fd)


def _load(file: File, _number: int) -> None:
    assert file.pages is not None
    file.pages[0]  # it may fault
    file.pages.madvise(mmap.MADV_DONTNEED)


def _store(file: File, number: int) -> None:
    assert file.pages is not None
    file.pages[number * 7 % mmap.PAGESIZE] = number % 256


@dataclass(frozen=True, slots=True)
class Doing:
    """What a program does again and again: how it has the file open and mapped, and one call."""

    call: Callable[[File, int], object]
    flags: int = os.O_RDONLY
    protection: int = 0
    pause_s: float = 0.0


DOINGS: Mapping[str, Doing] = {
    "append": Doing(lambda file, _: os.write(file.fd, b"a" * 700), os.O_WRONLY | os.O_APPEND, pause_s=0.002),
    "append-anew": Doing(lambda file, _: _open(file, os.O_WRONLY | os.O_APPEND, b"b" * 100)),
    "read": Doing(lambda file, _: os.pread(file.fd, 8192, 0)),
    "read-anew": Doing(_read_anew),
    "size": Doing(lambda file, _: os.fstat(file.fd), pause_s=0.002),
    "end": Doing(lambda file, _: os.lseek(file.fd, 0, os.SEEK_END), pause_s=0.002),
    "list": Doing(
        lambda file, _: [entry.stat() for entry in os.scandir(file.path.parent) if entry.name == file.path.name], pause_s=0.02
    ),
    "open": Doing(lambda file, _: _open(file, os.O_RDONLY), pause_s=0.002),
    "open-write": Doing(lambda file, _: _open(file, os.O_RDWR)),
    "write": Doing(lambda file, number: os.pwrite(file.fd, b"w" * 10, number % 30 * 100), os.O_RDWR),
    "write-pages": Doing(lambda file, number: os.pwrite(file.fd, b"p" * 5000, number % 9 * 1000), os.O_RDWR),
    "write-locked": Doing(_write_locked, os.O_RDWR),
    "write-synced": Doing(_write_synced, os.O_RDWR),
    "allocate": Doing(lambda file, number: os.posix_fallocate(file.fd, 0, number % 7 * 1000 + 1), os.O_RDWR),
    "truncate": Doing(lambda file, number: os.ftruncate(file.fd, number % 5 * 3000 + 1), os.O_RDWR),
    "empty": Doing(lambda file, _: _open(file, os.O_WRONLY | os.O_TRUNC)),
    "replace": Doing(_replace, pause_s=0.3),
    "load": Doing(_load, os.O_RDONLY, mmap.PROT_READ, pause_s=0.002),
    "store": Doing(_store, os.O_RDWR, mmap.PROT_READ | mmap.PROT_WRITE, pause_s=0.002),
}
CUTS = {"truncate", "empty"}
"""A program that loads or stores behind the end that these leave gets SIGBUS, as with any file system."""


def program(name: str, path: Path, end_s: float) -> tuple[int, float, str]:
    """Do one thing until then, at least once. Returns how often, how long the slowest call took in seconds, and what failed."""
    doing, file = DOINGS[name], File(path)
    calls, worst_s, failure = 0, 0.0, ""
    while not calls or (time.monotonic() < end_s and not failure):
        begun_s = time.monotonic()
        try:
            if calls % ANEW_CALLS == 0:
                file.open_anew(doing.flags, doing.protection)
            doing.call(file, calls)
        except OSError as error:
            failure = str(error)
        worst_s = max(worst_s, time.monotonic() - begun_s)
        calls += 1
        time.sleep(doing.pause_s)
    return calls, worst_s, failure


def draw(rng: random.Random, mounts: int) -> list[list[str]]:
    """Choose what programs do on each mount."""
    crowds = [rng.choices(list(DOINGS), k=rng.randint(1, CROWD_MAX)) for _ in range(mounts)]
    if CUTS & {name for crowd in crowds for name in crowd}:
        crowds = [[name for name in crowd if not DOINGS[name].protection] or ["read"] for crowd in crowds]
    return crowds


def meet(folders: Sequence[Path], crowds: Sequence[Sequence[str]], seconds: float, limit_s: float = LIMIT_S) -> list[str]:
    """Have the crowds use one file for so long. Returns a line for each program of which a call failed, or took longer than `limit_s`."""
    (folders[0] / "crowded").write_bytes(bytes(FILE_BYTES))
    end_s = time.monotonic() + seconds
    programs = [(number, name) for number, crowd in enumerate(crowds) for name in crowd]
    with ProcessPoolExecutor(len(programs), get_context("fork")) as pool:
        work = [pool.submit(program, name, folders[number] / "crowded", end_s) for number, name in programs]
        _done, late = wait(work, seconds + limit_s)
        for (number, name), future in zip(programs, work, strict=True):
            if future in late:
                print(f"{name} on {folders[number]} stands still", file=sys.stderr, flush=True)
        ends = [future.result() for future in work]
    return [
        f"{name} on {folders[number]}: {failure or 'no failure'}, {calls} calls, the slowest took {worst_s:.1f} s"
        for (number, name), (calls, worst_s, failure) in zip(programs, ends, strict=True)
        if failure or worst_s > limit_s
    ]


def main(argv: Sequence[str]) -> int:
    """See the module."""
    parser = argparse.ArgumentParser(prog="fscrowd", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("folders", type=Path, nargs="+", metavar="DIR", help="the same folder in several mounts")
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--seconds", type=float, default=10.0, help="of each round")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    said = parser.parse_args(argv)
    rng, bad = random.Random(said.seed), 0
    print("seed", said.seed, flush=True)
    for number in range(said.rounds):
        crowds = draw(rng, len(said.folders))
        print(number, *(",".join(crowd) for crowd in crowds), flush=True)
        for line in meet(said.folders, crowds, said.seconds):
            bad += 1
            print("  ", line, flush=True)
    print(f"{said.rounds} rounds, {bad} programs stood still or failed")
    return bool(bad)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
