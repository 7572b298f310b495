"""The benchmarks' records, tables and generated pages, with made-up samples: what is published is what was measured."""

from __future__ import annotations

import argparse
import importlib
import itertools
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from instruments.soak.runner import Case, Outcome, Progress, Runner

ROOT = Path(__file__).resolve().parents[2]
BENCH = str(ROOT / "bench")
MODULES = ("figures", "progress", "report", "results", "stats", "suite")
NAMES = ("starts", "files")
README = "Before. A start takes <!-- figures: start -->long<!-- end -->. After.\n"


@pytest.fixture
def bench(monkeypatch):
    monkeypatch.syspath_prepend(BENCH)
    for name in MODULES:
        monkeypatch.delitem(sys.modules, name, raising=False)
    yield SimpleNamespace(**{name: importlib.import_module(name) for name in MODULES})
    for name in MODULES:
        del sys.modules[name]


@pytest.fixture
def made(bench, tmp_path):
    """A run that is fit to be published, and a checkout with small templates. `publish` saves the run first."""
    run = {name: bench.results.Results(f"bench/{name}.py", "2030-01-02", "an abacus", loads=[0.01, 0.02]) for name in NAMES}
    run["starts"].add("starts", "true", "xos", "s", 0.017, 0.015, 0.0205)
    run["starts"].add("starts", "true", "ssh", "s", 0.034, 0.030, 1.2)
    for row, ours, local in (("tar", 4, 0.5), ("pip", 6, 3)):
        run["files"].add("files", row, "ours", "s", *[ours] * 3)
        run["files"].add("files", row, "local", "s", *[local] * 3)
    progress = Progress(False, {name: Outcome(name, "passed") for name in NAMES})
    for folder in ("run", "docs", "bench"):
        (tmp_path / folder).mkdir()
    (tmp_path / "README.md").write_text(README)
    (tmp_path / "readme.md.j2").write_text('{% set start %}{{ median("starts", "true", "xos") }}{% endset %}')
    (tmp_path / "performance.md.j2").write_text('{{ hardware }}: {{ times("files", "ours", "local") }}\n')

    def publish(source="run"):
        progress.save(tmp_path / "run")
        for name, results in run.items():
            (tmp_path / f"run/{name}.json").write_bytes(msgspec.json.encode(results))
        bench.figures.publish(tmp_path / source, NAMES, tmp_path, tmp_path)

    return SimpleNamespace(run=run, progress=progress, publish=publish, root=tmp_path)


def cells(table):
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()[2:] if line.startswith("|")]


@pytest.mark.parametrize(("value", "text"), [(0, "0"), (0.012345, "0.0123"), (9.996, "10.0"), (17, "17.0"), (23458, "23,500")])
def test_a_number_has_three_significant_figures(bench, value, text):
    assert bench.stats.three(value) == text


def test_a_line_has_the_median_the_range_in_the_same_unit_the_rounds_and_the_ratio(bench, made):
    assert cells(bench.report.listed(made.run["starts"].figures)) == [
        ["true", "xos", "17.0 ms", "15.0 to 20.5", "3", ""],
        ["", "ssh", "34.0 ms", "30.0 to 1,200", "3", "0.500"],
    ]


def test_a_template_selects_orders_and_names_rows_and_columns(bench, made):
    picked = bench.figures.Figures(made.run).pick("files", {"pip": "install"}, {"local": "disk", "ours": "volume"})
    table = bench.report.crossed(picked)
    assert table.split()[:6] == ["|", "measurement", "|", "disk", "|", "volume"]
    assert cells(table) == [["install", "3.00 s (3.00 to 3.00)", "6.00 s (6.00 to 6.00)"]]
    assert table.endswith("of 3 rounds.")


def test_the_fastest_peer_is_named_whether_or_not_it_beats_us(bench, made):
    results = made.run["starts"]
    results.add("starts", "true", "crun", "s", 0.005)
    for contender, rate in (("xos sub", 900), ("Slurm", 17), ("HyperQueue", 800)):
        results.add("starts", "array", contender, "jobs/s", rate)
    figures = bench.figures.Figures(made.run)
    assert figures.fastest("starts", "true") == "crun: 5.00 ms"
    assert figures.fastest("starts", "true", {"ssh": "OpenSSH"}, without=["crun"]) == "OpenSSH: 34.0 ms"
    assert figures.fastest("starts", "array") == "HyperQueue: 800 jobs/s"
    with pytest.raises(bench.figures.Refused, match="no peer"):
        figures.fastest("starts", "true", without=["crun", "ssh"])


def test_a_step_may_take_many_periods_while_the_machine_works(bench, monkeypatch):
    monkeypatch.setattr(bench.progress, "busy_s", time.monotonic)
    assert bench.progress.run(["sh", "-c", "echo one; sleep 0.2; echo two"], idle_s=0.02) == "one\ntwo\n"
    bench.progress.until("the third look", iter([False, False, True]).__next__, idle_s=0.02)
    with subprocess.Popen(["sleep", "0.2"], stdout=subprocess.PIPE) as child:
        bench.progress.wait_readable("its end", child.stdout, idle_s=0.02)
    assert {case.has_worked for case in bench.suite.CASES} == {bench.suite.ACTIVITY.has_worked}


