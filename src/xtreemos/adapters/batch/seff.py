"""`seff`: what a job has used of what it asked for, in the lines that scripts look for in Slurm's report. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from xtreemos.adapters.batch import slurm_looking, tables
from xtreemos.adapters.batch.injob import clock
from xtreemos.adapters.batch.slurm_looking import Listing
from xtreemos.adapters.batch.slurm_options import VERSION
from xtreemos.errors import NotFound, UsageError
from xtreemos.foundation import gpu_use_text
from xtreemos.jobs.model import Job, State

USAGE: Final = "Usage: seff JOB..."


def seff(
    words: Sequence[str], look: Callable[[], Iterable[Job]], *, history: slurm_looking.History | None = None, now_at: float = 0.0
) -> Listing:
    """Return a report for each job, and for each task of an array. Raises UsageError, NotFound."""
    if {"-h", "--help"} & set(words):
        return Listing([USAGE])
    if {"-v", "-V", "--version"} & set(words):
        return Listing([VERSION])
    if not words:
        raise UsageError("no job was named", USAGE)
    lines: list[str] = []
    for name, jobs in slurm_looking.by_id(slurm_looking.reaching(words, look, history, now_at), words).items():
        if not jobs:
            raise NotFound(f"Job not found: {name}")
        for job in jobs:
            lines += ["", *_identity(job), *_efficiency(job)]
    return Listing(lines[1:])


def _cell(job: Job, name: str) -> str:
    return tables.column(name).text(job)


def _identity(job: Job) -> list[str]:
    nodes, cores = tables.figure(job, "nodes", 1), tables.figure(job, "cpus", 1)
    code = f" (exit code {job.code or 0})" if job.state.is_end else ""
    return [
        f"Job ID: {job.number}",
        *([f"Array Job ID: {tables.job_id(job)}"] if job.task is not None else []),
        f"Cluster: {_cell(job, 'cluster')}",
        f"User/Group: {job.user}/{job.user}",
        f"State: {_cell(job, 'state')}{code}",
        *([f"Nodes: {nodes}", f"Cores per node: {cores / nodes:g}"] if cores > 1 else ["Cores: 1"]),
    ]


def _efficiency(job: Job) -> list[str]:
    if job.started_at is None or job.state is State.WAITING:
        return ["Efficiency not available for jobs that have not started."]
    if job.state is State.LOST and not job.memory_bytes:
        return ["Efficiency not available for jobs that were lost with their node."]
    nodes, core_s = tables.figure(job, "nodes", 1), job.elapsed_s * tables.figure(job, "cpus", 1)
    each_bytes = tables.figure(job, "mem") << 20
    of_memory = "not available, because the job asked for no memory"
    if each_bytes:
        of_memory = f"{job.memory_bytes / (each_bytes * nodes):.2%} of {_size(each_bytes * nodes)} ({_size(each_bytes)}/node)"
    return [
        f"CPU Utilized: {clock(job.cpu_s, padded=True)}",
        f"CPU Efficiency: {job.cpu_s / core_s if core_s else 0:.2%} of {clock(core_s, padded=True)} core-walltime",
        f"Job Wall-clock time: {clock(job.elapsed_s, padded=True)}",
        f"Memory Utilized: {_size(job.memory_bytes)}",
        f"Memory Efficiency: {of_memory}",
        *_of_gpus(job),
        *([] if job.state.is_end else ["WARNING: the job has not ended, so its memory is the present use and not the peak."]),
    ]


def _of_gpus(job: Job) -> list[str]:
    """Slurm's report has no such lines, so they follow all of its own."""
    use, has_ended = job.gpu_use, job.state.is_end
    unknown = ["GPU Utilization: unknown", "GPU Memory Utilized: unknown"] if tables.figure(job, "gpus") else []
    if not use.get("count"):
        return unknown
    try:
        idle = gpu_use_text.idle(use, has_ended=has_ended)
        return [
            f"GPUs: {use['count']:d}",
            f"GPU Utilization: {gpu_use_text.busy(use, has_ended=has_ended)}",
            f"GPU Memory Utilized: {gpu_use_text.memory(use, _size, has_ended=has_ended)}",
            *([f"WARNING: {idle}."] if idle else []),
        ]
    except (KeyError, TypeError, ValueError, OverflowError):  # the job's node has reported malformed figures
        return unknown


def _size(size_bytes: int) -> str:
    for unit, shift in (("TB", 40), ("GB", 30)):
        if size_bytes >> shift:
            return f"{size_bytes / (1 << shift):.2f} {unit}"
    return f"{size_bytes / (1 << 20):.2f} MB"
