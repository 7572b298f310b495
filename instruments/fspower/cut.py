"""One power cut: programs on all machines, one machine dies and comes back, and what the programs were told is judged.

Those on the other machines must go on without an error. What any of them had synced, on the dead machine too, must be there afterwards.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from instruments.fsgrid import wait_for
from instruments.fsjepsen import check
from instruments.fsjepsen.run import SLOTS, WORKER, check_files
from instruments.fsjepsen.worker import QUIET_BYTES, content
from instruments.fspower.machines import NODES, STEP_S, Machines
from instruments.fspower.programs import Program

WORKLOADS = ("register", "append", "locked", "files", "quiet")
PAUSE_S = 0.1
TURNS = 3
"""Each program has done so much before the cut, and each that lives so much after it."""


@dataclass(frozen=True, slots=True)
class Cut:
    """Which machine dies, whether with its disk, and in which folder of the grid programs work meanwhile."""

    victim: str
    for_good: bool
    folder: str
    seed: int = 0
    programs: Sequence[Program] = ()

    @property
    def witness(self) -> str:
        """A machine that lives: the everyday programs run there, and the administrator types."""
        return NODES[(NODES.index(self.victim) + 1) % len(NODES)]


@dataclass(slots=True)
class Outcome:
    """The longest read of an open file that nobody writes, the longest other step (writes with their syncs, names), and what was wrong."""

    read_s: float = 0.0
    write_s: float = 0.0
    slowest: str = ""
    """Which workload, on which machine, had that step."""
    done: int = 0
    problems: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Running:
    """A program on a machine, until its input ends. `log` gets a line or two with each turn, `errors` what else it says."""

    name: str
    node: str
    process: subprocess.Popen[bytes]
    log: Path
    errors: Path

    def tell(self, line: str) -> None:
        """Give it a line; "" ends its input. One that has ended is found by its exit code."""
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write(line.encode()) if line else self.process.stdin.close()

    def turns(self) -> int:
        """Return how many it has done, about; one that has ended has done all."""
        lines = self.log.read_bytes().splitlines()
        return sys.maxsize if self.process.poll() is not None else sum(not line.startswith((b'["i"', b'["s"')) for line in lines)


class Trial:
    """One cut on one lab. `scratch`: an empty folder of the host. `kept`: folders of the grid that must have two copies of all before a disk goes."""

    def __init__(self, machines: Machines, cut: Cut, scratch: Path, kept: Sequence[str] = ()) -> None:
        self._machines, self._cut, self._scratch = machines, cut, scratch
        self._folders = [*kept, cut.folder]
        self._running: list[Running] = []
        self._ending = contextlib.ExitStack()

    def run(self, meanwhile: Callable[[], None]) -> Outcome:
        """Do it; `meanwhile` is called while the machine is off. Afterwards the lab is whole, and `scratch/found` has what the machine that died finds in the folder."""
        machines, cut = self._machines, self._cut
        self._prepare()
        with self._ending:
            for program in cut.programs:
                self._start_program(program)
            for one in self._running:
                wait_for(lambda one=one: one.turns(), f"the start of {one.name}", 2 * STEP_S)
            self._start_workers()
            for one in self._running:
                one.tell(f"{time.monotonic()!r}\n")
            self._wait_turns(self._running)
            machines.lab("kill", cut.victim)
            living = [one for one in self._running if one.node != cut.victim]
            self._wait_turns(living)
            meanwhile()
            if cut.for_good:
                machines.take_out(cut.victim, cut.witness)
                outcome = self._end(living)
                machines.wait_copied(cut.witness, self._folders, but=cut.victim)
                machines.take_in(cut.victim, cut.witness)
                machines.wait_whole(cut.witness)
            else:
                machines.lab("start", cut.victim)
                machines.wait_whole(cut.witness)
                outcome = self._end(living)
        machines.wait_copied(cut.witness, self._folders)
        fetch(machines, cut.victim, cut.folder, self._scratch / "found")
        self._judge(outcome)
        return outcome

    def _prepare(self) -> None:
        """Make what the workers expect, on the machine that will die: there the first copies lie."""
        script = f"""mkdir -p {self._cut.folder}/files; cd {self._cut.folder}
        cat >quiet; head -c 4096 /dev/zero >register; head -c 8 /dev/zero >counter; touch append; sync * ."""
        self._machines.sh(self._cut.victim, script, stdin=content(0, QUIET_BYTES))

    def _start(self, name: str, node: str, argv: Sequence[str], *, logs_to_errors: bool) -> Running:
        log, errors = self._scratch / f"{name}-{node}.log", self._scratch / f"{name}-{node}.err"
        with log.open("wb") as one, errors.open("wb") as other:
            out, err = (other, one) if logs_to_errors else (one, other)
            process = subprocess.Popen(self._machines.inside(node, *argv), stdin=subprocess.PIPE, stdout=out, stderr=err, bufsize=0)
        self._ending.enter_context(process)
        self._ending.callback(process.terminate)
        self._running.append(Running(name, node, process, log, errors))
        return self._running[-1]

    def _start_program(self, program: Program) -> None:
        script = program.script(f"{self._cut.folder}-{program.tool}")
        self._start(program.name, self._cut.witness, ("bash", "-ec", script), logs_to_errors=False)

    def _start_workers(self) -> None:
        for kind in WORKLOADS:
            for number, node in enumerate(NODES):
                options = {
                    "name": f"w{number}",
                    "seed": self._cut.seed,
                    "seconds": 3 * STEP_S,
                    "slots": SLOTS,
                    "pause_s": PAUSE_S,
                    "sync": True,
                }
                argv = (sys.executable, "-S", str(WORKER), kind, self._cut.folder, "-", json.dumps(options))
                self._start(kind, node, argv, logs_to_errors=True)

    @staticmethod
    def _wait_turns(running: Sequence[Running]) -> None:
        for one, wanted in [(one, min(sys.maxsize, one.turns() + (TURNS if one.name in WORKLOADS else 1))) for one in running]:
            wait_for(lambda one=one, wanted=wanted: one.turns() >= wanted, f"more turns of {one.name} on {one.node}", STEP_S)

    @staticmethod
    def _end(living: Sequence[Running]) -> Outcome:
        outcome = Outcome()
        for one in living:
            one.tell("")
        for one in living:
            if code := one.process.wait(STEP_S):
                said = (one.log if one.name in WORKLOADS else one.errors).read_text(errors="replace")
                outcome.problems.append(f"{one.name} on {one.node} ended with {code}: {said[-1000:]}")
        return outcome

    def _judge(self, outcome: Outcome) -> None:
        found = self._scratch / "found"
        logs: dict[str, list[check.Log]] = {kind: [] for kind in WORKLOADS}
        for one in self._running:
            if one.name in WORKLOADS:
                logs[one.name].append(log := check.read_log(f"w{NODES.index(one.node)}", one.log))
                if one.node != self._cut.victim:
                    _count(outcome, one, log)
        wrong = (
            check.check_register(logs["register"], late=True),
            check.check_appends(logs["append"], (found / "append").read_bytes(), torn=True),
            check.check_locks(logs["locked"], int.from_bytes((found / "counter").read_bytes(), "big"), late=True),
            check_files(logs["files"], found / "files"),
            ""
            if all(event.result for event in check.events_of(logs["quiet"]) if event.is_done)
            else "a file that nobody wrote was read wrong",
        )
        outcome.problems += filter(None, wrong)


def _count(outcome: Outcome, one: Running, log: check.Log) -> None:
    """Add what a worker on a machine that lived has met."""
    longest_s = max((event.returned_at - event.invoked_at for event in log.events if event.returned_at is not None), default=0.0)
    if one.name == "quiet":
        outcome.read_s = max(outcome.read_s, longest_s)
    elif longest_s > outcome.write_s:
        outcome.write_s, outcome.slowest = longest_s, f"{one.name} on {one.node}"
    outcome.done += sum(event.is_done for event in log.events)
    failed = [f"{event.op}: {os.strerror(event.error)} at {event.returned_at:.1f}" for event in log.events if event.error]
    failed += [f"open or lock: {os.strerror(number)}" for number in log.refusals]
    if failed:
        outcome.problems.append(f"{one.name} on {one.node}, which lived, had {len(failed)} errors: {failed[:3]}")


def fetch(machines: Machines, node: str, folder: str, target: Path) -> None:
    """Copy a folder of the grid, as a machine reads it, to a new one of the host."""
    target.mkdir()
    subprocess.run(["tar", "-C", target, "-x"], input=machines.sh(node, f"tar -C {folder} -c ."), check=True)
