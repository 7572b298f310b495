"""Bounds on the work for a start, a submission and an array's task. They are counts, so the machine's speed does not matter.

Timers and cold caches can only add to a count. So a command is repeated until the lowest value of each count is within its bound.
The lab is a new one, because the rules, users and jobs of other tests would add work.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from kits import counting_site
from kits.grid import own_lab, until

NODES = {"agent": "n1", "xosd": "n2", "jobd": "n2"}
TASKS = 200
COMMANDS = {  # the script, its number of jobs, and how often it is tried at most
    "start": ("r -- true", 1, 200),
    "submission": ("xos wait $(xos sub --node n2 -- true)", 1, 100),
    "task": (f"xos wait $(xos sub --node n2 --count {TASKS} -- true)", TASKS, 10),
}
BOUNDS = {  # Python calls, sent messages and syncs for each job; all loaded modules outside the standard library
    "start": {"agent": (1100, 1, 0, 610), "xosd": (1410, 7, 0, 922), "jobd": (460, 9, 0, 60)},
    "submission": {"agent": (3000, 6, 0, 610), "xosd": (3400, 8, 2, 922), "jobd": (560, 4, 1, 60)},
    # These have more room, since timing decides how many tasks share a message or a sync.
    "task": {"agent": (150, 0.3, 0, 610), "xosd": (800, 1.2, 0.8, 922), "jobd": (200, 3, 0.6, 60)},
}


@pytest.fixture(scope="module")
def counted():
    """A lab, and the file with the counters of each daemon."""
    site = os.path.realpath(Path(os.__file__).with_name("sitecustomize.py"))
    if not site.startswith("/etc/"):
        pytest.skip("this Python has no sitecustomize in /etc")
    with own_lab(f"t5-{os.getpid()}-costs", "--nodes", "2", "--core", "1") as grid:
        for node in ("n1", "n2"):
            grid.out(f"cat > {site}", user=None, node=node, stdin=Path(counting_site.__file__).read_bytes())
        grid.out(f"kill {grid.pid('n2', 'xosd')} {grid.pid('n2', 'jobd')}", user=None, node="n2")
        grid.out("xos logout")  # the next command starts another agent
        files = {daemon: grid.file(node, counting_site.PREFIX + daemon) for daemon, node in NODES.items()}
        until(lambda: files["xosd"].exists() and files["jobd"].exists(), "the daemons have restarted")
        until(lambda: grid.sh("r -- true").returncode == 0, "n2 runs jobs")
        yield grid, files


def by_name(rows) -> dict[tuple[str, str], float]:
    return {(daemon, field): value for daemon, row in rows.items() for field, value in zip(counting_site.FIELDS, row, strict=True)}


def read(files) -> dict[tuple[str, str], float]:
    return by_name({daemon: memoryview(file.read_bytes()).cast("Q") for daemon, file in files.items()})


def measure(grid, files, script: str, jobs: int) -> dict[tuple[str, str], float]:
    folder = grid.file("n2", "/var/lib/xtreemos/node/jobs")
    before = read(files)
    grid.out(script)
    until(lambda: not any(folder.glob("*.1/jobd.json")), "jobd has forgotten the job")
    return {key: value if key[1] == "modules" else (value - before[key]) / jobs for key, value in read(files).items()}


@pytest.mark.parametrize("kind", COMMANDS)
def test_a_plain_job_stays_within_its_counts(counted, kind):
    script, jobs, tries = COMMANDS[kind]
    bounds, samples = by_name(BOUNDS[kind]), []
    for _ in range(tries):
        samples.append(measure(*counted, script, jobs))
        lowest = {key: min(sample[key] for sample in samples) for key in bounds}
        if not (excess := {key: f"{lowest[key]:g} > {bound}" for key, bound in bounds.items() if lowest[key] > bound}):
            break
    print(lowest)
    assert not excess
    assert all(lowest[daemon, field] for daemon in NODES for field in ("calls", "messages", "modules")), "the counters work"
    assert kind == "start" or (lowest["xosd", "syncs"] and lowest["jobd", "syncs"]), "a detached job is durable"


def test_a_node_does_not_list_the_ends_that_the_manager_knows(counted):
    grid, _files = counted

    def calls(daemon: str) -> float:
        return measure(*counted, "xos ps --all", TASKS)[daemon, "calls"]

    before = {daemon: min(calls(daemon), calls(daemon)) for daemon in ("xosd", "agent")}
    grid.out(COMMANDS["task"][0])
    until(lambda: calls("xosd") - before["xosd"] < 1, "an ended task costs its node no call")
    until(lambda: calls("agent") - before["agent"] < 1, "an ended task costs the agent no call")
    assert grid.out("xos ps --all").endswith(f" {TASKS} tasks: {TASKS} done: true\n")
    listed = json.loads(grid.out("xos ps --all --json"))[-1]
    [named] = json.loads(grid.out(f"xos ps --json {listed['array']}.{listed['index']}"))
    assert listed == named, "the node's report, which a named job gets, adds nothing"
