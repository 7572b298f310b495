"""Slurm's words as jobs of the grid: the options of `sbatch` and `srun`, and what a job's script finds in its environment. Pure.

Source: the manual pages of Slurm 23 to 25, and the calls of Nextflow, Snakemake, Parsl, PSI/J and Dask.
"""

from __future__ import annotations

import argparse
import functools
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from xtreemos.adapters.batch.words import BatchParser, awaited, both, clock_s, directives, file_word, size_bytes, taken
from xtreemos.errors import UsageError
from xtreemos.jobs.model import ranges
from xtreemos.jobs.script import Wanted, Word
from xtreemos.names import is_reservation

ONE_NODE = "a job runs on one node"
NO_PLACEHOLDER = "4294967294"  # what Slurm puts for %a in a job that is no array
_FILES = {
    "%j": Word('"$_raw"'), "%J": Word('"$_raw"'), "%A": Word('"$_job"'), "%N": Word('"$XOS_NODE"'), "%n": "0", "%t": "0", "%s": "batch", "%%": "%",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Order:
    """What a command line asks for: the job, and how its submission is told."""

    wanted: Wanted
    notes: tuple[str, ...] = ()
    parsable: bool = False
    quiet: bool = False
    wait: bool = False


def time_s(text: str) -> float | None:
    """Return seconds of `MINUTES`, `M:S`, `H:M:S`, `D-H`, `D-H:M`, `D-H:M:S`; None: no limit."""
    if text.upper() in ("0", "UNLIMITED", "INFINITE"):
        return None
    days, dash, rest = text.rpartition("-")
    if dash and days.isdigit():
        return int(days) * 86400 + clock_s(rest + ":00" * (2 - rest.count(":")))
    return clock_s(rest if ":" in rest else f"{rest}:00")


def _common(parser: BatchParser) -> None:
    """Add the options that `sbatch` and `srun` share."""
    add = parser.add_argument
    add("-J", "--job-name", default="")
    add("-o", "--output")
    add("-e", "--error")
    add("-i", "--input")
    add("-D", "--chdir")
    add("-n", "--ntasks", type=int)
    add("--ntasks-per-node", "--tasks-per-node", type=int)
    add("-c", "--cpus-per-task", type=int)
    add("-N", "--nodes", default="1")
    add("--mem")
    add("--mem-per-cpu")
    add("-t", "--time", default="0")
    add("-w", "--nodelist")
    add("-x", "--exclude", default="")
    add("-C", "--constraint", default="")
    add("-G", "--gpus")
    add("--gpus-per-node")
    add("--gpus-per-task")
    add("--gres", default="")
    add("--reservation", default="")
    add("--export", default="ALL")
    add("--open-mode", choices=["append", "truncate"], default="truncate")
    add("-Q", "--quiet", action="store_true")
    parser.ignore("-p --partition,-A --account,-q --qos,-M --clusters --cluster,--comment,--mail-type,--mail-user,--nice,--wckey,--priority")
    parser.ignore("-v --verbose,-k --no-kill,-O --overcommit,-s --oversubscribe --share,--no-requeue,--get-user-env,--spread-job", flag=True)
    parser.ignore("--cpu-bind --cpu_bind,--mem-bind,--hint,-m --distribution,--cores-per-socket,--sockets-per-node,--threads-per-core,--kill-on-bad-exit,--mpi")
    parser.note("--exclusive", "other jobs may run on the same node; say --mem and -c", flag=True)
    parser.note("--tmp", "see `xos run -- df -h /tmp`")
    parser.refuse("-b --begin", "jobs start as soon as they can")
    parser.refuse("-H --hold", "jobs start as soon as they can")
    parser.refuse("-L --licenses", "nobody counts licences")
    parser.refuse("--het-group", ONE_NODE)


@functools.cache
def sbatch_parser() -> BatchParser:
    """Return the options of `sbatch`."""
    parser = BatchParser("sbatch", "[OPTIONS] [SCRIPT [ARGUMENTS]]")
    _common(parser)
    parser.add_argument("-a", "--array", default="")
    parser.add_argument("--wrap")
    parser.add_argument("-d", "--dependency", default="")
    parser.add_argument("--parsable", action="store_true")
    parser.add_argument("-W", "--wait", action="store_true")
    parser.add_argument("--requeue", action="store_true")
    parser.note("--signal", "a job that reaches its time limit gets SIGTERM and some seconds")
    return parser


@functools.cache
def srun_parser() -> BatchParser:
    """Return the options of `srun` outside of a job."""
    parser = BatchParser("srun", "[OPTIONS] PROGRAM [ARGUMENTS]")
    _common(parser)
    parser.ignore("-l --label,-u --unbuffered,-K --preserve-env", flag=True)
    parser.add_argument("--pty", action="store_true")
    parser.refuse("-d --dependency", "only jobs of sbatch wait for others")
    return parser


def sbatch(words: Sequence[str], text: str | None, folder: str, caller: Mapping[str, str]) -> Order:
    """Understand a command line of `sbatch`.

    Args:
        words: what stands behind `sbatch`.
        text: the script; None if `--wrap` has the commands.
        folder: where it was called.
        caller: the variables of the process that did.

    Raises:
        UsageError: an option is unknown, wrong, or not possible on the grid.
    """
    chosen = sbatch_parser().understand(words, directives(text or "", "#SBATCH"))
    if text is not None and not text.startswith("#!"):
        raise UsageError("this does not look like a batch script: its first line must begin with #! and name a program", "write for example #!/bin/sh")
    tasks, percent, _ = chosen.array.replace("[", "").replace("]", "").partition("%")
    if percent:
        raise UsageError(f"--array={chosen.array}: how many tasks run at once cannot be limited", f"write --array={tasks}")
    name = chosen.job_name or ("wrap" if text is None else chosen.words[0].rpartition("/")[2] if chosen.words else "sbatch")
    known = {**_FILES, "%x": name, "%u": caller.get("USER", ""), "%a": Word('"$_task"') if tasks else NO_PLACEHOLDER}

    def file(pattern: str | None) -> Word | None:
        return None if pattern is None else file_word(pattern, known, r"%.")

    output = file(chosen.output or ("slurm-%A_%a.out" if tasks else "slurm-%j.out"))
    env, inherit = exported(chosen.export, caller)
    need = needs(chosen)
    wanted = Wanted(
        chosen.words[1:] if text is not None else [],
        text=text if text is not None else f"#!/bin/sh\n{chosen.wrap}\n",
        name=name,
        kind="slurm",
        tasks=tasks,
        env={**env, **variables(chosen, name, tasks, folder)},
        inherit=inherit,
        cwd=chosen.chdir,
        stdin=file(chosen.input),
        stdout=output,
        stderr=file(chosen.error),
        append=chosen.open_mode == "append",
        retry=3 if chosen.requeue else 0,
        after=awaited(chosen.dependency.split(",")),
        **need,
    )
    return Order(wanted, tuple(chosen.notes), chosen.parsable, chosen.quiet, chosen.wait)


def needs(chosen: argparse.Namespace) -> dict[str, Any]:
    """Return what a job needs, as fields of `Wanted`."""
    if not re.fullmatch(r"1(-\d+)?", chosen.nodes):
        raise UsageError(f"--nodes={chosen.nodes}: {ONE_NODE}", "submit an array: --array=0-9")
    count = chosen.ntasks or chosen.ntasks_per_node
    cpus = (count or 1) * (chosen.cpus_per_task or 1) if count or chosen.cpus_per_task else None
    memory = size_bytes(chosen.mem, "m") if chosen.mem else None
    if chosen.mem_per_cpu:
        memory = (size_bytes(chosen.mem_per_cpu, "m") or 0) * (cpus or 1) or None
    node = chosen.nodelist
    if node and re.search(r"[\[,]", node):
        raise UsageError(f"--nodelist={node}: {ONE_NODE}", "name one, or say which with --constraint")
    conditions = [f"node!={name}" for name in chosen.exclude.split(",") if name]
    if chosen.constraint:
        conditions.append("(" + re.sub(r"[^&|()\s]+", r"tags==\g<0>", chosen.constraint).replace("&", " and ").replace("|", " or ") + ")")
    if gpus := _gpus(chosen):
        conditions.append(f"gpus>={gpus}")
    held = chosen.reservation if is_reservation(chosen.reservation) else None  # any other is a name of the script's own cluster
    return {"cpus": cpus, "memory_bytes": memory, "wall_s": time_s(chosen.time), "node": node, "where": both(conditions), "reservation": held}


def _gpus(chosen: argparse.Namespace) -> int:
    """Return how many GPUs are asked for: `2`, `a100:2`, `gpu:a100:2`."""
    asked = [chosen.gpus, chosen.gpus_per_node, chosen.gpus_per_task]
    for one in filter(None, chosen.gres.split(",")):
        if not one.startswith("gpu"):
            raise UsageError(f"--gres={one}: the grid knows GPUs only", "say which nodes with --constraint=TAG")
        asked.append(one.partition(":")[2] or "1")
    counts = [one.rpartition(":")[2] for one in asked if one]
    return max((int(count) if count.isdigit() else 1 for count in counts), default=0)


def exported(export: str, caller: Mapping[str, str]) -> tuple[dict[str, str | Word], bool]:
    """Return the variables that `--export` sets, and whether the others of who submits go with the job."""
    parts = export.split(",")
    return taken(",".join(part for part in parts if part not in ("ALL", "NIL", "NONE")), caller), "ALL" in parts


def variables(chosen: argparse.Namespace, name: str, tasks: str, folder: str) -> dict[str, str | Word]:
    """Return what Slurm tells a job of itself."""
    count = str(chosen.ntasks or chosen.ntasks_per_node or 1)
    node, job = Word("$XOS_NODE"), Word("$_raw")
    told: dict[str, str | Word] = {
        "SLURM_JOB_ID": job, "SLURM_JOBID": job, "SLURM_JOB_NAME": name, "SLURM_SUBMIT_DIR": folder, "SLURM_CLUSTER_NAME": Word("$XOS_VO"),
        "SLURM_JOB_NODELIST": node, "SLURM_NODELIST": node, "SLURMD_NODENAME": node, "SLURM_JOB_NUM_NODES": "1", "SLURM_NNODES": "1",
        "SLURM_NTASKS": count, "SLURM_NPROCS": count, "SLURM_TASKS_PER_NODE": count, "SLURM_NODEID": "0", "SLURM_PROCID": "0", "SLURM_LOCALID": "0",
    }  # fmt: skip
    if chosen.cpus_per_task:
        told["SLURM_CPUS_PER_TASK"] = str(chosen.cpus_per_task)
    if chosen.mem and (memory := size_bytes(chosen.mem, "m")):
        told["SLURM_MEM_PER_NODE"] = str(memory >> 20)
    if tasks:
        numbers = [number for one in ranges(tasks) for number in one]
        told |= {
            "SLURM_ARRAY_JOB_ID": Word("$_job"), "SLURM_ARRAY_TASK_ID": Word("$_task"), "SLURM_ARRAY_TASK_COUNT": str(len(numbers)),
            "SLURM_ARRAY_TASK_MIN": str(min(numbers)), "SLURM_ARRAY_TASK_MAX": str(max(numbers)), "SLURM_ARRAY_TASK_STEP": str(ranges(tasks)[0].step),
        }  # fmt: skip
    return told


def srun(words: Sequence[str], caller: Mapping[str, str]) -> tuple[list[str], list[str]]:
    """Return what `srun` is as words behind `xos run`, and notes for its user."""
    chosen = srun_parser().understand(words)
    if not chosen.words:
        raise UsageError("srun: no program given", "write: srun [OPTIONS] PROGRAM ARGUMENTS")
    if (chosen.ntasks or 1) > 1:
        raise UsageError(f"--ntasks={chosen.ntasks}: outside of a job srun runs one", f"submit an array: sbatch --array=1-{chosen.ntasks} --wrap COMMAND")
    if chosen.output or chosen.error or chosen.input:
        raise UsageError("srun has your own streams here", "redirect them: srun PROGRAM < IN > OUT")
    need = needs(chosen)
    options = {
        "--cpus": need["cpus"], "--memory": need["memory_bytes"] and f"{-(-need['memory_bytes'] // 1024)}K", "--time": need["wall_s"] and f"{need['wall_s']}s",
        "--node": need["node"], "--on": need["where"], "--cwd": chosen.chdir,
    }  # fmt: skip
    env, _ = exported(chosen.export, caller)
    words = [text for name, value in options.items() if value for text in (name, str(value))]
    return [*words, *(text for name, value in env.items() for text in ("--env", f"{name}={value}")), *(["-t"] if chosen.pty else []), "--", *chosen.words], chosen.notes
