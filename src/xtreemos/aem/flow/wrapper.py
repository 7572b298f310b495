"""The shell script that a step's job runs around the user's command. Pure.

The script travels with the job, so it also works on nodes of earlier versions, and it runs anew with each retry.

It touches the task's *mark*, `$_m`, when it begins. If the step has outputs, it checks them at the end, syncs them because the node
may fail next, and then renews only the ctime of the mark. A mark that cannot be written fails no step.
"""

from __future__ import annotations

import hashlib
import itertools
import posixpath
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import get_args

from xtreemos.aem import jobspec
from xtreemos.aem.flow import leftovers
from xtreemos.aem.flow.disk import MARKS
from xtreemos.aem.flow.script import INDEX
from xtreemos.foundation.util.argument_encoding import bytes_of

VOID_S = 1
RULES = (None, *get_args(leftovers.Rule))
"""All values of the argument `rule` of `wrapped`."""

_SET_ASIDE = f"""\
_set_aside() {{
  if [ ! -e "$1" ]; then touch "$_m.$2" 2>/dev/null
  elif [ -e "$_m.$2" ] && [ -f "$1" ] && [ ! -L "$1" ]; then
    mkdir -p "${{1%/*}}/{MARKS}" && mv --backup=numbered "$1" "${{1%/*}}/{MARKS}/" || exit
    printf "xos: the unfinished %s was moved to %s/{MARKS}/\\n" "${{1#./}}" "${{1%/*}}" >&2
  fi
}}"""
"""Sets the regular file $1 aside if an attempt has created it and has not succeeded. The file `$_m.$2` exists for that long."""
ARGV_BYTES_MAX = jobspec.ARGV_BYTES_MAX - 8192
"""Outputs are set aside and searched for leftovers as far as their lines fit into this. The rest is for the fixed lines, and for other wrappers."""


@dataclass(frozen=True, slots=True)
class Output:
    """A name in `makes`. `is_own`: no other task writes the file, and the step does not read it.

    `is_mostly_own`: other steps make some of the files in this directory or pattern, or the step reads some.
    """

    name: str
    is_own: bool = False
    is_mostly_own: bool = False


def wrapped(
    argv: Sequence[str], makes: Sequence[Output], mark: str, *, is_kept: bool = False, rule: leftovers.Rule | None = None
) -> list[str]:
    """Return the arguments of a step's job. The mark of each task is `mark`.INDEX.

    A task starts without the own outputs that a lost or failed attempt has created, so a retry appends to no partial result.
    `rule` applies to its other leftovers, and "keep" and "move" to those outputs too. Without a rule, the script is that of release 0.5.

    `xos restart` can revive a kept job after a newer one has made the outputs. A link beside the mark therefore names the latest job,
    and any other job that ends dates the mark back to VOID_S, which makes the task due.
    """
    fitting = _fitting(argv, makes, mark)
    searched = [one.name for one in fitting]
    own = [one.name for one in fitting if one.is_own and not re.search(r"[*?]", one.name) and rule not in ("keep", "move")]
    before, after = leftovers.lines(rule) if rule and searched else ([], [])
    lines = [f'_m={shlex.quote(mark)}."$XOS_INDEX"', '[ -d "${_m%/*}" ] || mkdir -p "${_m%/*}" 2>/dev/null']
    if own:
        lines += [_SET_ASIDE, *map(_setting_aside, own)]
    if before:
        lines += [f'_own() {{ for _f in {" ".join(map(_quoted, searched))}; do "$@"; done; }}', *before]
    lines.append('touch "$_m" 2>/dev/null')
    if makes:
        claim = 'ln -sfn "$XOS_JOB" "$_m.job" 2>/dev/null'
        void = f'_j=$(readlink "$_m.job") && [ "$_j" != "$XOS_JOB" ] && touch -m -d @{VOID_S} "$_m"'
        lines += [claim, f"trap '{{ {void}; }} 2>/dev/null' EXIT"] if is_kept else [f'[ ! -L "$_m.job" ] || {claim}']
        records = " ".join(map(_record, own))
        lines += [
            '_end() { touch -ac "$_m" 2>/dev/null; exit "$1"; }',
            '"$@" || _end $?',
            f"for _f in {' '.join(_quoted(one.name) for one in makes)}; do",
            '[ -e "$_f" ] || { printf "xos: the step did not make %s\\n" "${_f#./}" >&2; _end 1; }',
            'find -H "$_f" \\( -type f -o -type d \\) -exec sync {} + || exit',
            "done",
            *after,
            *([f"rm -f {records} 2>/dev/null"] if own else []),
            "_end 0",
        ]
    else:
        lines.append('exec "$@"')
    outer = ["bash", "--norc"] if argv[0] == "bash" else ["sh"]  # dash would drop exported functions, such as `module`
    return [*outer, "-c", "\n".join(lines), outer[0], *argv]


def _fitting(argv: Sequence[str], makes: Sequence[Output], mark: str) -> list[Output]:
    """Return the own and mostly own outputs, as far as their lines fit into the job's arguments."""
    own = [one for one in makes if one.is_own or one.is_mostly_own]
    left_bytes = ARGV_BYTES_MAX - _size_bytes(*argv, mark, *(_quoted(one.name) for one in makes))
    totals = itertools.accumulate(_size_bytes(_setting_aside(one.name), _record(one.name), _quoted(one.name)) for one in own)
    return [one for one, total_bytes in zip(own, totals, strict=True) if total_bytes <= left_bytes]


def _size_bytes(*words: str) -> int:
    return sum(len(bytes_of(word)) + 1 for word in words)


def _setting_aside(name: str) -> str:
    return f"_set_aside {_quoted(name)} {_hashed(name)}"


def _record(name: str) -> str:
    return f'"$_m.{_hashed(name)}"'


def _hashed(name: str) -> str:
    return hashlib.sha256(ascii(name).encode()).hexdigest()[:12]


def _quoted(name: str) -> str:
    """Quote an output's name for the shell, except for the task's index and the wildcards."""
    pieces = (re.split(r"([*?]+)", piece) for piece in INDEX.split(posixpath.join(".", name)))
    return '"$XOS_INDEX"'.join("".join(part if at % 2 else shlex.quote(part) for at, part in enumerate(one)) for one in pieces)
