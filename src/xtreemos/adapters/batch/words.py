"""What the submit commands of all batch systems share: directives in scripts, sizes, times, dependencies and file names. Pure."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from xtreemos.adapters.batch.options import Chosen, number
from xtreemos.adapters.batch.slurm_options import variables_of
from xtreemos.errors import UsageError
from xtreemos.foundation.documents import BadDocument, plain_spaces
from xtreemos.jobs.model import Job, ranges
from xtreemos.jobs.script import Wanted, Word, word
from xtreemos.names import SHORT_NUMBERS, name_of_number

PARTITION: Final = "grid"
"""There are no queues: this name is shown where a program wants one."""
ONE_QUEUE: Final = f"all nodes are in one queue, {PARTITION}; the name is only recorded"
NOTES_BYTES_MAX: Final = 220
"""What a job's notes may take beside the label of a parallel job."""
_UNITS: Final = {"b": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}
_CONDITIONS: Final = {"after": "started", "afterok": "ok", "afterany": "any", "afternotok": "failed", "aftercorr": "each"}


@dataclass(frozen=True, slots=True)
class Grid:
    """What a submission may need to know beyond its command line. The functions are called only if it does."""

    nodes: Callable[[str | None], Sequence[Mapping[str, Any]]] = lambda _where: ()
    """The rows of `xos nodes` that match a query."""
    jobs: Callable[[], Sequence[Job]] = tuple
    now_at: float = 0.0
    host: str = "localhost"
    all_nodes: Callable[[], Sequence[Mapping[str, Any]]] = tuple
    """The rows of `xos nodes --all`, which include the nodes that are down."""
    half_life_s: Callable[[], float | None] = lambda: None
    """Of past use; None if the caller cannot read it."""
    hidden: Callable[[], str] = str
    """Why `jobs` lacks some live jobs of the user; "" if it lacks none."""


NO_GRID: Final = Grid()


@dataclass(frozen=True, slots=True)
class Order:
    """What a command line asks for: the job, and how its submission is told."""

    wanted: Wanted
    notes: tuple[str, ...] = ()
    parsable: bool = False
    quiet: bool = False
    wait: bool = False
    test_only: bool = False
    terminal: bool = False


class Directives(NamedTuple):
    """The options in a script's comments, and a warning for each line that looks like a directive and is none."""

    words: list[str]
    remarks: list[str]


def directives(text: str, prefix: str, name: str = "script") -> Directives:
    """Read comments such as `#SBATCH -n 1`, which count until the first command of a script. Raises BadDocument."""
    found, has_begun = Directives([], []), False
    for line_number, raw in enumerate(text.split("\n"), 1):
        line = plain_spaces(raw)
        rest = line.lstrip().removeprefix(prefix)
        if rest == line.lstrip() or not rest.strip():
            has_begun = has_begun or line.lstrip()[:1] not in ("", "#")
        elif line.startswith(prefix) and rest[0] in " \t-" and not has_begun:
            try:
                found.words.extend(shlex.split(rest, comments=True))
            except ValueError as error:
                raise BadDocument(
                    f"{name}:{line_number}: {str(error).lower()} in {line.strip()[:80]}", "quote the value"
                ) from error
        elif re.search(r"^\w*\s*-", rest) and not found.remarks:
            why = "directives end at the first command" if has_begun else f"a directive begins its line with `{prefix} `"
            found.remarks.append(f"{name}:{line_number} and any later line like it are not read ({why})")
    return found


def array_of(text: str) -> tuple[str, int]:
    """Return the tasks of `1-9:2%3`, and how many may run at once (0: all). Raises UsageError."""
    tasks, percent, limit = text.replace("[", "").replace("]", "").partition("%")
    if text:
        ranges(tasks)
    return tasks, number(limit, "% in an array") if percent else 0


