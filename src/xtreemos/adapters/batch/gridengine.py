"""The words of Grid Engine (SGE, UGE, OGS) as jobs of the grid: its `qsub`, `qstat` and `qdel`. Pure.

Source: its manual pages, and the calls of Nextflow, Parsl, Snakemake and Dask.
"""

from __future__ import annotations

import functools
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from xtreemos.adapters.batch.slurm import Order
from xtreemos.adapters.batch.slurm_looking import is_user
from xtreemos.adapters.batch.tables import PARTITION
from xtreemos.adapters.batch.words import BatchParser, both, clock_s, directives, file_word, has_interpreter, size_bytes, taken
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Job, State, ranges
from xtreemos.jobs.script import Wanted, Word, inside, word

STATES: dict[State, str] = {State.WAITING: "qw", State.RUNNING: "r", State.SUSPENDED: "s", State.AWAY: "r"}
"""A job that has ended is not listed."""
_MEMORY = ("h_vmem", "s_vmem", "mem_free", "virtual_free", "h_rss", "m_mem_free", "mem", "memory")


@functools.cache
def qsub_parser() -> BatchParser:
    """Return the options of `qsub`."""
    parser = BatchParser("qsub", "[OPTIONS] [SCRIPT [ARGUMENTS]]")
    add = parser.add_argument
    add("-N", default="")
    add("-o")
    add("-e")
    add("-i")
    for name in ("-j", "-b", "-sync", "-r"):
        add(name, choices=["y", "n", "yes", "no"], default="n")
    add("-l", action="append", default=[])
    add("-pe", nargs=2, default=["", "1"])
    add("-t", dest="tasks", default="")
    add("-V", action="store_true")
    add("-v", default="")
    add("-S")
    add("-cwd", action="store_true")
    add("-wd")
    add("-terse", action="store_true")
    parser.ignore("-q,-P,-A,-M,-m,-p,-R,-w,-shell,-now,-js,-ckpt,-binding")
    parser.note("-notify", "a job that reaches its time limit gets SIGTERM and some seconds", flag=True)
    parser.refuse("-hold_jid", "use `xos sub --after`, or wait for the first: qsub -sync y")
    parser.refuse("-hold_jid_ad", "jobs wait for whole arrays only")
    parser.refuse("-h", "jobs start as soon as they can")
    parser.refuse("-a", "jobs start as soon as they can")
    parser.refuse("-tc", "how many tasks run at once cannot be limited")
    return parser


def qsub(words: Sequence[str], text: str, folder: str, caller: Mapping[str, str]) -> Order:
    """Understand a command line of `qsub` with the script `text`, called in `folder` by a process with the variables `caller`.

    Raises:
        UsageError: an option is unknown, wrong, or not possible on the grid.
    """
    chosen = qsub_parser().understand(words, directives(text, "#$"))
    name = chosen.N or (chosen.words[0].rpartition("/")[2] if chosen.words else "STDIN")
    slots = int(chosen.pe[1].partition("-")[0])
    tasks = f"1-{chosen.tasks}" if chosen.tasks.isdigit() and chosen.tasks != "1" else chosen.tasks
    binary = chosen.b.startswith("y")
    known: dict[str, str | Word] = {
        "$JOB_ID": Word("$_job"), "$JOB_NAME": name, "$USER": caller.get("USER", ""), "$HOME": Word('"$HOME"'), "$HOSTNAME": Word('"$XOS_NODE"'),
        "$TASK_ID": Word("$_task") if tasks else "undefined",
    }  # fmt: skip
    end = Word('$_job."$_task"') if tasks else Word("$_job")

    def file(path: str | None, letter: str) -> Word:
        place = re.sub(r"^[^/:]*:", "", path or ".")
        return inside(file_word(place, known, r"\$[A-Z_]+"), Word(word(f"{name}.{letter}") + end))

    joined = chosen.j.startswith("y")
    wanted = Wanted(
        chosen.words if binary else chosen.words[1:],
        text=None if binary else has_interpreter(text, chosen.S),
        name=name,
        kind="sge",
        tasks=tasks,
        env={**taken(chosen.v, caller), **variables(name, tasks, folder, slots)},
        inherit=chosen.V,
        cwd=chosen.wd or (None if chosen.cwd else "home"),
        stdin=chosen.i,
        stdout=file(chosen.o, "o"),
        stderr=None if joined else file(chosen.e, "e"),
        retry=3 if chosen.r.startswith("y") else 0,
        **needs(chosen.l, slots if chosen.pe[0] else 0),
    )
    return Order(wanted, tuple(chosen.notes), parsable=chosen.terse, wait=chosen.sync.startswith("y"))


