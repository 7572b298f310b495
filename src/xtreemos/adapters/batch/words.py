"""What the options of batch systems have in common: comments in scripts that are options, sizes, times, and what is done about the rest. Pure."""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import NoReturn

from xtreemos.aem.options import Parser, split
from xtreemos.errors import UsageError
from xtreemos.jobs.script import Word, word
from xtreemos.names import name_of_number

_UNITS = {"b": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}


def awaited(dependencies: Iterable[str]) -> list[str]:
    """Return `afterok:12:13` and `afterany:14.grid` as words for `xos sub --after`. Raises UsageError for other kinds."""
    after = []
    for one in filter(None, dependencies):
        if not (found := re.fullmatch(r"after(ok|any)(?:array)?((?::\d{1,19}(?:\[\])?(?:\.grid)?)+)", one)):
            raise UsageError(f"the dependency {one} is not possible on the grid", "write afterok:JOB or afterany:JOB, of whole jobs")
        after += [f"{name_of_number(int(number))}:{found[1]}" for number in re.findall(r"\d+", found[2])]
    return after


class BatchParser(Parser):
    """The options of one command: most are mapped, some have no meaning here, others are refused with a reason."""

    def __init__(self, name: str, usage: str) -> None:
        """`-h` means other things to some commands."""
        super().__init__(prog=name, usage=f"{name} {usage}", add_help=False)
        self.add_argument("--help", action="help", help="show this text")

    def error(self, message: str) -> NoReturn:
        raise UsageError(message, f"see `{self.prog} --help`")

    def understand(self, words: Sequence[str], before: Sequence[str] = ()) -> argparse.Namespace:
        """Read options up to a script or program, which is left in `words` with all that follows; options `before` them count less."""
        ours, rest = split(self, list(words))
        return self.parse_args([*before, *ours], argparse.Namespace(words=rest))

    def ignore(self, names: str, *, flag: bool = False) -> None:
        """Take options that cannot change what a job computes. `names`: `-p --partition`, more of them after commas."""
        for option in names.split(","):
            action = "store_true" if flag else "store"
            self.add_argument(*option.split(), action=action, dest=argparse.SUPPRESS, default=argparse.SUPPRESS, help=argparse.SUPPRESS)

    def note(self, names: str, why: str, *, flag: bool = False) -> None:
        """Take an option that may matter and does nothing here; its user is told why."""
        self.add_argument(*names.split(), action=_Note, nargs=0 if flag else None, const=why, dest="notes", default=[], help=argparse.SUPPRESS)

    def actions(self) -> list[argparse.Action]:
        """Return all options."""
        return list(self._actions)

    def refuse(self, names: str, why: str) -> None:
        """Refuse an option without which the job would be another one."""
        self.add_argument(*names.split(), action=_Refuse, nargs="?", const=why, dest=argparse.SUPPRESS, help=argparse.SUPPRESS)


class _Note(argparse.Action):
    def __call__(self, _parser: object, namespace: argparse.Namespace, _values: object, option: str | None = None) -> None:
        setattr(namespace, self.dest, [*getattr(namespace, self.dest), f"{option} does nothing here: {self.const}"])


class _Refuse(argparse.Action):
    def __call__(self, _parser: object, _namespace: argparse.Namespace, _values: object, option: str | None = None) -> None:
        raise UsageError(f"{option} is not possible on the grid: {self.const}")


def directives(text: str, prefix: str) -> list[str]:
    """Return the options in comments such as `#SBATCH -n 1`, which stand before the first command of a script."""
    found: list[str] = []
    for line in text.splitlines():
        if line.startswith(prefix) and line[len(prefix) : len(prefix) + 1] in (" ", "\t"):
            found += shlex.split(line[len(prefix) :], comments=True)
        elif line.strip() and not line.lstrip().startswith("#"):
            break
    return found


def size_bytes(text: str, unit: str) -> int | None:
    """Return bytes of `4G`, `500mb` or, in the system's own `unit`, `4000`; None for 0, which means no limit."""
    found = re.fullmatch(r"(\d+(?:\.\d+)?)([bkmgt]?)b?", text.lower())
    if found is None:
        raise UsageError(f"{text!r} is no size", "write for example 4G")
    return int(float(found[1]) * _UNITS[found[2] or unit]) or None


def clock_s(text: str) -> float:
    """Return seconds of `[[H:]M:]S`."""
    parts = text.split(":")
    if len(parts) > 3 or not all(part.isdigit() for part in parts):
        raise UsageError(f"{text!r} is no time", "write for example 1:30:00")
    return float(sum(int(part) * 60**place for place, part in enumerate(reversed(parts))))


def file_word(pattern: str, known: Mapping[str, str | Word], found: str) -> Word:
    """Return a file's name as a word of the job's shell.

    Args:
        pattern: as its user wrote it.
        known: what each placeholder stands for.
        found: a regular expression for placeholders; what is found and not known stays as it is.
    """
    pieces = re.split(f"({found})", pattern)
    return Word("".join(word(known.get(piece, piece)) for piece in pieces if piece))


def has_interpreter(text: str, shell: str | None) -> str:
    """Return a script that names its interpreter: the `shell` of an option, else its own, else bash."""
    return text if text.startswith("#!") and not shell else f"#!{shell or '/bin/bash'}\n{text}"


def taken(names: str, caller: Mapping[str, str]) -> dict[str, str | Word]:
    """Return the variables of `-v NAME=VALUE,NAME`: without a value it is the caller's."""
    pairs = (one.partition("=") for one in re.split(r",(?=[A-Za-z_]\w*(?:[=,]|$))", names) if one)
    return {name: value if equals else caller[name] for name, equals, value in pairs if equals or name in caller}


def both(conditions: Iterable[str]) -> str | None:
    """Return a query for nodes that fulfil all conditions, None if there are none."""
    return " and ".join(conditions) or None