def awaited(dependencies: Iterable[str], tasks: str = "", grid: Grid = NO_GRID) -> list[str]:
    """Return dependencies such as `afterok:12:13_4` and `afterany:14[].grid` as values of `xos sub --after`. Raises UsageError."""
    after = []
    for one in filter(None, dependencies):
        kind, *names = one.split(":") if not one[:1].isdigit() else ("afterany", *one.split(":"))
        condition = _CONDITIONS.get(kind.replace("startarray", "").removesuffix("array"))
        if condition is None or not names or "?" in one or "+" in one:
            hint = "there are after, afterok, afterany, afternotok and aftercorr, without `?` and without delays"
            raise UsageError(f"the dependency {one[:80]} is not possible on the grid", hint)
        after += [f"{_job_name(name, tasks if condition == 'each' else None, grid)}:{condition}" for name in names]
    return after


def _job_name(text: str, same_tasks: str | None, grid: Grid) -> str:
    """Return the grid's name of `12`, `12_3` or `12[3].grid`. With `same_tasks` it must be an array of these tasks."""
    found = re.fullmatch(r"([0-9]{1,19})(?:_\*|\[\]|_([0-9]{1,15})|\[([0-9]{1,15})\])?(?:\.[\w.-]+)?", text)
    if found is None or (int(found[1]) >> 45 and int(found[1]) >> 60 != 1):
        raise UsageError(f"{text[:40]!r} in a dependency is no job id")
    array, task = int(found[1]), found[2] or found[3]
    name = str(array) if array in SHORT_NUMBERS else name_of_number(array)  # the agent looks a short number up
    if task is None and same_tasks is None:
        return name
    if same_tasks is None and array in SHORT_NUMBERS:  # the agent also finds the tasks that the caller cannot list
        return f"{array}_{int(task or 0)}"
    members = [job for job in grid.jobs() if job.array_number == array]
    if not members and (why := grid.hidden()):
        raise UsageError(f"the tasks of {text} are not known here: {why}", "use afterok on the whole array")
    if same_tasks is not None:
        own = [index for one in ranges(same_tasks) for index in one] if same_tasks else [-1]
        if task is not None or own != _task_numbers(members)[: len(own)]:
            raise UsageError(
                f"the tasks of {text} and of this job do not correspond", "submit both arrays with the same task numbers"
            )
        return name
    for job in members:
        if job.task == int(task or 0):
            return job.id
    raise UsageError(f"there is no task {text}")


def _task_numbers(members: Sequence[Job]) -> list[int]:
    """Return the task numbers of the array that these jobs belong to, in the order of submission."""
    return [index for one in ranges(members[0].label.tasks) for index in one] if members and members[0].label.tasks else []


def node_count(bounds: range, needs: Callable[[int], tuple[int, int]], sizes: Callable[[], Sequence[tuple[float, int]]]) -> int:
    """Return the fewest nodes within `bounds` on which a job fits, or the lower bound if the grid has no such nodes.

    `needs` returns the cores and GPUs that the job needs on each of so many nodes, and `sizes` those that the grid's nodes have.
    """
    found = sizes() if len(bounds) > 1 else ()
    for count in bounds[: len(found)]:
        cpus, gpus = needs(count)
        if sum(cores >= cpus and cards >= gpus for cores, cards in found) >= count:
            return count
    return bounds[0]


def cores_in(row: Mapping[str, Any]) -> float:
    """Return how many cores the node of a row of `xos nodes` offers to jobs."""
    return (row.get("ledger") or {}).get("cores") or row.get("cpus") or 0


def cores_of(grid: Grid, where: str | None) -> list[float]:
    """Return how many cores each matching node offers to jobs."""
    return [cores_in(row) for row in grid.nodes(where)]


def recorded(chosen: Chosen, values: Mapping[str, object]) -> dict[str, str]:
    """Return the notes by which listings show and filter a job. The first have priority; what has no room is named."""
    notes: dict[str, str] = {}
    for name, value in values.items():
        if value and len(repr(notes | {name: str(value)}).encode(errors="replace")) <= NOTES_BYTES_MAX and str(value).isprintable():
            notes[name] = str(value)
        elif value and name != "comment":
            chosen.ignore(f"the {name}", "too long to be recorded")
        elif value and (room := NOTES_BYTES_MAX - len(repr(notes)) - 20) > 0:
            notes[name] = re.sub(r"[^ -&(-\[\]-~]", "?", str(value))[:room]
    return notes


