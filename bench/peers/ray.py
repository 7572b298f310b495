"""Ray on one machine, installed into a venv of its own, in a box without a network."""

from __future__ import annotations

import sys
from pathlib import Path

from box import Box
from driver import Driver
from entry import Contender, Entry, Sizes
from packages import python_with

HANDOVER = Path(__file__).resolve().parents[1] / "handover.py"


def handover_entry(label: str, driver: Driver, kind: str, sizes: Sizes, python: str = sys.executable) -> Entry:
    """A row of the table of objects that are handed over."""
    count = sizes.jobs // 2
    return Entry(
        "handover",
        label,
        driver,
        {"op": "told", "argv": [python, str(HANDOVER), kind, str(count)]},
        sizes.batch_rounds,
        amount=count,
    )


class Ray(Contender):
    """Its object store and one worker, started for each round."""

    name = "Ray"

    def __init__(self) -> None:
        self.box: Box | None = None
        self.driver: Driver | None = None

    def open(self, work: Path, sizes: Sizes) -> None:
        del work
        self.sizes = sizes
        self.python = python_with("ray")
        self.box = Box("ray")
        self.version = self.box.call([self.python, "-c", "from importlib.metadata import version; print(version('ray'))"]).strip()
        self.driver = Driver(self.box.inside([]))

    def entries(self) -> list[Entry]:
        assert self.driver is not None
        return [handover_entry("Ray, one machine", self.driver, "ray", self.sizes, self.python)]

    def facts(self) -> list[str]:
        return [f"Ray {self.version}: one machine, nothing on a disk"]

    def close(self) -> None:
        if self.driver:
            self.driver.close()
        if self.box:
            self.box.close()
