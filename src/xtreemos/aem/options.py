"""The words of `xos run` and `xos sub`, understood once for the agent's fast path and for the Python CLI.

Everything from the program's name on belongs to the program, with or without `--`.
"""

from __future__ import annotations

import argparse
import functools
import re
from dataclasses import dataclass, field, replace
from typing import Any, NoReturn

from xtreemos.aem.course import CHECK_S
from xtreemos.aem.jobspec import ENV_TOLD, PARTS_MAX, both
from xtreemos.errors import UsageError
from xtreemos.foundation import filescope, query
from xtreemos.names import ARRAY_TASKS_MAX, check_reservation, check_service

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

    def exit(self, status: int = 0, message: str | None = None) -> NoReturn:
        raise UsageError(message or self.prog) if status else HelpWanted(self.format_help())


class HelpWanted(Exception):
    """The user asked for --help; `str()` is the text."""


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
    display: bool | None = None
    """None: if the program is one with windows."""
    nodes: int = 0
    """How many parts it has, each on a node of its own; 0: it is no parallel job."""
    each: bool = False
    lose_part: bool = False
    needs: str | None = None
    """A query beside `where` that no user has typed."""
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
    files: str | None = None
    """The only volumes that it may use, see `filescope.parse`."""


def _add_service(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--name", default="", metavar="NAME", help="it is a service: jobs and `xos forward` reach its --port by this name")
    add("--port", type=int, default=0, metavar="PORT", help="on which it listens")
    add("--share", default="owner", metavar="WHO", help="who may connect: owner (the default), group:NAME, vo, or world: also where an owner exposes it")
    add("--copies", type=int, metavar="N", help="keep N of it alive under the one name")
    add("--standby", action="store_true", help="keep one alive, and never two: the next starts when this one is surely dead")


def _service(found: Any) -> dict[str, Any]:
    """Return what the options of a service change in RunOptions."""
    if not hasattr(found, "name") or not (found.name or found.port or found.copies is not None or found.standby or found.share != "owner"):
        return {}
    if not found.name or not 0 < found.port < 65536:
        raise UsageError("a service needs a name and a port", "write for example --name wiki --port 8080")
    if not re.fullmatch(r"owner|vo|world|group:[a-z0-9_-]{1,64}", found.share):
        raise UsageError(f"--share {found.share[:64]} is none of owner, group:NAME, vo and world")
    if found.count is not None or found.nodes or (found.copies is not None and (found.standby or not 1 <= found.copies <= COPIES_MAX)):
        raise UsageError(f"a service has 1 to {COPIES_MAX} --copies, or --standby; neither --count nor --nodes")
    kept = {"always": True, "count": found.copies or 1, "array": found.copies is not None} if found.copies or found.standby else {}
    return {"name": check_service(found.name), "port": found.port, "share": found.share, "standby": found.standby, **kept}


def _add_course(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--after", action="append", default=[], metavar="JOB[:any]", help="start when this job or array has ended well (:ok), or anyhow (:any); may be repeated")
    add("--always", action="store_true", help="start it again whenever it ends or its node dies, until `xos kill`")
    add("--check", default="", metavar="COMMAND", help="with --always: run this beside it; after three failures in a row it starts again")
    add("--check-every", type=duration_s, default=CHECK_S, metavar="TIME", help="how often, and how long a check may take (10s)")
    add("--notify", action="append", default=[], metavar="URL|ADDRESS", help="when it has ended, post to this URL, or mail to this address by XOS_SMTP")


def _add_common(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-n", "--no-stdin", action="store_true", help="give the program no standard input (like ssh -n)")
    parser.add_argument("--cpus", type=float, metavar="N", help="cores the program may use, fractions allowed")
    parser.add_argument("--memory", type=size_bytes, metavar="SIZE", help="memory limit, for example 2G")
    parser.add_argument("--gpus", type=int, default=0, metavar="N", help="only nodes with so many GPUs; the program sees all of its node")
    parser.add_argument("--time", type=duration_s, metavar="TIME", help="wall-clock limit, for example 90s, 10m, 2h")
    parser.add_argument(
        "--on", type=_query_text, action="append", metavar="EXPR", help="only nodes that match, for example 'cpus>=8 and arch==x86_64'; if repeated, all must hold"
    )
    parser.add_argument("--node", metavar="NAME", help="this node and no other")
    parser.add_argument("--files", action="append", metavar="VOLUME:ro|rw,...", help="the only volumes that it gets, for example results:rw,home:ro; or none; may be repeated")
    parser.add_argument("--reservation", metavar="ID", help="in what `xos reserve` holds for you; it ends with that")
    parser.add_argument("--vo", metavar="VO", help="the VO, if you are logged in to several")
    parser.add_argument(
        "--env", "-e", type=_variable, action="append", default=[], metavar="NAME[=VALUE]", help="set a variable; may be repeated"
    )
    parser.add_argument(
        "--cwd", metavar="DIR", help="start in this folder; `home`: your home in the grid; `new`: an empty folder of the job's own"
    )
    parser.add_argument(
        "--retry", type=int, nargs="?", const=3, default=0, metavar="N", help="start again elsewhere if the node dies (3 times)"
    )
    parser.add_argument(
        "--keep", type=duration_s, nargs="?", const=0.0, metavar="TIME", help="save it so often, and go on from there elsewhere if the node dies"
    )
    parser.add_argument("--nodes", type=int, metavar="N", help="a parallel job: N parts on N nodes, p0 to pN-1, of which p0 runs the program")
    parser.add_argument("--each", action="store_true", help="each part runs the program, as torchrun does without this")
    parser.add_argument("--lose-part", action="store_true", help="a parallel job goes on when another part than p0 fails or is lost")
    parser.add_argument("--drop-connections", action="store_true", help="it may move though it has connections to others, which end then")
    parser.add_argument("--adopt", action="store_true", help="jobs below it whose parent has ended become its children")


@functools.cache  # making one costs a tenth of a start
def _parser(name: str) -> Parser:
    if name == "run":
        parser = Parser(
            prog="xos run",
            usage="xos run [OPTIONS] [--] PROGRAM [ARGUMENTS]",
            description="Run a program on a node of the VO as if it were local.",
        )
        parser.add_argument(
            "-t",
            "--tty",
            dest="tty",
            action="store_true",
            default=None,
            help="a terminal on the far side even if only one side is one",
        )
        parser.add_argument("--into", metavar="JOB", help="beside a running job of yours: with its processes, its network and its folder")
        parser.add_argument("--part", action="store_true", help="with --into: as one more part of that parallel job, on any node")
        parser.add_argument("-T", "--no-tty", dest="tty", action="store_false", help="no terminal on the far side")
        parser.add_argument("-X", dest="display", action="store_true", default=None, help="its windows open on your X11 display, all of which it can see")
        parser.add_argument("-x", dest="display", action="store_false", help="it does not get your display, though it is a program with windows")
        parser.add_argument(
            "--times",
            action="store_true",
            help="at the end print real, user and sys seconds of the program itself, as `time -p` does",
        )
    else:
        parser = Parser(
            prog="xos sub",
            usage="xos sub [OPTIONS] [--] PROGRAM [ARGUMENTS]",
            description="Submit a program that runs detached; prints its job id.",
        )
        parser.add_argument(
            "--count", type=int, metavar="N", help="submit N jobs; each finds its number in XOS_INDEX, from 0"
        )
        parser.add_argument(
            "--again",
            action="store_true",
            help="instead of a program name jobs or arrays: what failed of them runs once more, as it was, tasks with the same XOS_INDEX",
        )
        _add_course(parser)
        _add_service(parser)
        parser.add_argument(
            "--lost-after",
            type=duration_s,
            metavar="TIME",
            help="a job whose node is silent for so long ends as lost (1h); one with --retry starts elsewhere after 23s",
        )
    _add_common(parser)
    return parser


@functools.cache
def _actions(parser: argparse.ArgumentParser) -> dict[str, argparse.Action]:
    return {option: action for action in parser._actions for option in action.option_strings}  # noqa: SLF001  # no public way to ask


@functools.lru_cache(OPTIONS_KEPT)
def _understand(name: str, words: tuple[str, ...]) -> argparse.Namespace:
    """Have argparse read options: the same ones come again and again, and it is slow."""
    return _parser(name).parse_args(words)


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
    return split(_parser(name), words)[0]


def _check_parts(found: Any) -> None:
    if getattr(found, "part", False) and (not found.into or found.retry or found.keep is not None):
        raise UsageError("--part needs --into JOB, and takes neither --retry nor --keep")
    if found.nodes is None and (found.each or found.lose_part):
        raise UsageError("--each and --lose-part are for parallel jobs", "add --nodes N")
    if found.nodes is not None and not 1 <= found.nodes <= PARTS_MAX:
        raise UsageError(f"--nodes {found.nodes} is not between 1 and {PARTS_MAX}")
    if found.nodes and found.keep is not None:
        raise UsageError("a parallel job takes no --keep", "save it by `xos checkpoint JOB`")
    if found.nodes and (found.node or getattr(found, "into", None) or (found.retry and not hasattr(found, "count"))):
        raise UsageError("a parallel job takes neither --node nor --into, and --retry only by `xos sub`", "choose its nodes with --on")


def parse(name: str, words: list[str]) -> RunOptions:
    """Understand the words behind `xos run` (or `sub`).

    Raises:
        UsageError: they are off; the text says how. HelpWanted: --help was given.
    """
    parser = _parser(name)
    ours, argv = split(parser, words)
    if "--again" in ours:
        ours, argv = _split_names(parser, ours, argv)
    found: Any = _understand(name, tuple(ours))
    if not argv and getattr(found, "again", False):
        raise UsageError("xos sub --again: no job given", "write: xos sub --again JOB...")
    if not argv:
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
        where=both(where, f"gpus>={found.gpus}") if found.gpus > 0 else where,
        node=found.node,
        env=list(found.env),
        cwd=found.cwd or None,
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
        nodes=found.nodes or 0,
        each=found.each or (bool(found.nodes) and argv[0].rpartition("/")[2] == "torchrun"),
        lose_part=found.lose_part,
        adopt=found.adopt,
        files=None if found.files is None else filescope.joined(found.files),
        into=getattr(found, "into", None),
        part=getattr(found, "part", False),
        reservation="" if found.reservation is None else check_reservation(found.reservation),
    )
    return replace(chosen, **_service(found))
