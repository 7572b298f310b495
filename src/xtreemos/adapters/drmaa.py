"""The half of libdrmaa.so that knows jobs. The library (native/bindings/drmaa.c) calls it through the bridge, for one session of one program.

`Session.answer` takes a request and returns the answer, both lists of texts: the first of an answer is an error code of DRMAA 1.0 (GFD.133), the second
its text. Jobs are called as in Grid Engine, `NUMBER` and `NUMBER.TASK`, and native specifications are its options, or Slurm's if they begin with `--`.
"""

from __future__ import annotations

import functools
import math
import os
import re
import shlex
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from xtreemos.adapters.batch import gridengine, slurm
from xtreemos.adapters.batch.resources import resources_of
from xtreemos.adapters.batch.slurm_options import SBATCH
from xtreemos.adapters.batch.words import clock_s, file_word
from xtreemos.adapters.bridge import wire
from xtreemos.errors import EXIT_PERMISSION, EXIT_TRY_LATER, EXIT_UNREACHABLE, EXIT_USAGE, UsageError, XosError
from xtreemos.foundation import signals
from xtreemos.jobs.client import Jobs
from xtreemos.jobs.model import Job, State, chosen
from xtreemos.jobs.script import Wanted, Word, inside, word

SUCCESS, INTERNAL_ERROR, INVALID_JOB, TIMEOUT = 0, 1, 18, 23
CODES = {EXIT_USAGE: 14, EXIT_UNREACHABLE: 2, EXIT_TRY_LATER: 16, EXIT_PERMISSION: 17}
"""What the exit codes of `xos` are in DRMAA."""
HOLD, RELEASE = "2", "3"
CANNOT_HOLD, CANNOT_RELEASE, USER_ON_HOLD = 21, 22, 0x12
ALL, ANY = "DRMAA_JOB_IDS_SESSION_ALL", "DRMAA_JOB_IDS_SESSION_ANY"
EXITED, SIGNALLED, ABORTED = 0x100, 0x200, 0x800  # the library takes `stat` apart again
LOOK_S = 0.25

STATES: dict[State, int] = {
    State.WAITING: 0x10,
    State.RUNNING: 0x20,
    State.SUSPENDED: 0x22,
    State.AWAY: 0x20,
    State.DONE: 0x30,
    State.FAILED: 0x40,  # also by an exit code: what programs rely on
    State.CANCELLED: 0x40,
    State.TIME_LIMIT: 0x40,
    State.MEMORY_LIMIT: 0x40,
    State.LOST: 0x40,
    State.REFUSED: 0x40,
}


def name_of(job: Job) -> str:
    """Return what DRMAA calls a job."""
    return str(job.number) if job.task is None else f"{job.array_number}.{job.task}"


def stat_of(job: Job) -> int:
    """Return how a job ended, as `drmaa_wait` says it."""
    if job.signal:
        return SIGNALLED | job.signal << 16
    return ABORTED if job.code is None else EXITED | job.code


def usage_of(job: Job) -> list[str]:
    """Return a job's resources under the names that programs look for."""
    told = {
        "submission_time": job.submitted_at, "start_time": job.started_at, "end_time": job.ended_at, "ru_wallclock": job.elapsed_s, "cpu": job.cpu_s,
        "ru_utime": job.user_s, "ru_stime": job.system_s, "ru_maxrss": job.memory_bytes >> 10, "maxvmem": job.memory_bytes, "exit_status": job.code or 0,
    }  # fmt: skip
    return [f"{name}={value or 0}" for name, value in told.items()]


