"""Keeps the logs of a lab's machines when a test fails, since `xos lab down` removes them.

They are copied to build/failures/RUN/TEST/LAB/MACHINE. A lab belongs to the process whose id is in its name.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Iterable
from pathlib import Path

from xtreemos.lab import store
from xtreemos.lab.model import NoSuchLab

VARIABLE = "XOS_TEST_FAILURES"
"""The folder of this run, which the workers of pytest-xdist inherit."""
SHOWN_LINES = 5
NAME_CHARS_MAX = 200


def begin_run(root: Path) -> None:
    """Choose the folder of a run. It is created at the first failure."""
    os.environ[VARIABLE] = str(root / "build/failures" / f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}")


def folder_of(test: str) -> Path:
    """Return the folder for a test id."""
    return Path(os.environ[VARIABLE], re.sub(r"[^\w.]+", "-", test.removeprefix("tests/"))[:NAME_CHARS_MAX])


def own_labs() -> list[str]:
    return [name for name in store.names() if str(os.getpid()) in re.findall(r"\d+", name)]


def keep_logs(lab_name: str) -> None:
    """Copy the logs of a lab's daemons and agents to the folder of the running test. Outside a test, do nothing."""
    if not (test := os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0]):
        return
    from instruments.lablogs import copy_logs  # benchmarks import this module without `instruments` on their path

    with contextlib.suppress(NoSuchLab):  # its start was refused
        copy_logs(lab_name, folder_of(test) / lab_name)


def keep_server_logs(fixtures: Iterable[object], folder: Path) -> None:
    """Copy the logs of the file systems among a test's fixtures."""
    from instruments.fsgrid import FsGrid

    for grid in fixtures:
        if isinstance(grid, FsGrid):
            for name, text in grid.logs():
                (folder / f"{name}.log").write_text(text)


def last_warnings(folder: Path) -> str:
    """Return the last warnings of each kept log, for a run of which only the output remains."""
    shown = []
    for log in sorted(folder.rglob("*.log")):
        lines = re.findall(r"^.* (?:WARNING|ERROR|CRITICAL) .*", log.read_text(errors="replace"), re.MULTILINE)
        shown += [f"{log.parent.name}/{log.name}: {line[:300]}" for line in lines[-SHOWN_LINES:]]
    return "\n".join(shown)
