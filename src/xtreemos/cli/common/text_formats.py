"""The commands' text formats: parses and prints sizes, modes and tables. Uses no sockets or files."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from typing import Any

from xtreemos.errors import UsageError
from xtreemos.foundation import query
from xtreemos.foundation.terminal_text import safe_line

_UNITS = "KMGTPE"
NO_LIMIT = "none"  # the servers' word for it is 0, so a limit of 0 cannot be said to them


def size(count: float) -> str:
    """Return bytes for people: 999, 1.0K, 2.5G (of 1024)."""
    if count < 1024:
        return f"{int(count)}"
    for unit in _UNITS:
        count /= 1024
        if count < 1024 or unit == _UNITS[-1]:
            break
    return f"{count:.1f}{unit}"


def parse_duration(text: str, what: str = "") -> float:
    """Read seconds: 90, 10m, 1h30m, 1:30:00. UsageError names the option `what`, if one is given."""
    from argparse import ArgumentTypeError

    from xtreemos.aem.definition.values import duration_s

    try:
        return duration_s(text)
    except ArgumentTypeError as error:
        raise UsageError(f"{what}: {error}" if what else str(error)) from error


def parse_size(text: str, what: str) -> int:
    """Read bytes: 1048576, 64K, 1.5G; `none` is 0. UsageError names the option `what`."""
    if text.lower() == NO_LIMIT:
        return 0
    value = query.number(text)
    if value is None or value < 0:
        raise UsageError(f"{what} {text[:40]!r} is no size", "write for example 64K, 4M, 100G or none")
    return _at_least_one(int(value), what)


def parse_count(text: str, what: str) -> int:
    """Read a count of files; `none` is 0."""
    if text.lower() == NO_LIMIT:
        return 0
    if not text.isdecimal():
        raise UsageError(f"{what} {text[:40]!r} is no number", "write for example 100000 or none")
    return _at_least_one(int(text), what)


def _at_least_one(value: int, what: str) -> int:
    if value < 1:
        raise UsageError(f"{what} cannot be 0", "the least is 1; `none` means no limit")
    return value


def parse_mode(text: str) -> int:
    """Read permission bits: 0755, 2770."""
    try:
        mode = int(text, 8)
    except ValueError:
        mode = -1
    if not 0 <= mode <= 0o7777:
        raise UsageError(f"--mode {text[:20]!r} is no mode", "write it in octal, for example 0755")
    return mode


def table(heads: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Return rows as aligned columns under their heads; the last column is not padded."""
    cells = [[head.upper() for head in heads], *([safe_line(str(cell)) for cell in row] for row in rows)]
    widths = [max(len(line[place]) for line in cells) for place in range(len(heads))]
    return "\n".join("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() for line in cells)


def show(answer: Any, as_json: bool, text: str) -> None:
    """Print an answer as JSON or as its text."""
    print(json.dumps(answer, indent=1) if as_json else text)


def note(line: str) -> None:
    """Say something beside the answer: on standard error."""
    print(f"xos: {safe_line(line)}", file=sys.stderr)


def list_quotas(rows: list[dict[str, Any]], volume: str, as_json: bool) -> None:
    """Print what a volume and the users in it have and may have."""
    lines = [
        (row["user"] or f"({volume})", size(row["bytes_used"]), size(row["bytes_max"]) if row["bytes_max"] else "-", row["files_used"], row["files_max"] or "-")
        for row in rows
    ]  # fmt: skip
    show(rows, as_json, table(("user", "bytes", "most", "files", "most"), lines))


def list_volumes(rows: Sequence[dict[str, Any]], as_json: bool) -> None:
    """Print volumes with what they hold, and below them which servers do not answer."""
    if as_json:
        print(json.dumps(rows, indent=1))
        return
    lines = []
    for row in rows:
        used = "?" if row["used_bytes"] is None else size(row["used_bytes"])
        quota = size(row["quota_bytes"]) if row["quota_bytes"] else "-"
        files = "?" if row["used_files"] is None else row["used_files"]
        layout = f"{row['width']} {row['placement']}"
        mrc = row["mrc"] if row.get("site", "core") == "core" else f"{row['mrc']}@{row['site']}"
        lines.append((row["name"], row["owner"], used, quota, files, layout, mrc, row["path"]))
    print(table(("name", "owner", "used", "quota", "files", "width", "mrc", "path"), lines))
    for trouble in sorted({row[key] for row in rows for key in ("trouble", "names") if row.get(key)}):
        note(trouble)
