"""`xos batch COMMAND ...`: reads the script, asks the grid, prints what the system of that name would. Decisions are in the modules beside it."""

from __future__ import annotations

import functools
import getpass
import math
import os
import signal
import socket
import stat
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from xtreemos.adapters.batch import (
    chains,
    folder,
    gridengine,
    hostlists,
    injob,
    mail,
    pbs,
    pbs_looking,
    scontrol,
    seff,
    slurm,
    slurm_accounts,
    slurm_looking,
    slurm_nodes,
    tables,
    updates,
)
from xtreemos.adapters.batch.options import Answered
from xtreemos.adapters.batch.slurm_looking import Cancellation, Listing
from xtreemos.adapters.batch.slurm_options import REQUEUE_SIGNAL, SBATCH
from xtreemos.adapters.batch.words import PARTITION, Grid, Order, both
from xtreemos.aem.definition.labels import BATCH_SYSTEMS
from xtreemos.aem.redirect import NOTE
from xtreemos.errors import Unreachable, UsageError, XosError
from xtreemos.foundation import documents, signals, stdout
from xtreemos.foundation.terminal_text import safe_line, safe_text
from xtreemos.jobs.client import Jobs
from xtreemos.jobs.model import Ahead, Cap, Job, State
from xtreemos.names import unix_name

UNKNOWN_JOB: Final = 153  # as PBS exits
LAST_LINES_MAX: Final = 3
_TO_ALL: Final = frozenset({signal.SIGKILL, signals.STOP, signals.CONT})
_TO_STEPS: Final = """\
for file in $(grep -lzx "SLURM_JOB_ID=$2" /proc/[0-9]*/environ 2>/dev/null); do
  steps=${file%/*}/root$(tr '\\0' '\\n' <"$file" | sed -n 's/^XOS_BATCH_DIR=//p')/steps
  for step in "$steps"/*; do kill -0 "${step##*/}" && { kill -$1 $(_pids "${step##*/}"); echo sent; }; done 2>/dev/null
  script=${steps%/steps}
  [ ! -d "$script" ] || { sed -n 's/^SigCgt:[[:space:]]*//p' "/proc/${script##*.}/status" 2>/dev/null; break; }
done
exit 0
"""
"""Runs beside a job, sends signal $1 to the running steps of job $2, and prints the mask of the signals that its script catches."""
_TO_PROCESSES: Final = """\
for file in $(grep -lzx "XOS_JOB=$1" /proc/[0-9]*/environ 2>/dev/null); do
  folder=$(tr '\\0' '\\n' <"$file" | sed -n 's/^XOS_BATCH_DIR=//p')
  [ -n "$folder" ] && kill -0 "${folder##*.}" || continue
  kill -TERM $($2 "${folder##*.}"); echo sent; break
done 2>/dev/null
exit 0
"""
"""Runs beside job $1, and sends SIGTERM to the processes that the command $2 lists for its script."""
_ENDING: Final = frozenset({signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM})
_WITHOUT_MANAGER: Final = frozenset({"squeue", "scancel", "qdel"})


def _as_own(jobs: Sequence[Job]) -> list[Job]:
    """Return jobs for listings. Their text is filtered here, because a finished row may have the caller's own separators."""
    user = _account()
    return [
        replace(
            job,
            user=user,
            label=replace(job.label, name=safe_line(job.name)),
            reason=safe_line(job.reason),
            notes={name: safe_line(note) for name, note in job.notes.items()},
        )
        for job in slurm_looking.whole_jobs(jobs)
    ]


def _account() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        return str(os.getuid())


def _may_remark() -> bool:
    """A program that reads both streams as one would take a remark for a row."""
    return os.isatty(2) or not os.path.sameopenfile(1, 2)


