"""`qstat`, `qdel` and `pbsnodes` of PBS Pro, OpenPBS and Torque. Pure.

Jobs are called `NUMBER.grid`, and tasks of arrays `NUMBER[TASK].grid`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from xtreemos.adapters.batch import hostlists
from xtreemos.adapters.batch.injob import clock, moment
from xtreemos.adapters.batch.options import Chosen, Table, ignored, implied, obeyed, refused
from xtreemos.adapters.batch.pbs import VERSION
from xtreemos.adapters.batch.slurm_looking import (
    BATCH_KINDS,
    Cancellation,
    IsMe,
    Listing,
    by_id,
    covered,
    endable,
    includes_caller,
    is_whole,
    nobody,
)
from xtreemos.adapters.batch.slurm_nodes import DOWN, Node
from xtreemos.adapters.batch.tables import figure
from xtreemos.adapters.batch.words import PARTITION
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Job, State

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
QSTAT: Final = Table(
    "qstat",
    "[OPTIONS] [JOB or QUEUE...]",
    obeyed("--help, --version, -f, -F=, -x, -H, -u=, -r, -i, -J, -Q, -q"),
    implied("-1, -w, -t, -E"),
    ignored("-a, -n, -s, -G, -M, -p, -T", "there is one table; -f shows more"),
    refused("-B", "there is no server to describe"),
    version=VERSION,
)
QDEL: Final = Table(
    "qdel",
    "[OPTIONS] JOB... | all",
    obeyed("--help, --version, -t="),
    implied("-p, -a"),
    ignored("-W=", "a job gets SIGTERM, and SIGKILL five seconds later"),
    ignored("-x", "ended jobs stay listed"),
    ignored("-m=", "no mail is sent"),
    version=VERSION,
)
PBSNODES: Final = Table(
    "pbsnodes",
    "[OPTIONS] [NODE...]",
    obeyed("--help, --version, -F="),
    implied("-a, -v"),
    refused("-o, -r, -c, -C=", "a node's owner uses `xos pause`"),
    refused("-l, -S, -j, -x", "use `xos nodes`"),
    version=VERSION,
)


def job_name(job: Job) -> str:
    """Return what PBS calls a job."""
    return f"{job.array_number}{'' if job.task is None else f'[{job.task}]'}.{PARTITION}"


def _id(name: str, tasks: str = "") -> str:
    """Return `12[3].grid`, `12[1-5]` or `12.grid` as Slurm writes them; `tasks` selects within an array."""
    found = re.fullmatch(r"([0-9]+)(?:\[([^][]*)\])?(?:[.@].*)?", name)
    if found is None or (tasks and found[2]):
        raise UsageError(f"illegally formed job identifier: {name[:80]}")
    return f"{found[1]}_[{found[2] or tasks}]" if found[2] or tasks else found[1]


def jobs_named(name: str, jobs: Sequence[Job]) -> list[Job]:
    """Return the jobs that one identifier means. Raises UsageError."""
    [found] = by_id(jobs, [_id(name)]).values()
    return found


def _state(job: Job) -> str:
    return "H" if job.is_held else STATES[job.state]


def _queue(job: Job) -> str:
    return job.notes.get("partition", PARTITION)


def _passes(chosen: Chosen, is_me: IsMe) -> Callable[[Job], bool]:
    """Return the test of the filters of `qstat`."""
    users, arrays_only = chosen.items("-u"), chosen.has("-J")
    is_meant = not users or includes_caller(chosen, users, is_me)
    letters = "RS" * chosen.has("-r") + "Q" * chosen.has("-i") + "F" * chosen.has("-H")
    letters = (letters or "QRS") + "F" * (chosen.has("-x") and not letters)
    return lambda job: is_meant and STATES[job.state] in letters and (job.task is not None or not arrays_only)


def qstat(
    words: Sequence[str], look: Callable[[], Iterable[Job]], is_me: IsMe = nobody, hidden: Callable[[], Mapping[str, str]] = dict
) -> Listing:
    """Return what `qstat` prints. `hidden` returns `View.hidden` after `look`. Raises UsageError."""
    chosen, jobs = QSTAT.parse(words), list(look())
    ids = {name: _id(name) for name in chosen.words if name[:1].isdigit()}
    queues = {name.partition("@")[0] for name in chosen.words if name not in ids}
    if chosen.uses("-Q", "-q"):
        return Listing(_queue_lines([job for job in jobs if not job.state.is_end], queues), chosen.notes())
    meant = by_id(jobs, ids.values())
    named = {job.id for found in meant.values() for job in found}
    found = [
        job for job in filter(_passes(chosen, is_me), jobs) if not chosen.words or job.id in named or queues & {"", _queue(job)}
    ]
    is_full, covers = chosen.has("-f"), covered({} if queues else meant, with_ended=bool(ids or chosen.uses("-x", "-H")))
    if chosen.choice("-F", ("", "json", "JSON")):
        report = {"pbs_version": "xos", "pbs_server": PARTITION, "Jobs": {job_name(job): attributes(job) for job in found}}
        if partial := [why for kind, why in hidden().items() if kind in covers]:
            report["partial"] = partial[0]
        lines = [json.dumps(report, indent=4)]
    elif is_full:
        lines = [line for job in found for line in (f"Job Id: {job_name(job)}", *_indented(attributes(job)), "")]
    else:
        head = [
            f"{'Job id':<25} {'Name':<16} {'User':<15} {'Time Use':>8} S Queue",
            f"{'-' * 25} {'-' * 16} {'-' * 15} {'-' * 8} - -----",
        ]
        lines = [*head, *map(_row, found)] if found else []
    return Listing(lines, chosen.notes(), [name for name, one in ids.items() if not meant[one]], covers)


def _row(job: Job) -> str:
    name, cpu = job.name.replace(" ", "_")[:16], clock(job.cpu_s, padded=True)
    return f"{job_name(job):<25} {name:<16} {job.user[:15]:<15} {cpu:>8} {_state(job)} {_queue(job)}"


def _indented(fields: Mapping[str, Any], prefix: str = "") -> list[str]:
    nested = (
        _indented(value, f"{name}.") if isinstance(value, dict) else [f"    {prefix}{name} = {value}"]
        for name, value in fields.items()
    )
    return [line for lines in nested for line in lines]


def _queue_lines(live: Sequence[Job], names: set[str]) -> list[str]:
    lines = [f"{'Queue':<16}   Tot Ena Str   Que   Run", f"{'-' * 16} ----- --- --- ----- -----"]
    for queue in sorted(names or {PARTITION, *map(_queue, live)}):
        states = [STATES[job.state] for job in live if _queue(job) == queue]
        lines.append(f"{queue:<16} {len(states):>5} yes yes {states.count('Q'):>5} {states.count('R'):>5}")
    return lines


def attributes(job: Job) -> dict[str, Any]:
    """Return what `qstat -f` says of a job."""
    told: dict[str, Any] = {"Job_Name": job.name, "Job_Owner": f"{job.user}@{PARTITION}", "job_state": _state(job)}
    told |= {"queue": _queue(job), "server": PARTITION}
    if job.node:
        told["exec_host"] = "+".join(f"{node}/0" for node in hostlists.expand(job.node))
    if job.reason:
        told["comment"] = job.reason
    if job.submitted_at:
        told["qtime"] = moment(job.submitted_at)
    told["Resource_List"] = {"ncpus": figure(job, "cpus", 1), "nodect": figure(job, "nodes", 1)}
    if limit_s := figure(job, "time"):
        told["Resource_List"]["walltime"] = f"{limit_s // 3600:02d}:{limit_s // 60 % 60:02d}:{limit_s % 60:02d}"
    if job.state.is_end:
        told["Exit_status"] = exit_status(job)
    return told


def exit_status(job: Job) -> int:
    """Return a job's exit code, or 256 and the signal that ended it."""
    if job.state is State.CANCELLED:
        return SIGNALLED + 9
    return SIGNALLED + job.signal if job.signal else 1 if job.code is None else job.code


