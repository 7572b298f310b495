"""This version beside a released one: the cost of a start of `true` and of an array's task, the pause of a move, and the time of 1 GiB through pipes.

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

import moves
from xtreemos.foundation import releases
from xtreemos.lab import groups

ROOT = Path(__file__).resolve().parents[1]
RELEASES = (ROOT / "tests/released/commits").read_text().split()[::2]
MOVES = 4
MOVE = "pause of a move"
STARTS = 100
TASKS = 2000
GIB = "dd if=/dev/zero bs=1M count=1024 status=none"
SINK = "dd of=/dev/null bs=1M status=none"
RUN = "xos run --node n2 --"
SUBMISSIONS = f"xos wait $(for n in $(seq {STARTS}); do xos sub --node n2 -- true; done)"
IN_NEW_FOLDER = "cd $(mktemp -dp ~)"
WRITING_ARRAY = f"{IN_NEW_FOLDER}; xos wait $(xos sub --count 1000 -o out.%a -- echo result)"
WRITING_JOB = f"{IN_NEW_FOLDER}; xos wait $(xos sub --node n2 -- sh -c 'for n in $(seq 5000); do echo $n >$n; done')"


def used_ms(name: str, node: str = "n2") -> float:
    """Return the CPU time of a lab's node so far."""
    words = (groups.lab_group(groups.trees()[0], name) / node / "cpu.stat").read_text().split()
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


def both_ms(script: str, count: int, checkout: Path, name: str) -> float:
    """Return the CPU time of both nodes for each of a script's jobs. The agent and the manager run on n1."""
    before = used_ms(name, "n1") + used_ms(name)
    as_user(checkout, name, script)
    return (used_ms(name, "n1") + used_ms(name) - before) / count


def pipe_ms(script: str, checkout: Path, name: str) -> float:
    """Return how long a script takes, less the way into the lab."""
    began = time.perf_counter()
    as_user(checkout, name, ":")
    between = time.perf_counter()
    as_user(checkout, name, script)
    return (time.perf_counter() - between - (between - began)) * 1000


def wait_ms(options: str, checkout: Path, name: str) -> float:
    """Return how long a start takes for its user."""
    return pipe_ms(f"for n in $(seq {STARTS}); do xos run --node n2 {options} -- true; done", checkout, name) / STARTS


def pause_ms(checkout: Path, name: str) -> float:
    """Return how long an idle Python program stands still when it moves, by its own clock."""
    with moves.mover(moves.ours(name, 0, MOVES, python=str(checkout / ".venv/bin/python")), MOVES) as pauses:
        return statistics.median(pauses) * 1000


MEASURES: dict[str, Callable[[Path, str], float]] = {
    "CPU time of a start": start_ms,
    "CPU time of a start, on both nodes": partial(both_ms, f"for n in $(seq {STARTS}); do {RUN} true; done", STARTS),
    "CPU time of an array's task, on both nodes": partial(both_ms, f"xos wait $(xos sub --node n2 --count {TASKS} -- true)", TASKS),
    "CPU time of a submitted job, on both nodes": partial(both_ms, SUBMISSIONS, STARTS),
    "time of a start": partial(wait_ms, ""),
    "time of a start in a new sandbox": partial(wait_ms, "--memory 1G"),
    "an array of 1,000 tasks that write by -o": partial(pipe_ms, WRITING_ARRAY),
    "a detached job that writes 5,000 files": partial(pipe_ms, WRITING_JOB),
    MOVE: pause_ms,
    "1 GiB to a program": partial(pipe_ms, f"{GIB} | {RUN} {SINK}"),
    "1 GiB from a program": partial(pipe_ms, f"{RUN} {GIB} | {SINK}"),
    "1 GiB there and back": partial(pipe_ms, f"{GIB} | {RUN} cat | {SINK}"),
}


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--release", choices=RELEASES, default=RELEASES[-1])
    parser.add_argument("--only", default="", metavar="TEXT", help="only the rows whose titles contain this text")
    chosen = parser.parse_args()
    can_move = releases.can(releases.parse(chosen.release), releases.Feature.CHECKPOINTS)
    rounds, measures = chosen.rounds, {title: one for title, one in MEASURES.items() if can_move or title != MOVE}
    measures = {title: one for title, one in measures.items() if chosen.only in title}
    released = Path(subprocess.run([ROOT / "tools/releases/released.sh", chosen.release], check=True, stdout=subprocess.PIPE, text=True).stdout.strip())
    labs = {f"cpu{os.getpid()}-ours": ROOT, f"cpu{os.getpid()}-released": released}
    with contextlib.ExitStack() as stack:
        for name, checkout in labs.items():
            stack.callback(lab, checkout, name, "down")
            lab(checkout, name, "up", "--nodes", "2", "--core", "1")
        print(f"| | XtreemOS | {chosen.release} | Ratio |\n|---|---|---|---|")
        for title, measure in measures.items():
            samples = [[measure(checkout, name) for name, checkout in labs.items()] for _ in range(1 + rounds)][1:]
            ours, theirs = map(statistics.median, zip(*samples, strict=True))
            print(f"| {title} | {ours:,.2f} ms | {theirs:,.2f} ms | {ours / theirs:.2f} |", flush=True)


if __name__ == "__main__":
    main()
