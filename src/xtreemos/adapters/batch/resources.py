"""What the options of `sbatch`, `salloc` and `srun` ask of the grid: nodes, tasks, cores, memory and GPUs. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final

from xtreemos.adapters.batch import hostlists, slurm_options
from xtreemos.adapters.batch.options import Chosen, number
from xtreemos.adapters.batch.words import NO_GRID, Grid, among, both, cores_of, host_name, node_count, size_bytes
from xtreemos.errors import UsageError
from xtreemos.foundation.gpus import reported
from xtreemos.foundation.releases import Feature, query_for
from xtreemos.names import PARTS_MAX, is_reservation

_TOLD: Final = ("--gpus", "--gpus-per-node", "--gpus-per-task", "--cpus-per-gpu")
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
    tasks = _tasks(chosen, named, both([*conditions, *([among(named)] if named else [])]), grid)
    gpus, types = _gpus(chosen, tasks)
    if per_gpu := chosen.count("--ntasks-per-gpu") if gpus and not chosen.has("--ntasks") else 0:
        tasks = [gpus * per_gpu] * len(tasks)
    per_task, least = chosen.count("--cpus-per-task"), chosen.count("--mincpus")
    least = max(least, gpus * chosen.count("--cpus-per-gpu") if gpus else 0)
    cpus = [max(least, (1 if chosen.has("--overcommit") else count) * (per_task or 1)) for count in tasks]
    is_limited = bool(per_task or least or tasks[0] > 1 or chosen.has("--ntasks") or chosen.has("--ntasks-per-node"))
    conditions += [f"gpus>={gpus}"] if gpus else []
    conditions += [among(named)] if len(named) > 1 else []
    if chosen.has("--exclusive"):
        cpus = _whole_nodes(chosen, cpus, conditions, named, grid)
        is_limited = is_limited or cpus[0] > 1
    variables = {f"SLURM_{key[2:].upper().replace('-', '_')}": chosen.get(key) for key in _TOLD if chosen.has(key)} if gpus else {}
    variables |= {"SLURM_GPUS_ON_NODE": str(gpus)} if gpus else {}
    variables |= {"SLURM_GPU_BIND": "none"} if slurm_options.unbinds_gpus(chosen) else {}
    variables |= {"SLURM_CPUS_PER_TASK": str(per_task)} if per_task else {}
    is_counted = bool(per_gpu) or chosen.has("--ntasks") or chosen.has("--ntasks-per-node")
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
        "gpu_query": _gpu_query(chosen, types, grid) if gpus else "",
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


def _tasks(chosen: Chosen, named: list[str], where: str | None, grid: Grid) -> list[int]:
    """Return the tasks on each node. Without -N, tasks that do not fit on one node are spread over the fewest that they fit on."""
    total, per_node = chosen.count("--ntasks"), chosen.count("--ntasks-per-node")
    default = (len(named), len(named)) if named else (1, PARTS_MAX)
    least, most = slurm_options.node_range(chosen.get("--nodes")) if chosen.has("--nodes") else default
    if total and total < least:
        chosen.remark(f"can't run {total} processes on {least} nodes, setting nnodes to {total}")
        least = most = total
    if least > PARTS_MAX:
        raise UsageError(f"a job has at most {PARTS_MAX} nodes")
    if named and least > len(named):
        raise UsageError(f"--nodelist names {len(named)} of the job's {least} nodes", "name all of them, or use --constraint")
    most = min(most, PARTS_MAX, len(named) or most, total or least)
    if total and per_node:
        if total > most * per_node:
            chosen.ignore("--ntasks-per-node", f"{total} tasks do not fit on {most} nodes that way")
        least = min(most, max(least, -(-total // per_node)))
    if chosen.has("--overcommit"):
        most = least
    nodes = node_count(total, chosen.count("--cpus-per-task") or 1, range(least, most + 1), lambda: cores_of(grid, where))
    return slurm_options.spread(total or nodes * (per_node or 1), nodes)


def _gpus(chosen: Chosen, tasks: list[int]) -> tuple[int, set[str]]:
    """Return how many GPUs each node needs and their types, by values such as `2`, `a100:2` and `gpu:a100:2`."""
    types = set()

    def count(text: str) -> int:
        kind, _, last = text.rpartition(":")
        if kind or not last[:1].isdigit():
            types.add(kind or last)
        return number(last, "a count of GPUs") if last[:1].isdigit() else 1

    def total(key: str) -> int:
        return sum(map(count, filter(None, chosen.get(key).split(","))))

    in_gres = 0
    for one in filter(None, chosen.get("--gres").split(",")):
        name, _, rest = one.removeprefix("gres/").removeprefix("gres:").partition(":")
        if name.startswith("gpu") and name != "gpu":
            chosen.ignore(f"--gres={one[:80]}", "select GPUs by the tags of their nodes with --constraint")
        elif name not in ("gpu", "none"):
            raise UsageError(f"--gres={one[:80]}: the grid knows GPUs only", "say which nodes with --constraint=TAG")
        in_gres += count(rest or "1") if name == "gpu" else 0
    return max(in_gres, -(-total("--gpus") // len(tasks)), total("--gpus-per-node"), total("--gpus-per-task") * tasks[0]), types


def _gpu_query(chosen: Chosen, types: set[str], grid: Grid) -> str:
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
