"""The far end's work on the log of a copy (`attempts`): it marks partial files, and names them in each fetch. Standard library only."""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
import stat
from collections.abc import Iterator
from typing import Any, Final

from xtreemos.foundation import datemarks
from xtreemos.transfer.copies import attempts, far, tree
from xtreemos.transfer.errors import PathRefused
from xtreemos.transfer.wire import Frame

ATTEMPTS_MAX: Final = 10_000


class RecordedCopy(far.FarCopy):
    """A copy in which nodes record their attempts."""

    def __init__(self, place: str) -> None:
        super().__init__(place)
        self._log = attempts.AttemptLog(".", self._root.parent.name)

    def begin(self, _data: bytes, is_new: bool, days: int, sent_ns: int, count: int = 0) -> None:
        """Begin to take at most `count` files."""
        super().begin(_data, is_new, days, sent_ns)
        self._log.note_sending(range(self._began_ns, self._began_ns + 1000 * count, 1000))

    def changes(self, _data: bytes, rules: list[Any], is_early: bool = False) -> Iterator[Frame]:
        """Name the doubtful files, and then yield the differences. `is_early`: the fetch follows no job's end."""
        chosen = tree.Rules(*rules)
        self._check()
        self._log.settle()
        open_ns, finished = self._log.open_ns(), self._log.finished()
        found, left = self._scan(chosen)
        open_ns = min(open_ns, self._log.open_ns())  # an attempt may have started or ended during the scan
        self._unmark(found, finished)
        spared = self._log.sent() + ([] if is_early else self._log.unlisted()) if open_ns < math.inf else []
        for path, status in found.items():
            if not (stat.S_ISREG(status.st_mode) and chosen.wants_back(path, is_folder=False)):
                continue
            if datemarks.is_mark(status.st_mtime_ns):
                yield Frame({"kind": "marked", "path": path})
            elif finished.is_doubtful(status, open_ns, spared):
                yield Frame({"kind": "open", "path": path})
        for frame in self._differences(found, left, chosen):
            if frame.head["kind"] != "same" or not datemarks.is_mark(found[frame.head["path"]].st_mtime_ns):
                yield frame
        self._log.forget_finished(open_ns)

    def _unmark(self, found: dict[str, os.stat_result], finished: attempts.Finished) -> None:
        """Give their dates back to the results of finished jobs that were marked for the kill of a neighbour."""
        for path, status in found.items():
            if (mtime_ns := finished.unmarked_ns(status)) is None:
                continue
            with self._folder() as folder, contextlib.suppress(FileNotFoundError, PathRefused), folder.parent(path) as (fd, name):
                if tree.version(os.lstat(name, dir_fd=fd)) == tree.version(status):
                    os.utime(name, ns=(status.st_atime_ns, mtime_ns), dir_fd=fd, follow_symlinks=False)
                    found[path] = os.lstat(name, dir_fd=fd)

    def settle(self, data: bytes) -> None:
        """Mark the files of open attempts that the client does not know to be alive."""
        ended, unknown = json.loads(data)
        self._log.settle(attempts.parse(ended), unknown=attempts.parse(unknown))

    def note_unlisted(self, _data: bytes, since_at: float) -> None:
        """See `AttemptLog.note_unlisted`."""
        self._log.note_unlisted(max(0, int(since_at * 1e9)))

    def distrust(self, _data: bytes, job: str) -> None:
        """See `AttemptLog.distrust`."""
        self._log.distrust(job)

    def mark(self, _data: bytes, path: str, since_at: float, until_at: float | None) -> None:
        """Mark a file if it was written between two times."""
        with self._folder() as folder, contextlib.suppress(FileNotFoundError, PathRefused), folder.parent(path) as (fd, name):
            status = os.lstat(name, dir_fd=fd)
            if stat.S_ISREG(status.st_mode) and since_at <= status.st_mtime < (until_at or math.inf):
                attempts.mark(fd, name, status)

    def _mark(self, folder: int, name: str, _rank: int) -> None:
        attempts.mark(folder, name, os.lstat(name, dir_fd=folder))


def _attempts(_data: bytes, name: str, states: list[str]) -> Frame:
    names = [one.name for one in attempts.AttemptLog(".", name).attempts(*states)]
    return Frame({}, " ".join(names[:ATTEMPTS_MAX]).encode())


OPERATIONS: Final = {"copy": functools.partial(far.on_copy, RecordedCopy), "copy.attempts": _attempts}
MODULES: Final = (*far.MODULES, attempts.__name__, datemarks.__name__, __name__)
"""This module comes after `far`, also by name, so its operation `copy` counts."""
