"""The far end's operations on copies. Standard library only.

    TOP/NAME/FOLDER    the copy, under the local folder's own name
    TOP/NAME/.keep     the days for which the copy stays after this file's time; without it, the copy is void
    TOP/NAME/.hashes   the version, signature and time of each file; a cache
    TOP/NAME/.replaced see `replaced`
    TOP/NAME/.attempts see `attempts` and `recorded`

The client alone knows which entries both sides agree on. It tells each new far end, and names the `agreed` signature
with each change. An entry that differs from that signature is a result, which is neither overwritten nor removed.

After an upgrade by pip, an agent of release 0.4 sends this file with its own list of modules. So the file must keep the requests of
that release, and import no further module; `recorded` has the later additions.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import hashlib
import json
import os
import re
import stat
import time
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from xtreemos.transfer import backups, databases, guard
from xtreemos.transfer.copies import looking, replaced, tree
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
        self._replaced = replaced.ReplacedFiles(self._root)
        self._began_ns = self._sent_ns = 0
        self._is_new = self._is_cache_stale = False
        self._cleared: set[str] = set()
        try:
            self._hashes: dict[str, list[str]] = json.loads(self._cache.read_bytes())
        except (OSError, ValueError):
            self._hashes = {}

    def _exists(self) -> bool:
        try:  # from Python 3.14 on, `Path.exists` takes an outage for a missing file
            self._keep.stat()
            return stat.S_ISDIR(self._root.stat().st_mode)
        except (FileNotFoundError, NotADirectoryError):
            return False

    def _check(self) -> None:
        if not self._exists():
            raise OSError(errno.ESTALE, "the copy has been removed")

    def _folder(self) -> contextlib.closing[guard.Folder]:
        return contextlib.closing(guard.Folder(str(self._root), ()))

    def _signature(self, folder: guard.Folder, path: str, status: os.stat_result) -> str:
        if self._hashes.get(path, [""])[0] != tree.version(status):
            self._hashes[path] = [tree.settled_version(status), tree.signature(folder, path, status), str(status.st_mtime_ns)]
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

    def begin(self, _data: bytes, is_new: bool, days: int, sent_ns: int) -> None:
        """Begin to take files. `sent_ns` is the client's time."""
        if is_new:
            os.makedirs(tree.TOP, 0o700, exist_ok=True)
            self._root.mkdir(parents=True, exist_ok=True)
        else:
            self._check()
        self.keep(b"", days)
        self._began_ns, self._sent_ns = time.time_ns(), sent_ns
        self._is_new, self._cleared = is_new, set()

    def keep(self, _data: bytes, days: int) -> None:
        """Keep the copy for so long from now on."""
        self._keep.write_text(str(days))

    def _is_agreed(self, folder: guard.Folder, path: str, status: os.stat_result, agreed: str) -> bool:
        is_readable = stat.S_ISLNK(status.st_mode) or (stat.S_ISREG(status.st_mode) and status.st_mode & stat.S_IRUSR)
        return bool(agreed and is_readable) and self._signature(folder, path, status) in tree.alternatives(agreed)

    def _results_at(self, folder: guard.Folder, path: str, agreed: str) -> list[str]:
        """Return the results that would be lost with an entry. If there are none, prepare the entry for its replacement."""
        if (status := folder.stat(path)) is None:
            return []
        if stat.S_ISDIR(status.st_mode):
            names = set(os.listdir(self._root / path))
            if results := sorted(f"{path}/{name}" for name in names - tree.CACHES):
                return results
            for name in names:
                if stat.S_ISDIR((cache := self._root / path / name).lstat().st_mode):
                    backups.remove_tree(cache)
                cache.unlink(missing_ok=True)
            folder.remove(path)
            return []
        if not self._is_agreed(folder, path, status, agreed):
            return [path]
        if stat.S_ISREG(status.st_mode):
            self._replaced.hold(path, status, self._sent_ns)
        return []

    def _set_aside(self, folder: guard.Folder, sources: Mapping[str, Path], path: str) -> str:
        """Rename a result of the name `path` and its logs, by suffix, so that a job that has them open continues to write to them."""
        free = next((name for name in tree.conflict_names(path) if databases.is_free(folder, name)), "")
        return self._move(folder, sources, free)

    def _move(self, folder: guard.Folder, sources: Mapping[str, Path], new: str) -> str:
        first, *logs = sorted(sources)
        with folder.parent(new, create=True) as (fd, name):
            for suffix in logs:
                os.link(sources[suffix], name + suffix, dst_dir_fd=fd)
            os.rename(sources[first], name + first, dst_dir_fd=fd)
        for suffix in logs:
            sources[suffix].unlink(missing_ok=True)
        return new + first

    def clear(self, _data: bytes, main: str, agreed: dict[str, str], is_replaced: bool) -> Frame:
        """Remove a database, whose `agreed` signatures go by suffix. If one member is a result, all stay or are set aside."""
        self._cleared.add(main)
        with self._folder() as folder:
            found = databases.present(folder, main)
            if all(self._is_agreed(folder, main + suffix, status, agreed.get(suffix, "")) for suffix, status in found.items()):
                for suffix, status in found.items():
                    self._replaced.hold(main + suffix, status, self._sent_ns)
                for suffix in reversed(found):
                    folder.remove(main + suffix)
                return Frame({})
            if is_replaced:
                return Frame({"aside": [self._set_aside(folder, {suffix: self._root / (main + suffix) for suffix in found}, main)]})
        return Frame({"stays": [main + suffix for suffix in found]})

    def _has_new_logs(self, folder: guard.Folder, path: str, *, needs_main: bool) -> bool:
        """Tell whether a job has left logs at a path for which the client knows of none, and so has not called `clear`."""
        found = {} if self._is_new or path in self._cleared else databases.present(folder, path)
        return any(found) and ("" in found or not needs_main)

    def _make_way(self, folder: guard.Folder, path: str, agreed: str, *, for_file: bool = False) -> Frame:
        """Prepare a name for a new entry, and answer with the new name of a result that was in the way."""
        answer = Frame({})
        if self._has_new_logs(folder, path, needs_main=not for_file):
            answer = self.clear(b"", path, {"": agreed}, is_replaced=True)
        try:
            if not self._results_at(folder, path, agreed):
                return answer
        except PathRefused:  # a job has replaced a parent by a file or a link
            path = next(one for one in tree.lineage(path) if not stat.S_ISDIR((self._root / one).lstat().st_mode))
        return Frame({"aside": [self._set_aside(folder, {"": self._root / path}, path)]})

    def remove(self, _data: bytes, path: str, agreed: str) -> Frame:
        """Remove an entry, or answer with the results because of which it stays."""
        with self._folder() as folder, contextlib.suppress(PathRefused):  # a parent is no folder, so the entry is gone
            if self._has_new_logs(folder, path, needs_main=True):
                return self.clear(b"", path, {"": agreed}, is_replaced=False)
            if results := self._results_at(folder, path, agreed):
                return Frame({"stays": results[:LEFT_MAX]})
            folder.remove(path)
        self._hashes.pop(path, None)
        return Frame({})

    def follow(self, _data: bytes, old: str, new: str, staying: list[str]) -> Frame:
        """Move the remaining entries of a folder that the user has renamed, or the next job would overwrite them."""
        moved = []
        with self._folder() as folder, contextlib.suppress(PathRefused, FileNotFoundError, NotADirectoryError):  # they stay
            taken = os.listdir(self._root / new) if folder.stat(new) else []
            kept = set(map(databases.main_of, (*staying, *taken, *tree.CACHES)))
            for name in sorted(os.listdir(self._root / old)):
                if databases.main_of(name) not in kept and folder.stat(path := f"{old}/{name}"):  # a log has gone with its database
                    sources = {suffix: self._root / (path + suffix) for suffix in ("", *databases.present(folder, path))}
                    moved.append(self._move(folder, sources, f"{new}/{name}"))
        return Frame({"moved": moved[:LEFT_MAX]})

    def make(self, _data: bytes, path: str, signature: str, agreed: str) -> Frame:
        """Make a folder or a link."""
        place = self._root / path
        if signature == tree.FOLDER and place.is_dir() and not place.is_symlink():
            return Frame({})
        with self._folder() as folder:
            answer = self._make_way(folder, path, agreed)
            folder.remove(path)
            with folder.parent(path, create=True) as (fd, name):
                if signature == tree.FOLDER:
                    os.mkdir(name, dir_fd=fd)
                else:
                    os.symlink(signature[1:], name, dir_fd=fd)
        self._hashes.pop(path, None)
        return answer

    def write(self, data: bytes, offset: int, last: dict[str, Any] | None = None) -> Frame | None:
        """Add a chunk to the part file. The `last` one has the arguments of `_finish`."""
        with self._part.open("ab" if offset else "wb") as file:
            if file.tell() != offset:
                raise OSError(errno.EIO, "an earlier part of the file was not written")
            file.write(zlib.decompress(data))
            if last:
                file.flush()
                os.fsync(file.fileno())
        return self._finish(**last) if last else None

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
        return self._finish(**last)

    def _finish(self, path: str, signature: str, agreed: str, mode: int, rank: int, *, is_suspect: bool) -> Frame:
        """Files get the present time, in their local order: with its own time, a source could be older than a stale result."""
        self._part.chmod(guard.safe_mode(mode))
        mtime_ns = tree.SUSPECT_NS[rank] if is_suspect else self._began_ns + 1000 * rank
        os.utime(self._part, ns=(mtime_ns, mtime_ns))
        with self._folder() as folder:
            answer = self._make_way(folder, path, agreed, for_file=True)
            with folder.parent(path, create=True) as (fd, name):
                os.rename(self._part, name, dst_dir_fd=fd)
                status = os.lstat(name, dir_fd=fd)
        is_untouched = status.st_mtime_ns == mtime_ns  # a job may have written to the file already
        self._hashes[path] = [tree.version(status) if is_untouched else "", signature, str(mtime_ns)]
        self._is_cache_stale |= not self._is_new
        return answer

    def _recover(self) -> None:
        """Bring back the replaced files to which a job has written since."""
        for held, path in self._replaced.changed():
            with self._folder() as folder:
                try:
                    self._set_aside(folder, held, path)
                except PathRefused:  # its folder has become a file
                    self._set_aside(folder, held, os.path.basename(path))

    def release(self, _data: bytes, idle_ns: int) -> None:
        """Free the space of replaced files. At the client's time `idle_ns`, no job used the copy."""
        self._recover()
        self._replaced.release(idle_ns)

    def commit(self, _data: bytes) -> None:
        """Make the directory entries durable, and store the times of the sent files. The next far end would take those for results."""
        if self._is_cache_stale:
            self._cache.write_text(json.dumps(self._hashes))
            self._is_cache_stale = False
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
        yield from self._differences(*self._scan(chosen), chosen)

    def _scan(self, chosen: tree.Rules) -> tuple[dict[str, os.stat_result], list[str]]:
        self._check()
        self._recover()
        found, left = tree.scan(str(self._root), chosen)
        self._check()  # the removal of the whole copy must not look like the work of a job
        return found, left

    def _differences(self, found: dict[str, os.stat_result], left: list[str], chosen: tree.Rules) -> Iterator[Frame]:
        hidden = set(left)
        groups = self._databases(found, hidden, chosen)
        grouped = {path for paths in groups.values() for path in paths}
        for main in sorted(groups.keys() - found.keys()):
            yield from self._database(groups[main], found)
        for path in sorted(self._known.keys() - found.keys() - grouped, reverse=True):
            is_wanted = chosen.wants_back(path, is_folder=self._known[path] == tree.FOLDER)
            if is_wanted and not self._known[path].startswith(tree.UNKNOWN) and hidden.isdisjoint(tree.lineage(path)):
                yield Frame({"kind": "gone", "path": path})
        files = [path for path, status in found.items() if stat.S_ISREG(status.st_mode)]
        with self._folder() as folder:
            for path in (*sorted(found.keys() - files), *files):
                if path in grouped:
                    yield from self._database(groups.get(path, []), found)
                    continue
                status, known = found[path], self._known.get(path)
                is_wanted = chosen.wants_back(path, is_folder=stat.S_ISDIR(status.st_mode))
                has_new_time = self._hashes.get(path, [])[2:] not in ([], [str(status.st_mtime_ns)])
                with contextlib.suppress(FileNotFoundError):  # another job has just removed it
                    if known and self._signature(folder, path, status) in tree.alternatives(known):
                        if is_wanted and has_new_time and stat.S_ISREG(status.st_mode):
                            yield Frame({"kind": "same", "path": path})
                    elif is_wanted:
                        yield from self._entry(folder, path, status)
                    elif not stat.S_ISDIR(status.st_mode):
                        left.append(path)
        own = (self._root, self._keep, self._cache, self._replaced.folder)
        beside = set(os.listdir(self._root.parent)) - {tree.LOG, *(path.name for path in own)}
        left[:0] = sorted(f"../{name}" for name in beside if not name.startswith(guard.PART_PREFIX))
        for path in tree.remarkable(left)[:LEFT_MAX]:
            yield Frame({"kind": "left", "path": path})

    def _databases(self, found: Mapping[str, os.stat_result], hidden: set[str], rules: tree.Rules) -> dict[str, list[str]]:
        """Return the present and the removed members of each wanted database that has or had logs, by main file."""
        files = {path for path, status in found.items() if stat.S_ISREG(status.st_mode)}
        gone = self._known.keys() - found.keys()
        files |= {path for path in gone if tree.is_file(self._known[path]) and hidden.isdisjoint(tree.lineage(path))}
        wanted = (main for main in databases.mains(files) & files if rules.wants_back(main, is_folder=False))
        return {main: [path for path in databases.members(main).values() if path in files] for main in wanted}

    def _database(self, paths: list[str], found: Mapping[str, os.stat_result]) -> Iterator[Frame]:
        """Yield all members if one has changed. The frame of the main file completes them."""

        def is_agreed(path: str) -> bool:
            known = self._known.get(path, "")
            return self._is_agreed(folder, path, found[path], known) if path in found else known.startswith(tree.UNKNOWN)

        with self._folder() as folder:
            try:
                if all(map(is_agreed, paths)):
                    return
                *logs, main = paths
                for path in found.keys() & logs:
                    yield from self._entry(folder, path, found[path], "log")
                yield from self._entry(folder, main, found[main]) if main in found else [Frame({"kind": "gone", "path": main})]
            except FileNotFoundError:  # a running job has just ended a transaction
                yield Frame({"kind": "left", "path": paths[-1]})

    def backdate(self, _data: bytes, path: str, since_at: float, until_at: float | None, rank: int) -> Frame:
        """For agents of release 0.4: mark a file if it was written between two times, and say whether it has that mark."""
        with self._folder() as folder, contextlib.suppress(FileNotFoundError, PathRefused), folder.parent(path) as (fd, name):
            status = os.lstat(name, dir_fd=fd)
            is_within = since_at <= status.st_mtime and (until_at is None or status.st_mtime < until_at)
            if stat.S_ISREG(status.st_mode) and (is_within or status.st_mtime_ns in tree.SUSPECT_NS):
                self._mark(fd, name, rank)
                self._hashes[path] = ["", self._known.get(path, ""), str(tree.SUSPECT_NS[rank])]
                return Frame({"is_suspect": True})
        return Frame({})

    def _mark(self, folder: int, name: str, rank: int, /) -> None:
        os.utime(name, ns=(tree.SUSPECT_NS[rank],) * 2, dir_fd=folder)

    def backdate_rest(self, _data: bytes, rules: list[Any], since_at: float) -> Frame:
        """Mark the results that were written since a time and that no fetch takes, and answer with their paths."""
        chosen, paths = tree.Rules(*rules), list[str]()
        everything = tree.Rules([(re.escape(name), True) for name in tree.CACHES], with_software=True)
        with self._folder() as folder:
            for path, status in tree.scan(str(self._root), everything)[0].items():
                known = self._known.get(path, "")
                is_fetched = known and chosen.wants_back(path, is_folder=False)
                if is_fetched or not stat.S_ISREG(status.st_mode) or status.st_mtime < since_at:
                    continue
                with contextlib.suppress(FileNotFoundError), folder.parent(path) as (fd, name):  # another job may remove it
                    if not self._is_agreed(folder, path, status, known):
                        self._mark(fd, name, len(paths))
                        paths.append(path)
        return Frame({"paths": paths[:LEFT_MAX]})

    def changed_paths(self, _data: bytes, rules: list[Any]) -> Frame:
        """Answer with the paths that differ from the agreed listing. The cache stays as it is, because `changes` needs its times."""
        self._check()
        found, left = tree.scan(str(self._root), tree.Rules(*rules))
        paths, cache = {*tree.remarkable(left), *(self._known.keys() ^ found.keys())}, dict(self._hashes)
        with self._folder() as folder:
            for path in found.keys() - paths:
                with contextlib.suppress(FileNotFoundError):  # a later job has just removed it
                    if self._signature(folder, path, found[path]) not in tree.alternatives(self._known[path]):
                        paths.add(path)
        self._hashes = cache
        return Frame({"paths": sorted(paths)[:LEFT_MAX]})

    def _entry(self, folder: guard.Folder, path: str, status: os.stat_result, kind: str = "file") -> Iterator[Frame]:
        if not stat.S_ISREG(status.st_mode):
            signature = self._signature(folder, path, status)
            yield Frame({"kind": "folder" if signature == tree.FOLDER else "link", "path": path, "target": signature[1:]})
            return
        version, hashed = tree.settled_version(status), hashlib.sha256()
        for chunk in tree.chunks(folder, path):
            hashed.update(chunk)
            yield Frame({"kind": "chunk", "path": path, "size": status.st_size}, zlib.compress(chunk, 1))
        self._hashes[path] = [version, tree.file_signature(status.st_mode, hashed.hexdigest()), str(status.st_mtime_ns)]
        yield Frame({"kind": kind, "path": path, "mode": status.st_mode})


