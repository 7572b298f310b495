"""Marks the jobs that have changed files lately, so that the end of any other job needs no call to the mount process."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from xtreemos.xtreemfs.client.jobs.roll import folder_beside

log = logging.getLogger(__name__)

SUFFIX: Final = ".writes"
DURABLE_S: Final = 60.0
"""An OSD whose heartbeat is so much later than a write has synced it by itself."""


def writer_mark(control: Path, job: str) -> Path:
    """Return the file that exists while a job may have unsynced or lost changes in the mount with this control socket."""
    return folder_beside(control) / f"{job}{SUFFIX}"


def is_writer(control: Path, job: str) -> bool:
    """Tell whether `writer_mark` exists. The end of every job asks, so this builds no Path."""
    return os.access(f"{folder_beside(control)}/{job}{SUFFIX}", os.F_OK)


class Writers:
    """The marks of one mount, including those of its earlier processes."""

    def __init__(self, control: Path) -> None:
        self._control = control
        folder_beside(control).mkdir(mode=0o700, exist_ok=True)
        self._marked = {path.stem for path in folder_beside(control).glob(f"*{SUFFIX}")}

    def add(self, job: str) -> None:
        """Mark a job before its change is acknowledged."""
        if job not in self._marked:
            self._marked.add(job)
            try:
                writer_mark(self._control, job).touch()
            except OSError as error:
                log.warning("the end of job %s will not wait for its data: %s", job, error)

    def keep_only(self, has_stake: Callable[[str], bool]) -> None:
        """Remove the marks of all other jobs."""
        for job in [job for job in self._marked if not has_stake(job)]:
            self._marked.remove(job)
            writer_mark(self._control, job).unlink(missing_ok=True)
