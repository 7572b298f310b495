"""What `srun` does inside a job: which tasks run on which hosts, with which variables and files. Pure; it runs inside jobs.

A *step* is one call of `srun`. It knows the job's allocation from the `SLURM_*` variables, as in Slurm.
"""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from xtreemos.adapters.batch import cards, hostlists, slurm_options
from xtreemos.adapters.batch.options import Chosen, number
from xtreemos.adapters.batch.slurm_options import TASKS_MAX
from xtreemos.errors import UsageError

PAUSED_FOLDER: Final = "/run/xos/app/paused"
"""The node writes the seconds for which a job's clock has stopped into a file here, named as the job."""
_KEPT: Final = (
    "SLURM",
    "XOS_",
    "HOME",
    "USER",
    "LOGNAME",
    "PATH",
    "CUDA_VISIBLE_DEVICES",
    "CUDA_DEVICE_ORDER",
    "NCCL_MNNVL_ENABLE",
)
"""Prefixes of the variables that a task gets even with --export=NONE."""
_CARDS: Final = "CUDA_VISIBLE_DEVICES"
_WORKERS: Final = "PET_NPROC_PER_NODE"
_OF_JOB: Final = ("--mem", "--mem-per-cpu", "--mem-per-gpu")
_TORCH_LAYOUT: Final = re.compile(r"--(standalone|nnodes|node[-_]rank|nproc[-_]per[-_]node)(=.*)?")


@dataclass(frozen=True)
class Allocation:
    """The hosts of a job, and for each its tasks and CPUs. `here` is the index of the host on which `srun` runs."""

    hosts: list[str]
    tasks: list[int]
    cpus: list[int]
    here: int
    cards: int
    """How many GPUs the job has booked on each host."""

    @classmethod
    def of(cls, env: Mapping[str, str]) -> Allocation:
        """Read the allocation. A job that no batch command has submitted has one host with one task."""
        parts, here = env.get("XOS_PARTS", ""), env.get("XOS_PART", "")
        hosts = hostlists.expand(env.get("SLURM_JOB_NODELIST", ""))
        if len(hosts) < 2 or str(len(hosts)) != parts:
            hosts, here = [env.get("XOS_NODE", "localhost")], "0"

        def counts(name: str, default: list[int]) -> list[int]:
            found = hostlists.counts_of(env.get(name, ""))
            return found if len(found) == len(hosts) and all(found) else default

        tasks = counts("SLURM_TASKS_PER_NODE", [1] * len(hosts))
        booked = len(_items(env.get("XOS_GPUS", "")))
        return cls(hosts, tasks, counts("SLURM_JOB_CPUS_PER_NODE", tasks), number(here, "XOS_PART"), booked)


def _items(text: str) -> list[str]:
    return text.split(",") if text else []


@dataclass(frozen=True)
class Share:
    """The GPUs of a step. `counts` has their number on each of its hosts."""

    counts: list[int]
    positions: list[list[tuple[int, ...]]]
    """By host and task, which of these cards the task sees."""
    is_claimed: bool
    """Whether other steps avoid these cards. A step that asks for no number sees all cards, and claims none."""
    waits: bool
    """Whether the step waits until other steps leave enough cards free."""
    overlaps: bool = False
    """Whether its user lets it share cards with all other steps."""


@dataclass(frozen=True)
class Step:
    """What one `srun` asks for. `counts` has the tasks on each of its hosts; `candidates` are indexes into the allocation's hosts."""

    counts: list[int]
    candidates: list[int]
    cpus_per_task: int
    cyclic: bool
    waits: bool
    """Whether the step waits until other steps leave its CPUs free."""
    label: bool
    kills_on_failure: bool
    wall_s: float | None
    straggle_s: float | None
    """How long the other tasks may run after the first has ended."""
    cwd: str
    export: slurm_options.Exported
    preserves: bool
    stdin: str
    stdout: str
    stderr: str
    append: bool
    gpus: Share | None
    """None if the job has no NVIDIA cards, or the user has chosen among them."""
    joins_torchrun: bool
    """Whether each task is a torchrun, and all of them are to form one training."""


