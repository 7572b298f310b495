"""The runner of `make soak` with small real commands, and its table."""

from __future__ import annotations

import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from instruments.soak.cases import CASES, OWN
from instruments.soak.cases import PYTEST as WITH_ORDINARY
from instruments.soak.runner import ROOT, Case, Outcome, Progress, group_is_alive
from kits.grid import until
from kits.soak import named_cases

RUNNER = (
    "import sys; from instruments.soak.runner import Case, main; sys.exit(main([Case(*row) for row in {rows!r}], sys.argv[1:]))"
)
NO_PLUGINS = "env PYTEST_DISABLE_PLUGIN_AUTOLOAD=1"  # they take most of the time of a start
PYTEST = f"{NO_PLUGINS} {sys.executable} -m pytest -q -p no:cacheprovider"
WITH_A_LAB = """
import pathlib, signal, pytest

@pytest.fixture(scope="session")
def lab():
    mark = pathlib.Path(__file__).with_name("lab")
    try:
        mark.touch()
        yield
    finally:
        mark.rename(mark.with_name("taken-down"))

def test_hangs(lab):
    signal.pause()
"""
MARKED = """
from pytest import mark, param
def test_quick(): pass
@mark.soak
def test_long(): pass
@mark.soak(case="a")
@mark.parametrize("size", [param(1, marks=mark.soak)])
def test_of_a(size): pass
@mark.soak(case="b")
def test_of_b(): pass
"""


