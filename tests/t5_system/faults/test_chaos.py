"""Everything at once, small: what `make soak` does for long, on a lab of its own with three core nodes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kits.grid import own_lab

SOAK = Path(__file__).parents[3] / "bench/soak.py"

pytestmark = [pytest.mark.waits, pytest.mark.soak(case="slow-tests")]


@pytest.fixture
def three():
    """Each node has its own homes, so what a job wrote shows where it ran."""
    with own_lab(f"t5-{os.getpid()}-chaos", "--nodes", "3", "--files", "local", timeout_s=240) as lab:
        yield lab


@pytest.mark.integrity
@pytest.mark.timeout(900)
def test_programs_and_jobs_end_right_while_daemons_die_and_a_core_node_is_cut_off(three):
    sizes = ["--runs=12", "--chaos-runs=12", "--mib=2", "--subs=60", "--cut-after=4", "--cut-for=12"]
    done = subprocess.run(
        [sys.executable, SOAK, "--lab", three.name, *sizes], capture_output=True, text=True, check=False, timeout=540
    )
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
