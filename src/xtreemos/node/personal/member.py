"""One node of a personal grid. Over ssh its account runs `python -m xtreemos.node.personal.member VERB FOLDER [LABEL | PORT | GPUS]`."""

from __future__ import annotations

import asyncio
import os
import select
import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from xtreemos.errors import UsageError, XosError
from xtreemos.foundation import batchfiles
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.config import is_node
from xtreemos.node.detached import stop_mark
from xtreemos.node.gpus.device_order import LentCard
from xtreemos.node.personal.state import LOOPBACK, VO
from xtreemos.node.renewing import renew
from xtreemos.node.rootless import gpu_choice, life, logout
from xtreemos.node.rootless.settings import kept_output
from xtreemos.node.rootless_config import Rootless
from xtreemos.node.supervisor.startup import Startup
from xtreemos.node.vo.joining import say
from xtreemos.vo.records.grid_file import load_grid, save_grid, with_entry

HEARTBEAT_S: Final = 10.0


def enrol(paths: NodePaths, token: str, label: str, *, is_first: bool = False) -> None:
    """Write the node's keys and settings, and the files that give a batch script `srun`."""
    batchfiles.provide(Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share") / "xtreemos/batch/lib")
    wanted = Rootless(sandbox=False, takes_limits=True, personal_grid="first" if is_first else "further")
    life.enrol(paths, token, label=label, address=LOOPBACK, wanted=wanted)


def write_port(folder: Path, port: int) -> None:
    """Write the core node's ports into a folder's `grid.json`."""
    grid = load_grid(folder)
    entry = replace(grid.entry(VO), endpoints=[f"{LOOPBACK}:{port}"], fabric=[f"{LOOPBACK}:{port + 1}"])
    if entry != grid.entry(VO):
        save_grid(folder, with_entry(grid, entry))


def has_port(folder: Path, port: int) -> bool:
    """Tell whether a folder's `grid.json` has the core node at this port."""
    return load_grid(folder).entry(VO).endpoints == [f"{LOOPBACK}:{port}"]


def follow(paths: NodePaths, port: int) -> None:
    """Give the node the core node's present ports. If it runs with others, its xosd is replaced, and its jobs continue."""
    life.load(paths)
    if not has_port(paths.dir, port):
        write_port(paths.dir, port)
        if life.running_supervisor(paths):
            renew(paths, "xosd")


def lend(paths: NodePaths, cards: Sequence[LentCard], *, hides_gpus: bool = False) -> None:
    """Give the node these GPUs. If it runs with others, its xosd is replaced, and its jobs keep the cards that they have."""
    if gpu_choice.store(paths, cards, hides_gpus=hides_gpus):
        life.up(paths, restart=True)


def _lend_chosen(paths: NodePaths, choice: str) -> None:
    """Print the cards as JSON. The remedy of a refusal goes into its message, which is all that `main` prints."""
    try:
        cards = gpu_choice.choose(choice)
    except UsageError as error:
        raise UsageError(error.line()) from error
    lend(paths, cards)
    sys.stdout.write(msgspec.json.encode(cards).decode())


def wait_admitted(paths: NodePaths) -> None:
    """Wait until a started node is connected or expelled. After a long stop it first renews its credentials. Raises TryLater."""

    async def is_settled() -> bool | None:
        rows = (await asyncio.to_thread(life.status, paths))["vos"]
        return all(row["out"] or (row["connected"] and not row.get("credentials_expired")) for row in rows) or None

    asyncio.run(Startup(paths, "xosd").wait(is_settled))


def down(paths: NodePaths) -> None:
    """Stop the node as a part of its whole grid. A node that has died before has lost its jobs by itself."""
    was_running = life.running_supervisor(paths)
    life.down(paths)
    if not was_running:
        return
    try:
        stop_mark.write(paths)
    except OSError as error:  # a full disk must not keep the rest of the grid running
        say(f"the interrupted jobs will use a retry: {error}")


def remove(paths: NodePaths) -> None:
    """Stop the node and delete its state."""
    life.down(paths)
    if paths.dir.exists():
        shutil.rmtree(paths.dir)


def _keep(paths: NodePaths) -> None:
    """Stop the node, copy its jobs' logs into the home, and print where they are."""
    life.down(paths)
    if is_node(paths) and life.keep_output(paths):
        sys.stdout.write(f"{kept_output()}\n")


def _serve(paths: NodePaths, port: int) -> None:
    """Start the node, and stay until the connection ends. Without traffic, sshd would hold the ports of a broken one for hours."""
    follow(paths, port)
    life.start_unless_running(paths)
    closed = select.poll()
    closed.register(1, 0)
    while not closed.poll(HEARTBEAT_S * 1000):
        os.write(1, b"\n")


def main(verb: str, folder: str, word: str = "") -> None:
    """Carry out one request. The token of `enrol` comes on standard input."""
    paths = NodePaths(Path(folder))
    verbs: dict[str, Callable[[NodePaths], object]] = {
        "enrol": lambda one: enrol(one, sys.stdin.readline(), word),
        "serve": lambda one: _serve(one, int(word)),
        "protect": lambda _one: sys.stdout.write(logout.protect().notice),
        "lend": lambda one: _lend_chosen(one, word),
        "lent": lambda one: sys.stdout.write(gpu_choice.wait_lent(one)),
        "down": down,
        "keep": _keep,
        "remove": remove,
    }
    try:
        verbs[verb](paths)
    except XosError as error:
        sys.exit(error.message)
    except OSError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
