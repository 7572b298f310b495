"""HyperQueue from its makers' PyPI package, installed into a venv of its own, in a box without a network."""

from __future__ import annotations

from pathlib import Path

from box import Box
from driver import Driver
from entry import Contender, Entry, Sizes
from packages import python_with

TASKS = Path(__file__).resolve().parents[1] / "hyperqueue_tasks.py"
VERSION = "0.27.0"
KEEPS_OUTPUT = {"HyperQueue": True, "HyperQueue, output discarded": False}


class HyperQueue(Contender):
    """Its server, one worker and the client in one process, which is the only form that the package has."""

    name = "HyperQueue"

    def __init__(self) -> None:
        self.box: Box | None = None
        self.driver: Driver | None = None

    def open(self, work: Path, sizes: Sizes) -> None:
        self.sizes = sizes
        python = python_with("hyperqueue", VERSION)
        self.box = Box("hyperqueue")
        self.box.call(["hostname", "localhost"])  # the worker connects to this name
        self.driver = Driver(self.box.inside(["env", "TQDM_DISABLE=1"]), [python, "-I", str(TASKS), str(work)])
        self.driver.ask("tasks", count=1, keeps_output=True)

    def entries(self) -> list[Entry]:
        assert self.driver is not None
        jobs, rounds = self.sizes.jobs, self.sizes.batch_rounds
        return [
            Entry("batch-array", label, self.driver, {"op": "tasks", "count": jobs, "keeps_output": keeps}, rounds, amount=jobs)
            for label, keeps in KEEPS_OUTPUT.items()
        ]

    def facts(self) -> list[str]:
        return [f"HyperQueue {VERSION}: one process, no journal, no sandbox"]

    def close(self) -> None:
        if self.driver:
            self.driver.close()
        if self.box:
            self.box.close()
