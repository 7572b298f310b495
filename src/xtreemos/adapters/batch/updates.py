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
    if verb == "update":
        fields = {name.lower(): value for name, _, value in (word.partition("=") for word in words)}
        ids = fields.pop("jobid", "") or fields.pop("job", "")
        if not ids or not fields:
            raise UsageError(f"`update` changes jobs, and takes {_FIELDS}", "write for example: update JobId=12 TimeLimit=+30")
        changes = dict(_change(name, value) for name, value in fields.items())
        return Update(_named([ids], jobs), changes=changes)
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


def _change(name: str, value: str) -> tuple[str, Any]:
    """Return the argument of `Jobs.change` for one field of `update`. Slurm also writes `TimeLimit+=30`."""
    if name in ("timelimit", "timelimit+", "time"):
        if value.startswith("-") or (time_s := slurm_options.time_s(value.removeprefix("+"))) is None:
            raise UsageError(f"TimeLimit={value[:40]} is not possible on the grid", "give the new limit, or +TIME to add to it")
        return "more_s" if value.startswith("+") or name.endswith("+") else "wall_s", time_s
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
