"""The audit log: every decision of a VO's services on this node, as one hash-chained JSON line that is durable before the reply.

Line: `{"seq", "at", "vo", "who", "what", "allowed", "why", "detail", "prev", "hash"}`. `hash` is the SHA-256 of the line without
that field, and `prev` is the previous hash, so a changed or dropped line in the middle is detected. A truncated or wholly
rewritten file is detected only against an *anchor* that is stored elsewhere: each node has a core node record its `Head` in the
VO's registry (`vo/cda/nodes/audit_anchors.py`, `node/vo/audit.py`). The log never holds secrets: callers pass names and reasons, not parameters.

A full file becomes a *segment*, `audit.SEQ.jsonl`, where SEQ is the number of its first record. The next file continues the chain
with a record CONTINUED. A chain may begin with such a record, because the owner can let old segments expire.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import json
import logging
import os
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Final

from xtreemos.foundation.util.atomic_files import sync_path
from xtreemos.foundation.util.log_limit import Repeats
from xtreemos.vo.errors import AuditBroken

log = logging.getLogger(__name__)

SEGMENT_BYTES: Final = 32 << 20
CONTINUED: Final = "audit.continued"
REFUSAL_AGAIN_S: Final = 60.0
REFUSALS_MAX: Final = 1024
"""Refusals that are written within REFUSAL_AGAIN_S."""
KIND_CHARS: Final = 24
GENESIS: Final = "0" * 64
WHY_MAX: Final = 300
END_BYTES: Final = 1 << 20
"""What is read of a file to go on with it: more than a record has."""
_SKIPPED: Final = ""  # instead of a hash
_KEEP: Final = "keep the file and ask who changed it"
_NO_ROOM: Final = "make room; nothing is decided without an audit"


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """One decision. `who` as `str(Caller)`, `what` a method or check, `why` one line; `detail` only names and numbers."""

    at: int
    vo: str
    who: str
    what: str
    allowed: bool
    why: str = ""
    detail: Mapping[str, str | int | bool] | None = None


@dataclass(frozen=True, slots=True)
class Head:
    """Where a chain stood: how many records it had, >= 0, and the hash of the last one (GENESIS if none)."""

    count: int
    hash: str


BEGINNING: Final = Head(0, GENESIS)


def line_of(record: AuditRecord, seq: int, prev: str) -> tuple[str, str]:
    """Return the line (without newline) and its hash."""
    fields: dict[str, Any] = {
        "seq": seq,
        "at": record.at,
        "vo": record.vo,
        "who": record.who[:200],
        "what": record.what,
        "allowed": record.allowed,
        "why": record.why[:WHY_MAX],
        "detail": dict(record.detail or {}),
        "prev": prev,
    }
    digest = hashlib.sha256(_canonical(fields)).hexdigest()
    return json.dumps({**fields, "hash": digest}, sort_keys=True), digest


def _canonical(fields: Mapping[str, Any]) -> bytes:
    return json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()


def _link_of(raw: bytes, where: str) -> tuple[int, str, str]:
    """Return (sequence number, hash of the record before, own hash) of a line; AuditBroken: it is no record, or was changed."""
    try:
        fields = json.loads(raw)
        digest = fields.pop("hash")
        link = fields["seq"], fields["prev"], digest
    except (ValueError, KeyError, AttributeError, TypeError) as error:
        raise AuditBroken(f"{where} is not an audit record") from error
    if not raw.endswith(b"\n") or hashlib.sha256(_canonical(fields)).hexdigest() != digest:
        raise AuditBroken(f"{where} was changed", _KEEP)
    return link


def _beginning(file: BinaryIO) -> Head:
    """Return where the chain stood before an open file. A malformed first line counts as BEGINNING, and `_follow` reports it."""
    line = file.readline(END_BYTES)
    file.seek(0)
    with contextlib.suppress(ValueError):
        match json.loads(line):
            case {"what": what, "seq": int(seq), "prev": str(prev)} if what == CONTINUED:
                return Head(seq, prev)
    return BEGINNING


def first_seq(path: Path) -> int:
    """Return the number of the first record of a log's current file, or of a segment."""
    with path.open("rb") as file:
        return _beginning(file).count


def _segment(path: Path, seq: int) -> Path:
    return path.with_suffix(f".{seq:012}{path.suffix}")


def _segments(path: Path, below_seq: int) -> list[Path]:
    """An interrupted rotation leaves a second name of the current file, which `below_seq` excludes."""
    return sorted(one for one in path.parent.glob(f"{path.stem}.{'[0-9]' * 12}{path.suffix}") if one < _segment(path, below_seq))


