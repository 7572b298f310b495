"""Waiting times and utilization under a mixed load, beside Slurm with multifactor priority: `python bench/sharing.py`.

Each system has three nodes of eight units. One user floods them with jobs of one unit, a light user submits such a job now and
then, and a third user submits a few jobs of six units. A unit is a CPU in Slurm, and an eighth of a node's memory in XtreemOS,
whose nodes book only the cores that they really have. The jobs sleep, and both systems get the same jobs at the same time.

Each job writes when it was submitted and when it started, so neither system is measured by its own records. The measurement
begins when Slurm has charged the flood to its user, which it does once a minute. A round is a window of 40 s, in which the light
user submits ten jobs and the third user one.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import progress
from driver import Driver, MeasureFailed
from entry import QUICK
from packages import install_packages
from peers.ours import XOS
from peers.slurm_fair import FairSlurm
from results import Results, recording
from xtreemos.lab import lab, product, store

NODES, UNITS, LARGE_UNITS = 3, 8, 6
HEAVY, LIGHT, LARGE = USERS = "alice", "bob", "carol"
LIGHT_EVERY_S, LARGE_EVERY_S = 4, 40
JOB_S_MIN, JOB_S_MEAN, JOB_S_MAX = 8, 12, 16
WAIT_S_MAX = 150
JOB = f"""\
#!/bin/sh
# Arguments: the time of submission, the units, and a number that chooses the job's length.
tenths=$(({10 * JOB_S_MIN} + ($3 + ${{XOS_INDEX:-${{SLURM_ARRAY_TASK_ID:-0}}}}) * 31 % {10 * (JOB_S_MAX - JOB_S_MIN) + 1}))
length=$((tenths / 10)).$((tenths % 10))
echo "$1 $(date +%s.%N) $length $2"
exec sleep $length
"""


class Start(NamedTuple):
    """The line that a job writes."""

    submitted_at: float
    started_at: float
    length_s: float
    units: float


@dataclass(frozen=True, slots=True)
class System:
    """`command(units, count)` returns the words that submit jobs. `drivers` has a session of each user, in the user's home."""

    name: str
    drivers: dict[str, Driver]
    command: Callable[[int, int], list[str]]

    def prepare(self) -> None:
        for driver in self.drivers.values():
            driver.ask("text", argv=["sh", "-ec", 'mkdir out; printf %s "$1" >job.sh; chmod +x job.sh', "sh", JOB])

    def submit(self, user: str, number: int, count: int = 1) -> None:
        units = LARGE_UNITS if user == LARGE else 1
        self.drivers[user].ask("text", argv=[*self.command(units, count), "./job.sh", str(time.time()), str(units), str(number)])

    def starts(self, user: str) -> list[Start]:
        text = self.drivers[user].ask("text", argv=["find", "out", "-type", "f", "-exec", "cat", "{}", "+"])["text"]
        return [Start(*map(float, line.split())) for line in text.splitlines()]


def open_ours(stack: contextlib.ExitStack) -> System:
    """Start a lab, and add the third user."""
    name = f"sharing{os.getpid()}"
    stack.callback(lab.down, name)
    lab.up(name, nodes=NODES, sites=1, core=1, say=lambda _line: None)
    made, passwords = store.load(name), store.load_users(name)
    store.save_users(name, passwords | {LARGE: passwords[LIGHT]})
    product.accept(made, made.nodes[0], product.invite_user(made, made.nodes[0], HEAVY, LARGE), passwords[LIGHT])
    drivers = {
        user: stack.enter_context(contextlib.closing(Driver([XOS, "lab", "exec", "n1", "--name", name, "--user", user, "--"])))
        for user in USERS
    }
    memory_bytes = json.loads(drivers[HEAVY].ask("text", argv=["xos", "nodes", "--json"])["text"])[0]["memory"]
    unit_mib = int(memory_bytes / (UNITS + 0.95)) >> 20  # leaves room for the node's reserve, but not for another unit

    def command(units: int, count: int) -> list[str]:
        array = ["--count", str(count)] if count > 1 else []
        return ["xos", "sub", "--memory", f"{units * unit_mib}M", "--time", "1m", "-o", "out/%j", *array, "--"]

    return System("XtreemOS", drivers, command)


