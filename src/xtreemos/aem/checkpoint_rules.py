"""The rules of periodic checkpoints (`--keep`): their schedule, their removal, and the messages for the job's user. Pure."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace

from xtreemos.aem.detached_options import DetachedOptions
from xtreemos.aem.jobspec import COPY_NOTE, RETRY_MAX, Ancestor, JobSpec, lines_of
from xtreemos.aem.status import is_success
from xtreemos.errors import TryLater
from xtreemos.foundation import signals
from xtreemos.names import checkpoint_id

READS_MAX = 8
"""One node is asked for so many parts of a checkpoint at a time."""
NO_CHECKPOINT: Final = "no-checkpoint"
"""The code of a node's error about a checkpoint that does not exist."""
NO_SPACE: Final = "no_space"
"""The key in a node's refusal of a restore for which it lacks the disk space or memory now."""
LASTING: Final = "lasting"
"""The key that tells whether a node would refuse a restore again."""
OUTAGE: Final = "outage"
"""The key that tells whether a start or a rollback has failed because the file servers do not answer."""
EVERYWHERE: Final = "everywhere"
"""The key in a refusal `never-restored` or `no-checkpoint` whose cause lies in the checkpoint or the job's files, and not in the node."""
GONE_MEANWHILE: Final = "has moved or ended meanwhile"
"""The end of a node's refusal to save or move a job. Agents know it by these words, because it has no code of its own."""
UNSYNCED: Final = "unsynced"
"""Release 0.4 adds this to the exit record of a part whose sync has failed. No checkpoint may count it as finished."""
AGAIN_S: Final = 10.0
"""After a save has failed."""
SAVE_SIGNAL: Final = signals.URG
"""By this signal, which programs ignore, a departing node asks the driver of a parallel job for a checkpoint."""
BACKOFF_S_MAX: Final = 3600.0
APPENDS_TWICE: Final = "so it may append to them a second time"
WARNING: Final = "warning: "
"""Begins each notice that a job's checkpoints do not protect it, or that its result may be wrong. Notices travel as plain text."""
SAVED_AGAIN: Final = " is being saved again"
DOUBLINGS_MAX: Final = 7
SAY_AFTER: Final = 2
"""Failures in a row: a signal or a short connection is no news."""
LEAD_S: Final = 5.0
LEAD_COSTS: Final = 3
"""The last save begins LEAD_S and so many times its expected duration before the time limit, but not in the first half of the job's time."""
SAVED_BYTES_A_SECOND: Final = 20 << 20
"""The guess for a job that was never saved."""


def backoff_s(failures: int, paused_s: float) -> float:
    """Return how long to leave a job alone after so many failed saves or moves in a row, the last of which froze it for `paused_s`."""
    return min(paused_s * (1 << min(failures, DOUBLINGS_MAX)), BACKOFF_S_MAX)


@dataclass(slots=True)
class Schedule:
    """When one job is saved next. Times are those of one monotonic clock. `limit_s`: when its time limit of `wall_s` is reached."""

    due_s: float
    limit_s: float = math.inf
    wall_s: float = math.inf
    _cost_s: float | None = None
    _saved_s: float = -math.inf
    _failed_s: float = -math.inf
    _failures: int = 0
    _wasted: int = 0
    """Those of the failures that came after a freeze."""

    def move_limit(self, limit_s: float) -> None:
        """The job's clock has stopped for a while, and its time limit is now reached at `limit_s`."""
        self.limit_s = limit_s

    def make_due(self, now_s: float) -> None:
        """The job is about to lose a node."""
        self.due_s = now_s

    def extend(self, more_s: float) -> None:
        """The job has been given more time."""
        self.limit_s, self.wall_s = self.limit_s + more_s, self.wall_s + more_s

    def expected_cost_s(self, memory_bytes: int) -> float:
        """Return how long the next save will probably take."""
        return 1.0 + memory_bytes / SAVED_BYTES_A_SECOND if self._cost_s is None else self._cost_s

    def is_last_due(self, now_s: float, memory_bytes: Callable[[], int]) -> bool:
        """Tell whether it is time for the save before the time limit. `memory_bytes` is called only near that limit."""
        if not self.limit_s - self.wall_s / 2 <= now_s < self.limit_s:
            return False
        cost_s = max(self._cost_s or 0.0, memory_bytes() / SAVED_BYTES_A_SECOND)
        from_s = self.limit_s - min(self.wall_s / 2, LEAD_S + LEAD_COSTS * cost_s)
        return self._saved_s < from_s <= now_s and now_s - self._failed_s >= min(AGAIN_S, (self.limit_s - from_s) / 4)

    def saved(self, now_s: float, cost_s: float, every_s: float) -> None:
        """A save has succeeded, and took `cost_s`."""
        self.due_s, self._saved_s, self._cost_s, self._failures = now_s + every_s, now_s, cost_s, 0
        self._wasted = 0

    def failed(self, now_s: float, every_s: float | None, paused_s: float = 0.0) -> bool:
        """A save has failed; return whether the user should know."""
        self._failures += 1
        self._wasted += paused_s > 0
        self.due_s, self._failed_s = now_s + max(min(every_s or AGAIN_S, AGAIN_S), backoff_s(self._wasted, paused_s)), now_s
        return self._failures >= SAY_AFTER or backoff_s(self._wasted, paused_s) > AGAIN_S


