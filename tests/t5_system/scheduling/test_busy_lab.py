"""A parallel job on the last idle nodes of a fabric that is too large to ask all nodes; `make soak CASE=busy-lab`."""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import own_lab, until

pytestmark = [pytest.mark.soak(case="busy-lab"), pytest.mark.timeout(1500)]

NODES, PARTS = 48, 8
WAIT_S = 600


def test_a_parallel_job_starts_on_the_last_idle_nodes_at_its_first_try():
    with own_lab(f"t5-{os.getpid()}-busy", "--nodes", str(NODES), "--core", "1", timeout_s=WAIT_S) as grid:

        def nodes():
            return json.loads(grid.sh("xos nodes --json").stdout or "[]")

        until(lambda: len(nodes()) == NODES, "all nodes answer", WAIT_S)
        large = f"--memory {(nodes()[0]['memory'] >> 20) * 6 // 10}M"
        grid.out(f"xos sub --count {NODES - PARTS} {large} -- sleep 3600", user="bob")
        until(lambda: sum(row["running"] > 0 for row in nodes()) == NODES - PARTS, "all but eight nodes are full", WAIT_S)
        idle = {row["node"] for row in nodes() if not row["running"]}
        job = grid.out(f"xos sub --nodes {PARTS} --each {large} -- printenv XOS_NODE").strip()
        until(lambda: grid.row(job)["state"] == "ended", "the parallel job has ended", WAIT_S)
        assert (grid.row(job)["attempt"], grid.row(job)["exit"]["code"]) == (1, 0)
        assert set(grid.out(f"xos logs {job}").split()) >= idle
