"""Completes a merge in one of its two folders. It also runs in a far end, so it uses only the standard library.

Unison puts all that it replaces or deletes into a staging folder in the root. That includes the ignored entries of a deleted folder,
which the other side never had (Unison's manual, "Keeping Backups" and "Caveats and Shortcomings"). Those entries are put back, and
the rest becomes a backup. After a kill, the next merge finds the staging folder and continues.

Unison backs up a replaced file by copying it, so a job that has the file open would go on writing to a deleted one. Hence `_hold`
links such files in the grid before the merge, and the links take the place of Unison's copies.

The far end can write to the local staging folder, and can give any local folder such a name. So every change goes through
`guard.Folder`, and the local side removes nothing but expired backups.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import stat
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from xtreemos.transfer import backups, databases, guard
from xtreemos.transfer.copies import tree
from xtreemos.transfer.errors import PathRefused
from xtreemos.transfer.wire import Frame

RESCUED: Final = f"{backups.OWN}/rescued"
HELD: Final = "held"
NAMES_MAX: Final = 1000
Entries = dict[str, os.stat_result]
Listing = frozenset[tuple[str, int, int]]


class Order(NamedTuple):
    """The facts about a merge that one side needs."""

    root: str
    staging: str
    """The start of the names of this pair's staging folders."""
    ignored: str
    protected: str
    """Regular expressions for the paths that Unison ignores: all of them, and those that the user has not chosen."""
    arrived: list[str]
    """The files and folders that this side has received."""
    previous_at: float
    """The time of the previous merge."""


def walk(top: str, is_leaf: Callable[[str], object]) -> Iterator[tuple[str, os.stat_result]]:
    """Yield all entries but the folders that are entered."""
    todo = [""]
    while todo:
        path = todo.pop()
        with contextlib.suppress(OSError):  # a program has just removed the entry, or Unison reports that it is unreadable
            status = os.lstat(os.path.join(top, path))
            if stat.S_ISDIR(status.st_mode) and not (path and is_leaf(path)):
                todo += [os.path.join(path, name) for name in os.listdir(os.path.join(top, path))]
            else:
                yield path, status


def _parents(path: str) -> Iterator[str]:
    while path := os.path.dirname(path):
        yield path


def _by_listing(entries: Entries) -> dict[Listing, list[str]]:
    """Group the folders above some entries by all that they hold. Unison keeps whole seconds, and not the times of links."""
    rows, folders = defaultdict(list), defaultdict(list)
    for path, status in entries.items():
        at_s = status.st_mtime_ns // 10**9 if stat.S_ISREG(status.st_mode) else 0
        for parent in _parents(path):
            rows[parent].append((path.removeprefix(parent), status.st_size, at_s))
    for parent, listing in rows.items():
        folders[frozenset(listing)].append(parent)
    return folders


