"""What a contender hands to the benchmark: entries to measure, and facts for the log. Data only."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from driver import Driver

Request = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Sizes:
    """How much to measure: rounds, jobs, bytes, keystrokes a round, seconds, operations of a store.

    `jobs` are listed or form an array. `single_jobs` are submitted one by one, and are all that an untuned Slurm gets.
    """

    rounds: int
    slow_rounds: int
    cold_rounds: int
    jobs: int
    single_jobs: int
    batch_rounds: int
    pipe_bytes: int
    pipe_rounds: int
    echo_rounds: int
    keystrokes: int
    idle_s: float
    operations: int  # a multiple of 200, so that the threads and batches of stores.py divide it
    messages: int = 500_000  # less than our servers keep for a reader that falls behind, so that a busy machine loses none


FULL = Sizes(40, 30, 15, 1000, 200, 3, 512 << 20, 3, 10, 40, 10.0, 2000)
QUICK = Sizes(3, 3, 3, 50, 10, 1, 32 << 20, 1, 2, 25, 1.0, 400, 100_000)


@dataclass(slots=True)
class Entry:
    """One thing to measure again and again: a row of one table.

    `ask` is the request to the driver (with `op`), answered with `s` (seconds) or `samples` (list of seconds). `amount` is the
    jobs or bytes one measurement moves, for rates. `before` and `after` are requests made once around all rounds.
    `cpu_samples` are the whole machine's CPU seconds in each round, for the groups that have such a row.
    """

    group: str
    label: str
    driver: Driver
    ask: Request
    rounds: int
    amount: int = 0
    before: Request | None = None
    after: Request | None = None
    samples: list[float] = field(default_factory=list)
    cpu_samples: list[float] = field(default_factory=list)
    failure: str = ""


class Contender(Protocol):
    """One installation of one system, set up for the benchmark only."""

    name: str

    def open(self, work: Path, sizes: Sizes) -> None:
        """Install nothing; start everything. A failure raises and `close` is called all the same."""

    def entries(self) -> list[Entry]:
        """Return what it takes part in."""

    def facts(self) -> list[str]:
        """Return lines for the log: version, what it does and does not do."""

    def configuration(self) -> dict[str, str]:
        """Return the configuration files by name, as printed in the log; by default there are none."""
        return {}

    def daemons(self) -> list[tuple[str, Driver]]:
        """Return (where, driver) for each place whose idle processes are to be weighed; by default there are none."""
        return []

    def close(self) -> None:
        """Stop everything and leave nothing behind."""