def start(folder: Path, rows: list[tuple], *words: str) -> subprocess.Popen[str]:
    argv = [sys.executable, "-c", RUNNER.format(rows=rows), "--output", str(folder / "soak"), *words]
    return subprocess.Popen(argv, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def finish(runner: subprocess.Popen[str]) -> tuple[int, dict[str, str], str]:
    """Return the exit code, the results of the closing summary by case, and all output."""
    output = runner.communicate()[0]
    results = re.findall(r"^(\S+) +(passed|not run|[A-Z]+(?: OUT)?)\b", output.rpartition("\n\n")[2], re.MULTILINE)
    return runner.returncode, dict(results), output


def log(folder: Path, name: str) -> Path:
    [path] = folder.glob(f"soak/*/{name}.log")
    return path


def test_the_run_goes_on_after_a_failure_and_keeps_its_output(tmp_path):
    code, results, output = finish(start(tmp_path, [("bad", "echo out; echo err >&2; exit 3", 1), ("good", "true", 1)]))
    assert (code, results) == (1, {"bad": "FAILED", "good": "passed"})
    named = re.search(r"^bad +FAILED +\d+:\d\d +(\S+) +\(exit code 3\)$", output, re.MULTILINE)[1]
    assert (ROOT / named).read_text().splitlines()[1:] == ["out", "err"]
    assert output.endswith("soak: 1 of 2 cases passed, at full size\n")


@pytest.mark.parametrize(("options", "size"), [([], "1000"), (["--short"], "2")])
def test_only_the_named_cases_run_at_the_chosen_size(tmp_path, options, size):
    rows = [("a", "echo <1000|2>", 1), ("b", "false", 1), ("c", "true", 1)]
    assert finish(start(tmp_path, rows, *options, "c", "a"))[:2] == (0, {"c": "passed", "a": "passed"})
    assert log(tmp_path, "a").read_text() == f"$ echo {size}\n{size}\n"


def test_the_summary_names_the_target_that_continues_the_run(tmp_path):
    summary = Progress(False, {"a": Outcome("a")}, target="bench").summary(tmp_path)
    assert "\nbench: continue this run with `make bench CONTINUE=" in summary


def test_an_unknown_name_runs_nothing_and_lists_the_names(tmp_path):
    code, _, output = finish(start(tmp_path, [("a", "true", 1), ("b", "true", 1)], "a", "typo"))
    assert code == 2
    assert output.endswith("no such case: typo\nThe cases are: a b\n")
    assert not (tmp_path / "soak").exists()


def test_a_case_whose_tests_were_all_skipped_has_not_passed(tmp_path):
    (tmp_path / "test_it.py").write_text("import pytest\ndef test_skips(): pytest.skip()\ndef test_passes(): pass\n")
    rows = [("all", f"cd {tmp_path}; {PYTEST} -k skips", 1), ("some", f"cd {tmp_path}; {PYTEST}", 1)]
    code, results, output = finish(start(tmp_path, rows))
    assert (code, results) == (1, {"all": "SKIPPED", "some": "passed"})
    assert "(1 passed, 1 skipped)" in output


def test_a_case_that_ignores_signals_is_killed_after_its_time_and_the_next_one_runs(tmp_path):
    rows = [("deaf", "trap '' INT TERM; echo $$; sleep 600 & sleep 600", 60, 0.02), ("next", "true", 1)]
    code, results, output = finish(start(tmp_path, rows, "--short", "--grace", "0.2"))
    assert (code, results) == (1, {"deaf": "TIMED OUT", "next": "passed"})
    assert "a lab or a mount may be left" in output
    until(lambda: not group_is_alive(int(log(tmp_path, "deaf").read_text().split()[-1])), "its processes have ended")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_run_lets_fixtures_clean_up_and_sums_up(tmp_path, number):
    (tmp_path / "test_it.py").write_text(WITH_A_LAB)
    runner = start(tmp_path, [("first", "true", 1), ("hangs", f"cd {tmp_path}; {PYTEST} && true", 5), ("last", "true", 1)])
    try:
        until((tmp_path / "lab").exists, "the fixture is set up")
    finally:
        runner.send_signal(number)
    assert finish(runner)[:2] == (128 + number, {"first": "passed", "hangs": "INTERRUPTED", "last": "not run"})
    assert (tmp_path / "taken-down").exists()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_a_stopped_run_continues_at_its_size_with_one_summary(tmp_path, number):
    note = f"cd {tmp_path}; echo <NAME><-full|> >>ran"
    hangs = f"{note}; test -e group || {{ echo $$ >new; mv new group; exec sleep 100; }}"
    rows = [("good", note, 1), ("bad", f"{note}; false", 1), ("hangs", hangs, 1), ("last", note, 1), ("other", note, 1)]
    runner = start(tmp_path, rows, "--short", "good", "bad", "hangs", "last")
    try:
        until((tmp_path / "group").exists, "the third case runs")
        until(lambda: "INTERRUPTED" in log(tmp_path, "hangs").with_name("summary.txt").read_text(), "its start is recorded")
        assert "is still running" in finish(start(tmp_path, rows, "--continue=latest"))[2]
    finally:
        runner.send_signal(number)
        finish(runner)
    group = int((tmp_path / "group").read_text())
    assert group_is_alive(group) == (number == signal.SIGKILL)
    code, results, _ = finish(start(tmp_path, rows, "--continue=latest"))
    assert (code, results) == (1, {"good": "passed", "bad": "FAILED", "hangs": "passed", "last": "passed"})
    assert (tmp_path / "ran").read_text().split() == ["good", "bad", "hangs", "hangs", "last"]
    assert not group_is_alive(group)


def test_named_cases_extend_a_run_and_a_reused_process_group_is_left_alone(tmp_path):
    rows = [("a", "true", 1), ("b", "true", 1), ("c", "false", 1)]
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as bystander:
        Progress(False, {"a": Outcome("a", "FAILED"), "c": Outcome("c", "passed")}, bystander.pid).save(tmp_path)
        assert finish(start(tmp_path, rows, f"--continue={tmp_path}", "a", "b"))[:2] == (0, dict.fromkeys("abc", "passed"))
        assert bystander.poll() is None


def test_only_an_existing_run_of_the_same_size_is_continued(tmp_path):
    Progress(False, {"a": Outcome("a")}).save(tmp_path)
    for earlier, why in (("latest", "no run to continue"), (tmp_path, "has the full size")):
        code, _, output = finish(start(tmp_path, [("a", "true", 1)], "--short", f"--continue={earlier}"))
        assert (code, why in output) == (2, True), output


def test_the_table_has_distinct_names_and_commands_whose_files_exist():
    assert len({case.name for case in CASES}) == len(CASES)
    for line in {case.line(short=short) for case in CASES for short in (False, True)}:
        subprocess.run(["bash", "-n", "-c", line], check=True)
        paths = [word.partition("::")[0] for word in shlex.split(line) if word.startswith(("tests/", "tools/", "bench/"))]
        assert not [path for path in paths if not (ROOT / path).exists()], line


def test_the_case_that_a_mark_names_runs_that_test():
    commands = {case.name: case.command for case in CASES}
    files = [path.relative_to(ROOT) for path in (ROOT / "tests").rglob("*.py")]
    marks = [(path, name) for path in files for name in named_cases((ROOT / path).read_text())]
    assert (Path("tests/t5_system/network/test_routers.py"), "routers") in marks
    for path, name in marks:
        assert name in commands, f"{path} names no case of the table"
        words = shlex.split(commands[name])
        assert any(path.is_relative_to(word) for word in words if word.startswith("tests/")), f"{name} does not run {path}"
        assert "-k" not in words, f"{name} may leave out tests of {path}"


def test_no_case_selects_the_soak_tests_of_another():
    for case in CASES:
        rest = case.command.replace(OWN, "").replace(WITH_ORDINARY, "")
        assert not re.search(r"pytest|(?<!python) -m ", rest), case.name


def test_a_marked_test_runs_in_its_case_and_not_otherwise(tmp_path):
    (tmp_path / "test_it.py").write_text(MARKED)
    marked = next(case for case in CASES if case.name == "marked").line(short=False)
    for command, expected in (
        (PYTEST, ["test_quick"]),
        (f"{NO_PLUGINS} {marked}", ["test_long"]),
        (f"{NO_PLUGINS} {Case('a', WITH_ORDINARY, 1).line(short=False)}", ["test_quick", "test_of_a"]),
    ):
        argv = [*shlex.split(command), "-p", "timeout", "-c", "pyproject.toml", "--collect-only", str(tmp_path)]
        listed = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=True).stdout
        assert re.findall(r"::(test_\w+)", listed) == expected
