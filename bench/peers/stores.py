"""The rows that every store has: `bench/stores.py` is the load."""

from __future__ import annotations

import sys
from pathlib import Path

from driver import Driver
from entry import Entry, Sizes

STORES = Path(__file__).resolve().parents[1] / "stores.py"


def store_entries(
    label: str, driver: Driver, url: str, sizes: Sizes, *, counter: str = "", python: str = sys.executable
) -> list[Entry]:
    """Return a row for each load. `counter`: the label of the counter's row, if it is another."""
    count, labels = sizes.operations, {"transfers": label, "transfers-ten": label, "tickets": counter or label}
    return [
        Entry(
            load,
            name,
            driver,
            {"op": "told", "argv": [python, str(STORES), load, url, str(count)]},
            sizes.batch_rounds,
            amount=count,
        )
        for load, name in labels.items()
    ]


def stream_entry(label: str, driver: Driver, url: str, sizes: Sizes) -> Entry:
    """Return the row of a store that keeps messages."""
    count = 5 * sizes.operations
    ask = {"op": "told", "argv": [sys.executable, str(STORES), "stream", url, str(count)]}
    return Entry("stream", label, driver, ask, sizes.batch_rounds, amount=count)