class Call:
    """One call of a command: its words, and the grid, which is asked at most once for its jobs."""

    def __init__(self, name: str, words: Sequence[str], vo: str | None) -> None:
        self.name, self.words, self.jobs = name, words, Jobs(vo)
        self.grid = Grid(
            self.nodes, self.mine, time.time(), socket.gethostname(), self.all_nodes, self.half_life_s, self.why_hidden
        )
        self.outage: XosError | None = None
        """Why `known` has only the running jobs that nodes report."""
        self.hidden: Mapping[str, str] = {}
        """See `View.hidden`. It is empty until `known` is read."""

    @functools.cached_property
    def known(self) -> list[Job]:
        """All jobs, with the parts of parallel jobs. Notifications are left out, so that `scancel --me` cancels no mail."""
        known, self.hidden, self.outage = self.jobs.view(self._warn_of_gap, partial=self.name in _WITHOUT_MANAGER)
        return [job for job in known.values() if not job.is_notification]

    def why_hidden(self) -> str:
        """Return why `known` lacks live jobs, after it was read; "" if it lacks none."""
        return self.hidden.get("live", "")

    def _warn_of_gap(self, line: str) -> None:
        if _may_remark():
            self.say(f"warning: {line}")

    def mine(self) -> list[Job]:
        """Return one's jobs, as those of the account here, because programs look for `$USER` in a listing."""
        return _as_own(self.known)

    def history(self, age_s: float) -> list[Job]:
        """Return the jobs of `mine`, and also those that have ended up to `age_s` ago."""
        found = self.jobs.view(self._warn_of_gap, since=f"{math.ceil(age_s)}s").jobs
        return _as_own([job for job in found.values() if not job.is_notification])

    def is_me(self, name: str) -> bool:
        """Tell whether a name is that of the account here, or the caller's name in the VO."""
        if name in (_account(), os.environ.get("USER"), str(os.getuid())):
            return True
        me = self.jobs.ask("whoami")
        return name in (me["user"], f"{me['user']}@{me['vo']}", unix_name(me["user"], me["vo"]))

    def nodes(self, where: str | None = None) -> list[dict[str, object]]:
        """Return the rows of the nodes that match."""
        return list(self.jobs.ask("nodes", *(["--where", where] if where else [])))

    def all_nodes(self) -> list[dict[str, object]]:
        """Return the rows of all nodes for jobs, also of those that do not answer."""
        try:
            return [row for row in self.jobs.ask("nodes", "--all") if row.get("personal_grid") != "core"]
        except UsageError:  # the agent of this login is of an earlier release
            return self.nodes()

    def ahead(self, job: str) -> Ahead | None:
        """Return what is before a waiting job, if that is known and can be shown."""
        try:
            return self.jobs.ahead(job) if _may_remark() else None
        except XosError:  # the listing is complete without it
            return None

    def half_life_s(self) -> float | None:
        """Return the half-life of past use. A job cannot read it, and workflow tools there need the rest of the configuration."""
        try:
            return self.jobs.half_life_s()
        except XosError:
            return None

    def own_caps(self) -> list[Cap]:
        """Return the caps that bind the caller. Those on the caller alone have `each`, and the name of the account here."""
        try:
            caps = self.jobs.caps(me := self.jobs.ask("whoami")["user"])
        except XosError as error:
            self._warn_of_gap(f"the caps are not known: {error.line()}")
            return []
        return [replace(cap, holder=_account(), each=True) if cap.each or cap.holder == me else cap for cap in caps]

    def say(self, *notes: str) -> None:
        """Print warnings."""
        for note in notes:
            print(safe_text(f"{self.name}: {note}"), file=sys.stderr, flush=True)

    def show(self, listing: Listing) -> int:
        """Print a listing, and return the exit code."""
        self.say(*listing.notes)
        partial = next((self.hidden[kind] for kind in listing.covers if kind in self.hidden), "")
        if partial and (_may_remark() or stat.S_ISREG(os.fstat(2).st_mode)):  # a file is the log of a job
            self.say(f"warning: {partial}")
        sys.stdout.write("".join(f"{line}\n" for line in listing.lines))
        if self.outage:
            raise self.outage
        self.say(*(f"Unknown Job Id {name}" for name in listing.unknown))
        return UNKNOWN_JOB if listing.unknown else 0


def read_script(words: Sequence[str]) -> str:
    """Return the text of the script that a command line names first; without one it is standard input. Raises UsageError."""
    if words and words[0] != "-":
        return documents.script_of(documents.read(words[0], words[0], pipes=True), words[0])
    with open(0, "rb", closefd=False) as stream:
        return documents.script_of(documents.read_stream(stream, "standard input"), "standard input")


