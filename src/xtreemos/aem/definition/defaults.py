"""Completes a definition with the defaults of its user: limits, and periodic checkpoints for batch jobs."""

from __future__ import annotations

import dataclasses
import math
from typing import Any

from xtreemos.aem.definition import conflicts
from xtreemos.aem.definition.constraints import implied
from xtreemos.aem.definition.labels import BATCH_SYSTEMS, Label
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.jobspec import JobSpec, parallel_fact
from xtreemos.aem.scheduling.rootless import is_only_personal
from xtreemos.errors import UsageError
from xtreemos.foundation import query, releases
from xtreemos.names import member_of
from xtreemos.transfer import launch, sealed
from xtreemos.vo.model import DefaultLimits


def with_defaults(
    job: JobDefinition, defaults: DefaultLimits, parent: JobSpec | None = None, *, standing: str = ""
) -> JobDefinition:
    """Return the job with a default for each limit that it neither states nor inherits from its `parent`.

    `standing` is the user's standing `--on`.
    """
    unset: dict[str, Any] = {
        name: value
        for name, value in defaults.stated().items()
        if name != "keep_s" and getattr(job, name) is None and not getattr(parent, name, None)
    }
    if not unset or not _takes_defaults(job, parent, standing):
        return job
    return dataclasses.replace(job, defaulted=(*job.defaulted, *unset), **unset)


def is_batch(job: JobDefinition) -> bool:
    """Tell whether `sbatch` or `qsub` submits a job."""
    return Label.of(job.notes, " ".join(job.argv), "").kind in BATCH_SYSTEMS


def with_checkpoints(
    job: JobDefinition, defaults: DefaultLimits, lost_after_s: float, *, has_nodes: bool = True, oldest_release: str = ""
) -> JobDefinition:
    """Return a batch job with the default interval of checkpoints, if its time limit is longer than that, or if it has none.

    A job that cannot be saved stays as it is, with a `remark`. Whether a running job can be saved is not known in advance, so the
    default must never end it sooner: without `--retry`, it waits for a silent node for the VO's usual `lost_after_s`.

    `has_nodes`: enough nodes match `nodes_for_checkpoints`. `oldest_release`: the VO's setting.
    """
    every_s = defaults.keep_s
    if (
        not every_s
        or job.keep_s is not None
        or conflicts.KEEP_AS_RETRY in job.remark
        or (job.wall_s or defaults.wall_s or math.inf) <= every_s
    ):
        return job
    patience_s = job.lost_after_s or (None if job.retry else lost_after_s)
    kept = dataclasses.replace(job, keep_s=every_s, lost_after_s=patience_s, defaulted=(*job.defaulted, "keep_s"))
    has_old_nodes = job.nodes and not releases.is_assured(oldest_release, releases.Feature.DEFAULT_FOR_PARTS)
    obstacles = {
        "a job with a GPU is saved only with the line `#XOS --checkpoint-every`": job.gpu_count,
        _conflict(kept, job): True,
        f"a job on several nodes needs `xos vo oldest-release {releases.Feature.DEFAULT_FOR_PARTS.since}` for them, "
        "or the line `#XOS --checkpoint-every`": has_old_nodes,
        f"{'too few nodes that are' if job.nodes else 'no node that is'} up can both run and save it": not has_nodes,
    }
    if why := next((why for why, applies in obstacles.items() if why and applies), ""):
        return dataclasses.replace(
            job, remark="; ".join(filter(None, (job.remark, f"the job runs without the default checkpoints: {why}")))
        )
    return kept


def _conflict(kept: JobDefinition, job: JobDefinition) -> str:
    """Return why a job's other options do not go with checkpoints; "" if they do."""
    try:
        conflicts.settled(kept, detached=True, earlier=job)
    except UsageError as error:
        return error.message
    return ""


def nodes_for_checkpoints(job: JobDefinition, user: str) -> str:
    """Return the query for the nodes that are large enough for a job, or for one of its parts, and meet its other conditions."""
    sizes = job.cpus and f"cpus>={job.cpus:g}", job.memory_bytes and f"memory>={job.memory_bytes}"
    of_parts = job.nodes and parallel_fact(job.nodes)
    return query.all_of(str(one) for one in (job.where, *sizes, of_parts, *(one.query for one in implied(job, user))) if one)


def _takes_defaults(job: JobDefinition, parent: JobSpec | None, standing: str) -> bool:
    if tuple(job.argv) in (launch.ARGV, (sealed.SFTP_SERVER,)):  # a transfer must neither wait for room nor be cut off
        return False
    if parent is not None and parent.course is not None and parent.course.parts is not None:  # the parts are as submitted
        return False
    # A personal node may refuse limits that it cannot enforce, and a pilot may be smaller or shorter than the defaults.
    queries = filter(None, (job.where, standing, parent.where if parent else None))
    return not (member_of(job.node or "") or any(is_only_personal(query.parse(one)) for one in queries))
