"""What the options of `sbatch`, `salloc` and `srun` ask of the grid: nodes, tasks, cores, memory and GPUs. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from xtreemos.adapters.batch import cards, hostlists, slurm_options
from xtreemos.adapters.batch.options import Chosen
from xtreemos.adapters.batch.words import NO_GRID, Grid, among, both, cores_in, cores_of, host_name, node_count, size_bytes
from xtreemos.errors import UsageError
from xtreemos.foundation.gpus import reported
from xtreemos.foundation.releases import Feature, query_for
from xtreemos.jobs.script import Word
from xtreemos.names import PARTS_MAX, is_reservation

_TOLD: Final = (
    "--gpus",
    "--gpus-per-node",
    "--gpus-per-socket",
    "--gpus-per-task",
    "--cpus-per-gpu",
    "--ntasks-per-gpu",
    "--gpu-bind",
)
_ONE_THREAD: Final = {"--hint": ("nomultithread", "compute_bound"), "--threads-per-core": ("1",)}
_MEMORY: Final = {"--mem": "SLURM_MEM_PER_NODE", "--mem-per-cpu": "SLURM_MEM_PER_CPU", "--mem-per-gpu": "SLURM_MEM_PER_GPU"}


@dataclass(frozen=True, slots=True)
class Resources:
    """`tasks` and `cpus` have one entry for each node. `fields` are those of `Wanted`; `variables` tell the job what it asked for."""

    tasks: list[int]
    cpus: list[int]
    fields: dict[str, Any]
    variables: dict[str, str]


def resources_of(chosen: Chosen, grid: Grid = NO_GRID) -> Resources:
    """Return what a job needs. All its nodes get the limits of the first, which has the most tasks. Raises UsageError."""
    named = list(dict.fromkeys(hostlists.expand(chosen.get("--nodelist"))))
    conditions = _conditions(chosen)
    request = cards.request_of(chosen)
    gpu_query = _gpu_query(chosen, request.types, grid)
    where = both([*conditions, *([among(named)] if named else [])])
    tasks, is_counted = _tasks(chosen, request, named, _Candidates(grid, where, gpu_query))
    gpus, cpus = _gpus(chosen, request, tasks), _cpus(chosen, request, tasks)
    per_task = cards.cpus_per_task(chosen)
    is_limited = bool(per_task or chosen.uses("--ntasks", "--ntasks-per-node", "--mincpus"))
    is_limited = is_limited or tasks[0] > 1 or bool(gpus and chosen.has("--cpus-per-gpu"))
    conditions += [f"gpus>={gpus}"] if gpus else []
    conditions += [among(named)] if len(named) > 1 else []
    if chosen.has("--exclusive"):
        cpus = _whole_nodes(chosen, cpus, conditions, named, grid)
        is_limited = is_limited or cpus[0] > 1
    variables = _gpu_variables(chosen, gpus) if gpus else {}
    variables |= {"SLURM_CPUS_PER_TASK": str(per_task)} if per_task else {}
    variables |= {"SLURM_TRES_PER_TASK": chosen.get("--tres-per-task")} if chosen.has("--tres-per-task") else {}
    variables |= task_count(sum(tasks)) if is_counted else {}  # otherwise a step has one task on each of its own nodes
    variables |= {"SLURM_NTASKS_PER_NODE": chosen.get("--ntasks-per-node")} if chosen.has("--ntasks-per-node") else {}
    memory = None
    if (given := chosen.one_of(*_MEMORY)) is not None and (each := size_bytes(given.value, "m")):
        memory = each * {"--mem": 1, "--mem-per-cpu": cpus[0], "--mem-per-gpu": gpus}[given.option.key] or None
        variables[_MEMORY[given.option.key]] = str(each >> 20)
        if memory is None:
            chosen.ignore(given.name, "the job asks for no GPU")
    fields = {
        "nodes": len(tasks),
        "cpus": cpus[0] if is_limited else None,
        "memory_bytes": memory,
        "wall_s": slurm_options.time_s(chosen.get("--time", "0")),
        "node": named[0] if len(named) == 1 else None,
        "where": both(conditions),
        "gpu_query": gpu_query if gpus else "",
        "reservation": _reservation(chosen),
        "options": _smt_options(chosen, grid, has_cpus=is_limited),
    }
    return Resources(tasks, cpus, fields, variables)


def task_count(count: int) -> dict[str, str]:
    """Return the variables that hold a number of tasks."""
    return {"SLURM_NTASKS": str(count), "SLURM_NPROCS": str(count)}


def _smt_options(chosen: Chosen, grid: Grid, *, has_cpus: bool) -> dict[str, object]:
    """Return `--no-smt` for the options that ask for one thread of each core. A mere hint must not keep a job from earlier nodes."""
    options: dict[str, object] = {}
    for given in filter(None, map(chosen.last, _ONE_THREAD)):
        if given.value not in _ONE_THREAD[given.option.key]:
            chosen.ignore(given.name, slurm_options.LAYOUT)
        elif not has_cpus:
            chosen.ignore(given.name, "the job books no cores")
        elif len(grid.nodes(query_for(Feature.NO_SMT))) < len(grid.nodes(None)):
            chosen.ignore(given.name, f"some nodes have a release before {Feature.NO_SMT.since}")
        else:
            options["no-smt"] = True
    return options


def _conditions(chosen: Chosen) -> list[str]:
    conditions = [f"node!={name}" for name in hostlists.expand(chosen.get("--exclude"))]
    if constraint := chosen.get("--constraint").translate(str.maketrans("[],", "()&")):
        if "*" in constraint:
            raise UsageError("a count in --constraint is not possible on the grid", "all nodes of a job have the same constraint")
        tags = re.sub(r"(!?)([^&|()!\s]+)", lambda tag: f"tags{'!=' if tag[1] else '=='}{host_name(tag[2])}", constraint)
        conditions.append("(" + tags.replace("&", " and ").replace("|", " or ") + ")")
    if chosen.has("--tmp"):
        chosen.ignore("--tmp", "the size of /tmp is the node's; see `xos run -- df -h /tmp`")
    return conditions


@dataclass(frozen=True, slots=True)
class _Candidates:
    """The nodes that a job may use, and its condition on their cards."""

    grid: Grid
    where: str | None
    gpu_query: str

    def sizes(self) -> list[tuple[float, int]]:
        """Return the cores and the suitable cards of each node."""
        return [(cores_in(row), self._cards_in(row)) for row in self.grid.nodes(self.where)]

    def _cards_in(self, row: Mapping[str, Any]) -> int:
        return sum(card.matches(self.gpu_query) for card in reported(row)) if self.gpu_query else int(row.get("gpus") or 0)


def _tasks(chosen: Chosen, request: cards.Request, named: list[str], candidates: _Candidates) -> tuple[list[int], bool]:
    """Return the tasks on each node, and whether their number follows from the options.

    Without -N, tasks and GPUs that do not fit on one node are spread over the fewest that they fit on.
    """
    total = chosen.count("--ntasks") or request.tasks_for(request.total)
    per_node = chosen.count("--ntasks-per-node") or request.tasks_for(request.per_node)
    counts = _node_counts(chosen, request, named, total=total, per_node=per_node)

    def tasks_on(nodes: int) -> list[int]:
        return slurm_options.spread(total or nodes * (per_node or 1), nodes)

    def needs(nodes: int) -> tuple[int, int]:
        return _cpus(chosen, request, tasks_on(nodes))[0], request.by_node(tasks_on(nodes))[0]

    nodes = node_count(counts, needs, candidates.sizes)
    return tasks_on(nodes), bool(total or per_node or request.per_task or request.tasks_per_card)


def _node_counts(chosen: Chosen, request: cards.Request, named: list[str], *, total: int, per_node: int) -> range:
    """Return the numbers of nodes that the options allow. `total` and `per_node` count tasks, and are 0 if nothing decides them."""
    default = (len(named), len(named)) if named else (1, PARTS_MAX)
    least, most = slurm_options.node_range(chosen.get("--nodes")) if chosen.has("--nodes") else default
    if total and total < least:
        chosen.remark(f"can't run {total} processes on {least} nodes, setting nnodes to {total}")
        least = most = total
    if least > PARTS_MAX:
        raise UsageError(f"a job has at most {PARTS_MAX} nodes")
    if named and least > len(named):
        raise UsageError(f"--nodelist names {len(named)} of the job's {least} nodes", "name all of them, or use --constraint")
    most = min(most, PARTS_MAX, len(named) or most, total or most, max(least, request.total, total))
    if request.total and request.per_node:
        least = most = min(most, max(least, -(-request.total // request.per_node)))
    if total and per_node:
        if total > most * per_node and chosen.has("--ntasks-per-node"):
            chosen.ignore("--ntasks-per-node", f"{total} tasks do not fit on {most} nodes that way")
        least = min(most, max(least, -(-total // per_node)))
    return range(least, (least if chosen.has("--overcommit") else most) + 1)


def _cpus(chosen: Chosen, request: cards.Request, tasks: list[int]) -> list[int]:
    """Return the CPUs of each node."""
    gpus = request.by_node(tasks)[0]
    least = max(chosen.count("--mincpus"), gpus * chosen.count("--cpus-per-gpu") if gpus else 0)
    return [max(least, (1 if chosen.has("--overcommit") else count) * (cards.cpus_per_task(chosen) or 1)) for count in tasks]


def _gpus(chosen: Chosen, request: cards.Request, tasks: list[int]) -> int:
    """Return how many GPUs each node books, and warn where that is not what the options say."""
    request.check(chosen, tasks)
    needed = request.by_node(tasks)
    if (booked := needed[0] * len(needed)) > sum(needed):
        chosen.remark(
            f"the job books {booked} GPUs instead of {sum(needed)}, because each of its {len(needed)} nodes gets the same number"
        )
    if needed[0] and chosen.has("--cpus-per-gpu") and cards.cpus_per_task(chosen):
        chosen.remark("--cpus-per-gpu and --cpus-per-task exclude each other; the one that gives more CPUs counts")
    return needed[0]


def _gpu_variables(chosen: Chosen, gpus: int) -> dict[str, str]:
    """Return what a job with GPUs is told of them. Its steps read the binding from these variables."""
    cards.binding_of(chosen)  # a wrong value must fail the submission, not the first step
    told = {f"SLURM_{key[2:].upper().replace('-', '_')}": value for key in _TOLD if (value := cards.value_of(chosen, key))}
    return told | {"SLURM_GPUS_ON_NODE": str(gpus), "SLURM_JOB_GPUS": Word('"$CUDA_VISIBLE_DEVICES"')}


def _gpu_query(chosen: Chosen, types: frozenset[str], grid: Grid) -> str:
    """Return the condition on cards for a type. Each cluster invents its own types, so one that no card here has is ignored."""
    if not types:
        return ""
    names = ", ".join(sorted(types))[:80]
    wanted = f"model=='{re.sub(r'[^a-z0-9.]', '', names.lower())}'"
    if len(types) > 1:
        chosen.ignore(f"the GPU types {names}", "all GPUs of a job have the same type")
    elif any(card.matches(wanted) for row in grid.nodes("gpus>=1") for card in reported(row)):
        return wanted
    else:
        chosen.ignore(f"the GPU type {names}", "no node that is up has such a model; `xos nodes --json` lists their gpu_cards")
    return ""


def _whole_nodes(chosen: Chosen, cpus: list[int], conditions: list[str], named: list[str], grid: Grid) -> list[int]:
    """Return the CPUs of --exclusive: all cores of the smallest nodes that are large enough."""
    chosen.choice("--exclusive", ("", "user", "mcs", "topo"))
    chosen.remark("--exclusive books all cores of a node, but other jobs may still run there; `xos reserve` keeps them away")
    sizes = [
        int(size) for size in cores_of(grid, both([*conditions, *([among(named)] if len(named) == 1 else [])])) if size >= cpus[0]
    ]
    return [min(sizes, default=cpus[0])] * len(cpus)


def _reservation(chosen: Chosen) -> str | None:
    name = chosen.get("--reservation")
    if name and not is_reservation(name):
        chosen.ignore(f"--reservation={name[:80]}", "this is no id of `xos reserve`, so the job runs outside any reservation")
    return name if is_reservation(name) else None