def _submit(call: Call, order: Order, receipt: Callable[[int], str]) -> int:
    """Submit a job and print the receipt for its number; with `order.wait`, return the largest exit code of its tasks."""
    if order.test_only:
        call.say(*() if order.quiet else order.notes)
        return _test(call, order)
    order = chains.linked(order, os.environ)
    try:
        jobs = call.jobs.submit_jobs(order.wanted, warn=call.say)
    except XosError as error:
        if (plain := chains.as_child(order, error) or mail.dropped(order, error)) is None:
            raise
        order, jobs = plain, call.jobs.submit_jobs(plain.wanted, warn=call.say)
    if not order.quiet:  # after the grid's warnings, which matter more
        call.say(*order.notes)
    if text := receipt(jobs[0].array_number):
        print(text, flush=True)
    if not order.wait:
        return 0
    call.jobs.wait(ids := [job.id for job in jobs])
    known = call.jobs.look(patient=True)
    call.say(*ends_to_tell([known[job] for job in ids]), *_last_words(call, [known[job] for job in ids]))
    return max(0 if known[job].state is State.DONE else known[job].code or 1 for job in ids)


def _last_words(call: Call, jobs: Sequence[Job]) -> list[str]:
    """Return the last errors of the first job that has failed by itself, as far as they are not in its own files."""
    if (job := next((one for one in jobs if one.code and not one.reason), None)) is None:
        return []
    try:
        logged = call.jobs.output(job.id)[1].decode(errors="replace").splitlines()
        lines = [line for line in logged if not line.startswith(NOTE)]
    except XosError as error:
        lines = [f"its log cannot be read: {error.line()}"]
    return [f"job {tables.job_id(job)}: {line}" for line in lines[-LAST_LINES_MAX:]]


def ends_to_tell(jobs: Sequence[Job]) -> list[str]:
    """Return a line for each reason for which the grid has ended some of these jobs. Pure."""
    by_reason: dict[str, list[str]] = {}
    for job in jobs:
        if job.state is not State.DONE and job.reason:
            by_reason.setdefault(job.reason, []).append(tables.job_id(job))
    return [f"job {ids[0]}{f' and {len(ids) - 1} more' if ids[1:] else ''}: {reason}" for reason, ids in by_reason.items()]


def _test(call: Call, order: Order) -> int:
    """Answer --test-only: are there nodes that could run the job? The grid does not predict when they are free."""
    wanted = order.wanted
    tests = {"({})": wanted.where, "node=={}": wanted.node, "cpus>={}": wanted.cpus, "memory>={}": wanted.memory_bytes}
    rows = call.nodes(both(form.format(value) for form, value in {**tests, "parallel": wanted.nodes > 1}.items() if value))
    hosts = hostlists.compress(slurm_nodes.hosts_for(wanted, rows))
    start = injob.moment(wanted.begin_at or time.time())
    where = f"on nodes {hosts} in partition {wanted.notes.get('partition', PARTITION)}"
    call.say(f"Job 0 to start at {start} using {wanted.notes.get('cpus', 1)} processors {where} (at the earliest)")
    return 0


def _sbatch(call: Call) -> int:
    typed = SBATCH.parse(call.words)
    if typed.has("--wrap") and typed.words:
        raise UsageError("Script arguments are not permitted with --wrap option")
    order = slurm.sbatch(call.words, None if typed.has("--wrap") else read_script(typed.words), os.getcwd(), os.environ, call.grid)
    return _submit(call, order, lambda number: slurm.submitted(order, number))


def _foreground(call: Call) -> int:
    if call.name == "srun" and os.environ.get("XOS_JOB") not in (None, os.environ.get("XOS_INTERACTIVE")):
        return injob.srun(call.words, os.environ)
    order = (slurm.srun if call.name == "srun" else slurm.salloc)(call.words, os.getcwd(), os.environ, call.grid)
    if not order.quiet:
        call.say(*order.notes)
    return _test(call, order) if order.test_only else call.jobs.become_job(order.wanted, terminal=order.terminal)


def _qsub_of_pbs(call: Call) -> int:
    order = pbs.qsub(call.words, read_script(pbs.QSUB.parse(call.words).words), os.getcwd(), os.environ, call.grid)
    return _submit(call, replace(order, quiet=False), lambda number: "" if order.quiet else pbs.submitted(order, number))


