"""Interactive sessions: the jobs of ssh and of the console's terminal, which serve as login nodes. Pure."""

from __future__ import annotations

from typing import Final

import msgspec

from xtreemos.aem.jobspec import NOTES_BYTES_MAX, JobSpec

VARIABLE: Final = "XOS_INTERACTIVE"
"""A session names this variable. Its node sets the value to the job's id, so that the value does not match in a child."""
NOTE: Final = "ssh"
"""In the notes of a detached job that descends from a session. The user's later sessions see such jobs."""


def is_session(spec: JobSpec) -> bool:
    """Tell whether a job is a session. No job can start one."""
    return VARIABLE in spec.env_named and not (spec.ancestors or spec.detached)


def as_parent(spec: JobSpec) -> JobSpec:
    """Return a job with the limits that its children inherit. A small session must be able to submit large and long jobs."""
    return msgspec.structs.replace(spec, cpus=None, memory_bytes=None, wall_s=None) if is_session(spec) else spec


def notes_of(child: JobSpec, parent: JobSpec) -> dict[str, str]:
    """Return the notes of a child, with NOTE if that applies and fits."""
    if not (child.detached and (is_session(parent) or NOTE in parent.notes)):
        return child.notes
    notes = child.notes | {NOTE: "1"}
    return notes if len(repr(notes).encode()) <= NOTES_BYTES_MAX else child.notes
