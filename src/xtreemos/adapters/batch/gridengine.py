"""The words of Grid Engine (SGE, UGE, OGS) as jobs of the grid: its `qsub`, `qstat` and `qdel`. Pure.

Source: its manual pages, and the calls of Nextflow, Parsl, Snakemake and Dask.
"""

from __future__ import annotations

import fnmatch
import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from xtreemos.adapters.batch import gridlines, words
from xtreemos.adapters.batch.moments import posix_at
from xtreemos.adapters.batch.options import Chosen, Table, ignored, implied, number, obeyed
from xtreemos.adapters.batch.slurm_looking import (
    BATCH_KINDS,
    Cancellation,
    IsMe,
    Listing,
    by_id,
    endable,
    includes_caller,
    is_whole,
    nobody,
)
from xtreemos.adapters.batch.slurm_options import priority
from xtreemos.adapters.batch.tables import figure
from xtreemos.adapters.batch.words import NO_GRID, PARTITION, Grid, Order, clock_s, size_bytes
from xtreemos.aem.definition import prologue
from xtreemos.aem.definition.labels import after_name
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Job, State, ranges
from xtreemos.jobs.script import Wanted, Word, inside, word

STATES: dict[State, str] = {State.WAITING: "qw", State.RUNNING: "r", State.SUSPENDED: "s", State.AWAY: "r"}
"""A job that has ended is not listed."""
_MEMORY = ("h_vmem", "s_vmem", "mem_free", "virtual_free", "h_rss", "m_mem_free", "mem", "memory")
_PLACEHOLDER: Final = r"\$(?:JOB_ID|JOB_NAME|TASK_ID|HOSTNAME|HOME|USER|\{\w+\}|\w+)"

QSUB: Final = Table(
    "qsub",
    "[OPTIONS] [SCRIPT [ARGUMENTS]]",
    obeyed("--help -help, -N=, -o=, -e=, -i=, -j=, -b=, -sync=, -r=, -l=, -pe==, -t=, -tc=, -V, -v=, -S=, -cwd, -wd=, -terse"),
    obeyed("-hold_jid=, -hold_jid_ad=, -a=, -q=, -P=, -A=, -h, -p="),
    implied("-hard"),
    ignored("-M=, -m=", "no mail is sent; see `xos sub --notify`"),
    ignored("-js=, -R=, -now=", "jobs start by fair share"),
    ignored("-w=, -shell=, -ckpt=, -binding=", "the grid has no such setting"),
    ignored("-notify", "a job that reaches its time limit gets SIGTERM and some seconds"),
    takes_program=True,
)
QSTAT: Final = Table(
    "qstat",
    "[OPTIONS]",
    obeyed("--help -help, -u=, -s=, -q="),
    ignored("-g=, -r, -ne", "there is one table, with a line for each task"),
)
QDEL: Final = Table("qdel", "[OPTIONS] JOB[.TASKS]...", obeyed("--help -help, -u=, -t="), implied("-f"))


def is_on(chosen: Chosen, key: str) -> bool:
    """Tell whether an option such as `-j y` is switched on. Raises UsageError."""
    return chosen.choice(key, ("n", "y", "no", "yes")).startswith("y")


def slots_of(chosen: Chosen) -> int:
    """Return the slots of `-pe NAME N[-M]`; 0 without that option. Raises UsageError."""
    return number(chosen.get("-pe").rpartition(" ")[2].partition("-")[0], "-pe", least=1) if chosen.has("-pe") else 0


def queue_options(chosen: Chosen) -> dict[str, object]:
    """Return the options of `xos sub` for `-h` and `-p`."""
    return words.queue_options(is_held=chosen.has("-h"), priority=priority(chosen.get("-p", "0"), "-p"))


