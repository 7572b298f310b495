"""A pytest plugin for machines that can run no lab: it leaves out the tests that need one, and says how many and why."""

from __future__ import annotations

import functools
import subprocess
from pathlib import Path

import pytest

from kits import levels

REASON = "needs a full machine"


@functools.cache
def missing() -> str:
    """Return what this process lacks for a lab; "" on a full machine."""
    return subprocess.check_output([Path(__file__).resolve().parents[2] / "tools/privileges.sh"], text=True).strip()


def pytest_collection_modifyitems(items):
    for item in items:
        if item.get_closest_marker("root") or (levels.tier(item) == "t5" and not item.get_closest_marker("unprivileged")):
            item.add_marker(pytest.mark.skipif(True, reason=REASON), append=False)  # before the test's own reasons


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter):
    """One sentence takes the place of a line for each test that was left out."""
    skipped = terminalreporter.stats.get("skipped", [])
    left_out = [report for report in skipped if report.longrepr[2].endswith(REASON)]
    skipped[:] = [report for report in skipped if not report.longrepr[2].endswith(REASON)]
    yield
    skipped += left_out
    if left_out:
        why = f"they need a full machine with its system packages, and this run lacks {missing()}"
        terminalreporter.write_line(f"LEFT OUT: {len(left_out)} tests, because {why}.", yellow=True, bold=True)
