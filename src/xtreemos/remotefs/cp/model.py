"""Entries of a tree, their batches, and cp's rules for the name of a copy. Pure; standard library only, since the far end has it, too."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from xtreemos.errors import UsageError
from xtreemos.transfer.errors import FarEndMisbehaves

PIECE_BYTES: Final = 4 << 20
BATCH_ENTRIES: Final = 250
BATCH_HEAD_BYTES: Final = 1 << 20
TEXT_CHARS_MAX: Final = 8192
FILE, FOLDER, LINK, ABSENT, UNUSABLE = KINDS = "file", "folder", "link", "absent", "unusable"


class Entry(NamedTuple):
    """One name of a tree. `source` is its absolute path, and `path` that of its copy below the target's root."""

    source: str
    path: str
    kind: str
    size: int = 0
    mtime_ns: int = 0
    ctime_ns: int = 0
    mode: int = 0
    text: str = ""
    """The target of a link, or why the entry is absent or unusable."""


_TYPES: Final = [type(value) for value in Entry("", "", "")]


def entry_of(row: Any) -> Entry:
    """Return the entry in an untrusted answer. Its path is checked where it is used. Raises FarEndMisbehaves."""
    if isinstance(row, (list, tuple)) and [type(value) for value in row] == _TYPES:
        entry = Entry(*row)
        in_range = entry.size >= 0 and all(abs(number) < 1 << 63 for number in entry[3:7])
        if entry.kind in KINDS and in_range and all(map(_is_name, (entry.source, entry.path, entry.text))):
            return entry
    raise FarEndMisbehaves("the far end has sent a malformed entry")


def _is_name(text: str) -> bool:
    try:
        return len(text) <= TEXT_CHARS_MAX and b"\0" not in text.encode(errors="surrogateescape")
    except UnicodeError:
        return False


def results_of(head: dict[str, Any], count: int) -> list[tuple[str, str]]:
    """Return (value, error) for each entry of a request, from an untrusted answer. Raises FarEndMisbehaves."""
    rows = head.get("results")
    if not isinstance(rows, list) or len(rows) != count or not all(_is_result(row) for row in rows):
        raise FarEndMisbehaves("the far end has sent malformed results")
    return [(value, error) for value, error in rows]


def _is_result(row: Any) -> bool:
    return isinstance(row, list) and len(row) == 2 and all(isinstance(text, str) and len(text) <= 300 for text in row)


def batches(entries: Iterable[Entry], *, with_data: bool = False) -> Iterator[list[Entry]]:
    """Group entries so that each group fits into one request. `with_data`: and holds at most one piece, or a single file."""
    batch: list[Entry] = []
    head_bytes = data_bytes = 0
    for entry in entries:
        if (
            len(batch) >= BATCH_ENTRIES
            or head_bytes > BATCH_HEAD_BYTES
            or (with_data and batch and data_bytes + entry.size > PIECE_BYTES)
        ):
            yield batch
            batch, head_bytes, data_bytes = [], 0, 0
        batch.append(entry)
        head_bytes += len(json.dumps(entry))
        data_bytes += entry.size
    if batch:
        yield batch


def goes_inside(sources: list[Entry], target: Entry, typed: str) -> bool:
    """Tell whether the copies are made inside the target, as opposed to the target being the copy. Source: POSIX, cp.

    Unlike cp, a missing target with a final slash is created for files, too. Raises UsageError.
    """
    if target.kind == UNUSABLE:
        raise UsageError(f"{typed} cannot be written: {target.text}")
    if target.kind == FOLDER:
        return True
    kinds = [source.kind for source in sources]
    if (kinds == [FOLDER] and target.kind == ABSENT) or (kinds == [FILE] and not typed.endswith("/")):
        return False
    if target.kind == ABSENT and typed.endswith("/"):
        return True
    raise UsageError(f"{typed} is no folder", "end a new folder's name with a slash" if target.kind == ABSENT else "")
