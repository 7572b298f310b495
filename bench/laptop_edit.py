"""Edit, run and result with `--cwd copy`, beside `xos run -- true`, from the lab's laptop over a slow link.

A cold run must first start the job that receives the copy.
"""

from __future__ import annotations

import argparse
import os

from kits.grid import own_lab
from kits.laptop import Laptop, added
from results import recording

PLAIN = "xos run --cwd home -- true"
EDIT = "echo $EPOCHREALTIME >in && xos run --cwd copy -- cp in out && cmp in out"
END_FAR_END = "mkdir -p other && cd other && xos run --cwd copy -- true && xos copies --forget"


def took_s(laptop: Laptop, command: str) -> float:
    return float(laptop.out(f"cd project; TIMEFORMAT=%R; {{ time {{ {command}; }}; }} 2>&1").split()[-1])


def cold_s(laptop: Laptop) -> float:
    laptop.out(END_FAR_END)
    return took_s(laptop, EDIT)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=500, help="files of 4 KiB in the project")
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--round-trip-ms", type=int, nargs="+", default=[100, 300])
    args = parser.parse_args()
    with (
        recording(args) as results,
        own_lab(f"bench-{os.getpid()}-edit", "--nodes", "2", "--core", "1", is_patient=True) as lab,
        added(lab) as laptop,
    ):
        laptop.login()
        laptop.out(f"mkdir -p project/src && head -c {4096 * args.files} /dev/urandom | split -a4 -b4096 - project/src/")
        print(f"the first copy of {args.files} files, without delay: {took_s(laptop, EDIT):.1f} s\n")
        for round_trip_ms in args.round_trip_ms:
            laptop.delay(round_trip_ms=round_trip_ms)
            row = f"round trip of {round_trip_ms} ms"
            for _round in range(args.rounds):
                results.add("edit", row, "`xos run -- true`", "s", took_s(laptop, PLAIN))
                results.add("edit", row, "edit, run, result", "s", took_s(laptop, EDIT))
            for _round in range(min(3, args.rounds)):
                results.add("edit", row, "the same, cold", "s", cold_s(laptop))


if __name__ == "__main__":
    main()