def step_of(chosen: Chosen, job: Allocation, env: Mapping[str, str]) -> Step:
    """Understand the options of `srun` in a job. Raises UsageError."""
    if not chosen.words:
        raise UsageError("no program given", "write: srun [OPTIONS] PROGRAM ARGUMENTS")
    if chosen.get("--jobid", own := env.get("SLURM_JOB_ID", "")) != own:
        raise UsageError("--jobid names another job", "enter a job with `xos run --into JOB -- COMMAND`")
    if chosen.has("--test-only"):
        raise UsageError("--test-only is for new jobs, not for steps")
    if chosen.has("--container-image"):
        raise UsageError("a step runs with the software of its job", "give --container-image to sbatch or salloc instead")
    for given in chosen.uses(*_OF_JOB):
        chosen.ignore(given.name, "all steps share the memory of the job")
    request = cards.request_of(chosen)
    candidates, counts = _layout(chosen, job, env, request)
    if (mpi := chosen.get("--mpi", "none")) != "none" and sum(counts) > 1:
        raise UsageError(f"--mpi={mpi} is not possible on the grid: srun has no PMI server", "start MPI programs with mpirun")
    distribution = re.split(r"[:,]", chosen.get("--distribution", "block"))[0]
    if distribution not in ("block", "cyclic", "*"):
        raise UsageError(f"--distribution={distribution} is not possible on the grid", "use block or cyclic")
    exclusive, shares = chosen.uses("--exclusive", "--exact"), chosen.uses("--overlap", "--overcommit")
    chosen.uses("--job-name", "--pty")  # steps are not listed, and a task on this host has the terminal of srun
    export = slurm_options.exported(chosen.get("--export", "ALL"))
    passed = {**env, **{name: value for name, value in export.named.items() if value is not None}}
    may_wait, joins_torchrun = not shares and "SLURM_STEP_ID" not in env, _joins_torchrun(chosen, job, passed)
    gpus = _share(chosen, request, job, passed, counts=counts, are_apart=joins_torchrun)
    return Step(
        counts=counts,
        candidates=candidates,
        cpus_per_task=cards.cpus_per_task(chosen) or number(env.get("SLURM_CPUS_PER_TASK") or "1", "SLURM_CPUS_PER_TASK"),
        cyclic=distribution == "cyclic",
        waits=bool(exclusive) and may_wait,
        label=chosen.has("--label"),
        kills_on_failure=chosen.get("--kill-on-bad-exit", "0") != "0",
        wall_s=slurm_options.time_s(chosen.get("--time", "0")),
        straggle_s=number(chosen.get("--wait", "0"), "--wait") or None,
        cwd=chosen.get("--chdir"),
        export=export,
        preserves=chosen.has("--preserve-env"),
        stdin=chosen.get("--input", "all"),
        stdout=chosen.get("--output"),
        stderr=chosen.get("--error"),
        append=(chosen.choice("--open-mode", ("", "truncate", "append")) or env.get("SLURM_OPEN_MODE", "")).startswith("a"),
        gpus=gpus
        and replace(gpus, waits=gpus.is_claimed and may_wait and bool(exclusive or request.is_given), overlaps=bool(shares)),
        joins_torchrun=joins_torchrun,
    )


def _joins_torchrun(chosen: Chosen, job: Allocation, env: Mapping[str, str]) -> bool:
    """Tell whether the program is torchrun, and neither its arguments nor the user's variables say how it is laid out."""
    if chosen.words[0].rpartition("/")[2] != "torchrun" or any(map(_TORCH_LAYOUT.fullmatch, chosen.words[1:])):
        return False
    of_node = {"PET_NNODES": len(job.hosts), "PET_NODE_RANK": job.here, "PET_STANDALONE": 0, _WORKERS: job.cards}
    return all(env.get(name, str(value)) == str(value) for name, value in of_node.items())


