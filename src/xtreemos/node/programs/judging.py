"""Decides whether a program can start on this node, as execvp(3), the kernel and ld.so(8) would. Files are read through a `View`.

A wrong refusal would keep a working program from running. So only a certain failure is one: in any doubt the job starts.
"""

from __future__ import annotations

import os
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from xtreemos.node.programs.elf import Elf
from xtreemos.node.programs.view import File, Unknown, View

SHELLS: Final = ("sh", "bash", "dash")
INTERPRETERS_MAX: Final = 4
LIBRARIES_MAX: Final = 200
NAME_CHARS_MAX: Final = 80
_ALSO_RUNS: Final = {"x86_64": "i686", "aarch64": "armv7l"}
_BUILT_IN: Final = frozenset(
    re.findall(
        r"\S+",
        """. : alias bg bind break builtin caller case cd chdir command compgen complete compopt continue coproc declare dirs disown echo enable
        eval exec exit export false fc fg for function getopts hash help history if jobs kill let local logout mapfile popd printf pushd pwd
        read readarray readonly return select set shift shopt source suspend test time times trap true type typeset ulimit umask unalias unset
        until wait while""",
    )
)
_FIRST_WORD: Final = re.compile(r"\s*(?:exec +)?([\w./][\w./+-]*)(?: |$)", re.ASCII)
_GOES_ON: Final = re.compile(r"[;|\n(]|(?<![&>])&(?!&)")
"""What may let a shell's command line succeed although its first command fails."""
_VERSION: Final = re.compile(rb"^version(?:_info)? *= *(\d+\.\d+)", re.MULTILINE)
_PYTHON: Final = re.compile(r"python(\d+\.\d+)")


class Misfit(NamedTuple):
    """Why a program cannot start. `reason` follows the node's name in a sentence. `is_missing`: a shell would exit with 127, not 126."""

    reason: str
    is_missing: bool


def programs_of(argv: Sequence[str], env: Mapping[str, str]) -> list[str]:
    """Return the program of a command line, and that of `sh -c COMMAND` if the command cannot succeed without it."""
    if len(argv) < 3 or os.path.basename(argv[0]) not in SHELLS or argv[1] != "-c" or _GOES_ON.search(argv[2].strip()):
        return [argv[0]]
    first = _FIRST_WORD.match(argv[2].strip())
    if first is None or first[1] in _BUILT_IN or f"BASH_FUNC_{first[1]}%%" in env or "BASH_ENV" in env:
        return [argv[0]]
    return [argv[0], first[1]]


def _shown(text: str) -> str:
    """Return a name from a command line or a file, fit for one line of a terminal."""
    short = text if len(text) <= NAME_CHARS_MAX else f"...{text[-NAME_CHARS_MAX:]}"
    return "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in short)


