"""`sbatch`, `salloc` and `srun` as jobs of the grid, and what such a job finds in its environment. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from xtreemos.adapters.batch import gridlines, hostlists, mail, slurm_options, words
from xtreemos.adapters.batch.moments import slurm_at
from xtreemos.adapters.batch.options import Chosen, number
from xtreemos.adapters.batch.resources import Resources, resources_of, task_count
from xtreemos.adapters.batch.slurm_options import SALLOC, SBATCH, SBATCH_VARIABLES, SRUN
from xtreemos.adapters.batch.words import NO_GRID, PARTITION, Grid, Order
from xtreemos.aem.definition import prologue
from xtreemos.errors import UsageError
from xtreemos.jobs.model import ranges
from xtreemos.jobs.script import Wanted, Word, word

SIGNAL_BEFORE_S: Final = 60
RETRIES: Final = 3
_RECORDED: Final = ("--partition", "--account", "--qos", "--clusters", "--wckey", "--comment")
_OF_STEP: Final = (
    "--output",
    "--error",
    "--input",
    "--open-mode",
    "--label",
    "--kill-on-bad-exit",
    "--wait",
    "--multi-prog",
    "--mpi",
)


def sbatch(arguments: Sequence[str], text: str | None, folder: str, caller: Mapping[str, str], grid: Grid = NO_GRID) -> Order:
    """Understand a command line of `sbatch`.

    Args:
        arguments: what stands behind `sbatch`.
        text: the script; None if `--wrap` has the commands.
        folder: where it was called.
        caller: the variables of the process that did.
        grid: the nodes, the user's jobs and the time.

    Raises:
        UsageError: an option is unknown, wrong, or not possible on the grid.
    """
    chosen, path = _with_script(arguments, text, caller)
    tasks, at_once = words.array_of(chosen.get("--array"))
    name = chosen.get("--job-name") or ("wrap" if text is None else path.rpartition("/")[2] or "sbatch")
    job = _allocation(chosen, name, folder, caller, grid)
    append = chosen.choice("--open-mode", ("truncate", "append")) == "append"
    output = chosen.get("--output") or ("slurm-%A_%a.out" if tasks else "slurm-%j.out")
    patterns = (chosen.get("--input"), output, chosen.get("--error"))
    stdin, stdout, stderr = (
        _file(chosen, pattern, name, caller, tasks=tasks, is_replaced=bool(at) and not append) if pattern else None
        for at, pattern in enumerate(patterns)
    )
    requeue = chosen.last("--requeue", "--no-requeue")
    of_grid = gridlines.options_in(text or "", path or "standard input", chosen, "#SBATCH")
    is_requeueable = job.nodes == 1 or "keep" not in of_grid  # a requeued parallel job would continue from its checkpoint
    may_requeue = is_requeueable and (requeue is None or requeue.option.key == "--requeue")
    told: dict[str, str | Word] = {
        "ENVIRONMENT": "BATCH",
        "XOS_BATCH_STDOUT": stdout or "",
        "XOS_BATCH_STDERR": stderr or stdout or "",
    }
    told |= {"XOS_BATCH_COMMAND": _absolute(path, folder)}
    told |= _array_variables(tasks) | ({"SLURM_OPEN_MODE": "a"} if append else {})
    told |= {"XOS_BATCH_REQUEUES": Word("$$")} if may_requeue else {}
    told |= {"SLURM_JOB_DEPENDENCY": dependency} if (dependency := chosen.get("--dependency")) else {}
    begin_at = slurm_at(chosen.get("--begin", "now"), grid.now_at)
    wanted = replace(
        job,
        argv=chosen.words[1:],
        text=text if text is not None else f"#!/bin/sh\n{chosen.get('--wrap')}\n",
        kind="slurm",
        tasks=tasks,
        at_once=at_once,
        env={**job.env, **told},
        setup=prologue.RESTART_COUNT + job.setup + (prologue.limit_lines(job.wall_s) if job.wall_s or job.memory_bytes else ""),
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
        append=append,
        retry=RETRIES if requeue and requeue.option.key == "--requeue" else 0,
        requeue_signal=slurm_options.REQUEUE_SIGNAL if may_requeue else 0,
        after=_dependencies(chosen, tasks, grid),
        begin_at=begin_at if begin_at > grid.now_at else None,
        notes={**job.notes, **({"requeue": "1"} if may_requeue else {})},
        shown_as=_shown(chosen),
        options={**job.options, **mail.options_of(chosen), **queue_options(chosen)},
    )
    flags = {key: chosen.has(f"--{key.replace('_', '-')}") for key in ("parsable", "quiet", "wait", "test_only")}
    return Order(_finished(gridlines.applied(wanted, of_grid), caller), chosen.notes(), **flags)


def submitted(order: Order, number: int) -> str:
    """Return what `sbatch` prints for a job that it has submitted."""
    return str(number) if order.parsable else "" if order.quiet else f"Submitted batch job {number}"


def queue_options(chosen: Chosen) -> dict[str, object]:
    """Return the options of `xos sub` for `--hold` and `--nice`."""
    nice = slurm_options.priority(chosen.get("--nice") or slurm_options.NICE_DEFAULT, "--nice") if chosen.has("--nice") else 0
    return words.queue_options(is_held=chosen.has("--hold"), priority=-nice)


def _shown(chosen: Chosen) -> str:
    """Return the command that `xos ps` shows."""
    options = [text for key in ("--job-name", "--wrap") if chosen.has(key) for text in (key, chosen.get(key))]
    return " ".join(["sbatch", *options, *chosen.words])[:200]


def _absolute(path: str, folder: str) -> str:
    return path if not path or path.startswith("/") else folder if path == "." else f"{folder}/{path.removeprefix('./')}"


def _with_script(arguments: Sequence[str], text: str | None, caller: Mapping[str, str]) -> tuple[Chosen, str]:
    """Return the options of the script, the variables and the command line together, and the script's path."""
    path = "".join(SBATCH.parse(arguments).words[:1])
    if text is not None and not text.startswith("#!"):
        raise UsageError(
            "this does not look like a batch script: its first line must begin with #! and name a program",
            "write for example #!/bin/sh",
        )
    found = words.directives(text or "", "#SBATCH", path or "standard input")
    chosen = SBATCH.parse(arguments, found.words, SBATCH.from_environment(SBATCH_VARIABLES, caller))
    chosen.remark(*found.remarks)
    if text is not None and chosen.has("--wrap"):
        raise UsageError("--wrap belongs on the command line, not into a script")
    if not chosen.has("--ignore-pbs") and not found.words and re.search(r"^#PBS\s", text or "", re.MULTILINE):
        chosen.ignore("the #PBS lines", "submit this script with qsub")
    return chosen, path


