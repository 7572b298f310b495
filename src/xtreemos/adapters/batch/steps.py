"""What `srun` does inside a job: which tasks run on which hosts, with which variables and files. Pure; it runs inside jobs.

A *step* is one call of `srun`. It knows the job's allocation from the `SLURM_*` variables, as in Slurm.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from xtreemos.adapters.batch import hostlists, slurm_options
from xtreemos.adapters.batch.options import Chosen, number
from xtreemos.errors import UsageError

TASKS_MAX: Final = 4096
PAUSED_FOLDER: Final = "/run/xos/app/paused"
"""The node writes the seconds for which a job's clock has stopped into a file here, named as the job."""
_KEPT: Final = ("SLURM", "XOS_", "HOME", "USER", "LOGNAME", "PATH")
"""Prefixes of the variables that a task gets even with --export=NONE."""
_CARDS: Final = "CUDA_VISIBLE_DEVICES"
_OF_JOB: Final = ("--mem", "--mem-per-cpu", "--mem-per-gpu", "--gres", "--gpus", "--gpus-per-node", "--gpus-per-task")


@dataclass(frozen=True)
class Allocation:
    """The hosts of a job, and for each its tasks and CPUs. `here` is the index of the host on which `srun` runs."""

    hosts: list[str]
    tasks: list[int]
    cpus: list[int]
    here: int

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
        return cls(hosts, tasks, counts("SLURM_JOB_CPUS_PER_NODE", tasks), number(here, "XOS_PART"))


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
    gpus_per_task: int = 0
    """With 0, every task sees all the job's GPUs on its host."""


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
        chosen.ignore(given.name, "all steps share the memory and the GPUs of the job")
    candidates, counts = _layout(chosen, job, env)
    if (mpi := chosen.get("--mpi", "none")) != "none" and sum(counts) > 1:
        raise UsageError(f"--mpi={mpi} is not possible on the grid: srun has no PMI server", "start MPI programs with mpirun")
    distribution = re.split(r"[:,]", chosen.get("--distribution", "block"))[0]
    if distribution not in ("block", "cyclic", "*"):
        raise UsageError(f"--distribution={distribution} is not possible on the grid", "use block or cyclic")
    exclusive, shares = chosen.uses("--exclusive", "--exact"), chosen.uses("--overlap", "--overcommit")
    chosen.uses("--job-name", "--pty")  # steps are not listed, and a task on this host has the terminal of srun
    return Step(
        counts=counts,
        candidates=candidates,
        cpus_per_task=chosen.count("--cpus-per-task") or number(env.get("SLURM_CPUS_PER_TASK") or "1", "SLURM_CPUS_PER_TASK"),
        cyclic=distribution == "cyclic",
        waits=bool(exclusive) and not shares and "SLURM_STEP_ID" not in env,
        label=chosen.has("--label"),
        kills_on_failure=chosen.get("--kill-on-bad-exit", "0") != "0",
        wall_s=slurm_options.time_s(chosen.get("--time", "0")),
        straggle_s=number(chosen.get("--wait", "0"), "--wait") or None,
        cwd=chosen.get("--chdir"),
        export=slurm_options.exported(chosen.get("--export", "ALL")),
        preserves=chosen.has("--preserve-env"),
        stdin=chosen.get("--input", "all"),
        stdout=chosen.get("--output"),
        stderr=chosen.get("--error"),
        append=(chosen.choice("--open-mode", ("", "truncate", "append")) or env.get("SLURM_OPEN_MODE", "")).startswith("a"),
        gpus_per_task=_gpus_per_task(chosen, env),
    )


def _gpus_per_task(chosen: Chosen, env: Mapping[str, str]) -> int:
    """Return the job's --gpus-per-task, unless the user has chosen the cards. A node of release 0.3 names them by UUID."""
    is_unbound = slurm_options.unbinds_gpus(chosen) or env.get("SLURM_GPU_BIND") == "none"
    cards, booked = env.get(_CARDS, ""), env.get("XOS_GPUS", "").split(",")
    if is_unbound or not ("GPU-" in cards or cards == ",".join(map(str, range(len(booked))))):
        return 0
    return sum(number(one.rpartition(":")[2], "--gpus-per-task") for one in (env.get("SLURM_GPUS_PER_TASK") or "0").split(","))


def _layout(chosen: Chosen, job: Allocation, env: Mapping[str, str]) -> tuple[list[int], list[int]]:
    """Return the hosts that a step may use, and the number of tasks on each host that it will use."""
    named, excluded = (hostlists.expand(chosen.get(key)) for key in ("--nodelist", "--exclude"))
    if strangers := [host for host in named if host not in job.hosts]:
        raise UsageError(f"{strangers[0]} is no host of this job", f"it has {hostlists.compress(job.hosts)}")
    first = number(chosen.get("--relative", "0"), "--relative")
    candidates = [at for at, host in enumerate(job.hosts) if at >= first and host not in excluded and (host in named or not named)]
    least, most = slurm_options.node_range(chosen.get("--nodes")) if chosen.has("--nodes") else (1, len(candidates))
    if least > len(candidates):
        raise UsageError(f"the step wants {least} nodes, and {len(candidates)} of the job's fit")
    nodes, per_node = min(most, len(candidates)), chosen.count("--ntasks-per-node")
    tasks = chosen.count("--ntasks") or nodes * per_node
    if not tasks and "SLURM_NTASKS_PER_NODE" in env and "SLURM_STEP_ID" not in env:
        tasks = sum(job.tasks[at] for at in candidates[:nodes])
    tasks = tasks or (number(env["SLURM_NTASKS"], "SLURM_NTASKS", least=1) if env.get("SLURM_NTASKS") else nodes)
    if tasks > TASKS_MAX or (per_node and tasks > nodes * per_node):
        raise UsageError(f"{tasks} tasks do not fit on {nodes} nodes" if per_node else f"a step has at most {TASKS_MAX} tasks")
    if tasks < least:
        chosen.remark(f"can't run {tasks} processes on {least} nodes, setting nnodes to {tasks}")
    return candidates, slurm_options.spread(tasks, min(nodes, tasks))


def place(step: Step, job: Allocation, used: Sequence[int]) -> list[int] | None:
    """Return the step's hosts in order, those with the most free CPUs; None if it has to wait. `used`: busy CPUs by host."""

    def lack(at: int, count: int) -> int:
        return max(0, min(count * step.cpus_per_task, job.cpus[at]) - (job.cpus[at] - used[at]))

    hosts = sorted(sorted(step.candidates, key=lambda at: lack(at, step.counts[0]))[: len(step.counts)])
    return None if step.waits and any(map(lack, hosts, step.counts)) else hosts


@dataclass(frozen=True)
class Task:
    """One process of a step. `host` is an index into the allocation's hosts."""

    rank: int
    host: int
    env: dict[str, str]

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


def tasks_of(step: Step, job: Allocation, hosts: Sequence[int], step_id: int, env: Mapping[str, str]) -> list[Task]:
    """Return the tasks of a step that runs on `hosts`, by rank."""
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
        if (each := step.gpus_per_task) and step.counts[node] > 1:  # indexes count the job's own cards, on every host
            own[_CARDS] = ",".join(str((local * each + at) % len(env[_CARDS].split(","))) for at in range(each))
        tasks.append(Task(rank, hosts[node], base | own))
    return tasks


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
