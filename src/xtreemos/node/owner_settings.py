"""The owner's settings that make jobs migrate away from this machine: the pause, an announced pause, and the migration policy.

The settings are files of the node, so they take effect at once and survive a reboot.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from xtreemos.errors import UsageError
from xtreemos.foundation.linux.machine_facts import read_tags
from xtreemos.foundation.paths import NodePaths, below
from xtreemos.foundation.util.atomic_files import remove_with_spare, write_atomically
from xtreemos.node.moves.policies import OWN, USUAL, Policy

if TYPE_CHECKING:
    from importlib.metadata import EntryPoints

PLUG_INS = "xtreemos.balance"


def is_paused(paths: NodePaths) -> bool:
    """Tell whether the owner wants the machine back."""
    return below(paths.private, "paused").exists()


def set_paused(paths: NodePaths, *, paused: bool) -> None:
    """Write that down."""
    if paused:
        write_atomically(paths.private / "paused", b"")
    else:
        remove_with_spare(paths.private / "paused")


def pause_at(paths: NodePaths) -> float:
    """Return for when a pause is announced, in seconds since 1970; 0 if none is. A file that names no time announces none."""
    word = next(iter(read_tags(paths.private / "pause-at")), "")
    return float(word) if word.isascii() and word.isdecimal() and len(word) <= 11 else 0.0


def set_pause_at(paths: NodePaths, at: float) -> None:
    """Write that down."""
    if at:
        write_atomically(paths.private / "pause-at", f"{at:.0f}\n".encode())
    else:
        remove_with_spare(paths.private / "pause-at")


def policy_name(paths: NodePaths) -> str:
    """Return by which policy this node hands jobs over."""
    return next(iter(read_tags(paths.private / "balance")), USUAL)


def set_policy(paths: NodePaths, name: str) -> None:
    """Write that down. Raises UsageError: there is none of that name."""
    make_policy(name)
    write_atomically(paths.private / "balance", f"{name}\n".encode())


def check_policy(name: str) -> str:
    """Return `name` if there is such a policy, without loading it. Raises UsageError."""
    if name not in OWN and name not in (others := _plug_ins().names):
        raise UsageError(f"there is no policy {name[:40]!r}", f"there are {', '.join([*OWN, *sorted(others)])}")
    return name


def make_policy(name: str) -> Policy:
    """Return a policy of ours, or of another package. Raises UsageError."""
    if check_policy(name) in OWN:
        return OWN[name]()
    policy: Policy = _plug_ins()[name].load()()
    return policy


def _plug_ins() -> EntryPoints:
    from importlib import metadata  # here: it costs a daemon a megabyte

    return metadata.entry_points(group=PLUG_INS)
