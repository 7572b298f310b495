"""The command of a step: how it is started, and which files its text reveals. Pure."""

from __future__ import annotations

import itertools
import posixpath
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

INDEX = re.compile(r"\$XOS_INDEX\b|\$\{XOS_INDEX\}")
VARIABLE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})", re.ASCII)

_MENTION = re.compile(r"\$(?:\{[#!]?)?([A-Za-z_]\w*)", re.ASCII)
_ARITHMETIC = re.compile(r"\(\((.{0,200}?)\)\)")

# As in `sh`, `echo` reads backslashes, and a failure also ends a `$(...)`.
_BASH = ("bash", "--norc", "-O", "xpg_echo", "-O", "inherit_errexit", "-e")
_STRICT = {"sh": ("-e",), "dash": ("-e",), "zsh": ("-e", "-o", "pipefail"), "ksh": ("-e", "-o", "pipefail")}
_PIPE_INTO = r"(?<!\|)\|&?[\s\\({]*+(?:\w+=\S{0,200}+ +){0,5}+(?:[\w/]*/)?"
_EARLY_READERS = (
    r"(?:head|read|cmp)\b",
    r"(?:[efz]?grep|rg)\b[^|;\n]{0,200}\s-(?:[a-zA-Z]*[qml]|-quiet|-silent|-max-count)",
    r"sed\b[^|\n]{0,200}[\d;{/ ][qQ]\b",
    r"(?:[gm]?awk|perl|while|dd)\b[^|]{0,500}\b(?:exit|last|break|count(?==\d))\b",
)
_ENDLESS_WRITER = r"(?:\byes|/dev/u?random|/dev/zero)\b[^|;\n]{0,200}\|(?!\|)"
_MAY_FAIL = r"[^;&\n]{0,500}\|\| *(?:true\b|:)"
_STOPS_READING = re.compile(f"(?:{_PIPE_INTO}(?:{'|'.join(_EARLY_READERS)})|{_ENDLESS_WRITER})(?!{_MAY_FAIL})")
"""A pipeline whose reader stops early or whose writer never stops, unless `|| true` already allows it to fail."""
_CHECK_PIPELINES = (
    '_xos_may_fail() { [[ $BASH_SUBSHELL != 0 || $_xos_before = "$BASH_COMMAND" ]] && '
    "local s=${BASH_EXECUTION_STRING//[[:space:]]} c=${_xos_before//[[:space:]]} && "
    '[[ $s = *"$c||true"* || $s = *"$c||:"* ]]; }; '
    "_xos_check() { [[ ${!#} = 0 && $- = *e* ]] || return 0; "
    "for _xos; do case $_xos in 0|141) ;; *) _xos_may_fail || exit $_xos;; esac; done; }; "
    '_xos_next() { _xos_check "$@"; _xos_before=$BASH_COMMAND; '
    '[[ $_xos_level = "$BASH_SUBSHELL" ]] || { _xos_level=$BASH_SUBSHELL; trap : EXIT; }; }; '
    "_xos_level=0 _xos_before=; set -T; trap : RETURN; trap '_xos_next \"${PIPESTATUS[@]}\"' DEBUG; "
)
"""Replaces pipefail in a script with a pipeline such as `sort | head`, whose first command may be ended by SIGPIPE (141).

Each pipeline is checked before the next command. The empty traps supply that command at the end of a subshell or a function.
There, a pipeline may fail if the script's text has `|| true` behind its last command, `_xos_before`.
"""

