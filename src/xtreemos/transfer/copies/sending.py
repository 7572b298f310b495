"""Makes a copy equal to the local folder. Only the local listing decides which files are read."""

from __future__ import annotations

import hashlib
import os
import stat
import time
import zlib
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final

from xtreemos.foundation.files import sync_path
from xtreemos.transfer import guard
from xtreemos.transfer.copies import ignoring, model, tree
from xtreemos.transfer.copies.records import Record, Row
from xtreemos.transfer.farend import Say
from xtreemos.transfer.wire import Frame, shown

PROGRESS_S: Final = 10.0
Request = Callable[..., Future[Frame]]
"""Calls a method of `far.FarCopy`."""


def _check_size(entries: Mapping[str, os.stat_result], bytes_max: int) -> str:
    sizes = [status.st_size for status in entries.values() if not stat.S_ISDIR(status.st_mode)]
    text = model.files_text(len(sizes), sum(sizes))
    largest = shown(max(entries, key=lambda path: entries[path].st_size, default=""))
    model.check_size(f"the {text} to send, of which {largest} is the largest,", len(sizes), sum(sizes), bytes_max)
    return text


def freeze(folder: guard.Folder, rules: tree.Rules, into: Path, bytes_max: int) -> str:
    """Copy the files that would be sent to a new local folder, durably; return the line for the user."""
    found, left = tree.scan(folder.root, rules)
    ignoring.refuse_nested(left)
    text = _check_size(found, bytes_max)
    into.mkdir(0o700)
    folders = [into]
    for path, status in sorted(found.items()):
        if stat.S_ISDIR(status.st_mode):
            folders.append(into / path)
            folders[-1].mkdir()
        elif stat.S_ISLNK(status.st_mode):
            (into / path).symlink_to(tree.signature(folder, path, status)[1:])
        else:
            with (into / path).open("xb") as file:
                file.writelines(tree.chunks(folder, path))
                file.flush()
                os.fchmod(file.fileno(), guard.safe_mode(status.st_mode))
                os.utime(into / path, ns=(status.st_mtime_ns, status.st_mtime_ns))
                os.fsync(file.fileno())
    for made in folders:
        sync_path(made)
    return model.line(f"set aside {text} to send later", {"left out": tree.remarkable(left)})


class Sender:
    """One pass. The caller stores the record between making and running it, and again afterwards."""

    def __init__(self, folder: guard.Folder, record: Record, rules: tree.Rules, *, seed: Record | None, bytes_max: int) -> None:
        """Find the changes, and mark them as unknown in the record. The far end takes equal files from the copy `seed`."""
        self._folder = folder
        self._rows = record.rows
        self._seed_place, self._seed = (seed or record).place, dict((seed or record).rows)
        found, self._left = tree.scan(folder.root, rules)
        ignoring.refuse_nested(self._left)
        self._gone = sorted(self._rows.keys() - found.keys(), reverse=True)
        self._changed = {path: status for path, status in found.items() if not self._is_current(path, status)}
        self._total = _check_size(self._changed, bytes_max)
        self._rows.update(dict.fromkeys((*self._gone, *self._changed), Row(tree.UNKNOWN)))
        self._open = deque[tuple[Future[Frame], str, Row | None]]()
        self._lacking: list[str] = []
        self._outward: list[str] = []
        self._count = self._sent_bytes = 0
        self._said_s = time.monotonic()

    def _is_current(self, path: str, status: os.stat_result) -> bool:
        row = self._rows.get(path)
        if row is None or row.version == tree.version(status):
            return row is not None
        if stat.S_ISREG(status.st_mode) and row.mtime_ns != status.st_mtime_ns:
            return False  # even with the same content: `touch` must reach make
        version = tree.settled_version(status)
        if is_same := tree.signature(self._folder, path, status) == row.signature:
            self._rows[path] = row._replace(version=version)
        return is_same

    def run(self, request: Request, begun: Future[Frame], say: Say) -> str:
        """Send everything without waiting in between; return the line for the user."""
        self._expect(begun)
        for path in self._gone:
            self._expect(request("remove", path=path), path)
        ranks = {path: rank for rank, (path, status) in enumerate(self._changed.items()) if stat.S_ISREG(status.st_mode)}
        todo, may_reuse = [*sorted(self._changed.keys() - ranks), *ranks], True
        while todo or may_reuse:
            for path in todo:
                try:
                    if path in ranks:
                        self._file(request, path, ranks[path], say, may_reuse=may_reuse)
                    else:
                        self._other(request, path)
                except FileNotFoundError:  # an editor's temporary file
                    self._expect(request("remove", path=path), path)
            self._expect(request("commit"))
            self._collect(wait=True)
            todo, self._lacking, may_reuse = self._lacking if may_reuse else [], [], False
        lists = {
            "removed from the copy:": self._gone[::-1],
            "left out": tree.remarkable(self._left),
            "did not follow": self._outward,
        }
        return model.line(f"sent {model.files_text(self._count, self._sent_bytes) if self._count else 'no files'}", {**lists})

    def _other(self, request: Request, path: str) -> None:
        signature = tree.signature(self._folder, path, self._changed[path])
        if not f"{os.path.realpath(f'{self._folder.root}/{path}')}/".startswith((f"{self._folder.root}/", "/usr/", "/xos/")):
            self._outward.append(path)
        self._expect(request("make", path=path, signature=signature), path, Row(signature))

    def _file(self, request: Request, path: str, rank: int, say: Say, *, may_reuse: bool) -> None:
        status, there = self._changed[path], self._seed.get(path) if may_reuse else None
        version = tree.settled_version(status)
        last: dict[str, Any] = {"path": path, "mode": status.st_mode, "rank": rank}
        if there and (there.version == tree.version(status) or there.signature == tree.signature(self._folder, path, status)):
            answer = request("reuse", source=self._seed_place, last=last | {"signature": there.signature})
            self._expect(answer, path, Row(there.signature, version, status.st_mtime_ns, there.is_result))
            return
        hashed, offset, held = hashlib.sha256(), 0, b""
        for chunk in tree.chunks(self._folder, path):
            if held:
                self._expect(request("write", zlib.compress(held, 1), offset=offset))
            offset, held = offset + len(held), chunk
            hashed.update(chunk)
            self._sent_bytes += len(chunk)
            if time.monotonic() - self._said_s > PROGRESS_S:
                self._said_s = time.monotonic()
                say(f"sending {self._total}: {model.size_text(self._sent_bytes)} so far")
        last["signature"] = tree.file_signature(status.st_mode, hashed.hexdigest())
        answer = request("write", zlib.compress(held, 1), offset=offset, last=last)
        self._expect(answer, path, Row(last["signature"], version, status.st_mtime_ns))
        self._count += 1

    def _expect(self, answer: Future[Frame], path: str = "", row: Row | None = None) -> None:
        self._open.append((answer, path, row))
        self._collect(wait=False)

    def _collect(self, *, wait: bool) -> None:
        while self._open and (wait or self._open[0][0].done()):
            answer, path, row = self._open.popleft()
            if answer.result().head.get("lacks") and row is not None:
                self._lacking.append(path)
            elif row is None:
                self._rows.pop(path, None)
            else:
                self._rows[path] = row
