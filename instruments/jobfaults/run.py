"""`python -m instruments.jobfaults`: the command line. Root only."""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path

import msgspec

from instruments.jobfaults import check, plants, report
from instruments.jobfaults.history import History
from instruments.jobfaults.kinds import KINDS
from instruments.jobfaults.testbed import Testbed
from instruments.jobfaults.trial import Settings, Trial
from instruments.soak.runner import ROOT, RUN_VARIABLE
from xtreemos.errors import XosError

PROGRAM = "python -m instruments.jobfaults"
PASSED, FAILED, INCOMPLETE = range(3)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=PROGRAM,
        description="Run every kind of job under random faults in a lab, and classify each submission.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    names = [kind.name for kind in KINDS]
    add("--seed", type=int, default=int(time.time()) % 100_000, help="the first seed")
    add("--seeds", type=int, default=1, help="the number of runs, each with the next seed and a new lab")
    add("--core", type=int, choices=(1, 3), help="the number of core nodes; otherwise 1 for odd seeds and 3 for even ones")
    add("--seconds", type=float, default=180, help="the duration of the stream and the faults")
    add("--submissions", type=int, help="end the stream earlier, when this many acknowledged submissions have ended")
    add("--in-flight", type=int, default=10, help="the number of submissions at a time")
    add("--calm", type=float, default=12, help="the mean number of seconds between a recovery and the next burst of faults")
    add("--timeout", type=float, default=180, help="seconds without progress until a job is hung, and for the grid to clean up")
    add("--kinds", nargs="+", choices=names, default=names, metavar="KIND", help="the kinds of submission")
    add("--plant", action="store_true", help="test the checker: plant an error of each class, and pass if it finds just these")
    add("--keep", type=Path, default=os.environ.get(RUN_VARIABLE, ROOT / "build/failures"), help="the folder for the evidence")
    add("--judge", type=Path, metavar="FILE", help="start no lab, and judge a kept history.json")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Exit code 0: all runs passed; 1: the grid broke a promise; 2: a run could not be completed."""
    words = list(sys.argv[1:] if argv is None else argv)
    options = _parser().parse_args(words)
    if options.judge:
        return _judge(msgspec.json.decode(options.judge.read_bytes(), type=History), options)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the lab goes
    command = re.sub(r" --seeds?[ =]\d+", "", f"{PROGRAM} {shlex.join(words)}")
    codes = []
    for seed in range(options.seed, options.seed + options.seeds):
        folder = options.keep / f"jobfaults-{seed}-{os.getpid()}"
        folder.mkdir(parents=True)
        try:
            code = _run(seed, options, folder)
        except (RuntimeError, OSError, XosError, subprocess.SubprocessError):
            traceback.print_exc()
            code = INCOMPLETE
        print(f"seed {seed} {('passed', 'FAILED', 'COULD NOT BE COMPLETED')[code]}", flush=True)
        if folder.exists():
            print(f"logs are in {folder}; again: {command} --seed {seed}", flush=True)
        codes.append(code)
    return max(codes)


def _run(seed: int, options: argparse.Namespace, folder: Path) -> int:
    settings = Settings(
        seed=seed,
        core_count=options.core or (1 if seed % 2 else 3),
        duration_s=options.seconds,
        submissions_max=options.submissions,
        in_flight=options.in_flight,
        calm_s=options.calm,
        timeout_s=options.timeout,
        kinds=tuple(kind for kind in KINDS if kind.name in options.kinds),
    )
    with Testbed(f"jobfaults-{os.getpid()}", settings.core_count) as testbed:
        testbed.say(f"seed {seed} begins at {time.strftime('%T')} in lab {testbed.name}; core nodes: {settings.core_count}")
        trial = Trial(testbed, settings, folder)
        history = trial.with_plants() if options.plant else trial.with_faults()
        (folder / "history.json").write_bytes(msgspec.json.encode(history))
        testbed.say(f"the host's load is {os.getloadavg()[1]:.0f}")
    code = _judge(history, options)
    crashed = [path for path in sorted(folder.rglob("*.log")) if b"Traceback" in path.read_bytes()]
    for path in crashed:
        print(f"{path.relative_to(folder)} has a traceback")
    if code == PASSED and not crashed:
        shutil.rmtree(folder)
    return code


def _judge(history: History, options: argparse.Namespace) -> int:
    print(*report.summary(history), sep="\n")
    if options.plant:
        mistakes = list(plants.mistakes(history))
        print(*mistakes or ["the checker found all planted errors"], sep="\n")
        return FAILED if mistakes else PASSED
    return PASSED if check.passes(history) else FAILED
