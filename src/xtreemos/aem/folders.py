"""How a job names the folders of a node's owner, and which part of its search paths and modules it keeps on a node. Pure."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Final
from urllib.parse import quote

from xtreemos.errors import UsageError
from xtreemos.names import login_node_of

FACT: Final = "folders"
"""The paths that a node's owner shows to at least one member of the VO."""
IDS_FACT: Final = "folder_ids"
"""The results of `identity` for these paths. A shared folder also has the identity that it had before it was shared."""
FOLDERS_MAX: Final = 16  # of one job
PATH_CHARS_MAX: Final = 200
OVERRIDES: Final = "/run/xos/app/overrides"
"""The folder of the programs that replace the system's in jobs: `sync` (`native/sync.c`)."""
SEARCH_PATHS: Final = ("PATH", "LD_LIBRARY_PATH", "MODULEPATH")
_ONLY_MODULE_FILES: Final = ("/etc", "/usr", "/home", "/xos")
_PERSONAL: Final = ("/home", "/root", "/run", "/tmp")  # noqa: S108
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


def identity(path: str, node: str, shared: str = "", owner: str = "") -> str:
    """Return a text that is equal on the nodes with the same data at a path. Pilots have the folders of their login node."""
    if not shared:
        return f"{path} node:{login_node_of(node) or node}"
    return f"{path} shared:{quote(shared)}" + (f"@{owner}" if owner else "")


def is_shared(folder_id: str) -> bool:
    """Tell whether an identity comes from `--shared`."""
    return folder_id.rpartition(" ")[2].startswith("shared:")


def ids_in(facts: Mapping[str, object]) -> dict[str, str]:
    """Return the identity of each folder in a node's facts, by path. The shared identity is preferred."""
    listed = facts.get(IDS_FACT)
    ids = sorted(map(str, listed), key=is_shared) if isinstance(listed, list) else []
    return {one.rpartition(" ")[0]: one for one in ids if "'" not in one}


def module_paths(env: Mapping[str, str]) -> list[str]:
    """Return the files of the loaded modules, and the entries of the search paths that count as their software.

    The environment does not say which module added an entry. An entry counts if it has a module's name. If a module's file lies
    apart from the software, as in /etc, every entry counts that is not personal.
    """
    if not (files := [path for path in env.get("_LMFILES_", "").split(":") if path]):
        return []
    is_apart = any(is_in(path, _ONLY_MODULE_FILES) for path in files)
    names = [f"/{one.partition('/')[0]}{end}" for one in env.get("LOADEDMODULES", "").lower().split(":") if one for end in "/-"]
    return files + kept_entries(
        f"{env.get('PATH', '')}:{env.get('LD_LIBRARY_PATH', '')}",
        lambda entry: (is_apart and not is_in(entry, _PERSONAL)) or any(name in f"{entry.lower()}/" for name in names),
    )


def paths_used(cwd: str | None, argv: Sequence[str], env: Mapping[str, str], files: Sequence[str] = ()) -> list[str]:
    """Return the paths by which a job names a folder without `--folder`: its directory, its program, its modules and `files`."""
    named = [posixpath.join(cwd or "", path) for path in (*argv[:1], *files) if "/" in path]
    return [posixpath.normpath(path) for path in (cwd or "", *named, *module_paths(env)) if path.startswith("/")]


def without_modules(env: Mapping[str, str]) -> dict[str, str]:
    """Return an environment in which no module counts as loaded, so that `module load` has an effect."""
    return {name: value for name, value in env.items() if not _MODULE_STATE.fullmatch(name)}


def with_overrides(search_path: str) -> str:
    """Return a job's PATH with OVERRIDES before the system's programs."""
    entries = [entry for entry in search_path.split(":") if entry != OVERRIDES]
    entries.insert(next((at for at, entry in enumerate(entries) if entry in ("/usr/bin", "/bin")), len(entries)), OVERRIDES)
    return ":".join(entries)


def kept_entries(search_path: str, is_kept: Callable[[str], bool]) -> list[str]:
    """Return the absolute entries of a search path that pass a test."""
    return [entry for entry in search_path.split(":") if entry.startswith("/") and is_kept(entry)]
