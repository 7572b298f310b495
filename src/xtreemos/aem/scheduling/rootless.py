"""Keeps jobs off a node without root that would silently get less there than they expect. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from xtreemos.aem.scheduling.model import NodeState, Obstacle, Refusal, Request, needs_root
from xtreemos.errors import UsageError
from xtreemos.foundation import query
from xtreemos.names import ENV_FAR_END, member_of

if TYPE_CHECKING:  # jobs import this module with only the standard library
    from xtreemos.aem.jobspec import JobSpec

LEVEL: Final = "rootless"
TAKES_LIMITS: Final = "takes_limits"
GRID_HOME: Final = "grid_home"
PERSONAL_GRID: Final = "personal_grid"
LENDS_GPUS: Final = "lends_gpus"
"""Beside PERSONAL_GRID in the core node's answer to `standing_on`."""
_CHOOSING: Final = ("node", "group", LEVEL)


def _chooses(request: Request) -> bool:
    """Tell whether a request that matches a node has asked for it, and has not merely excluded others."""
    return request.node is not None or (bool(request.where) and _names_nodes(query.parse(request.where or "")))


def _names_nodes(part: query.Query) -> bool:
    if isinstance(part, query.Test):
        return part.name in _CHOOSING and part.op != "!="
    return not isinstance(part, query.Not) and any(map(_names_nodes, part.parts))


def is_only_personal(part: query.Query) -> bool:
    """Tell whether a query demands the name of a personal node, or an attribute that only such nodes have."""
    if isinstance(part, query.Group):
        return (any if part.every else all)(map(is_only_personal, part.parts))
    if isinstance(part, query.Not):
        return False
    if part.name in ("node", "group"):
        return part.op in ("==", "=") and bool(member_of(part.value))
    return part.name in (LEVEL, TAKES_LIMITS, GRID_HOME) and part.op != "!="


def wants_personal(node: str | None, where: str | None) -> bool:
    """Tell whether only personal nodes can satisfy a `--node` and an `--on`."""
    return bool(member_of(node or "") or (where and is_only_personal(query.parse(where))))


def lacking_error(what: str) -> UsageError:
    """Return the refusal of a feature in a personal grid."""
    return UsageError(f"a personal grid has no {what}", "that needs nodes that run as root, with namespaces, cgroups and FUSE")


def check_personal_grid(spec: JobSpec, *, lends_gpus: bool = False) -> None:
    """Raise UsageError for a job that no node of a personal grid could ever run."""
    wanted = {"volumes for --files": spec.volumes is not None, "--spread": spec.spreads}
    if lacking := needs_root(spec) or next(filter(wanted.get, wanted), ""):
        raise lacking_error(lacking)
    if spec.gpu_count and not (lends_gpus or wants_personal(spec.node, spec.where)):
        hint = "choose them as in `xos personal up --gpus 2,3`, or name a Slurm cluster with --node"
        raise UsageError("a personal grid books only the GPUs that you lend it, and yours has none", hint)
    if spec.copy or "xtreemos.transfer.copies." in spec.env.get(ENV_FAR_END, ""):
        raise UsageError("a personal grid has no grid home for --cwd copy", "jobs start in your folder itself")


def check_rootless(request: Request, node: NodeState) -> Refusal | None:
    """Refuse options that need root, limits that nothing would enforce, and jobs that count on the grid home where the node has another."""
    if LEVEL not in node.facts:
        return None
    if request.needs_root:
        return Refusal(Obstacle.UNSUITABLE, f"runs without root, and has no {request.needs_root}")
    if request.resources.gpus and not node.facts.get("gpus"):
        return Refusal(Obstacle.UNSUITABLE, "runs without root, and has no GPUs")
    if node.facts.get(PERSONAL_GRID) == "core":
        return Refusal(Obstacle.UNSUITABLE, "runs only the services of your grid")
    if (request.resources.cpus or request.resources.memory_bytes) and not node.facts.get(TAKES_LIMITS):
        return Refusal(Obstacle.UNSUITABLE, "runs without root, and cannot enforce --cpus or --memory")
    if not (node.facts.get(GRID_HOME) or node.facts.get(PERSONAL_GRID) or _chooses(request)):
        return Refusal(Obstacle.UNSUITABLE, "lacks the grid home, and takes only jobs that ask for it by --node")
    return None
