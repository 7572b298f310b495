"""Rewrites a command line for the copy of its folder: the working directory, paths and variables. Pure."""

from __future__ import annotations

import dataclasses
import posixpath
import re
from typing import Final

from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.folders import with_overrides
from xtreemos.foundation.util.argument_encoding import bytes_of, readable, text_of
from xtreemos.images.model import LOCAL_PATHS

_CARRIED: Final = re.compile(
    r"LANG|LANGUAGE|TERM|COLORTERM|NO_COLOR|TZ|XOS_IMAGE|LC_(ALL|COLLATE|CTYPE|MESSAGES|MONETARY|NUMERIC|TIME)"
)
FEW_VARIABLES: Final = "jobs in a copy get only your language and terminal variables; pass others with -e NAME"
_OF_SOFTWARE: Final = ("PATH", "VIRTUAL_ENV", "CONDA_PREFIX", "PYTHONPATH")
_XOS_FOLDER: Final = "/run/xos/app/bin"
_BEFORE: Final = r"""(^|[\s=:,;'"(<>@]|(?<![^\s'"=])-[A-Za-z])"""
_AFTER: Final = r"""(?=$|[/\s:,;'")])"""


def moved(word: str, root: str, copy: str) -> str:
    """Replace the folder's absolute path wherever a word has it as the start of a path."""
    return re.sub(_BEFORE + re.escape(root) + _AFTER, lambda found: found[1] + copy, word)


def relocated(chosen: JobDefinition, hello: Hello, root: str, copy: str, *, is_mine: bool) -> tuple[JobDefinition, Hello]:
    """Return the options and the caller of a job that runs in `copy`. `is_mine`: it has this machine's software."""
    local = hello.environment
    wanted = (*(_OF_SOFTWARE if is_mine else ()), *chosen.env)
    values = local | ({"PATH": with_overrides(f"{local['PATH']}:{_XOS_FOLDER}")} if is_mine and "PATH" in local else {})
    rows = [row if "=" in row else f"{row}={values[row]}" for row in wanted if "=" in row or row in values]
    needed = {*(("DISPLAY", "XAUTHORITY", "HOME") if chosen.display else ()), *(("XOS_SMTP",) if chosen.notify else ())}
    env = tuple(bytes_of(f"{name}={value}") for name, value in local.items() if _CARRIED.fullmatch(name) or name in needed)
    argv = [moved(word, root, copy) for word in chosen.argv]
    command, link = chosen.command, None
    if len(argv) == 1 and argv[0].lower().endswith(".jsdl"):
        argv = chosen.argv  # the agent reads it here
    elif is_mine:  # for the paths inside files, such as the first lines of a virtual environment's scripts
        link, command = (LOCAL_PATHS + root, copy), command or " ".join(chosen.argv)
    chosen = dataclasses.replace(
        chosen,
        argv=argv,
        command=command,
        link=link,
        cwd=copy + text_of(hello.cwd).removeprefix(root),
        env=[moved(row, root, copy) for row in rows],
        output=chosen.output and moved(chosen.output, root, copy),
        back=[],
    )
    return chosen, dataclasses.replace(hello, env=env)


def warnings(chosen: JobDefinition, hello: Hello, root: str, home: str, *, is_mine: bool) -> list[str]:
    """Return a line for each thing that the command seems to expect and its copy lacks."""
    paths = [word.rpartition("=")[2] for word in chosen.argv]
    paths += [hello.environment.get(name, "") for name in ("VIRTUAL_ENV", "CONDA_PREFIX") if is_mine]
    outside = [
        path
        for path in paths
        if path.startswith((f"{home}/", "../"))
        and not f"{posixpath.normpath(posixpath.join(text_of(hello.cwd), path))}/".startswith(f"{root}/")
    ]
    return [f"{readable(path)} is outside the copied folder, so the job does not find it" for path in outside[:1]]
