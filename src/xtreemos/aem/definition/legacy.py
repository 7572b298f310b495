"""Reads the user's request back from a `JobSpec` of any release. No other module takes `argv` or `where` apart.

Jobs sign submissions and nodes write checkpoints, so a field that merely claimed a program could lie. This module therefore reads
only the text that really runs. A wrapper is removed only if it is exactly one of ours; any other shell is the user's program.
"""

from __future__ import annotations

import argparse
import enum
import functools
import itertools
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from xtreemos.aem import redirect
from xtreemos.aem.definition import prologue, table, wrappers
from xtreemos.aem.definition.constraints import implied
from xtreemos.aem.definition.labels import BATCH_SYSTEMS
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.detached_options import DetachedOptions
from xtreemos.aem.flow.wrapper import RULES, Output, wrapped
from xtreemos.aem.jobspec import ARGV_BYTES_MAX, RETRY_MAX, BadSpec, JobSpec
from xtreemos.foundation import filescope, gpus, query
from xtreemos.foundation.util.argument_encoding import text_of
from xtreemos.images.model import NODE
from xtreemos.names import TEMPORARY_FACT
from xtreemos.transfer.launch import ARGV as COPY_ARGV

_LITERAL: Final = r"""[A-Za-z0-9_@%+=:,./-]|'[^']*+'|"'\""""
_WORD: Final = f"(?:{_LITERAL})+"
"""A result of `shlex.quote`, in which a shell expands nothing."""
_WORDS: Final = f"{_WORD}(?: {_WORD})*"
_FILE: Final = rf'(?:{_LITERAL}|"\$[A-Za-z_]+"|\$[A-Za-z_]++|[*?])+'
"""A word that may also have variables and wildcards, but runs no command."""
_NUMBER: Final = r"(?:\$_[a-z]++|[0-9]++|\$\(\((?:\$_task|[0-9]++) % 10\)\))"
_VALUE: Final = (
    rf'(?:{_LITERAL}|"(?:\$[A-Za-z_]++|[a-z.\[\]])++"|\$[A-Za-z_]++|[*?]|\$\$|\$\(id -u\)|\$\(date \+%s\)'
    rf'|\$\(\(SLURM_JOB_START_TIME \+ [0-9]++\)\)|"{_NUMBER}"|"\$\(printf %0[0-9]++d {_NUMBER}\)")++'
)
"""A word that may also have the fixed substitutions of the batch commands."""
_STEP_OPTION: Final = r"--label|--kill-on-bad-exit|--(?:output|error|input|open-mode|kill-on-bad-exit|wait|mpi|distribution)=.+"
"""Options of `srun` that leave its program the one that runs, unlike --multi-prog."""
_EVALUATE: Final = ["sh", "-c", wrappers.EVALUATE]
_DRIVER_OPTION: Final = re.compile(r"--[a-z-]+(?:=.*)?", re.DOTALL)


class Role(enum.StrEnum):
    """The purpose of a job. Any member can submit a job of any role, so a role may earn only small, fixed bounds."""

    USER = "user"
    DRIVER = "driver"
    """Holds a detached parallel job. Each part is admitted as a job of its own."""
    NOTIFICATION = "notification"
    COPY = "copy"
    """Copies files. It runs the Python code that its client sends."""


class Command(NamedTuple):
    """The user's program with its arguments, and the role of the job. For a driver, this is the program of the parts."""

    argv: Sequence[str]
    role: Role = Role.USER


class _Layers(NamedTuple):
    """An `argv` without the wrappers that the compiler adds: the file of `-o`, a driver's options, and the link to a copy."""

    argv: list[str]
    output: str | None
    driver: list[str]
    link: tuple[str, str] | None


