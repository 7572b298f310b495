"""JSDL 1.0 (GFD.136) as a job of the grid, for `xos sub FILE.jsdl` and for BES. Pure.

What the grid cannot do is refused by name, as the standard wants it: nothing is passed over in silence. Files are staged by the job itself, with
its user's rights and network (`script`).
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from urllib.parse import unquote, urlsplit
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

from xtreemos.errors import UsageError
from xtreemos.foundation.documents import BadDocument, text_of

JSDL = "http://schemas.ggf.org/jsdl/2005/11/jsdl"
SPACES = (JSDL, f"{JSDL}-posix", "http://schemas.ggf.org/jsdl/2006/07/jsdl-hpcpa")
ARCHITECTURES = {"x86_64": "x86_64", "x86": "i686", "x86_32": "i686", "arm": "aarch64", "powerpc": "ppc64le"}
"""Names of JSDL, and what machines say of themselves; other words are taken as they are."""
SCHEMES = ("file", "http", "https", "ftp", "ftps")
FLAGS = ("overwrite", "dontOverwrite", "append")

_PROGRAM = {"Executable", "Argument", "Input", "Output", "Error", "WorkingDirectory", "Environment"}
_AMOUNTS = {"TotalCPUCount", "IndividualCPUCount", "TotalPhysicalMemory", "IndividualPhysicalMemory", "TotalResourceCount"}
CHILDREN: dict[str, set[str]] = {
    "JobDefinition": {"JobDescription"},
    "JobDescription": {"JobIdentification", "Application", "Resources", "DataStaging"},
    "JobIdentification": {"JobName", "Description", "JobAnnotation", "JobProject"},
    "Application": {"ApplicationName", "ApplicationVersion", "Description", "POSIXApplication", "HPCProfileApplication"},
    "POSIXApplication": {*_PROGRAM, "WallTimeLimit", "MemoryLimit"},
    "HPCProfileApplication": _PROGRAM,
    "Resources": {"CandidateHosts", "ExclusiveExecution", "OperatingSystem", "CPUArchitecture", *_AMOUNTS},
    "CandidateHosts": {"HostName"},
    "OperatingSystem": {"OperatingSystemType", "Description"},
    "OperatingSystemType": {"OperatingSystemName"},
    "CPUArchitecture": {"CPUArchitectureName"},
    **{name: {"Exact", "LowerBoundedRange", "Range"} for name in _AMOUNTS},
    "Range": {"LowerBound", "UpperBound"},
    "DataStaging": {"FileName", "CreationFlag", "DeleteOnTermination", "Source", "Target"},
    "Source": {"URI"},
    "Target": {"URI"},
}
"""The elements that are understood, by their parents."""
_ONCE = ("JobDescription", "Executable", "Input", "Output", "Error", "WorkingDirectory")
_DECLARATION = re.compile(r"\s*<\?xml\s[^>]*\?>")
_ENCODING = re.compile(rb"""\s*<\?xml\s[^>]*?encoding\s*=\s*["'](?!utf-?(?:16|32)|unicode)([\w.-]{1,40})""", re.IGNORECASE)
"""Not UTF-16: if we can read that as ASCII, an editor has saved the file anew and left the word."""
_WORD = re.compile(r"[\w.+-]+", re.ASCII)
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


class Unsupported(UsageError):
    """A JSDL document asks for what the grid does not have; the text names file, line and element. Nothing was submitted."""

    code = "jsdl-unsupported"


@dataclass(frozen=True, slots=True)
class Staged:
    """A file that comes from `source` before the program runs, or goes to `target` after it; each is a URL or ""."""

    name: str
    flag: str
    delete: bool
    source: str
    target: str


@dataclass(frozen=True, slots=True)
class Described:
    """The job of a document; what is None is left to the grid. `argv` is empty if it only stages files."""

    argv: list[str]
    name: str = ""
    env: dict[str, str] = field(default_factory=dict)
    cwd: str | None = None
    stdin: str | None = None
    stdout: str | None = None
    stderr: str | None = None
    cpus: int | None = None
    memory_bytes: int | None = None
    wall_s: int | None = None
    where: str | None = None
    staged: tuple[Staged, ...] = ()