def _share(
    chosen: Chosen, request: cards.Request, job: Allocation, env: Mapping[str, str], *, counts: list[int], are_apart: bool
) -> Share | None:
    """Return the cards of a step with `counts` tasks on its hosts. `are_apart`: its tasks need different cards even without options."""
    binding = cards.binding_of(chosen, env.get("SLURM_GPU_BIND", ""))
    if reason := _why_unbound(job, env):
        if (request.is_given and any(request.by_node(counts))) or chosen.has("--gpu-bind"):
            chosen.ignore("the options for GPUs", reason)
        return None
    per_task = request.per_task or (0 if request.tasks_per_card else cards.inherited_per_task(env.get("SLURM_GPUS_PER_TASK", "")))
    tasks_per_card = request.tasks_per_card or number(env.get("SLURM_NTASKS_PER_GPU") or "0", "SLURM_NTASKS_PER_GPU")
    if request.is_given:
        request.check(chosen, counts)
    wanted = request.by_node(counts) if request.is_given else [count * per_task or job.cards for count in counts]
    if wanted[0] > job.cards:
        chosen.remark(f"the step wants {wanted[0]} GPUs on a node, but the job has only {job.cards}, so the step gets {job.cards}")
    if binding is None and (per_task or tasks_per_card):
        binding = cards.Binding(cards_each=per_task, tasks_each=tasks_per_card)
    held = [min(count, job.cards) for count in wanted]
    positions = [
        _apart(chosen, tasks, count) if are_apart and binding is None else _bound(chosen, binding or cards.Binding(), tasks, count)
        for tasks, count in zip(counts, held, strict=True)
    ]
    return Share(
        held, positions, is_claimed=bool(request.is_given or per_task or chosen.get("--gpu-bind", "none") != "none"), waits=False
    )


def _why_unbound(job: Allocation, env: Mapping[str, str]) -> str:
    """Return why srun cannot choose the cards of its tasks, or "". Without a sandbox, the job's cards need not begin at 0."""
    if not job.cards:
        return "the job has no GPU"
    if _CARDS not in env:
        return f"srun assigns only NVIDIA's cards, which {_CARDS} lists"
    visible, in_order = _items(env[_CARDS]), [str(at) for at in range(job.cards)]
    is_reordered = set(visible) == set(in_order) and visible != in_order
    return f"{_CARDS} has been changed, and the tasks keep its value" if is_reordered or len(visible) != job.cards else ""


def _bound(chosen: Chosen, binding: cards.Binding, tasks: int, count: int) -> list[tuple[int, ...]]:
    """Return the positions among `count` cards for each of a host's tasks. Positions beyond the last card start again at the first."""
    if not count:
        return [()] * tasks
    wanted = binding.wanted(tasks, count)
    if max(map(max, wanted)) >= count:
        chosen.remark(f"the binding needs more than the step's {count} GPUs on a node, so tasks may share them")
    return [tuple(sorted({at % count for at in row})) for row in wanted]


