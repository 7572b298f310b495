"""XOSAGA: what SAGA has no words for, since only this system has it. VOs, reservations, machines that answer about themselves, why something was refused.

    from xtreemos import xosaga

    for node in xosaga.nodes("gpus>=1 and load<2"):
        print(node.name, node.free)

Each function is one command of `xos`, with its rights and errors (`xtreemos.errors.XosError`). `vo` is the VO, for who is logged in to several.
Topics, shared and replicated objects and overlays are here under their own names.
"""

from __future__ import annotations

import time

from xtreemos import durable, oss, overlay
from xtreemos.errors import NotFound, XosError
from xtreemos.jobs.client import Jobs
from xtreemos.replicated import replicated
from xtreemos.topics import Message, Topic, publish, publish_now, topic
from xtreemos.xosaga.model import Decision, Identity, Member, Node, Reservation

__all__ = [
    "Decision",
    "Identity",
    "Member",
    "Message",
    "Node",
    "Reservation",
    "Topic",
    "XosError",
    "audit",
    "durable",
    "give_back",
    "members",
    "nodes",
    "oss",
    "overlay",
    "publish",
    "publish_now",
    "replicated",
    "reservations",
    "reserve",
    "restart",
    "topic",
    "vos",
    "whoami",
    "why",
]


def whoami(vo: str | None = None) -> Identity:
    """Return who one is. Raises Unreachable: not logged in."""
    return Identity.of(Jobs(vo).ask("whoami"))


def vos() -> list[str]:
    """Return the VOs that this machine knows."""
    return [row["vo"] for row in Jobs().ask("vo", "list")]


def members(vo: str | None = None) -> list[Member]:
    """Return the members of the VO, by name."""
    return [Member.of(row) for row in Jobs().ask("vo", "members", *(["--vo", vo] if vo else []))]


def nodes(where: str = "", vo: str | None = None) -> list[Node]:
    """Ask all machines of the VO about themselves; return those that fit the expression.

    Raises:
        UsageError: `where` is none.
    """
    return [Node.of(row) for row in Jobs(vo).ask("nodes", *(["--where", where] if where else []))]


def reserve(
    seconds: float, *, cpus: float = 1, memory_bytes: int = 0, nodes: int = 1, where: str = "", begins_at: float | None = None, vo: str | None = None
) -> Reservation:
    """Hold cores and memory on each of some nodes, or on none. Jobs run in it by `Wanted(reservation=...)`, or `--reservation`.

    Args:
        seconds: for how long.
        cpus: cores on each node.
        memory_bytes: on each node; 0: none is held.
        nodes: how many.
        where: an expression that they match.
        begins_at: seconds since 1970; None, or a time that is past: now.
        vo: the VO.

    Raises:
        XosError: too few nodes have room (`retry` is true), owners refuse, or it is beyond a limit.
    """
    words = [f"--time={seconds:.3f}", f"--cpus={cpus}", f"--memory={memory_bytes}", f"--nodes={nodes}", *([f"--on={where}"] if where else [])]
    ahead = [] if begins_at is None else [f"--at={max(0.0, begins_at - time.time()):.3f}"]
    return Reservation.of(Jobs(vo).ask("reserve", *words, *ahead))


def reservations(vo: str | None = None) -> list[Reservation]:
    """Return your reservations that have not ended, the earliest first."""
    return [Reservation.of(row) for row in Jobs(vo).ask("reserve")]


def give_back(reservation: str, vo: str | None = None) -> None:
    """End a reservation by its id. Jobs that run in it go on until it would have ended."""
    Jobs(vo).ask("reserve", "--end", reservation)


def why(job: str, vo: str | None = None) -> str:
    """Return why a job waits, or how it ended: `queued: all nodes are full`.

    Raises:
        NotFound: the grid does not know it; ended jobs are kept for a day.
    """
    known = Jobs(vo).look().get(job)
    if known is None:
        raise NotFound(f"there is no job {job} of yours")
    ends = f" with exit code {known.code}" if known.code is not None else f" by signal {known.signal}" if known.signal else ""
    return f"{known.state}{ends}{known.reason and ': ' + known.reason}"


def restart(checkpoint: str, vo: str | None = None) -> str:
    """Go on from what `saga.job.Job.checkpoint` has saved, when that job has ended; return the id of the new one."""
    return Jobs(vo).restart(checkpoint)


def audit(vo: str, *, who: str = "", what: str = "", count: int = 20) -> list[Decision]:
    """Return this machine's last decisions for a VO, oldest first. Only its root may ask.

    Args:
        vo: the VO.
        who: only what these asked for, "alice".
        what: only decisions of this kind, "program" for those about programs.
        count: how many at most.

    Raises:
        PermissionRefused: you are not root.
    """
    words = ["vo", "audit", vo, "-n", str(count), *(["--who", who] if who else []), *(["--what", what] if what else [])]
    return [Decision.of(row) for row in Jobs().ask(*words)]
