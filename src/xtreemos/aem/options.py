"""The words of `xos run` and `xos sub`, understood once for the agent's fast path and for the Python CLI.

Everything from the program's name on belongs to the program, with or without `--`. The options are in `definition/table.py`.
"""

from __future__ import annotations

import argparse
import dataclasses
import functools
import itertools
import re
from collections.abc import Container, Sequence
from typing import Any, NoReturn

import xtreemos.foundation.pinning  # noqa: F401  # first: it refuses a process of release 0.4 or older
from xtreemos.aem.definition import advice, conflicts, refusals, spelling, table, values
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.definition.spelling import Typed
from xtreemos.errors import UsageError
from xtreemos.images.model import MINE, NODE
from xtreemos.names import array_of, is_job

OPTIONS_KEPT = 32
HIDDEN = argparse.SUPPRESS
RunOptions = JobDefinition
duration_s, size_bytes = values.duration_s, values.size_bytes

_DESCRIPTIONS = {
    "run": "Run a program on a node of the VO as if it were local.",
    "sub": "Submit a detached job, which keeps running after you log out, and print its id. For an array, print the id of each task on a line of its own.",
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
        "--spread": "--s",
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
    "xos kill": {"--all": "--a"},
    "xos ps": {"--since": "--s", "--vo": "--v"},
    "xos reserve": {"--at": "--a"},
}
"""The shortest abbreviation that a release accepted for an option, where a later option has made it ambiguous."""


class Parser(argparse.ArgumentParser):
    """argparse that raises instead of leaving the process (the agent must live on)."""

    def error(self, message: str) -> NoReturn:
        if found := re.match(r"argument (--[a-z-]+):", message):  # programs pass the older name, which all releases know
            message = message.replace(found[1], self.names.preferred(found[1]), 1)
        raise UsageError(f"{self.prog.removeprefix('xos ')}: {message}", f"see `{self.prog} --help`")

    @property
    def names(self) -> spelling.Names:
        """The resolver of this command's options."""
        return spelling.Names(self.prog, self._option_string_actions, _ABBREVIATIONS.get(self.prog, {}))

    def spelled_out(self, words: Sequence[str]) -> list[str]:
        """Return arguments with the full name of each option that is understood."""
        return [word for one in self.names.scan(words) for word in ([one] if isinstance(one, str) else one.words())]

    def parse_args(self, args: Any = None, namespace: Any = None) -> argparse.Namespace:  # type: ignore[override]  # no other type
        return super().parse_args(self._checked(args), namespace or argparse.Namespace())

    def parse_intermixed_args(self, args: Any = None, namespace: Any = None) -> argparse.Namespace:  # type: ignore[override]
        return super().parse_intermixed_args(self._checked(args), namespace or argparse.Namespace())

    def _checked(self, words: Sequence[str]) -> list[str]:
        found = list(self.names.scan(words))
        refusals.check_no_verb(self.names, [one for one in found if isinstance(one, str)])
        refusals.check_known(self.names, [one for one in found if not isinstance(one, str)])
        return self.spelled_out(words)

    def advice(self, words: Sequence[str], environment: Container[str], *, on_terminal: bool) -> list[str]:
        """Return the notes on options that may be meant otherwise. Only a terminal is told the unit of a bare number."""
        names, lines = self.names, []
        for one in names.scan(words):
            if isinstance(one, str) or one.action is None or one.value is None:
                continue
            if one.name == "-e":
                lines.append(advice.on_variable(one.value, environment, on_terminal=on_terminal))
            elif on_terminal:
                lines.append(advice.on_unit(names.preferred(one.name), str(one.action.metavar), one.value))
        return list(filter(None, lines))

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


@functools.lru_cache(OPTIONS_KEPT)
def _understand(name: str, words: tuple[str, ...]) -> argparse.Namespace:
    """Have argparse read options: the same ones come again and again, and it is slow."""
    return parser(name).parse_args(words)


