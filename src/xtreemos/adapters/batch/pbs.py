"""`qsub` of PBS Pro, OpenPBS and Torque as a job of the grid. Pure.

Source: the PBS Professional reference guide and Torque's manual pages, and the calls of Nextflow, Parsl, PSI/J and Dask.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from xtreemos.adapters.batch import gridlines, words
from xtreemos.adapters.batch.moments import posix_at
from xtreemos.adapters.batch.options import Chosen, Table, ignored, number, obeyed, refused
from xtreemos.adapters.batch.slurm_options import priority, spread
from xtreemos.adapters.batch.words import NO_GRID, PARTITION, Grid, Order, clock_s, size_bytes
from xtreemos.aem.definition import prologue
from xtreemos.errors import UsageError
from xtreemos.jobs.script import Wanted, Word, inside, word
from xtreemos.names import CPUS_MAX, PARTS_MAX

VERSION: Final = "pbs_version = xos"
QSUB: Final = Table(
    "qsub",
    "[OPTIONS] [SCRIPT [ARGUMENTS]]",
    obeyed(
        "--help, --version, -N=, -o=, -e=, -j=, -l=, -J=, -t=, -V, -v=, -S=, -d -w=, -r=, -z, -W=, -a=, -q=, -A=, -P=, -C=, -F="
    ),
    ignored("-M=, -m=", "no mail is sent; see `xos sub --notify`"),
    obeyed("-h, -p="),
    ignored("-k=, -R=", "the output is written to its files while the job runs, and is kept"),
    ignored("-c=", "see `xos checkpoint`"),
    ignored("-u=", "a job runs as the user who submits it"),
    ignored("-n", "other jobs may run on the same node; say -l mem and -l ncpus"),
    refused("-I, -X", "for a terminal use `xos run -- bash`"),
    takes_program=True,
    version=VERSION,
)
_NO_MEANING: Final = ("cput", "pcput", "file", "nice", "naccesspolicy")
_NODE_FILE: Final = 'export PBS_NODEFILE="$_dir/nodes"\n'
_PLACEHOLDER: Final = r"\^array_index\^|\$\{\w+\}|\$\w+"


@dataclass(slots=True)
class _Chunk:
    """`count` equal sets of resources, each of which must lie on one node."""

    count: int = 1
    cpus: int = 0
    ranks: int = 0
    gpus: int = 0
    host: str = ""
    memory: dict[str, int] = field(default_factory=dict)

    def memory_bytes(self) -> int:
        """Return the limit: of the whole before that of each process, and of real memory before that of virtual memory."""
        each = self.cpus or 1
        limits = (self.memory.get(name, 0) * times for name, times in (("mem", 1), ("pmem", each), ("vmem", 1), ("pvmem", each)))
        return next(filter(None, limits), 0)


@dataclass(slots=True)
class _Asked:
    """All values of `-l`. `job` has those outside any chunk. `scatter`: every chunk needs a node of its own."""

    chunks: list[_Chunk] = field(default_factory=list)
    job: _Chunk = field(default_factory=_Chunk)
    scatter: bool = False
    wall_s: float | None = None
    threads: int = 0


def qsub(arguments: Sequence[str], text: str, folder: str, caller: Mapping[str, str], grid: Grid = NO_GRID) -> Order:
    """Understand a command line of `qsub` with the script `text`, called in `folder` by a process with the variables `caller`.

    Raises:
        UsageError: an option is unknown, wrong, or not possible on the grid.
    """
    typed = QSUB.parse(arguments)
    path, prefix = "".join(typed.words[:1]), typed.get("-C", caller.get("PBS_DPREFIX", "#PBS"))
    found = words.directives(text if prefix else "", prefix, path or "standard input")
    chosen = QSUB.parse(arguments, found.words)
    chosen.remark(*found.remarks)
    chosen.uses("-C")
    array = chosen.one_of("-J", "-t")
    tasks, at_once = words.array_of(array.value if array else "")
    more = _attributes(chosen)
    name = chosen.get("-N") or path.rpartition("/")[2] or "STDIN"
    need, ranks, told = _needs(chosen, grid)
    queue = chosen.get("-q").partition("@")[0] or PARTITION
    if queue != PARTITION:
        chosen.ignore(f"-q {queue[:80]}", words.ONE_QUEUE)
    joined = chosen.choice("-j", ("n", "oe", "eo"))
    out, err = (
        _file(chosen, letter, name, folder, tasks) if joined != other else None for letter, other in (("o", "eo"), ("e", "oe"))
    )
    begin_at = posix_at(chosen.get("-a"), grid.now_at) if chosen.has("-a") else 0.0
    labels = {"partition": queue, "account": chosen.get("-A") or chosen.get("-P")}
    wanted = Wanted(
        [*chosen.words[1:], *_split(chosen.get("-F"))],
        text=words.has_interpreter(text, chosen.get("-S").partition("@")[0]),
        name=name,
        kind="pbs",
        tasks=tasks,
        at_once=at_once or number(more.get("max_run_subjobs", "0"), "-W max_run_subjobs"),
        env={**words.listed_variables(chosen, caller), **_variables(name, tasks, folder, queue, caller, grid), **told},
        inherit=chosen.has("-V"),
        cwd=chosen.get("-d") or "home",
        stdout=out or err,
        stderr=err if out else None,
        retry=3 if chosen.choice("-r", ("n", "y")) == "y" else 0,
        after=words.awaited(more.get("depend", "").split(","), tasks, grid),
        begin_at=begin_at if begin_at > grid.now_at else None,
        setup=prologue.environment("pbs", len(ranks)) + prologue.host_file(ranks) + _NODE_FILE + _umask(more.get("umask")),
        notes=words.recorded(chosen, words.limits(need, (need["cpus"] or 1) * need["nodes"]) | labels),
        shown_as=" ".join(["qsub", *chosen.words])[:200],
        options=words.queue_options(is_held=chosen.has("-h"), priority=priority(chosen.get("-p", "0"), "-p")),
        **need,
    )
    wait, quiet = more.get("block", "").lower() == "true", chosen.has("-z")
    of_grid = gridlines.options_in(text, path or "standard input", chosen, "#PBS")
    return Order(gridlines.applied(wanted, of_grid), chosen.notes(), quiet=quiet, wait=wait)


def submitted(order: Order, job: int) -> str:
    """Return the line that `qsub` prints."""
    return f"{job}{'[]' if order.wanted.tasks else ''}.{PARTITION}"


def _split(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise UsageError(f"-F: {str(error).lower()}") from error


def _attributes(chosen: Chosen) -> dict[str, str]:
    """Return the values of `-W` by name; all dependencies are joined under `depend`."""
    found: dict[str, str] = {}
    for part in chosen.items("-W"):
        name, _, value = ("depend", "", part) if part.startswith("after") else part.partition("=")
        if name in ("group_list", "sandbox"):
            chosen.ignore(f"-W {name}", "a job runs with all your groups, in your home")
        elif name not in ("depend", "block", "umask", "max_run_subjobs"):
            raise UsageError(f"-W {part[:80]} is not possible on the grid")
        found[name] = f"{found.get(name, '')},{value}" if name == "depend" else value
    return found


def _umask(mask: str | None) -> str:
    if mask is not None and not re.fullmatch(r"0?[0-7]{1,3}", mask):
        raise UsageError(f"-W umask={mask[:40]} is no octal mask")
    return "" if mask is None else f"umask {mask}\n"


def _file(chosen: Chosen, letter: str, name: str, folder: str, tasks: str) -> Word:
    """Return where an output goes: by default into the folder of `qsub`; a host before the path has no meaning."""
    default = Word(word(f"{name}.{letter}") + ('$_job."$_task"' if tasks else "$_job"))
    path = re.sub(r"^[^/:]*:", "", chosen.get(f"-{letter}"))
    values: dict[str, str | Word] = {"PBS_JOBID": Word('"$PBS_JOBID"'), "PBS_JOBNAME": name, "PBS_O_WORKDIR": folder}
    values |= {"HOME": Word('"$HOME"'), "PBS_O_HOME": Word('"$HOME"'), "USER": Word('"$USER"'), "HOSTNAME": Word('"$XOS_NODE"')}
    per_task = dict.fromkeys(("PBS_ARRAYID", "PBS_ARRAY_INDEX") if tasks else (), Word('"$_task"'))
    known = {form: value for key, value in (values | per_task).items() for form in (f"${key}", f"${{{key}}}")}
    known |= {"^array_index^": Word('"$_task"')} if tasks else {}
    used = re.findall(_PLACEHOLDER, path)
    is_absolute = re.match(r"/|\$\{?(HOME|PBS_O_HOME|PBS_O_WORKDIR)\b", path)
    file = Word(("" if is_absolute else word(f"{folder}/" if path else folder)) + words.file_word(path, known, _PLACEHOLDER))
    is_shared = bool(tasks and path) and not any(known.get(one) in ('"$_task"', '"$PBS_JOBID"') for one in used) and path[-1] != "/"
    is_torque = is_shared and chosen.has("-t") and path != "/dev/null"
    words.check_file(chosen, path, [one for one in used if one not in known], is_shared=is_shared and not is_torque)
    if is_torque:  # Torque appends the task's number to the name of a file
        return Word(f'"$([ -d {file} ] && printf %s/%s {file} {default} || printf %s-%s {file} "$_task")"')
    return inside(file, default)


def _asked(chosen: Chosen) -> _Asked:
    """Read `-l`: `select=2:ncpus=4:mem=4gb+1:ncpus=1`, `nodes=2:ppn=4`, `walltime=1:00:00`, `mem=4gb`."""
    asked = _Asked()
    for item in chosen.items("-l"):
        name, _, value = item.partition("=")
        if name in ("select", "nodes"):
            asked.chunks = [_chunk(chosen, asked, text) for text in value.split("+")]
            asked.scatter = asked.scatter or name == "nodes"
        elif name == "place":
            asked.scatter = asked.scatter or "scatter" in value
            if "excl" in value:
                chosen.ignore("-l place=excl", "other jobs may run on the same node; say -l mem and -l ncpus")
        else:
            for part in re.split(r":(?=[A-Za-z])", item):
                _set(chosen, asked, asked.job, part)
    return asked


def _chunk(chosen: Chosen, asked: _Asked, text: str) -> _Chunk:
    first, *parts = re.split(r":(?=[A-Za-z])", text)
    chunk = _Chunk()
    if first[:1].isdigit():
        chunk.count = number(first, "the count in -l select or -l nodes", least=1, most=int(CPUS_MAX))
    else:
        parts.insert(0, first if "=" in first else f"host={first}")
    for part in parts:
        _set(chosen, asked, chunk, part)
    return chunk


def _set(chosen: Chosen, asked: _Asked, chunk: _Chunk, part: str) -> None:
    name, equals, value = part.partition("=")
    if name in ("host", "vnode"):
        chunk.host = words.host_name(value)
    elif name in ("ppn", "ncpus"):
        chunk.cpus = number(value, f"-l {name}", most=int(CPUS_MAX))
    elif name == "procs":  # processes, wherever there is room
        asked.chunks = [_Chunk(number(value, "-l procs", least=1, most=int(CPUS_MAX)), cpus=1)]
    elif name == "mpiprocs":
        chunk.ranks = number(value, "-l mpiprocs", most=int(CPUS_MAX))
    elif name == "ompthreads":
        asked.threads = number(value, "-l ompthreads")
    elif name in ("mem", "pmem", "vmem", "pvmem"):
        chunk.memory[name] = size_bytes(value, "b") or 0
    elif name == "walltime":
        asked.wall_s = clock_s(value) or None
    elif name in ("gpus", "ngpus"):
        chunk.gpus = number(value, f"-l {name}")
    elif name in _NO_MEANING or not equals:
        chosen.ignore(f"-l {name[:40]}", "the grid has no such limit or property")
    else:
        raise UsageError(
            f"-l {part[:80]}: the grid does not know {name[:40]}", "choose nodes by their tags: xos sub --on 'tags==TAG'"
        )


def _needs(chosen: Chosen, grid: Grid) -> tuple[dict[str, Any], list[int], dict[str, str]]:
    """Return fields of `Wanted`, the lines of the node file for each node, and variables. All nodes get the limits of the largest."""
    asked = _asked(chosen)
    job, total = asked.job, sum(chunk.count for chunk in asked.chunks) or 1
    if total > CPUS_MAX:
        raise UsageError(f"a job has at most {CPUS_MAX:g} chunks")
    chunks = [chunk for chunk in asked.chunks or [_Chunk()] for _ in range(chunk.count)]
    for chunk in asked.chunks or chunks:
        chunk.cpus, chunk.gpus, chunk.host = chunk.cpus or job.cpus, chunk.gpus or job.gpus, chunk.host or job.host
        chunk.ranks = chunk.ranks or job.ranks
        chunk.memory |= {name: -(-size // (1 if name[0] == "p" else total)) for name, size in job.memory.items()}
    hosts = list(dict.fromkeys(chunk.host for chunk in chunks))
    if len(hosts) > 1 and "" in hosts:
        raise UsageError("-l names the hosts of only some chunks", "name all of them, or none")
    conditions = [words.among(hosts)] if len(hosts) > 1 else []
    bounds = range(len(hosts), (len(hosts) if hosts[0] else min(total, PARTS_MAX)) + 1)
    largest = max(chunk.cpus or 1 for chunk in chunks)
    if asked.scatter and not hosts[0]:
        nodes = total
    else:
        nodes = words.node_count(
            bounds, lambda count: (-(-total // count) * largest, 0), lambda: [(cores, 0) for cores in words.cores_of(grid, None)]
        )
    if nodes > PARTS_MAX:
        raise UsageError(f"a job has at most {PARTS_MAX} nodes")
    left = iter(chunks)
    groups = [[next(left) for _ in range(count)] for count in spread(total, nodes)]
    cpus = max(sum(chunk.cpus or 1 for chunk in group) for group in groups)
    conditions += [f"gpus>={gpus}"] if (gpus := max(sum(chunk.gpus for chunk in group) for group in groups)) else []
    need = {
        "nodes": nodes,
        "cpus": cpus if cpus > 1 or chunks[0].cpus else None,
        "memory_bytes": max(sum(chunk.memory_bytes() for chunk in group) for group in groups) or None,
        "wall_s": asked.wall_s,
        "node": hosts[0] or None if len(hosts) == 1 else None,
        "where": words.both(conditions),
    }
    ranks, each = [sum(chunk.ranks or chunk.cpus or 1 for chunk in group) for group in groups], str(chunks[0].cpus or 1)
    told = {"PBS_NUM_NODES": str(nodes), "PBS_NUM_PPN": str(cpus), "PBS_NP": str(sum(ranks)), "NCPUS": each}
    return need, ranks, told | ({"OMP_NUM_THREADS": str(asked.threads)} if asked.threads else {})


def _variables(name: str, tasks: str, folder: str, queue: str, caller: Mapping[str, str], grid: Grid) -> dict[str, str | Word]:
    """Return what PBS tells a job of itself."""
    job = Word(f'"$_job[$_task].{PARTITION}"' if tasks else f'"$_job.{PARTITION}"')
    told: dict[str, str | Word] = {"PBS_JOBID": job, "PBS_JOBNAME": name, "PBS_ENVIRONMENT": "PBS_BATCH", "PBS_NODENUM": "0"}
    told |= {"PBS_QUEUE": queue, "PBS_O_QUEUE": queue, "PBS_O_WORKDIR": folder, "PBS_O_HOST": grid.host}
    if tasks:
        told |= {"PBS_ARRAY_INDEX": Word("$_task"), "PBS_ARRAYID": Word("$_task"), "PBS_ARRAY_ID": Word(f'"$_job[].{PARTITION}"')}
    return told | {f"PBS_O_{one}": caller[one] for one in ("HOME", "PATH", "LOGNAME", "SHELL", "LANG") if one in caller}