def is_preemptible(spec: JobSpec) -> bool:
    """Tell whether a job's options let it wait in its checkpoint: nobody counts on its presence, and nothing else would be lost.

    `--node` is how users keep jobs together that share /tmp. A later submission may replace the files of a copied folder.
    """
    is_needed = spec.service or spec.reservation or spec.depth or spec.always or spec.drives_parts
    is_tied = spec.node or spec.within or spec.drop_connections or COPY_NOTE in spec.notes
    return spec.detached and spec.keep_s is not None and "keep_s" not in spec.defaulted and not (is_needed or is_tied)


def may_begin_anew(spec: JobSpec) -> bool:
    """Tell whether a lost job without a checkpoint may start again. Checkpoints that are only a default do not allow that."""
    return "keep_s" not in spec.defaulted or spec.retry != RETRY_MAX


def is_repeatable(spec: JobSpec) -> bool:
    """Tell whether a job has checkpoints, and would start again without them. The user of `xos restart` has asked for the saved state."""
    if spec.keep_s is None and (spec.part is None or spec.part.keep_s is None):
        return False
    return spec.always or (0 < spec.retry < RETRY_MAX and not spec.resume)


def after_requeue(spec: JobSpec, run_from: int, attempt: int) -> JobSpec:
    """Return a job whose checkpoints from before its last `--requeue-signal` are stale, since it has asked to start anew.

    A `run_from` beyond the `attempt` is only a guess of the manager's, after a restart for another reason.
    """
    if spec.always or spec.keep_s is None or not spec.requeue_signal or not 1 < run_from <= attempt:
        return spec
    return replace(spec, course=replace(spec.course or DetachedOptions(), run_from=run_from), resume="")


def checkpoints_of(*line: str, series: str = "") -> tuple[str, str]:
    """Return the two names that the checkpoints of a parallel job have in turn. They are the only ones that this job itself may use.

    `line` ends with the job, and has its ancestors as its certificate does (`Limits.marked_line`): a node can give a child any job's id.
    A job that is no driver may run many parallel jobs, and has two names for each `series`. These differ from the names of its children.
    """
    digest = hashlib.sha256((f"checkpoints of {' '.join(line)}" + (series and f"/{series}")).encode()).digest()
    return checkpoint_id(digest[:8]), checkpoint_id(digest[8:16])


def in_run(spec: JobSpec, run_from: int) -> JobSpec:
    """Return a job with its manager's `Start.run_from`. With `--always`, the checkpoint of `xos restart` serves only the first run.

    Raises:
        TryLater: the job needs that number, and the manager has sent none.
    """
    if spec.course is None or not spec.always:
        return spec
    if spec.keep_s is not None and not run_from:
        raise TryLater("--always with --checkpoint-every needs a newer job manager", "have the core nodes and heads upgraded")
    return replace(spec, course=replace(spec.course, run_from=run_from), resume="" if run_from > 1 else spec.resume)


def checkpoints_of_driver(job: str, ancestors: Sequence[Ancestor]) -> tuple[str, ...]:
    """Return all names that a detached parallel job may have used."""
    return tuple(name for line in lines_of(job, ancestors) for name in checkpoints_of(*line))


def ended_well(record: Mapping[str, Any]) -> bool:
    """Tell by its exit record whether a job has done its work. One that a limit has cut short has not, even with exit code 0."""
    return is_success(dict(record))


def how_to_go_on(checkpoint: str, *, detach: bool = False) -> str:
    """Return the message about the checkpoint of a job that has not ended well."""
    return f"the job's last checkpoint is kept; resume from it with `xos restart {checkpoint}{' --detach' * detach}`"


def unreadable(why: str) -> str:
    """Return the reason for which a restore waits."""
    return f"the job waits until its checkpoint and its files can be read: {why}"


def not_saved(job: str, why: str) -> str:
    """Return the warning about a job that runs without new checkpoints."""
    return f"{WARNING}job {job} cannot be saved: {why}. If its node dies, all work that is not in a checkpoint is lost"


def begins_anew(after: str) -> str:
    """Return the message of a job that starts again without a checkpoint. `after`: what has ended its last attempt."""
    return f"the job starts again from its beginning, with the files as they are, {APPENDS_TWICE}: {after}"


def not_restored(node: str, why: str) -> str:
    """Return the message of a node that has given up the restore of a job."""
    return f"node {node} cannot restore the job: {why}"


def fate_after_refusal(spec: JobSpec, *, awaits_node: bool) -> str:
    """Return what becomes of a job that a node will never restore. `awaits_node`: another node may be able to."""
    if awaits_node and is_repeatable(spec):
        return "the job starts anew if no node restores it within its --lost-after"
    return f"the checkpoint is kept for `xos restart {spec.job}`"


def lost_notes(job: str, volume: str) -> str:
    """Return the warning about a job whose files can no longer be rolled back."""
    return f"{WARNING}volume {volume} is full, so the files of job {job} cannot be rolled back to its checkpoints so far; free some space"


def in_conflict(job: str, files: str, *, is_repeatable: bool) -> str:
    """Return the warning about a job whose rollback would have been refused in its last interval."""
    fate = "starts anew" if is_repeatable else "ends"
    return (
        f"{WARNING}job {job} cannot be restored while both it and another program change {files}. "
        f"If its node dies then, the job {fate}; give it files of its own"
    )


def starts_anew(why: str) -> str:
    """Return the warning about an attempt that does without the job's checkpoint."""
    return f"{WARNING}the job starts anew on its files as they are, {APPENDS_TWICE}; it cannot be restored: {why}"


def saved_again(job: str) -> str:
    """Return the message that ends that warning."""
    return f"job {job}{SAVED_AGAIN}"


def is_about_protection(text: str) -> bool:
    """Tell whether a notice is a WARNING, or ends one."""
    return text.startswith(WARNING) or text.endswith(SAVED_AGAIN)