def split(parser: Parser, words: list[str]) -> tuple[list[Typed], list[str], bool]:
    """Return our options, the program with its arguments, and whether a `--` stands between them.

    Not one word of the program may be touched, and argparse would drop a `--`.
    """
    ours, at = list[Typed](), 0
    while at < len(words) and spelling.is_option(words[at]):
        found, at = parser.names.read(words, at)
        ours += found
    is_marked = words[at : at + 1] == ["--"]
    return ours, words[at + is_marked :], is_marked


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


def _split_names(parser: Parser, ours: list[Typed], rest: list[str]) -> tuple[list[Typed], list[str]]:
    """Split options from names of jobs, which have none of their own: so options may stand behind them, too."""
    names = []
    while rest:
        names += _job_names(rest[0])
        more, rest, _ = split(parser, rest[1:])
        ours = ours + more
    return ours, names


def own_words(name: str, words: list[str]) -> list[str]:
    """Return the options of `xos run` (or `sub`) by their full names, without the program and its arguments."""
    return [word for one in _own_and_other(name, words)[0] for word in one.words()]


def _own_and_other(name: str, words: list[str]) -> tuple[list[Typed], list[str], bool]:
    """Return the options, the other words, and whether it is certain where those begin."""
    ours, rest, is_marked = split(parser(name), words)
    if ours and any(one.name == "--again" for one in ours):
        return *_split_names(parser(name), ours, rest), True
    while ours and not is_marked and (count := _count_further_awaited(parser(name), ours[-1], rest)):
        ours[-1] = ours[-1]._replace(value=" ".join([ours[-1].value or "", *rest[:count]]))
        more, rest, is_marked = split(parser(name), rest[count:])
        ours += more
    return ours, rest, is_marked


def _count_further_awaited(parser: Parser, last: Typed, rest: list[str]) -> int:
    """Count the words at the start of `rest` that continue the list of a final `--after`, as in an unquoted `--after $tasks`.

    A program's name can have the form of a job id (`jupyterlaunch`). Such a word therefore counts as a job only if a `--` marks
    the program, or if it is a task of the same array as the word before it.
    """
    if last.name != "--after" or last.value is None:
        return 0
    jobs = list(itertools.takewhile(is_job, (word.partition(":")[0] for word in rest)))
    if split(parser, rest[len(jobs) :])[2]:
        return len(jobs)
    array = array_of(last.value.partition(":")[0])
    return len(list(itertools.takewhile(lambda job: array_of(job) == array, jobs)))


def parse(name: str, words: list[str]) -> JobDefinition:
    """Understand the words behind `xos run` (or `sub`).

    Raises:
        UsageError: they are off; the text says how. HelpWanted: --help was given.
    """
    typed, argv, is_certain = _own_and_other(name, words)
    if typed and argv and not is_certain:
        refusals.check_known(parser(name).names, refusals.with_later_options(parser(name).names, typed, argv))
    found = vars(_understand(name, tuple(word for one in typed for word in one.words())))
    if typed and argv and not is_certain:
        refusals.check_program(parser(name).names, typed[-1], argv)
    fields, given = table.fields_of(found), tuple(found)
    if "nodes" in fields and "".join(argv[:1]).rpartition("/")[2] == "torchrun":
        fields["each"] = True
    chosen = JobDefinition(argv, given=given, **fields)
    if not argv and chosen.again:
        raise UsageError("xos sub --again: no job given", "write: xos sub --again JOB...")
    if not argv and chosen.image in ("", NODE, MINE):
        raise UsageError(f"xos {name}: no program given", f"write: xos {name} [OPTIONS] -- PROGRAM ARGUMENTS")
    return conflicts.settled(chosen, detached=name == "sub") if given else chosen


def with_advice(job: JobDefinition, lines: Sequence[str]) -> JobDefinition:
    """Return a foreground job whose start prints the lines of `Parser.advice`."""
    return dataclasses.replace(job, remark="; ".join(filter(None, (*lines, job.remark))))


def fields_of(name: str, words: list[str]) -> dict[str, Any]:
    """Return the fields that these options set, without judging their combination. Raises UsageError."""
    return table.fields_of(vars(_understand(name, tuple(words))))
