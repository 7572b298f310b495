"""What the owner has said of jobs that leave this machine by themselves, in files of the node: it counts at once, and after a reboot."""

from __future__ import annotations

from xtreemos.errors import UsageError
from xtreemos.foundation.facts import read_tags
from xtreemos.foundation.files import write_atomically
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.moves.policies import OWN, USUAL, Policy

PLUG_INS = "xtreemos.balance"


def is_paused(paths: NodePaths) -> bool:
    """Tell whether the owner wants the machine back."""
    return (paths.private / "paused").exists()


def set_paused(paths: NodePaths, *, paused: bool) -> None:
    """Write that down."""
    if paused:
        write_atomically(paths.private / "paused", b"")
    else:
        (paths.private / "paused").unlink(missing_ok=True)


def policy_name(paths: NodePaths) -> str:
    """Return by which policy this node hands jobs over."""
    return next(iter(read_tags(paths.private / "balance")), USUAL)


def set_policy(paths: NodePaths, name: str) -> None:
    """Write that down. Raises UsageError: there is none of that name."""
    make_policy(name)
    write_atomically(paths.private / "balance", f"{name}\n".encode())


def make_policy(name: str) -> Policy:
    """Return a policy of ours, or of another package. Raises UsageError."""
    if name in OWN:
        return OWN[name]()
    from importlib import metadata  # here: it costs a daemon a megabyte

    others = metadata.entry_points(group=PLUG_INS)
    if name not in others.names:
        raise UsageError(f"there is no policy {name[:40]!r}", f"there are {', '.join([*OWN, *sorted(others.names)])}")
    policy: Policy = others[name].load()()
    return policy