def qdel(words: Sequence[str], look: Callable[[], Iterable[Job]]) -> Cancellation:
    """Decide which jobs `qdel` ends. Raises UsageError."""
    chosen, jobs = QDEL.parse(words), list(look())
    if not chosen.words:
        raise UsageError("no job given", "write: qdel JOB...")
    if chosen.words in (["all"], ["ALL"]) and not chosen.has("-t"):
        return Cancellation(
            [job for job in jobs if job.label.kind in BATCH_KINDS and not job.state.is_end], [], chosen.notes(), selects="all"
        )
    ids = {name: _id(name, chosen.only("-t") or ("?" if chosen.has("-t") else "")) for name in chosen.words}
    meant = by_id(jobs, ids.values())
    found, errors = endable(meant)
    errors += [f"Unknown Job Id {name}" for name, one in ids.items() if not meant[one]]
    return Cancellation(list(found.values()), errors, chosen.notes(), selects="ids" if is_whole(meant) else "some")


def pbsnodes(words: Sequence[str], rows: Callable[[], Sequence[Mapping[str, Any]]]) -> Listing:
    """Return what `pbsnodes` prints. Raises UsageError."""
    chosen = PBSNODES.parse(words)
    nodes = {}
    for node in map(Node.of, rows()):
        state = {"drained": "offline", DOWN: "down", "allocated": "job-busy"}.get(node.state, "free")
        available = {"ncpus": node.cpus, "mem": f"{node.memory_mib}mb", "ngpus": node.gpus}
        nodes[node.name] = {"state": state, "np": node.cpus, "properties": node.tags, "resources_available": available}
    if unknown := [name for name in chosen.words if name not in nodes]:
        raise UsageError(f"Unknown node {unknown[0][:80]}")
    nodes = {name: nodes[name] for name in chosen.words or nodes}
    if chosen.choice("-F", ("", "json")):
        return Listing([json.dumps({"pbs_version": "xos", "pbs_server": PARTITION, "nodes": nodes}, indent=4)], chosen.notes())
    return Listing([line for name, fields in nodes.items() for line in (name, *_indented(fields), "")], chosen.notes())
