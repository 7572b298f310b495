"""Reads a VO's audit logs, those of purged VOs, and the newest nightly backup periodically: nothing else reads them before they are needed.

A broken audit chain is evidence, so it is not repaired. Its findings stay in the file FINDINGS until the owner renames that to ACCEPTED.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import math
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, Final

from xtreemos.fabric import grow
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.vo import archive, audit, backups
from xtreemos.node.vo.audit import ACCEPTED
from xtreemos.node.vo.head_files import HeadFiles
from xtreemos.vo.audit.audit_log import parts_of, verify_rest
from xtreemos.vo.errors import AuditBroken

log = logging.getLogger(__name__)

FINDINGS: Final = "audit.damaged"
FINDINGS_MAX: Final = 1000
CHUNK_BYTES: Final = 64 << 10
CHUNKS_PER_LOOK: Final = 12
"""The check of audit logs holds the interpreter's lock, so one look reads only so much."""
AGAIN_S: Final = 3600.0


class Scrub:
    """The checks of one VO. `look` blocks; call it from one thread at a time."""

    def __init__(self, paths: NodePaths, vo: str) -> None:
        self._paths = paths
        self._vo = vo
        self._folder = audit.audit_path(paths, vo).parent
        self._chunks: Iterator[list[str]] | None = None
        self._audit_s = self._backup_s = -math.inf
        self._backup: tuple[Path, int] | None = None
        self._is_backup_damaged = False

    def look(self, now_s: float, contradictions: Sequence[str] = ()) -> set[str]:
        """Continue the checks, and return words of `troubles.TROUBLES`. `contradictions`: of xosd's log with the VO's note. Raises OSError."""
        self._note([*self._read_audit(now_s), *contradictions])
        self._read_backup(now_s)
        words = {"audit-broken": (self._folder / FINDINGS).exists(), "backup-damaged": self._is_backup_damaged}
        return {word for word, applies in words.items() if applies}

    def _read_audit(self, now_s: float) -> list[str]:
        if self._chunks is None and now_s - self._audit_s >= AGAIN_S:
            self._audit_s = now_s
            logs = [*audit.files_of(self._paths, self._vo), *archive.all_logs(self._paths)]
            self._chunks = itertools.chain.from_iterable(map(_breaks_in, logs))
        chunks = list(itertools.islice(self._chunks or (), CHUNKS_PER_LOOK))
        if len(chunks) < CHUNKS_PER_LOOK:
            self._chunks = None
        return [line for chunk in chunks for line in chunk]

    def _note(self, found: Sequence[str]) -> None:
        """FINDINGS repeats the accepted lines, because the next acceptance replaces them."""
        if not found:
            return
        known = dict.fromkeys(line for name in (ACCEPTED, FINDINGS) for line in _lines_of(self._folder / name))
        if new := [line for line in dict.fromkeys(found) if line not in known][: max(0, FINDINGS_MAX - len(known))]:
            log.warning("VO %s: %s", self._vo, new[0])
            write_atomically(self._folder / FINDINGS, "".join(f"{line}\n" for line in (*known, *new)).encode())

    def _read_backup(self, now_s: float) -> None:
        newest = self._newest_backup()
        if newest == self._backup and now_s - self._backup_s < AGAIN_S:
            return
        is_damaged = newest is not None and (not grow.names_in(newest[0]) or bool(grow.damaged_in(newest[0])))
        if newest == self._newest_backup():  # else a new backup has just replaced it
            self._backup, self._backup_s, self._is_backup_damaged = newest, now_s, is_damaged

    def _newest_backup(self) -> tuple[Path, int] | None:
        with contextlib.suppress(FileNotFoundError):
            folder = backups.newest(self._paths.backups(self._vo)) or backups.newest(HeadFiles(self._folder).backups)
            return (folder, folder.stat().st_mtime_ns) if folder else None
        return None


def _lines_of(path: Path) -> list[str]:
    with contextlib.suppress(FileNotFoundError):
        return path.read_text(errors="replace").splitlines()
    return []


def _breaks_in(path: Path) -> Iterator[list[str]]:
    """Yield the findings of each chunk of a log. They name the last intact record, whose number no rotation changes."""
    label = path.with_name(path.name.replace(".old.", "."))
    last, has_gap = b"", False
    for lines in _chunks_of(path):
        found = []
        if not lines:
            last = b""
        elif _is_chain([last, *lines] if last else lines):
            last, has_gap = lines[-1], False
        else:
            for line in lines:
                if not _is_chain([last, line] if last else [line]) and not has_gap:
                    where = f"after record {json.loads(last)['seq']}" if last else "at its beginning"
                    found.append(f"{label}: the chain breaks {where}")
                has_gap = not _is_chain([line])
                last = last if has_gap else line
        yield found


def _is_chain(lines: Sequence[bytes]) -> bool:
    try:
        verify_rest(lines, "")
    except AuditBroken:
        return False
    return True


def _chunks_of(path: Path) -> Iterator[list[bytes]]:
    """Yield the whole lines of a log and its segments, and no lines in the place of a segment that has just expired."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as current:
        segments = parts_of(path)[:-1]
        if not os.path.samestat(os.fstat(current.fileno()), path.stat()):  # a rotation; the next pass reads this log
            return
        for segment in segments:
            try:
                with segment.open("rb") as file:
                    yield from _whole_lines(file)
            except FileNotFoundError:
                yield []
        yield from _whole_lines(current)


def _whole_lines(file: BinaryIO) -> Iterator[list[bytes]]:
    while lines := file.readlines(CHUNK_BYTES):
        if not lines[-1].endswith(b"\n"):  # the writer is in the middle of this line
            yield from filter(None, [lines[:-1]])
            return
        yield lines
