"""How a job names the folders of a node's owner, and which part of its search paths and modules it keeps on a node. Pure."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Final

from xtreemos.errors import UsageError

FACT: Final = "folders"
"""The paths that a node's owner shows to at least one member of the VO."""
FOLDERS_MAX: Final = 16  # of one job
PATH_CHARS_MAX: Final = 200
SEARCH_PATHS: Final = ("PATH", "LD_LIBRARY_PATH", "MODULEPATH")
_MODULE_STATE: Final = re.compile(
    r"LOADEDMODULES|_LMFILES_.*|_*MODULES_(LM|SHARE_).*|.*_modshare|_ModuleTable.*|__LMOD_REF_COUNT_.*"
)
"""The variables in which Environment Modules and Lmod record the loaded modules."""


def is_plain(path: str) -> bool:
    """Tell whether a path is absolute, normalized and fit for a query."""
    is_normal = path.startswith("/") and not {"", ".", ".."} & set(path[1:].split("/"))
    return is_normal and len(path) <= PATH_CHARS_MAX and path.isprintable() and "'" not in path


def check_path(text: str) -> str:
    """Return the normalized path of a folder. Raises UsageError."""
    if not is_plain(path := posixpath.normpath(text)):
        raise UsageError(f"{text[:80]!r} cannot name a folder", "write an absolute path without quotes, such as /data")
    return path


def is_in(path: str, folders: Iterable[str]) -> bool:
    """Tell whether a path is one of these folders or lies below one."""
    path = f"{posixpath.normpath(path)}/"
    return any(path.startswith(f"{folder}/") for folder in folders)


def holders_of(path: str) -> list[str]:
    """Return the paths of all folders that could hold a path."""
    return [one for one in (path, *map(str, PurePosixPath(path).parents)) if is_plain(one)]


def query_for(paths: Iterable[str]) -> str:
    """Return the query for the nodes that show each of these plain paths, or a folder above it."""
    return " and ".join(any_of(holders_of(path)) for path in paths)


def any_of(folders: Iterable[str]) -> str:
    """Return the query for the nodes that show one of these folders."""
    tests = [f"{FACT}=='{one}'" for one in folders]
    return f"({' or '.join(tests)})" if tests[1:] else tests[0]


def module_files(env: Mapping[str, str]) -> list[str]:
    """Return the files of the loaded modules."""
    return [path for path in env.get("_LMFILES_", "").split(":") if path]


def paths_used(cwd: str | None, argv: Sequence[str], env: Mapping[str, str]) -> list[str]:
    """Return the paths by which a job names a folder without `--folder`: its directory, its program and its modules."""
    programs = [posixpath.join(cwd or "", program) for program in argv[:1] if "/" in program]
    return [posixpath.normpath(path) for path in (cwd or "", *programs, *module_files(env)) if path.startswith("/")]


def without_modules(env: Mapping[str, str]) -> dict[str, str]:
    """Return an environment in which no module counts as loaded, so that `module load` has an effect."""
    return {name: value for name, value in env.items() if not _MODULE_STATE.fullmatch(name)}


def kept_entries(search_path: str, is_kept: Callable[[str], bool]) -> list[str]:
    """Return the absolute entries of a search path that pass a test."""
    return [entry for entry in search_path.split(":") if entry.startswith("/") and is_kept(entry)]
