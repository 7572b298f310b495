"""Where one command of the grid shell runs. Pure.

A wrong "near" costs time, a wrong "far" gives another result. So a command goes only if all that it names is the same on every node.
Paths are judged by their letters: no file is looked at, since its server may be away.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from xtreemos.aem.shell.catalogue import NAME, Entry
from xtreemos.foundation import programs

NAME_BYTES = 15  # of a process, in the kernel
TAUGHT_BUSY = 0.5  # a program that waited for longer than it computed may talk to a person, or to this machine
WORTH_S = 0.1  # of processor time: what is quicker does not pay for its way
_OF_SYSTEM = re.compile(r"/(usr/(?!local/)|bin/|lib[^/]*/|dev/(null|zero|u?random|std(in|out|err))/$)")
_PATH = re.compile(r"(?:^-[IL]|^-(?![IL])[A-Za-z]+|^|[=,:@ ])((?:/|\.\.(?:/|$)|[^-=,:@ ][^=,:@ ]*/\.\.)[^,: ]*)")
"""Where an option ends is known only of a compiler's -I and -L: `-Isrc/lib` names no `/lib`, `-isystem/opt` does name `/opt`."""


@dataclass(frozen=True, slots=True)
class Command:
    """A program that is being started. `path`: as it was found, absolute; `argv`: as it was called."""

    path: str
    argv: Sequence[str]
    cwd: str


@dataclass(frozen=True, slots=True)
class Knowledge:
    """What a shell goes by. `alike`: programs of nodes with this machine's system; `links`: folder of those that only nodes have."""

    catalogue: Mapping[str, Entry]
    taught: Collection[str]
    alike: Collection[str]
    system: str
    """The query for those nodes."""
    links: str
    is_shared: Callable[[str], bool]


@dataclass(frozen=True, slots=True)
class Near:
    """It runs here."""

    why: str


@dataclass(frozen=True, slots=True)
class Far:
    """It runs in the grid, as `xos run --on WHERE OPTIONS -- PROGRAM` with its arguments."""

    why: str
    program: str
    where: str
    options: tuple[str, ...] = ()
    is_taught: bool = False


def having(name: str) -> str:
    """Return the query for nodes that have a program."""
    return f"programs=='{name}'"


def named_paths(command: Command) -> list[str]:
    """Return the paths in a command's words that may lead out of its folder, also in `-I/x`, `--out=../y` and `@/z`."""
    return [posixpath.normpath(posixpath.join(command.cwd, path)) for word in command.argv[1:] for path in _PATH.findall(word)]


def binding(command: Command, is_shared: Callable[[str], bool]) -> str:
    """Say what ties a command to this machine; "" if nothing does."""
    if not is_shared(command.cwd):
        return f"the folder {command.cwd} is on this machine only"
    for path in named_paths(command):
        if not is_shared(path) and not _OF_SYSTEM.match(f"{path}/"):
            return f"{path} is on this machine only"
    return next((f"{word} means this machine's processor" for word in command.argv if word.startswith("-") and word.endswith("=native")), "")


def decide(command: Command, known: Knowledge) -> Near | Far:
    """Say where a command runs, and why."""
    folder, name = posixpath.split(command.path)
    entry = known.catalogue.get(name)
    options = entry.options if entry else ()
    if folder == known.links:
        return Far("this machine does not have it", name, having(name), options)
    if entry is not None and not entry.is_far:
        return Near(f"{entry.source} says so")
    if entry is None and name[:NAME_BYTES] not in known.taught:
        return Near("no catalogue has it, and it has not computed for long")
    if why := binding(command, known.is_shared):
        return Near(why)
    why = f"{entry.source} says so" if entry else "it has computed for long before"
    if known.is_shared(command.path):
        is_relative = "/" in command.argv[0] and posixpath.normpath(posixpath.join(command.cwd, command.argv[0])) == command.path
        return Far(why, command.argv[0] if is_relative else command.path, known.system, options, entry is None)
    if folder not in programs.FOLDERS or not NAME.fullmatch(name) or name not in known.alike:
        return Near(f"no node with this machine's system has {command.path}")
    if entry is None and not any("." in word and not word.startswith("-") for word in command.argv[1:]):
        return Near("it names no file, so it may be about this machine")
    return Far(why, name if command.argv[0] == name else command.path, f"{known.system} and {having(name)}", options, entry is None)


def is_lesson(name: str, cpu_s: float, wall_s: float, catalogue: Collection[str]) -> bool:
    """Tell whether a near run of a program teaches that it should go."""
    return bool(NAME.fullmatch(name)) and cpu_s >= TAUGHT_BUSY * wall_s and all(name != one[:NAME_BYTES] for one in catalogue)
