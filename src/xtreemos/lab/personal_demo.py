"""`make demo` where no lab can run: a personal grid of three nodes, with a home and a session of its own, which is removed again."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from xtreemos.errors import XosError
from xtreemos.foundation.paths import PERSONAL_VARIABLE
from xtreemos.lab.stage import Stage
from xtreemos.node.personal.state import Places
from xtreemos.node.supervisor import supervise

LEFT_OUT = (
    "several owners and users, with a sandbox for each job",
    "one home on every machine, in the grid's file system",
    "a program that migrates, and is restored from a checkpoint",
    "a reboot of the core node under a job that writes",
)


def _names(places: Places) -> list[str]:
    record = places.load()
    return [record.name_of(label) for label in record.local_labels()]


def _start(places: Places, stage: Stage) -> str:
    stage.run("xos personal up --nodes 3")
    listed = stage.listing("xos nodes")
    stage.check("three nodes answer beside the core node", all(name in listed for name in _names(places)))
    return "one command founded the grid and logged in"


def _processes(places: Places, stage: Stage) -> str:
    _first, second, third = _names(places)
    stage.check("it ran on the chosen node", second in stage.run(f"xos run --node {second} -- printenv XOS_NODE").split())
    said = stage.run(f"seq 5 | xos run --node {second} -- tac | xos run --node {third} -- paste -s -d,")
    stage.check("the pipe went through two nodes", "5,4,3,2,1" in said)
    stage.check("the exit code came back", stage.run("xos run -- sh -c 'exit 7'; echo $?").split()[-1] == "7")
    return "pipes and exit codes work as for local programs"


def _array(_places: Places, stage: Stage) -> str:
    said = stage.run("jobs=$(xos sub --count 6 -- sh -c 'echo task $XOS_INDEX on $XOS_NODE'); xos wait $jobs && xos logs $jobs")
    stage.check("each task ran once", all(said.count(f"task {index} on") == 1 for index in range(6)))
    return "six tasks went through the queue"


def _death(places: Places, stage: Stage) -> str:
    mark = places.dir.with_name("home") / "began"
    script = "test -e began || { echo $XOS_NODE >began; sleep 3600; }; echo finished on $XOS_NODE"
    job = stage.run(f"xos sub --retry -- sh -c '{script}'").split()[-1]
    stage.wait("the job's start", lambda: mark.exists() and mark.read_text())
    node = mark.read_text().strip()
    stage.say(f"  The job runs on {node}. All daemons of that node now get SIGKILL.")
    running = supervise.read_pids(str(places.node(_names(places).index(node)).run))
    for name in (supervise.SELF, "xosd", "jobd"):  # in this order, so that nothing is restarted or reported
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(running[name]["pid"]), signal.SIGKILL)
    said = stage.run(f"xos wait {job} && xos logs {job}")
    stage.check("another node finished the job", any(f"finished on {name}" in said for name in _names(places) if name != node))
    return f"{node} died, and its job started again elsewhere"


STEPS = (
    ("Start a personal grid of three nodes", _start),
    ("Run programs on its nodes, as processes", _processes),
    ("An array of detached jobs", _array),
    ("A node dies under a job", _death),
)


def _stage_in(folder: Path) -> Stage:
    (home := folder / "home").mkdir()
    env = {"HOME": home, PERSONAL_VARIABLE: folder / "grid", "XOS_AGENT_DIR": folder / "agent", "XOS_CWD": "home"}
    env |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "LC_ALL": "C.UTF-8"}
    return Stage("", who="$", before=("env", "-i", *(f"{name}={value}" for name, value in env.items())))


def play(missing: str, *, is_short: bool = False) -> int:
    """Run the demo, and return the exit code. `missing` says what the machine lacks for a lab."""
    folder, began_s = Path(tempfile.mkdtemp(prefix="xos-demo-", dir="/var/tmp")), time.monotonic()
    stage, places = _stage_in(folder), Places(folder / "grid")
    stage.say(f"This run lacks {missing}, so the demo shows a personal grid, which needs no privilege.")
    try:
        try:
            for title, work in STEPS[:-1] if is_short else STEPS:
                stage.step(title, functools.partial(work, places))
        finally:
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # the removal must be whole
            stage.say()
            if places.record.exists():
                stage.run("xos personal remove --yes")
            shutil.rmtree(folder)
    except (XosError, KeyboardInterrupt) as error:
        stage.say(f"\nDEMO FAILED: {error.line() if isinstance(error, XosError) else 'interrupted'}", "1;31")
        return 1 if isinstance(error, XosError) else 130
    stage.say("\nThese steps need a full machine with root, and were left out:", "1;36")
    for title in LEFT_OUT:
        stage.say(f"  - {title}")
    stage.summarize(time.monotonic() - began_s, ".venv/bin/xos personal up, and docs/run/personal.md")
    return 0