def parts_of(path: Path) -> list[Path]:
    """Return the segments of a log, the oldest first, and then its current file; nothing if there is no such log."""
    try:
        return [*_segments(path, first_seq(path)), path]
    except FileNotFoundError:
        return []


def verify_file(path: Path, noted: Head | None = None, *, skip: int = 0, may_be_torn: bool = False) -> tuple[int, str]:
    """Check the whole chain of a file and its segments, and that the chain whose head was `noted` elsewhere is its beginning.

    Args:
        path: the file.
        noted: what was noted, None if nothing.
        skip: how many records at the beginning are not looked at; fewer than were noted.
        may_be_torn: half a line at the end is ignored, as its writer would drop it at its next start.

    Returns:
        (number of records, hash of the last one, GENESIS if none).

    Raises:
        AuditBroken: names the first line that does not hold, or says that records are gone or are not those that were noted.
    """
    with path.open("rb") as current:  # opened first, because the writer may begin another file meanwhile
        begins = _beginning(current)
        after, agreed = _follow_segments(path, begins.count, noted, skip)
        lines = (line for line in current if line.endswith(b"\n") or not may_be_torn)
        count, prev, agrees = _follow(lines, str(path), noted, skip, after or begins)
    if not (agrees or agreed):
        assert noted is not None
        if count < noted.count:
            raise AuditBroken(f"{path}: the VO noted {noted.count} records, {count} are here: the end was cut off", _KEEP)
        raise AuditBroken(f"{path}: record {noted.count} is not the one that the VO noted: the file was written anew", _KEEP)
    return count, prev


def _follow_segments(path: Path, below_seq: int, noted: Head | None, skip: int) -> tuple[Head | None, bool]:
    """Return where the segments end, None if none was read, and whether they came by what was `noted`."""
    after, agreed = None, False
    for segment, following in itertools.pairwise([*_segments(path, below_seq), _segment(path, below_seq)]):
        if following <= _segment(path, skip):
            continue
        try:
            with segment.open("rb") as file:
                count, prev, agrees = _follow(file, str(segment), noted, skip, after or _beginning(file))
            after, agreed = Head(count, prev), agreed or agrees
        except FileNotFoundError:  # it has just expired, like those before it
            after, agreed = None, False
    return after, agreed


def _follow(lines: Iterable[bytes], where: str, noted: Head | None, skip: int, after: Head) -> tuple[int, str, bool]:
    """Follow a chain; return where it ends, and whether it came by what was `noted`."""
    count, prev = after.count, after.hash
    agrees = noted is None or noted == BEGINNING
    for number, raw in enumerate(lines, 1):
        if count < skip:
            count, prev = count + 1, _SKIPPED
            continue
        seq, before, digest = _link_of(raw, f"{where}: line {number}")
        if seq != count or prev not in {before, _SKIPPED}:
            raise AuditBroken(f"{where}: the chain breaks at line {number}", _KEEP)
        count, prev = seq + 1, digest
        agrees = agrees or noted == Head(count, prev)
    return count, prev, agrees


def verify_rest(lines: Sequence[bytes], where: str) -> None:
    """Check a chain whose beginning is gone: each record but the first follows upon the one before it. Raises AuditBroken."""
    if lines:
        seq, before, _digest = _link_of(lines[0], f"{where}: line 1")
        _follow(lines, where, None, 0, Head(seq, before))