def test_a_step_is_given_up_on_an_idle_machine(bench, monkeypatch):
    monkeypatch.setattr(bench.progress, "busy_s", lambda: 0.0)
    with pytest.raises(bench.progress.Stalled, match="sleep 1000"):
        bench.progress.run(["sleep", "1000"], idle_s=0.02)
    with pytest.raises(bench.progress.Stalled, match="a server"):
        bench.progress.until("a server", lambda: False, idle_s=0.02)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child, pytest.raises(bench.progress.Stalled):
        bench.progress.wait_readable("an answer", child.stdout, idle_s=0.02)


def test_the_runner_lets_a_case_outlast_its_limit_while_it_works(tmp_path):
    def case(name, seconds, answers):
        return Case(name, f"sleep {seconds}", 0.001, has_worked=answers.__next__)

    progress = Progress(False, {})
    cases = [case("slow", 0.5, itertools.repeat(True)), case("stalled", 1000, iter([True, True, False]))]
    Runner(tmp_path, progress, grace_s=30).run(cases)
    assert [outcome.result for outcome in progress.outcomes.values()] == ["passed", "TIMED OUT"]


def test_a_run_is_published_and_the_kept_results_give_the_same_pages(made):
    paths = [made.root / path for path in ("README.md", "docs/performance.md", "bench/published.json")]
    made.publish()
    texts = [path.read_text() for path in paths]
    assert texts[:2] == [README.replace("long", "17.0 ms"), "an abacus: 2.00 to 8.00\n"]
    paths[0].write_text(README)
    paths[1].unlink()
    made.publish("bench/published.json")
    assert [path.read_text() for path in paths] == texts


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda made: setattr(made.progress, "short", True), "a quick run"),
        (lambda made: made.progress.outcomes.update(files=Outcome("files", "FAILED")), "files: FAILED"),
        (lambda made: made.progress.outcomes.pop("files"), "files: there are no results"),
        (lambda made: setattr(made.run["files"], "loads", [0.5, 0.0]), "files: the machine was not idle"),
        (lambda made: setattr(made.run["files"], "loads", [0.0, 0.5]), "files: the machine was not idle"),
        (lambda made: setattr(made.run["files"], "hardware", "a slide rule"), "different machines"),
        (lambda made: made.run["files"].figures[0].samples.pop(), "fewer than 3 rounds"),
        (lambda made: made.run["starts"].figures.pop(0), "no contender 'xos'"),
        (lambda made: made.run["files"].figures.pop(), "no row 'pip'"),
        (lambda made: made.run["files"].figures.clear(), "no table 'files'"),
        (lambda made: (made.root / "readme.md.j2").write_text(""), "markers differ"),
    ],
)
def test_an_unfit_run_is_refused_and_nothing_is_written(bench, made, spoil, reason):
    spoil(made)
    with pytest.raises(bench.figures.Refused, match=reason):
        made.publish()
    assert (made.root / "README.md").read_text() == README
    assert not [*made.root.glob("docs/*"), *made.root.glob("bench/*")]


def test_the_pages_are_those_of_the_published_run(bench):
    run, _faults = bench.figures.load(ROOT / bench.figures.PUBLISHED)
    assert not list(bench.figures.faults_of(run, [case.name for case in bench.suite.CASES]))
    for path, text in bench.figures.pages(run, (ROOT / "README.md").read_text()).items():
        assert (ROOT / path).read_text() == text, "edit bench/templates, and run `make figures RUN=bench/published.json`"


def test_a_script_records_its_rounds_and_a_failed_one_leaves_no_earlier_record(bench, tmp_path, monkeypatch):
    path = tmp_path / "case.json"
    monkeypatch.setenv("BENCH_RESULTS", str(path))
    monkeypatch.setattr(sys, "argv", ["/somewhere/case.py", "--rounds", "2"])
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(bench.results, "settled_load", iter([0.01, 0.5, 0.0]).__next__)
    with bench.results.recording(argparse.Namespace(rounds=2), jobs=5) as results:
        for sample in (1.23456, 2):
            results.add("table", "row", "xos", "s", sample)
    kept = json.loads(path.read_text())
    assert (kept["command"], kept["sizes"], kept["loads"]) == ("bench/case.py --rounds 2", {"rounds": 2, "jobs": 5}, [0.01, 0.5])
    assert [figure["samples"] for figure in kept["figures"]] == [[1.235, 2]]
    with pytest.raises(TimeoutError), bench.results.recording(argparse.Namespace()):
        raise TimeoutError
    assert not path.exists()


def test_cpu_is_counted_between_looks_and_memory_as_of_the_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(BENCH)
    daemons = importlib.import_module("daemons")

    def look(*rows: tuple[int, str, float, float]) -> Any:
        return daemons.read("n1", json.dumps([[pid, 7, name, mib, cpu_s] for pid, name, mib, cpu_s in rows]))

    costs = daemons.Costs()
    costs.add(look((2, "osd", 10.0, 5.0)), look((2, "osd", 30.0, 6.0), (3, "mrc", 20.0, 4.0)))
    costs.add(look((2, "osd", 30.0, 9.0), (4, "osd", 1.0, 8.0)), look((2, "osd", 40.0, 9.5), (4, "osd", 2.0, 8.0)))
    assert costs.rows() == [("mrc", 0, 0, 4.0), ("osd", 2, 42.0, 1.5)]
    said = subprocess.run([sys.executable, "-I", daemons.__file__], check=True, capture_output=True, text=True).stdout
    assert ("here", os.getpid()) in {key[:2] for key in daemons.read("here", said)}
