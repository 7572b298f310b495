"""The facts of this machine: its static resources and its current load. Probing only; nothing is decided here.

Names and units are those of the query language (`attributes.ATTRIBUTES`): `cpus` cores, `memory`, `disk`, `memory_free`,
`disk_free` bytes, `load` running processes (one-minute mean), `arch`, `kernel`, `os`, `runtimes` and `tags` lists of words.
"""

from __future__ import annotations

import os
import platform
import re
import shutil
from pathlib import Path
from typing import Any

from xtreemos.errors import UsageError
from xtreemos.foundation import documents, releases

RUNTIMES = (
    "python3",
    "bash",
    "perl",
    "gcc",
    "g++",
    "make",
    "java",
    "node",
    "ruby",
    "R",
    "julia",
    "go",
    "rustc",
    "mpirun",
)
"""Programs that jobs can use. Not docker and podman: a job has no way to their daemon, and no namespaces to give."""
_TAG = re.compile(r"[A-Za-z0-9_.:/+-]{1,64}")


def meminfo() -> dict[str, int]:
    """Return the sizes of /proc/meminfo in bytes."""
    rows = (line.split() for line in Path("/proc/meminfo").read_text().splitlines())
    return {row[0].rstrip(":"): int(row[1]) * 1024 for row in rows if len(row) == 3}


def os_name() -> str:
    """Return the distribution and its release, as `debian-12`."""
    try:
        release = platform.freedesktop_os_release()
    except OSError:
        return platform.system().lower()
    return f"{release.get('ID', 'linux')}-{release.get('VERSION_ID', '')}".rstrip("-")


def check_tag(word: str) -> str:
    """Return `word` if it can be a tag. Raises UsageError."""
    if not _TAG.fullmatch(word):
        raise UsageError(f"{word[:70]!r} is not a valid tag", "use 1 to 64 of A-Z, a-z, 0-9 and _.:/+-")
    return word


def read_tags(path: Path) -> list[str]:
    """Return the valid tags in the owner's file, sorted. `node.ownerfiles` reports the other words, and a file that cannot be read."""
    if not os.access(path, os.F_OK):
        return []
    try:
        return sorted({word for _line, word in documents.read_words(path) if _TAG.fullmatch(word)})
    except UsageError:
        return []


def static_facts(node: str, state_dir: Path, tags_file: Path) -> dict[str, Any]:
    """Return what does not change while the node is up (but for the owner's tags)."""
    memory = meminfo()
    disk = shutil.disk_usage(state_dir)
    return {
        "node": node,
        "cpus": len(os.sched_getaffinity(0)),
        "memory": memory["MemTotal"],
        "disk": disk.total,
        "arch": platform.machine(),
        "kernel": platform.release(),
        "os": os_name(),
        releases.FACT: str(releases.CURRENT),
        "runtimes": [name for name in RUNTIMES if shutil.which(name)],
        "tags": read_tags(tags_file),
    }


def live_facts(state_dir: Path) -> dict[str, Any]:
    """Return what changes: load, free memory and disk."""
    memory = meminfo()
    return {
        "load": round(os.getloadavg()[0], 2),
        "memory_free": memory.get("MemAvailable", 0),
        "disk_free": shutil.disk_usage(state_dir).free,
    }