def read(data: bytes, name: str) -> Described:
    """Return the job of a file that its user calls `name`.

    Raises:
        BadDocument, Unsupported: the text begins with the name and the line.
    """
    declared = _ENCODING.match(data)
    text = text_of(data, name, declared[1].decode() if declared else "utf-8")
    head = _DECLARATION.match(text)
    builder, places, parser = TreeBuilder(), {}, expat.ParserCreate(namespace_separator="}")

    def start(tag: str, attributes: dict[str, str]) -> None:
        places[builder.start("{" * ("}" in tag) + tag, attributes)] = f"{name}:{parser.CurrentLineNumber}: "

    def doctype(*_told: object) -> None:  # so no entity is ever expanded, and none fetched
        raise BadDocument(f"{name}:{parser.CurrentLineNumber}: JSDL has no DOCTYPE", "remove it")

    parser.StartElementHandler, parser.EndElementHandler, parser.CharacterDataHandler = start, builder.end, builder.data
    parser.StartDoctypeDeclHandler = doctype
    try:
        parser.Parse("\n" * head[0].count("\n") + text[head.end() :] if head else text, True)
    except expat.ExpatError as error:
        raise BadDocument(f"{name}:{error.lineno}: this is no XML: {expat.ErrorString(error.code)}") from error
    return describe(builder.close(), places)


def describe(definition: Element, places: Mapping[Element, str] | None = None) -> Described:
    """Return the job of a `JobDefinition`; `places` has what an error in each element begins with. Raises as `read`."""
    return _Reader(definition, places or {}).job()


