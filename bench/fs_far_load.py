"""The workloads of `fs_far.py`: makes their files in a folder, or runs them there and prints their seconds as JSON."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import sqlite3
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

GIT = ["git", "-C", "repo", "-c", "user.name=bench", "-c", "user.email=bench@example.org", "-c", "core.checkStat=minimal"]
"""Without `checkStat`, git reads every file again on a client that shows other inode numbers or user ids."""
LARGE_MIB = 64


def make(packages: Path) -> None:
    """Make a repository of 1,120 files in 88 folders, a copy of an installed numpy, and a large file."""
    for number in range(1120):
        path = Path(f"repo/d{number // 140}/d{number // 14 % 10}/f{number % 14}")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{number}\n", encoding="ascii")
    for name in ("numpy", "numpy.libs"):
        shutil.copytree(packages / name, Path("packages", name))
    Path("large").write_bytes(os.urandom(LARGE_MIB << 20))
    for words in (["init", "-q"], ["-c", "core.bigFileThreshold=1", "add", "."], ["commit", "-qm", "all"], ["repack", "-adq"]):
        subprocess.run([*GIT, *words], check=True)


def wait_rested() -> None:
    """Wait until XtreemFS has given up the WRITE leases of the new folders."""
    for folder, _folders, _files in os.walk("."):
        while os.getxattr(folder, "user.xtreemfs.lease") == b"write":
            time.sleep(0.2)


def timed(work: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    work()
    return time.perf_counter() - began_s


def run(*argv: str) -> float:
    return timed(lambda: subprocess.run(argv, check=True, stdout=subprocess.DEVNULL))


def commit_s() -> float:
    """Return the median time of a commit with SQLite's defaults."""
    with contextlib.closing(sqlite3.connect("rows.db", isolation_level=None)) as database:
        return statistics.median(timed(lambda: database.execute("insert into rows values (1)")) for _ in range(7))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder")
    parser.add_argument("--make", type=Path, metavar="SITE_PACKAGES")
    parser.add_argument("--leases", action="store_true", help="the folder is in XtreemFS")
    options = parser.parse_args()
    os.chdir(options.folder)
    if options.make:
        with contextlib.closing(sqlite3.connect("rows.db")) as database:
            database.execute("create table rows (value)")
        make(options.make)
        if options.leases:
            wait_rested()
        return
    seconds = {
        "first `git status`, 1,120 files": run(*GIT, "status"),
        "first `import numpy`": run(sys.executable, "-ISc", "import sys; sys.path.append('packages'); import numpy"),
        "SQLite commit": commit_s(),
        f"reading {LARGE_MIB} MiB": run("cat", "large"),
    }
    print(json.dumps(seconds))


if __name__ == "__main__":
    main()
