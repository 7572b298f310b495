"""Fits the jobs that clients start for file transfers to this node's distribution. A user's own `python3` is never replaced."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from xtreemos.foundation import distribution
from xtreemos.foundation.jobd import sandbox
from xtreemos.foundation.tools import SYSTEM_PATH
from xtreemos.transfer.launch import ARGV

MINOR_LEAST: Final = 11
"""RHEL 9 has Python 3.9, and Ubuntu 22.04 has 3.10."""


def substituted(argv: Sequence[str]) -> tuple[str, ...]:
    """Return the command that this node runs for a job's command."""
    program, *rest = argv
    if program == distribution.SFTP_SERVER:
        program = distribution.sftp_server()
    elif len(rest) == 2 and (rest[0], rest[1].strip()) == ("-c", distribution.SFTP_SERVER):  # sshd's subsystem
        rest[1] = rest[1].replace(distribution.SFTP_SERVER, distribution.sftp_server())
    elif tuple(argv[:2]) == ARGV[:2] and not _has_recent_python():
        own = os.path.realpath(sys.executable)
        program = own if any(map(Path(own).is_relative_to, sandbox.SYSTEM)) else program
    return (program, *rest)


def _has_recent_python() -> bool:
    found = shutil.which("python3", path=SYSTEM_PATH)
    if found is None:
        return False
    version = re.search(r"python3\.(\d+)$", os.path.realpath(found))
    return version is None or int(version[1]) >= MINOR_LEAST
