"""Has the successors of a node's daemons loaded before `xos up --restart` ends any daemon. See `supervisor.successor`.

Only the node's owner can do that, because it takes files in the run directory and a signal to the supervisor.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import select
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from xtreemos.errors import XosError
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.supervisor import successor, supervise

RESTARTED: Final = frozenset({"xosd", "mrc", "osd", "standby", "mount", "images"})
"""The kinds of services that `xos up --restart` replaces."""
LOAD_S: Final = 600.0
_LOOK_S: Final = 1.0


class CannotLoad(XosError):
    """The installed software cannot be loaded, so the node's daemons were not restarted. Repair the installation."""

    fault = "environment"
    code = "cannot-load"


@contextlib.contextmanager
def successors_loaded(paths: NodePaths, rows: Sequence[Mapping[str, Any]]) -> Iterator[None]:
    """Load successors from the rows of the supervisor's next list. A daemon that ends within the block is replaced by its successor.

    A supervisor of release 0.4 or older starts no successors. They are then only tried, which also fills the caches.

    Raises:
        CannotLoad: a successor has failed. No daemon has been touched.
    """
    folder = paths.run / successor.FOLDER
    folder.mkdir(mode=0o700, exist_ok=True)
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, lock := os.open(folder, os.O_RDONLY))
        fcntl.flock(lock, fcntl.LOCK_EX)
        running = supervise.read_pids(str(paths.run))
        rows = [row for row in rows if row["name"] in running and row["name"].partition(".")[0] in RESTARTED]
        reports = {row["name"]: stack.enter_context(_fifo(folder / row["name"])) for row in rows}
        if running.get(supervise.SELF, {}).get("successors"):
            (folder / successor.LIST).write_text(json.dumps(rows))
            os.kill(int(running[supervise.SELF]["pid"]), signal.SIGUSR1)
        else:
            for row in rows:
                stack.callback(stack.enter_context(_start_trial(paths, row)).kill)
        for name, report in reports.items():
            if (outcome := _wait_outcome(paths, report, running.get(supervise.SELF))) != successor.LOADED:
                raise CannotLoad(
                    f"no daemon was restarted, because the new {name} cannot be loaded: {outcome}",
                    f"see {paths.log}/{name}.log, repair the installation, and repeat this command",
                )
        yield


@contextlib.contextmanager
def _fifo(path: Path) -> Iterator[int]:
    path.unlink(missing_ok=True)
    os.mkfifo(path, 0o600)
    reading = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        yield reading
    finally:
        os.close(reading)
        path.unlink()


def _start_trial(paths: NodePaths, row: Mapping[str, Any]) -> subprocess.Popen[bytes]:
    name, argv = row["name"], successor.command(row["argv"])
    with (paths.run / successor.FOLDER / name).open("wb") as report, (paths.log / f"{name}.log").open("ab") as log:
        return subprocess.Popen(argv, env=os.environ | row["env"], stdin=subprocess.DEVNULL, stdout=report, stderr=log, cwd="/")


def _wait_outcome(paths: NodePaths, report: int, supervisor: object) -> str:
    end_s = time.monotonic() + LOAD_S
    while not select.select([report], [], [], _LOOK_S)[0]:
        if supervise.read_pids(str(paths.run)).get(supervise.SELF) != supervisor:
            return "the supervisor has stopped"
        if time.monotonic() > end_s:
            return f"loading takes longer than {LOAD_S:g} s"
    return os.read(report, select.PIPE_BUF).decode(errors="replace").strip() or "its process has ended"