def _qsub_of_grid_engine(call: Call) -> int:
    typed = gridengine.QSUB.parse(call.words)
    text = "" if gridengine.is_on(typed, "-b") else read_script(typed.words)
    order = gridengine.qsub(call.words, text, os.getcwd(), os.environ, call.grid)
    return _submit(call, order, lambda number: gridengine.submitted(order, number))


def _cancel(call: Call, plan: Cancellation, failure: int) -> int:
    if plan.signal is None:
        own = {os.environ.get("XOS_JOB"), os.environ.get("XOS_DRIVER")}
        call.jobs.cancel([job.id for job in plan.jobs if job.id not in own])
        call.jobs.cancel([job.id for job in plan.jobs if job.id in own])  # last, because it ends this command
    else:
        by_steps = plan.scope == "steps" and plan.signal not in _TO_ALL
        rest = [job for job in plan.jobs if not (by_steps and _signal_steps(call, job, plan.signal))]
        if plan.signal == signal.SIGTERM:
            rest = [job for job in rest if not _terminate(call, job, main_only=plan.scope == "script")]
        call.jobs.send(plan.signal, [job.id for job in rest], main_only=plan.scope == "script")
    if call.outage and (plan.errors or not plan.jobs or not {tables.job_id(job) for job in plan.jobs} <= set(call.words)):
        hint = f"{len(plan.jobs)} running jobs were signalled; repeat the command later for any others"
        raise Unreachable("the job manager does not answer", hint)
    then = (
        "see `xos ps`" if plan.signal is not None else "the cancellation is recorded, and takes effect when the node answers again"
    )
    away = [f"node {job.node} of job {tables.job_id(job)} does not answer; {then}" for job in plan.jobs if job.state is State.AWAY]
    if not plan.quiet:
        call.say(*plan.notes, *away, *plan.errors)
    if is_partial := plan.selects != "ids" and bool(call.why_hidden()):
        call.say(f"hidden jobs are not cancelled; {call.why_hidden()}")
    return failure if plan.errors or (is_partial and not (plan.selects == "some" and plan.jobs)) else 0


def _first_part(call: Call, job: Job) -> str:
    """Return the id under which the script of a job runs."""
    return next((one.id for one in call.known if one.started_by == job.id and one.part == 0 and not one.state.is_end), job.id)


def _terminate(call: Call, job: Job, *, main_only: bool) -> bool:
    """Send SIGTERM from beside a running script, and tell whether that was done. The manager would take it for a cancellation."""
    if job.state is not State.RUNNING or job.label.kind not in BATCH_SYSTEMS:
        return False
    first = _first_part(call, job)
    argv = ["sh", "-c", f"{signals.STEP_PIDS}\n{_TO_PROCESSES}", "scancel", first, "echo" if main_only else "_pids"]
    return "sent" in call.jobs.run_beside(first, argv).split()


def _signal_steps(call: Call, job: Job, number: int) -> bool:
    """Send a signal to the running steps of a job, as Slurm does; return False if all its processes are to get the signal instead.

    That is so if it has no step, unless the signal is a notice such as USR1 for which the script has no handler.
    """
    if job.state is not State.RUNNING or job.label.kind != "slurm" or "tasks" not in job.notes:
        return False
    text = f"{signals.STEP_PIDS}\n{_TO_STEPS}"
    said = call.jobs.run_beside(_first_part(call, job), ["sh", "-c", text, "scancel", str(number), str(job.number)]).split()
    if "sent" in said:
        return True
    if not said or number in _ENDING or int(said[-1], 16) >> (number - 1) & 1:
        return False
    call.say(f"job {tables.job_id(job)} was not signalled: it runs no step, and its script has no handler; use --batch or --full")
    return True


def _scontrol(call: Call) -> int:
    control = scontrol.scontrol(call.words, os.environ, call.grid)
    call.jobs.send(REQUEUE_SIGNAL, [job.id for job in control.requeued], main_only=True)
    if control.update is not None:
        _update(call, control.update)
    return call.show(control.listing)


def _update(call: Call, update: updates.Update) -> int:
    ids = [job.id for job in update.jobs]
    if update.is_held is None:
        call.jobs.change(ids, warn=call.say, **update.changes)
    elif update.is_held:
        call.jobs.hold(ids, warn=call.say)
    else:
        call.jobs.release(ids)
    return 0