def _dependencies(chosen: Chosen, tasks: str, grid: Grid) -> list[str]:
    listed = chosen.get("--dependency").split(",")
    after = words.awaited([one for one in listed if one != "singleton"], tasks, grid)
    if "singleton" in listed:
        after.append("singleton")
    if chosen.choice("--kill-on-invalid-dep", ("yes", "no")) == "no":
        chosen.ignore("--kill-on-invalid-dep=no", "a job whose dependency can never be met is cancelled")
    return after


def _file(chosen: Chosen, pattern: str, name: str, caller: Mapping[str, str], *, tasks: str, is_replaced: bool) -> Word:
    """Return the name of a file of the batch script as a word of the job's shell."""
    numbers = {"j": "$_raw", "J": "$_raw", "A": "$_job", "a": "$_task" if tasks else slurm_options.NO_TASK, "n": "0", "t": "0"}
    numbers["b"] = f"$(({numbers['a']} % 10))"
    texts = {"N": Word('"$SLURMD_NODENAME"'), "s": "batch", "u": caller.get("USER") or Word('"$USER"'), "x": name}
    pattern = "/dev/null" if pattern.lower() == "none" else pattern
    pieces = list(slurm_options.name_pieces(pattern))
    is_shared = bool(tasks) and is_replaced and not any(letter in ("j", "J", "a") for _, letter, _ in pieces)
    unknown = [text for text, letter, _ in pieces if letter and letter not in numbers and letter not in texts]
    words.check_file(chosen, pattern, unknown, is_shared=is_shared and sum(map(len, ranges(tasks))) > 1)

    def piece(text: str, letter: str, width: int) -> str:
        if letter in numbers:
            return f'"$(printf %0{width}d {numbers[letter]})"' if width else f'"{numbers[letter]}"'
        return word(texts.get(letter, text))

    return Word("".join(piece(*one) for one in pieces))


