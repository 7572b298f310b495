"""The commands that change submitted jobs: `scontrol hold`, `release`, `top` and `update`, `qhold` and `qrls`. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from xtreemos.adapters.batch import slurm_options, tables
from xtreemos.adapters.batch.options import Table, obeyed
from xtreemos.adapters.batch.slurm_looking import by_id
from xtreemos.adapters.batch.words import size_bytes
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Job, State

VERBS: Final = ("hold", "uhold", "release", "top", "update")
_FIELDS: Final = "JobId, TimeLimit, MinMemoryNode and Nice"


class Update(NamedTuple):
    """Jobs, and whether to hold or release them; or else the arguments of `Jobs.change` for them."""

    jobs: Sequence[Job]
    is_held: bool | None = None
    changes: Mapping[str, Any] = {}


def _live(meant: Mapping[str, Sequence[Job]], unknown: str) -> list[Job]:
    """Return the jobs that have not ended. Raises UsageError if a name means none of them."""
    for name, found in meant.items():
        if not found:
            raise UsageError(unknown.format(name[:80]))
        if all(job.state.is_end for job in found):
            raise UsageError(f"Job has already finished for job {tables.job_id(found[0])}")
    return list({job.id: job for found in meant.values() for job in found if not job.state.is_end}.values())


def scontrol(verb: str, words: Sequence[str], jobs: Sequence[Job]) -> Update:
    """Understand one of VERBS with the words behind it. Raises UsageError."""
    if words[1:] and words[0].lower() in ("job", "jobid"):
        words = [f"jobid={words[1]}", *words[2:]]
    if verb == "update":
        fields = {name.lower(): value for name, _, value in (word.partition("=") for word in words)}
        ids = fields.pop("jobid", "") or fields.pop("job", "")
        if not ids or not fields:
            raise UsageError(f"`update` changes jobs, and takes {_FIELDS}", "write for example: update JobId=12 TimeLimit=+30")
        named = _named([ids], jobs)
        return Update(named, changes=dict(_change(name, value, named) for name, value in fields.items()))
    named = _named([word.partition("=")[2] if word.lower().startswith(("jobid=", "job=")) else word for word in words], jobs)
    if verb != "top":
        return Update(named, is_held=verb != "release")
    ids_named = {job.id for job in named}
    others = [job.priority for job in jobs if job.state is State.WAITING and job.id not in ids_named]
    return Update(named, changes={"priority": max(max(others, default=-1) + 1, *(job.priority for job in named))})


def _named(words: Sequence[str], jobs: Sequence[Job]) -> list[Job]:
    if not (ids := [one for word in words for one in re.findall(r"(?:[^,\[]|\[[^]]*\]?)+", word)]):
        raise UsageError("no job given")
    return _live(by_id(jobs, ids), "Invalid job id specified")


def _time_change(value: str, jobs: Sequence[Job]) -> tuple[str, float]:
    """Return the argument of `Jobs.change` for `TIME`, `+TIME` or `-TIME`."""
    sign, text = (value[0], value[1:]) if value.startswith(("+", "-")) else ("", value)
    if text.startswith(("+", "-")) or (time_s := slurm_options.time_s(text)) is None:
        raise UsageError(f"TimeLimit={value[:40]} is not possible on the grid", "give the new limit, +TIME or -TIME")
    if sign != "-":
        return "more_s" if sign else "wall_s", time_s
    limit_s, *others = {tables.figure(job, "time") for job in jobs}
    if others:
        raise UsageError("these jobs have different time limits", "give the new limit, or change them one by one")
    if limit_s <= time_s:
        why = "would have no time left" if limit_s else "has no known time limit to subtract from"
        raise UsageError(f"job {tables.job_id(jobs[0])} {why}", "give the new limit")
    return "wall_s", limit_s - time_s


def _change(name: str, value: str, jobs: Sequence[Job]) -> tuple[str, Any]:
    """Return the argument of `Jobs.change` for one field of `update`. `TimeLimit+=30` is `TimeLimit=+30`."""
    if found := re.fullmatch(r"time(?:limit)?([+-]?)", name):
        return _time_change(found[1] + value, jobs)
    if name == "minmemorynode":
        if (memory_bytes := size_bytes(value, "m")) is None:
            raise UsageError("MinMemoryNode=0 is not possible on the grid", "give a size")
        return "memory", memory_bytes
    if name == "nice":
        return "priority", -slurm_options.priority(value or slurm_options.NICE_DEFAULT, "Nice")
    raise UsageError(f"`update {name[:40]}` is not possible on the grid", f"it takes {_FIELDS}")


def qhold(name: str, words: Sequence[str], jobs: Sequence[Job], named: Callable[[str, Sequence[Job]], list[Job]]) -> Update:
    """Understand `qhold` or `qrls`. `named` finds jobs by the names of the batch system. Raises UsageError."""
    chosen = Table(name, "[-h u] JOB...", obeyed("--help -help, -h=")).parse(words)
    if chosen.get("-h", "u") != "u":
        raise UsageError("there are only holds of the user", "write -h u, or leave it out")
    if not chosen.words:
        raise UsageError("no job given", f"write: {name} JOB...")
    return Update(_live({word: named(word, jobs) for word in chosen.words}, "Unknown Job Id {}"), is_held=name == "qhold")
