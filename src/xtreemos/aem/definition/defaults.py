"""Completes a definition with the default limits of its user's VO and groups."""

from __future__ import annotations

import dataclasses
from typing import Any

from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling.rootless import is_only_personal
from xtreemos.foundation import query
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
        name: value for name, value in defaults.stated().items() if getattr(job, name) is None and not getattr(parent, name, None)
    }
    if not unset or not _takes_defaults(job, parent, standing):
        return job
    return dataclasses.replace(job, defaulted=(*job.defaulted, *unset), **unset)


def _takes_defaults(job: JobDefinition, parent: JobSpec | None, standing: str) -> bool:
    if tuple(job.argv) in (launch.ARGV, (sealed.SFTP_SERVER,)):  # a transfer must neither wait for room nor be cut off
        return False
    if parent is not None and parent.course is not None and parent.course.parts is not None:  # the parts are as submitted
        return False
    # A personal node may refuse limits that it cannot enforce, and a pilot may be smaller or shorter than the defaults.
    queries = filter(None, (job.where, standing, parent.where if parent else None))
    return not (member_of(job.node or "") or any(is_only_personal(query.parse(one)) for one in queries))