def wanted(given: Mapping[str, Sequence[str]], tasks: str, folder: str, home: str) -> Wanted:
    """Return the job that a template describes; `given` has its attributes without `drmaa_`, an empty one counts as not set.

    Raises:
        UsageError: an attribute is wrong, or not possible on the grid.
    """
    one = {name: values[0] for name, values in given.items() if values and values[0]}
    if one.get("start_time"):
        raise UsageError("a job of DRMAA has no start time here", "leave start_time alone, or hold the job")
    if "remote_command" not in one:
        raise UsageError("the template has no remote_command")
    name = one.get("job_name") or one["remote_command"].rpartition("/")[2]
    cwd = one.get("wd", folder).replace("$drmaa_hd_ph$", home)
    known: dict[str, str | Word] = {"$drmaa_hd_ph$": home, "$drmaa_wd_ph$": cwd, "$drmaa_incr_ph$": Word("$_task")}
    end = Word('$_job."$_task"') if tasks else Word("$_job")

    def file(path: str, letter: str) -> Word:
        place = re.sub(r"^[^/:]*:", "", path) or "."
        return inside(file_word(place, known, r"\$drmaa_\w+_ph\$"), Word(word(f"{name}.{letter}") + end))

    limit = one.get("wct_hlimit") or one.get("duration_hlimit")
    need = native(one.get("native_specification", ""))
    if one.get("js_state") == "drmaa_hold":
        need["options"] = {**need.get("options", {}), "hold": True}
    source = re.sub(r"^[^/:]*:", "", one.get("input_path", ""))
    return Wanted(
        [one["remote_command"], *given.get("v_argv", ())],
        name=name,
        kind="drmaa",
        tasks=tasks,
        env=dict(row.partition("=")[::2] for row in given.get("v_env", ()) if re.match(r"[A-Za-z_]\w*=", row)),
        cwd=cwd if "wd" in one else None,
        stdin=file_word(source, known, r"\$drmaa_\w+_ph\$") if source else None,
        stdout=file(one.get("output_path", ""), "o"),
        stderr=None if one.get("join_files") == "y" else file(one.get("error_path", ""), "e"),
        **{**need, "wall_s": clock_s(limit) if limit else need["wall_s"]},
    )


@functools.lru_cache(maxsize=256)
def _warn_once(note: str) -> None:
    """DRMAA has no warnings, so they go to the standard error of the program that loaded the library."""
    sys.stderr.write(f"drmaa: native specification: {note}\n")


def native(text: str) -> dict[str, Any]:
    """Return what a native specification asks for, as fields of `Wanted`, and name the options that have no effect."""
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise UsageError(f"the native specification cannot be read: {error}") from error
    is_slurm = any(one.startswith("--") for one in words)
    asked = (SBATCH if is_slurm else gridengine.QSUB).parse([], words)
    if given := asked.last("--begin", "--dependency", "-a", "-hold_jid", "-hold_jid_ad", "-tc"):
        raise UsageError(f"{given.name} is not possible in a native specification", "submit the job with sbatch or qsub")
    if is_slurm:
        need = resources_of(asked).fields
        if need.pop("nodes") > 1:
            raise UsageError("a job of DRMAA runs on one node", "submit it with sbatch")
    else:
        need = gridengine.needs(asked.all("-l"), gridengine.slots_of(asked))
    if options := (slurm if is_slurm else gridengine).queue_options(asked):
        need["options"] = options
    for note in asked.notes():
        _warn_once(note)
    return need


