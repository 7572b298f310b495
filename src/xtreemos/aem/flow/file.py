"""The file of a flow: TOML in, steps out. Pure. Each mistake is named by its line, and each limit is checked before the work.

A table is a step. Keys above the first table hold for all steps. `order` adds the dependencies that follow from the steps' files.
"""

from __future__ import annotations

import difflib
import re
import shlex
import tomllib
from dataclasses import dataclass, replace
from typing import Any

from xtreemos.aem import options
from xtreemos.aem.definition.keys import words_for
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.definition.table import OLDER_STEP_KEYS, STEP_OPTIONS
from xtreemos.aem.detached_options import LABEL_CHARS_MAX, When
from xtreemos.aem.flow.script import INDEX, only_appended
from xtreemos.errors import UsageError
from xtreemos.foundation.documents import BadDocument, text_of

STEPS_MAX = 500
TASKS_MAX = 10_000
FILES_MAX = 200_000
"""Names in `reads` and `makes` of all steps; a name with $XOS_INDEX counts for each task."""
NAME_CHARS_MAX = 4096
VARIABLES_MAX = 1000
VALUES_MAX = 64
KEY_PARTS_MAX = 8
"""tomllib needs time and memory by the square of the parts of a dotted key."""
RETRY = 3
"""A flow outlives its nodes unless it says otherwise."""
OPTIONS = tuple(key for key in STEP_OPTIONS if key != "env")
"""Keys that are the options of `xos sub`."""
_OF_STEP = ("run", "shell", "needs", "reads", "makes", "resumes", "env", *OPTIONS)
_OF_FLOW = ("notify", "shell", "resumes", "env", *OPTIONS)
_NAME = re.compile(r"[^:]{1,64}")
_STRING = r"""\"\"\"(?:[^"\\]|\\[\s\S]|"(?!""))*+"{0,5}|\'\'\'(?:[^']|'(?!''))*+'{0,5}|"(?:[^"\\\n]|\\[\s\S])*+"?|'[^'\n]*+'?"""
_STRING_OR_COMMENT = re.compile(rf"#[^\n]*|{_STRING}")
_LONG_KEY = re.compile(rf"(?:\.[ \t]*+[\w-]++[ \t]*+){{{KEY_PARTS_MAX}}}")


@dataclass(frozen=True, slots=True)
class Step:
    """One step. `reads` and `makes` are spelt as in the file, and `chosen.argv` is not yet the job's (see `script`)."""

    name: str
    place: str
    """The file and line with which its errors begin."""
    chosen: JobDefinition
    run: str | tuple[str, ...]
    shell: tuple[str, ...]
    named: dict[str, When]
    """The steps that its key `needs` names."""
    needs: dict[str, When]
    """Those, and after `order.ordered` also the steps that make its inputs."""
    reads: tuple[str, ...]
    makes: tuple[str, ...]
    makes_place: str
    resumes: bool | None = None
    """Whether the step continues from the files of its failed attempts; None if the file does not say."""

    @property
    def common_outputs(self) -> list[str]:
        """The outputs that several tasks write and do not read. No task may set them aside."""
        return [name for name in self.makes if self.chosen.count > 1 and not INDEX.search(name) and name not in self.reads]


@dataclass(frozen=True, slots=True)
class Flow:
    """The steps, in the order of the file until `order.ordered` has sorted them."""

    steps: tuple[Step, ...]
    notify: tuple[str, ...]
    notify_place: str = ""


def of_task(name: str, index: int) -> str:
    """Return the name that a file has for one task of a step."""
    return INDEX.sub(str(index), name)


def read(data: bytes, name: str) -> Flow:
    """Return the flow in a file that its user calls `name`. Raises BadDocument."""
    text = text_of(data, name, comment="#", string=_STRING)
    if pasted := re.search(r"^[^#\n]*\xa0", text, re.MULTILINE):  # looks like a space, and is none to TOML or to a shell
        number = text.count("\n", 0, pasted.end()) + 1
        raise BadDocument(f"{name}:{number}: there is a no-break space", "type a space, or write \\u00a0")
    bare = _STRING_OR_COMMENT.sub(lambda found: "s" + "\n" * found[0].count("\n"), text)
    if long := _LONG_KEY.search(bare) or re.search(r"(?<!\w)\w{1000}", bare):
        number = bare.count("\n", 0, long.start()) + 1
        raise BadDocument(f"{name}:{number}: this key or number is too long", "write a text in quotes")
    try:
        document = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        found = re.fullmatch(r"(.*) \(at (?:line (\d+), .*|end of document)\)", str(error))
        what, line = (found[1], found[2] or text.rstrip().count("\n") + 1) if found else ("it is nested too deeply", 1)
        raise BadDocument(f"{name}:{line}: this is no TOML: {what}") from error
    return _Reader(name, text, document).flow()