def _allocation(chosen: Chosen, name: str, folder: str, caller: Mapping[str, str], grid: Grid) -> Wanted:
    """Return the job that all three commands share: its resources and variables, without a program."""
    need = resources_of(chosen, grid)
    labels = {key[2:]: chosen.get(key) for key in _RECORDED}
    if labels["partition"] not in ("", PARTITION):
        chosen.ignore(f"--partition={labels['partition'][:80]}", words.ONE_QUEUE)
    if labels["qos"] not in ("", "normal") or labels["clusters"] not in ("", "all", PARTITION):
        chosen.ignore("--qos" if labels["qos"] else "--clusters", "the name is only recorded")
    export = slurm_options.exported(chosen.get("--export", "ALL"))
    told = _variables(need, name, folder, grid) | {"SLURM_JOB_PARTITION": labels["partition"].partition(",")[0] or PARTITION}
    told |= {f"SLURM_JOB_{key.upper()}": labels[key] for key in ("account", "qos") if labels[key]}
    told |= {"SLURM_JOB_RESERVATION": held} if (held := need.fields["reservation"]) else {}
    hosts = prologue.host_file(need.tasks) if len(need.tasks) > 1 else ""
    more = {"tasks": sum(need.tasks), "gpus": need.variables.get("SLURM_GPUS_ON_NODE"), "reservation": held}
    return Wanted(
        [],
        name=name,
        kind="srun",
        env={**words.taken(export.named, caller), **told},
        inherit=export.inherits,
        cwd=chosen.get("--chdir") or None,
        setup=prologue.environment("slurm", len(need.tasks)) + hosts + _signal(chosen, need.fields["wall_s"]),
        notes=words.recorded(chosen, words.limits(need.fields, sum(need.cpus)) | more | labels),
        image=chosen.get("--container-image").replace("#", "/") or None,  # pyxis writes REGISTRY#IMAGE
        **need.fields,
    )


def _finished(wanted: Wanted, caller: Mapping[str, str]) -> Wanted:
    """Remove what a job would inherit from the batch job that submits it."""
    stale = [name for name in caller if re.fullmatch(r"(SLURMD?_(?!CONF$)|XOS_BATCH_(?=REQ|STD|COM))\w+", name, re.ASCII)]
    stale = [name for name in stale if name not in wanted.env and "SLURM_JOB_ID" in caller]
    return replace(wanted, setup=f"unset {' '.join(stale)}\n{wanted.setup}") if stale else wanted


def _signal(chosen: Chosen, wall_s: float | None) -> str:
    """Return the shell text for `--signal=[B:]SIGNAL[@SECONDS]`."""
    if not (text := chosen.get("--signal")):
        return ""
    flags, _, rest = text.rpartition(":")
    name, at, seconds = rest.partition("@")
    if flags.upper().strip("BR"):
        raise UsageError(f"--signal={text[:40]} is not valid", "write for example --signal=B:USR1@60")
    signal, before_s = slurm_options.signal_number(name), number(seconds, "--signal", most=65535) if at else SIGNAL_BEFORE_S
    if wall_s is None:
        chosen.ignore("--signal", "the job has no time limit, unless it gets a default or a later one")
    return prologue.signal_lines(wall_s, signal, before_s, to_script="B" in flags.upper())


