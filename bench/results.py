"""The results of one benchmark: its samples, and the circumstances in which they were taken.

A script measures inside `with recording(options) as results`, and calls `results.add` for each sample. The tables are then printed,
and the record goes to the file that `make bench` names in BENCH_RESULTS, or to build/bench/last-SCRIPT.json.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import platform
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec

import progress
import report
from stats import Figure

ROOT = Path(__file__).resolve().parents[1]
OUT = ROOT / "build" / "bench"
IDLE_LOAD_MAX = 0.1
"""The busy share of all processors up to which a machine counts as idle. A load average would still show the previous benchmark."""
LOAD_WINDOW_S = 2.0
PEERS = {
    "Slurm": "slurm-wlm",
    "OpenSSH": "openssh-server",
    "NFS-Ganesha": "nfs-ganesha",
    "GlusterFS": "glusterfs-server",
    "Redis": "redis-server",
    "etcd": "etcd-server",
}


class Results(msgspec.Struct):
    """One run of one script. `sizes` are its options, and `loads` the busy share of the processors before and after it."""

    command: str
    date: str
    hardware: str
    sizes: dict[str, Any] = {}
    versions: dict[str, str] = {}
    loads: list[float] = []
    figures: list[Figure] = []

    def add(self, table: str, row: str, contender: str, unit: str, *samples: float) -> None:
        """Add the samples of one or more rounds. The first contender of a row is the one that the others are compared with."""
        figure = next((one for one in self.figures if (one.table, one.row, one.contender) == (table, row, contender)), None)
        if figure is None:
            self.figures.append(figure := Figure(table, row, contender, unit, []))
        figure.samples.extend(float(f"{sample:.4g}") for sample in samples)


@contextlib.contextmanager
def recording(options: argparse.Namespace, **sizes: Any) -> Iterator[Results]:
    """Collect the results of a block, which also sets up and removes all that it measures. A block that raises leaves no record."""
    for number in (signal.SIGTERM, signal.SIGHUP):  # so that labs are taken down then, too
        signal.signal(number, lambda caught, _frame: sys.exit(128 + caught))
    script = Path(sys.argv[0])
    path = Path(os.environ.get("BENCH_RESULTS") or OUT / f"last-{script.stem}.json")
    OUT.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    command = shlex.join([f"bench/{script.name}", *sys.argv[1:]])
    results = Results(command, f"{datetime.now(UTC):%Y-%m-%d}", hardware(), vars(options) | sizes, loads=[settled_load()])
    try:
        yield results
    finally:
        print(f"\n{report.tables(results.figures)}\n", flush=True)
    results.loads.append(settled_load())
    results.versions |= versions()
    path.write_bytes(msgspec.json.encode(results))
    print(f"{results.hardware}; {results.loads[0]:.0%} busy before and {results.loads[1]:.0%} after. The samples are in {path}.")


def settled_load() -> float:
    """Return the busy share of the processors, after waiting up to BENCH_SETTLE_S seconds for an idle machine."""
    deadline_s = time.monotonic() + float(os.environ.get("BENCH_SETTLE_S", "0"))
    while True:
        began_s, before_s = time.monotonic(), progress.busy_s()
        time.sleep(LOAD_WINDOW_S)
        share = (progress.busy_s() - before_s) / (time.monotonic() - began_s) / (os.cpu_count() or 1)
        if share <= IDLE_LOAD_MAX or time.monotonic() > deadline_s:
            return round(share, 3)


def hardware() -> str:
    """Describe this machine."""
    processors = _text("/proc/cpuinfo")
    model = _field(processors, "model name", ":") or platform.machine()
    memory_gib = int(_field(_text("/proc/meminfo"), "MemTotal", ":").split()[0]) / 2**20
    kind = "a virtual machine" if "hypervisor" in processors else "a machine"
    disk = subprocess.check_output(["findmnt", "-no", "FSTYPE", "-T", ROOT], text=True).split()[0]
    system = _field(_text("/etc/os-release"), "PRETTY_NAME", "=").strip('"') or "Linux"
    return (
        f"{kind} with {os.cpu_count()} cores ({model}), {memory_gib:.0f} GiB of memory, {disk}, {system}, "
        f"Linux {platform.release().partition('-')[0]} and Python {platform.python_version()}"
    )


def versions() -> dict[str, str]:
    """Return the upstream version of each compared system that is installed."""
    query = ["dpkg-query", "-W", "-f", "${Package} ${source:Upstream-Version}\n", *PEERS.values()]
    lines = subprocess.run(query, check=False, capture_output=True, text=True).stdout.splitlines()
    found = dict(line.partition(" ")[::2] for line in lines)
    return {name: found[package] for name, package in PEERS.items() if found.get(package)}


def _field(text: str, name: str, separator: str) -> str:
    return next((line.partition(separator)[2].strip() for line in text.splitlines() if line.startswith(name)), "")


def _text(path: str) -> str:
    return Path(path).read_text(encoding="utf-8", errors="replace")
