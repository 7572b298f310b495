"""The digests that release 0.2 gave the jobs of a step, so that a flow from that release does not start over. Blocks."""

from __future__ import annotations

import hashlib
import json
import os
import posixpath
import shlex
from collections.abc import Iterable

from xtreemos.aem.flow.disk import Disk
from xtreemos.aem.flow.file import Flow, Step, of_task
from xtreemos.aem.flow.script import INDEX

_CHECK = '[ -e "$_f" ] || { printf "xos: the step did not make %s\\n" "${_f#./}" >&2; exit 1; }; find -H "$_f" \\( -type f -o -type d \\) -exec sync {} +'


def outputs(flow: Flow) -> dict[str, str]:
    """Return the maker of each file as that release found it: by the text of the name."""
    return {name: step.name for step in flow.steps for name in _names(step.makes, step.chosen.count)}


def digest(step: Step, count: int, makers: dict[str, str], folder: str | None, files: Disk) -> str | None:
    """Return the digest of a step with `count` tasks; None if that release would have run it differently or in a wrong order."""
    reads = _names(step.reads, count)
    needs = {*step.named, *(makers[name] for name in reads if name in makers)}
    if step.shell or step.chosen.nodes or not needs >= step.needs.keys():
        return None
    sources = [name for name in reads if name not in makers]
    start = files.entry(folder) if folder else None
    seen = [_size_and_time(files.entry(name, start).status) for name in sources] if start and start.is_folder else []
    does = [_argv(step), step.chosen.env, step.chosen.cwd, count, sorted(needs), sources, seen]
    return hashlib.sha256(json.dumps(does).encode()).hexdigest()[:16]


def _names(names: Iterable[str], count: int) -> list[str]:
    return [posixpath.normpath(of_task(name, index)) for name in names for index in range(count if INDEX.search(name) else 1)]


def _size_and_time(status: os.stat_result | None) -> tuple[int, int] | None:
    if status is None:
        return None  # no job was submitted with a missing source, so the digest differs
    return status.st_size, status.st_mtime_ns


def _argv(step: Step) -> list[str]:
    if not step.makes:
        return ["sh", "-ec", step.run] if isinstance(step.run, str) else list(step.run)
    files = " ".join('"$XOS_INDEX"'.join(map(shlex.quote, INDEX.split(posixpath.join(".", name)))) for name in step.makes)
    return [
        "sh",
        "-ec",
        f"( {step.run if isinstance(step.run, str) else shlex.join(step.run)}\n)\nfor _f in {files}; do {_CHECK}; done",
    ]
