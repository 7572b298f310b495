"""Executors for Python functions on one machine: the standard library's, and dask.distributed, installed into a venv of its own."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from driver import Driver
from entry import Contender, Entry, Sizes
from packages import python_with

CALLS = Path(__file__).resolve().parents[1] / "calls.py"
LABELS = {"processes": "ProcessPoolExecutor", "dask": "dask.distributed"}


def calls_entry(label: str, driver: Driver, kind: str, size: Sizes, python: str = sys.executable) -> Entry:
    """A row of the table of function calls."""
    count = size.jobs * 20
    return Entry("calls", label, driver, {"op": "told", "argv": [python, str(CALLS), kind, str(count)]}, size.batch_rounds, amount=count)


class Pools(Contender):
    """Two processes of this machine each: no other machine, no rights, no limits."""

    name = "Executors"

    def __init__(self) -> None:
        self.driver: Driver | None = None
        self.pythons = {"processes": sys.executable}
        self.missing = ""

    def open(self, work: Path, sizes: Sizes) -> None:
        del work
        self.sizes = sizes
        self.driver = Driver([])
        try:
            self.pythons["dask"] = python_with("distributed")
        except subprocess.CalledProcessError as error:
            self.missing = error.stderr.strip().rpartition("\n")[2]

    def entries(self) -> list[Entry]:
        assert self.driver is not None
        return [calls_entry(LABELS[kind], self.driver, kind, self.sizes, python) for kind, python in self.pythons.items()]

    def facts(self) -> list[str]:
        dask = f"dask.distributed could not be installed: {self.missing}" if self.missing else "dask.distributed with a local cluster"
        return [f"ProcessPoolExecutor and {dask}: two processes on this machine, no network hop"]

    def close(self) -> None:
        if self.driver:
            self.driver.close()
