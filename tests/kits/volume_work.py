"""A program that works in a folder until the file `stop` appears there, and fails on any error or wrong byte.

`python volume_work.py FOLDER NAME`. Several of them, on different nodes, count under one lock and append to one file. Each keeps a
removed file open and a lock of its own all the time. It prints its rounds and its longest round as JSON.
"""

from __future__ import annotations

import fcntl
import json
import mmap
import os
import sys
import time
from pathlib import Path


def _count(counter: int) -> None:
    fcntl.lockf(counter, fcntl.LOCK_EX)
    os.pwrite(counter, b"%12d" % (int(os.pread(counter, 12, 0) or 0) + 1), 0)
    fcntl.lockf(counter, fcntl.LOCK_UN)


def _change_names(own: Path, number: int) -> None:
    with (own / "new").open("x") as file:
        file.write(str(number))
    (own / "new").rename(own / f"f{number}")
    if number % 2:
        assert (own / f"f{number - 1}").read_text() == str(number - 1)
        (own / f"f{number - 1}").unlink()


def work(folder: Path, name: str) -> dict[str, float]:
    """See the module."""
    (own := folder / name).mkdir()
    counter, log = (
        os.open(folder / "counter", os.O_RDWR | os.O_CREAT),
        os.open(folder / "log", os.O_WRONLY | os.O_APPEND | os.O_CREAT),
    )
    removed, held, mapped = (os.open(own / one, os.O_RDWR | os.O_CREAT) for one in ("removed", "held", "mapped"))
    (own / "removed").unlink()
    os.ftruncate(mapped, mmap.PAGESIZE)
    fcntl.flock(held, fcntl.LOCK_EX)
    pages, rounds, longest_s = mmap.mmap(mapped, mmap.PAGESIZE), 0, 0.0
    while not (folder / "stop").exists():
        began_s = time.monotonic()
        _count(counter)
        os.write(log, f"{name} {rounds}\n".encode())
        os.write(removed, b"%8d" % rounds)
        os.write(held, b".")
        pages[:8] = b"%8d" % rounds
        _change_names(own, rounds)
        if rounds % 8 == 0:
            os.fsync(log)
        rounds, longest_s = rounds + 1, max(longest_s, time.monotonic() - began_s)
        time.sleep(0.01)
    assert os.pread(removed, 8 * rounds + 1, 0) == b"".join(b"%8d" % one for one in range(rounds))
    pages.flush()
    for descriptor in (log, held, mapped):
        os.fsync(descriptor)
    return {"rounds": rounds, "longest_s": longest_s}


def check(folder: Path, rounds: dict[str, int]) -> None:
    """Compare the folder with the rounds that each program has reported."""
    assert int((folder / "counter").read_text()) == sum(rounds.values())
    lines = [line.split() for line in (folder / "log").read_text().splitlines()]
    for name, count in rounds.items():
        assert [int(number) for who, number in lines if who == name] == list(range(count))
        kept = {f"f{number}" for number in range(count) if number % 2 or number == count - 1}
        assert {path.name for path in (folder / name).iterdir()} == {*kept, "held", "mapped"}
        assert int((folder / name / "mapped").read_bytes()[:8]) == count - 1


if __name__ == "__main__":
    if sys.argv[2].startswith("{"):
        check(Path(sys.argv[1]), json.loads(sys.argv[2]))
    else:
        print(json.dumps(work(Path(sys.argv[1]), sys.argv[2])))
