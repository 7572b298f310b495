"""The words of `xos run` and `xos sub`, understood once for the agent's fast path and for the Python CLI.

Everything from the program's name on belongs to the program, with or without `--`.
"""

from __future__ import annotations

import argparse
import functools
import re
import time
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, NoReturn

from xtreemos.aem import redirect
from xtreemos.aem.course import BEGIN_S_MAX, CHECK_S
from xtreemos.aem.jobspec import ENV_TOLD, PARTS_MAX, RETRY_MAX, both, check_label
from xtreemos.errors import UsageError
from xtreemos.foundation import filescope, gpus, query, signals
from xtreemos.images.model import MINE, NODE, ImageRef
from xtreemos.names import ARRAY_TASKS_MAX, check_reservation, check_service, check_within

OPTIONS_KEPT = 32
COPIES_MAX = 100
HIDDEN = argparse.SUPPRESS

_DURATION = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h|d)?")
_COUNT = re.compile(r"\d+")
_UNITS_S = {"ms": 0.001, "s": 1.0, "": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


class Parser(argparse.ArgumentParser):
    """argparse that raises instead of leaving the process (the agent must live on)."""

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{self.prog.removeprefix('xos ')}: {message}", f"see `{self.prog} --help`")

    def print_help(self, file: object = None) -> NoReturn:  # noqa: ARG002  # the caller decides where the text goes
        raise HelpWanted(self.format_help())

    def exit(self, status: int = 0, message: str | None = None) -> NoReturn:
        raise UsageError(message or self.prog) if status else HelpWanted(self.format_help())


class HelpWanted(Exception):
    """The user asked for --help; `str()` is the text."""


def command_parser(name: str, description: str, *, json: bool = True, usage: str | None = None) -> Parser:
    """Return a parser with the options that the agent's commands share. `--vo` has chosen the agent before the parser runs."""
    made = Parser(prog=f"xos {name}", description=description, usage=usage)
    if json:
        made.add_argument("--json", action="store_true", help="print the result as JSON")
    made.add_argument("--vo", metavar="VO", help="the VO to use, if you are logged in to several")
    return made


def duration_s(text: str) -> float:
    """Return seconds: `90`, `90s`, `10m`, `2h`, `1d`, `500ms`."""
    found = _DURATION.fullmatch(text)
    if not found:
        raise argparse.ArgumentTypeError(f"{text!r} is no duration; write for example 90s, 10m or 2h")
    return float(found[1]) * _UNITS_S[found[2] or ""]


def size_bytes(text: str) -> int:
    """Return bytes: `512M`, `2G`."""
    value = query.number(text)
    if value is None:
        raise argparse.ArgumentTypeError(f"{text!r} is no size; write for example 512M or 2G")
    return int(value)


def _variable(text: str) -> str:
    name, equals, _value = text.partition("=")
    if not re.match(r"[A-Za-z_][A-Za-z0-9_]*", name):
        raise argparse.ArgumentTypeError(f"{text!r} is no NAME or NAME=VALUE")
    if name in ENV_TOLD:
        raise argparse.ArgumentTypeError(f"{name} is what the node tells the program of itself")
    if name == "PWD" and equals:
        raise argparse.ArgumentTypeError("PWD is the folder that the program starts in; choose it with --cwd")
    return text


def _image(text: str) -> str:
    if not text:
        raise argparse.ArgumentTypeError(f"name an image, or write {NODE}")
    return text


def _gpus(text: str) -> tuple[int, str]:
    try:
        return gpus.parse_request(text)
    except query.BadQuery as error:
        raise argparse.ArgumentTypeError(error.line()) from error


def _query_text(text: str) -> str:
    try:
        query.parse(text)
    except query.BadQuery as error:
        raise argparse.ArgumentTypeError(error.line()) from error
    return text


@dataclass(frozen=True, slots=True)
class RunOptions:
    """What the user wants of a run. `env` rows are NAME=VALUE, or NAME to take the caller's value."""

    argv: list[str]
    vo: str | None = None
    cpus: float | None = None
    memory_bytes: int | None = None
    wall_s: float | None = None
    where: str | None = None
    node: str | None = None
    env: list[str] = field(default_factory=list)
    cwd: str | None = None
    retry: int = 0
    no_stdin: bool = False
    gpus: int | None = None
    """None: as many as `where` demands."""
    gpu_query: str = ""
    remark: str = ""
    """Tells the user of an option that acts otherwise than usual."""
    force_tty: bool | None = None
    times: bool = False
    count: int = 1
    array: bool = False
    """It is one, also if `count` is 1: --count was given."""
    lost_after_s: float | None = None
    again: bool = False
    """`argv` are names of jobs, of which those that failed run once more."""
    keep_s: float | None = None
    drop_connections: bool = False
    file_timeouts: bool = field(default=False, kw_only=True)
    display: bool | None = None
    """None: if the program is one with windows."""
    nodes: int = 0
    """How many parts it has, each on a node of its own; 0: it is no parallel job."""
    each: bool = False
    lose_part: bool = False
    needs: str | None = None
    """A query beside `where` that no user has typed."""
    catalogue: str = ""
    """The catalogue of the grid shell that has supplied these options, as users call it."""
    why: bool = False
    """Only explain where the job would run, with `json` as JSON."""
    json: bool = False
    after: list[str] = field(default_factory=list)
    """Names of jobs, each perhaps with `:ok` or `:any`."""
    always: bool = False
    check: str = ""
    check_s: float = CHECK_S
    notify: list[str] = field(default_factory=list)
    name: str = ""
    """Of the service that it is, with `port`, `share` and `standby`."""
    port: int = 0
    share: str = "owner"
    standby: bool = False
    adopt: bool = False
    into: str | None = None
    part: bool = False
    """It is one more part of the parallel job `into`."""
    reservation: str = ""
    within: str = ""
    """The temporary VO, as NAME or NAME.ID."""
    files: str | None = None
    """The only volumes that it may use, see `filescope.parse`."""
    label: str = ""
    command: str = ""
    """What listings show in place of `argv`, which is a wrapper."""
    at_once: int = 0
    """At most so many tasks of the array run at the same time; 0: no limit."""
    begin_at: float = 0.0
    notes: dict[str, str] = field(default_factory=dict)
    requeue_signal: int = 0
    output: str | None = None
    """The file for both outputs of a detached job, see `redirect`."""
    image: str = ""
    """The name or reference of an image, or `node`. With an image, `argv` may be empty."""
    image_ref: ImageRef | None = None
    """What the agent has resolved that to."""
    back: list[str] = field(default_factory=list)
    """With `--cwd copy`: patterns of the only results to fetch."""
    later: bool = False
    job: str = ""
    """The id that the outbox has given the job."""
    spread: bool = False
    local_shm: bool = False


def _add_spread(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--spread", action="store_true", help="run the programs that the job starts on all nodes within --node and --on")
    add("--local-shm", action="store_true", help="with --spread: do not share POSIX shared memory between these programs")


def check_spread(chosen: RunOptions) -> RunOptions:
    """Return the options unchanged, or raise UsageError if they do not go with `--spread`."""
    if chosen.local_shm and not chosen.spread:
        raise UsageError("--local-shm is for jobs that spread", "add --spread")
    if not chosen.spread:
        return chosen
    if chosen.nodes:
        raise UsageError("--spread starts programs on any node, and --nodes on a fixed set", "choose one")
    if chosen.keep_s is not None:
        raise UsageError("a job with --spread cannot be checkpointed", "use --retry in place of --keep")
    if chosen.gpus:
        raise UsageError("the programs of a job with --spread would not get its GPUs", "start them with `far --gpus N`")
    if chosen.files is not None and not chosen.local_shm:
        raise UsageError("a job with --files cannot reach a volume for shared memory", "add --local-shm")
    if chosen.image_ref is not None:
        raise UsageError("a job with --spread cannot run in an image", "write --image node, and name images in your catalogue")
    return chosen


def _add_sweep(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "-o",
        "--output",
        metavar="FILE",
        help="write standard output and standard error to this file; %%j is the job's id, %%A its array, %%a its index, %%N its node",
    )
    add("--later", action="store_true", help="keep the job in this machine's outbox, and submit it once when there is a network")
    add("--at-once", type=int, metavar="N", help="with --count: run at most N tasks at the same time")
    add("--label", metavar="NAME", help="a name of your choice, which `xos ps` shows and `xos ps --label` selects")
    add("--show-as", default="", metavar="TEXT", help="for programs that submit a wrapper: the command that listings show")
    add("--begin", default="", metavar="TIME", help="do not start before this time: `2h` from now, or `2027-01-31T18:00`")
    add(
        "--note",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="for programs: text that `xos ps --json` returns in `notes`",
    )
    add(
        "--requeue-signal",
        type=int,
        default=0,
        metavar="N",
        help="queue the job again, under the same id, when signal N has ended it",
    )


def _sweep(found: Any) -> dict[str, Any]:
    """Return what the options of `_add_sweep` change in RunOptions."""
    if not hasattr(found, "at_once"):
        return {}
    if found.at_once is not None and found.count is None and not found.again:
        raise UsageError("--at-once limits the tasks of an array", "add --count N")
    if found.at_once is not None and not 1 <= found.at_once <= ARRAY_TASKS_MAX:
        raise UsageError(f"--at-once {found.at_once} is not between 1 and {ARRAY_TASKS_MAX}")
    label = "" if found.label is None else check_label(found.label)
    if not 0 <= found.requeue_signal <= signals.SIGNAL_MAX:
        raise UsageError(f"--requeue-signal {found.requeue_signal} is no signal")
    notes = dict(note.partition("=")[::2] for note in found.note)
    later = {"begin_at": _begin_at(found.begin), "notes": notes, "requeue_signal": found.requeue_signal, "later": found.later}
    is_array = (found.count or found.copies or 1) > 1
    output = None if found.output is None else redirect.check(found.output, is_array=is_array)
    return {"output": output, "at_once": found.at_once or 0, "label": label, "command": found.show_as, **later}


def _begin_at(text: str) -> float:
    """Return the time of `--begin`. This is not left to argparse, whose results are cached."""
    if not text:
        return 0.0
    try:
        at = time.time() + duration_s(text) if _DURATION.fullmatch(text) else datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        raise UsageError(f"--begin {text[:40]} is no time", "write for example 2h or 2027-01-31T18:00") from None
    if at > time.time() + BEGIN_S_MAX:
        raise UsageError(f"a start time lies at most {BEGIN_S_MAX / 86400:g} days ahead")
    return max(at, 0.0)


def _add_service(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--name",
        default="",
        metavar="NAME",
        help="make the job a service: other jobs and `xos forward` reach its --port by this name",
    )
    add("--port", type=int, default=0, metavar="PORT", help="the port on which the service listens")
    add(
        "--share",
        default="owner",
        metavar="WHO",
        help="who may connect to the service: owner (default), group:NAME, vo, or world, which lets a node's owner expose it publicly",
    )
    add("--copies", type=int, metavar="N", help="run N replicas of the service under one name, and restart each one when it ends")
    add(
        "--standby",
        action="store_true",
        help="run one instance of the service; after a node failure, a replacement starts once the old instance's lease has expired",
    )


def _service(found: Any) -> dict[str, Any]:
    """Return what the options of a service change in RunOptions."""
    if not hasattr(found, "name") or not (
        found.name or found.port or found.copies is not None or found.standby or found.share != "owner"
    ):
        return {}
    if not found.name or not 0 < found.port < 65536:
        raise UsageError("a service needs a name and a port", "write for example --name wiki --port 8080")
    if not re.fullmatch(r"owner|vo|world|group:[a-z0-9_-]{1,64}", found.share):
        raise UsageError(f"--share {found.share[:64]} is none of owner, group:NAME, vo and world")
    if (
        found.count is not None
        or found.nodes
        or (found.copies is not None and (found.standby or not 1 <= found.copies <= COPIES_MAX))
    ):
        raise UsageError(f"a service has 1 to {COPIES_MAX} --copies, or --standby; neither --count nor --nodes")
    kept = {"always": True, "count": found.copies or 1, "array": found.copies is not None} if found.copies or found.standby else {}
    return {"name": check_service(found.name), "port": found.port, "share": found.share, "standby": found.standby, **kept}


def _add_course(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--after",
        action="append",
        default=[],
        metavar="JOB[:any]",
        help="start after this job or array has succeeded (:ok, the default), has ended in any way (:any), has failed (:failed) or has started (:started); with :each, every task waits for the success of the task with its index; may be repeated",
    )
    add("--always", action="store_true", help="restart the job whenever it ends or its node fails, until `xos kill`")
    add(
        "--check",
        default="",
        metavar="COMMAND",
        help="with --always: a health check that runs beside the job; three consecutive failures restart the job",
    )
    add(
        "--check-every",
        type=duration_s,
        default=CHECK_S,
        metavar="TIME",
        help="the interval and timeout of the health check (default: 10s)",
    )
    add(
        "--notify",
        action="append",
        default=[],
        metavar="URL|ADDRESS",
        help="when the job ends, post to this URL or send mail to this address through XOS_SMTP; may be repeated",
    )


def _add_lost_after(made: Parser) -> None:
    made.add_argument(
        "--lost-after",
        type=duration_s,
        metavar="TIME",
        help="give the job up, or retry it, when its node has been unreachable this long (default: $XOS_LOST_AFTER, else 1h; less with --retry or --keep)",
    )


def _add_why(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--why",
        action="store_true",
        help="start nothing: show what the job needs, which node would run it, and why the others would not",
    )
    add("--json", action="store_true", help="with --why: print the explanation as JSON")


def _why(found: Any) -> dict[str, Any]:
    """Return what the options of `_add_why` change in RunOptions."""
    if getattr(found, "json", False) and not found.why:
        raise UsageError("--json is for the output of --why", "add --why, or put --json behind the program's name")
    return {"why": True, "json": found.json} if getattr(found, "why", False) else {}


def _add_image(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--image",
        type=_image,
        metavar="NAME|REF",
        help="run in this image (see `xos image`); `mine`: with this machine's software, `node`: with the node's; the default is XOS_IMAGE, then `xos vo image`",
    )


def _add_within(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--within", metavar="NAME", help="run in this temporary VO (see `xos vo temporary`); the job ends with it")


def _add_folder(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--cwd",
        metavar="DIR",
        help="the working directory; `home` is your home in the grid, `new` is a new empty directory, and `copy` is a copy of this folder, whose results come back",
    )
    parser.add_argument(
        "--back", action="append", default=[], metavar="PATTERN", help="with --cwd copy: fetch only these results; may be repeated"
    )


def _add_files(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--files",
        action="append",
        metavar="VOLUME:ro|rw,...",
        help="give the job only these volumes, for example results:rw,home:ro, or `none`; may be repeated",
    )
    parser.add_argument(
        "--file-timeouts",
        action="store_true",
        help="let file calls fail after 15 to 30 s when a file server is unreachable; by default they wait",
    )


def _add_common(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-n", "--no-stdin", action="store_true", help="give the program no standard input (like ssh -n)")
    parser.add_argument("--cpus", type=float, metavar="N", help="book N cores and limit the job to them; fractions are allowed")
    parser.add_argument("--memory", type=size_bytes, metavar="SIZE", help="the memory limit, for example 2G")
    parser.add_argument("--gpus", type=_gpus, default=(0, ""), metavar="N[:EXPR]", help="book N GPUs, such as 1 or '2:memory>=40G'")
    parser.add_argument("--time", type=duration_s, metavar="TIME", help="the wall-clock limit, for example 90s, 10m, 2h")
    parser.add_argument(
        "--on",
        type=_query_text,
        action="append",
        metavar="EXPR",
        help="use only nodes that match this query, for example 'cpus>=8 and arch==x86_64'; if repeated, all must hold",
    )
    parser.add_argument("--node", metavar="NAME", help="run on this node, or on any machine of this cluster")
    _add_files(parser)
    parser.add_argument(
        "--reservation", metavar="ID", help="run in this reservation (see `xos reserve`); the job ends when the reservation does"
    )
    parser.add_argument("--vo", metavar="VO", help="the VO to use, if you are logged in to several")
    parser.add_argument(
        "--env",
        "-e",
        type=_variable,
        action="append",
        default=[],
        metavar="NAME[=VALUE]",
        help="set an environment variable, without VALUE to its local value; may be repeated",
    )
    _add_folder(parser)
    parser.add_argument(
        "--retry",
        type=int,
        nargs="?",
        const=3,
        default=0,
        metavar="N",
        help="if the node fails, start the job again on another node, at most N times (default: 3)",
    )
    parser.add_argument(
        "--keep",
        type=duration_s,
        nargs="?",
        const=0.0,
        metavar="TIME",
        help="checkpoint the job at this interval; if its node fails, restore the latest checkpoint on another node",
    )
    parser.add_argument(
        "--nodes", type=int, metavar="N", help="run a parallel job with N parts, p0 to pN-1, on N nodes; part p0 runs the program"
    )
    parser.add_argument(
        "--each", action="store_true", help="with --nodes: run the program in every part (the default for torchrun)"
    )
    parser.add_argument(
        "--lose-part", action="store_true", help="with --nodes: continue when a part other than p0 fails or is lost"
    )
    parser.add_argument(
        "--drop-connections",
        action="store_true",
        help="allow migration even while the job has network connections, which are then closed",
    )
    parser.add_argument("--adopt", action="store_true", help="adopt descendant jobs whose parent has ended")


@functools.cache  # making one costs a tenth of a start
def parser(name: str) -> Parser:
    """Return the parser of `xos run` or `xos sub`."""
    if name == "run":
        made = Parser(
            prog="xos run",
            usage="xos run [OPTIONS] [--] PROGRAM [ARGUMENTS]",
            description="Run a program on a node of the VO as if it were local.",
        )
        made.add_argument(
            "-t",
            "--tty",
            dest="tty",
            action="store_true",
            default=None,
            help="allocate a remote terminal even if standard input or output is not a terminal",
        )
        made.add_argument(
            "--into",
            metavar="JOB",
            help="run inside one of your running jobs, sharing its processes, network and working directory",
        )
        made.add_argument(
            "--part", action="store_true", help="with --into: run as an additional part of that parallel job, on any node"
        )
        made.add_argument("-T", "--no-tty", dest="tty", action="store_false", help="do not allocate a remote terminal")
        made.add_argument(
            "-X",
            dest="display",
            action="store_true",
            default=None,
            help="forward your X11 display; the program gets full access to it",
        )
        made.add_argument(
            "-x", dest="display", action="store_false", help="do not forward your X11 display, even to a graphical program"
        )
        made.add_argument(
            "--times",
            action="store_true",
            help="when the program ends, print its real, user and system time, like `time -p`",
        )
        _add_why(made)
        _add_lost_after(made)
    else:
        made = Parser(
            prog="xos sub",
            usage="xos sub [OPTIONS] [--] PROGRAM [ARGUMENTS]",
            description="Submit a detached job, which keeps running after you log out, and print its id.",
        )
        made.add_argument(
            "--count", type=int, metavar="N", help="submit an array of N tasks; each finds its index, from 0, in XOS_INDEX"
        )
        made.add_argument(
            "--again",
            action="store_true",
            help="take jobs or arrays in place of a program, and resubmit those that failed; tasks keep their XOS_INDEX",
        )
        _add_sweep(made)
        _add_spread(made)
        _add_course(made)
        _add_service(made)
        made.add_argument(
            "--lost-after",
            type=duration_s,
            metavar="TIME",
            help="retry the job, or end it as lost, when its node has been unreachable this long (default: 23s to 10m before a retry, else 1h)",
        )
    _add_image(made)
    _add_within(made)
    _add_common(made)
    return made


@functools.cache
def _actions(parser: argparse.ArgumentParser) -> dict[str, argparse.Action]:
    return {option: action for action in parser._actions for option in action.option_strings}  # noqa: SLF001  # no public way to ask


@functools.lru_cache(OPTIONS_KEPT)
def _understand(name: str, words: tuple[str, ...]) -> argparse.Namespace:
    """Have argparse read options: the same ones come again and again, and it is slow."""
    return parser(name).parse_args(words)


def split(parser: argparse.ArgumentParser, words: list[str]) -> tuple[list[str], list[str]]:
    """Split our options from the program and its arguments, of which not one word may be touched (argparse would drop a `--`)."""
    takes = _actions(parser)
    at = 0
    while at < len(words):
        word = words[at]
        if word == "--":
            return words[:at], words[at + 1 :]
        if not word.startswith("-") or word == "-":
            break
        action = takes.get(word)
        if action is None or action.nargs == 0:  # unknown, or --option=value, or a flag: one word
            at += 1
        elif action.nargs == "?":
            value = _DURATION if action.type is duration_s else _COUNT
            at += 2 if at + 1 < len(words) and value.fullmatch(words[at + 1]) else 1
        else:
            at += 1 + (action.nargs if isinstance(action.nargs, int) else 1)
    return words[:at], words[at:]


def _split_names(parser: argparse.ArgumentParser, ours: list[str], rest: list[str]) -> tuple[list[str], list[str]]:
    """Split options from names of jobs, which have none of their own: so options may stand behind them, too."""
    names = []
    while rest:
        names.append(rest[0])
        more, rest = split(parser, rest[1:])
        ours = ours + more
    return ours, names


def own_words(name: str, words: list[str]) -> list[str]:
    """Return the options of `xos run` (or `sub`) without the program and its arguments."""
    return _own_and_other(name, words)[0]


def _own_and_other(name: str, words: list[str]) -> tuple[list[str], list[str]]:
    ours, rest = split(parser(name), words)
    return _split_names(parser(name), ours, rest) if "--again" in ours else (ours, rest)


def _check_parts(found: Any) -> None:
    if getattr(found, "part", False) and (not found.into or found.retry or found.keep is not None):
        raise UsageError("--part needs --into JOB, and takes neither --retry nor --keep")
    if found.nodes is None and (found.each or found.lose_part):
        raise UsageError("--each and --lose-part are for parallel jobs", "add --nodes N")
    if found.nodes is not None and not 1 <= found.nodes <= PARTS_MAX:
        raise UsageError(f"--nodes {found.nodes} is not between 1 and {PARTS_MAX}")
    if found.nodes and found.keep is not None and (found.lose_part or found.drop_connections):
        raise UsageError("a parallel job with --keep takes neither --lose-part nor --drop-connections")
    if found.nodes and (
        found.node or getattr(found, "into", None) or (found.retry and found.keep is None and not hasattr(found, "count"))
    ):
        raise UsageError(
            "a parallel job takes neither --node nor --into, and --retry only with --keep or `xos sub`",
            "choose its nodes with --on",
        )


def parse(name: str, words: list[str]) -> RunOptions:
    """Understand the words behind `xos run` (or `sub`).

    Raises:
        UsageError: they are off; the text says how. HelpWanted: --help was given.
    """
    ours, argv = _own_and_other(name, words)
    found: Any = _understand(name, tuple(ours))
    if not argv and getattr(found, "again", False):
        raise UsageError("xos sub --again: no job given", "write: xos sub --again JOB...")
    if not argv and found.image in (None, NODE, MINE):
        raise UsageError(f"xos {name}: no program given", f"write: xos {name} [OPTIONS] -- PROGRAM ARGUMENTS")
    asked = getattr(found, "count", None)
    count = 1 if asked is None else int(asked)
    if not 1 <= count <= ARRAY_TASKS_MAX:
        raise UsageError(f"--count {count} is not between 1 and {ARRAY_TASKS_MAX}")
    if count > 1 and any(row.partition("=")[0] == "XOS_INDEX" for row in found.env):
        raise UsageError("XOS_INDEX is each task's own number with --count", "give your variable another name")
    _check_parts(found)
    where = None if found.on is None else query.all_of(found.on)
    chosen = RunOptions(
        argv=argv,
        vo=found.vo,
        cpus=found.cpus,
        memory_bytes=found.memory,
        wall_s=found.time,
        where=both(where, gpus.nodes_with(*found.gpus)) if found.gpus[0] else where,
        gpus=min(found.gpus[0], gpus.GPUS_MAX) or None,
        gpu_query=found.gpus[1],
        node=found.node,
        image=found.image or "",
        env=list(found.env),
        cwd=found.cwd or None,
        back=list(found.back),
        retry=found.retry,
        no_stdin=bool(found.no_stdin),
        force_tty=getattr(found, "tty", None),
        display=getattr(found, "display", None),
        times=bool(getattr(found, "times", False)),
        count=count,
        array=asked is not None,
        lost_after_s=getattr(found, "lost_after", None),
        again=bool(getattr(found, "again", False)),
        after=list(getattr(found, "after", ())),
        always=getattr(found, "always", False),
        check=getattr(found, "check", ""),
        check_s=getattr(found, "check_every", CHECK_S),
        notify=list(getattr(found, "notify", ())),
        keep_s=found.keep,
        drop_connections=found.drop_connections,
        file_timeouts=found.file_timeouts,
        nodes=found.nodes or 0,
        each=found.each or (bool(found.nodes) and "".join(argv[:1]).rpartition("/")[2] == "torchrun"),
        lose_part=found.lose_part,
        adopt=found.adopt,
        spread=getattr(found, "spread", False),
        local_shm=getattr(found, "local_shm", False),
        files=None if found.files is None else filescope.joined(found.files),
        into=getattr(found, "into", None),
        part=getattr(found, "part", False),
        within="" if found.within is None else check_within(found.within),
        reservation="" if found.reservation is None else check_reservation(found.reservation),
    )
    return _with_keep_as_retry(name, replace(check_spread(chosen), **_service(found), **_sweep(found), **_why(found)))


def _with_keep_as_retry(name: str, chosen: RunOptions) -> RunOptions:
    """A job with a GPU cannot be saved. A parallel job in the foreground has no `--retry`, and starts anew only by `--keep`."""
    if chosen.keep_s is None or not gpus.count_in(chosen.where):
        return chosen
    remark = "a job with a GPU cannot be saved, so --keep acts as --retry: it starts anew if its node fails"
    if chosen.nodes and name == "run":
        return replace(chosen, remark=remark)
    return replace(chosen, keep_s=None, retry=chosen.retry or RETRY_MAX, remark=remark)
