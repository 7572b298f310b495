"""Short jobs on a lab's Slurm: through pilots, and by one `sbatch` each.

    .venv/bin/python bench/pilots.py [--jobs 1000] [--sbatch-seconds 90] [--tuned]

Each time runs from the first submission to the last end, and begins without a pilot. `sbatch` is stopped after `--sbatch-seconds`,
and its time is then projected from the jobs that have ended. `--tuned` lets Slurm schedule without its default delay of 3 s.
"""

from __future__ import annotations

import argparse
import json
import os
import time

from kits.grid import own_lab
from kits.slurm import NODE, OPTIONS, Cluster
from packages import install_packages

GOAL = 10
TUNED = "SchedulerParameters=batch_sched_delay=0,sched_min_interval=0,sched_interval=1,default_queue_depth=1000"


def by_sbatch(hpc: Cluster, jobs: int, within_s: float) -> tuple[float, int, int]:
    """Return the seconds, the calls to the controller, and how many jobs have ended."""
    calls, began_s = hpc.calls(), time.monotonic()
    hpc.out(f"for i in $(seq {jobs}); do sbatch -Q -o /dev/null --wrap true || exit; done", timeout_s=3600)
    while (left := len(hpc.queue())) and time.monotonic() - began_s < within_s:
        time.sleep(1)
    return time.monotonic() - began_s, hpc.calls() - calls, jobs - left


def by_pilots(hpc: Cluster, submit: str) -> tuple[float, float, int]:
    """Return the seconds, those of them before the first job has started, and the calls to the controller."""
    with hpc.joined("--pilots 2 -- --exclusive"):
        calls, began_at = hpc.calls(), time.time()
        hpc.grid.out(f"jobs=$({submit}) && xos wait $jobs", timeout_s=3600)
        took_s = time.time() - began_at
        starts = (row["started_at"] or 0 for row in json.loads(hpc.grid.out("xos ps -a --json")))
        return took_s, min(at for at in starts if at > began_at) - began_at, hpc.calls() - calls


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=1000)
    parser.add_argument("--sbatch-seconds", type=float, default=90)
    parser.add_argument("--tuned", action="store_true")
    args = parser.parse_args()
    install_packages("slurm")
    sub = f"xos sub --node {NODE}"
    ways = {
        "an array": f"{sub} --count {args.jobs} -- true",
        "one by one": f"for i in $(seq {args.jobs}); do {sub} -- true || exit; done",
    }
    with own_lab(f"bench-{os.getpid()}-pilots", *OPTIONS) as grid:
        hpc = Cluster(grid)
        if args.tuned:
            hpc.out(f"echo {TUNED} >>/etc/slurm/slurm.conf && scontrol reconfigure", user="root")
        ours = {name: by_pilots(hpc, submit) for name, submit in ways.items()}
        took_s, calls, ended = by_sbatch(hpc, args.jobs, args.sbatch_seconds)
    theirs_s = took_s * args.jobs / max(1, ended)
    print(
        f"| {args.jobs} jobs, load {os.getloadavg()[1]:.0f} | seconds | calls | times sooner (goal: {GOAL}) |\n|---|---:|---:|---:|"
    )
    print(f"| sbatch each{f', projected from {ended}' if ended < args.jobs else ''} | {theirs_s:.0f} | {calls} | |")
    for name, (took_s, first_s, calls) in ours.items():
        print(f"| pilots, {name} | {took_s:.0f}, the first start after {first_s:.0f} | {calls} | {theirs_s / took_s:.1f} |")


if __name__ == "__main__":
    main()
