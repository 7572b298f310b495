"""Run named cases one after the other, go on after a failure, and end with a summary.

Each case is a line of bash that runs in a process group of its own, with its output in a file. The exit code is 0 if all chosen
cases passed, 1 if one did not, 2 for an unknown name, and 128 plus the signal's number if the run was interrupted.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
POLL_S = 0.1
SIZES = re.compile(r"<([^<>|]*)\|([^<>|]*)>")
PYTEST_TOTALS = re.compile(r"^(?:=+ )?((?:\d+ [a-z]+(?: [a-z]+)?(?:, )?)+) in \d+\.\d+s\b", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Case:
    """One row of the table.

    Attributes:
        name: what `make soak CASE=...` takes.
        command: a line of bash, run in the checkout's root. `<A|B>` stands for A at full size and for B at short size,
            and `<NAME>` for the name.
        minutes: the time limit.
        short_minutes: the time limit at short size, if that is another one.
    """

    name: str
    command: str
    minutes: float
    short_minutes: float | None = None

    def line(self, *, short: bool) -> str:
        """Return the command at one of the two sizes."""
        return SIZES.sub(r"\2" if short else r"\1", self.command).replace("<NAME>", self.name)

    def limit_s(self, *, short: bool) -> float:
        """Return the time limit at one of the two sizes."""
        return 60 * (self.short_minutes if short and self.short_minutes else self.minutes)


@dataclass(frozen=True, slots=True)
class Outcome:
    """How one case ended: passed, FAILED, SKIPPED, TIMED OUT, INTERRUPTED or not run."""

    name: str
    result: str
    duration_s: float = 0.0
    log: Path | None = None
    detail: str = ""

    def row(self, name_width: int) -> str:
        """Return the case's line of the summary."""
        start = f"{self.name:<{name_width}}  {self.result:<11}"
        if self.log is None:
            return start.rstrip()
        minutes, seconds = divmod(round(self.duration_s), 60)
        return f"{start} {minutes:3}:{seconds:02}  {os.path.relpath(self.log)}" + (f"  ({self.detail})" if self.detail else "")


def judge(exit_code: int, output: str) -> tuple[str, str]:
    """Return the result of a case that ended by itself, and a detail for the summary.

    pytest exits with 0 when it has skipped every test, so its closing line decides.
    """
    totals = PYTEST_TOTALS.findall(output)
    if exit_code:
        return "FAILED", "; ".join([*totals[-1:], f"exit code {exit_code}"])
    return "passed" if all(re.search(r"\d passed", line) for line in totals) else "SKIPPED", "; ".join(totals)


def group_is_alive(group: int) -> bool:
    """Tell whether a process group has a member that is not a zombie."""
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the process ended just now
            state, _parent, its_group = stat.read_bytes().rpartition(b")")[2].split()[:3]
            if int(its_group) == group and state != b"Z":
                return True
    return False


class Runner:
    """Runs cases, and counts the signals that ask it to stop."""

    def __init__(self, folder: Path, *, short: bool, grace_s: float) -> None:
        self._folder, self._short, self._grace_s = folder, short, grace_s
        self.signals: list[int] = []

    def catch_signals(self) -> None:
        """Note signals instead of dying of them. Under nohup, SIGHUP stays ignored."""
        numbers = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            numbers.append(signal.SIGHUP)
        for number in numbers:
            signal.signal(number, lambda caught, _frame: self.signals.append(caught))

    def run(self, case: Case) -> Outcome:
        """Run one case to its end, its time limit or an interruption. No process of its group is left afterwards."""
        if self.signals:
            return Outcome(case.name, "not run")
        log, line = self._folder / f"{case.name}.log", case.line(short=self._short)
        log.write_text(f"$ {line}\n")
        print(f"{time.strftime('%H:%M:%S')} {case.name} ...", flush=True)
        began_s = time.monotonic()
        with log.open("ab") as output:
            process = subprocess.Popen(
                ["bash", "-o", "pipefail", "-c", line],
                cwd=ROOT,
                env=os.environ | {"PYTHONUNBUFFERED": "1"},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        deadline_s = began_s + case.limit_s(short=self._short)
        while (exit_code := process.poll()) is None and not self.signals and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
        if exit_code is None:
            result, detail = "INTERRUPTED" if self.signals else "TIMED OUT", ""
        else:
            result, detail = judge(exit_code, log.read_text(errors="replace"))
        if not self._end(process.pid):
            detail = "; ".join(filter(None, [detail, "its clean-up was cut short: a lab or a mount may be left"]))
        process.poll()
        return Outcome(case.name, result, time.monotonic() - began_s, log, detail)

    def _end(self, group: int) -> bool:
        """End what is left of a process group; tell whether SIGINT was enough.

        SIGINT comes first, since pytest tears its fixtures down only for that signal. A further Ctrl-C shortens the wait.
        """
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError):  # nothing is left
                os.killpg(group, number)
            seen, deadline_s = len(self.signals), time.monotonic() + self._grace_s
            while group_is_alive(group) and len(self.signals) == seen and time.monotonic() < deadline_s:
                time.sleep(POLL_S)
            if not group_is_alive(group):
                return number == signal.SIGINT
        return False


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m instruments.soak", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="CASE", help="the cases to run, in this order (default: all)")
    parser.add_argument("--short", action="store_true", help="fewer rounds of the same code")
    parser.add_argument("--list", action="store_true", help="print the cases with their commands, and run nothing")
    parser.add_argument("--output", type=Path, default=ROOT / "build/soak", help="each run gets a new folder in this one")
    parser.add_argument("--grace", type=float, default=180.0, help="seconds that a stopped case has for its clean-up")
    return parser


def main(cases: Sequence[Case], argv: Sequence[str]) -> int:
    """Run the cases that the command line names; return the exit code."""
    parser = _parser()
    options = parser.parse_args(argv)
    by_name = {case.name: case for case in cases}
    if unknown := [name for name in options.names if name not in by_name]:
        parser.error(f"no such case: {' '.join(unknown)}\nThe cases are: {' '.join(by_name)}")
    chosen = [by_name[name] for name in dict.fromkeys(options.names or by_name)]
    width = max(len(case.name) for case in chosen)
    if options.list:
        print("\n".join(f"{case.name:<{width}}  {case.line(short=options.short)}" for case in chosen))
        return 0
    options.output.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=options.output))
    runner = Runner(folder, short=options.short, grace_s=options.grace)
    runner.catch_signals()
    outcomes = []
    for case in chosen:
        outcomes.append(outcome := runner.run(case))
        with (folder / "summary.txt").open("a") as summary:  # row by row: it outlasts a crash of the machine
            print(outcome.row(width), file=summary)
        if outcome.log:
            print(f"{time.strftime('%H:%M:%S')} {outcome.row(width)}", flush=True)
    passed = sum(outcome.result == "passed" for outcome in outcomes)
    print("", *(outcome.row(width) for outcome in outcomes), sep="\n")
    print(f"soak: {passed} of {len(outcomes)} cases passed, at {'short' if options.short else 'full'} size")
    return 128 + runner.signals[0] if runner.signals else int(passed < len(outcomes))
