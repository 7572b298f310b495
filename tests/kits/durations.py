"""A pytest plugin that records how long each test, file and worker took, and names the slowest at the end of the run.

A test's duration includes its set-up and teardown, so a shared fixture is charged to the first and the last test that use it.
"""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path

import pytest

RECORD = Path("build/durations.json")
"""Relative to pytest's root directory. Each run replaces it."""
SHOWN = 10
SHOWN_FROM_S = 5.0


def _slowest_first(seconds: dict[str, float]) -> dict[str, float]:
    return {name: round(seconds[name], 3) for name in sorted(seconds, key=seconds.__getitem__, reverse=True)}


class Durations:
    """Sums the reports of one run. With pytest-xdist only the controller writes, since it receives the reports of all workers."""

    def __init__(self, config: pytest.Config) -> None:
        self._record = config.rootpath / RECORD
        self._is_worker = hasattr(config, "workerinput")
        self._seconds: dict[str, dict[str, float]] = {kind: defaultdict(float) for kind in ("tests", "files", "workers")}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Add one phase of one test."""
        test = report.nodeid
        if test.rfind("@") > test.rfind("]"):  # `--dist loadgroup` appends the group
            test = test.rpartition("@")[0]
        self._seconds["tests"][test] += report.duration
        self._seconds["files"][test.partition("::")[0]] += report.duration
        self._seconds["workers"][getattr(report, "worker_id", "main")] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Write the record and print the slowest tests and files; pytest prints its own summary afterwards."""
        if self._is_worker or not self._seconds["tests"]:
            return
        record = {kind: _slowest_first(seconds) for kind, seconds in self._seconds.items()}
        try:
            self._record.parent.mkdir(exist_ok=True)
            self._record.write_text(json.dumps(record, indent=1) + "\n")
        except OSError as error:  # a read-only checkout is no reason to fail the run
            terminalreporter.write_line(f"durations are not recorded: {error}")
        for kind, title in (("tests", "slowest tests"), ("files", "slowest files"), ("workers", "busy time of the workers")):
            slow = [(name, seconds) for name, seconds in record[kind].items() if seconds >= SHOWN_FROM_S]
            if slow:
                terminalreporter.section(f"{title} (all are in {RECORD})", sep="-")
            for name, seconds in slow[:SHOWN]:
                terminalreporter.write_line(f"{seconds:7.1f} s  {name}")