class Audit:
    """Appends to one file. `append` orders and writes; `durable` waits until the disk has it, many waiters per flush.

    It goes on from the last record and looks at no other: a daemon that checked the whole log would start later each week.
    `verify_file` is for that.
    """

    def __init__(self, path: Path, after: Head = BEGINNING, *, segment_bytes: int = SEGMENT_BYTES) -> None:
        """`after`: where the chain stands if the file is empty, because an earlier file has its beginning."""
        self.path = path
        self._after = after
        self._segment_bytes = self._full_bytes = segment_bytes
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._seq, self.head = self._find_end()
        self._durable = self._seq
        self._flushing = asyncio.Lock()

    def _find_end(self) -> tuple[int, str]:
        """Return how many records there are and the hash of the last. A power cut may leave half a line; nobody was told of it, so it goes."""
        size = os.fstat(self._file).st_size
        whole, _newline, torn = os.pread(self._file, END_BYTES, max(0, size - END_BYTES)).rpartition(b"\n")
        count, digest = self._after.count, self._after.hash
        if len(torn) < size:
            count, digest = self._end_of(whole.split(b"\n"))
        if torn:
            os.ftruncate(self._file, size - len(torn))
        return count, digest

    def _end_of(self, lines: Sequence[bytes]) -> tuple[int, str]:
        """Damaged lines stay for `verify_file` to report, and the chain goes on after them: one flipped bit must not stop a server."""
        count, digest, damaged = self._after.count, self._after.hash, 0
        for line in reversed(lines):
            try:
                seq, _before, digest = _link_of(line + b"\n", str(self.path))
            except AuditBroken:
                damaged += 1
            else:
                count = seq + 1
                break
        if damaged:
            log.warning("%s: the last line was changed or is damaged, and `xos vo audit --verify` will report it", self.path)
        return count + damaged, digest

    def position(self) -> Head:
        """Return where the chain stands now; durable once `durable(position().count)` returns."""
        return Head(self._seq, self.head)

    def append(self, record: AuditRecord) -> int:
        """Write a record (to the kernel); returns the number to hand to `durable`."""
        return self.append_all((record,))

    def append_all(self, records: Sequence[AuditRecord]) -> int:
        """Write records by one call; returns the number of the last.

        Raises:
            AuditBroken: the disk is full. Nothing of them is in the file, and the chain goes on from where it was when there is room again.
        """
        if records and self.size >= self._full_bytes:
            try:
                self._rotate(AuditRecord(records[0].at, records[0].vo, "this node", CONTINUED, True))
            except OSError as error:
                log.warning("%s keeps growing, because no new segment can be begun: %s", self.path, error)
                self._full_bytes = self.size + self._segment_bytes // 32
        lines, seq, head = [], self._seq, self.head
        for record in records:
            line, head = line_of(record, seq, head)
            lines.append(line)
            seq += 1
        data = "".join(f"{line}\n" for line in lines).encode()
        before = os.fstat(self._file).st_size
        try:
            written = os.write(self._file, data)
        except OSError as error:
            raise AuditBroken(f"{self.path}: {os.strerror(error.errno or 0)}", _NO_ROOM) from error
        if written != len(data):
            os.ftruncate(self._file, before)  # half a line would break the chain for good
            raise AuditBroken(f"{self.path}: the disk is full", _NO_ROOM)
        self._seq, self.head = seq, head
        return seq

    def _rotate(self, first: AuditRecord) -> None:
        """Make the file a segment. At every moment, `path` names a file that has the end of the chain."""
        line, head = line_of(first, self._seq, self.head)
        segment, fresh = _segment(self.path, first_seq(self.path)), self.path.with_suffix(".new")
        os.fdatasync(self._file)
        with open(fresh, "a+b", opener=lambda name, flags: os.open(name, flags | os.O_TRUNC, 0o600)) as file:
            file.write(f"{line}\n".encode())
            file.flush()
            os.fdatasync(file.fileno())
            if not (segment.exists() and segment.samefile(self.path)):
                os.link(self.path, segment)
            sync_path(self.path.parent)
            fresh.replace(self.path)
            os.dup2(file.fileno(), self._file, inheritable=False)  # a thread of `durable` may be about to use this number
            self._seq, self.head, self._full_bytes = self._seq + 1, head, self._segment_bytes
        sync_path(self.path.parent)

    @property
    def size(self) -> int:
        """Bytes of the file."""
        return os.fstat(self._file).st_size

    async def durable(self, number: int) -> None:
        """Wait until everything up to `number` is on the disk; one flush serves all who wait."""
        while self._durable < number:
            async with self._flushing:
                if self._durable >= number:
                    return
                upto = self._seq
                await asyncio.to_thread(os.fdatasync, self._file)
                self._durable = upto

    async def write(self, record: AuditRecord) -> None:
        """Append and wait until it is durable."""
        await self.durable(self.append(record))

    def close(self) -> None:
        """Flush and close the file."""
        try:
            os.fdatasync(self._file)
        finally:
            os.close(self._file)


class Refusals:
    """The audit, fed with refusals only; the same one again within REFUSAL_AGAIN_S is left out, or a mad client could fill the disk.

    The same is what has the same `who`, `what` and `address`, and whose `why` begins alike but for numbers: what the caller chose stands
    behind the first KIND_CHARS characters of it.
    """

    def __init__(self, audit: Audit, vo: str) -> None:
        self._audit = audit
        self._vo = vo
        self._told = Repeats(again_s=REFUSAL_AGAIN_S, most=REFUSALS_MAX)

    def __call__(self, who: str, what: str, why: str, address: str = "", **detail: str) -> None:
        """Write a refusal down; `address` is where it was asked from, if that is known."""
        if not self._told.is_repeat((who, what, re.sub(r"\d+", "#", why)[:KIND_CHARS], address), time.monotonic()):
            if address:
                detail["address"] = address
            self._audit.append(AuditRecord(at=int(time.time()), vo=self._vo, who=who, what=what, allowed=False, why=why, detail=detail))