_TOKEN = re.compile(
    r"""(?P<skip>\#[^\n]*|\\\n|\d*[<>]&[\d-]+)|<<-?\s*['"\\]?(?P<here>\w+)['"]?|(?P<redirect>\d*(?:<<<|>>|>\||[<>])|&>>?)"""
    r"""|(?P<end>[;&|()`\n])|(?P<word>(?:[^\s;&|()<>`'"\\]|\\.|'[^']*'|"(?:[^"\\]|\\.)*+")++)"""
)
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")
_KEYWORDS = frozenset({"if", "then", "elif", "else", "while", "until", "do", "!", "{", "exec", "command"})
_PREPARING = frozenset({"cd", "pushd", "popd", "source", ".", "export", "set", "module", "mkdir", "echo", "ulimit"})
_LAUNCHERS = frozenset(
    {
        "env",
        "time",
        "nice",
        "nohup",
        "timeout",
        "stdbuf",
        "taskset",
        "xargs",
        "parallel",
        "mpirun",
        "mpiexec",
        "srun",
        "uv",
        "conda",
    }
)
_INTERPRETER = re.compile(
    r"(?:python|pypy|perl|lua)[\d.]*|Rscript|R|julia|ruby|node|java|octave|gnuplot|torchrun|(?:ba|da|z|k)?sh|source|\."
)
_OPTIONS_WITH_VALUE = frozenset({"-W", "-X", "-o", "-t", "-p", "-I", "-cp", "CMD", "--threads", "--procs"})
_SCRIPT_SUFFIXES = (".py", ".pl", ".rb", ".R", ".jl", ".lua", ".js", ".sh")
_SHELLS = frozenset({"sh", "bash", "dash", "zsh", "ksh"})
NESTING_MAX = 3
"""Of scripts in scripts, as in `sh -c '...'`, that are searched for files."""

_Command = list[tuple[str, str]]
"""A simple command, as pairs of a redirection operator or "", and a word without its quotes."""


def shell_words(shell: Sequence[str], text: str) -> list[str]:
    """Return the arguments that run a script. A shell that is named without options stops at the first failing command."""
    if not shell or tuple(shell) == ("bash",):
        if _STOPS_READING.search(text):
            return [*_BASH, "-c", f"{_CHECK_PIPELINES}{text}\n\nexit $?"]
        return [*_BASH, "-o", "pipefail", "-c", text]
    name = posixpath.basename(shell[0])
    strict = ("-e", "-o", "pipefail") if name == "bash" else _STRICT.get(name, ())
    return [*shell, *(strict if len(shell) == 1 else ()), "-c", text]


@dataclass(frozen=True, slots=True)
class Used:
    """A file that a command runs or reads.

    `on_path`: the name is looked up in PATH. `may_be_own`: an earlier command of the same step may have written the file.
    """

    name: str
    on_path: bool = False
    may_be_own: bool = False


@dataclass(slots=True)
class Revealed:
    """What the text of a command reveals: programs, scripts and `<` in `uses`, and the targets of `>` in `writes`."""

    uses: list[Used] = field(default_factory=list)
    writes: list[str] = field(default_factory=list)
    makes_links: bool = False


def mentioned(text: str) -> set[str]:
    """Return the variables that a script mentions, also as in `${SEED:-1}` and `$((SEED + 1))`."""
    in_arithmetic = re.findall(r"\b[A-Za-z_]\w*", " ".join(_ARITHMETIC.findall(text)), re.ASCII)
    return {*_MENTION.findall(text), *in_arithmetic}


@dataclass(frozen=True, slots=True)
class _Folder:
    """The working folder of a shell relative to its first one, the folder of `cd -`, and the state that `popd` restores."""

    path: str = ""
    previous: str = ""
    pushed: _Folder | None = None

    def after(self, words: Sequence[str]) -> _Folder:
        """Return the state after a simple command."""
        if words[0] == "popd" and self.pushed:
            return _Folder(self.pushed.path, self.path, self.pushed.pushed)
        if words[0] not in ("cd", "pushd"):
            return self
        name = next((word for word in words[1:] if word not in ("--", "-P", "-L")), "~")
        path = self.previous if name == "-" else posixpath.join("" if name.startswith(("~", "$")) else self.path, name)
        return _Folder(path[:4096], self.path, self if words[0] == "pushd" else self.pushed)


def revealed(run: str | Sequence[str]) -> Revealed:
    """Find the files of a script or of a list of arguments. This is no shell: what only a run would show is not found."""
    commands = list(_flattened(_commands(run) if isinstance(run, str) else [[("", word) for word in run]]))
    mentions = Counter(posixpath.basename(word) for command in commands if not isinstance(command, str) for _, word in command)
    found, folders, is_first = Revealed(), [_Folder()], True
    for command in commands:
        if isinstance(command, str):  # `cd` in a subshell ends with it
            if command == "(":
                folders.append(folders[-1])
            elif folders[1:]:
                folders.pop()
            continue
        words, folder = _words(command), folders[-1].path
        found.writes += [posixpath.join(folder, word) for redirect, word in command if ">" in redirect]
        found.uses += [Used(posixpath.join(folder, word), False, not is_first) for redirect, word in command if redirect == "<"]
        if not words:
            continue
        program, *scripts = _started(words)
        found.uses.append(Used(posixpath.join(folder, program) if "/" in program else program, "/" not in program, not is_first))
        found.uses += [
            Used(posixpath.join(folder, name), False, not is_first and mentions[posixpath.basename(name)] > 1) for name in scripts
        ]
        found.makes_links |= program == "ln"
        folders[-1] = folders[-1].after(words)
        is_first &= words[0] in _PREPARING
    return found