class _Side:
    """One folder of a pair after a merge."""

    def __init__(self, folder: guard.Folder, order: Order, *, in_grid: bool) -> None:
        self._in_grid = in_grid
        self._folder = folder
        self._order = order
        self._is_ignored, self._is_protected = re.compile(order.ignored).fullmatch, re.compile(order.protected).fullmatch
        self._files = {path: one for path, one in walk(folder.root, self._is_protected) if not self._is_protected(path)}
        named = set(order.arrived)
        self._arrived = {path: one for path, one in self._files.items() if not named.isdisjoint((path, *_parents(path)))}
        self.report: dict[str, list[str]] = {"backups": [], "spared": [], "edits": [], "newer": []}

    def settle(self, staging: str) -> None:
        """Put the ignored entries of a staging folder back, and make it a backup."""
        name = staging.removeprefix(self._order.staging)
        staged = dict(walk(f"{self._folder.root}/{staging}", self._is_ignored))
        renames = self._renames(staging, staged)
        for path in sorted(staged):
            if self._is_ignored(path):
                moved = [renames[old] + path.removeprefix(old) for old in _parents(path) if old in renames]
                places = [*filter(self._is_ignored, moved[:1]), path, f"{RESCUED}/{name}/{path}"]
                if self._is_protected(path) and not self._in_grid:  # the far end must not choose its place
                    del places[:-1]
                self._put_back(staging, path, next(filter(self._is_free, places), ""))
            else:
                self.report["backups"].append(path)
                if self._in_grid:
                    self._use_held(staging, path)
        for own in (backups.OWN, backups.OLD):
            self._make_folder(own, os.stat(self._folder.root).st_mode)  # in a shared volume, other users need them, too
        backups.prepare(self._folder)
        with self._folder.parent(f"{staging}/any") as (fd, _name):
            os.fchmod(fd, 0o700)  # Unison does not keep the modes of the folders above a file
            os.utime(fd)
        self._folder.rename(staging, f"{backups.OLD}/{name}")

    def _renames(self, staging: str, staged: Entries) -> dict[str, str]:
        """Return the new paths of the removed folders that hold ignored entries, by their old ones.

        Unrelated folders often share some files or subfolders. So a folder counts as renamed only as a whole, and only if exactly
        one removed and one new folder have that content.
        """
        holders = {parent for path in filter(self._is_ignored, staged) for parent in _parents(path)}
        if not holders:
            return {}
        synced = {path: one for path, one in self._files.items() if not any(map(self._is_ignored, tree.lineage(path)))}
        older = {parent for path in synced.keys() - self._arrived.keys() for parent in _parents(path)}
        present, renames = _by_listing(synced), dict[str, str]()
        for listing, olds in _by_listing({path: one for path, one in staged.items() if not self._is_ignored(path)}).items():
            news = set(present.get(listing, ())) - older
            if holders.isdisjoint(olds) or not news:
                continue
            alike = defaultdict[tuple[str, ...], tuple[list[str], list[str]]](lambda: ([], []))
            with contextlib.suppress(FileNotFoundError, PermissionError, PathRefused):  # the ignored entries keep their paths
                for old in olds:
                    if Path(self._folder.root, old).parent.is_dir():
                        alike[self._content(f"{staging}/{old}", listing)][0].append(old)
                for new in news:
                    alike[self._content(new, listing)][1].append(new)
                renames |= {gone[0]: made[0] for gone, made in alike.values() if len(gone) == len(made) == 1}
        return renames

    def _content(self, top: str, listing: Listing) -> tuple[str, ...]:
        paths = sorted(top + row[0] for row in listing)
        return tuple(tree.signature(self._folder, path, os.lstat(f"{self._folder.root}/{path}")) for path in paths)

    def _use_held(self, staging: str, path: str) -> None:
        """Replace a backup by the held file, if that has the same content or more, and is no longer the file in the root."""
        held, backup = f"{self._order.staging}{HELD}/{path}", f"{staging}/{path}"
        with contextlib.suppress(PathRefused):  # one of them is no plain file
            status, copied = self._folder.stat(held), self._folder.stat(backup)
            if not (status and copied and stat.S_ISREG(copied.st_mode)) or status.st_nlink > 1:
                return
            with open(self._folder.open(held), "rb") as file:
                if all(chunk == file.read(len(chunk)) for chunk in tree.chunks(self._folder, backup)):
                    self._folder.rename(held, backup)

    def _is_free(self, path: str) -> bool:
        try:
            return self._folder.stat(path) is None
        except PathRefused:  # its folder has become a file
            return False

    def _make_folder(self, path: str, mode: int) -> None:
        if self._folder.stat(path) is None:
            with self._folder.parent(f"{path}/any", create=True) as (fd, _name):
                os.fchmod(fd, stat.S_IMODE(mode) | 0o700)

    def _put_back(self, staging: str, path: str, place: str) -> None:
        for old, new in reversed(list(zip(_parents(path), _parents(place), strict=False))):
            with self._folder.parent(f"{staging}/{old}/any") as (fd, _name):
                self._make_folder(new, mode := os.fstat(fd).st_mode)
                if not mode & stat.S_IWUSR:
                    os.fchmod(fd, mode | stat.S_IWUSR)
        self._folder.rename(f"{staging}/{path}", place)
        self.report["spared"].append(place)

    def find_stale(self) -> None:
        """Report the files that were written here after an edit on the other side, but before its arrival.

        Either file may have been made from the other, so changing a time could as well hide a stale result as reveal one.
        """
        edited = {path for path, one in self._arrived.items() if one.st_mtime > self._order.previous_at}
        edited |= self._files.keys() & self.report["backups"]
        times = {
            path: one.st_mtime_ns for path, one in self._files.items() if stat.S_ISREG(one.st_mode) and " (conflict" not in path
        }
        edits = {path: at for path, at in times.items() if path in edited}
        own = {path: at for path, at in times.items() if path not in edited and path not in self._arrived}
        if edits and own:
            first, last = min(edits.values()), max(own.values())
            self.report["edits"] = sorted(path for path, at in edits.items() if at < last)
            self.report["newer"] = sorted(path for path, at in own.items() if at > first)


def settle(order: Order, *, in_grid: bool) -> dict[str, list[str]]:
    """Complete a merge, and return the paths that the user should know about. Raises OSError, PathRefused."""
    with contextlib.closing(guard.Folder(order.root, ())) as folder:
        backups.prune(folder, re.compile(order.protected).fullmatch)
        side = _Side(folder, order, in_grid=in_grid)
        names = {
            one.name for one in os.scandir(folder.root) if one.name.startswith(order.staging) and one.is_dir(follow_symlinks=False)
        }
        held = names & {order.staging + HELD} if in_grid else set()
        for name in sorted(names - held):
            side.settle(name)
        for name in held:
            backups.remove_tree(Path(folder.root, name))
        side.find_stale()
    return {kind: paths[:NAMES_MAX] for kind, paths in side.report.items()}


def edited_since(root: str, ignored: str, since_at: float) -> list[str]:
    """Return the files of one side that a merge may replace on the other side."""
    is_ignored = re.compile(ignored).fullmatch
    return [path for path, status in walk(root, is_ignored) if status.st_ctime >= since_at and not is_ignored(path)]


def _hold(_data: bytes, root: str, staging: str, paths: list[str]) -> None:
    for path in paths:
        source, held = Path(root, path), Path(root, staging + HELD, path)
        # A killed merge has left the name, or the file is gone or another user's. Unison's copy is then the backup.
        with contextlib.suppress(FileExistsError, NotADirectoryError, FileNotFoundError, PermissionError):
            if stat.S_ISREG(source.lstat().st_mode):
                Path(root, staging + HELD).mkdir(0o700, exist_ok=True)
                held.parent.mkdir(parents=True, exist_ok=True)
                os.link(source, held)


def _settle(data: bytes) -> Frame:
    return Frame(settle(Order(*json.loads(data)), in_grid=True))


OPERATIONS: Final = {"sync.hold": _hold, "sync.settle": _settle}
MODULES: Final = (guard.__name__, backups.__name__, databases.__name__, tree.__name__, __name__)
