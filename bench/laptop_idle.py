"""The traffic of a laptop that does nothing: logged in, and with an open terminal.

    .venv/bin/python bench/laptop_idle.py [--minutes 6] [--only login|terminal]

It counts all bytes on the laptop's interface, in both directions and with Ethernet headers. The hour begins when the last command
has ended: its first minute, in which connections are still open, is measured, and the other 59 are projected from `--minutes`.
"""

from __future__ import annotations

import argparse
import os
import time

from kits.grid import own_lab
from kits.laptop import Laptop, added

GOAL_KB = 50


def kilobytes(laptop: Laptop, minutes: float) -> float:
    before = laptop.traffic_bytes()
    time.sleep(60 * minutes)
    return (laptop.traffic_bytes() - before) / 1000


def measure(laptop: Laptop, state: str, minutes: float) -> None:
    first, later = kilobytes(laptop, 1), kilobytes(laptop, minutes) / minutes
    hour = first + 59 * later
    took_s = laptop.out("TIMEFORMAT=%R; { time xos run --cwd home -- true; } 2>&1").split()[-1]
    print(f"| {state} | {first:.1f} | {later:.2f} | {hour:.0f} | {'met' if hour < GOAL_KB else 'missed'} | {took_s} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=6)
    parser.add_argument("--only", choices=("login", "terminal"))
    args = parser.parse_args()
    with own_lab(f"bench-{os.getpid()}-idle", "--nodes", "2", "--core", "1") as lab, added(lab) as laptop:
        laptop.login()
        print(f"| state | first minute, KB | each later minute, KB | hour, KB | under {GOAL_KB} KB | next `xos run`, s |")
        print("|---|---:|---:|---:|---|---:|")
        if args.only != "terminal":
            laptop.out("xos run --cwd home -- true && xos sub --cwd home -- sleep 1d")
            measure(laptop, "logged in, with a detached job", args.minutes)
        if args.only != "login":
            laptop.terminal().begin("exec sh", options="--cwd home")
            measure(laptop, "with an open terminal", args.minutes)


if __name__ == "__main__":
    main()