def only_appended(run: str | Sequence[str], makes: Sequence[str]) -> list[str]:
    """Return the outputs that a script first mentions as the target of `>>`: a repetition adds to the lines of the earlier run."""
    if not isinstance(run, str) or ">>" not in run:
        return []
    first: dict[str, str] = {}
    for redirect, word in itertools.chain.from_iterable(one for one in _flattened(_commands(run)) if not isinstance(one, str)):
        first.setdefault(_plain(word), redirect)
    return [name for name in makes if first.get(_plain(name), "").endswith(">>")]


def _plain(name: str) -> str:
    return posixpath.normpath(INDEX.sub("$XOS_INDEX", name))


def _words(command: _Command) -> list[str]:
    """Return the words of a simple command from its program on."""
    words = (word for redirect, word in command if not redirect)
    return list(itertools.dropwhile(lambda word: word in _KEYWORDS or _ASSIGNMENT.match(word), words))


def _flattened(commands: Iterable[_Command | str], depth: int = 0) -> Iterator[_Command | str]:
    """Yield each command, and behind it as subshells the scripts in its words: those of `sh -c` and of a quoted `$(...)`."""
    for command in commands:
        yield command
        if isinstance(command, str) or depth == NESTING_MAX:
            continue
        words = [word for _, word in command]
        is_shell = any(posixpath.basename(word) in _SHELLS for word in words)
        for before, word in itertools.pairwise(["", *words]):
            for text in [word] if is_shell and re.fullmatch(r"-[a-z]*c", before) else re.findall(r"\$\(([^()]*+)\)", word):
                yield from ("(", *_flattened(_commands(text), depth + 1), ")")


def _commands(text: str) -> Iterator[_Command | str]:
    """Yield the simple commands of a script, and its parentheses as strings."""
    command: _Command = []
    at, redirect, here = 0, "", ""
    while token := _TOKEN.search(text, at):
        at = token.end()
        if token["word"]:
            command.append((redirect, re.sub(r"""\\(.)|'([^']*)'|"([^"]*)\"""", r"\1\2\3", token["word"])))
        elif token["end"]:
            yield command
            command = []
            if token["end"] in "()":
                yield token["end"]
            if here and token["end"] == "\n":
                last = re.compile(rf"^\t*{here}$", re.MULTILINE).search(text, at)
                at, here = last.end() if last else len(text), ""
        redirect, here = token["redirect"] or "", token["here"] or here
    yield command


def _started(words: Sequence[str]) -> list[str]:
    """Return the program of a simple command, behind launchers such as `mpirun`, and then the names that its script may have."""
    if posixpath.basename(words[0]) in _LAUNCHERS:
        starts = (at for at, word in enumerate(words) if at and (word.startswith(("./", "../")) or _is_interpreter(word)))
        plain = (at for at, word in enumerate(words) if at and re.match(r"[A-Za-z/~$][^=]*$", word))
        words = words[next(starts, None) or next(plain, 0) :]
    if posixpath.basename(words[0]) in ("awk", "gawk", "sed", "make") and "-f" in words[:-1]:
        return [words[0], words[words.index("-f") + 1]]
    if not _is_interpreter(words[0]):
        return [words[0]]
    for before, word in itertools.pairwise(words):
        if before == "-m":
            return [words[0], f"{word.replace('.', '/')}.py", f"{word.replace('.', '/')}/**/*.py"]
        if before == "-c" or (posixpath.basename(words[0]) in _SHELLS and re.fullmatch(r"-[a-z]*c", before)):
            break
        is_value = before in _OPTIONS_WITH_VALUE and not word.endswith(_SCRIPT_SUFFIXES)
        if not (word.startswith("-") or word.isdigit() or word == "CMD" or is_value):
            return [words[0], word]
    return [words[0]]


def _is_interpreter(word: str) -> bool:
    return bool(_INTERPRETER.fullmatch(posixpath.basename(word)))
