"""This version beside the released one: what a start of `true` costs its node in CPU time, and how long 1 GiB takes through pipes.

Each version has a lab; they take turns. All that the node's cgroup uses counts, also for sandboxes that are prepared for later.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from xtreemos.lab import groups

ROOT = Path(__file__).resolve().parents[1]
RELEASED = "8ca72deb"
STARTS = 100
GIB = "dd if=/dev/zero bs=1M count=1024 status=none"
SINK = "dd of=/dev/null bs=1M status=none"
RUN = "xos run --node n2 --"


def used_ms(name: str) -> float:
    """Return the CPU time of a lab's node n2 so far."""
    words = (groups.lab_group(groups.trees()[0], name) / "n2/cpu.stat").read_text().split()
    return int(words[words.index("usage_usec") + 1]) / 1000


def lab(checkout: Path, name: str, command: str, *words: str) -> None:
    """Run one `xos lab` command of that version."""
    subprocess.run([checkout / ".venv/bin/xos", "lab", command, "--name", name, *words], check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)


def as_user(checkout: Path, name: str, script: str) -> None:
    lab(checkout, name, "exec", "n1", "--user", "alice", "--", "bash", "-eo", "pipefail", "-c", script)


def start_ms(checkout: Path, name: str) -> float:
    """Start programs one after the other; return what each has cost."""
    before = used_ms(name)
    as_user(checkout, name, f"for n in $(seq {STARTS}); do {RUN} true; done")
    return (used_ms(name) - before) / STARTS


def pipe_ms(script: str, checkout: Path, name: str) -> float:
    """Return how long a script takes, less the way into the lab."""
    began = time.perf_counter()
    as_user(checkout, name, ":")
    between = time.perf_counter()
    as_user(checkout, name, script)
    return (time.perf_counter() - between - (between - began)) * 1000


MEASURES: dict[str, Callable[[Path, str], float]] = {
    "CPU time of a start": start_ms,
    "1 GiB to a program": partial(pipe_ms, f"{GIB} | {RUN} {SINK}"),
    "1 GiB from a program": partial(pipe_ms, f"{RUN} {GIB} | {SINK}"),
    "1 GiB there and back": partial(pipe_ms, f"{GIB} | {RUN} cat | {SINK}"),
}


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    released = Path(subprocess.run([ROOT / "tools/released.sh", RELEASED], check=True, stdout=subprocess.PIPE, text=True).stdout.strip())
    labs = {f"cpu{os.getpid()}-ours": ROOT, f"cpu{os.getpid()}-released": released}
    with contextlib.ExitStack() as stack:
        for name, checkout in labs.items():
            stack.callback(lab, checkout, name, "down")
            lab(checkout, name, "up", "--nodes", "2", "--core", "1")
        print("| | XtreemOS | released | Ratio |\n|---|---|---|---|")
        for title, measure in MEASURES.items():
            samples = [[measure(checkout, name) for name, checkout in labs.items()] for _ in range(1 + rounds)][1:]
            ours, theirs = map(statistics.median, zip(*samples, strict=True))
            print(f"| {title} | {ours:,.1f} ms | {theirs:,.1f} ms | {ours / theirs:.2f} |", flush=True)


if __name__ == "__main__":
    main()
