"""`--after` with `--cwd copy`: a job continues in the copy of the jobs that it waits for, because their results are only there.

Only a chain shares a copy: jobs that run side by side would overwrite each other's results. Any other job gets a new copy, whose
record names the awaited copies, so that the fetch can tell whether the job has missed results.

The functions block on the local disk, and need no network.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from xtreemos.names import array_of
from xtreemos.transfer.copies import model
from xtreemos.transfer.copies.records import Record, Records
from xtreemos.transfer.copies.syncing import differences


class Choice(NamedTuple):
    """`followed` is the key of the copy that a submission has joined, or "". For `awaited`, see `Record`."""

    followed: str
    awaited: dict[str, str]
    lines: list[str]


def join(records: Records, wanted: Record, after: Sequence[str], *, may_add: bool) -> Choice:
    """Enter a submission as `wanted.job` in the copy of the jobs that it waits for, if that is sound.

    `may_add`: the caller will send the folder's new files. The caller continues with `rename`, or with `leave` after a failure.
    """
    words = [word for one in after for word in one.split(",") if word and not word.endswith(":started")]
    keys, others = records.jobs() if words else {}, []
    named, awaited, inherited = defaultdict[str, set[str]](set), dict[str, str](), dict[str, str]()
    for name in (word.rpartition("/")[2].partition(":")[0] for word in words):
        stem = name.partition(".")[0]
        named[stem if stem in keys else array_of(stem)].add(name)
    for array, names in named.items():
        record = records.load(keys.get(array, ""))
        if record is None or record.root != wanted.root or not record.tasks:
            others.append(min(names))
        elif record.is_pending:
            awaited[record.key] = min(names)
            inherited |= record.awaited
    lines = [f"--after: {model.names_text(others)} was not submitted from this folder, so this job's copy may lack its results"]
    lines *= bool(others)
    if not awaited:
        return Choice("", {}, lines)
    key, *further = awaited.keys() - inherited.keys()
    inside = {array: names for array, names in named.items() if keys.get(array) == key}
    obstacle = "those jobs have separate copies" if further else _enter(records, key, wanted, inside, may_add=may_add)
    if not obstacle:
        return Choice(key, {}, [*lines, "this job continues in the copy of the job that it waits for"])
    lines.append(
        f"--after: this job gets its own copy, without the results of {model.names_text([*awaited.values()])}, because {obstacle}; "
        "if it needs them, `xos wait` before you submit it"
    )
    return Choice("", awaited | inherited, lines)


def _awaits_last(record: Record, named: dict[str, set[str]]) -> bool:
    """Tell whether the names, which are grouped by array, cover all tasks of a copy's latest submission."""
    array, tasks = next(reversed(record.followers.items()), (min(named), record.tasks))
    names = named.get(array, set())
    return array in names or len(names) >= tasks


def _enter(records: Records, key: str, wanted: Record, named: dict[str, set[str]], *, may_add: bool) -> str:
    """Add a submission to a copy, or return the reason against that. One lock covers both, since submissions may be concurrent."""
    with records.locked(key):
        record = records.load(key)
        if record is None or record.is_removed:
            return "that job's copy has just been removed"
        if not _awaits_last(record, named):
            return "a job for which it does not wait uses that job's copy"
        record.add_tasks(wanted)
        changed, new = differences(records, record)
        if lacking := changed + ([] if may_add and not records.frozen(key).exists() else new):
            return f"that job's copy lacks your changes of {model.names_text(lacking)}"
        record.note_pending(time.time_ns())
        records.save(record)
    return ""


def rename(records: Records, wanted: Record, job: str) -> None:
    """Give a submission that has joined a copy its id, so that further jobs can follow it."""
    with records.locked(wanted.key):
        if record := records.load(wanted.key):
            record.remove_tasks(wanted.job)
            record.add_tasks(msgspec.structs.replace(wanted, job=array_of(job)))
            records.save(record)
            wanted.note_submission(array_of(job))
    records.note_job(array_of(job), wanted.key)


def leave(records: Records, key: str, follower: str) -> None:
    """Take a submission that will never run out of the copy that it has joined, if any."""
    with records.locked(key):
        if (record := records.load(key)) and follower in record.followers:
            record.remove_tasks(follower)
            records.save(record)
            records.note_job(follower, None)
