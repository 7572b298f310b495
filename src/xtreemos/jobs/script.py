"""What a job of a program's does on its node, as text for `sh -s`: its number, variables and files first, then the program in place of the shell.

File names and variables may hold what is known only there: `Word` is a piece of shell in which these are set:

    $_job   the job's number, of a task that of its array      $_raw   a number of its own for each task
    $_task  the task's number in its array                     $_index, $_count  its place there from 0, and how many there are
    $_dir   a private folder in memory; set only in `Wanted.setup`
"""

from __future__ import annotations

import itertools
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from xtreemos.aem.definition import prologue
from xtreemos.aem.definition.labels import BATCH_SYSTEMS, NUMBERED_KINDS
from xtreemos.aem.definition.wrappers import (
    FOLDER,
    NUMBER,
    PERSONAL_FOLDER,
    SHORT_NUMBER,
    STREAMS_VARIABLE,
    TASK,
)
from xtreemos.errors import JSON_ERRORS, UsageError
from xtreemos.foundation.demands import BadArgument, Demands, checked
from xtreemos.foundation.gpus import ORDER, VISIBLE, count_in
from xtreemos.jobs.model import SCRIPT_VARIABLE, Label, ranges

_OF_BOOKING = (VISIBLE, ORDER)
"""Without a sandbox, other values would lead a job to cards that it has not booked."""
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_LITERAL = re.compile(r"""(?:"\$\(\[ -d )?((?:'[^']*'|"[^"$`\\]*"|[\w@%+=:,./-])*)(\S?)""")
"""The literal beginning of a word, also of a result of `inside`, and the word's next character."""
_NO_OPTIONS = {"count": "use the argument tasks", "nodes": "use the argument nodes"} | dict.fromkeys(("again", "why", "help"), "it describes no job")


class Word(str):
    """A word of shell, quoted where it must be."""

    __slots__ = ()


def word(text: str | Word) -> Word:
    """Return text as a word of shell."""
    return text if isinstance(text, Word) else Word(shlex.quote(text))


def inside(path: str | Word, name: str | Word) -> Word:
    """Return the file `path`, or `name` in it if it is a folder on the node."""
    path, name = word(path), word(name)
    return Word(f'"$([ -d {path} ] && printf %s/%s {path} {name} || printf %s {path})"')