@dataclass(frozen=True, slots=True)
class Judge:
    """The setting of one job. `is_shared` tells whether a path is the same on every node."""

    view: View
    arch: str
    cwd: str
    env: Mapping[str, str]
    is_shared: Callable[[str], bool]

    def misfit(self, program: str) -> Misfit | None:
        """Return why the program cannot start; None if it can, or if that is not certain."""
        try:
            return self._program(program, "", INTERPRETERS_MAX)
        except Unknown:
            return None

    def warning(self) -> str:
        """Return why a virtual environment in PATH does not work here, since the program may call its Python; else ""."""
        try:
            misfits = (self._venv(f"{folder}/python") for folder in self._folders("PATH"))
            return next((one.reason for one in misfits if one), "")
        except Unknown:
            return ""

    def _folders(self, variable: str) -> list[str]:
        return [os.path.join(self.cwd, folder) for folder in self.env[variable].split(":")] if variable in self.env else []

    def _program(self, name: str, script: str, depth: int) -> Misfit | None:
        """`script` is the file whose interpreter the program is, if any."""
        which = f", which {_shown(script)} needs" if script else ""
        is_bare = "/" not in name
        for path in [f"{folder}/{name}" for folder in self._folders("PATH")] if is_bare else [os.path.join(self.cwd, name)]:
            if (misfit := self._venv(path)) is not None:
                return misfit  # also where execvp would go on to the node's own Python
            file = self.view.find(path)
            if file is not None and (file.is_executable or not is_bare):
                return self._file(file, script or name, depth) if file.is_executable else None
            if file is not None or (not is_bare and self.is_shared(os.path.normpath(path))):
                return None  # no other node would do better, and init has the right words
        return Misfit(f"has no program {_shown(name)}{which}", is_missing=True)

    def _venv(self, path: str) -> Misfit | None:
        """A virtual environment's Python is a link to the machine's own, and finds its packages only if that has the same version."""
        folder, name = os.path.split(path)
        if not re.fullmatch(r"python[\d.]*", name):
            return None
        root = os.path.dirname(folder.rstrip("/"))
        settings = self.view.find(f"{root}/pyvenv.cfg", read=True)
        if settings is None or (made := _VERSION.search(settings.head)) is None:
            return None
        wanted, python = made[1].decode(), self.view.find(f"{folder}/python")
        venv = f"the virtual environment {_shown(os.path.normpath(root))}"
        if python is None:
            return Misfit(f"lacks the Python {wanted} of {venv}", is_missing=True)
        if (here := _PYTHON.fullmatch(os.path.basename(python.path))) and here[1] != wanted:
            return Misfit(f"has Python {here[1]}, and {venv} was made with {wanted}", is_missing=False)
        return None

    def _file(self, found: File, name: str, depth: int) -> Misfit | None:
        if not _is_brought(found.path) or (file := self.view.find(found.path, read=True)) is None:
            return None  # the node's own programs fit the node
        if file.elf is not None:
            return self._binary(file.path, file.elf, _shown(name))
        words = os.fsdecode(file.head[2:256].partition(b"\n")[0]).replace("\t", " ").split(" ")
        words = [word for word in words if word]
        if not (file.head.startswith(b"#!") and words and depth):
            return None
        if os.path.basename(words[0]) == "env" and len(words) == 2 and not re.match(r"-|.*=", words[1]):
            return self._program(words[1], name, depth - 1)
        return self._program(words[0] if "/" in words[0] else f"./{words[0]}", name, depth - 1)

    def _binary(self, path: str, program: Elf, name: str) -> Misfit | None:
        if program.arch not in (self.arch, _ALSO_RUNS.get(self.arch)):
            return Misfit(f"is {self.arch}, and {name} is a program for {program.arch}", is_missing=False)
        if not program.loader:
            return None
        if (loader := self.view.find(os.path.join(self.cwd, program.loader))) is None:
            return Misfit(f"lacks {_shown(program.loader)}, which {name} needs", is_missing=True)
        if not re.match(r"(/usr)?/lib.*/ld-(linux|2)", loader.path) or "LD_PRELOAD" in self.env:
            return None  # another loader searches by other rules, and a preloaded library may stand for any other
        lacking = self._lacking(path, program, os.path.dirname(loader.path))
        return Misfit(f"lacks {lacking}, which {name} needs", is_missing=True) if lacking else None

    def _lacking(self, path: str, program: Elf, system_folder: str) -> str:
        """Load the libraries in thought, breadth first, and return the first library or symbol version that is not there."""
        loaded: dict[str, Elf] = {}
        waiting = deque([(path, program, tuple[str, ...]())])
        while waiting and len(loaded) < LIBRARIES_MAX:
            path, one, inherited = waiting.popleft()
            rpath = (*self._expanded(one.rpath, path), *inherited)
            folders = [
                *(() if one.runpath else rpath),
                *self._expanded(self._library_path(), path),
                *self._expanded(one.runpath, path),
            ]
            for name in (name for name in one.libraries if name not in loaded):
                if (found := self._library(name, folders, system_folder, program.arch)) is None:
                    return _shown(name)
                loaded[name] = loaded[found[1].soname] = found[1]
                if _is_brought(found[0]):
                    waiting.append((*found, rpath))
            for name, version in one.needs:
                if name in loaded and loaded[name].defines and version not in loaded[name].defines:
                    return f"version {_shown(version)} of {_shown(name)}"
        return ""

    def _library_path(self) -> list[str]:
        return re.split("[:;]", text) if (text := self.env.get("LD_LIBRARY_PATH")) else []

    def _expanded(self, folders: Sequence[str], path: str) -> Iterator[str]:
        for folder in folders:
            yield os.path.join(self.cwd, re.sub(r"\$ORIGIN\b|\$\{ORIGIN\}", lambda _found: os.path.dirname(path), folder))

    def _library(self, name: str, folders: Sequence[str], system_folder: str, arch: str) -> tuple[str, Elf] | None:
        if "/" in name:
            paths = [os.path.join(self.cwd, name)]
        else:
            usual = (f"{folder}/{name}" for folder in (system_folder, "/lib", "/usr/lib", "/lib64", "/usr/lib64"))
            paths = [*(f"{folder}/{name}" for folder in folders), *self.view.cached_libraries(name), *usual]
        for path in paths:
            if "$" in path:  # another of the loader's variables
                raise Unknown(path)
            if (file := self.view.find(path, read=True)) is not None and file.elf is not None and file.elf.arch == arch:
                return path, file.elf
        return None


def _is_brought(path: str) -> bool:
    """Tell whether a file is in a home or a volume, and so was perhaps made for another machine."""
    return path.startswith(("/home/", "/xos/"))
