"""Starts, job lists, terminals, pipes, messages and objects of XtreemOS and its peers: `python bench/run.py`.

Every contender is set up for this run only, measured by the same program (`inner.py`) in turns (A B C A B C ...), and removed.
The output has the settings of every contender. The exit code is 1 if a contender or a row has failed.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import progress
from driver import Driver, MeasureFailed
from entry import FULL, QUICK, Contender, Entry, Sizes
from packages import install_packages
from peers import hyperqueue
from peers.crun import Crun, Local
from peers.etcd import Etcd
from peers.ours import Ours, Released
from peers.pools import Pools
from peers.ray import Ray
from peers.redis import Redis
from peers.slurm import Slurm
from peers.ssh import Ssh
from results import OUT, Results, recording

CPU_ROWS = {"batch-array": "CPU time of an array's task"}
CLEAN_UP_S = 1.0  # the CPU time of a round includes this time after its end, in which daemons remove what the jobs have left
CONTENDERS: dict[str, Callable[[], Contender]] = {
    "xos": Ours,
    "xos-released": Released,
    "ssh": Ssh,
    "slurm": lambda: Slurm(tuned=True),
    "slurm-plain": lambda: Slurm(tuned=False),
    "hyperqueue": hyperqueue.HyperQueue,
    "redis": Redis,
    "etcd": Etcd,
    "ray": Ray,
    "crun": Crun,
    "local": Local,
    "pools": Pools,
}
GROUPS = {  # the key of an entry's group: its table, its row and its unit
    "pty": ("programs", "`true` on a terminal, from start to exit", "s"),
    "plain": ("programs", "`true` without a terminal, from start to exit", "s"),
    "ps-ended": ("programs", "listing the ended jobs", "s"),  # first: `ps` leaves ended jobs
    "ps": ("programs", "listing the jobs", "s"),
    "batch-one": ("programs", "short jobs, submitted one by one", "jobs/s"),
    "batch-array": ("programs", "short jobs, submitted as an array", "jobs/s"),
    "echo": ("terminal", "from a keystroke to its echo", "s"),
    "pipe-in": ("terminal", "a remote program's input", "MB/s"),
    "pipe-out": ("terminal", "a remote program's output", "MB/s"),
    "pipe-through": ("terminal", "through a remote `cat`, counted one way", "MB/s"),
    "calls": ("programs", "calls of a Python function", "calls/s"),
    "topics": ("messages", "messages, published and received", "messages/s"),
    "stream": ("messages", "durable messages", "messages/s"),
    "transfers": ("messages", "transactions in one group", "transactions/s"),
    "transfers-ten": ("messages", "transactions in ten groups", "transactions/s"),
    "tickets": ("messages", "calls of a counter", "calls/s"),
    "handover": ("messages", "objects of 64 KiB, stored and then read by a worker", "objects/s"),
    "kill": ("programs", "from the kill command to the end of the job's client", "s"),
    "cold": ("programs", "the first `true` after a login, or on a new connection", "s"),
}


def main() -> int:
    """Entry point."""
    options = parse()
    if os.geteuid() != 0:
        print("bench: needs root, for the network namespaces of the peers", file=sys.stderr)
        return 77
    sizes = QUICK if options.quick else FULL
    install_packages()
    problems: list[str] = []
    with recording(options, **dataclasses.asdict(sizes)) as results, contextlib.ExitStack() as stack:
        remove_leftovers()
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=f"work-{os.getpid()}-", dir=OUT)))
        results.versions[hyperqueue.HyperQueue.name] = hyperqueue.VERSION
        contenders = []
        for key in options.only or CONTENDERS:
            contender = CONTENDERS[key]()
            stack.callback(contender.close)
            if start(contender, work / key, sizes, problems):
                contenders.append(contender)
        if not options.group or "idle" in options.group:
            weigh(contenders, sizes, results)
        entries = [entry for contender in contenders for entry in contender.entries()]
        for group in (group for group in GROUPS if group in (options.group or GROUPS)):
            measure([entry for entry in entries if entry.group == group], results, problems)
    print(*problems, sep="\n", file=sys.stderr)
    return 1 if problems else 0


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="small sizes")
    parser.add_argument("--only", action="extend", nargs="+", choices=list(CONTENDERS), help="only these contenders")
    parser.add_argument("--group", action="extend", nargs="+", choices=["idle", *GROUPS], help="only these rows")
    return parser.parse_args()


def remove_leftovers() -> None:
    """Remove the folders of benchmarks that were killed; their processes and namespaces ended with them."""
    for folder in OUT.glob("work-*-*"):
        if not Path(f"/proc/{folder.name.split('-')[1]}").exists():
            shutil.rmtree(folder, ignore_errors=True)


def start(contender: Contender, work: Path, sizes: Sizes, problems: list[str]) -> bool:
    """Open one contender and print its settings. If it cannot be opened, note why, so that the others are still measured."""
    began = time.perf_counter()
    work.mkdir()
    try:
        contender.open(work, sizes)
    except (RuntimeError, OSError, subprocess.SubprocessError, MeasureFailed) as error:
        problems.append(f"{contender.name}: not measured: {' '.join(str(error).split())[-500:]}")
        return False
    print(f"bench: {contender.name} is ready after {time.perf_counter() - began:.1f} s", *contender.facts(), sep="\n", flush=True)
    for name, text in contender.configuration().items():
        print(f"--- {name}\n{text}")
    return True


def weigh(contenders: list[Contender], sizes: Sizes, results: Results) -> None:
    """Measure the memory and the CPU time of the daemons, before anything else has run. A login's agent is not counted."""
    places = dict(place for contender in contenders for place in contender.daemons())
    skip = [str(Path(__file__).parent), "inner.py", "boxinit"]

    def look(driver: Driver) -> list[dict[str, Any]]:
        return driver.ask("daemons", seconds=sizes.idle_s, skip=skip)["rows"]

    for _round in range(sizes.batch_rounds):
        with ThreadPoolExecutor() as pool:
            found = dict(zip(places, pool.map(look, places.values()), strict=True))
        for where, rows in found.items():
            print(f"bench: {where}:", ", ".join(f"{row['name']} {row['pss_bytes'] / 1e6:.1f} MB" for row in rows))
            daemons = [row for row in rows if row["name"] != "agent"]
            results.add("idle", "memory (PSS)", where, "MB", sum(row["pss_bytes"] for row in daemons) / 1e6)
            results.add("idle", "share of one core", where, "%", 100 * sum(row["cpu"] for row in daemons))


