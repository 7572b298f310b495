"""`--after` with `--cwd copy`: a job continues in the copy of the jobs that it waits for, because their results are only there.

The functions block on the local disk, and need no network.
"""

from __future__ import annotations

import re
import time
from collections.abc import Sequence

from xtreemos.errors import TryLater, UsageError
from xtreemos.names import array_of
from xtreemos.transfer.copies import model
from xtreemos.transfer.copies.records import Record, Records
from xtreemos.transfer.copies.syncing import differences


def copy_to_follow(records: Records, root: str, after: Sequence[str]) -> tuple[str, list[str]]:
    """Return the key of the copy in which a job must run, or "" if it gets a new one, and warnings. Raises UsageError."""
    words = [word for one in after for word in one.split(",") if not word.endswith(":started")]
    names = [re.split("[.:]", word.rpartition("/")[2])[0] for word in words]
    keys, unfetched, others = records.jobs() if names else {}, {}, []
    for name in dict.fromkeys(names):
        record = records.load(keys.get(name) or keys.get(array_of(name), ""))
        if record is None or record.root != root or not record.tasks:
            others.append(name)
        elif not record.is_removed and (record.sent_ns or record.has_more):
            unfetched[record.key] = name
    if len(unfetched) > 1:
        raise UsageError(
            f"--after: jobs {model.names_text([*unfetched.values()])} have separate copies, so no job can see all their results",
            "submit them as one array, or `xos wait` for them and submit this job without --after",
        )
    warning = f"--after: {model.names_text(others)} was not submitted from this folder, so this job's copy may lack its results"
    return next(iter(unfetched), ""), [warning] * bool(others)


def join(records: Records, wanted: Record, *, may_add: bool) -> str:
    """Enter a submission in an existing copy, and return the line for the user. `may_add`: the caller will send the new files.

    Raises:
        UsageError: the folder has changed, and the jobs cannot both have their inputs. TryLater: the copy has just been removed.
    """
    with records.locked(wanted.key):
        record = records.load(wanted.key)
        if record is None or record.is_removed:
            raise TryLater("the copy of the job to wait for has just been removed", "repeat the command")
        record.add_tasks(wanted)
        changed, new = differences(records, record)
        if lacking := changed + ([] if may_add else new):
            raise UsageError(
                f"--after continues in the earlier job's copy, which lacks your changes of {model.names_text(lacking)}",
                "`xos wait` for that job and submit this one without --after",
            )
        record.note_pending(time.time_ns())
        records.save(record)
    return "this job continues in the copy of the job that it waits for"
