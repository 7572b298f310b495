"""Completes a definition with the default limits of its user's VO and groups."""

from __future__ import annotations

import dataclasses
from typing import Any

from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.jobspec import JobSpec
from xtreemos.names import member_of
from xtreemos.transfer import launch, sealed
from xtreemos.vo.model import DefaultLimits


def with_defaults(job: JobDefinition, defaults: DefaultLimits, parent: JobSpec | None = None) -> JobDefinition:
    """Return the job with a default for each limit that it neither states nor inherits from its `parent`."""
    unset: dict[str, Any] = {
        name: value for name, value in defaults.stated().items() if getattr(job, name) is None and not getattr(parent, name, None)
    }
    return dataclasses.replace(job, **unset) if unset and _takes_defaults(job, parent) else job


def _takes_defaults(job: JobDefinition, parent: JobSpec | None) -> bool:
    if tuple(job.argv) in (launch.ARGV, (sealed.SFTP_SERVER,)):  # a transfer must neither wait for room nor be cut off
        return False
    if parent is not None and parent.course is not None and parent.course.parts is not None:  # the parts are as submitted
        return False
    return not member_of(job.node or "")  # a personal node may be unable to enforce limits
