"""What fits a Slurm cluster. Its login node is always full, so jobs wait for it, and their demand makes it submit pilots. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.aem.scheduling.model import UNKNOWN_BYTES, NodeState, Obstacle, Refusal, Request, memory_text
from xtreemos.foundation import query
from xtreemos.names import login_node_of

STATE: Final = "slurm"
"""The fact in which a login node says what waiting jobs wait for."""
ALL_CPUS: Final = "slurm_cpus"
ALL_MEMORY: Final = "slurm_memory"
"""The partition's sums, for listings. A login node's `cpus` and `memory` are one pilot's, so that a query means the same for both."""
TIME: Final = "pilot_time"
"""The longest `--time` that a new pilot takes, in seconds."""
TIME_LEFT: Final = "time_left"
STATE_CHARS_MAX: Final = 400


def _number(facts: Mapping[str, Any], name: str) -> float:
    value = facts.get(name)
    return value if isinstance(value, int | float) and value >= 0 else math.inf


def _time_text(seconds: float) -> str:
    minutes, rest = divmod(int(min(seconds, 1e12)), 60)
    return f"{minutes // 60}:{minutes % 60:02}:{rest:02}"


def listed(facts: Mapping[str, Any], booked_bytes: int) -> dict[str, int]:
    """Return the sizes in a cluster's row, from the facts of its login node."""
    cpus, memory = (int(min(_number(facts, name), UNKNOWN_BYTES)) for name in (ALL_CPUS, ALL_MEMORY))
    return {"cpus": cpus, "memory": memory, "memory_free": max(0, memory - booked_bytes)}


def names_cluster(request: Request, node: str) -> bool:
    """Tell whether a job asks by name for this login node or pilot. Only such a job starts again without `--retry`."""
    names = {node, login_node_of(node) or node}

    def is_in(part: query.Query) -> bool:
        if isinstance(part, query.Test):
            return part.name in ("node", "group") and part.op in ("==", "=") and part.value in names
        return isinstance(part, query.Group) and any(map(is_in, part.parts))

    return request.node in names or is_in(query.parse(request.where))


def check_time(request: Request, node: NodeState) -> Refusal | None:
    """Refuse a job that would outlast a pilot.

    A job without `--time` may, so it must name the cluster. Once a pilot's end has interrupted it, it gets twice as long.
    """
    if TIME not in node.facts:
        return None
    if not request.wall_s and not names_cluster(request, node.name):
        return Refusal(Obstacle.UNSUITABLE, f"takes only jobs with --time or --node {login_node_of(node.name) or node.name}")
    whole_s, left_s = _number(node.facts, TIME), _number(node.facts, TIME_LEFT)
    if (request.wall_s or request.interrupted_s) > whole_s:
        needs = f"{_time_text(request.wall_s)} are wanted" if request.wall_s else "and the job has outlasted one"
        return Refusal(Obstacle.UNSUITABLE, f"has pilots for jobs of at most {_time_text(whole_s)}, {needs}")
    if (request.wall_s or min(2 * request.interrupted_s, whole_s)) >= left_s:
        return Refusal(Obstacle.UNSUITABLE, "ends too soon for the job")
    return None


def check_pilots_suit(request: Request, node: NodeState) -> Refusal | None:
    """Refuse a login node for good if its pilots could not run the job."""
    if STATE not in node.facts:
        return None
    wanted = request.resources
    if wanted.cpus > (cpus := _number(node.facts, "cpus")):
        return Refusal(Obstacle.UNSUITABLE, f"has pilots of {cpus:g} cores, {wanted.cpus:g} are wanted")
    if wanted.gpus > (gpus := _number(node.facts, "gpus")):
        return Refusal(Obstacle.UNSUITABLE, f"has pilots with {gpus:g} GPUs, {wanted.gpus} are wanted")
    if wanted.memory_bytes > (size := _number(node.facts, "memory")):
        has, wants = memory_text(int(size)), memory_text(wanted.memory_bytes)
        return Refusal(Obstacle.UNSUITABLE, f"has pilots with {has} of memory, {wants} are wanted")
    for name, reason in request.unable:
        if login_node_of(name) == node.name:
            return Refusal(Obstacle.UNSUITABLE, reason)
    return None


def check_login_node(_request: Request, node: NodeState) -> Refusal | None:
    """Let every job wait, and say for which Slurm job."""
    if STATE not in node.facts:
        return None
    state = "".join(filter(str.isprintable, str(node.facts[STATE])[:STATE_CHARS_MAX]))
    return Refusal(Obstacle.FULL, f"has no free pilot: {state}")
