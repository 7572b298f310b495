"""The VOs of which this node keeps files, whether it serves them, has left them or is purging them.

`grid.json` lists them, but that file may be lost, and a node then enters only the VOs that it serves. So the node's credentials
count too, and so does the mark of an unfinished purge, which outlasts the credentials.
"""

from __future__ import annotations

import contextlib
from typing import Final

from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.vo.runtime import load_credential
from xtreemos.vo.errors import BadKeyFile
from xtreemos.vo.records.grid_file import load_grid

UNKNOWN_ROOT: Final = bytes(32)
"""The fingerprint for a mark that names none, if no other file does. It matches no VO, so the name stays taken."""


def root_of(paths: NodePaths, vo: str) -> bytes | None:
    """Return the fingerprint of a VO's root key; None if the node keeps nothing of that VO. Raises UsageError, NewerFormat."""
    if paths.grid_json.exists() and (entry := load_grid(paths.dir).vos.get(vo)):
        return entry.root_sha256
    with contextlib.suppress(BadKeyFile):
        return load_credential(paths.private / "vo" / vo).trust.root_sha256
    try:
        marked = paths.purge_mark(vo).read_bytes()
    except FileNotFoundError:
        return None
    return marked if len(marked) == len(UNKNOWN_ROOT) else UNKNOWN_ROOT


def roots(paths: NodePaths) -> dict[str, bytes]:
    """Return `root_of` for each VO that has a folder or an entry in `grid.json`."""
    names = {folder.name for folder in paths.private.glob("vo/*")}
    names.update(load_grid(paths.dir).vos if paths.grid_json.exists() else ())
    return {vo: root for vo in sorted(names) if (root := root_of(paths, vo))}


def mark_purge(paths: NodePaths, vo: str, root_sha256: bytes) -> None:
    """Record that a VO is to be purged. Raises OSError."""
    paths.purge_mark(vo).touch()  # a full disk may take no contents, and a purge is a way to free space
    with contextlib.suppress(OSError):
        write_atomically(paths.purge_mark(vo), root_sha256)
