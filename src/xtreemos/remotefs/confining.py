"""Confines a local program that obeys its far end, by bubblewrap.

Landlock would need no package, but does not restrict chmod(2). Source: the kernel's documentation, "Landlock", "Filesystem flags".
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from typing import Final

from xtreemos.foundation.distribution import local_hint
from xtreemos.foundation.tools import ToolMissing
from xtreemos.remotefs import mounters

_SYSTEM: Final = (
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/nix/store",
    "/etc/alternatives",
    "/etc/ld.so.cache",
    "/etc/localtime",
)


def _sandbox(program: str) -> list[str]:
    if (bwrap := mounters.find("bwrap")) is None:
        raise ToolMissing("bubblewrap is not installed", local_hint("on Linux, run `apt install bubblewrap`"))
    words = [bwrap, "--unshare-all", "--cap-drop", "ALL", "--new-session", "--die-with-parent", "--dev", "/dev"]
    for path in (*_SYSTEM, program):
        words += ["--ro-bind-try", path, path]
    tried = subprocess.run([*words, program, "-version"], input="", capture_output=True, text=True, errors="replace", check=False)
    if tried.returncode:
        raise ToolMissing(f"bubblewrap does not work here: {tried.stderr.strip()}", "it needs user namespaces")
    return words


def command(program: str, *, readable: Sequence[str] = (), writable: Sequence[str] = (), hidden: Sequence[str] = ()) -> list[str]:
    """Return the command that runs a program without a network, and with no files but the system's software and the named ones.

    `hidden` are files and folders inside `writable`. The program must take `-version`. Raises ToolMissing.
    """
    program = os.path.realpath(program)
    words = _sandbox(program)
    for option, paths in (("--ro-bind", readable), ("--bind", writable)):
        for path in paths:
            for seen_at in dict.fromkeys((os.path.realpath(path), path)):  # the working directory goes by its real path
                words += [option, path, seen_at]
    for path in hidden:
        words += ["--tmpfs", path] if os.path.isdir(path) else ["--ro-bind", os.devnull, path]
    return [*words, program]