def needs(resources: Iterable[str], slots: int) -> dict[str, Any]:
    """Return what `-l` and `-pe` ask for, as fields of `Wanted`: memory is that of one slot; `slots` 0: not said."""
    need: dict[str, Any] = {"cpus": slots or None, "memory_bytes": None, "wall_s": None, "node": None, "where": None}
    conditions = []
    for part in (part for one in resources for part in one.split(",")):
        name, _, value = part.partition("=")
        if name in _MEMORY:
            need["memory_bytes"] = max(need["memory_bytes"] or 0, (size_bytes(value, "b") or 0) * (slots or 1)) or None
        elif name in ("h_rt", "s_rt"):
            need["wall_s"] = clock_s(value)
        elif name == "slots":
            need["cpus"] = int(value)
        elif name in ("hostname", "h") and value.startswith("!"):
            conditions.append(f"node!={value[1:]}")
        elif name in ("hostname", "h"):
            need["node"] = value
        elif name in ("gpu", "gpus", "ngpus"):
            conditions.append(f"gpus>={int(value or 1)}")
        else:
            raise UsageError(f"-l {part}: the grid does not know {name}", "choose nodes by their tags: xos sub --on 'tags==TAG'")
    need["where"] = both(conditions)
    return need


def variables(name: str, tasks: str, folder: str, slots: int) -> dict[str, str | Word]:
    """Return what Grid Engine tells a job of itself."""
    told: dict[str, str | Word] = {
        "JOB_ID": Word("$_job"), "JOB_NAME": name, "REQUEST": name, "QUEUE": PARTITION, "ENVIRONMENT": "BATCH", "NSLOTS": str(slots), "NHOSTS": "1",
        "NQUEUES": "1", "SGE_O_WORKDIR": folder, "SGE_TASK_ID": Word("$_task") if tasks else "undefined",
    }  # fmt: skip
    if tasks:
        one = ranges(tasks)
        told |= {"SGE_TASK_FIRST": str(one[0].start), "SGE_TASK_LAST": str(one[-1][-1]), "SGE_TASK_STEPSIZE": str(one[0].step)}
    return told


def submitted(order: Order, number: int) -> str:
    """Return the line that `qsub` prints."""
    tasks = order.wanted.tasks
    job = f"{number}.{tasks if ':' in tasks else f'{tasks}:1'}" if tasks else str(number)
    return job if order.parsable else f'Your job{"-array" if tasks else ""} {job} ("{order.wanted.name}") has been submitted'


@functools.cache
def qstat_parser() -> BatchParser:
    """Return the options of `qstat`."""
    parser = BatchParser("qstat", "[OPTIONS]")
    parser.add_argument("-u", default="*")
    parser.add_argument("-s", default="prs")
    parser.ignore("-q")
    parser.ignore("-g", flag=False)
    parser.ignore("-r,-ne", flag=True)
    return parser


def qstat(words: Sequence[str], jobs: Iterable[Job]) -> list[str]:
    """Return what `qstat` prints: nothing if there is no job."""
    asked = qstat_parser().parse_args(list(words))
    shown = "".join({"p": "q", "r": "r", "s": "s"}.get(letter, "qrs") for letter in asked.s)
    rows = []
    for job in jobs:
        if job.state.is_end or STATES[job.state][0] not in shown or ("*" not in asked.u and not is_user(job, asked.u.split(","))):
            continue
        at = time.strftime("%m/%d/%Y %H:%M:%S", time.localtime(job.started_at or job.submitted_at))
        queue = f"{PARTITION}@{job.node}" if job.node else ""
        name = job.name.replace(" ", "_")[:10]
        rows.append(f"{job.array_number:>14} 0.50000 {name:<10} {job.user[:12]:<12} {STATES[job.state]:<5} {at} {queue:<30} {1:>5} {'' if job.task is None else job.task}")
    head = f"{'job-ID':>14} {'prior':<7} {'name':<10} {'user':<12} {'state':<5} {'submit/start at':<19} {'queue':<30} slots ja-task-ID"
    return [head, "-" * len(head), *rows] if rows else []