@dataclass(frozen=True, kw_only=True)
class Wanted:
    """The description of a job to submit. A field that is None gets the grid's default.

    `cpus`, `memory`, `gpus` and `on` mean the same as the options of `xos sub`. Paths are those of the job's node, and
    relative ones start from `cwd`, which is by default your current directory. `xos logs` shows the output that goes to
    no file.
    """

    argv: Sequence[str] = field(kw_only=False)
    """The program and its arguments; with `text` only the arguments."""
    text: str | None = None
    """A program's text in place of its name: it begins with `#!` and its interpreter, or is one for `sh`."""
    name: str = ""
    kind: str = "python"
    tasks: str = ""
    """An array: the numbers of its tasks, as `0-9` or `1,5,7-9`."""
    env: Mapping[str, str | Word] = field(default_factory=dict)
    """Variables beside those of who submits."""
    inherit: bool = True
    """With the variables of who submits."""
    cwd: str | None = None
    stdin: str | Word | None = None
    stdout: str | Word | None = None
    stderr: str | Word | None = None
    """None: with standard output if that is a file."""
    append: bool = False
    cpus: float | None = None
    memory: str | int | None = None
    """Bytes, or a size such as "2G"."""
    gpus: int = 0
    on: str | None = None
    """An expression that selects the nodes. `memory_bytes` and `where` are the older names of `memory` and `on`."""
    memory_bytes: int | None = None
    wall_s: float | None = None
    where: str | None = None
    node: str | None = None
    reservation: str | None = None
    """The id of one of yours."""
    files: str | None = None
    """The only volumes that it gets, as for `xos sub --files`: "results:rw,home:ro"."""
    retry: int = 0
    after: Sequence[str] = ()
    """What it waits for, each as for `xos sub --after`."""
    nodes: int = 1
    """More than one makes it a parallel job: the program runs in part 0, and `cpus` and `memory_bytes` are those of each part."""
    at_once: int = 0
    """At most so many tasks of the array run at the same time; 0: no limit."""
    begin_at: float | None = None
    """It does not start before this time, in seconds since 1970."""
    setup: str = ""
    """Shell commands that run before the program, when its variables are set and its files are open."""
    notes: Mapping[str, str] = field(default_factory=dict)
    """Short texts that come back in `Job.notes`. A grid of an earlier release drops them, and also the next two fields."""
    shown_as: str = ""
    """The command that `xos ps` shows."""
    requeue_signal: int = 0
    """When this signal has ended the program, the job is queued again under the same id."""
    image: str | None = None
    """The image in which it runs, as for `xos sub --image`."""
    within: str | None = None
    """The temporary VO in which it runs."""
    gpu_query: str = ""
    """What each of its GPUs must match, such as "memory>=40G". Without a count of GPUs it gets one."""
    lost_after_s: float | None = None
    """How long its node may be unreachable before the job is retried or lost, as for `xos sub --lost-after`."""
    options: Mapping[str, object] = field(default_factory=dict)
    """Any other options of `xos sub`, by their names: `{"checkpoint-every": "10m"}`. True is an option without a value; a list repeats one."""

    def __post_init__(self) -> None:
        """Refuse arguments of the wrong type. Raises BadArgument."""
        for name, words in (("argv", self.argv), ("after", self.after)):
            if isinstance(words, str | bytes) and words:
                raise BadArgument(f"{name} is a list of words, not one string", f"write {words.split()!r:.80}")
        if not isinstance(self.argv, Sequence) or not all(isinstance(one, str | os.PathLike) for one in self.argv):
            raise BadArgument(f"argv is a list of strings and paths, not {self.argv!r:.80}")
        if any(isinstance(one, os.PathLike) for one in self.argv):
            object.__setattr__(self, "argv", [os.fspath(one) for one in self.argv])
        for name in ("cwd", "stdin", "stdout", "stderr"):
            if isinstance(path := getattr(self, name), os.PathLike):
                object.__setattr__(self, name, os.fspath(path))
        if not isinstance(self.tasks or "", str):
            raise BadArgument(f'tasks is a string such as "0-9", not {self.tasks!r:.60}')
        if wrong := [name for name, value in self.env.items() if value and not isinstance(value, str)]:
            raise BadArgument(f"env[{wrong[0]!r}] is a string, not {self.env[wrong[0]]!r:.60}")
        if isinstance(self.wall_s, str):
            raise BadArgument(f"wall_s is a number of seconds, not {self.wall_s!r:.60}")
        if not isinstance(self.options, Mapping) or not all(isinstance(key, str) for key in self.options):
            raise BadArgument(f'options is a dict such as {{"checkpoint-every": "10m"}}, not {self.options!r:.60}')
        for key, (name, hint) in itertools.product(self.options, _NO_OPTIONS.items()):
            if name.startswith(key) and key != "node":  # `xos` accepts abbreviations
                raise BadArgument(f"options cannot have {key!r}", hint)
        self.demands()

    def demands(self) -> Demands:
        """Return the cores, memory and nodes that the job asks for, however they were spelt."""
        return checked(cpus=self.cpus, memory=self.memory, memory_bytes=self.memory_bytes, gpus=self.gpus, on=self.on, where=self.where)

    @property
    def label(self) -> Label:
        """What `xos ps` shows."""
        return Label(self.kind, self.name or (self.argv[0].rpartition("/")[2] if self.argv else "script"), self.tasks)


