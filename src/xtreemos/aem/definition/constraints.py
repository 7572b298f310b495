"""The conditions on nodes that follow from a job's options. They keep the job from nodes that would ignore those options."""

from __future__ import annotations

from typing import Final, NamedTuple

from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.definition.table import CHECKPOINTS, OPTIONS
from xtreemos.aem.folders import IDS_FACT
from xtreemos.aem.jobspec import parallel_fact
from xtreemos.aem.scheduling import holds
from xtreemos.foundation import gpus, releases

_REQUIRING: Final = tuple(option for option in OPTIONS if option.requires)


class Constraint(NamedTuple):
    """A query on nodes, and the option or command that demands it."""

    query: str
    source: str


def has_scoped_memory(job: JobDefinition) -> bool:
    """Tell whether a job with `--files` needs a volume for shared memory."""
    return job.spread and job.files is not None and not job.local_shm


def implied(job: JobDefinition, user: str, *, is_driver: bool = False) -> list[Constraint]:
    """Return the constraints of a job besides its `--on`. `is_driver`: those of the driver of this parallel job."""
    found = {
        "--gpus": job.gpus and gpus.nodes_with(job.gpus, job.gpu_query),
        "checkpoints of a GPU": job.gpu_count == 1 and (job.keep_s is not None or job.resume) and gpus.CHECKPOINTS,
        "--no-smt": job.no_smt and releases.query_for(releases.Feature.NO_SMT),  # also for a driver, which must know the option
        "--signal": job.warning and releases.query_for(releases.Feature.DEPARTURES),  # the same
        "--nodes": is_driver and f"trees and {parallel_fact(job.nodes)}",
        "the grid shell": job.needs,
        "a folder that the job uses": " and ".join(f"{IDS_FACT}=='{one}'" for one in job.folder_ids),
        "--reservation": job.reservation and holds.query(user, job.reservation),
        "--image": job.image_ref and job.image_ref.query,
        "--always with checkpoints": job.always and job.keep_s is not None and releases.query_for(releases.Feature.KEPT_SERVICES),
        "--spread with --files": has_scoped_memory(job) and releases.query_for(releases.Feature.SCOPED_MEMORY),
        "xos restart": job.resume and job.keep_s is None and CHECKPOINTS,
        "xos restart --detach": job.resume and is_driver and releases.query_for(releases.Feature.JOBS_RESTORE_PARTS),
    }
    for option in _REQUIRING:
        if option.is_set(job) and not (is_driver and option.to_parts):
            found[option.shown] = option.requires(getattr(job, option.field)) if callable(option.requires) else option.requires
    return [Constraint(str(text), source) for source, text in found.items() if text]