class _Reader:
    def __init__(self, definition: Element, places: Mapping[Element, str]) -> None:
        self._root, self._places = definition, places
        if _name(definition) != "JobDefinition":
            raise self._bad(definition, f"the document is {_name(definition)}", f'JSDL begins with <JobDefinition xmlns="{JSDL}">')
        self._found: dict[str, list[Element]] = {}
        for one in self._known(definition):
            self._found.setdefault(_name(one), []).append(one)

    def _bad(self, element: Element, what: str, hint: str = "") -> BadDocument:
        return BadDocument(self._places.get(element, "") + what, hint)

    def _lacks(self, element: Element, what: str, hint: str = "") -> Unsupported:
        return Unsupported(self._places.get(element, "") + what, hint)

    def _known(self, element: Element) -> Iterator[Element]:
        """Go through all that is in an element, in the document's order."""
        for child in element:
            if _name(child) not in CHILDREN.get(_name(element), ()):
                raise self._lacks(child, f"{_name(child)} in {_name(element)} is not supported")
            if _attribute(child, "filesystemName") is not None:
                raise self._lacks(child, f"filesystemName of {_name(child)} is not supported", "write the whole path")
            yield child
            yield from self._known(child)

    def _all(self, *names: str) -> list[Element]:
        return [one for name in names for one in self._found.get(name, [])]

    def _text(self, name: str) -> str | None:
        return next(map(_text, self._all(name)), None) or None

    def job(self) -> Described:
        self._check()
        staged = tuple(map(self._staged, self._all("DataStaging")))
        program = self._text("Executable")
        if program is None and (self._all("Application") or not staged):
            raise self._bad([*self._all("Executable", "Application"), self._root][0], "a job needs an executable")
        memory_bytes = self._least("TotalPhysicalMemory", "IndividualPhysicalMemory", "MemoryLimit")
        return Described(
            argv=[program, *(one.text or "" for one in self._all("Argument"))] if program else [],
            name=" ".join((self._text("JobName") or "").split()),
            env={self._variable(one): one.text or "" for one in self._all("Environment")},
            cwd=self._text("WorkingDirectory"),
            stdin=self._text("Input"),
            stdout=self._text("Output"),
            stderr=self._text("Error"),
            cpus=self._least("TotalCPUCount", "IndividualCPUCount"),
            memory_bytes=memory_bytes and -(-memory_bytes >> 20) << 20,
            wall_s=self._least("WallTimeLimit"),
            where=" and ".join(filter(None, (self._one_of("CPUArchitectureName", "arch"), self._one_of("HostName", "node"))))
            or None,
            staged=staged,
        )

    def _check(self) -> None:
        for name in _ONCE:
            for second in self._all(name)[1:]:
                raise self._bad(second, f"a second {name}: a document describes one job")
        if (self._least("TotalResourceCount") or 1) > 1:
            raise self._lacks(self._all("TotalResourceCount")[0], "TotalResourceCount is above 1", "a job runs on one machine")
        for one in filter(self._is_true, self._all("ExclusiveExecution")):
            raise self._lacks(one, "ExclusiveExecution is not supported", "jobs share machines")
        for one in self._all("OperatingSystemName"):
            if "linux" not in _text(one).lower():
                raise self._bad(one, f"all machines run Linux, and none {_text(one)[:40]}")

    def _is_true(self, element: Element) -> bool:
        if _text(element).lower() not in ("true", "1", "false", "0"):
            raise self._bad(element, f"{_name(element)} is neither true nor false")
        return _text(element).lower() in ("true", "1")

    def _variable(self, element: Element) -> str:
        name = (_attribute(element, "name") or "").strip()
        if not _VARIABLE.fullmatch(name):
            raise self._bad(element, f"{name[:40]!r} cannot be the name of a variable")
        return name

    def _one_of(self, name: str, fact: str) -> str:
        words = []
        for one in self._all(name):
            if not _WORD.fullmatch(word := _text(one)):
                raise self._bad(one, f"{word[:40]!r} is no name")
            words.append(f"{fact}=={ARCHITECTURES.get(word.lower(), word) if fact == 'arch' else word}")
        return f"({' or '.join(words)})" if words else ""

    def _least(self, *names: str) -> int | None:
        """Return the smallest whole number that will do for all these numbers or ranges."""
        found = []
        for element in self._all(*names):
            if len(element) and all(_name(one) == "UpperBound" for one in element.iter() if len(one) == 0):
                continue
            bounds = [
                (one, _attribute(one, "exclusiveBound")) for one in element.iter() if len(one) == 0 and _name(one) != "UpperBound"
            ]
            try:
                found.append(
                    min(
                        math.floor(float(_text(one))) + 1 if open_ in ("true", "1") else math.ceil(float(_text(one)))
                        for one, open_ in bounds
                    )
                )
            except (ValueError, OverflowError):
                raise self._bad(element, f"{_name(element)} is no number", "write it as 2 or 1.5E9, without a unit") from None
            if not 0 < found[-1] < 1 << 60:
                raise self._bad(element, f"{_name(element)} must be above 0 and below 2**60")
        return max(found, default=None)

    def _staged(self, element: Element) -> Staged:
        parts = {_name(one): one for one in element}
        if len(parts) < len(element) or "FileName" not in parts or not _text(parts["FileName"]):
            raise self._bad(element, "DataStaging needs a FileName, and has each of its parts once")
        flag = _text(parts["CreationFlag"]) if "CreationFlag" in parts else FLAGS[0]
        if flag not in FLAGS:
            raise self._bad(parts["CreationFlag"], f"CreationFlag is {flag[:40]!r}", f"write one of {', '.join(FLAGS)}")
        source, target = (self._url(parts[name]) if name in parts else "" for name in ("Source", "Target"))
        if flag == "append" and target.startswith("http"):
            raise self._lacks(parts["Target"], "nothing can be appended by HTTP", "write overwrite")
        delete = "DeleteOnTermination" in parts and self._is_true(parts["DeleteOnTermination"])
        return Staged(_text(parts["FileName"]), flag, delete, source, target)

    def _url(self, element: Element) -> str:
        if len(element) != 1:
            raise self._bad(element, f"{_name(element)} needs one URI")
        url = _text(element[0]).replace(" ", "%20")
        try:
            parts = urlsplit(url)
        except ValueError:
            raise self._bad(element[0], "this is no URI") from None
        if parts.scheme not in SCHEMES:
            raise self._lacks(
                element[0], f"files are not staged by {parts.scheme[:20] or 'a name without a scheme'}", f"use {', '.join(SCHEMES)}"
            )
        is_place = (
            parts.netloc in ("", "localhost") and parts.path.startswith("/") if parts.scheme == "file" else bool(parts.hostname)
        )
        if not is_place or not unquote(url).isprintable():
            raise self._bad(element[0], "this is no URI", "write file:///PATH or SCHEME://HOST/PATH")
        return parts.scheme + url[len(parts.scheme) :]


def _name(element: Element) -> str:
    """Return the name of an element of JSDL; others keep their name spaces."""
    space, _, name = element.tag[1:].partition("}")
    return name if space in SPACES else f"{element.tag[:120]} (no JSDL)"


