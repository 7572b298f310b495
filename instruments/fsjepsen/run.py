"""`python -m instruments.fsjepsen WORKLOAD...`: programs on several mounts of one file system, faults, and a judge of what they were told.

The file system is real (`fsgrid`), the programs are processes of their own (`fsjepsen_worker`), each fault is drawn from a seed. What a run
brought is a `Report`; `problems` is empty if everything was as promised in docs/reference/guarantees.md. The seed makes the faults come
again in the same order, not the timing.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from instruments.fsgrid import MountProcess, Process
from instruments.fsjepsen import check
from instruments.fsjepsen.net import CutGrid
from instruments.fsjepsen.worker import content
from xtreemos.xtreemfs.model import VolumePolicy

WORKER = Path(__file__).with_name("worker.py")
CALL_S = 33.0
"""A system call that took longer broke its promise: 15 s for the lease, 15 s for the data, and what a busy machine adds."""
END_S = 45.0
"""So long after the end every program is over, or hangs."""
FREEZE_S = 12.5  # longer than a lease
AWAY_S = 18.0  # longer than the deadline of a call
BEGIN_S = 0.1  # all programs know by then when to begin
SLOTS = 4
BARREN_MAX = 3
"""After so many rounds in a row without a power cut, a run for a number of cuts is given up."""


@dataclass(frozen=True, slots=True)
class Plan:
    """One run. `workers` are spread over the mounts by turns."""

    workload: str
    seconds: float = 8.0
    workers: int = 6
    faults: tuple[str, ...] = ()
    every_s: float = 1.0
    """Mean time between faults."""
    seed: int = 0
    pause_s: float = 0.0
    """Mean rest of a worker between operations."""
    sync: bool = True
    how: str = "lockf"


@dataclass(slots=True)
class Report:
    """What a run brought."""

    plan: Plan
    problems: list[str] = field(default_factory=list)
    done: int = 0
    failed: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    slowest: tuple[str, float] = ("", 0.0)
    late: list[str] = field(default_factory=list)
    """Calls that took longer than CALL_S or never returned. They are among the `problems`, too."""
    wrong: list[str] = field(default_factory=list)
    """All other `problems`: a wrong or lost byte, or a fault inside a process."""
    warnings: list[str] = field(default_factory=list)
    """What the mounts had to complain of, with their names."""

    def __str__(self) -> str:
        head = f"{self.plan.workload} (seed {self.plan.seed}): {self.done} done, failed {dict(self.failed)}, faults {dict(self.faults)}"
        return "\n".join([f"{head}, slowest call {self.slowest[0]} {self.slowest[1]:g} s", *self.problems])


class Faults:
    """Makes faults on a grid, one at a time, until the end of a `with`; everything is well again afterwards."""

    def __init__(self, grid: CutGrid, kinds: Sequence[str], *, every_s: float, seed: str) -> None:
        self.counts: Counter[str] = Counter()
        self.story: list[str] = []
        self.error: BaseException | None = None
        self._grid = grid
        self._kinds = kinds
        self._every_s = every_s
        self._random = random.Random(seed)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="faults")

    def __enter__(self) -> Self:
        if self._kinds:
            self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        if self._kinds:
            self._thread.join()
        if self.error is not None:
            raise self.error

    def _run(self) -> None:
        try:
            while not self._stop.wait(self._random.expovariate(1 / self._every_s) if self._every_s else 0):
                self.one(self._random.choice(self._kinds))
        except BaseException as error:  # noqa: BLE001  # raised in the thread that waits for it
            self.error = error

    def one(self, kind: str) -> None:
        """Make one fault and mend it."""
        what, _dash, whom = kind.partition("-")
        if kind == "power-all":
            self._black_out()
            return
        victim = self._victim(whom)
        self.counts[kind] += 1
        self.story.append(f"{time.monotonic():.3f} {kind} {victim.log.stem}")
        match what:
            case "kill" | "power":
                victim.kill()
                if what == "power":
                    self._lose_power(victim)
                self._rest(self._random.random() * 0.3)
                victim.start()
            case "replace":
                assert isinstance(victim, MountProcess)
                victim.kill_and_restart(meanwhile=lambda: self._rest(self._random.random() * 0.3))
            case "away":
                victim.kill()
                self._rest(AWAY_S)
                victim.start()
            case "blink" | "freeze" | "stall":
                victim.pause()
                self._rest({"blink": self._random.random() * 2, "freeze": FREEZE_S, "stall": AWAY_S}[what])
                victim.resume()
            case "cut" | "isolate":
                assert isinstance(victim, MountProcess)
                self._grid.cut(victim)
                self._rest(self._random.random() * 2 if what == "cut" else FREEZE_S)
                self._grid.heal(victim)
            case _:
                raise ValueError(kind)
        self.story.append(f"{time.monotonic():.3f} mended")

    def _black_out(self) -> None:
        """Cut the power of all servers at once, so that no replica covers for another."""
        servers = [self._grid.mrc, *self._grid.osds]
        self.counts["power-all"] += 1
        self.story.append(f"{time.monotonic():.3f} power-all")
        for server in servers:
            server.send(signal.SIGKILL)
        for server in servers:
            server.kill()
            self._lose_power(server)
        for server in self._random.sample(servers, len(servers)):
            server.start()
        self.story.append(f"{time.monotonic():.3f} mended")

    def _lose_power(self, server: Process) -> None:
        # A generator of its own: the number of draws depends on timing, and must not change the order of the faults.
        if torn := self._grid.lose_power(server, random.Random(self._random.random())):
            self.counts["torn-packs"] += torn

    def _victim(self, whom: str) -> Process:
        victims: dict[str, list[Process]] = {"mrc": [self._grid.mrc], "osd": self._grid.osds, "mount": [*self._grid.mounts]}
        return self._random.choice(victims[whom])

    @staticmethod
    def _rest(seconds: float) -> None:
        time.sleep(seconds)


class Run:
    """One plan on one grid; the grid may have had others before, each works in a folder of its own."""

    def __init__(self, grid: CutGrid, plan: Plan, name: str) -> None:
        self.grid = grid
        self.plan = plan
        self.name = name
        self.logs = grid.folder / f"logs-{name}"
        self.report = Report(plan)
        self._popens: list[subprocess.Popen[bytes]] = []

    def folder(self, mount: int) -> Path:
        """The run's folder through one mount."""
        return self.grid.paths[mount] / self.name

    def prepare(self) -> None:
        """Make what the workers expect."""
        own = self.folder(0)
        own.mkdir()
        for name in ("names", "elect", "files"):
            (own / name).mkdir()
        for name, data in {
            "register": bytes(4096),
            "append": b"",
            "counter": bytes(8),
            "length": b"",
            "replaced": b"0",
            "tail": b"",
        }.items():
            with (own / name).open("wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
        if self.plan.workload == "wal":
            with contextlib.closing(sqlite3.connect(own / "db")) as db:
                db.executescript("pragma journal_mode=wal; create table t(number integer primary key, worker, pad)")
        self.logs.mkdir()
        for mounted in self.grid.mounts if "replace-mount" in self.plan.faults else ():
            if mounted.keeper is None:
                mounted.begin_keeping()

    def go(self) -> Report:
        """Run it and judge it."""
        self.prepare()
        faults = Faults(self.grid, self.plan.faults, every_s=self.plan.every_s, seed=f"{self.plan.workload} {self.plan.seed}")
        with self.programs() as begin:
            with faults:
                self.rest_until(begin + self.plan.seconds)
            self.wait_workers()
            self._judge(faults)
        self.report.faults = faults.counts
        self.report.wrong = [problem for problem in self.report.problems if problem not in self.report.late]
        if self.report.problems:
            self.report.problems.append("\n".join(faults.story))
        return self.report

    @contextlib.contextmanager
    def programs(self) -> Iterator[float]:
        """Start the workers; yields the time of CLOCK_MONOTONIC at which they begin, all of them. None is left afterwards."""
        try:
            for number in range(self.plan.workers):
                self._popens.append(self._start_worker(number))
            for number, popen in enumerate(self._popens):
                assert popen.stdout is not None
                if popen.stdout.readline() != b"ready\n":
                    raise RuntimeError(f"w{number} did not start: {(self.logs / f'w{number}.err').read_text()[-1500:]}")
            begin = time.monotonic() + BEGIN_S
            for popen in self._popens:
                assert popen.stdin is not None
                popen.stdin.write(f"{begin!r}\n".encode())
            yield begin
        finally:
            for popen in self._popens:
                popen.kill()
                for pipe in (popen.stdin, popen.stdout):
                    assert pipe is not None
                    pipe.close()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    popen.wait(5)  # one that cannot be killed is a finding, told elsewhere

    def _start_worker(self, number: int) -> subprocess.Popen[bytes]:
        options = {
            "name": f"w{number}", "seed": self.plan.seed, "seconds": self.plan.seconds, "slots": SLOTS,
            "pause_s": self.plan.pause_s, "sync": self.plan.sync, "how": self.plan.how, "step_s": 0.1,
        }  # fmt: skip
        folder = str(self.folder(number % len(self.grid.mounts)))
        words = [sys.executable, "-S", str(WORKER), self._kind(number), folder, str(self._log(number)), json.dumps(options)]
        with (self.logs / f"w{number}.err").open("wb") as errors:
            return subprocess.Popen(words, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors)

    def _kind(self, number: int) -> str:
        kinds = self.plan.workload.split("+")  # "register+mapped": by turns
        return kinds[number // len(self.grid.mounts) % len(kinds)]

    def _log(self, number: int) -> Path:
        return self.logs / f"w{number}.log"

    @staticmethod
    def rest_until(at: float) -> None:
        """Sleep until a time of CLOCK_MONOTONIC."""
        time.sleep(max(0.0, at - time.monotonic()))

    def wait_workers(self) -> None:
        """Wait for the programs; one that does not end is a finding, one that cannot be killed another."""
        end = time.monotonic() + END_S
        for number, popen in enumerate(self._popens):
            try:
                code = popen.wait(max(0.1, end - time.monotonic()))
                if code:
                    words = (self.logs / f"w{number}.err").read_text()[-1500:]
                    self.report.problems.append(f"w{number} ended with {code}: {words}")
            except subprocess.TimeoutExpired:
                stack = Path(f"/proc/{popen.pid}/stack").read_text() if popen.poll() is None else ""
                popen.kill()
                try:
                    popen.wait(5)
                    self._note_late(f"w{number} hung:\n{stack}")
                except subprocess.TimeoutExpired:
                    self.report.problems.append(f"w{number} hung and could not be killed:\n{stack}")

    def _note_late(self, problem: str) -> None:
        self.report.late.append(problem)
        self.report.problems.append(problem)

    # ------------------------------------------------------------------------------------------------------------- judging

    def _judge(self, faults: Faults) -> None:
        processes = (self.grid.mrc, *self.grid.osds, *self.grid.mounts)
        for process in processes:
            if not process.pid:  # nothing can be judged without it
                raise RuntimeError(f"{process.log.stem} has ended:\n{process.text()[-3000:]}")
        logs = [check.read_log(f"w{number}", self._log(number)) for number in range(self.plan.workers)]
        self.judge_calls(logs)
        report = self.report
        for mounted in self.grid.mounts:
            status = mounted.ask("fs.status")
            if status["bugs"]:
                report.problems.append(f"{mounted.node}: {status['bugs']} faults inside\n{mounted.text()[-3000:]}")
        for process in processes:
            at = process.text().find("Traceback")
            if at >= 0:
                report.problems.append(f"{process.log.stem} logged:\n{process.text()[max(0, at - 300) : at + 2500]}")
        if report.failed and not faults.counts:
            report.problems.append("calls failed without a fault")
        report.warnings = [
            f"{mounted.node}: {line}"
            for mounted in self.grid.mounts
            for line in mounted.text().splitlines()
            if " WARNING " in line or " ERROR " in line
        ]
        reader = self.grid.mounts[-1]
        if power_cuts(faults.counts) and reader.keeper is None:  # the files must come from the disks, not from a cache
            reader.stop()
            reader.start()
        try:
            wrong = self._wrong(logs, faults)
        except OSError as error:
            wrong = f"the result cannot be read: {error}"
        if wrong:
            report.problems.append(wrong)

    def judge_calls(self, logs: Sequence[check.Log]) -> None:
        """Count, and look for calls that took too long."""
        report = self.report
        for log in logs:
            report.done += sum(event.is_done for event in log.events)
            report.failed.update(f"{event.op[0]}: {os.strerror(event.error)}" for event in log.events if event.error)
            for what, seconds in log.slow:
                if seconds > report.slowest[1]:
                    report.slowest = (what, seconds)
                if seconds > CALL_S:
                    self._note_late(f"{log.worker}: {what} took {seconds:g} s")

    def _wrong(self, logs: list[check.Log], faults: Faults) -> str:
        folder = self.folder(len(self.grid.mounts) - 1)
        kinds = " ".join(faults.counts)
        kinds += " osd" * ("power-all" in kinds)
        late = "osd" in kinds or "cut" in kinds or "isolate" in kinds
        match self.plan.workload.split("+")[0]:
            case "register" | "mapped":
                return check.check_register(logs, late=late)
            case "length" | "replaced":
                return check.check_register(check.backdate_cached_reads(logs, len(self.grid.mounts)), late=late)
            case "append":
                return check.check_appends(logs, (folder / "append").read_bytes(), torn="mount" in kinds or "osd" in kinds)
            case "tail":
                return check.check_tail(logs, power=bool(power_cuts(faults.counts)))
            case "names":
                return check.check_names(check.backdate_cached_reads(logs, len(self.grid.mounts)))
            case "elect":
                return check.check_elections(logs, os.listdir(folder / "elect"))
            case "locked":
                return check.check_locks(logs, int.from_bytes((folder / "counter").read_bytes(), "big"), late=late)
            case "wal":
                return check_database(logs, folder / "db")
            case "files":
                return check_files(logs, folder / "files")
            case other:
                raise ValueError(other)


def check_files(logs: Sequence[check.Log], folder: Path) -> str:
    """Compare what is in a folder with what `Files` workers were promised; "": all of it is there."""
    expected = check.expected_files(logs)
    there = set(os.listdir(folder))
    for name, may in expected.items():
        if may is None:
            continue
        data = (folder / name).read_bytes() if name in there else None
        if not any(data is None if one is None else data == content(*one) for one in may):
            return f"{name} must be one of {may}, is {'not there' if data is None else f'{len(data)} bytes {data[:32]!r}'}"
    strange = there - set(expected)
    return f"nobody made {sorted(strange)[:5]}" if strange else ""


def check_database(logs: Sequence[check.Log], path: Path) -> str:
    """Compare a database with what `Wal` workers were promised; "": it is sound, and has every commit."""
    try:
        with contextlib.closing(sqlite3.connect(path, timeout=END_S)) as db:
            verdict = db.execute("pragma integrity_check").fetchone()[0]
            rows = dict(db.execute("select number, worker from t"))
    except sqlite3.Error as error:
        return f"the database cannot be read: {error}"
    commits = Counter((event.result, event.worker) for event in check.events_of(logs) if event.is_done)
    lost = sorted(commit for commit, count in commits.items() if count > 1 or rows.get(commit[0]) != commit[1])
    if verdict != "ok":
        return f"the database is damaged: {verdict[:200]}"
    return f"{len(lost)} commits are lost: {lost[:5]}" if lost else ""


def power_cuts(faults: Counter[str]) -> int:
    """Return how many of these faults were power cuts."""
    return sum(count for kind, count in faults.items() if kind.startswith("power"))


def run(
    plans: Sequence[Plan],
    *,
    mounts: int = 3,
    osds: int = 2,
    width: int = 2,
    ahead: bool = False,
    copies: int = 1,
    encrypt: bool = False,
    keep: Path | None = None,
    is_enough: Callable[[Report], bool] = lambda _report: False,
) -> list[Report]:
    """Carry out plans one after the other on one file system.

    `keep`: the logs of a run with problems are copied there. `is_enough` gets each report at once, and may end the series.
    """
    policy = VolumePolicy(width=min(width, osds), object_bytes=1 << 18, ahead=ahead, copies=copies, encrypt=encrypt)
    reports, power = [], any(kind.startswith("power") for plan in plans for kind in plan.faults)
    with CutGrid(power=power, osds=osds, mounts=mounts, policy=policy, verbose=bool(os.environ.get("FSJEPSEN_VERBOSE"))) as grid:
        for number, plan in enumerate(plans):
            reports.append(Run(grid, plan, f"r{number}").go())
            if reports[-1].problems and keep is not None:
                target = keep / f"{plan.workload}-{plan.seed}"
                shutil.rmtree(target, ignore_errors=True)
                target.mkdir(parents=True)
                for name in ("append", "counter", "register"):
                    try:
                        shutil.copy(grid.paths[-1] / f"r{number}" / name, target / f"{name}.bytes")
                    except OSError as error:
                        (target / f"{name}.error").write_text(str(error))
                for path in (*grid.folder.glob("*.log"), *grid.folder.glob(f"logs-r{number}/*")):
                    shutil.copy(path, target / path.name)
            if is_enough(reports[-1]):
                break
    return reports


def run_cuts(plans: Sequence[Plan], cuts: int, **settings: Any) -> list[Report]:
    """Repeat the plans until the power was cut at least `cuts` times; print each report at once. `settings`: as for `run`.

    Each round has a new file system and the next seed, so neither a history nor a disk grows with `cuts`.

    Raises:
        RuntimeError: the plans cut no power, or a process did not start or has ended.
    """
    reports: list[Report] = []
    made = barren = 0

    def is_enough(report: Report) -> bool:
        nonlocal made
        reports.append(report)
        made += power_cuts(report.faults)
        sys.stdout.write(f"[{made} of {cuts} cuts] {report}\n")
        sys.stdout.flush()
        return made >= cuts

    for number in itertools.count():
        before = made
        run([replace(plan, seed=plan.seed + number) for plan in plans], is_enough=is_enough, **settings)
        if made >= cuts:
            break
        barren = 0 if made > before else barren + 1
        if barren >= BARREN_MAX:
            raise RuntimeError("the histories end before the power is cut: raise --seconds or lower --every")
    return reports


def summary(reports: Sequence[Report]) -> str:
    """Return the totals of a series: cuts, operations and seeds, then late calls and wrong histories apart."""
    faults = sum((report.faults for report in reports), Counter[str]())
    seeds = [report.plan.seed for report in reports]
    what, seconds = max((report.slowest for report in reports), key=lambda row: row[1])
    wrong = [f"{report.plan.workload} (seed {report.plan.seed})" for report in reports if report.wrong]
    return (
        f"{power_cuts(faults)} power cuts {dict(faults)} in {len(reports)} histories, seeds {min(seeds)} to {max(seeds)}\n"
        f"{sum(report.done for report in reports)} acknowledged operations checked, "
        f"{sum(report.failed.total() for report in reports)} failed\n"
        f"{sum(len(report.late) for report in reports)} calls beyond {CALL_S:g} s"
        + (f"; the slowest that returned: {what}, {seconds:g} s" if what else "")
        + f"\n{len(wrong)} wrong histories{': ' if wrong else ''}{', '.join(wrong)}\n"
    )


FAULTS: dict[str, tuple[str, ...]] = {
    "none": (),
    "servers": ("kill-mrc", "kill-osd", "blink-mrc", "blink-osd"),
    "clients": ("kill-mount", "blink-mount", "freeze-mount"),
    "net": ("cut-mount", "isolate-mount"),
    "replace": ("replace-mount",),
    "away": ("away-osd", "stall-osd"),
    "power": ("power-mrc", "power-osd", "power-all"),
    "all": ("kill-mrc", "kill-osd", "blink-mrc", "blink-osd", "kill-mount", "blink-mount", "freeze-mount", "cut-mount", "isolate-mount"),
}  # fmt: skip


def main(argv: list[str] | None = None) -> int:
    """Run some by hand. Exit code 1: something is wrong."""
    parser = argparse.ArgumentParser(prog="instruments.fsjepsen")
    parser.add_argument("workloads", nargs="+", help="register mapped register+mapped append names elect locked files wal")
    parser.add_argument("--faults", default="none", help=f"{' '.join(FAULTS)}, or kinds such as kill-mrc,freeze-mount")
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--cuts", type=int, default=0, help="repeat the workloads until the power was cut so often")
    parser.add_argument("--workers", type=int, default=6)
    parser.add_argument("--every", type=float, default=1.0, dest="every_s")
    parser.add_argument("--seed", type=int, default=int(time.time()) % 100_000)
    parser.add_argument("--pause", type=float, default=0.0, dest="pause_s")
    parser.add_argument("--plain", action="store_true", help="no fsync in registers")
    parser.add_argument("--ahead", action="store_true", help="on a volume in which names are made asynchronously")
    parser.add_argument("--how", default="lockf", choices=("lockf", "flock"))
    parser.add_argument("--copies", type=int, default=1, help="of each file, on so many servers")
    parser.add_argument("--encrypt", action="store_true", help="on an encrypted volume")
    parser.add_argument("--warnings", action="store_true", help="show what the mounts complained of")
    parser.add_argument(
        "--keep", type=Path, default=Path(tempfile.gettempdir()) / "fsjepsen", help="logs of runs with problems are copied there"
    )
    found: Any = parser.parse_args(argv)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that mounts, processes and folders go
    kinds = FAULTS.get(found.faults, tuple(found.faults.split(",")))
    if "mapped" in "+".join(found.workloads).split("+") and not set(kinds) <= set(FAULTS["servers"]):
        parser.error(
            "mapped goes with --faults servers only: a page that cannot be read, as after kill-mount, ends its program by SIGBUS"
        )
    if found.cuts < 0 or (found.cuts and not power_cuts(Counter(kinds))):
        parser.error("--cuts needs a positive number and --faults power")
    plans = [
        Plan(workload, found.seconds, found.workers, kinds, found.every_s, found.seed, found.pause_s, not found.plain, found.how)
        for workload in found.workloads
    ]
    settings = {
        "osds": max(2, found.copies),
        "ahead": found.ahead,
        "copies": found.copies,
        "encrypt": found.encrypt,
        "keep": found.keep,
    }
    reports = run_cuts(plans, found.cuts, **settings) if found.cuts else run(plans, **settings)
    for report in reports:
        if not found.cuts:
            sys.stdout.write(f"{report}\n")
        if found.warnings:
            sys.stdout.write("".join(f"    {line}\n" for line in report.warnings))
    if found.cuts:
        sys.stdout.write(summary(reports))
    return int(any(report.problems for report in reports))
