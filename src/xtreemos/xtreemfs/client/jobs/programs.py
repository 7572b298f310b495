"""Recognizes standard programs by their command lines, where a system call does not show the caller's intent."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

COPIERS: Final = frozenset({b"cp", b"mv", b"scp"})
"""These programs put a directory inside their target if that exists, and create the target otherwise."""
MERGERS: Final = frozenset({b"install", b"rsync", b"tar", b"unzip"})
VIEWERS: Final = frozenset({b"tail", b"less", b"more", b"watch"})
SHELLS: Final = frozenset({b"sh", b"bash", b"dash", b"zsh", b"fish", b"ksh", b"csh", b"tcsh"})
_INTERACTIVE: Final = frozenset({b"-i", b"-l", b"-il", b"--login"})
_PARENTS: Final = re.compile(rb"-v*p.*|--p[arents]*")


def accepts_existing(thread: int) -> bool | None:
    """Tell whether the caller of mkdir(2) would do the same if the directory existed; None if the program is unknown."""
    name, arguments = _command(thread)
    if name == b"mkdir":
        return any(map(_PARENTS.fullmatch, arguments))
    if not name or name in COPIERS:
        return False
    return True if name in MERGERS else None


def is_viewer(pid: int) -> bool:
    """Tell whether a process only displays files to a person: a pager, or a shell without a script."""
    name, arguments = _command(pid)
    return name in VIEWERS or (name in SHELLS and _INTERACTIVE.issuperset(arguments) and _has_terminal(pid))


def _has_terminal(pid: int) -> bool:
    return os.readlink(f"/proc/{pid}/fd/0").startswith(("/dev/pts/", "/dev/tty"))


def _command(thread: int) -> tuple[bytes, list[bytes]]:
    """Arguments are read only where they matter, because that read waits for any page fault of the process, perhaps on this mount."""
    try:
        name = Path(f"/proc/{thread}/comm").read_bytes().strip()
        needs_arguments = name == b"mkdir" or name in SHELLS
        return name, Path(f"/proc/{thread}/cmdline").read_bytes().split(b"\0")[1:-1] if needs_arguments else []
    except (FileNotFoundError, ProcessLookupError):
        return b"", []
