"""Each run of pytest records its durations and names the slowest tests and files."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from kits.durations import RECORD, Durations

CONFTEST = """
import pytest
from kits.durations import Durations

def pytest_configure(config):
    config.pluginmanager.register(Durations(config))

@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    report.duration = item.function.phases_s.get(report.when, 0)
    return report
"""
TEST = "import pytest\n@pytest.mark.xdist_group('{0}')\ndef test_{0}(): pass\ntest_{0}.phases_s = {1}\n"


def run_pytest(folder: Path, *options: str) -> list[str]:
    """Run three tests whose reports carry given durations; return the lines printed."""
    (folder / "pytest.ini").touch()
    (folder / "conftest.py").write_text(CONFTEST)
    (folder / "test_a.py").write_text(TEST.format("quick", {"call": 1}) + TEST.format("plain", {"call": 20}))
    (folder / "test_b.py").write_text(TEST.format("fixture", {"setup": 30, "call": 2, "teardown": 8}))
    argv = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-p", "no:hypothesispytest", *options]
    return subprocess.run(argv, cwd=folder, capture_output=True, text=True, check=True).stdout.splitlines()


def test_a_run_records_tests_and_files_with_their_set_up_and_ends_with_pytest_s_summary(tmp_path):
    lines = run_pytest(tmp_path, "-n", "1", "--dist", "loadgroup")
    assert json.loads((tmp_path / RECORD).read_text()) == {
        "tests": {"test_b.py::test_fixture": 40, "test_a.py::test_plain": 20, "test_a.py::test_quick": 1},
        "files": {"test_b.py": 40, "test_a.py": 21},
        "workers": {"gw0": 61},
    }
    named = [line.split()[-1] for line in lines if " s  " in line]
    assert named == ["test_b.py::test_fixture", "test_a.py::test_plain", "test_b.py", "test_a.py", "gw0"]
    assert lines[-1].startswith("3 passed")


def test_a_record_that_cannot_be_written_is_reported_and_fails_no_run(tmp_path):
    (tmp_path / RECORD.parent).touch()
    lines = run_pytest(tmp_path)
    assert any(line.startswith("durations are not recorded: ") for line in lines)
    assert lines[-1].startswith("3 passed")


def test_this_run_is_recorded(pytestconfig: pytest.Config):
    assert isinstance(pytestconfig.pluginmanager.get_plugin("xos-durations"), Durations)
