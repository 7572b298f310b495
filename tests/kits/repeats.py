"""A pytest plugin that keeps the evidence of failures and, with `--repeat-failed`, runs each failed file once more.

The repeat is a new pytest process that starts when all workers have ended, so the file runs alone and in a fresh lab. The first failure
stays in the summary, because it is a bug of the test or of the product. `kits.levels` says which tests may be repeated.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Sequence

import pytest

from kits import evidence, levels

FILES_MAX = 3
EVIDENCE_MAX = 20  # for each worker: a broken lab fails hundreds of tests with the same logs


def refusal(failures: Sequence[pytest.TestReport | pytest.CollectReport]) -> str:
    """Return why these failures fail the run without a repeat, or an empty string."""
    for report in failures:
        if reason := getattr(report, "never_repeated", "was not collected, or ended its worker"):
            return f"{report.nodeid} {reason}"
    return f"more than {FILES_MAX} files failed" if len({report.fspath for report in failures}) > FILES_MAX else ""


class Repeats:
    """Workers add evidence and a verdict to each failure's report. The controller runs the repeats and prints the summary."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._is_worker = hasattr(config, "workerinput")
        self._is_last_test = False
        self._failures: list[pytest.TestReport | pytest.CollectReport] = []
        self._tests: dict[str, list[str]] = defaultdict(list)  # by file, in the order in which they ran
        self._repeats: dict[str, subprocess.CompletedProcess[str]] = {}  # by file
        self._refusal = ""
        if not self._is_worker:
            evidence.begin_run(config.rootpath)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, nextitem: pytest.Item | None) -> None:
        self._is_last_test = nextitem is None

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo):
        report = yield
        if not report.failed:
            return report
        if report.when == "teardown" and self._is_last_test:
            report.never_repeated = "failed in the clean-up of the whole run"
        else:
            report.never_repeated = levels.why_never_repeated(item, call.when)
        if levels.is_real(item) and len(self._failures) < EVIDENCE_MAX:
            folder = evidence.folder_of(item.nodeid)
            try:
                folder.mkdir(parents=True, exist_ok=True)
                (folder / f"{call.when}.txt").write_text(report.longreprtext, errors="replace")
                for lab in evidence.own_labs():
                    evidence.keep_logs(lab)
                evidence.keep_server_logs(getattr(item, "funcargs", {}).values(), folder)
                report.sections.append(("evidence", f"{folder}\n{evidence.last_warnings(folder)}"))
            except OSError as error:
                report.sections.append(("evidence", f"The logs could not be kept: {error}"))
        return report

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._failures.append(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "setup":
            self._tests[report.fspath].append(report.nodeid)
        if report.failed:
            self._failures.append(report)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session):
        result = yield
        if self._failures and self._config.getoption("repeat_failed") and not self._is_worker:
            self._refusal = refusal(self._failures)
            for file in () if self._refusal else dict.fromkeys(report.fspath for report in self._failures):
                self._repeats[file] = self._repeat(file)
            session.testsfailed -= len(self._forgiven())
        return result

    def _repeat(self, file: str) -> subprocess.CompletedProcess[str]:
        self._config.get_terminal_writer().line(f"\n{file} failed; running it once more, alone")
        options = ("-q", "-m", "", "-p", "no:cacheprovider", "-p", "no:xos-durations")
        return subprocess.run(
            [sys.executable, "-m", "pytest", *options, *self._tests[file]],
            cwd=self._config.rootpath,
            env={name: value for name, value in os.environ.items() if name not in {"XOS_T5_LAB", "XOS_GUEST", "PYTEST_ADDOPTS"}},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            check=False,
        )

    def _forgiven(self) -> list[pytest.TestReport | pytest.CollectReport]:
        passed = {file for file, done in self._repeats.items() if done.returncode == 0}
        return [report for report in self._failures if report.fspath in passed]

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter):
        """After pytest has printed the failures in full, name the repeats and count them as `repeated` in the closing line."""
        yield
        if self._refusal:
            terminalreporter.write_line(f"No file is repeated: {self._refusal}.")
        for file, done in self._repeats.items():
            if done.returncode:
                terminalreporter.section(f"second failure of {file}", red=True)
                terminalreporter.write_line("".join(f"> {line}" for line in done.stdout.splitlines(keepends=True)))
        if forgiven := self._forgiven():
            terminalreporter.section("passed only when repeated: each of these failures is a bug", yellow=True)
        for report in forgiven:
            terminalreporter.write_line(f"REPEATED {report.nodeid}")
            if (folder := evidence.folder_of(report.nodeid)).exists():
                terminalreporter.write_line(f"    evidence: {folder}")
            outcome = "failed" if report.when == "call" else "error"
            terminalreporter.stats[outcome].remove(report)
            if not terminalreporter.stats[outcome]:
                del terminalreporter.stats[outcome]
            terminalreporter._add_stats("repeated", [report])
