"""The paths of the files to which a job writes its output, by `-o` or as a batch script. Pure."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Mapping
from typing import Final

from xtreemos.aem import redirect
from xtreemos.aem.definition import legacy
from xtreemos.aem.jobspec import JobSpec
from xtreemos.names import job_number, numbers_in, short_number, task_index, unix_name

_PIECE: Final = re.compile(
    r"""'(?P<quoted>[^']*)'|"(?P<quote>')"|(?P<plain>[\w@%+=:,./-]+)"""
    r'|"\$\(printf %0(?P<width>[0-9]{1,2})d (?P<padded>[^"]+)\)"|"(?P<value>[^"]+)"|.',
    re.DOTALL,
)


def files_of(spec: JobSpec, job: str, node: str) -> list[str]:
    """Return the files of one task of a submission, standard error last. A path that only the node can complete is left out."""
    user, index = unix_name(spec.user, spec.vo), task_index(job) if spec.count > 1 else 0
    pattern, words, tasks = legacy.outputs_of(spec)
    values = dict(zip(("%j", "%A", "%a", "%N"), (job, job[:-3], str(index), node), strict=True))
    known = {redirect.PLACEHOLDERS[name].strip('"'): value for name, value in values.items()}
    known |= {"$_raw": str(job_number(job)), "$_job": str(job_number(spec.job)), "$USER": user}
    if number := short_number(job, numbers := numbers_in(spec.notes)):
        known |= {"$_raw": str(number), "$_job": str(numbers[0])}
    known["$SLURMD_NODENAME"] = "p0" if spec.drives_parts else node
    for task in itertools.islice(itertools.chain(*tasks), index, index + 1):
        known |= {"$_task": str(task), "$(($_task % 10))": str(task % 10)}
    folder = "" if spec.own_folder else spec.cwd or f"/home/{user}"
    names = [_expanded(word, known) for word in ([redirect.word_of(pattern)] if pattern else []) + words]
    paths = [os.path.normpath(os.path.join(folder, name)) for name in names if name]
    return [path for path in dict.fromkeys(paths) if path.startswith("/") and path != os.devnull]


def _expanded(word: str, known: Mapping[str, str]) -> str | None:
    text = ""
    for piece in _PIECE.finditer(word):
        value = piece["padded"] or piece["value"] or ""
        if piece.lastgroup in ("quoted", "quote", "plain"):
            text += piece[piece.lastgroup]
        elif value in known or value.isdecimal():
            text += known.get(value, value).zfill(int(piece["width"] or 0))
        else:
            return None
    return text
