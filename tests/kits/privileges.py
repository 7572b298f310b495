"""A pytest plugin for machines that can run no lab: it leaves out the tests that cannot run there, and says how many and why."""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from kits import levels

PROBES = {
    "uid 0": lambda: os.geteuid() == 0,  # the local sockets of the MRC and the OSD admit nobody else
    "a working bwrap": lambda: subprocess.getstatusoutput("bwrap --unshare-all --ro-bind / / true")[0] == 0,
}
"""What the mark `needs` can name besides programs."""


@functools.cache
def missing() -> str:
    """Return what this process lacks for a lab; "" on a full machine."""
    return subprocess.check_output([Path(__file__).resolve().parents[2] / "tools/privileges.sh"], text=True).strip()


@functools.cache
def _has(what: str) -> bool:
    return PROBES[what]() if what in PROBES else bool(shutil.which(what))


def _lacked_by(item: pytest.Item) -> str:
    if item.get_closest_marker("root") or (levels.tier(item) == "t5" and not item.get_closest_marker("unprivileged")):
        return "a full machine"
    return next((what for mark in item.iter_markers("needs") for what in mark.args if not _has(what)), "")


def pytest_collection_modifyitems(items):
    for item in items:
        if what := _lacked_by(item):
            item.add_marker(pytest.mark.skipif(True, reason=f"needs {what}"), append=False)  # before the test's own reasons


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter):
    """A line for each reason takes the place of a line for each test."""
    skipped = terminalreporter.stats.pop("skipped", [])
    yield
    if skipped:
        terminalreporter.stats["skipped"] = skipped
        why = f"This run lacks {missing()}, so set-up has installed no tools for tests."
        terminalreporter.write_line(f"LEFT OUT: {len(skipped)} tests. {why}", yellow=True, bold=True)
        for reason, count in Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped).most_common():
            terminalreporter.write_line(f"{count:7}  {reason}")
