"""The words of `xos run` and `xos sub`, understood once for the agent's fast path and for the Python CLI.

Everything from the program's name on belongs to the program, with or without `--`. The options are in `definition/table.py`.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import re
from typing import Any, NoReturn

from xtreemos.aem.definition import conflicts, table, values
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.errors import UsageError
from xtreemos.images.model import MINE, NODE
from xtreemos.names import array_of, is_job

OPTIONS_KEPT = 32
HIDDEN = argparse.SUPPRESS
RunOptions = JobDefinition
duration_s, size_bytes = values.duration_s, values.size_bytes

_COUNT = re.compile(r"\d+")
_DESCRIPTIONS = {
    "run": "Run a program on a node of the VO as if it were local.",
    "sub": "Submit a detached job, which keeps running after you log out, and print its id.",
}
_ABBREVIATIONS = {
    "xos run": {
        "--cpus": "--c",
        "--env": "--e",
        "--files": "--f",
        "--into": "--i",
        "--lose-part": "--l",
        "--no-stdin": "--no-s",
        "--node": "--nod",
        "--retry": "--r",
    },
    "xos sub": {
        "--help": "--h",
        "--count": "--co",
        "--env": "--e",
        "--files": "--f",
        "--image": "--i",
        "--no-stdin": "--no-",
        "--node": "--n",
        "--notify": "--not",
        "--on": "--o",
        "--port": "--p",
        "--retry": "--r",
        "--share": "--sh",
        "--within": "--w",
    },
    "xos ps": {"--vo": "--v"},
    "xos reserve": {"--at": "--a"},
}
"""The shortest abbreviation that a release accepted for an option, where a later option has made it ambiguous."""


class Parser(argparse.ArgumentParser):
    """argparse that raises instead of leaving the process (the agent must live on)."""

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{self.prog.removeprefix('xos ')}: {message}", f"see `{self.prog} --help`")

    def _get_option_tuples(self, option_string: str) -> Any:
        """Argparse calls this for the options that an abbreviation matches. One that a release accepted keeps its meaning."""
        matches = super()._get_option_tuples(option_string)
        shortest = _ABBREVIATIONS.get(self.prog, {})
        return [one for one in matches if one[1] in shortest and option_string.startswith(shortest[one[1]])] or matches

    def format_help(self, *, complete: bool = True, columns: int | None = None) -> str:
        from xtreemos.helptext import from_argparse, layout

        return layout.render(from_argparse.page_of(self), complete=complete, columns=columns)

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


@functools.cache  # making one costs a tenth of a start
def parser(name: str) -> Parser:
    """Return the parser of `xos run` or `xos sub`. Its results have only the options that were given."""
    made = Parser(prog=f"xos {name}", usage=f"xos {name} [OPTIONS] [--] PROGRAM [ARGUMENTS]", description=_DESCRIPTIONS[name])
    for option in (one for one in table.OPTIONS if one.only in (None, name)):
        how: dict[str, Any] = {"action": "store_const", "const": option.bare is None}
        if option.metavar:
            how = {"action": "append" if option.join else "store", "type": option.read, "metavar": option.metavar}
            how |= {} if option.bare is None else {"nargs": "?", "const": option.bare}
        flags = filter(None, (option.short, option.shown))
        made.add_argument(*flags, dest=option.field, default=argparse.SUPPRESS, help=option.help, **how)
        if option.name:
            made.add_argument(option.flag, dest=option.field, default=argparse.SUPPRESS, help=HIDDEN, **how)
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
            value = values.DURATION if action.type is duration_s else _COUNT
            at += 2 if at + 1 < len(words) and value.fullmatch(words[at + 1]) else 1
        else:
            at += 1 + (action.nargs if isinstance(action.nargs, int) else 1)
    return words[:at], words[at:]


def _job_names(word: str) -> list[str]:
    """Split a quoted list of jobs, such as "$tasks". An empty word stays, so that it is refused."""
    return word.split() or [word]


class JobList(argparse.Action):
    """Stores the arguments that name jobs."""

    def __call__(
        self, _parser: argparse.ArgumentParser, namespace: argparse.Namespace, words: Any, _option: str | None = None
    ) -> None:
        """Store each name by itself."""
        setattr(namespace, self.dest, [name for word in words for name in _job_names(word)])


def _split_names(parser: argparse.ArgumentParser, ours: list[str], rest: list[str]) -> tuple[list[str], list[str]]:
    """Split options from names of jobs, which have none of their own: so options may stand behind them, too."""
    names = []
    while rest:
        names += _job_names(rest[0])
        more, rest = split(parser, rest[1:])
        ours = ours + more
    return ours, names


def own_words(name: str, words: list[str]) -> list[str]:
    """Return the options of `xos run` (or `sub`) without the program and its arguments."""
    return _own_and_other(name, words)[0]


def _own_and_other(name: str, words: list[str]) -> tuple[list[str], list[str]]:
    ours, rest = split(parser(name), words)
    if "--again" in ours:
        return _split_names(parser(name), ours, rest)
    while rest and words[len(ours)] != "--" and (count := _count_further_awaited(parser(name), ours, rest)):
        words = [*ours[:-1], " ".join([ours[-1], *rest[:count]]), *rest[count:]]
        ours, rest = split(parser(name), words)
    return ours, rest


def _count_further_awaited(parser: argparse.ArgumentParser, ours: list[str], rest: list[str]) -> int:
    """Count the words at the start of `rest` that continue the list of a final `--after`, as in an unquoted `--after $tasks`.

    A program's name can have the form of a job id (`jupyterlaunch`). Such a word therefore counts as a job only if a `--` marks
    the program, or if it is a task of the same array as the word before it.
    """
    if ours[-2:-1] != ["--after"] and not "".join(ours[-1:]).startswith("--after="):
        return 0
    jobs = list(itertools.takewhile(is_job, (word.partition(":")[0] for word in rest)))
    options, program = split(parser, rest[len(jobs) :])
    if len(jobs) + len(options) + len(program) < len(rest):  # `split` has dropped a `--`
        return len(jobs)
    array = array_of(ours[-1].removeprefix("--after=").partition(":")[0])
    return len(list(itertools.takewhile(lambda job: array_of(job) == array, jobs)))


def parse(name: str, words: list[str]) -> JobDefinition:
    """Understand the words behind `xos run` (or `sub`).

    Raises:
        UsageError: they are off; the text says how. HelpWanted: --help was given.
    """
    ours, argv = _own_and_other(name, words)
    fields, given = fields_of(name, ours), fields_named(name, ours)
    if "nodes" in fields and "".join(argv[:1]).rpartition("/")[2] == "torchrun":
        fields["each"] = True
    chosen = JobDefinition(argv, given=given, **fields)
    if not argv and chosen.again:
        raise UsageError("xos sub --again: no job given", "write: xos sub --again JOB...")
    if not argv and chosen.image in ("", NODE, MINE):
        raise UsageError(f"xos {name}: no program given", f"write: xos {name} [OPTIONS] -- PROGRAM ARGUMENTS")
    return conflicts.settled(chosen, detached=name == "sub") if given else chosen


def fields_named(name: str, words: list[str]) -> tuple[str, ...]:
    """Return the `Option.field` of each of these options. Raises UsageError."""
    return tuple(vars(_understand(name, tuple(words))))


def fields_of(name: str, words: list[str]) -> dict[str, Any]:
    """Return the fields that these options set, without judging their combination. Raises UsageError."""
    return table.fields_of(vars(_understand(name, tuple(words))))