def qsub(arguments: Sequence[str], text: str, folder: str, caller: Mapping[str, str], grid: Grid = NO_GRID) -> Order:
    """Understand a command line of `qsub` with the script `text`, called in `folder` by a process with the variables `caller`.

    Raises:
        UsageError: an option is unknown, wrong, or not possible on the grid.
    """
    path = "".join(QSUB.parse(arguments).words[:1])
    found = words.directives(text, "#$", path or "standard input")
    chosen = QSUB.parse(arguments, found.words)
    chosen.remark(*found.remarks)
    name, slots, binary = chosen.get("-N") or path.rpartition("/")[2] or "STDIN", slots_of(chosen), is_on(chosen, "-b")
    if binary and not chosen.words:
        raise UsageError("-b y needs a program")
    tasks = chosen.get("-t")
    tasks = words.array_of(f"1-{tasks}" if tasks.isdigit() and tasks != "1" else tasks)[0]
    if (queue := chosen.get("-q") or PARTITION) != PARTITION:
        chosen.ignore(f"-q {queue[:80]}", words.ONE_QUEUE)
    need = needs(chosen.all("-l"), slots)
    begin_at = posix_at(chosen.get("-a"), grid.now_at) if chosen.has("-a") else 0.0
    labels = {"partition": queue, "account": chosen.get("-A") or chosen.get("-P")}
    is_here = chosen.has("-cwd")
    wanted = Wanted(
        chosen.words if binary else chosen.words[1:],
        text=None if binary else words.has_interpreter(text, chosen.get("-S")),
        name=name,
        kind="sge",
        tasks=tasks,
        at_once=number(chosen.get("-tc", "0"), "-tc") if tasks else 0,
        env={**words.listed_variables(chosen, caller), **variables(name, tasks, folder, slots or 1)},
        inherit=chosen.has("-V"),
        cwd=chosen.get("-wd") or (None if is_here else "home"),
        stdin=_file(chosen, "i", name, tasks) if chosen.has("-i") else None,
        stdout=_file(chosen, "o", name, tasks),
        stderr=None if is_on(chosen, "-j") else _file(chosen, "e", name, tasks),
        retry=3 if is_on(chosen, "-r") else 0,
        after=_held_by(chosen, tasks, grid),
        begin_at=begin_at if begin_at > grid.now_at else None,
        setup=prologue.environment("sge", 1),
        notes=words.recorded(chosen, words.limits({**need, "nodes": 1}, need["cpus"] or 1) | labels),
        shown_as=" ".join(["qsub", *chosen.words])[:200],
        options=queue_options(chosen),
        **need,
    )
    parsable, wait = chosen.has("-terse"), is_on(chosen, "-sync")
    of_grid = gridlines.options_in(text, path or "standard input", chosen, "#$")
    return Order(gridlines.applied(wanted, of_grid), chosen.notes(), parsable=parsable, wait=wait)


def _file(chosen: Chosen, letter: str, name: str, tasks: str) -> Word:
    known: dict[str, str | Word] = {
        "$JOB_ID": Word('"$_job"'),
        "$JOB_NAME": name,
        "$TASK_ID": Word('"$_task"') if tasks else "undefined",
    }
    known |= {"$USER": Word('"$USER"'), "$HOME": Word('"$HOME"'), "$HOSTNAME": Word('"$XOS_NODE"')}
    path = re.sub(r"^[^/:]*:", "", chosen.get(f"-{letter}")) or "."
    used = re.findall(_PLACEHOLDER, path)
    is_shared = bool(tasks) and letter != "i" and "$TASK_ID" not in used and path[-1] not in "/."
    words.check_file(chosen, path, [one for one in used if one not in known], is_shared=is_shared)
    default = Word(word(f"{name}.{letter}") + ('$_job."$_task"' if tasks else "$_job"))
    return inside(words.file_word(path, known, _PLACEHOLDER), default)


def _held_by(chosen: Chosen, tasks: str, grid: Grid) -> list[str]:
    """Return what `-hold_jid` and `-hold_jid_ad` wait for: the live jobs with these numbers or names, however they end."""
    if chosen.has("-hold_jid_ad"):
        chosen.remark("-hold_jid_ad waits for the whole array, not for single tasks")
    names = [*chosen.items("-hold_jid"), *chosen.items("-hold_jid_ad")]
    numbers = dict.fromkeys(name for name in names if name.isdigit())
    jobs = grid.jobs() if numbers else ()
    if (unknown := numbers.keys() - {str(job.array_number) for job in jobs}) and (hidden := grid.hidden()):
        raise UsageError(f"-hold_jid: job {min(unknown)[:40]} is not known here", hidden)
    live = {str(job.array_number) for job in jobs if not job.state.is_end}
    by_name = [after_name(name) for name in names if name not in numbers]
    return [*words.awaited((f"afterany:{one}" for one in numbers if one in live), tasks), *by_name]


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
            need["cpus"] = number(value, "-l slots")
        elif name in ("hostname", "h") and value.startswith("!"):
            conditions.append(f"node!={words.host_name(value[1:])}")
        elif name in ("hostname", "h"):
            need["node"] = value
        elif name in ("gpu", "gpus", "ngpus"):
            conditions.append(f"gpus>={number(value or '1', name)}")
        else:
            raise UsageError(f"-l {part}: the grid does not know {name}", "choose nodes by their tags: xos sub --on 'tags==TAG'")
    need["where"] = words.both(conditions)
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


