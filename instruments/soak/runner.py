"""Run named cases one after the other, go on after a failure, and end with a summary.

Each case is a line of bash that runs in a process group of its own, with its output in a file. A run records its progress in its
folder, so that it can be continued. The exit code is 0 if all cases of the run have passed, 1 if one has not, 2 for wrong
arguments, and 128 plus the signal's number if the run was interrupted.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

ROOT = Path(__file__).resolve().parents[2]
POLL_S = 0.1
RECORD = "run.json"
RUN_VARIABLE = "XOS_SOAK_RUN"  # a case's processes have the run's folder in their environment
CUT_SHORT = "its clean-up was cut short: a lab or a mount may be left"
UNFINISHED = ("not run", "INTERRUPTED")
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
        has_worked: asked at the time limit, whether there was progress since the previous call. If so, the time begins anew.
    """

    name: str
    command: str
    minutes: float
    short_minutes: float | None = None
    has_worked: Callable[[], bool] = lambda: False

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
    result: str = "not run"
    duration_s: float = 0.0
    detail: str = ""

    def row(self, folder: Path, name_width: int) -> str:
        """Return the case's line of the summary."""
        start = f"{self.name:<{name_width}}  {self.result:<11}"
        if self.result == "not run":
            return start.rstrip()
        minutes, seconds = divmod(round(self.duration_s), 60)
        log = os.path.relpath(folder / f"{self.name}.log")
        return f"{start} {minutes:3}:{seconds:02}  {log}" + (f"  ({self.detail})" if self.detail else "")


@dataclass(slots=True)
class Progress:
    """The record of a run of `make TARGET`.

    `group` is the process group of the case that is running, or that was when the runner was killed.
    """

    short: bool
    outcomes: dict[str, Outcome]
    group: int | None = None
    target: str = "soak"

    def unfinished(self) -> list[str]:
        """Return the cases that have no verdict yet."""
        return [name for name, outcome in self.outcomes.items() if outcome.result in UNFINISHED]

    def passed(self) -> int:
        """Count the cases that have passed."""
        return sum(outcome.result == "passed" for outcome in self.outcomes.values())

    def summary(self, folder: Path) -> str:
        """Return a row for each case, and the totals."""
        width = max(map(len, self.outcomes), default=0)
        lines = [outcome.row(folder, width) for outcome in self.outcomes.values()]
        lines.append(
            f"{self.target}: {self.passed()} of {len(self.outcomes)} cases passed, at {'short' if self.short else 'full'} size"
        )
        if self.unfinished():
            lines.append(f"{self.target}: continue this run with `make {self.target} CONTINUE={os.path.relpath(folder)}`")
        return "\n".join(lines)

    def save(self, folder: Path) -> None:
        """Replace the record whole, so that it outlasts a crash of the machine."""
        with (new := folder / f"{RECORD}.new").open("wb") as file:
            file.write(msgspec.json.encode(self))
            file.flush()
            os.fsync(file.fileno())
        new.replace(folder / RECORD)
        (folder / "summary.txt").write_text(f"{self.summary(folder)}\n")


def judge(exit_code: int, output: str) -> tuple[str, str]:
    """Return the result of a case that ended by itself, and a detail for the summary.

    pytest exits with 0 when it has skipped every test, so its closing line decides.
    """
    totals = PYTEST_TOTALS.findall(output)
    if exit_code:
        return "FAILED", "; ".join([*totals[-1:], f"exit code {exit_code}"])
    return "passed" if all(re.search(r"\d passed", line) for line in totals) else "SKIPPED", "; ".join(totals)


def _members(group: int) -> Iterator[Path]:
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the process ended just now
            state, _parent, its_group = stat.read_bytes().rpartition(b")")[2].split()[:3]
            if int(its_group) == group and state != b"Z":
                yield stat.parent


def group_is_alive(group: int) -> bool:
    """Tell whether a process group has a member that is not a zombie."""
    return any(_members(group))


def _belongs_to_run(group: int, folder: Path) -> bool:
    """Tell whether a recorded process group is still the run's: another program may have its number by now."""
    for process in _members(group):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # it has ended, or is another user's
            if os.fsencode(f"{RUN_VARIABLE}={folder}") in (process / "environ").read_bytes().split(b"\0"):
                return True
    return False


