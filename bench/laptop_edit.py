"""Edit, run and result with `--cwd copy`, beside `xos run -- true`, from the lab's laptop over a slow link.

The cost is the difference of the medians, divided by the round trip, so it includes all processing. A cold run finds no far end.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from kits.grid import own_lab
from kits.laptop import Laptop, added

GOAL = 3
PLAIN = "xos run --cwd home -- true"
EDIT = "echo $EPOCHREALTIME >in && xos run --cwd copy -- cp in out && cmp in out"
END_FAR_END = "mkdir -p other && cd other && xos run --cwd copy -- true && xos copies --forget"


def took_s(laptop: Laptop, command: str) -> float:
    return float(laptop.out(f"cd project; TIMEFORMAT=%R; {{ time {{ {command}; }}; }} 2>&1", timeout_s=600).split()[-1])


def cold_s(laptop: Laptop) -> float:
    laptop.out(END_FAR_END)
    return took_s(laptop, EDIT)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=500, help="files of 4 KiB in the project")
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--round-trip-ms", type=int, nargs="+", default=[100, 300])
    args = parser.parse_args()
    with own_lab(f"bench-{os.getpid()}-edit", "--nodes", "2", "--core", "1") as lab, added(lab) as laptop:
        laptop.login()
        laptop.out(f"mkdir -p project/src && head -c {4096 * args.files} /dev/urandom | split -a4 -b4096 - project/src/")
        print(f"the first copy of {args.files} files, without delay: {took_s(laptop, EDIT):.1f} s\n")
        print("| round trip, ms | `true`, s | edit, run, result, s | more round trips | goal | cold, s | load |")
        print("|---:|---:|---:|---:|---|---:|---:|")
        for round_trip_ms in args.round_trip_ms:
            laptop.delay(round_trip_ms=round_trip_ms)
            rounds = [(took_s(laptop, PLAIN), took_s(laptop, EDIT)) for _ in range(args.rounds)]
            plain, edit = map(statistics.median, zip(*rounds, strict=True))
            cold, more = statistics.median(cold_s(laptop) for _ in range(3)), (edit - plain) * 1000 / round_trip_ms
            verdict = f"{more:.1f} | {GOAL}: {'met' if more <= GOAL else 'missed'}"
            print(f"| {round_trip_ms} | {plain:.2f} | {edit:.2f} | {verdict} | {cold:.2f} | {os.getloadavg()[0]:.0f} |", flush=True)


if __name__ == "__main__":
    main()
