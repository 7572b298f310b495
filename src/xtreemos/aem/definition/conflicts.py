"""The combinations of options that are refused, with their reasons. `tools/manual/generated/job_options.py` prints these tables in the manual."""

from __future__ import annotations

import functools
from dataclasses import replace
from typing import Final, NamedTuple

from xtreemos.aem import redirect
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.definition.table import options_set
from xtreemos.aem.jobspec import RETRY_MAX, JobSpec
from xtreemos.errors import UsageError

# Besides flags, the tables name these circumstances. The last two are known only when the agent has resolved the names.
FOREGROUND: Final = "xos run"
ARRAY: Final = "--count or --replicas"
OWN_INDEX: Final = "--env XOS_INDEX"
IMAGE: Final = "an image"
MACHINE: Final = "--node MACHINE"


class Conflict(NamedTuple):
    """A job that has all of `these` cannot have any of `others`, `unless` it has that option."""

    these: tuple[str, ...]
    others: tuple[str, ...]
    reason: str
    hint: str = ""
    unless: str = ""


class Dependency(NamedTuple):
    """Each of `these` options means nothing without the one that it `needs`."""

    these: tuple[str, ...]
    needs: str
    reason: str
    hint: str = ""


CONFLICTS: Final = (
    Conflict(("--nodes",), (MACHINE,), "a parallel job takes no --node but a cluster", "choose its nodes with --on"),
    Conflict(("--nodes",), ("--into",), "a parallel job cannot run inside another job", "choose one"),
    Conflict(("--retry", FOREGROUND), ("--lose-part",), "--retry starts all parts again, and --lose-part none", "choose one"),
    Conflict(
        ("--nodes", "--keep"),
        ("--lose-part", "--drop-connections"),
        "a parallel job with --checkpoint-every takes neither --lose-part nor --drop-connections",
    ),
    Conflict(
        ("--nodes", "--keep"),
        ("--always",),
        "a parallel job takes either --always or --checkpoint-every",
        "choose one",
        unless="--gpus",
    ),
    Conflict(("--spread",), ("--nodes",), "--spread starts programs on any node, and --nodes on a fixed set", "choose one"),
    Conflict(("--spread",), ("--into",), "a job with --spread cannot run inside another job", "choose one"),
    Conflict(
        ("--spread",), ("--keep",), "a job with --spread cannot be checkpointed", "use --retry in place of --checkpoint-every"
    ),
    Conflict(
        ("--spread",), ("--gpus",), "the programs of a job with --spread would not get its GPUs", "start them with `far --gpus N`"
    ),
    Conflict(
        ("--spread",),
        (IMAGE,),
        "a job with --spread cannot run in an image",
        "write --image node, and name images in your catalogue",
    ),
    Conflict(("--name",), ("--count", "--nodes"), "a service has --replicas or --standby; neither --count nor --nodes"),
    Conflict(("--standby",), ("--copies",), "a service with --standby has one instance, so it takes no --replicas", "choose one"),
    Conflict(("--count",), (OWN_INDEX,), "XOS_INDEX is each task's own number with --count", "give your variable another name"),
    Conflict(
        ("--into",),
        ("--node", "--on", "--gpus", "--reservation", "--retry", "--keep"),
        "--into says where the program runs",
        "leave --node, --on, --gpus, --reservation, --retry and --checkpoint-every away",
        unless="--part",
    ),
    Conflict(("--into",), ("--image",), "a program beside a job has that job's software", "leave --image away", unless="--part"),
    Conflict(("--into",), ("--why",), "--why does not go with --into", "`xos ps --why JOB` explains where that job runs"),
    Conflict(
        ("--part",),
        ("--retry", "--keep"),
        "--part takes neither --retry nor --checkpoint-every, because its job is restarted as a whole",
    ),
    Conflict(("--later",), ("--again", "--why"), "--again and --why need the grid's answer now", "leave out --later"),
)
DEPENDENCIES: Final = (
    Dependency(("--part",), "--into", "--part needs --into JOB"),
    Dependency(("--each", "--lose-part"), "--nodes", "--each and --lose-part are for parallel jobs", "add --nodes N"),
    Dependency(("--local-shm",), "--spread", "--local-shm is for jobs that spread", "add --spread"),
    Dependency(("--at-once",), ARRAY, "--at-once limits the tasks of an array", "add --count N"),
    Dependency(("--check",), "--always", "--check is for a program that is kept alive", "add --always"),
    Dependency(("--check-every",), "--check", "--check-every says how often --check runs", "add --check COMMAND"),
    Dependency(
        ("--port", "--share", "--copies", "--standby"),
        "--name",
        "a service needs a name and a port",
        "write for example --name wiki --port 8080",
    ),
    Dependency(
        ("--name",),
        "--port",
        "a service needs a name and a port",
        "write for example --name wiki --port 8080; to name a job in listings, use --label",
    ),
    Dependency(("--json",), "--why", "--json is for the output of --why", "add --why, or put --json behind the program's name"),
)
NO_SAVING_NODE: Final = (
    "no node that is up can both run this job and checkpoint its GPU (`--on gpu_checkpoints` would wait for one)"
)
KEEP_AS_RETRY: Final = "so --checkpoint-every acts as --retry: the job starts anew if its node fails"