def script(wanted: Wanted, *, foreground: bool = False, is_personal: bool = False) -> str:
    """Write what `sh -s` reads. It is one compound command, so that it is read whole before it changes its own standard input.

    A `foreground` job gets the text in a variable instead, and keeps the streams for which `wanted` names no file.
    `is_personal`: the job is for a personal grid.

    Raises:
        UsageError: a variable has a name that no shell takes, or a text has a NUL byte.
    """
    lines = [f"unset {JSON_ERRORS} {SCRIPT_VARIABLE} {STREAMS_VARIABLE}\n"]  # an agent of an earlier release passes the first on to the job
    is_driven = wanted.nodes > 1 and not foreground
    lines += ["_driven=$XOS_DRIVER _s=${XOS_DRIVER:-$XOS_JOB}\n" if is_driven else "_driven= _s=$XOS_JOB\n", NUMBER]
    if wanted.kind in NUMBERED_KINDS:
        lines.append(SHORT_NUMBER)
    if wanted.tasks:
        parts = ranges(wanted.tasks)
        lines.append(f"set -- {' '.join(f'{one.start} {one.step} {len(one)}' for one in parts)}\n_i=$_index _count={sum(map(len, parts))}\n{TASK}")
    for name, value in wanted.env.items():
        if not _NAME.fullmatch(name):
            raise UsageError(f"{name!r} cannot be the name of a variable")
        if not (is_personal and name in _OF_BOOKING and count_in(wanted.demands().on)):
            lines.append(f"export {name}={word(value)}\n")
    program = " ".join(map(word, wanted.argv))
    if wanted.text is not None or wanted.setup:
        lines.append(PERSONAL_FOLDER if is_personal else FOLDER)
    if wanted.text is not None:
        file = f'"$_dir"/{word(f"{wanted.kind}_script")}'
        lines.append(f"cat >{file} {here_document(wanted.text)}[ $? = 0 ] || exit\n")
        program = f"{_interpreter(wanted.text)} {file} {program}".rstrip()
    files = f"exec <{word(wanted.stdin or '/dev/null')} || exit\n" if wanted.stdin or not foreground else ""
    files += _outputs(wanted)
    if wanted.kind in BATCH_SYSTEMS:
        files = prologue.until_logs_open(wanted.kind) + _log_folders(wanted) + files + prologue.LOGS_OPEN
    text = f"{{\n{''.join(lines)}{files}{wanted.setup}\nexec {program}\n}}\n"
    if "\0" in text:
        raise UsageError("the job's script, arguments or variables contain a NUL byte", "submit a text file")
    return text


def stream_files(wanted: Wanted) -> list[str]:
    """Return the paths of a job's input and outputs. `%` replaces the rest of a path that only the node can complete."""
    found = (_LITERAL.match(word(one)) for one in (wanted.stdin, wanted.stdout, wanted.stderr) if one)
    return ["".join(shlex.split(one[1])) + "%" * len(one[2]) for one in found if one]


def _log_folders(wanted: Wanted) -> str:
    """Create the folders of a job's output files."""
    files = dict.fromkeys(word(one) for one in (wanted.stdout, wanted.stderr) if one)
    return "".join(f"_f={file}{prologue.MAKE_FOLDER}" for file in files if "/" in file)


def _outputs(wanted: Wanted) -> str:
    """Open the output files of a job; one that cannot be opened ends it, and says so in what `xos logs` shows."""
    to = ">>" if wanted.append else ">"
    lines = []
    if wanted.stdout is not None:
        lines.append(f"exec {to}{word(wanted.stdout)} || exit\n")
    if wanted.stderr is not None:
        lines.append("exec 2>&1\n" if wanted.stderr == wanted.stdout else f"exec 2{to}{word(wanted.stderr)} || exit\n")
    elif wanted.stdout is not None:
        lines.append("exec 2>&1\n")
    return "".join(lines)


def _interpreter(text: str) -> str:
    """Return what the first line names, as the kernel reads it: a program and at most one argument."""
    first = text.partition("\n")[0].rstrip()
    return " ".join(shlex.quote(part) for part in first[2:].strip().split(None, 1)) if first.startswith("#!") else "sh"


def here_document(text: str) -> str:
    """Return the redirection that gives a command this text as its input, up to the end of its last line."""
    end = "_END"
    while end in text:
        end += "_"
    newline = "" if text.endswith("\n") else "\n"
    return f"<<'{end}'\n{text}{newline}{end}\n"
