"""CPython's own tests for executors pass with the grid's workers; `make soak` fetches them (tools/fetch/cpython-tests.sh)."""

from __future__ import annotations

import pytest

from kits.grid import ROOT

SUITE = ROOT / "build" / "cpython-tests"
pytestmark = pytest.mark.soak(case="cpython-futures")


@pytest.mark.timeout(400)
def test_cpython_s_own_tests_for_executors_pass(grid):
    done = grid.sh(f"python3 {ROOT}/tests/futures_suite.py {SUITE} 2>&1", timeout_s=380)
    assert done.returncode == 0, done.stdout.decode()
