"""Replays a job log through the job manager, beside EASY backfilling: `python bench/replay.py TRACE.swf[.gz]`.

The log is in the Standard Workload Format of Dror Feitelson's Parallel Workloads Archive. Each job is submitted with the cores and
the time limit of the log, and runs as long as it did there. Jobs without a size, a run time or a limit are left out. EASY (Lifka,
1995) serves the jobs in the order of submission, and counts only processors. `instruments/replaygrid.py` says which parts of XtreemOS are real.
"""

from __future__ import annotations

import argparse
import gzip
import heapq
import json
import math
import sys
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from instruments.replaygrid import Grid, Job

FIRST_S = 100.0
"""The first submission comes after a new manager has heard of all nodes."""


def read(path: Path) -> tuple[int, list[Job]]:
    """Return the machine's processors, and its jobs in the order of submission. Raises ValueError for a line that is no job."""
    size, jobs = 0, list[Job]()
    with (gzip.open if path.suffix == ".gz" else open)(path, "rt", errors="replace") as lines:
        for number, line in enumerate(map(str.strip, lines), 1):
            name, _colon, value = line.lstrip("; ").partition(":")
            if name == "MaxProcs" or (name == "MaxNodes" and not size):
                size = int(value.split()[0])
            elif line and not line.startswith(";"):
                _id, submit_s, _wait, run_s, given, _cpu, _memory, wanted, limit_s, _asked, _status, user, *_rest = map(
                    float, line.split()
                )
                cores = int(wanted if wanted > 0 else given)
                if min(cores, run_s, limit_s) > 0:
                    jobs.append(Job(number, submit_s, min(run_s, limit_s), cores, limit_s, f"u{abs(int(user))}"))
    size = size if size > 0 else max((job.size for job in jobs), default=0)
    return size, sorted((job for job in jobs if job.size <= size), key=lambda job: job.submit_s)


def easy(jobs: Sequence[Job], size: int) -> dict[Job, float]:
    """Return each job's start under EASY backfilling."""
    coming, queue, running, starts, free = deque(jobs), list[Job](), list[tuple[float, Job]](), dict[Job, float](), size

    def start(job: Job) -> None:
        nonlocal free
        queue.remove(job)
        starts[job], free = now_s, free - job.size
        heapq.heappush(running, (now_s + job.run_s, job))

    while coming or queue:
        now_s = min(coming[0].submit_s if coming else math.inf, running[0][0] if running else math.inf)
        while running and running[0][0] <= now_s:
            free += heapq.heappop(running)[1].size
        while coming and coming[0].submit_s <= now_s:
            queue.append(coming.popleft())
        while queue and queue[0].size <= free:
            start(queue[0])
        if not queue:
            continue
        spare, due_s = free - queue[0].size, now_s
        for end_s, cores in sorted((starts[job] + (job.limit_s or math.inf), job.size) for _end_s, job in running):
            if spare < 0 or end_s == due_s:
                spare, due_s = spare + cores, end_s
        for job in queue[1:]:
            is_in_time = now_s + (job.limit_s or math.inf) <= due_s
            if job.size <= free and (is_in_time or job.size <= spare):
                spare -= 0 if is_in_time else job.size
                start(job)
    return starts


def summary(jobs: Sequence[Job], size: int, starts: Mapping[Job, float]) -> dict[str, float | None]:
    """Utilisation is taken between the first and the last submission. A wide job wants at least half of the machine."""
    first_s, last_s = jobs[0].submit_s, jobs[-1].submit_s
    waits = {job: starts[job] - job.submit_s for job in jobs}
    wide = [wait_s for job, wait_s in waits.items() if 2 * job.size >= size]
    used_s = sum(job.size * max(0.0, min(last_s, starts[job] + job.run_s) - starts[job]) for job in jobs)
    return {
        "mean_wait_s": fmean(waits.values()),
        "wide_mean_wait_s": fmean(wide) if wide else None,
        "max_wait_s": max(waits.values()),
        "utilisation": used_s / size / (last_s - first_s) if last_s > first_s else None,
    }


def replay(jobs: Sequence[Job], size: int, cores: int, save_s: float | None) -> dict[str, dict[str, float | None]]:
    """Return the figures of both schedulers."""
    grid = Grid(size // cores, cores, save_s)
    deque(grid.steps(jobs), maxlen=0)
    ours = summary(jobs, size, grid.starts) | {"mean_pass_s": fmean(grid.passes_s)}
    ours |= {"sent_back": grid.sent_back, "preemptions": grid.preemptions}
    return {"xos": ours, "easy": summary(jobs, size, easy(jobs, size))}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path)
    parser.add_argument("--skip", type=int, default=0, help="leave out the first N jobs")
    parser.add_argument("--jobs", type=int, default=2000, help="replay N jobs; 0: all (default: 2000)")
    parser.add_argument("--cores", type=int, default=1, help="of each node (default: 1)")
    parser.add_argument("--load", type=float, default=1.0, help="the jobs arrive so many times as fast")
    parser.add_argument("--save-s", type=float, help="jobs of one node have checkpoints, whose save and restore count as waiting")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if (
        min(options.skip, options.jobs) < 0
        or options.cores < 1
        or not options.load > 0
        or not (options.save_s is None or options.save_s > 0)
    ):
        parser.error("--skip and --jobs must not be negative, and --cores, --load and --save-s must be positive")
    try:
        size, logged = read(options.trace)
    except (OSError, EOFError, ValueError, IndexError) as error:
        parser.error(f"{options.trace} cannot be read as a log in the Standard Workload Format: {error}")
    if not (logged := logged[options.skip :][: options.jobs or None]):
        parser.error("no job with a size, a run time and a time limit is left")
    if size % options.cores:
        parser.error(f"--cores must divide the machine's {size} processors")
    jobs = [job._replace(submit_s=FIRST_S + round((job.submit_s - logged[0].submit_s) / options.load)) for job in logged]
    figures = replay(jobs, size, options.cores, options.save_s)
    if options.json:
        print(json.dumps({"jobs": len(jobs), "processors": size, **figures}))
        return
    print(f"{len(jobs)} jobs of {len({job.user for job in jobs})} users on {size // options.cores} nodes")
    for name, row in figures.items():
        print(
            f"{name:5}",
            "  ".join(
                f"{key} {value:.4g}" if value < 1 else f"{key} {value:.0f}" for key, value in row.items() if value is not None
            ),
        )


if __name__ == "__main__":
    main()
