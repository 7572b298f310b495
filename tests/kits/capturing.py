"""Keeps captures in tests small. This machine's /usr has gigabytes, so the owner's rules of a node select about 40 MB of it."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from xtreemos.images.selection import RULES_FILE

PROGRAMS = ("sh", "bash", "cat", "env", "id", "ls", "mkdir", "sleep", "python3")


def _with_links(path: str) -> Iterator[str]:
    """Yield the links through which a path leads, and the file at their end."""
    for count in range(1, len(parts := Path(path).parts) + 1):
        if (here := Path(*parts[:count])).is_symlink():
            yield str(here)
            yield from _with_links(os.path.normpath(Path(here.parent, here.readlink(), *parts[count:])))
            return
    yield path


def small_rules(*more: str) -> str:
    """Return rules that select PROGRAMS, Python's library, and `more`: names in /usr/bin, or absolute paths."""
    library = Path("/usr/lib", Path("/usr/bin/python3").resolve().name)
    named = [os.path.join("/usr/bin", one) for one in (*PROGRAMS, *more)]
    binaries = [*named, *map(str, library.glob("lib-dynload/*.so"))]
    needed = subprocess.run(["ldd", *binaries], capture_output=True, text=True, check=False).stdout  # it fails for a script
    mapped = (*Path("/usr/lib").glob("*/gconv/gconv-modules.cache"), *Path("/usr/lib").glob("*/libnss_systemd.so.2"))
    taken = [*named, *re.findall(r"(/\S+) \(0x", needed), *map(str, mapped), str(library)]
    taken += ["/usr/lib/locale/C.utf8", "/usr/lib/os-release"]
    paths = sorted({path for one in taken for path in _with_links(one) if path.startswith(("/usr/", "/opt/"))})
    left = [*library.glob("config-*"), library / "test"]
    return "".join(["- /usr\n", *(f"+ {path}\n" for path in paths), *(f"- {path}\n" for path in left)])


def keep_small(lab, node: str, *more: str) -> None:
    """Let the captures of a lab's node have only the files of `small_rules`."""
    lab.out(
        f"mkdir -p {os.path.dirname(RULES_FILE)}; {shlex.join([sys.executable, '-P', __file__, *more])} >{RULES_FILE}",
        node=node,
        user=None,
    )


if __name__ == "__main__":  # in a node, whose Python and libraries may not be the host's
    sys.stdout.write(small_rules(*sys.argv[1:]))
