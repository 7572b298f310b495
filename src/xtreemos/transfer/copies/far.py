"""The far end's operations on copies. Standard library only.

    TOP/NAME/FOLDER    the copy, under the local folder's own name
    TOP/NAME/.keep     the days for which the copy stays after this file's time; without it, the copy is void
    TOP/NAME/.hashes   signatures by version; a cache

The client alone knows which entries both sides agree on. It tells each new far end.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import shutil
import stat
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from xtreemos.transfer import guard
from xtreemos.transfer.copies import tree
from xtreemos.transfer.errors import PathRefused
from xtreemos.transfer.wire import Frame

LEFT_MAX: Final = 1000


class FarCopy:
    """One copy. Each public method is an operation."""

    def __init__(self, place: str) -> None:
        self._root = Path(tree.TOP, place)
        self._keep = self._root.with_name(".keep")
        self._cache = self._root.with_name(".hashes")
        self._part = self._root.with_name(guard.PART_PREFIX + os.urandom(8).hex())
        self._known: dict[str, str] = {}
        self._began_ns = 0
        try:
            self._hashes: dict[str, list[str]] = json.loads(self._cache.read_bytes())
        except (OSError, ValueError):
            self._hashes = {}

    def _exists(self) -> bool:
        return self._keep.exists() and self._root.is_dir()

    def _check(self) -> None:
        if not self._exists():
            raise OSError(errno.ESTALE, "the copy has been removed")

    def _folder(self) -> contextlib.closing[guard.Folder]:
        return contextlib.closing(guard.Folder(str(self._root), ()))

    def _signature(self, folder: guard.Folder, path: str, status: os.stat_result) -> str:
        if self._hashes.get(path, [""])[0] != tree.version(status):
            self._hashes[path] = [tree.settled_version(status), tree.signature(folder, path, status)]
        return self._hashes[path][1]

    def open(self, _data: bytes, digest: str) -> Frame:
        """Say whether the copy exists, and whether the client can spare sending its listing."""
        cached = {path: row[1] for path, row in self._hashes.items()}
        self._known = cached if tree.digest(cached) == digest else {}
        for part in self._root.parent.glob(f"{guard.PART_PREFIX}*"):
            part.unlink(missing_ok=True)
        return Frame({"exists": self._exists(), "knows": bool(self._known)})

    def know(self, _data: bytes, rows: dict[str, str]) -> None:
        """Take changes of the agreed listing; "" removes a path."""
        for path, signature in rows.items():
            self._known[path] = signature
            if not signature:
                del self._known[path]

    def lost(self, _data: bytes) -> Frame:
        """Answer with a byte for each path of the agreed listing, in sorted order: 1 if the copy lacks it."""
        found: set[str] = set()
        for above in {os.path.dirname(path) for path in self._known}:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                found.update(os.path.join(above, name) for name in os.listdir(self._root / above))
        return Frame({}, bytes(path not in found for path in sorted(self._known)))

    def begin(self, _data: bytes, is_new: bool, days: int) -> None:
        """Begin to take files."""
        if is_new:
            os.makedirs(tree.TOP, 0o700, exist_ok=True)
            self._root.mkdir(parents=True, exist_ok=True)
        else:
            self._check()
        self.keep(b"", days)
        self._began_ns = time.time_ns()

    def keep(self, _data: bytes, days: int) -> None:
        """Keep the copy for so long from now on."""
        self._keep.write_text(str(days))

    def remove(self, _data: bytes, path: str) -> None:
        """Remove an entry, with all that it holds."""
        with self._folder() as folder, contextlib.suppress(PathRefused):  # a parent is no folder, so the entry is gone
            if (status := folder.stat(path)) is not None and stat.S_ISDIR(status.st_mode):
                _remove_tree(self._root / path)
            folder.remove(path)
        self._hashes.pop(path, None)

    def make(self, _data: bytes, path: str, signature: str) -> None:
        """Make a folder or a link."""
        place = self._root / path
        if signature != tree.FOLDER or place.is_symlink() or not place.is_dir():
            self.remove(b"", path)
            with self._folder() as folder, folder.parent(path, create=True) as (fd, name):
                if signature == tree.FOLDER:
                    os.mkdir(name, dir_fd=fd)
                else:
                    os.symlink(signature[1:], name, dir_fd=fd)

    def write(self, data: bytes, offset: int, last: dict[str, Any] | None = None) -> None:
        """Add a chunk to the part file. The `last` one has the arguments of `_finish`."""
        with self._part.open("ab" if offset else "wb") as file:
            if file.tell() != offset:
                raise OSError(errno.EIO, "an earlier part of the file was not written")
            file.write(zlib.decompress(data))
            if last:
                file.flush()
                os.fsync(file.fileno())
        if last:
            self._finish(**last)

    def reuse(self, _data: bytes, source: str, last: dict[str, Any]) -> Frame:
        """Take a file from the copy `source`, which may be this one, if it has the wanted content there."""
        path, hashed = last["path"], hashlib.sha256()
        try:
            with contextlib.closing(guard.Folder(f"{tree.TOP}/{source}", ())) as folder, self._part.open("wb") as file:
                for chunk in tree.chunks(folder, path):
                    hashed.update(chunk)
                    file.write(chunk)
                file.flush()
                os.fsync(file.fileno())
        except (OSError, PathRefused):
            return Frame({"lacks": True})  # the client sends it, and then hears of a lasting error
        if tree.file_signature(last["mode"], hashed.hexdigest()) != last["signature"]:
            return Frame({"lacks": True})
        self._finish(**last)
        return Frame({})

    def _finish(self, path: str, signature: str, mode: int, rank: int) -> None:
        """Files get the present time, in their local order: with its own time, a source could be older than a stale result."""
        self._part.chmod(guard.safe_mode(mode))
        os.utime(self._part, ns=(self._began_ns + 1000 * rank,) * 2)
        with self._folder() as folder, folder.parent(path, create=True) as (fd, name):
            try:
                os.rename(self._part, name, dst_dir_fd=fd)
            except IsADirectoryError:
                self.remove(b"", path)
                os.rename(self._part, name, dst_dir_fd=fd)
            self._hashes[path] = [tree.version(os.lstat(name, dir_fd=fd)), signature]

    def commit(self, _data: bytes) -> None:
        """Make the directory entries durable."""
        fd = os.open(self._root, os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def rest(self, _data: bytes, days: int) -> None:
        """Store the cache for the next far end."""
        self._check()
        self._cache.write_text(json.dumps({path: row for path, row in self._hashes.items() if path in self._known}))
        self.keep(b"", days)

    def changes(self, _data: bytes, rules: list[Any]) -> Iterator[Frame]:
        """Yield how the copy differs from the agreed listing: removals, folders and links, then files from old to new."""
        chosen = tree.Rules(*rules)
        self._check()
        found, left = tree.scan(str(self._root), chosen)
        self._check()  # the removal of the whole copy must not look like the work of a job
        hidden = set(left)
        for path in sorted(self._known.keys() - found.keys(), reverse=True):
            is_wanted = chosen.wants_back(path, is_folder=self._known[path] == tree.FOLDER)
            if is_wanted and self._known[path] != tree.UNKNOWN and hidden.isdisjoint(tree.lineage(path)):
                yield Frame({"kind": "gone", "path": path})
        files = [path for path, status in found.items() if stat.S_ISREG(status.st_mode)]
        with self._folder() as folder:
            for path in (*sorted(found.keys() - files), *files):
                status, known = found[path], self._known.get(path)
                with contextlib.suppress(FileNotFoundError):  # another job has just removed it
                    if known and known in (tree.UNKNOWN, self._signature(folder, path, status)):
                        continue
                    if chosen.wants_back(path, is_folder=stat.S_ISDIR(status.st_mode)):
                        yield from self._entry(folder, path, status)
                    elif not stat.S_ISDIR(status.st_mode):
                        left.append(path)
        beside = set(os.listdir(self._root.parent)) - {self._root.name, self._keep.name, self._cache.name}
        left[:0] = sorted(f"../{name}" for name in beside if not name.startswith(guard.PART_PREFIX))
        for path in tree.remarkable(left)[:LEFT_MAX]:
            yield Frame({"kind": "left", "path": path})

    def _entry(self, folder: guard.Folder, path: str, status: os.stat_result) -> Iterator[Frame]:
        if not stat.S_ISREG(status.st_mode):
            signature = self._signature(folder, path, status)
            yield Frame({"kind": "folder" if signature == tree.FOLDER else "link", "path": path, "target": signature[1:]})
            return
        version, hashed = tree.settled_version(status), hashlib.sha256()
        for chunk in tree.chunks(folder, path):
            hashed.update(chunk)
            yield Frame({"kind": "chunk", "path": path, "size": status.st_size}, zlib.compress(chunk, 1))
        self._hashes[path] = [version, tree.file_signature(status.st_mode, hashed.hexdigest())]
        yield Frame({"kind": "file", "path": path, "mode": status.st_mode})


def _remove_tree(top: Path) -> None:
    for above, names, _files in os.walk(top):
        for place in (above, *(f"{above}/{name}" for name in names)):
            if not os.path.islink(place) and not os.access(place, os.R_OK | os.W_OK | os.X_OK):
                os.chmod(place, 0o700)
    shutil.rmtree(top)


_copies: dict[str, FarCopy] = {}


def _on_copy(data: bytes, place: str, do: str, **args: Any) -> Any:
    if do == "open":
        _copies[place] = FarCopy(place)
    return getattr(_copies[place], do)(data, **args)


def _drop(_data: bytes, name: str) -> None:
    [name] = guard.steps(name, ())
    Path(tree.TOP, name, ".keep").unlink(missing_ok=True)
    with contextlib.suppress(FileNotFoundError):
        _remove_tree(Path(tree.TOP, name))


def _expired(_data: bytes, days_max: int) -> Frame:
    names = []
    for folder in filter(Path.is_dir, Path(tree.TOP).glob("*")):
        try:
            since_at, days = (folder / ".keep").stat().st_mtime, int((folder / ".keep").read_text())
        except (FileNotFoundError, ValueError):
            since_at, days = folder.stat().st_mtime, days_max
        if time.time() > since_at + days * 86400:
            names.append(folder.name)
    return Frame({"names": names[:LEFT_MAX]})


OPERATIONS: Final = {"copy": _on_copy, "copy.drop": _drop, "copy.expired": _expired}
MODULES: Final = (guard.__name__, tree.__name__, __name__)