def limits(need: Mapping[str, Any], cpus: int) -> dict[str, object]:
    """Return the notes for the limits of a job; `need` has fields of `Wanted`, and `cpus` is the sum over all nodes."""
    memory_mib = -(-(need["memory_bytes"] or 0) // (1 << 20))
    return {"cpus": cpus, "nodes": need["nodes"] > 1 and need["nodes"], "mem": memory_mib, "time": int(need["wall_s"] or 0)}


def queue_options(*, is_held: bool, priority: int) -> dict[str, object]:
    """Return the `Wanted.options` for a job's hold and priority."""
    return {name: value for name, value in {"hold": is_held, "priority": priority}.items() if value}


def size_bytes(text: str, unit: str) -> int | None:
    """Return bytes of `4G`, `500mb` or, in the system's own `unit`, `4000`; None for 0, which means no limit."""
    found = re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]{1,9})?)([bkmgt]?)(?:i?b)?", text.lower())
    if found is None:
        raise UsageError(f"{text[:40]!r} is no size", "write for example 4G")
    return int(float(found[1]) * _UNITS[found[2] or unit]) or None


def clock_s(text: str) -> float:
    """Return seconds of `[[H:]M:]S`."""
    if not re.fullmatch(r"[0-9]{1,9}(:[0-9]{1,9}){0,2}", text):
        raise UsageError(f"{text[:40]!r} is no time", "write for example 1:30:00")
    return float(sum(int(part) * 60**place for place, part in enumerate(reversed(text.split(":")))))


def file_word(pattern: str, known: Mapping[str, str | Word], found: str) -> Word:
    """Return a file's name as a word of the job's shell.

    Args:
        pattern: as its user wrote it.
        known: what each placeholder stands for.
        found: a regular expression for placeholders; what is found and not known stays as it is.
    """
    pieces = re.split(f"({found})", pattern)
    return Word("".join(word(known.get(piece, piece)) for piece in pieces if piece))


def check_file(chosen: Chosen, pattern: str, unknown: Iterable[str], *, is_shared: bool) -> None:
    """Warn of placeholders that stay as they are, and of a file that all tasks of an array would overwrite."""
    if names := ", ".join(unknown):
        chosen.remark(f"{names} in {pattern} is no placeholder, and stays as it is")
    if is_shared and pattern != "/dev/null":
        chosen.remark(f"all tasks of the array write to {pattern} and overwrite each other; put the task's number into the name")


def has_interpreter(text: str, shell: str | None) -> str:
    """Return a script that names its interpreter: the `shell` of an option, else its own, else bash."""
    return text if text.startswith("#!") and not shell else f"#!{shell or '/bin/bash'}\n{text}"


def taken(named: Mapping[str, str | None], caller: Mapping[str, str]) -> dict[str, str | Word]:
    """Return the values of variables; one without a value has the caller's, or is not set."""
    return {name: caller[name] if value is None else value for name, value in named.items() if value is not None or name in caller}


def listed_variables(chosen: Chosen, caller: Mapping[str, str]) -> dict[str, str | Word]:
    """Return the variables of every `-v NAME=VALUE,NAME`."""
    return taken({name: value for text in chosen.all("-v") for name, value in variables_of(text).items()}, caller)


def host_name(text: str) -> str:
    """Return the name of a node or tag, which is safe in a query. Raises UsageError."""
    if not re.fullmatch(r"[A-Za-z0-9_.:+-]{1,255}", text):
        raise UsageError(f"{text[:80]!r} is no name of a node")
    return text


def among(hosts: Iterable[str]) -> str:
    """Return a query for these nodes."""
    return "(" + " or ".join(f"node=={host_name(host)}" for host in hosts) + ")"


def both(conditions: Iterable[str]) -> str | None:
    """Return a query for nodes that fulfil all conditions, None if there are none."""
    return " and ".join(conditions) or None