def _qhold_of_pbs(call: Call) -> int:
    return _update(call, updates.qhold(call.name, call.words, call.mine(), pbs_looking.jobs_named))


def _qhold_of_grid_engine(call: Call) -> int:
    return _update(call, updates.qhold(call.name, call.words, call.mine(), gridengine.jobs_named))


COMMANDS: Final[dict[str, Callable[[Call], int]]] = {
    "sbatch": _sbatch,
    "salloc": _foreground,
    "srun": _foreground,
    "scancel": lambda call: _cancel(call, slurm_looking.scancel(call.words, call.mine, os.environ, call.is_me), 1),
    "squeue": lambda call: call.show(
        slurm_looking.squeue(call.words, call.mine, os.environ, time.time(), call.is_me, ahead=call.ahead)
    ),
    "sacct": lambda call: call.show(
        slurm_looking.sacct(call.words, call.mine, os.environ, time.time(), call.is_me, history=call.history)
    ),
    "sinfo": lambda call: call.show(slurm_nodes.sinfo(call.words, call.all_nodes, time.time())),
    "scontrol": _scontrol,
    "sacctmgr": lambda call: call.show(slurm_accounts.sacctmgr(call.words, call.own_caps, call.is_me)),
    "sshare": lambda call: call.show(slurm_accounts.sshare(call.words)),
    "seff": lambda call: call.show(seff.seff(call.words, call.mine, history=call.history, now_at=time.time())),
    "qsub": _qsub_of_pbs,
    "qstat": lambda call: call.show(pbs_looking.qstat(call.words, call.mine, call.is_me, lambda: call.hidden)),
    "qdel": lambda call: _cancel(call, pbs_looking.qdel(call.words, call.mine), UNKNOWN_JOB),
    "qhold": _qhold_of_pbs,
    "qrls": _qhold_of_pbs,
    "pbsnodes": lambda call: call.show(pbs_looking.pbsnodes(call.words, call.all_nodes)),
}
GRID_ENGINE: Final[dict[str, Callable[[Call], int]]] = {
    "qsub": _qsub_of_grid_engine,
    "qhold": _qhold_of_grid_engine,
    "qrls": _qhold_of_grid_engine,
    "qstat": lambda call: call.show(gridengine.qstat(call.words, call.mine, call.is_me)),
    "qdel": lambda call: _cancel(call, gridengine.qdel(call.words, call.mine, call.is_me), UNKNOWN_JOB),
}


def _run(name: str, words: Sequence[str], commands: dict[str, Callable[[Call], int]], vo: str | None) -> int:
    if name == "bridge":
        from xtreemos.adapters.bridge import server

        server.main()
    if name == "drmaa":
        from xtreemos.adapters import drmaa

        return drmaa.main()
    if name == "path":
        print(folder.path(words))
        return 0
    if name not in commands:
        raise UsageError(f"there is no {name} here", f"there are: {', '.join(sorted(commands))}, and path")
    call = Call(name, words, vo)
    try:
        return commands[name](call)
    except UsageError as error:
        if call.why_hidden() not in ("", error.hint):  # a job that is called invalid may only be hidden
            call.say(f"warning: {call.why_hidden()}")
        raise
    except Answered as text:
        print(text, end="")
        return 0


def main(words: Sequence[str], vo: str | None = None) -> int:
    """Run one command, before which its system may stand: `sge qsub` is Grid Engine's, `qsub` that of PBS. Return its exit code."""
    name, *rest = words[1:] if words[0] in folder.SYSTEMS and words[1:] else words
    if hasattr(sys.stdout, "reconfigure"):
        sys.stdout.reconfigure(errors="surrogateescape")
    try:
        with stdout.checked():
            code = _run(name, rest, GRID_ENGINE if words[0] == "sge" else COMMANDS, vo)
        sys.stdout.flush()
    except BrokenPipeError:  # as in `squeue | head -1`
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return 128 + signal.SIGPIPE
    except TimeoutError as error:
        print(f"{name}: error: the file servers of {error.filename or 'a file'} do not answer; try again", file=sys.stderr)
        return 1
    except (XosError, OSError) as error:
        print(safe_text(f"{name}: error: {error.line() if isinstance(error, XosError) else error}"), file=sys.stderr)
        return 1
    return code