def measure(entries: list[Entry], results: Results, problems: list[str]) -> None:
    """All rounds of one row, contenders taking turns; the order rotates, so that nobody always follows the same one."""
    for entry in entries:
        attempt(entry, entry.before, keep=False)
        if entry.group not in {"cold", "batch-one", "batch-array", "pipe-in", "pipe-out", "pipe-through"}:
            attempt(entry, entry.ask, keep=False)  # warm up
    for number in range(max((entry.rounds for entry in entries), default=0)):
        turn = number % len(entries)
        for entry in entries[turn:] + entries[:turn]:
            if number < entry.rounds:
                attempt(entry, entry.ask, keep=True)
    for entry in entries:
        attempt(entry, entry.after, keep=False)
        table, row, unit = GROUPS[entry.group]
        amount = entry.amount / 1e6 if unit == "MB/s" else entry.amount
        if entry.failure:
            problems.append(f"{entry.group}: {entry.label}: {entry.failure}")
        else:
            results.add(table, row, entry.label, unit, *(amount / took_s if amount else took_s for took_s in entry.samples))
            for used_s in entry.cpu_samples:
                results.add(table, CPU_ROWS[entry.group], entry.label, "s", used_s / amount)
        print(f"bench: {time.strftime('%H:%M:%S')} {entry.group:13} {entry.label:36} {entry.failure or 'done'}", flush=True)


def attempt(entry: Entry, request: dict[str, Any] | None, *, keep: bool) -> None:
    """Make one request of an entry. After a failure nothing more is asked: a half-broken row is not a result."""
    if request is None or (entry.failure and request is not entry.after):
        return
    before_s = progress.cpu_s()
    try:
        answer = entry.driver.ask(**request)
    except MeasureFailed as error:
        entry.failure = entry.failure or str(error)
        return
    if keep:
        entry.samples.append(statistics.median(answer["samples"]) if "samples" in answer else answer["s"])
    if keep and entry.group in CPU_ROWS:
        time.sleep(CLEAN_UP_S)
        entry.cpu_samples.append(progress.cpu_s() - before_s)


if __name__ == "__main__":
    sys.exit(main())
