"""The file by which xosd tells all mounts of its node when the leases of jobs end. The file outlives restarts of both."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

NAME: Final = ".job-leases"
RESERVE_BYTES: Final = 16 << 10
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
    data = msgspec.msgpack.encode(leases)
    with _opened(new) as file:
        file.write(data)
        file.truncate()
    new.replace(folder / NAME)
    reserve(folder, len(data))


def reserve(folder: Path, used_bytes: int = 0) -> None:
    """Set space aside for the next `write`, if there is any. Without renewals, a full /run would stop the file calls of jobs."""
    with contextlib.suppress(OSError), _opened(folder / f"{NAME}.new") as file:  # `write` reports errors
        file.write(bytes(used_bytes + RESERVE_BYTES))


def _opened(path: Path) -> BinaryIO:
    return open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb")  # without O_TRUNC, which would free the reserve
