"""Machines on demand: a pool starts a machine for waiting jobs, empties it, and stops it."""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import own_lab, until
from kits.machine_provider import POOL, Provider

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")
MACHINE = f"{POOL}-1"
COUNTER = "sh -c 'i=0; until [ -e enough ]; do echo $((i += 1)); sleep 0.1; done; echo $i >counted'"


def node_of(lab, job):
    return json.loads(lab.out(f"xos ps --json {job}"))[0]["node"]


@pytest.mark.story
@pytest.mark.timeout(600)
def test_a_pool_starts_a_machine_for_a_waiting_job_and_stops_it_when_the_job_has_migrated():
    with own_lab(f"t5pool{os.getpid()}", "--nodes", "2") as lab, Provider(lab, 1, is_rented=False).serving() as provider:
        provider.refusals["start"] = "no capacity"
        provider.set_pool("--idle 10s --remove-after 30s")
        until(lambda: "exited with 1: no capacity" in "".join(provider.listed()["troubles"]), "the failed start is listed")

        provider.refusals["start"] = ""
        lab.out("xos pause", user=None)
        job = lab.out(f"xos sub -- {COUNTER}").strip()
        lab.out(f"xos pool set {POOL}", user=None)
        until(lambda: lab.sh(f"xos logs {job}").stdout, "the job runs", 180)
        assert [(one["node"], one["jobs"]) for one in provider.listed()["machines"]] == [(node_of(lab, job), 1)] == [(MACHINE, 1)]
        assert b"still has machines" in lab.sh(f"xos pool remove {POOL}", user=None).stderr

        lab.sh(f"kill -9 {lab.pid('n1', 'xosd')}", user=None)
        lab.out("xos pause --end", user=None)
        until(lambda: not provider.running, "the emptied machine is stopped", 180)
        assert node_of(lab, job) == "n1"
        counted = int(lab.out(f"touch enough; xos wait {job}; cat counted"))
        assert lab.out(f"xos logs --stdout {job}").split() == [str(number + 1) for number in range(counted)]

        until(lambda: not provider.listed()["machines"], "the pool has noted the stop")
        assert (provider.starts, lab.out("xos vo node list").count("\n")) == (1, 1)
        assert lab.out(f"xos pool remove {POOL}; xos pool list --json", user=None).endswith("[]\n")