def _text(element: Element) -> str:
    return (element.text or "").strip()


def _attribute(element: Element, name: str) -> str | None:
    """Return an attribute, which some programs write with the element's prefix."""
    return next((value for key, value in element.items() if key.rpartition("}")[2] == name), None)


_CURL = """_curl() { _u=$1; shift; printf 'url = "%s"\\n' "$_u" | curl -qfsS -g -K - --connect-timeout 30 --proto '=http,https,ftp,ftps' "$@"; }\n"""
"""The URL may hold a password, so it is in no command line: printf is the shell's own."""
_COPY = """\
_mode() { if [ -f "$1" ]; then echo "0$(stat -Lc %a "$1")"; else echo "$2"; fi; }
_copy() {
  _flag=$1 _from=$2 _to=$3 _part=$3.$XOS_JOB
  shift 3
  mkdir -p "$(dirname "$_to")" && (umask 077 && "$@" >"$_part") &&
    _given=$(_mode "$_from" $((0666 & ~$(umask)))) _allowed=$(_mode "$_to" 0777) &&
    _bits=$(printf %o $((_given & (_allowed | 0700) & 0777))) &&
    if [ "$_flag" != append ]; then chmod "$_bits" "$_part" && mv -fT "$_part" "$_to"
    elif [ -e "$_to" ]; then cat "$_part" >>"$_to" && rm "$_part"
    else (umask 077 && cat "$_part" >>"$_to") && chmod "$_bits" "$_to" && rm "$_part"
    fi || { rm -f "$_part"; false; }
}
"""
"""`_copy FLAG FROM TO COMMAND...` brings the command's output into TO, whole or not at all.

The file gets the mode of FROM, which is empty for a download, but gives group and others no right that the replaced file denied them.
An append never renames, because another job may create TO at the same moment.
"""
SUPERVISOR = """\
_signals='HUP INT QUIT TERM USR1 USR2 ALRM VTALRM PROF XCPU ABRT' _pids= _received= _code=0 _env=
! env --default-signal=INT true 2>/dev/null || _env='env --default-signal=INT,QUIT'
_exec() { trap - INT QUIT; exec $_env sh -c 'exec "$@"' sh "$@"; }
_watch() { { ulimit -c 0; _exec sleep 2147483647; } >/dev/null 2>&1 & _witness=$!; }
_unwatch() { kill -s KILL "$_witness"; wait "$_witness"; } 2>/dev/null
_pass() {
  _received="$_received $1 "
  sleep 0.2
  _unwatch
  [ "$(kill -l $?)" = "$1" ] || kill -s "$1" $_pids
  _watch
} 2>/dev/null
_wait() {
  _watch
  for _signal in $_signals; do trap "_pass $_signal" "$_signal"; done
  _deciding=$_pids _pause=0.02
  while [ "$_pids" ]; do
    sleep "$_pause"
    _living= _pause=0.2
    for _pid in $_pids; do
      if kill -0 "$_pid"; then _living="$_living $_pid"
      else wait "$_pid" || { _status=$?; case "$_deciding " in *" $_pid "*) _code=$_status _deciding=$_living ;; esac; }
      fi
    done
    _pids=$_living
  done 2>/dev/null
  trap '' $_signals
  _unwatch
  trap - HUP INT QUIT TERM
}
_exit() {
  if [ "$_code" -gt 128 ] && _signal=$(kill -l "$_code" 2>/dev/null); then
    case $_received in *" $_signal "*) ulimit -c 0; trap - "$_signal"; kill -s "$_signal" $$ ;; esac
  fi
  exit "$_code"
}
"""
"""Functions for a shell that stays the parent of a job's programs. Start each by `_exec PROGRAM & _pids="$_pids $!"`.

- `_exec` undoes the shell's ignoring of INT and QUIT in the background: bash by `trap`, dash only with GNU `env`.
- `_wait` sets `_code` to the failure of the earliest in `_pids`. It polls, because bash loses the status of a child that ends just as a
  trapped signal interrupts `wait`.
- `_pass` forwards a signal that only the shell got (`xos kill`), and not one that all processes got (`--all`), since many programs abort at
  the second. An idle witness process tells the two apart: it dies of the latter. The pause lets the sender reach it.
- `_exit` dies of a received signal that ended the program, so that a cancelled job does not count as failed.
"""