def _apart(chosen: Chosen, tasks: int, count: int) -> list[tuple[int, ...]]:
    """Divide the cards among a host's tasks. Each torchrun numbers its workers from 0, so all would otherwise use the first cards."""
    if tasks > count:
        return _bound(chosen, cards.Binding(cards_each=1), tasks, count)
    return [tuple(range(local * count // tasks, (local + 1) * count // tasks)) for local in range(tasks)]


def _layout(chosen: Chosen, job: Allocation, env: Mapping[str, str], request: cards.Request) -> tuple[list[int], list[int]]:
    """Return the hosts that a step may use, and the number of tasks on each host that it will use."""
    named, excluded = (hostlists.expand(chosen.get(key)) for key in ("--nodelist", "--exclude"))
    if strangers := [host for host in named if host not in job.hosts]:
        raise UsageError(f"{strangers[0]} is no host of this job", f"it has {hostlists.compress(job.hosts)}")
    first = number(chosen.get("--relative", "0"), "--relative")
    candidates = [at for at, host in enumerate(job.hosts) if at >= first and host not in excluded and (host in named or not named)]
    least, most = slurm_options.node_range(chosen.get("--nodes")) if chosen.has("--nodes") else (1, len(candidates))
    if least > len(candidates):
        raise UsageError(f"the step wants {least} nodes, and {len(candidates)} of the job's fit")
    nodes, per_node = min(most, len(candidates), max(least, request.total or most)), chosen.count("--ntasks-per-node")
    tasks = chosen.count("--ntasks") or nodes * per_node or request.tasks_for(request.total or nodes * request.per_node)
    if not tasks and not env.get("SLURM_NTASKS"):
        tasks = nodes * job.cards * request.tasks_per_card
    if not tasks and "SLURM_NTASKS_PER_NODE" in env and "SLURM_STEP_ID" not in env:
        tasks = sum(job.tasks[at] for at in candidates[:nodes])
    tasks = tasks or (number(env["SLURM_NTASKS"], "SLURM_NTASKS", least=1) if env.get("SLURM_NTASKS") else nodes)
    if tasks > TASKS_MAX or (per_node and tasks > nodes * per_node):
        raise UsageError(f"{tasks} tasks do not fit on {nodes} nodes" if per_node else f"a step has at most {TASKS_MAX} tasks")
    if tasks < least:
        chosen.remark(f"can't run {tasks} processes on {least} nodes, setting nnodes to {tasks}")
    return candidates, slurm_options.spread(tasks, min(nodes, tasks))


class Claim(NamedTuple):
    """What a step uses on one host. `host` is an index into the allocation's hosts, and `cards` count the job's cards there."""

    host: int
    cpus: int
    cards: Sequence[int] = ()
    overlaps: bool = False


def _users(claims: Iterable[Claim]) -> Counter[tuple[int, int]]:
    return Counter((one.host, card) for one in claims for card in one.cards)


def shares_cards(step: Step, claims: Sequence[Claim], others: Sequence[Claim]) -> bool:
    """Tell whether a step gets a card of another step, although neither has asked for that."""
    return not (step.gpus and step.gpus.overlaps) and bool(_users(claims) & _users(one for one in others if not one.overlaps))


def place(step: Step, job: Allocation, others: Sequence[Claim]) -> list[Claim] | None:
    """Return the step's hosts in order, those with the most free cards and CPUs; None if it has to wait for the `others`."""
    users, holders = _users(others), _users(one for one in others if not one.overlaps)
    busy: Counter[int] = Counter()
    for one in others:
        busy[one.host] += one.cpus
    wanted = step.gpus.counts if step.gpus and step.gpus.is_claimed else [0] * len(step.counts)

    def lack(at: int, count: int) -> int:
        return max(0, min(count * step.cpus_per_task, job.cpus[at]) - (job.cpus[at] - busy[at]))

    def least_used(at: int, count: int) -> list[int]:
        return sorted(sorted(range(job.cards), key=lambda card: (holders[at, card], users[at, card]))[:count])

    def sharers(at: int, count: int) -> int:
        return sum(holders[at, card] for card in least_used(at, count))

    hosts = sorted(sorted(step.candidates, key=lambda at: (sharers(at, wanted[0]), lack(at, step.counts[0])))[: len(step.counts)])
    if (step.waits and any(map(lack, hosts, step.counts))) or (step.gpus and step.gpus.waits and any(map(sharers, hosts, wanted))):
        return None
    return [
        Claim(at, tasks * step.cpus_per_task, least_used(at, count), bool(step.gpus and step.gpus.overlaps))
        for at, tasks, count in zip(hosts, step.counts, wanted, strict=True)
    ]


@dataclass(frozen=True)
class Task:
    """One process of a step. `host` is an index into the allocation's hosts."""

    rank: int
    host: int
    env: dict[str, str]
    cards: list[int] | None
    """Which of the job's cards on its host it sees; None if srun has not chosen them."""

    def file(self, pattern: str) -> str:
        """Return the name of one of the task's files."""
        env = self.env
        job = env.get("SLURM_JOB_ID", "0")
        numbers = {"j": job, "J": job, "A": env.get("SLURM_ARRAY_JOB_ID", job), "s": env["SLURM_STEP_ID"], "t": str(self.rank)}
        numbers |= {"a": env.get("SLURM_ARRAY_TASK_ID", slurm_options.NO_TASK), "n": env["SLURM_NODEID"]}
        texts = {"N": env["SLURMD_NODENAME"], "u": env.get("USER", ""), "x": env.get("SLURM_JOB_NAME", "")}
        name = ""
        for text, letter, width in slurm_options.name_pieces("/dev/null" if pattern.lower() == "none" else pattern):
            name += numbers[letter].zfill(width) if letter in numbers else texts.get(letter, text)
            name += f".{env['SLURM_STEP_ID']}" if letter == "J" else ""
        return name


def tasks_of(step: Step, job: Allocation, claims: Sequence[Claim], step_id: int, env: Mapping[str, str]) -> list[Task]:
    """Return the tasks of a step that has been placed, by rank."""
    hosts = [one.host for one in claims]
    base = {name: value for name, value in env.items() if step.export.inherits or name.startswith(_KEPT)}
    base |= {
        name: env[name] if value is None else value for name, value in step.export.named.items() if value is not None or name in env
    }
    total, nodes, counts = str(sum(step.counts)), str(len(hosts)), hostlists.counts_text(step.counts)
    base |= {
        "SLURM_STEP_ID": str(step_id),
        "SLURM_STEPID": str(step_id),
        "SLURM_STEP_NUM_TASKS": total,
        "SLURM_STEP_NUM_NODES": nodes,
    }
    base |= {"SLURM_STEP_NODELIST": hostlists.compress(job.hosts[at] for at in hosts), "SLURM_STEP_TASKS_PER_NODE": counts}
    if not step.preserves:
        base |= {"SLURM_NTASKS": total, "SLURM_NPROCS": total, "SLURM_NNODES": nodes, "SLURM_TASKS_PER_NODE": counts}
    if step.cpus_per_task > 1 or "SLURM_CPUS_PER_TASK" in env:
        base["SLURM_CPUS_PER_TASK"] = str(step.cpus_per_task)
    seats = [(node, local) for node, count in enumerate(step.counts) for local in range(count)]
    if step.cyclic:
        seats.sort(key=lambda seat: seat[::-1])
    ranks = [",".join(str(rank) for rank, seat in enumerate(seats) if seat[0] == node) for node in range(len(hosts))]
    tasks = []
    for rank, (node, local) in enumerate(seats):
        own = {"SLURM_PROCID": str(rank), "SLURM_LOCALID": str(local), "SLURM_NODEID": str(node), "SLURM_GTIDS": ranks[node]}
        own |= {"SLURMD_NODENAME": job.hosts[hosts[node]], "SLURM_CPUS_ON_NODE": str(job.cpus[hosts[node]])}
        if hosts[node] != job.here:
            own["PET_NODE_RANK"] = str(hosts[node])
        if step.joins_torchrun:
            own |= {"PET_NNODES": total, "PET_NODE_RANK": str(rank)} | _master(job, hosts[0], base)
        seen = None
        if step.gpus is not None:
            seen = [(claims[node].cards or range(job.cards))[at] for at in step.gpus.positions[node][local]]
            names = ",".join(_items(base[_CARDS])[at] for at in seen)
            own |= {_CARDS: names, "SLURM_STEP_GPUS": names, "SLURM_GPUS_ON_NODE": str(step.gpus.counts[node])}
        if job.cards and base.get(_WORKERS, str(job.cards)) == str(job.cards):
            own[_WORKERS] = str(_workers(step, job, base, node=node, local=local))
        tasks.append(Task(rank, hosts[node], base | own, seen))
    return tasks


def _master(job: Allocation, first: int, env: Mapping[str, str]) -> dict[str, str]:
    """Return where the torchruns of a step meet, unless the user has said so. On a single host, torchrun's default is right."""
    return {"PET_MASTER_ADDR": job.hosts[first]} if len(job.hosts) > 1 and env.get("PET_MASTER_ADDR", "p0") == "p0" else {}


def _workers(step: Step, job: Allocation, env: Mapping[str, str], *, node: int, local: int) -> int:
    """Return how many workers a torchrun in this task starts: its cards, divided by the tasks that see the same ones."""
    if step.gpus is None:
        return max(1, (len(_items(env[_CARDS])) if _CARDS in env else job.cards) // step.counts[node])
    positions = step.gpus.positions[node]
    return max(1, len(positions[local]) // positions.count(positions[local]))


def programs(configuration: str, arguments: Sequence[str], count: int) -> list[list[str]]:
    """Return the command of each of `count` ranks, by the lines `RANKS PROGRAM ARGUMENTS` of --multi-prog. Raises UsageError."""
    commands: dict[int, list[str]] = {}
    for line_number, line in enumerate(configuration.splitlines(), 1):
        try:
            words = [] if line.startswith("#") else shlex.split(line)
        except ValueError as error:
            raise UsageError(f"line {line_number} of the file of --multi-prog: {error}") from error
        if not words:
            continue
        if len(words) < 2:
            raise UsageError(f"line {line_number} of the file of --multi-prog names no program")
        named = range(count) if words[0] == "*" else map(int, hostlists.expand(f"[{words[0]}]"))
        for offset, rank in enumerate(named):
            command = [word.replace("%t", str(rank)).replace("%o", str(offset)) for word in words[1:]]
            commands.setdefault(rank, [*command, *arguments])
    if missing := [rank for rank in range(count) if rank not in commands]:
        raise UsageError(f"the file of --multi-prog names no program for task {missing[0]}")
    return [commands[rank] for rank in range(count)]
