"""The file by which xosd tells all mounts of its node when the leases of jobs end. The file outlives restarts of both."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

NAME: Final = ".job-leases"
DRAIN_S: Final = 3.5
"""The calls that a job has begun may finish for so long after its lease. No other attempt begins within 5 s of a lease's end."""


class JobLease(msgspec.Struct, frozen=True, array_like=True):
    """The leases in one container: their earliest end by the boot clock, and whether one of them is revoked."""

    ends_s: float
    has_revoked: bool = False


def read(folder: Path) -> dict[str, JobLease]:
    """Return the leases by container. `folder` holds the run folders of the node's mounts."""
    try:
        return msgspec.msgpack.decode((folder / NAME).read_bytes(), type=dict[str, JobLease])
    except (FileNotFoundError, msgspec.DecodeError):  # only a power cut tears the file, and no job survives that
        return {}


def write(folder: Path, leases: Mapping[str, JobLease]) -> None:
    """Replace the file, without a sync. Raises OSError."""
    new = folder / f"{NAME}.new"
    new.touch(0o600)
    new.write_bytes(msgspec.msgpack.encode(leases))
    new.replace(folder / NAME)
