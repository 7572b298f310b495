"""When a mixed load ends on a cluster of four, beside Slurm and static placement: `python bench/cluster.py`.

Each machine has four units: CPUs in Slurm, and quarters of its memory in XtreemOS, whose nodes book only real cores. The jobs
sleep, because all machines share this host's cores, so the result measures scheduling and starts, not migration. One user submits
the same jobs, one command each, to one system after the other. Static placement deals them to the same machines in turn by `--node`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import report
from driver import Driver, MeasureFailed
from entry import QUICK
from packages import install_packages
from peers.ours import XOS
from peers.slurm import Slurm
from stats import three, time_text
from xtreemos.lab import lab

MACHINES, UNITS = 4, 4
KINDS = ((48, 1, 0.2, 1.5), (20, 1, 3, 12), (8, 2, 3, 8), (4, 3, 3, 6))
"""Jobs, their units, and their shortest and longest seconds."""
WAIT_S_MAX = 120

Job = tuple[int, float]
Submit = Callable[[int, int], str]
"""(number of the job, units) -> the command that takes a script for `sh` as its next word."""


class SmallSlurm(Slurm):
    """The configuration that is tuned for short jobs, with backfill."""

    def configuration(self) -> dict[str, str]:
        files = super().configuration()
        text = files["slurm.conf"].replace("CPUs=16", f"CPUs={UNITS}").replace("sched/builtin", "sched/backfill")
        return files | {"slurm.conf": text.replace("SchedulerParameters=", "SchedulerParameters=bf_interval=1,")}


def load(seed: int) -> list[Job]:
    """Return the units and seconds of each job."""
    rng = random.Random(seed)
    jobs = [(units, round(rng.uniform(least, most), 1)) for count, units, least, most in KINDS for _ in range(count)]
    rng.shuffle(jobs)
    return jobs


def play(driver: Driver, folder: str, submit: Submit, jobs: list[Job]) -> float:
    """Return the time from the first submission to the last end, which the jobs write down themselves."""

    def sh(script: str) -> str:
        return str(driver.ask("text", argv=["sh", "-ec", f"mkdir -p {folder}; cd {folder}\n{script}"])["text"])

    began_at = time.time()
    sh("\n".join(f"{submit(at, units)} 'sleep {length_s}; date +%s.%N >{at}'" for at, (units, length_s) in enumerate(jobs)))
    while int(sh("ls | wc -l")) < len(jobs) or len(ends := sh("cat *").split()) < len(jobs):
        if time.time() > began_at + WAIT_S_MAX:
            raise MeasureFailed(f"the jobs in {folder} have not ended after {WAIT_S_MAX} s")
        time.sleep(3)
    return max(map(float, ends)) - began_at


def ours(jobs: list[Job]) -> dict[str, float]:
    """Measure the cluster, and static placement on its machines."""
    name = f"cluster{os.getpid()}"
    with contextlib.ExitStack() as stack:
        stack.callback(lab.down, name)
        lab.up(name, nodes=MACHINES, sites=1, core=1, say=lambda _line: None)
        token = ""
        for number in range(1, MACHINES + 1):
            join = [XOS, "lab", "exec", f"n{number}", "--name", name, "--", "xos", "cluster", "join", "--json", "hall"]
            token = json.loads(subprocess.check_output([*join, "-"] if token else join, input=token, text=True)).get("token", token)
        driver = stack.enter_context(
            contextlib.closing(Driver([XOS, "lab", "exec", "n1", "--name", name, "--user", "alice", "--"]))
        )
        rows = json.loads(driver.ask("text", argv=["xos", "nodes", "--json"])["text"])
        unit_mib = rows[0]["ledger"]["capacity"]["memory_bytes"] // UNITS >> 20
        for row in rows:  # the first job of a user mounts the home
            driver.ask("text", argv=["xos", "run", "--node", row["node"], "--", "true"])

        def to(node: Callable[[int], str]) -> Submit:
            return lambda at, units: f"xos sub --node {node(at)} --memory {units * unit_mib}M --time 1m -o /dev/null -- sh -c"

        return {
            "cluster": play(driver, "cluster", to(lambda _at: "hall"), jobs),
            "static placement": play(driver, "static", to(lambda at: f"n{at % MACHINES + 1}"), jobs),
        }


def slurm(jobs: list[Job]) -> float:
    """Measure Slurm."""
    with (
        tempfile.TemporaryDirectory(prefix="bench-cluster-") as work,
        contextlib.closing(SmallSlurm(tuned=True, nodes=MACHINES)) as peer,
    ):
        Path(work).chmod(0o755)
        peer.open(Path(work), QUICK)
        return play(peer.drivers[0], f"{work}/ends", lambda _at, units: f"sbatch -Q -c {units} -t 1 -o /dev/null --wrap", jobs)


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1, help="chooses the jobs' lengths and order")
    jobs = load(parser.parse_args().seed)
    install_packages()
    results = ours(jobs) | {"Slurm": slurm(jobs)}
    floor_s = sum(units * length_s for units, length_s in jobs) / (MACHINES * UNITS)
    print(f"{len(jobs)} jobs, which fill all units for {time_text(floor_s)}; load average {os.getloadavg()[0]:.1f}\n")
    print(report.table(["", "the last job ends after"], [[name, time_text(end_s)] for name, end_s in results.items()]), end="\n\n")
    ratios = {name: results["cluster"] / end_s for name, end_s in results.items() if name != "cluster"}
    goals = [
        [f"cluster / {name}", "< 1 x", f"{three(ratio)} x", "met" if ratio < 1 else "not met"] for name, ratio in ratios.items()
    ]
    print(report.table(["goal", "limit", "measured", ""], goals))


if __name__ == "__main__":
    main()