def command_of(spec: JobSpec) -> Command:
    """Return the program that the user asked for, and the job's role."""
    layers = _layers(spec.argv)
    argv = _in_script(layers.argv, spec) or layers.argv
    if spec.image is not None and not layers.driver:
        return Command(argv)  # the image supplies `python3`
    if (spec.resume and not spec.drives_parts) or spec.part or spec.spreads or spec.service or (spec.course and spec.course.check):
        return Command(argv)  # more than `argv` runs in its sandbox
    if layers.driver and spec.detached:
        return Command(argv, Role.DRIVER)
    return Command(argv, {wrappers.NOTIFICATION: Role.NOTIFICATION, COPY_ARGV: Role.COPY}.get(tuple(spec.argv), Role.USER))


def judged_program(spec: JobSpec) -> str:
    """Return the program that rules and the audit see: also that of `srun` and `salloc`, and a batch script's interpreter.

    `command_of` keeps the shell of those jobs, since their program alone would neither run the same nor have the same needs.
    """
    argv = _layers(spec.argv).argv
    if argv[0] != "sh" or not (found := _match_script(argv, spec)):
        return (_in_script(argv, spec) or argv)[0]
    program, *words = shlex.split(found["argv"] or found["jsdl"])
    if found["file"] and program == "/usr/bin/env" and len(words) == 1 and re.fullmatch(r"\w[\w.+-]*", words[0]):
        return words[0]
    if found["folder"] and program == "srun" and "--" in words[:-1]:
        end = words.index("--")
        if all(re.fullmatch(_STEP_OPTION, word) for word in words[:end]):
            return words[end + 1]
    return program


def definition_of(spec: JobSpec) -> JobDefinition:
    """Return the definition from which `compiler.recompiled` makes this job again. Raises UsageError.

    Its `where` includes the restrictions of the standing `--on`, a parent and a temporary VO, which a job keeps. Its `argv` includes
    the script of a flow or of `xtreemos.jobs`. Dependencies stay in `JobSpec.course`, and a service's port in the VO's registry.
    `--hold` is left out, because it applies only to the first submission.
    """
    layers, course = _layers(spec.argv, may_drive=spec.detached), spec.course or DetachedOptions()
    fields = {option.field: getattr(spec, option.spec) for option in table.CARRIED}
    fields |= {"gpus": spec.gpu_count, "gpu_query": spec.gpu_query}
    if layers.driver:
        fields |= {"cpus": None, "memory_bytes": None} | _of_parts(layers.driver)
    if fields["keep_s"] is not None and spec.retry == RETRY_MAX:
        fields["retry"] = 0
    fields["env"] = [f"{name}={spec.env[name]}" for name in spec.env_named if name in spec.env]
    job = JobDefinition(
        layers.argv,
        output=layers.output,
        link=layers.link,
        cwd="new" if spec.own_folder else spec.cwd or "home",
        count=spec.count,
        array=spec.count > 1,
        image=spec.image.name if spec.image else NODE,
        image_ref=spec.image,
        files=None if spec.volumes is None else filescope.text_of(spec.volumes),
        resume=spec.resume,
        defaulted=spec.defaulted,
        at_once=course.at_once,
        begin_at=course.begin_at,
        priority=course.priority,
        always=course.always,
        check=course.check,
        check_s=course.check_s,
        **fields,
    )
    added = [one.query for one in implied(job, spec.user, is_driver=bool(layers.driver))]
    return replace(job, where=query.without(spec.where, added))


def as_typed(spec: JobSpec) -> JobDefinition:
    """Return a job's definition for its user to edit: without our scripts, and so without a command if it is a batch script."""
    job, argv = definition_of(spec), list(command_of(spec).argv)
    return replace(
        job,
        argv=[] if argv[:2] == ["sh", "-s"] or argv[:3] == _EVALUATE else argv,
        env=[row for row in job.env if row.partition("=")[0] not in (wrappers.SCRIPT_VARIABLE, wrappers.NUMBER_VARIABLE)],
        where=query.without(job.where, [TEMPORARY_FACT]),
    )