_copies: dict[str, FarCopy] = {}


def on_copy(kind: type[FarCopy], /, data: bytes, place: str, do: str, **args: Any) -> Any:
    """Call a method of a copy."""
    if do == "open":
        _copies[place] = kind(place)
    return getattr(_copies[place], do)(data, **args)


def _drop(_data: bytes, name: str) -> None:
    [name] = guard.steps(name, ())
    Path(tree.TOP, name, ".keep").unlink(missing_ok=True)
    with contextlib.suppress(FileNotFoundError):
        backups.remove_tree(Path(tree.TOP, name))


def _has_expired(folder: Path, days_max: int) -> bool:
    try:
        since_at, days = (folder / ".keep").stat().st_mtime, int((folder / ".keep").read_text() or days_max)
    except (FileNotFoundError, ValueError):
        since_at, days = folder.stat().st_mtime, days_max
    return time.time() > since_at + days * 86400


def _expired(_data: bytes, days_max: int) -> Frame:
    names = [folder.name for folder in Path(tree.TOP).glob("*") if folder.is_dir() and _has_expired(folder, days_max)]
    return Frame({"names": names[:LEFT_MAX]})


def _expire(_data: bytes, name: str, days_max: int) -> None:
    """Remove a copy, unless it has been used since it was listed as expired."""
    if _has_expired(Path(tree.TOP, name), days_max):
        _drop(b"", name)


def _renew(_data: bytes, name: str, days: int) -> None:
    if (keep := Path(tree.TOP, name, ".keep")).exists():
        keep.write_text(str(days))


OPERATIONS: Final = {
    "copy": functools.partial(on_copy, FarCopy),
    "copy.drop": _drop,
    "copy.expired": _expired,
    "copy.expire": _expire,
    "copy.renew": _renew,
}
MODULES: Final = (
    guard.__name__,
    backups.__name__,
    databases.__name__,
    looking.__name__,
    replaced.__name__,
    tree.__name__,
    __name__,
)
