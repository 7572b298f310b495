"""From which other machines this one takes running programs: its owner's word, in a file of the node. At first from none.

CRIU restores as root and believes its images. So whoever may send one can become root here, which being in the same VO must not be enough for.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from xtreemos.errors import PermissionRefused
from xtreemos.foundation.facts import read_tags
from xtreemos.foundation.files import write_atomically
from xtreemos.foundation.paths import NodePaths

ALL = "all"


class NotTrusted(PermissionRefused):
    """The owner of a machine takes no running programs from the machine that has saved this one. Nothing of it ran there."""

    code = "not-trusted"


def _path(paths: NodePaths) -> Path:
    return paths.private / "trusts"


def trusted(paths: NodePaths) -> list[str]:
    """Return the names of nodes, or ALL for those of every VO that this one is in."""
    return read_tags(_path(paths))


def set_trusted(paths: NodePaths, words: Iterable[str]) -> None:
    """Write the owner's word down; it counts at once."""
    write_atomically(_path(paths), "".join(f"{word}\n" for word in words).encode())


def check(paths: NodePaths, own: str, other: str, *, is_member: bool = True) -> None:
    """Raise NotTrusted unless node `own` restores what node `other` has saved. One that is in the VO no more has to be named."""
    words = trusted(paths)
    if other != own and other not in words and not (ALL in words and is_member):
        raise NotTrusted(f"node {own} takes no running programs from node {other}", f"its owner can say: xos trust {other}")


def query(own: str) -> str:
    """Return the query for other nodes that take programs from this one."""
    return f"checkpoints and (trusts=={ALL} or trusts=='{own}') and node!='{own}'"
