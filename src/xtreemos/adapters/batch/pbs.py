"""The words of PBS Pro, OpenPBS and Torque as jobs of the grid: `qsub`, `qstat` and `qdel`. Pure.

Jobs are called `NUMBER.grid`, tasks of arrays `NUMBER[TASK].grid`. Source: the PBS Professional reference guide and Torque's manual pages, and the
calls of Nextflow, Parsl, PSI/J and Dask.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from xtreemos.adapters.batch.slurm import ONE_NODE, Order
from xtreemos.adapters.batch.slurm_looking import is_user, named
from xtreemos.adapters.batch.tables import PARTITION, clock, moment
from xtreemos.adapters.batch.words import BatchParser, awaited, both, clock_s, directives, has_interpreter, size_bytes, taken
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Job, State
from xtreemos.jobs.script import Wanted, Word, inside, word

STATES: dict[State, str] = {
    State.WAITING: "Q",
    State.RUNNING: "R",
    State.SUSPENDED: "S",
    State.AWAY: "R",
    State.DONE: "F",
    State.FAILED: "F",
    State.CANCELLED: "F",
    State.TIME_LIMIT: "F",
    State.MEMORY_LIMIT: "F",
    State.LOST: "F",
    State.REFUSED: "F",
}
SIGNALLED = 256
"""An exit status above it says by which signal; PBS kills by SIGKILL, so programs know a cancelled job by 265."""
_MEMORY = ("mem", "pmem", "vmem", "pvmem")
_NO_MEANING = ("place", "mpiprocs", "ompthreads", "cput", "pcput", "file", "nice")


def job_name(job: Job) -> str:
    """Return what PBS calls a job."""
    return f"{job.array_number}{'' if job.task is None else f'[{job.task}]'}.{PARTITION}"


@functools.cache
def qsub_parser() -> BatchParser:
    """Return the options of `qsub`."""
    parser = BatchParser("qsub", "[OPTIONS] [SCRIPT]")
    add = parser.add_argument
    add("-N", default="")
    add("-o")
    add("-e")
    add("-j", choices=["oe", "eo", "n"], default="n")
    add("-l", action="append", default=[])
    add("-J", "-t", dest="tasks", default="")
    add("-V", action="store_true")
    add("-v", default="")
    add("-S")
    add("-d", "-w", dest="folder")
    add("-r", choices=["y", "n"], default="n")
    add("-z", action="store_true")
    add("-W", action="append", default=[])
    parser.ignore("-q,-A,-P,-M,-m,-p,-k,-c,-u,-C,-R")
    parser.note("-n", "other jobs may run on the same node; say -l mem and -l ncpus", flag=True)
    parser.refuse("-h", "jobs start as soon as they can")
    parser.refuse("-a", "jobs start as soon as they can")
    parser.refuse("-I", "for a terminal use `xos run -- bash`")
    parser.refuse("-X", "for a terminal use `xos run -- bash`")
    return parser


def qsub(words: Sequence[str], text: str, folder: str, caller: Mapping[str, str]) -> Order:
    """Understand a command line of `qsub` with the script `text`, called in `folder` by a process with the variables `caller`.

    Raises:
        UsageError: an option is unknown, wrong, or not possible on the grid.
    """
    chosen = qsub_parser().understand(words, directives(text, "#PBS"))
    after = []
    for more in (part for one in chosen.W for part in one.split(",")):
        if more.startswith(("depend=", "after")):
            after += awaited([more.removeprefix("depend=")])
        elif more != "block=true" and not more.startswith(("umask", "group_list", "sandbox")):
            raise UsageError(f"-W {more} is not possible on the grid")
    if "%" in chosen.tasks:
        raise UsageError(f"an array of {chosen.tasks}: how many tasks run at once cannot be limited")
    name = chosen.N or (chosen.words[0].rpartition("/")[2] if chosen.words else "STDIN")
    need = needs(chosen.l)
    end = Word('$_job."$_task"') if chosen.tasks else Word("$_job")
    out, err = (_file(path, folder, word(f"{name}.{letter}") + end) for path, letter in ((chosen.o, "o"), (chosen.e, "e")))
    wanted = Wanted(
        [],
        text=has_interpreter(text, chosen.S),
        name=name,
        kind="pbs",
        tasks=chosen.tasks,
        env={**taken(chosen.v, caller), **variables(name, chosen.tasks, folder, int(need["cpus"] or 1), caller)},
        inherit=chosen.V,
        cwd=chosen.folder or "home",
        stdout=err if chosen.j == "eo" else out,
        stderr=None if chosen.j != "n" else err,
        retry=3 if chosen.r == "y" else 0,
        after=after,
        **need,
    )
    return Order(wanted, tuple(chosen.notes), quiet=chosen.z, wait="block=true" in ",".join(chosen.W))


def submitted(order: Order, number: int) -> str:
    """Return the line that `qsub` prints."""
    return f"{number}{'[]' if order.wanted.tasks else ''}.{PARTITION}"


def _file(path: str | None, folder: str, default: str) -> Word:
    """Return where an output goes: by default into the folder of `qsub`; a host before the path has no meaning."""
    place = re.sub(r"^[^/:]*:", "", path) if path else folder
    return inside(place if place.startswith("/") else f"{folder}/{place}", Word(default))


def needs(resources: Iterable[str]) -> dict[str, Any]:
    """Return what `-l` asks for, as fields of `Wanted`: `nodes=1:ppn=4`, `select=1:ncpus=4:mem=4gb`, `walltime=1:00:00`, `mem=4gb`."""
    need: dict[str, Any] = {"cpus": None, "memory_bytes": None, "wall_s": None, "node": None, "where": None}
    conditions = []
    for part in (part for one in resources for part in re.split(r"[,:](?=[A-Za-z])", one)):
        name, _, value = part.partition("=")
        if name in ("nodes", "select") and value.isdigit():
            if int(value) != 1:
                raise UsageError(f"-l {part}: {ONE_NODE}", "submit an array: qsub -J 1-10")
        elif name in ("nodes", "host", "vnode"):
            need["node"] = value
        elif name in ("ppn", "ncpus", "procs"):
            need["cpus"] = int(value)
        elif name in _MEMORY:
            need["memory_bytes"] = size_bytes(value, "b")
        elif name == "walltime":
            need["wall_s"] = clock_s(value)
        elif name in ("gpus", "ngpus"):
            conditions.append(f"gpus>={int(value)}")
        elif name not in _NO_MEANING and value:
            raise UsageError(f"-l {part}: the grid does not know {name}", "choose nodes by their tags: xos sub --on 'tags==TAG'")
    need["where"] = both(conditions)
    return need


def variables(name: str, tasks: str, folder: str, cpus: int, caller: Mapping[str, str]) -> dict[str, str | Word]:
    """Return what PBS tells a job of itself. The list of its nodes is a file in the node's `/tmp`, which is emptied by itself."""
    job = Word(f'"$_job[$_task].{PARTITION}"' if tasks else f'"$_job.{PARTITION}"')
    nodes = Word(f'"$(_f=$(mktemp) && yes "$XOS_NODE" | head -n {cpus} >"$_f" && echo "$_f")"')
    told: dict[str, str | Word] = {
        "PBS_JOBID": job, "PBS_JOBNAME": name, "PBS_ENVIRONMENT": "PBS_BATCH", "PBS_QUEUE": PARTITION, "PBS_O_QUEUE": PARTITION, "PBS_O_WORKDIR": folder,
        "PBS_NODEFILE": nodes, "PBS_NUM_PPN": str(cpus), "PBS_NP": str(cpus), "NCPUS": str(cpus),
    }  # fmt: skip
    if tasks:
        told |= {"PBS_ARRAY_INDEX": Word("$_task"), "PBS_ARRAYID": Word("$_task"), "PBS_ARRAY_ID": Word(f'"$_job[].{PARTITION}"')}
    return told | {f"PBS_O_{one}": caller[one] for one in ("HOME", "PATH", "LOGNAME", "SHELL", "LANG") if one in caller}


