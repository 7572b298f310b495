"""The folder of commands that a user puts on the PATH to have a batch system: `export PATH=$(xos batch path):$PATH`.

Nothing is on the PATH by itself, so the commands of a real system on the same machine are never hidden.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from xtreemos.errors import Unreachable, UsageError
from xtreemos.foundation import batchfiles
from xtreemos.foundation.clocks import span
from xtreemos.foundation.tools import ToolMissing, native, remedy

WAIT_S_MAX: Final = 600.0
AGAIN_S: Final = 1.0
SYSTEMS: Final = batchfiles.SYSTEMS
LIBRARIES: Final = {"drmaa": "libdrmaa.so", "c": "c/lib/pkgconfig"}
"""The values of DRMAA_LIBRARY_PATH and PKG_CONFIG_PATH, below the native programs."""


def scripts(system: str) -> dict[str, str]:
    """Return the texts of a system's commands by name; raises UsageError."""
    if system not in SYSTEMS:
        raise UsageError(f"there is no batch system {system!r} here", f"there are: {', '.join(SYSTEMS)}")
    return {
        name: batchfiles.IN_JOB if name in ("srun", "scontrol") else f'#!/bin/sh\nexec xos batch {system} {name} "$@"\n'
        for name in SYSTEMS[system]
    }


def _built(name: str) -> Path:
    found = native(name)
    if found is None:
        raise ToolMissing("the C libraries were not built", remedy("gcc") + ", which needs a C compiler")
    return found


def path(words: Sequence[str]) -> str:
    """Make sure that the folder of a system has its commands; return it, or the path of one of the LIBRARIES or of the jar."""
    if len(words) > 1:
        raise UsageError("path takes one batch system", f"there are: {', '.join([*SYSTEMS, *LIBRARIES, 'java'])}")
    system = words[0] if words else "slurm"
    if system in LIBRARIES:
        return str(_built(LIBRARIES[system]))
    base = Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share") / "xtreemos" / "batch"
    if system == "java":
        from xtreemos.adapters import java

        return str(java.jar(base / system))
    until_s = None
    while True:
        try:
            for name, text in scripts(system).items():
                batchfiles.write(base / system / name, text.encode(), 0o755)
            batchfiles.provide(base / "lib")
        except TimeoutError as error:  # ETIMEDOUT of a home in the grid
            if until_s is None:
                until_s = time.monotonic() + WAIT_S_MAX
                print(f"xos: the file servers of {base} do not answer; waiting up to {span(WAIT_S_MAX)}", file=sys.stderr)
            if time.monotonic() >= until_s:
                raise Unreachable(f"the file servers of {base} do not answer", "see `xos fs volumes`") from error
            time.sleep(AGAIN_S)
        else:
            return str(base / system)
