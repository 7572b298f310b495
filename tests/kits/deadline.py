"""A pytest plugin for `--deadline`: on a slow machine, CI names the extended tests that it has no time for, instead of being killed."""

from __future__ import annotations

import time
from collections import Counter

import pytest

from kits import levels

REASON = "the run's deadline has passed"


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if levels.level(item) == "extended" and time.time() > item.config.getoption("deadline"):
        pytest.skip(REASON)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    omitted = Counter(one.fspath for one in terminalreporter.stats.get("skipped", ()) if one.longrepr[2].endswith(REASON))
    if omitted:
        terminalreporter.section(f"NOT RUN, because {REASON}: run these files separately", yellow=True)
    for file, count in sorted(omitted.items()):
        terminalreporter.write_line(f"{count:4} in {file}")