def _variables(need: Resources, name: str, folder: str, grid: Grid) -> dict[str, str | Word]:
    """Return what Slurm tells a job of itself. The hosts of a parallel job are its parts, whose names resolve in the job."""
    nodes = str(len(need.tasks))
    first, hosts = ("p0", f"p[0-{len(need.tasks) - 1}]") if len(need.tasks) > 1 else (Word("$XOS_NODE"),) * 2
    told: dict[str, str | Word] = {
        "SLURM_JOB_ID": Word("$_raw"), "SLURM_JOBID": Word("$_raw"), "SLURM_JOB_NAME": name, "SLURM_CLUSTER_NAME": Word("$XOS_VO"),
        "SLURM_SUBMIT_DIR": folder, "SLURM_SUBMIT_HOST": grid.host, "SLURM_JOB_USER": Word('"$USER"'), "SLURM_JOB_UID": Word("$(id -u)"),
        "SLURM_JOB_NODELIST": hosts, "SLURM_NODELIST": hosts, "SLURMD_NODENAME": first, "SLURM_JOB_NUM_NODES": nodes, "SLURM_NNODES": nodes,
        "SLURM_TASKS_PER_NODE": hostlists.counts_text(need.tasks),
        "SLURM_CPUS_ON_NODE": str(need.cpus[0]), "SLURM_JOB_CPUS_PER_NODE": hostlists.counts_text(need.cpus),
        "SLURM_NODEID": "0", "SLURM_PROCID": "0", "SLURM_LOCALID": "0", "SLURM_GTIDS": "0", "SLURM_TASK_PID": Word("$$"),
        "SLURM_JOB_START_TIME": Word("$(date +%s)"), "XOS_BATCH_CWD": Word('"$PWD"'),
    }  # fmt: skip
    if wall_s := need.fields["wall_s"]:
        told["SLURM_JOB_END_TIME"] = Word(f"$((SLURM_JOB_START_TIME + {wall_s:.0f}))")
    return told | need.variables


def _array_variables(tasks: str) -> dict[str, str | Word]:
    if not tasks:
        return {}
    parts = ranges(tasks)
    return {
        "SLURM_ARRAY_JOB_ID": Word("$_job"),
        "SLURM_ARRAY_TASK_ID": Word("$_task"),
        "SLURM_ARRAY_TASK_COUNT": str(sum(map(len, parts))),
        "SLURM_ARRAY_TASK_MIN": str(min(one[0] for one in parts)),
        "SLURM_ARRAY_TASK_MAX": str(max(one[-1] for one in parts)),
        "SLURM_ARRAY_TASK_STEP": str(parts[0].step),
    }


def _foreground(chosen: Chosen, name: str, folder: str, caller: Mapping[str, str], grid: Grid) -> Wanted:
    for given in chosen.uses("--begin", "--dependency"):
        raise UsageError(f"{given.name} is not possible on the grid: only jobs of sbatch wait for a time or for other jobs")
    return _allocation(chosen, chosen.get("--job-name") or name, folder, caller, grid)


def salloc(arguments: Sequence[str], folder: str, caller: Mapping[str, str], grid: Grid = NO_GRID) -> Order:
    """Understand `salloc`: a foreground job that runs the command, or a shell, on its first node. Raises UsageError."""
    chosen = SALLOC.parse(arguments)
    job = _foreground(chosen, "".join(chosen.words[:1]).rpartition("/")[2] or "interactive", folder, caller, grid)
    job, quiet = _finished(job, caller), chosen.has("--quiet")
    granted = "" if quiet else prologue.GRANTED
    return Order(replace(job, argv=chosen.words or ["bash"], setup=job.setup + granted), quiet=quiet, notes=chosen.notes())


def srun(arguments: Sequence[str], folder: str, caller: Mapping[str, str], grid: Grid = NO_GRID) -> Order:
    """Understand `srun` outside a job: a foreground job that consists of one step. Raises UsageError."""
    chosen = SRUN.parse(arguments)
    if not chosen.words:
        raise UsageError("no program given", "write: srun [OPTIONS] PROGRAM ARGUMENTS")
    if chosen.has("--jobid"):
        raise UsageError("--jobid is not possible on the grid", "enter a job with `xos run --into JOB -- COMMAND`")
    job = _foreground(chosen, chosen.words[0].rpartition("/")[2], folder, caller, grid)
    chosen.uses("--exact", "--overlap", "--preserve-env")  # the only step has the whole job
    step = [one.option.key + (f"={one.value}" if one.value else "") for one in chosen.uses(*_OF_STEP, "--distribution")]
    is_plain = not step and job.notes.get("tasks") == "1" and not chosen.has("--signal")
    job = _finished(replace(job, env={**job.env, **task_count(1)}) if is_plain else job, caller)
    wanted = replace(job, argv=chosen.words if is_plain else ["srun", *step, "--", *chosen.words])
    quiet, terminal, test_only = (chosen.has(key) for key in ("--quiet", "--pty", "--test-only"))
    return Order(wanted, chosen.notes(), quiet=quiet, terminal=terminal, test_only=test_only)