def script(job: Described, command: Sequence[str] = (), *, keeps_input: bool = False) -> str:
    """Write what `sh` runs for a job with files: stage in, the program with its streams, stage out, delete.

    Its exit code is the program's, or 74 if that is 0 and a file could not be staged. It is one compound command, read whole before it begins.
    `command` starts the program, if that needs a launcher. With `keeps_input`, the program reads the script's own input.
    """
    streams = "" if keeps_input else f"<{_path(job.stdin or '/dev/null')}"
    streams += f" >{_path(job.stdout)}" if job.stdout else ""
    if job.stderr:
        streams += " 2>&1" if job.stderr == job.stdout else f" 2>{_path(job.stderr)}"
    run = f"{shlex.join(command or job.argv or ['true'])} {streams}"
    if not job.staged:
        return f"{{\nexec {run}\n}}\n"
    lines = [
        _CURL,
        _COPY,
        SUPERVISOR,
        *(f"{{ {_stage_in(one)}; }} || {{ {_failed(one, 'from', one.source)}; exit 74; }}\n" for one in job.staged if one.source),
    ]
    lines += [f"chmod u+x {_path(one.name)}\n" for one in job.staged if one.source and _path(one.name) in map(_path, job.argv[:1])]
    lines.append(f'{{ _exec <&9 9<&- {run} & }} 9<&0\n_pids=" $!"\n_wait\n')
    # The arguments list the files to keep. Homes are shared, so the job's file may be the original or the result itself.
    kept = " ".join(_file_of(url) for one in job.staged for url in (one.source, one.target) if url.startswith("file:"))
    lines.append(f"set -- {kept}\n")
    for one in job.staged:
        if one.target:
            failed = f'{_failed(one, "to", one.target)}; set -- "$@" {_path(one.name)}; [ "$_code" != 0 ] || _code=74'
            lines.append(f"{{ {_stage_out(one)}; }} || {{ {failed}; }}\n")
    if deleted := " ".join(_path(one.name) for one in job.staged if one.delete):
        lines.append(
            f'for _file in {deleted}; do for _kept; do [ ! "$_file" -ef "$_kept" ] || continue 2; done; rm -f "$_file"; done\n'
        )
    return f"{{\n{''.join(lines)}_exit\n}}\n"


def _path(name: str) -> str:
    """Return a file's name as a word of shell that no program takes for an option."""
    return shlex.quote(name if name.startswith(("/", "./")) else f"./{name}")


def _file_of(url: str) -> str:
    """Return the file of a `file:` URL as a word of shell."""
    return _path(unquote(urlsplit(url).path))


def _curl(url: str) -> str:
    return "_curl " + shlex.quote(url.replace("\\", "%5C").replace('"', "%22"))


def _stage_in(one: Staged) -> str:
    path = _path(one.name)
    if one.source.startswith("file:"):
        source = _file_of(one.source)
        copy = f"[ {source} -ef {path} ] || _copy {one.flag} {source} {path} cat {source}"
    else:
        copy = f"_copy {one.flag} '' {path} {_curl(one.source)} -L"
    return f"[ -e {path} ] || {copy}" if one.flag == "dontOverwrite" else copy


def _stage_out(one: Staged) -> str:
    path = _path(one.name)
    if one.target.startswith("file:"):
        target = _file_of(one.target)
        is_same, is_there, put = f"[ {path} -ef {target} ]", f"[ -e {target} ]", f"_copy {one.flag} {path} {target} cat {path}"
    else:
        is_same, is_there = "false", f"{_curl(one.target)} -I >/dev/null 2>&1"
        put = f"{_curl(one.target)} --ftp-create-dirs{' --append' * (one.flag == 'append')} -T {path} >/dev/null"
    return f"{is_same} || {{ ! {is_there} && {put}; }}" if one.flag == "dontOverwrite" else f"{is_same} || {put}"


def _failed(one: Staged, way: str, url: str) -> str:
    parts = urlsplit(url)
    there = ", or is there already" if way == "to" and one.flag == "dontOverwrite" else ""
    text = f"xos: {one.name} could not be staged {way} {parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}{there}"
    return f"printf '%s\\n' {shlex.quote(text)} >&2"