def _of_parts(words: Sequence[str]) -> dict[str, Any]:
    """Return the fields that a driver's options set. The driver's own `where` has all conditions of its `--on`."""
    found: dict[str, Any] = {}
    for flag, equals, text in (word.partition("=") for word in words):
        if (option := table.BY_FLAG.get(flag)) is None or not option.to_parts:
            raise BadSpec(f"the driver of the parallel job has the unknown option {flag[:40]}")
        try:
            value = option.read(text) if equals else True if option.bare is None else option.bare
        except (ValueError, argparse.ArgumentTypeError) as error:
            raise BadSpec(f"the driver of the parallel job has a bad value of {flag}") from error
        found[option.field] = [*found.get(option.field, ()), value] if option.join else value
    fields = table.fields_of(found)
    return {"gpus": gpus.count_in(fields.pop("where", None))} | fields


def outputs_of(spec: JobSpec) -> tuple[str | None, list[str], list[range]]:
    """Return the file of `-o`, and of a script of `xtreemos.jobs` the shell words of its output files and its tasks' numbers."""
    layers = _layers(spec.argv)
    if not (found := _match_script(layers.argv, spec)):
        return layers.output, [], []
    ours = found[0].partition(f"\n{found['end']}\n")[2] if found["file"] else found[0]
    listed = re.search(r"\nset -- ([0-9 ]+)\n_i=\$_index ", found[0])
    triples = [map(int, one) for one in re.findall("([0-9]{1,18}) ([1-9][0-9]{0,17}) ([0-9]{1,18})", listed[1] if listed else "")]
    tasks = [range(first, first + step * count, step) for first, step, count in triples]
    return layers.output, re.findall(rf"^exec 2?>>?({_VALUE}) \|\| exit$", ours, re.MULTILINE)[:2], tasks


def error_words_of(spec: JobSpec) -> list[list[str]]:
    """Return the shell words of the file to which a script of `xtreemos.jobs` sends its standard error; [] if there is none.

    Each row joins to a path. There are two rows if the first may be a folder on the node.
    """
    if not (found := _match_script(_layers(spec.argv).argv, spec)):
        return []
    ours = found[0].partition(f"\n{found['end']}\n")[2] if found["file"] else found[0]
    file = rf'(?:({_VALUE})|"\$\(\[ -d ({_VALUE}) \] && printf %s/%s {_VALUE} ({_VALUE}) \|\| .*) \|\| exit'
    opened = re.search(rf"^exec 2>>?{file}$", ours, re.MULTILINE) or re.search(rf"^exec >>?{file}\nexec 2>&1$", ours, re.MULTILINE)
    if opened is None:
        return []
    return [[opened[1]]] if opened[1] else [[opened[2]], [opened[2], opened[3]]]


def has_keep(spec: JobSpec) -> bool:
    """Tell whether a job, or the parallel job that it drives, has `--keep`."""
    return spec.keep_s is not None or any(word.partition("=")[0] == "--keep" for word in _layers(spec.argv).driver)


def loses_little(spec: JobSpec) -> bool:
    """Tell whether a new attempt costs less than a long wait for the old one: the job has checkpoints, or is a service."""
    course = spec.course
    return bool(spec.keep_s is not None or spec.service or (course and (course.always or (course.parts and has_keep(spec)))))


def is_driver(command: str) -> bool:
    """Tell by the beginning of its command in a listing whether a job holds a detached parallel job."""
    return command.startswith((f"{wrappers.DRIVER} run --nodes=", redirect.OF_DRIVER, redirect.OF_DRIVER_IN_IMAGE))


def executed(spec: JobSpec) -> Sequence[str]:
    """Return the command that the job's node looks up in the job's own environment: `argv` without the wrapper of `-o`."""
    return _without_output(spec.argv)[1]


def without_shell(argv: Sequence[str], init: str) -> tuple[str, ...]:
    """Return a command line in which the program `init` replaces the shell of `-o`; any other one stays as it is."""
    pattern, program, append = _without_output(list(argv))
    return tuple(argv) if pattern is None else (init, "--append" if append else "--output", pattern, *program)


