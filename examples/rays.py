"""A ray tracer on all machines of the VO, whose picture grows in the terminal: `python3 rays.py [RAYS-A-PIXEL]`.

This program puts the scene into shared objects, keeps a painter on each machine that is there, and shows what they have painted.
"""

import contextlib
import os
import random
import shutil
import sys
import threading
import time
from collections import Counter
from pathlib import Path

from painter import TILE
from xtreemos import oss
from xtreemos.errors import XosError
from xtreemos.jobs import Jobs, Wanted

BALLS = [
    ((0, -1000, 0), 1000, (0.9, 0.9, 0.8), 0.1),
    ((0, 1.2, 6.5), 1.2, (0.9, 0.9, 0.9), 0.85),
    ((-2.1, 0.8, 5.2), 0.8, (1.0, 0.05, 0.05), 0.15),
    ((2.0, 0.7, 4.9), 0.7, (0.05, 0.2, 1.0), 0.15),
    ((0.5, 0.35, 3.9), 0.35, (1.0, 0.7, 0.0), 0.1),
]
UNPAINTED = bytes([30, 30, 30]) * TILE * TILE


class Painters(threading.Thread):
    """Sees to it that each machine has a painter: also one that joins, or comes back."""

    def __init__(self, space: str) -> None:
        super().__init__(daemon=True)
        self.jobs, self.space, self.over = Jobs(), space, threading.Event()
        self.hired: dict[str, str] = {}
        self.nodes: list[str] = []
        self.trouble = ""

    def run(self) -> None:
        while not self.over.is_set():
            try:
                self.hire()
                self.trouble = ""
            except XosError as error:  # for instance while a core node dies; the painters go on
                self.trouble = error.line()
            self.over.wait(1.0)

    def hire(self) -> None:
        self.nodes, known = self.jobs.nodes(), self.jobs.look()
        command = ["python3", str(Path(__file__).resolve().with_name("painter.py")), self.space]
        for node in self.nodes:
            job = known.get(self.hired.get(node, ""))
            if job is None or job.state.is_end:
                [self.hired[node]] = self.jobs.submit(
                    Wanted(command, name="painter", node=node, env={"PYTHONPATH": "/run/xos/app"})
                )

    def dismiss(self) -> None:
        self.over.set()
        self.join()
        self.jobs.cancel([self.hired[node] for node in self.nodes if node in self.hired])


def picture(tiles: dict[int, bytes], width: int, height: int) -> str:
    """Return lines for a terminal. A character is two pixels: its upper half, and its background."""

    def colour(x: int, y: int) -> str:
        at = 3 * (y % TILE * TILE + x % TILE)
        return "2;{};{};{}".format(*tiles.get(y // TILE * (width // TILE) + x // TILE, UNPAINTED)[at : at + 3])

    rows = ("".join(f"\x1b[38;{colour(x, y)};48;{colour(x, y + 1)}m▀" for x in range(width)) for y in range(0, height, 2))
    return "".join(f"{row}\x1b[m\n" for row in rows)


def watch(space: oss.Space, painters: Painters, count: int) -> None:
    """Show the picture until it is whole. Looking asks nobody: this process has a copy of the space."""
    tiles, shown = {}, ""
    while len(tiles) < count:
        time.sleep(0.2)
        tiles = {int(name.removeprefix("tile ")): space[name] for name in space if name.startswith("tile ")}
        by = Counter(tile.node for tile in tiles.values())
        nodes = [
            f"{node}: {by[node]}{'' if node in painters.nodes else ' (off)'}" for node in sorted({*painters.nodes, *painters.hired})
        ]
        text = picture({number: tile.pixels for number, tile in tiles.items()}, *space["scene"].size)
        text += "   ".join([f"{len(tiles)} of {count} tiles", *nodes, painters.trouble])
        if text != shown:
            print(f"\x1b[H{text}\x1b[J", flush=True)
        shown = text


def main(rays: int = 1000) -> None:
    columns, lines = shutil.get_terminal_size()
    width, height = min(columns, 160) // TILE * TILE, min(2 * lines - 6, 80) // TILE * TILE
    count = width * height // TILE**2
    name = f"demo.rays.{os.urandom(4).hex()}"
    space, painters = oss.space(name), Painters(name)
    with oss.transaction():
        scene = space["scene"]
        scene.balls, scene.lamp, scene.size, scene.rays = BALLS, (-7, 8, -2), (width, height), rays
        space["work"].todo = random.sample(range(count), count)
    painters.start()
    try:
        print("\x1b[2J", end="")
        watch(space, painters, count)
    finally:
        painters.dismiss()
        oss.remove(name)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        main(*map(int, sys.argv[1:]))
