"""Finds the daemons of a node that were started by an earlier release than this one."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

from xtreemos.foundation import releases
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.supervisor import supervise

UNMARKED: Final = "0.4 or older"


def older_daemons(paths: NodePaths) -> list[dict[str, str]]:
    """Return rows `{daemon, release}`, sorted by name. Reading another process's environment may block, so use a thread."""
    found = []
    for name, facts in sorted(supervise.read_pids(str(paths.run)).items()):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # the process is starting or ending
            if release := older_release(Path(f"/proc/{facts['pid']}/environ").read_text("latin-1")):
                found.append({"daemon": "supervisor" if name == supervise.SELF else name, "release": release})
    return found


def older_release(environ: str) -> str | None:
    """Return the release in a daemon's environment if it is earlier than this one. An ended process has no environment. Pure."""
    variables = dict(entry.partition("=")[::2] for entry in environ.split("\0"))
    release = releases.parse(variables.get(supervise.RELEASE_ENV))
    if release is None:
        return UNMARKED if environ else None
    return str(release) if release < releases.CURRENT else None
