"""`make bench`: the published benchmarks and their sizes. The runner is that of `make soak`.

In a row, `<A|B>` is A at the published size and B with `QUICK=1`. A case has no limit on its total time (`progress.py`).
"""

from __future__ import annotations

import sys

from instruments.soak.runner import RUN_VARIABLE, Case, main
from progress import STEP_IDLE_S, Activity

IDLE_MINUTES = 2 * STEP_IDLE_S / 60  # a script's own wait ends first, and names the step
ACTIVITY = Activity()


def case(name: str, script: str) -> Case:
    """Return the row of a script that records its results in the run's folder."""
    command = f'BENCH_RESULTS="${RUN_VARIABLE}/{name}.json" BENCH_SETTLE_S=<30|0> .venv/bin/python bench/{script}'
    return Case(name, command, IDLE_MINUTES, has_worked=ACTIVITY.has_worked)


PROGRAMS = "--only xos ssh slurm hyperqueue crun --group idle pty ps batch-one batch-array echo pipe-in pipe-out"
MESSAGES = "--only xos redis etcd --group topics stream transfers transfers-ten tickets"
FILES = (
    "--only xtreemfs xtreemfs-encrypted xtreemfs-copies xtreemfs-remote xtreemfs-remote-encrypted nfs gluster-replica "
    "--group mdtest small write read"
)
CASES = (
    case("programs", f"run.py {PROGRAMS} <|--quick>"),
    case("sharing", "sharing.py --rounds <3|1>"),
    case("network", "network.py --only trips starts lammps <|--rounds 1 --quick>"),
    case("migration", "moves.py --only pauses --programs 0:0 1000:2 1000:100 --rounds <3|1>"),
    case("files", f"fs.py {FILES} <--scale 0.5|--scale 0.1 --rounds 1>"),
    case("home", "fs_home.py --only xtreemfs xtreemfs-encrypted nfs gluster <|--rounds 1>"),
    case("far", "fs_far.py <|--rounds 1 --delay 2>"),
    case("copies", "laptop.py <--mib 128 --files 500|--mib 4 --files 100 --rounds 1 --round-trip-ms 10>"),
    case("edit", "laptop_edit.py --round-trip-ms 100 <--rounds 5|--rounds 1 --files 20>"),
    case("images", "images.py --megabytes 100 <|--rounds 1>"),
    case("messages", f"run.py {MESSAGES} <|--quick>"),
)
UNPUBLISHED = (case("release", "run.py --only xos xos-released --group ps-ended <|--quick>"),)

if __name__ == "__main__":
    sys.exit(main((*CASES, *UNPUBLISHED), sys.argv[1:], target="bench"))