def submitted(order: Order, job_number: int) -> str:
    """Return the line that `qsub` prints."""
    tasks = order.wanted.tasks
    job = f"{job_number}.{tasks if ':' in tasks else f'{tasks}:1'}" if tasks else str(job_number)
    return job if order.parsable else f'Your job{"-array" if tasks else ""} {job} ("{order.wanted.name}") has been submitted'


def _means_caller(chosen: Chosen, users: Sequence[str], is_me: IsMe, *, cancels: bool = False) -> bool:
    """As `includes_caller`, with `*` for all users."""
    if "*" in users:
        chosen.remark("-u '*' means only your own jobs here")
    return includes_caller(chosen, users, lambda name: name == "*" or is_me(name), cancels=cancels)


def qstat(arguments: Sequence[str], look: Callable[[], Iterable[Job]], is_me: IsMe = nobody) -> Listing:
    """Return what `qstat` prints: nothing if there is no job. Raises UsageError."""
    chosen = QSTAT.parse(arguments)
    users = chosen.items("-u")
    is_meant = not users or _means_caller(chosen, users, is_me)
    states, queues = chosen.get("-s", "prs"), chosen.items("-q")
    if chosen.words or states.strip("prsa"):
        raise UsageError("qstat takes no jobs, and -s only the letters p, r, s and a")
    shown = "".join({"p": "q", "a": "qrs"}.get(letter, letter) for letter in states)
    rows = []
    for job in look():
        if not is_meant or job.state.is_end or STATES[job.state][0] not in shown:
            continue
        queue = job.notes.get("partition", PARTITION)
        if queues and "cpus" in job.notes and not any(fnmatch.fnmatchcase(queue, one) for one in queues):
            continue
        at = time.strftime("%m/%d/%Y %H:%M:%S", time.localtime(job.started_at or job.submitted_at))
        who = f"{job.array_number:>14} 0.50000 {job.name.replace(' ', '_')[:10]:<10} {job.user[:12]:<12}"
        where = f"{f'{queue}@{job.node}' if job.node else '':<30} {figure(job, 'cpus', 1):>5}"
        rows.append(f"{who} {'h' * job.is_held + STATES[job.state]:<5} {at} {where} {'' if job.task is None else job.task}")
    head = (
        f"{'job-ID':>14} {'prior':<7} {'name':<10} {'user':<12} {'state':<5} {'submit/start at':<19} {'queue':<30} slots ja-task-ID"
    )
    return Listing([head, "-" * len(head), *rows] if rows else [], chosen.notes())


def jobs_named(name: str, jobs: Sequence[Job], tasks: str | None = None) -> list[Job]:
    """Return the jobs of `12`, `12.3`, `12.1-9:2` or a pattern of names. `tasks` selects within an array. Raises UsageError."""
    job, dot, own = name.removesuffix(f".{PARTITION}").partition(".")
    if job.isdigit():
        [found] = by_id(jobs, [f"{job}_[{own or tasks or ''}]" if dot or tasks is not None else job]).values()
        return found
    if tasks is not None:
        raise UsageError("-t needs the number of an array")
    return [job for job in jobs if job.label.kind in BATCH_KINDS and fnmatch.fnmatchcase(job.name, name)]


def qdel(arguments: Sequence[str], look: Callable[[], Iterable[Job]], is_me: IsMe = nobody) -> Cancellation:
    """Decide which jobs `qdel` ends: `12`, the tasks `12.3` or `12.1-9:2`, jobs by name, or those of `-u USER`. Raises UsageError."""
    chosen, jobs = QDEL.parse(arguments), list(look())
    names, users, tasks = [one for text in chosen.words for one in text.split(",") if one], chosen.items("-u"), chosen.only("-t")
    if not names and (chosen.words or chosen.has("-t") or not users):
        raise UsageError("no job given", "write: qdel JOB...")
    meant = {name: jobs_named(name, jobs, tasks if chosen.has("-t") else None) for name in names or ["*"]}
    found, errors = endable(meant)
    errors += [f"Unknown Job Id {name}" for name in names if not meant[name]]
    is_meant = not chosen.has("-u") or _means_caller(chosen, users, is_me, cancels=True)
    plan = Cancellation(list(found.values()) if is_meant else [], errors, chosen.notes(), selects="some" if names else "all")
    is_by_id = all(name[:1].isdigit() for name in meant) and is_whole(meant)
    return replace(plan, selects="ids") if is_by_id else plan
