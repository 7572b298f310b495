"""Real programs move three times and leave the same bytes, for `make soak`: a dozen, and with XOS_ALL_PROGRAMS all of the manual's table."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from instruments.movable.programs import PROGRAMS
from kits.grid import ROOT

pytestmark = pytest.mark.integrity

ALL = "XOS_ALL_PROGRAMS" in os.environ


@pytest.mark.timeout(400)
def test_a_shell_a_server_and_a_database_move_three_times_and_leave_the_same_bytes(grid):
    done = grid.sh(f"{grid.python} -m instruments.movable --usual bash 'Python: asyncio' 'SQLite, WAL'", timeout_s=360)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()
    assert done.stdout.count(b"| moves |") == 3


@pytest.mark.soak(case="moved-programs")
@pytest.mark.timeout(3000 if ALL else 400)
def test_programs_move_three_times_and_leave_the_same_bytes(grid):
    if ALL:
        subprocess.run([sys.executable, ROOT / "bench/packages.py", "moves"], check=True)
    done = grid.sh(f"{grid.python} -m instruments.movable {'' if ALL else '--usual'}", timeout_s=2400 if ALL else 360)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()
    assert done.stdout.count(b"| moves |") == sum(not one.stays and (ALL or one.usual) for one in PROGRAMS) >= 12