class Session:
    """The jobs of one program. Others of the same user may be asked for by name, so a program that was started again finds its own."""

    def __init__(self) -> None:
        self._jobs: Jobs
        self._left: dict[str, None] = {}
        self._reaped: set[str] = set()
        self._lock = threading.Lock()  # for the two above: requests run at the same time

    def answer(self, request: Sequence[str]) -> list[str]:
        """Do what a message asks for."""
        verb, *words = request
        verbs: dict[str, Callable[..., list[str]]] = {
            "init": self._init,
            "exit": _done,
            "run": self._run,
            "ps": self._ps,
            "control": self._control,
            "synchronize": self._synchronize,
            "wait": self._wait,
        }
        if verb not in verbs:
            return [str(INTERNAL_ERROR), f"DRMAA has no request {verb!r}"]
        try:
            return verbs[verb](*words)
        except XosError as error:
            return [str(CODES.get(error.exit_code, INTERNAL_ERROR)), error.line()]

    def _init(self, contact: str) -> list[str]:
        """`contact`: `xos`, or `xos:VO`."""
        self._jobs = Jobs(contact.partition(":")[2] or None)
        self._jobs.look()  # says so if nobody is logged in
        return _done()

    def _run(self, tasks: str, *words: str) -> list[str]:
        given, at = {}, 0
        while at < len(words):
            count = int(words[at + 1])
            given[words[at].removeprefix("drmaa_")] = words[at + 2 : at + 2 + count]
            at += 2 + count
        order = wanted(given, tasks, os.getcwd(), os.path.expanduser("~"))
        jobs = self._jobs.submit_jobs(order)
        with self._lock:
            self._left |= dict.fromkeys(job.id for job in jobs)
        return _done(*map(name_of, jobs))

    def _find(self, names: Iterable[str]) -> list[Job]:
        """Return the jobs of these names, in the order in which they ended; those that are not known are left out."""
        with self._lock:
            left = [*self._left]
        known = self._jobs.look()
        found: dict[str, Job] = {}
        for name in names:
            number, _, task = name.partition(".")
            if name in (ALL, ANY):
                found |= {one: known[one] for one in left if one in known}
            elif number.isdigit() and (not task or task.isdigit()):
                found |= {job.id: job for job in chosen(known.values(), int(number), int(task) if task else None)}
        return sorted((job for job in found.values() if job.id not in self._reaped), key=lambda job: job.ended_at or float("inf"))

    def _ps(self, name: str) -> list[str]:
        found = self._find([name])
        return _done(str(USER_ON_HOLD if found[0].is_held else STATES[found[0].state])) if found else _no_job(name)

    def _control(self, name: str, action: str) -> list[str]:
        found = [job for job in self._find([name]) if not job.state.is_end]
        ids = [job.id for job in found]
        if not found and name != ALL:
            return _no_job(name)
        if action in (HOLD, RELEASE):
            return self._hold(name, found, is_held=action == HOLD)
        if action == "4":
            self._jobs.cancel(ids)
        else:
            self._jobs.send(signals.STOP if action == "0" else signals.CONT, ids)
        return _done()

    def _hold(self, name: str, found: Sequence[Job], *, is_held: bool) -> list[str]:
        waiting = [job.id for job in found if job.state is State.WAITING]
        if not waiting and name != ALL:
            return [str(CANNOT_HOLD if is_held else CANNOT_RELEASE), f"job {name} has started"]
        if is_held:
            self._jobs.hold(waiting)
        else:
            self._jobs.release([job.id for job in found])
        return _done()

    def _synchronize(self, timeout_ms: str, dispose: str, *names: str) -> list[str]:
        for found in self._looks(timeout_ms, names):
            if all(job.state.is_end for job in found):
                if dispose != "0":
                    self._reap(found)
                return _done()
        return _not_yet()

    def _wait(self, timeout_ms: str, name: str) -> list[str]:
        for found in self._looks(timeout_ms, [name]):
            if not found:
                return _no_job(name)
            for job in found:
                if job.state.is_end and self._reap([job]):
                    return _done(name_of(job), str(stat_of(job)), *usage_of(job))
                if name not in (ALL, ANY):
                    break
        return _not_yet()

    def _looks(self, timeout_ms: str, names: Sequence[str]) -> Iterable[list[Job]]:
        """Look at jobs again and again for so long, once at least; below 0 for ever."""
        end_s = math.inf if int(timeout_ms) < 0 else time.monotonic() + int(timeout_ms) / 1000
        pause = threading.Event()
        while True:
            yield self._find(names)
            if time.monotonic() >= end_s:
                return
            pause.wait(min(LOOK_S, max(0.0, end_s - time.monotonic())))

    def _reap(self, jobs: Iterable[Job]) -> bool:
        """Forget jobs; tell whether no other thread was quicker."""
        ids = {job.id for job in jobs}
        with self._lock:
            is_first = self._reaped.isdisjoint(ids)
            self._reaped |= ids
            for one in ids:
                self._left.pop(one, None)
        return is_first


def _done(*values: str) -> list[str]:
    return [str(SUCCESS), "", *values]


def _no_job(name: str) -> list[str]:
    return [str(INVALID_JOB), f"there is no job {name} of yours, or it was waited for already"]


def _not_yet() -> list[str]:
    return [str(TIMEOUT), ""]


def main() -> int:
    """`xos batch drmaa`, which the library of releases up to 0.4 starts: one session without ids or handles, and one request at a time."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is the program's
    session = Session()
    while (request := wire.read(sys.stdin.buffer)) is not None:
        wire.write(sys.stdout.buffer, [*map(wire.field_of, session.answer([*map(wire.text_of, request)]))])
    return 0