class Runner:
    """Runs cases, and counts the signals that ask it to stop."""

    def __init__(self, folder: Path, progress: Progress, *, grace_s: float) -> None:
        self._folder, self._progress, self._grace_s = folder, progress, grace_s
        self.signals: list[int] = []

    def catch_signals(self) -> None:
        """Note signals instead of dying of them. Under nohup, SIGHUP stays ignored."""
        numbers = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            numbers.append(signal.SIGHUP)
        for number in numbers:
            signal.signal(number, lambda caught, _frame: self.signals.append(caught))

    def run(self, cases: Sequence[Case]) -> None:
        """Run the cases until a signal arrives, and record each outcome."""
        if (group := self._progress.group) and _belongs_to_run(group, self._folder):
            print(f"{self._progress.target}: ending the case that the killed runner has left behind", flush=True)
            if not self._end(group):
                print(f"{self._progress.target}: {CUT_SHORT}", flush=True)
        for case in cases:
            if self.signals:
                return
            self._record(outcome := self._run_case(case))
            print(f"{time.strftime('%H:%M:%S')} {outcome.row(self._folder, 0)}", flush=True)

    def _record(self, outcome: Outcome, group: int | None = None) -> None:
        self._progress.outcomes[outcome.name], self._progress.group = outcome, group
        self._progress.save(self._folder)

    def _run_case(self, case: Case) -> Outcome:
        """Run one case to its end, its time limit or an interruption. No process of its group is left afterwards."""
        log, line = self._folder / f"{case.name}.log", case.line(short=self._progress.short)
        log.write_text(f"$ {line}\n")
        print(f"{time.strftime('%H:%M:%S')} {case.name} ...", flush=True)
        began_s = time.monotonic()
        with log.open("ab") as output:
            process = subprocess.Popen(
                ["bash", "-o", "pipefail", "-c", line],
                cwd=ROOT,
                env=os.environ | {"PYTHONUNBUFFERED": "1", RUN_VARIABLE: str(self._folder)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._record(Outcome(case.name, "INTERRUPTED"), process.pid)  # this stays if the runner is killed
        exit_code = self._wait(process, case)
        if exit_code is None:
            result, detail = "INTERRUPTED" if self.signals else "TIMED OUT", ""
        else:
            result, detail = judge(exit_code, log.read_text(errors="replace"))
        if not self._end(process.pid):
            detail = "; ".join(filter(None, [detail, CUT_SHORT]))
        process.poll()
        return Outcome(case.name, result, time.monotonic() - began_s, detail)

    def _wait(self, process: subprocess.Popen[bytes], case: Case) -> int | None:
        """Return a case's exit code, or None after a signal or at its time limit."""
        limit_s = case.limit_s(short=self._progress.short)
        deadline_s = time.monotonic() + limit_s
        while (exit_code := process.poll()) is None and not self.signals:
            if time.monotonic() >= deadline_s:
                if not case.has_worked():
                    break
                deadline_s = time.monotonic() + limit_s
            time.sleep(POLL_S)
        return exit_code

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


def _parser(target: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="CASE", help="the cases to run, in this order (default: all)")
    parser.add_argument("--short", action="store_true", help="fewer rounds of the same code")
    parser.add_argument("--continue", dest="earlier", metavar="FOLDER", help="continue the run in this folder, or the `latest` run")
    parser.add_argument("--list", action="store_true", help="print the cases with their commands, and run nothing")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / target, help="each run gets a new folder in this one")
    parser.add_argument("--grace", type=float, default=180.0, help="seconds that a stopped case has for its clean-up")
    parser.set_defaults(target=target)
    return parser


def latest_run(output: Path) -> Path:
    """Return the folder of the run that was active last, or `output` if there is no run."""
    records = sorted(output.glob(f"*/{RECORD}"), key=os.path.getmtime)
    return records[-1].parent if records else output


@contextlib.contextmanager
def _open_run(parser: argparse.ArgumentParser, options: argparse.Namespace) -> Iterator[tuple[Path, Progress]]:
    """Create a run or find the one to continue, and lock it against other runners."""
    if not options.earlier:
        options.output.mkdir(parents=True, exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=options.output))
        Progress(options.short, {}, target=options.target).save(folder)
    elif options.earlier == "latest":
        folder = latest_run(options.output)
    else:
        folder = Path(options.earlier)
    if not (folder / RECORD).exists():
        parser.error(f"there is no run to continue in {folder}")
    with (folder / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            parser.error(f"the run in {folder} is still running")
        progress = msgspec.json.decode((folder / RECORD).read_bytes(), type=Progress)
        if options.short and not progress.short:
            parser.error(f"the run in {folder} has the full size, and cannot continue at short size")
        yield folder.resolve(), progress


def main(cases: Sequence[Case], argv: Sequence[str], *, target: str = "soak") -> int:
    """Run the cases that the command line names; return the exit code."""
    parser = _parser(target)
    options = parser.parse_args(argv)
    by_name = {case.name: case for case in cases}
    if unknown := [name for name in options.names if name not in by_name]:
        parser.error(f"no such case: {' '.join(unknown)}\nThe cases are: {' '.join(by_name)}")
    chosen = [by_name[name] for name in dict.fromkeys(options.names or by_name)]
    width = max(len(case.name) for case in chosen)
    if options.list:
        print("\n".join(f"{case.name:<{width}}  {case.line(short=options.short)}" for case in chosen))
        return 0
    with _open_run(parser, options) as (folder, progress):
        if options.earlier and not options.names:  # a case that the table has lost meanwhile stays unfinished
            chosen = [by_name[name] for name in progress.unfinished() if name in by_name]
        for case in chosen:
            progress.outcomes.setdefault(case.name, Outcome(case.name))
        progress.save(folder)
        runner = Runner(folder, progress, grace_s=options.grace)
        runner.catch_signals()
        runner.run(chosen)
    print(f"\n{progress.summary(folder)}")
    return 128 + runner.signals[0] if runner.signals else int(progress.passed() < len(progress.outcomes))
