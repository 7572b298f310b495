"""A HyperQueue server with one worker, and its client. It answers requests as `inner.py` does, and runs in HyperQueue's own venv."""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from pathlib import Path

from hyperqueue import Client, Job, LocalCluster
from hyperqueue.cluster import WorkerConfig

SLOTS = 16  # as the tuned Slurm has


def run_tasks(client: Client, folder: Path, *, count: int, keeps_output: bool) -> float:
    """Return the seconds from the submission to the last end. `wait_for_jobs` polls, so a final task reads the clock."""
    began_s = time.time()
    job, output = Job(default_workdir=folder), {} if keeps_output else {"stdout": None, "stderr": None}
    tasks = [job.program(["true"], **output) for _ in range(count)]
    job.program(["date", "+%s.%N"], deps=tasks, stdout=str(folder / "ended"), stderr=None)
    client.wait_for_jobs([client.submit(job)])  # raises if a task has failed
    return float((folder / "ended").read_text()) - began_s


def main() -> None:
    """Answer requests until standard input ends. The argument is a folder for all files."""
    work = sys.argv[1]
    os.chdir(work)
    answers = os.dup(1)
    os.dup2(2, 1)  # HyperQueue prints, too
    with LocalCluster(work, WorkerConfig(cores=SLOTS)) as cluster:
        client = cluster.client()
        for line in sys.stdin:
            request = json.loads(line)
            folder = Path(tempfile.mkdtemp(dir=work))
            took_s = run_tasks(client, folder, count=request["count"], keeps_output=request["keeps_output"])
            os.write(answers, json.dumps({"ok": True, "s": took_s}).encode() + b"\n")


if __name__ == "__main__":
    main()
