"""Whether a saved job can be restored within its own memory limit. Every save passes this check, in `Saver.held`."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from xtreemos.foundation.criu import sharing
from xtreemos.node.moves.space import NoSpaceForJob

BASE_BYTES, PROCESS_BYTES, THREAD_BYTES = 3 << 20, 512 << 10, 64 << 10
"""What CRIU and the kernel charge to a job during its restore, beside its pages and page tables. Rounded up by 2 to 3 MiB in all."""
_STATUS: Final = re.compile(rb"^(VmPTE|Threads):\s*(\d+)", re.MULTILINE)


def overhead_bytes(pids: Sequence[int]) -> int:
    """Estimate how much more than their pages the restore of these processes needs. Blocks."""
    size = BASE_BYTES
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the process was killed
            status = {name: int(value) for name, value in _STATUS.findall(Path(f"/proc/{pid}/status").read_bytes())}
            size += PROCESS_BYTES + THREAD_BYTES * status[b"Threads"] + (status.get(b"VmPTE", 0) << 10)
    return size


def check_limit(folder: Path, limit_bytes: int, *, other_bytes: int, wanted_bytes: int) -> int:
    """Return how much memory the image in `folder` leaves for the pager's areas; exactly, if that is less than `wanted_bytes`. Blocks.

    `other_bytes`: the job's shared memory and `overhead_bytes`. Raises NoSpaceForJob if the limit is too low even without those areas.
    """
    needed = other_bytes + sharing.private_bytes(folder, enough_bytes=limit_bytes - other_bytes - wanted_bytes)
    if needed > limit_bytes:
        raise NoSpaceForJob(
            f"its restore would need {'over ' * bool(wanted_bytes)}{-(-needed >> 20)} MiB of memory, and its limit is {limit_bytes >> 20} MiB",
            "start it with a larger --memory; forked processes may share less after a restore",
        )
    return limit_bytes - needed