def open_slurm(slurm: FairSlurm, stack: contextlib.ExitStack) -> System:
    """Start Slurm in its box."""
    work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-sharing-")))
    work.chmod(0o755)
    stack.callback(slurm.close)
    slurm.open(work, QUICK)
    drivers = {user: stack.enter_context(contextlib.closing(Driver(slurm.as_user(user)))) for user in USERS}

    def command(units: int, count: int) -> list[str]:
        return ["sbatch", "-Q", "-c", str(units), "-t", "1", "-o", "out/%j", *([f"--array=0-{count - 1}"] if count > 1 else [])]

    return System(slurm.name, drivers, command)


def until(holds: Callable[[], bool], what: str) -> None:
    """Poll a condition. MeasureFailed: it stayed false while the machine was idle."""
    try:
        progress.until(f"the state in which {what}", holds, idle_s=WAIT_S_MAX)
    except progress.Stalled as error:
        raise MeasureFailed(str(error)) from error


def arrivals(seed: int, window_s: int) -> list[tuple[float, str]]:
    """Return (seconds after the beginning, user) of the jobs that compete with the flood, in their order."""
    rng = random.Random(seed)
    periods = {LIGHT: LIGHT_EVERY_S, LARGE: LARGE_EVERY_S}
    return sorted(
        ((turn + rng.random()) * every_s, user) for user, every_s in periods.items() for turn in range(window_s // every_s)
    )


def play(system: System, plan: list[tuple[float, str]], began_at: float, window_s: int) -> dict[str, list[Start]]:
    """Submit each job at its time, and return the starts by user when all these jobs have started."""
    for number, (after_s, user) in enumerate(plan):
        time.sleep(max(0.0, began_at + after_s - time.time()))
        system.submit(user, number)
    time.sleep(max(0.0, began_at + window_s - time.time()))
    until(lambda: len(system.starts(LIGHT)) + len(system.starts(LARGE)) == len(plan), f"{system.name} has started all jobs")
    return {user: system.starts(user) for user in USERS}


def utilization(starts: list[Start], began_at: float, window_s: float) -> float:
    """Return the fraction of all units that jobs occupied in the window. MeasureFailed: the system has not the intended size."""
    changes = sorted(
        change for one in starts for change in ((one.started_at, one.units), (one.started_at + one.length_s, -one.units))
    )
    occupied = peak = unit_s = 0.0
    for at, units in changes:
        occupied += units
        peak = max(peak, occupied)
        unit_s += units * min(window_s, max(0.0, began_at + window_s - at))
    if peak != NODES * UNITS:
        raise MeasureFailed(f"at most {peak:g} units were occupied at once, not {NODES * UNITS}")
    return unit_s / (NODES * UNITS * window_s)


def record(results: Results, name: str, starts: dict[str, list[Start]], began_at: float, rounds: int) -> None:
    """Add the figures of one system. A wait belongs to the round in which its job was to be submitted."""
    for user, row in ((LIGHT, "mean wait of the light user"), (LARGE, "wait of a large job")):
        waits = [one.started_at - one.submitted_at for one in sorted(starts[user])]
        count = len(waits) // rounds
        results.add("sharing", row, name, "s", *(statistics.mean(waits[at : at + count]) for at in range(0, len(waits), count)))
    every = [one for user in USERS for one in starts[user]]
    for number in range(rounds):
        results.add("sharing", "utilization", name, "%", 100 * utilization(every, began_at + number * LARGE_EVERY_S, LARGE_EVERY_S))


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--seed", type=int, default=1, help="chooses the times of the submissions")
    options = parser.parse_args()
    window_s = options.rounds * LARGE_EVERY_S
    install_packages()
    slurm = FairSlurm(nodes=NODES, cpus=UNITS, users=USERS)
    with recording(options) as results, contextlib.ExitStack() as stack:
        systems = [open_ours(stack), open_slurm(slurm, stack)]
        for system in systems:
            system.prepare()
        for system in systems:
            system.submit(HEAVY, 0, count=(window_s + 2 * WAIT_S_MAX) * NODES * UNITS // JOB_S_MEAN)
        until(lambda: all(len(system.starts(HEAVY)) > 2 * NODES * UNITS for system in systems), "the flood runs")
        until(lambda: (shares := slurm.fair_shares())[HEAVY] < min(shares[LIGHT], shares[LARGE]), "Slurm has charged the flood")
        plan, began_at = arrivals(options.seed, window_s), time.time()
        with ThreadPoolExecutor(len(systems)) as pool:
            playing = {system.name: pool.submit(play, system, plan, began_at, window_s) for system in systems}
            for name, future in playing.items():
                record(results, name, future.result(), began_at, options.rounds)
        print(f"Slurm's fair share factors at the end: {slurm.fair_shares()}")


if __name__ == "__main__":
    main()