def handed_down(spec: JobSpec, required: str | None = None) -> str | None:
    """Return the query that a job's children inherit. They get none of its GPUs, so they need no node that has any.

    The conditions in `required` stay: certificates that earlier releases have described demand them of every descendant.
    """
    parts = spec.course and spec.course.parts
    count, wanted = (parts.gpus, parts.gpu_query) if parts else (spec.gpu_count, spec.gpu_query)
    return query.without(spec.where, [query.without(gpus.nodes_with(count, wanted), [required])]) if count else spec.where


def _layers(argv: list[str], *, may_drive: bool = True) -> _Layers:
    output, argv, _append = _without_output(argv)
    driver: list[str] = []
    if may_drive and argv[:2] == [wrappers.DRIVER, "run"] and "--" in argv[3:-1] and argv[2].startswith("--nodes="):
        end = argv.index("--")
        if all(map(_DRIVER_OPTION.fullmatch, argv[2:end])):
            driver, argv = argv[2:end], argv[end + 1 :]
    at = len(wrappers.LINK)
    if tuple(argv[:at]) == wrappers.LINK and argv[at + 2 :]:
        return _Layers(argv[at + 2 :], output, driver, (argv[at], argv[at + 1]))
    return _Layers(argv, output, driver, None)


def _without_output(argv: list[str]) -> tuple[str | None, list[str], bool]:
    """Undo `redirect.wrapped`: guess its arguments, and believe them only if they give the same command line."""
    in_image = argv[0] == "sh"
    at = 2 if in_image else 3
    if len(argv) < at + 3 or argv[at + 1] != "xos":
        return None, argv, False
    names = {text: name for name, text in redirect.PLACEHOLDERS.items()}
    piece = "|".join((*map(re.escape, names), _LITERAL))
    if found := re.match(f"(: driver; )?_f=((?:{piece})+)", argv[at]):
        pattern = "".join(names.get(one) or (one[1:-1] if len(one) > 1 else one) for one in re.findall(piece, found[2]))
        for append in (False, True):
            if argv == redirect.wrapped(argv[at + 2 :], pattern, append=append, is_driver=bool(found[1]), in_image=in_image):
                return pattern, argv[at + 2 :], append
    return None, argv, False


def _in_script(argv: list[str], spec: JobSpec) -> list[str]:
    """Return the program inside the script of a flow's step, of `xtreemos.jobs` or of a JSDL document; [] for any other command."""
    at = 3 if argv[:3] == ["bash", "--norc", "-c"] else 2 if argv[:2] == ["sh", "-c"] else 0
    if at and argv[at + 2 :] and argv[at].startswith("_m="):
        return argv[at + 2 :] if _step_script().fullmatch(argv[at]) else []
    found = _match_script(argv, spec) if argv[0] == "sh" else None
    return shlex.split(found["argv"] or found["jsdl"]) if found and not found["folder"] else []


def _match_script(argv: list[str], spec: JobSpec) -> re.Match[str] | None:
    if argv[:3] == _EVALUATE:
        text = spec.env.get(wrappers.SCRIPT_VARIABLE, "")
    elif argv[:2] == ["sh", "-s"] and argv[2:] and argv[2].isalnum() and spec.detached and spec.input and not spec.input.path:
        text = text_of(spec.input.data)
    else:
        return None
    return _job_script().fullmatch(text) if len(text) <= ARGV_BYTES_MAX else None


