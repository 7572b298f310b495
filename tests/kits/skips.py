"""A pytest plugin for CI that turns an unexpected skip into a failure. Otherwise a tool that failed to install would switch tests off."""

from __future__ import annotations

import pytest

from kits import deadline

EXPECTED = (
    "the kernel has no epochs",
    "the kernel has no prune",
    "the kernel cannot be asked to prune directories",
    "this machine cannot restore the kept checkpoint",
    "needs userfaultfd on x86-64",
    "no IPv6",
    "this checkout is not readable for a plain user",
    deadline.REASON,
)
"""The beginnings of the reasons that CI accepts: properties of the machine, which no set-up can change."""


def _judged(report):
    if report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(EXPECTED):
            report.outcome = "failed"
            report.longrepr = f"unexpected skip: {reason}\nInstall what the test needs, or add the reason to tests/kits/skips.py."
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return _judged((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _judged((yield))