class _Reader:
    def __init__(self, name: str, text: str, document: dict[str, Any]) -> None:
        self._name = name
        self._lines = _lines(text)
        self._tables = {
            key: value for key, value in document.items() if isinstance(value, dict) and (key != "env" or "run" in value)
        }
        self._common = {key: value for key, value in document.items() if key not in self._tables}
        for step, table in (("", self._common), *self._tables.items()):
            self._rename_keys(step, table)
        self._name_in_label = name.rpartition("/")[2].removesuffix(".toml")
        self._checked: set[str] = set()
        self._file_count = 0

    def _rename_keys(self, step: str, table: dict[str, Any]) -> None:
        for older, key in OLDER_STEP_KEYS.items():
            if older in table and key in table:
                raise self._bad(step, older, f"{older} is an older name of {key}", "remove one of them")
            if older in table:
                table[key] = table.pop(older)
            if (step, older) in self._lines:
                self._lines[step, key] = self._lines[step, older]

    def _place(self, step: str, key: str = "") -> str:
        tried = ((step, key), *((("", key), (key, "")) if key in self._common else ()), (step, ""), ("", step), (key, ""))
        return f"{self._name}:{next((self._lines[one] for one in tried if one in self._lines), 1)}: "

    def _bad(self, step: str, key: str, what: str, hint: str = "") -> BadDocument:
        return BadDocument(self._place(step, key) + what, hint)

    def flow(self) -> Flow:
        self._check_keys("", self._common, _OF_FLOW)
        if not 0 < len(self._tables) <= STEPS_MAX:
            raise self._bad("", "", f"a flow has 1 to {STEPS_MAX} steps", 'write [NAME], and below it run = "COMMAND"')
        steps: list[Step] = []
        for name, table in self._tables.items():
            if not _NAME.fullmatch(name) or not name.isprintable():
                raise self._bad(name, "", "the name of a step has 1 to 64 characters that can be printed, and no colon")
            self._check_keys(name, table, _OF_STEP)
            steps.append(self._step(name, TASKS_MAX - sum(one.chosen.count for one in steps)))
        return Flow(tuple(steps), self._texts("", "notify"), self._place("", "notify"))

    def _check_keys(self, step: str, table: dict[str, Any], known: tuple[str, ...]) -> None:
        for key in table:
            if key not in known:
                near = difflib.get_close_matches(key[:40].lower(), known, 1)
                whose = f"step {step}" if step else "a flow"
                raise self._bad(
                    step, key, f"{whose} has no key {key[:40]!r}", f"is it {near[0]}?" if near else f"there are {', '.join(known)}"
                )

    def _texts(self, step: str, key: str) -> tuple[str, ...]:
        value = (self._tables[step] if step else self._common).get(key, [])
        texts = [value] if isinstance(value, str) else value
        if not isinstance(texts, list) or not all(
            isinstance(one, str) and "\0" not in one and (one or key == "run") for one in texts
        ):
            raise self._bad(step, key, f"{key} is a text in quotes, or a list of them")
        return tuple(texts)

    def _step(self, name: str, tasks_left: int) -> Step:
        words = self._texts(name, "run")
        if not words or not words[0].strip():
            raise self._bad(name, "run", f"step {name} runs nothing", 'write run = "COMMAND"')
        run = words[0] if isinstance(self._tables[name]["run"], str) else words
        chosen = replace(
            self._options(name),
            argv=list(words),
            label=_label(self._name_in_label, name),
            command="; ".join(filter(None, map(str.strip, run.split("\n")))) if isinstance(run, str) else shlex.join(run),
        )
        if chosen.count > tasks_left:
            raise self._bad(name, "count", f"a flow has at most {TASKS_MAX} jobs")
        shell, needs = self._shell(name, is_script=isinstance(run, str)), self._needs(name)
        reads, makes = (self._files(name, key, chosen.count) for key in ("reads", "makes"))
        resumes = self._tables[name].get("resumes", self._common.get("resumes"))
        if not isinstance(resumes, bool | None):
            raise self._bad(name, "resumes", "resumes is true or false")
        step = Step(name, self._place(name), chosen, run, shell, needs, needs, reads, makes, self._place(name, "makes"), resumes)
        is_default = "retry" not in self._common and "retry" not in self._tables[name]
        if is_default and only_appended(run, step.common_outputs):
            return replace(step, chosen=replace(chosen, retry=0))  # a retry would double the lines
        return step

    def _files(self, step: str, key: str, count: int) -> tuple[str, ...]:
        names = self._texts(step, key)
        if any(len(name) > NAME_CHARS_MAX for name in names):
            raise self._bad(step, key, f"the name of a file has at most {NAME_CHARS_MAX} characters")
        if key == "makes" and any("**" in name for name in names):
            raise self._bad(step, key, "makes takes the wildcards * and ?, but not **", "name the folder")
        self._file_count += sum(count if INDEX.search(name) else 1 for name in names)
        if self._file_count > FILES_MAX:
            raise self._bad(step, key, f"a flow names at most {FILES_MAX} files", "name their folder")
        return names

    def _shell(self, step: str, *, is_script: bool) -> tuple[str, ...]:
        is_own = "shell" in self._tables[step]
        if is_own and not is_script:
            raise self._bad(step, "shell", "a list of arguments runs without a shell", "write run as one text")
        value = self._tables[step]["shell"] if is_own else self._common.get("shell")
        if value is None or not is_script:
            return ()
        if not isinstance(value, str) or not value.split() or not value.isprintable() or len(value) > NAME_CHARS_MAX:
            raise self._bad(step, "shell", "shell is a program with its options, in quotes", 'write for example shell = "sh -e"')
        return tuple(value.split())

    def _options(self, step: str) -> JobDefinition:
        table = {"retry": RETRY, "count": 1, **self._common, **self._tables[step]}
        given = [key for key in OPTIONS if key in table]
        words = [word for key in given for word in self._words(step, key, table[key])]
        rows = []
        for env in (self._common.get("env", {}), self._tables[step].get("env", {})):
            if not isinstance(env, dict) or not all(isinstance(value, str | int | float) for value in env.values()):
                raise self._bad(step, "env", "env is a table of variables", 'write env = { NAME = "value" }')
            if len(env) > VARIABLES_MAX:
                raise self._bad(step, "env", f"env has at most {VARIABLES_MAX} variables")
            rows += [f"{name}={str(value).lower() if isinstance(value, bool) else value}" for name, value in env.items()]
        for row in rows:
            self._words(step, "env", row)
        index = [f"--env={row}" for row in rows if row.startswith("XOS_INDEX=")]  # the only variable that can clash with an option
        try:
            chosen = options.parse("sub", [*words, *index, "--", "true"])
        except UsageError as error:
            blamed = next((key for key in given if STEP_OPTIONS[key].shown in error.message), "")
            raise self._bad(step, "env" if index else blamed, error.message[:300]) from error
        if chosen.each and "makes" in table:
            raise self._bad(
                step, "each", "every part of a step with each would check and replace its makes", "use mpirun, or needs"
            )
        # An isolated temporary VO would otherwise choose another folder than the one in which the flow looks for files.
        return replace(chosen, env=rows, cwd=chosen.cwd or ("." if chosen.within else None))

    def _words(self, step: str, key: str, value: object) -> list[str]:
        """Return a key as options of `xos sub`, after checking it alone so that a mistake gets its line."""
        option = STEP_OPTIONS[key]
        if not option.metavar and not isinstance(value, bool):
            raise self._bad(step, key, f"{key} is true or false")
        if (isinstance(value, bool) and option.metavar and option.bare is None) or (isinstance(value, list) and not option.join):
            raise self._bad(step, key, f"{key} is a number, or a text in quotes")
        if isinstance(value, list) and len(value) > VALUES_MAX:
            raise self._bad(step, key, f"{key} has at most {VALUES_MAX} values")
        try:
            words = words_for(key, value)
            if not self._checked.issuperset(words):
                options.fields_of("sub", words)
        except UsageError as error:
            raise self._bad(step, key, re.sub(r"^(sub: argument )?(-\w/)?--", "", error.message)[:300]) from error
        self._checked.update(words)
        return words

    def _needs(self, step: str) -> dict[str, When]:
        needs: dict[str, When] = {}
        for word in self._texts(step, "needs"):
            other, _, when = word.partition(":")
            if other not in self._tables or when not in ("", "ok", "any"):
                near = difflib.get_close_matches(other[:70], [name[:70] for name in self._tables], 1)
                raise self._bad(step, "needs", f"there is no step {word[:70]!r}", f"is it {near[0]}?" if near else "")
            needs[other] = "any" if when == "any" else "ok"
        return needs


def _label(flow: str, step: str) -> str:
    """Return FLOW:STEP, with as much of the flow's name as fits."""
    shown = "".join(filter(str.isprintable, flow))[: max(0, LABEL_CHARS_MAX - 1 - len(step))]
    return f"{shown}:{step}" if shown else step


def _lines(text: str) -> dict[tuple[str, str], int]:
    """Return the line of each (table, key), of a table's head with the key ""; tomllib does not tell. It only serves to name mistakes."""
    found: dict[tuple[str, str], int] = {}
    table, in_text = "", False
    for number, line in enumerate(text.split("\n"), 1):
        if not in_text and (head := re.match(r"""\s*\[+\s*(?:"([^"]+)"|'([^']+)'|([\w-]+))\s*(?:\.\s*([\w-]+)\s*)?\]""", line)):
            table = head[1] or head[2] or head[3]
            found.setdefault((table, head[4] or ""), number)
        elif not in_text and (key := re.match(r"""\s*["']?([\w-]+)["']?\s*[=.]""", line)):
            found.setdefault((table, key[1]), number)
        in_text ^= (line.count('"""') + line.count("'''")) % 2 == 1
    return found