@functools.cache
def _step_script() -> re.Pattern[str]:
    """Match the scripts of `flow.wrapper`, whose own examples are the templates."""
    outputs: tuple[list[Output], ...] = [], [Output("FILE")], [Output("FILE", is_own=True)], [Output("*FILE", is_own=True)]
    cases = itertools.product(outputs, (False, True), RULES)
    examples = {wrapped(["x"], makes, "MARK", is_kept=is_kept, rule=rule)[2] for makes, is_kept, rule in cases}
    pattern = "|".join(re.escape(re.sub("[0-9a-f]{12}", "HASH", one)) for one in sorted(examples))
    for example, general in {
        "_set_aside ./FILE HASH\n": f"(?:_set_aside {_FILE} [0-9a-f]+\n)+",
        " ./*FILE": f"(?: {_FILE})+",
        " ./FILE": f"(?: {_FILE})+",
        ' "$_m.HASH"': r'(?: "\$_m\.[0-9a-f]+")+',
        "MARK": _WORD,
    }.items():
        pattern = pattern.replace(re.escape(example), general)
    return re.compile(pattern)


@functools.cache
def _job_script() -> re.Pattern[str]:
    """Match those scripts of `jobs.script` and `jsdl.script` that run only our own text, and then become one program."""
    inside = rf'"\$\(\[ -d {_VALUE} \] && printf %s/%s {_VALUE} {_VALUE} \|\| printf %s(?:-%s {_VALUE})? {_VALUE}\)"'
    plain = rf"export {_VALUE}\n|exec (?:<|2?>>?)(?:{_VALUE}|{inside}) \|\| exit\n|exec 2>&1\n"
    of_logs = rf"_f=(?:{_VALUE}|{inside}){re.escape(prologue.MAKE_FOLDER)}"
    text = rf"""cat >(?P<file>"\$_dir"/{_WORD}) <<'(?P<end>_END_*)'\n(?>(?:.*\n)*?(?P=end)\n)\[ \$\? = 0 \] \|\| exit\n"""
    folder = "|".join(map(re.escape, (wrappers.FOLDER, wrappers.PERSONAL_FOLDER)))
    return re.compile(
        r"\{\nunset [A-Z_ ]+\n(?:_driven= _s=\$XOS_JOB|_driven=\$XOS_DRIVER _s=\$\{XOS_DRIVER:-\$XOS_JOB\})\n"
        rf"{re.escape(wrappers.NUMBER)}(?:{re.escape(wrappers.SHORT_NUMBER)})?"
        rf"(?:set -- [0-9 ]+\n_i=\$_index _count=[0-9]+\n{re.escape(wrappers.TASK)})?"
        rf"(?>{plain})*(?:(?P<folder>{folder})(?:{text})?(?>{plain}|{_prologues()}|{of_logs})*)?"
        rf"\nexec (?P<argv>{_WORDS})(?(file) (?P=file)(?: {_WORDS})?)\n\}}\n"
        rf"|\{{\nexec (?P<jsdl>{_WORDS}) <{_WORD}(?: 2?>{_WORD}| 2>&1)*\n\}}\n"
    )


def _prologues() -> str:
    """Return a pattern for one piece of a batch command's `Wanted.setup`. Examples are the templates, with any numbers."""
    examples = [prologue.commands("slurm"), prologue.commands("pbs"), prologue.RESTART_COUNT, prologue.GRANTED]
    examples += [
        prologue.RELEASED_TIMER,
        prologue.limit_lines(None),
        prologue.timer(1, 1, to_script=False),
        prologue.timer(1, 1, to_script=True),
    ]
    examples += [prologue.OWN_TMP, prologue.tmp_of_parts(2), prologue.LOGS_OPEN, *map(prologue.until_logs_open, BATCH_SYSTEMS)]
    hosts = r'\{ (?:yes (?:p[0-9]+|"\$XOS_NODE") 2>/dev/null \| head -n [0-9]+; )+\} >"\$_dir/nodes"\n'
    lines = [hosts, r'export \w+="\$_dir/nodes"\n', r"unset [\w ]+\n", r"umask [0-7]+\n"]
    return "|".join([*(re.sub("[0-9]+", "[0-9]+", re.escape(one)) for one in examples), *lines])
