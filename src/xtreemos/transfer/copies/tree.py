"""Lists a folder and identifies the content of its entries, in the same way on both sides. Standard library only."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import stat
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from xtreemos.transfer import databases, guard

TOP: Final = ".xos-copies"
"""Holds the copies, in the grid home."""
SHARED: Final = "folder-"
"""Begins the name of the copy that all foreground jobs of a folder use."""
LOG: Final = ".attempts"
CHUNK_BYTES: Final = 1 << 20
TICK_NS: Final = 20_000_000
"""A local file's timestamp may be that of the kernel's last tick. The slowest kernels tick every 10 ms, and a tick can come late."""
SUSPECT_NS: Final = range(315_748_800 * 10**9, 315_752_400 * 10**9, 1000)
"""The local times of results that may be incomplete. They are among those of `foundation.datemarks`."""
FOLDER: Final = "d"
LINK: Final = "l"
UNKNOWN: Final = "?"
"""Begins the signature of an entry that was being sent; see `unknown`."""
CACHES: Final = frozenset({"__pycache__", ".DS_Store"})
_UNREMARKABLE: Final = CACHES | {".xos", ".xosignore"}

Patterns = Sequence[tuple[str, bool]]
"""Rows of (regular expression, verdict). The last match decides. A folder's path ends with a slash."""


class Rules(NamedTuple):
    """Which entries take part. `back` narrows the results, unless it is empty."""

    ignored: Patterns = ()
    with_software: bool = False
    back: Patterns = ()

    def leaves_out(self, root: str, path: str, *, is_folder: bool) -> bool:
        """Tell whether an entry is neither sent nor fetched, given that its parent is."""
        name = path.rpartition("/")[2]
        if guard.is_refused(name) or name.startswith(guard.PART_PREFIX):
            return True
        said = verdict(self.ignored, path + "/" * is_folder)
        if said is None and is_folder and not self.with_software:
            marks = (f"{root}/{path}/{mark}" for mark in ("pyvenv.cfg", "conda-meta"))
            return guard.folded(name) == "node_modules" or any(map(os.path.lexists, marks))
        return bool(said)

    def wants_back(self, path: str, *, is_folder: bool) -> bool:
        """Tell whether `--back` selects an entry. A database brings its logs."""
        names = [f"{path}/"] if is_folder else [path, databases.main_of(path)]
        return not self.back or any(verdict(self.back, name) for name in names)


def verdict(patterns: Patterns, path: str) -> bool | None:
    """Return the verdict of the last pattern that matches."""
    return next((said for pattern, said in reversed(patterns) if re.search(pattern, path)), None)


def scan(root: str, rules: Rules) -> tuple[dict[str, os.stat_result], list[str]]:
    """Return the files, folders and links that take part, oldest first, and the paths that are left out. Raises OSError."""
    found, left, todo = {}, [], [""]
    while todo:
        above = todo.pop()
        try:
            names = os.listdir(f"{root}/{above}")
        except FileNotFoundError:
            if above:
                continue  # a running program has just removed it
            raise
        for path in (above + name for name in names):
            with contextlib.suppress(FileNotFoundError):
                status = os.lstat(f"{root}/{path}")
                kind = stat.S_IFMT(status.st_mode)
                is_special = kind not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)
                is_closed = ~status.st_mode & (0o500 if kind == stat.S_IFDIR else 0o400)
                if is_special or is_closed or rules.leaves_out(root, path, is_folder=kind == stat.S_IFDIR):
                    left.append(path)
                    continue
                found[path] = status
                if kind == stat.S_IFDIR:
                    todo.append(f"{path}/")
    return dict(sorted(found.items(), key=lambda row: (row[1].st_mtime_ns, row[0]))), sorted(left)


def remarkable(left: Sequence[str]) -> list[str]:
    """Return the paths that are left out and that somebody might miss."""
    return [path for path in left if path.rpartition("/")[2] not in _UNREMARKABLE]


def version(status: os.stat_result) -> str:
    """Return a text that changes whenever a file does."""
    return f"{status.st_size}.{status.st_mtime_ns}.{status.st_ctime_ns}.{status.st_ino}"


def inode_of(text: str) -> str:
    """Return the inode number in a `version`."""
    return text.rpartition(".")[2]


def settled_version(status: os.stat_result) -> str:
    """Call it before reading a file. It returns "" while the file could still change within the same tick of the clock."""
    tick_ns = TICK_NS if status.st_ctime_ns % 10**9 else 2 * 10**9
    return version(status) if time.time_ns() - status.st_ctime_ns > tick_ns else ""


def chunks(folder: guard.Folder, path: str) -> Iterator[bytes]:
    """Yield a file's content, up to its present length: a growing log must not keep the reader for ever."""
    with open(folder.open(path), "rb") as file:
        rest = os.fstat(file.fileno()).st_size
        while chunk := file.read(min(rest, CHUNK_BYTES)):
            rest -= len(chunk)
            yield chunk


def file_signature(mode: int, sha256: str) -> str:
    """Return the signature of a regular file."""
    return ("x" if mode & stat.S_IXUSR else "f") + sha256[:32]


def signature(folder: guard.Folder, path: str, status: os.stat_result) -> str:
    """Return a text that is equal for equal entries. An absolute link into the folder counts as a relative one."""
    if stat.S_ISDIR(status.st_mode):
        return FOLDER
    if stat.S_ISLNK(status.st_mode):
        with folder.parent(path) as (fd, name):
            target = os.readlink(name, dir_fd=fd)
        is_inside = f"{target}/".startswith(f"{folder.root}/")
        return LINK + (os.path.relpath(target, os.path.dirname(f"{folder.root}/{path}")) if is_inside else target)
    hashed = hashlib.sha256()
    for chunk in chunks(folder, path):
        hashed.update(chunk)
    return file_signature(status.st_mode, hashed.hexdigest())


def unknown(agreed: str, sent: str = "") -> str:
    """Return the signature of an entry that may be the agreed version or the sent one. Any other version is a result."""
    return UNKNOWN + "\0".join(sorted({*alternatives(agreed), sent} - {""}))


def alternatives(agreed: str) -> list[str]:
    """Return the signatures for which an agreed one stands."""
    return list(filter(None, agreed.removeprefix(UNKNOWN).split("\0")))


def is_file(agreed: str) -> bool:
    """Tell whether a signature may stand for a regular file."""
    return any(not one.startswith((FOLDER, LINK)) for one in alternatives(agreed))


def conflict_names(path: str) -> Iterator[str]:
    """Yield the names for a result whose own name is taken."""
    return (f"{path}.from-grid{f'-{number}' * (number > 1)}" for number in range(1, 10_000))


def digest(signatures: Mapping[str, str]) -> str:
    """Return one hash of a whole listing."""
    return hashlib.sha256(ascii(sorted(signatures.items())).encode()).hexdigest()


def lineage(path: str) -> list[str]:
    """Return the paths of an entry's folders, from the top, and its own."""
    return [path[:at] for at, char in enumerate(f"{path}/") if char == "/"]
