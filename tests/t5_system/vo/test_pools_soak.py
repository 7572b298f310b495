"""Machines come on demand and vanish under a stream of protected jobs; and the machine hours with and without emptying."""

from __future__ import annotations

import os
import random
import time

import pytest

from kits.grid import own_lab, until
from kits.machine_provider import POOL, Provider

pytestmark = [pytest.mark.soak(case="on-demand"), pytest.mark.timeout(3600)]
MACHINES = 3
NOTICE_S = 30
WINDOW_S = 180
HALF = len(os.sched_getaffinity(0)) / 2
"""Two jobs fill a machine of the lab."""
PROGRAM = """import sys, time
with open(sys.argv[1], "a", buffering=1) as file:
    for step in range(10 * int(sys.argv[2])):
        print(step, file=file)
        print(step, flush=True)
        time.sleep(0.1)
"""


@pytest.fixture(scope="module")
def rented():
    """A lab whose core node runs no jobs, and the provider of its other machines."""
    with own_lab(f"t5demand{os.getpid()}", "--nodes", str(1 + MACHINES), "--core", "1", timeout_s=300) as lab:
        lab.out("cat >count.py", stdin=PROGRAM.encode())
        with Provider(lab, MACHINES, is_rented=True).serving() as provider:
            lab.out("xos pause", user=None)
            provider.set_pool("--idle 15s --remove-after 30s --start-timeout 3m")
            yield lab, provider


def submit(lab, name, seconds):
    job = lab.out(f"xos sub -n --cpus {HALF} --checkpoint-every 5s --retry 20 -- python3 count.py {name} {seconds}").strip()
    return job, name, "".join(f"{step}\n" for step in range(10 * seconds))


def check_end(lab, provider, jobs):
    for job, name, expected in jobs:
        lab.out(f"xos wait {job}", timeout_s=900)
        assert (lab.out(f"cat {name}"), lab.out(f"xos logs --stdout {job}")) == (expected, expected), job
    until(lambda: not (provider.running or provider.listed()["machines"]), "no machine is left", 300)
    assert lab.out("xos vo node list").count("\n") == 1


def test_every_result_is_exact_and_no_machine_is_left(rented):
    lab, provider = rented
    seed = int(os.environ.get("XOS_SIM_FIRST", "1"))
    chance, jobs, taken = random.Random(seed), [], 0
    end_s = time.monotonic() + float(os.environ.get("XOS_SOAK_S", "120"))
    while time.monotonic() < end_s or taken < 2:
        jobs += [submit(lab, f"result-{len(jobs)}-{number}", chance.randint(20, 50)) for number in range(chance.randint(2, 4))]
        busy = until(lambda: [one["node"] for one in provider.listed()["machines"] if one["jobs"]], "a machine has jobs", 600)
        time.sleep(chance.uniform(0, 25))  # the moment of the fault
        provider.take_back(chance.choice(busy), NOTICE_S * (taken % 2))
        taken += 1
    check_end(lab, provider, jobs)
    until(lambda: lab.sh("xos health --ignore backups", user=None).returncode == 0, "health is clean", 120)
    print(f"seed {seed}: {len(jobs)} exact results; {provider.starts} machines were started, and {taken} taken back")


def test_emptying_saves_machine_hours(rented):
    """Each machine gets a long job and a short one. The hours are counted for WINDOW_S from the end of the short jobs."""
    lab, provider = rented
    paid_s, left = {}, {}

    def submit_until(name):
        return lab.out(f"xos sub -n --cpus {HALF} -- sh -c 'until [ -e {name} ]; do sleep 1; done'").strip()

    for mode in ("--no-emptying", "--emptying"):
        lab.out(f"xos pool set {POOL} {mode}", user=None)
        jobs = []
        for count in range(1, MACHINES + 1):
            jobs += [submit_until(f"short{mode}"), submit_until(f"long{mode}")]
            until(lambda count=count: [one["jobs"] for one in provider.listed()["machines"]] == [2] * count, "the jobs run", 600)
        lab.out(f"touch short{mode}")
        before_s = provider.paid_s
        time.sleep(WINDOW_S)  # the measurement
        paid_s[mode], left[mode] = provider.paid_s - before_s, len(provider.running)
        lab.out(f"touch long{mode}; for job in {' '.join(jobs)}; do xos wait $job || exit; done")
        check_end(lab, provider, [])
    print({mode: f"{seconds / 3600:.3f} machine hours" for mode, seconds in paid_s.items()})
    assert left == {"--no-emptying": 3, "--emptying": 2}, "three jobs need two machines"
