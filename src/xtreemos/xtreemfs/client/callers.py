"""Tells when the sender of a request began, and how it waits for an absent server."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from enum import Enum, auto
from pathlib import Path
from typing import Final

from xtreemos.foundation.linux.process_exit import began_s, is_ending, is_exiting
from xtreemos.xtreemfs.client.jobs.roll import folder_beside, job_of

REPORTED_S: Final = 3.0
"""A job counts as waiting when one of its calls has made no progress for so long."""
STAT_S: Final = 1.0
STAT_READERS_MAX: Final = 16
_stat_readers: Final = ThreadPoolExecutor(STAT_READERS_MAX, "stat")


class Caller(Enum):
    """The kinds of senders."""

    PATIENT = auto()
    """A job, or the kernel's write-back."""
    TIMED = auto()
    """A program outside jobs, or a job with `--file-timeouts`."""
    DYING = auto()
    """A killed or exiting process, which the kernel keeps until its request is answered."""


async def process_began_s(thread: int) -> float | None:
    """Return `began_s` of a thread, or None after `STAT_S`: the read may wait for our own answer (see `stat_fields`)."""
    try:
        return await asyncio.wait_for(asyncio.wrap_future(_stat_readers.submit(began_s, thread)), STAT_S)
    except TimeoutError:
        return None


def timeouts_mark(control: Path, job: str) -> Path:
    """Return the file by which xosd tells the mount with this control socket that a job has asked for timeouts."""
    return folder_beside(control) / f"{job}.timeouts"


def caller_of(thread: int, control: Path | None) -> Caller:
    """Return how a thread waits at the mount with this control socket. Thread 0 is one that is not visible here."""
    if thread and (is_ending(thread) or is_exiting(thread)):
        return Caller.DYING
    job = job_of(thread)
    return Caller.TIMED if not job or (control is not None and timeouts_mark(control, job).exists()) else Caller.PATIENT