@functools.cache
def qstat_parser() -> BatchParser:
    """Return the options of `qstat`."""
    parser = BatchParser("qstat", "[OPTIONS] [JOB...]")
    parser.add_argument("-f", action="store_true")
    parser.add_argument("-x", action="store_true")
    parser.add_argument("-F", choices=["json"])
    parser.add_argument("-u", default="")
    parser.ignore("-1,-a,-t,-w,-n,-r,-i,-E,-H", flag=True)
    parser.add_argument("jobs", nargs="*")
    return parser


def numbers(words: Iterable[str]) -> list[str]:
    """Return `12[3].grid` and `12.grid` as the numbers that other systems write; a name of a queue is none."""
    return [re.sub(r"\[(\d+)\]", r"_\1", one.partition(".")[0].replace("[]", "")) for one in words if one[:1].isdigit()]


def qstat(words: Sequence[str], jobs: Iterable[Job]) -> tuple[list[str], list[str]]:
    """Return what `qstat` prints, and the jobs that it does not know."""
    asked = qstat_parser().parse_args(list(words))
    jobs, wanted = list(jobs), numbers(asked.jobs)
    found = [job for job in (named(jobs, wanted) if wanted else jobs) if (asked.x or not job.state.is_end) and (not asked.u or is_user(job, asked.u.split(",")))]
    unknown = [word for word, number in zip(asked.jobs, wanted, strict=False) if not named(jobs, [number])]
    if asked.F == "json":
        report = {"pbs_version": "xos", "pbs_server": PARTITION, "Jobs": {job_name(job): attributes(job) for job in found}}
        return [json.dumps(report, indent=4)], unknown
    if asked.f:
        return [line for job in found for line in (f"Job Id: {job_name(job)}", *(f"    {name} = {value}" for name, value in attributes(job).items()), "")], unknown
    rows = [f"{job_name(job):<25} {job.name.replace(' ', '_')[:16]:<16} {job.user[:15]:<15} {clock(job.cpu_s, padded=True):>8} {STATES[job.state]} {PARTITION}" for job in found]
    head = [f"{'Job id':<25} {'Name':<16} {'User':<15} {'Time Use':>8} S Queue", f"{'-' * 25} {'-' * 16} {'-' * 15} {'-' * 8} - -----"]
    return [*head, *rows] if rows else [], unknown


def attributes(job: Job) -> dict[str, Any]:
    """Return what `qstat -f` says of a job."""
    told: dict[str, Any] = {"Job_Name": job.name, "Job_Owner": f"{job.user}@{PARTITION}", "job_state": STATES[job.state], "queue": PARTITION, "server": PARTITION}
    if job.node:
        told["exec_host"] = f"{job.node}/0"
    if job.reason:
        told["comment"] = job.reason
    if job.submitted_at:
        told["qtime"] = moment(job.submitted_at)
    if job.state.is_end:
        told["Exit_status"] = exit_status(job)
    return told


def exit_status(job: Job) -> int:
    """Return a job's exit code, or 256 and the signal that ended it."""
    if job.state is State.CANCELLED:
        return SIGNALLED + 9
    return SIGNALLED + job.signal if job.signal else 1 if job.code is None else job.code
