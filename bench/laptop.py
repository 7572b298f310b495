"""`xos fs cp` beside scp and rsync, from the lab's laptop over a slow link.

Every tool copies the same random data to or from the same grid home through node n2, with its default settings. A time is that of the
whole command. The tools take turns, each copy goes to a new place and is compared with its source.
"""

from __future__ import annotations

import argparse
import os

from kits.grid import own_lab
from kits.laptop import Laptop, added
from results import recording

FILES_A_FOLDER, FILE_BYTES = 100, 4096
OURS, SCP, RSYNC = "xos fs cp -q --node n2", "scp -q -F ssh.conf", "rsync -a -e 'ssh -F ssh.conf'"
CASES = {  # name: ours, the peer's
    "large-up": (f"{OURS} large home:copy", f"{SCP} large n2:copy"),
    "large-down": (f"{OURS} home:large copy", f"{SCP} n2:large copy"),
    "small-up": (f"{OURS} -r small home:copy", f"{RSYNC} small/ n2:copy"),
    "small-down": (f"{OURS} -r home:small copy", f"{RSYNC} n2:small/ copy"),
}


def prepare(laptop: Laptop, *, mib: int, files: int) -> None:
    laptop.out(
        f"""set -e; xos ssh-config > ssh.conf; head -c {mib}M /dev/urandom > large
        for n in $(seq {max(1, files // FILES_A_FOLDER)}); do
            mkdir -p small/$n; head -c {FILES_A_FOLDER * FILE_BYTES} /dev/urandom | split -b {FILE_BYTES} - small/$n/
        done
        {OURS} -r large small home:""",
    )


def took_s(laptop: Laptop, case: str, command: str) -> float:
    source, direction = case.split("-")
    seconds = float(laptop.out(f"TIMEFORMAT=%R; {{ time {command}; }} 2>&1").split()[-1])
    check = f"diff -rq {source} copy && rm -r copy && sync ."
    if direction == "up":
        laptop.grid.out(f"xos run --node n2 -- sh -c '{check}'")
    else:
        laptop.out(check)
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1024, help="size of the large file")
    parser.add_argument("--files", type=int, default=10_000, help="number of small files")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--round-trip-ms", type=int, default=100)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    args = parser.parse_args()
    with (
        recording(args) as results,
        own_lab(f"bench-{os.getpid()}-laptop", "--nodes", "2", "--core", "1", is_patient=True) as lab,
        added(lab) as laptop,
    ):
        laptop.login()
        prepare(laptop, mib=args.mib, files=args.files)
        laptop.delay(round_trip_ms=args.round_trip_ms)
        for case in args.only:
            for _round in range(args.rounds):
                for tool, command in zip(("xos fs cp", "scp" if "large" in case else "rsync"), CASES[case], strict=True):
                    results.add("copies", case, tool, "s", took_s(laptop, case, command))


if __name__ == "__main__":
    main()
