"""One node of a personal grid. Over ssh its account runs `python -m xtreemos.node.personal.member VERB FOLDER [LABEL]`."""

from __future__ import annotations

import os
import select
import shutil
import sys
from pathlib import Path
from typing import Final

from xtreemos.errors import XosError
from xtreemos.foundation import batchfiles
from xtreemos.foundation.paths import NodePaths
from xtreemos.node import start
from xtreemos.node.personal.state import LOOPBACK
from xtreemos.node.rootless import life
from xtreemos.node.rootless.settings import Rootless
from xtreemos.node.slurm.exchange import kept_output

HEARTBEAT_S: Final = 10.0


def enrol(paths: NodePaths, token: str, label: str, *, is_first: bool = False) -> None:
    """Write the node's keys and settings, and the files that give a batch script `srun`."""
    batchfiles.provide(Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share") / "xtreemos/batch/lib")
    wanted = Rootless(sandbox=False, takes_limits=True, personal_grid="first" if is_first else "further")
    life.enrol(paths, token, label=label, address=LOOPBACK, wanted=wanted)


def remove(paths: NodePaths) -> None:
    """Stop the node and delete its state."""
    life.down(paths)
    if paths.dir.exists():
        shutil.rmtree(paths.dir)


def _keep(paths: NodePaths) -> None:
    """Stop the node, copy its jobs' logs into the home, and print where they are."""
    life.down(paths)
    if start.is_node(paths) and life.keep_output(paths):
        sys.stdout.write(f"{kept_output()}\n")


def _serve(paths: NodePaths) -> None:
    """Start the node, and stay until the connection ends. Without traffic, sshd would hold the ports of a broken one for hours."""
    life.start_unless_running(paths)
    closed = select.poll()
    closed.register(1, 0)
    while not closed.poll(HEARTBEAT_S * 1000):
        os.write(1, b"\n")


def main(verb: str, folder: str, label: str = "") -> None:
    """Carry out one request. The token of `enrol` comes on standard input."""
    paths = NodePaths(Path(folder))
    verbs = {"enrol": lambda one: enrol(one, sys.stdin.readline(), label), "serve": _serve, "down": life.down, "remove": remove}
    verbs["keep"] = _keep
    try:
        verbs[verb](paths)
    except XosError as error:
        sys.exit(error.message)
    except OSError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