def _broken(job: JobDefinition, *, detached: bool, is_resolved: bool) -> tuple[Conflict | Dependency, ...]:
    facts = {option.flag: True for option in options_set(job)} | {
        "--count": "count" in job.given,
        "--gpus": job.gpus or (job.keep_s is not None and job.gpu_count),
        FOREGROUND: not detached,
        ARRAY: job.array or job.again,
        OWN_INDEX: job.count > 1 and any(row.partition("=")[0] == "XOS_INDEX" for row in job.env),
        IMAGE: job.image_ref,
        MACHINE: is_resolved and job.node,
    }
    has = frozenset(filter(facts.get, facts))
    return _rows_against(has, is_complete=is_resolved or not job.again)  # the repeated job may have the needed option


@functools.lru_cache(64)
def _rows_against(has: frozenset[str], *, is_complete: bool) -> tuple[Conflict | Dependency, ...]:
    return (
        *(row for row in DEPENDENCIES if is_complete and row.needs not in has and not has.isdisjoint(row.these)),
        *(row for row in CONFLICTS if has.issuperset(row.these) and not has.isdisjoint(row.others) and row.unless not in has),
    )


def settled(
    job: JobDefinition, *, detached: bool, is_resolved: bool = False, earlier: JobDefinition | None = None
) -> JobDefinition:
    """Return a definition whose options go together, or raise UsageError.

    Args:
        job: the definition to judge.
        detached: it is for `xos sub`.
        is_resolved: its image and its cluster have been looked up.
        earlier: the accepted job of which it is a change. Only new conflicts count, because that job may have inherited options.
    """
    accepted = set(_broken(earlier, detached=detached, is_resolved=True)) if earlier else ()
    for row in _broken(job, detached=detached, is_resolved=is_resolved):
        if row not in accepted:
            raise UsageError(row.reason, row.hint)
    if job.output is not None:
        redirect.check(job.output, is_array=job.count > 1)
    has_several_gpus = job.gpu_count > 1 or (job.gpu_count and job.nodes)
    if job.keep_s is None or not has_several_gpus or (job.again and not is_resolved):
        return job
    return with_retry_only(job, "a job with several GPUs cannot be checkpointed")


def with_retry_only(job: JobDefinition, why: str = NO_SAVING_NODE) -> JobDefinition:
    """Return a job with GPUs that is retried in place of being checkpointed. A rollback would undo the files that it saves itself."""
    return replace(
        job, keep_s=None, retry=job.retry or RETRY_MAX, remark="; ".join(filter(None, (job.remark, f"{why}, {KEEP_AS_RETRY}")))
    )


def remark_on(job: JobDefinition, spec: JobSpec) -> str:
    """Return the remark of a definition that the agent has resolved and compiled to `spec`."""
    return (with_retry_only(job) if job.gpu_count and job.keep_s is not None and spec.keep_s is None else job).remark
