"""Usage as rows of figures and as CSV, for `xos usage` and the console. Pure."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from xtreemos.aem.usage.model import KEPT_DAYS, Period, Totals, date_of, day_of, month
from xtreemos.aem.usage.summary import Summary, names_for
from xtreemos.errors import UsageError
from xtreemos.foundation.clocks import moment

DEFAULT_DAYS: Final = 30
HEADS: Final = {
    "core_hours": "core-h",
    "booked_core_hours": "booked-core-h",
    "memory_gib_hours": "gib-h",
    "booked_memory_gib_hours": "booked-gib-h",
    "gpu_hours": "gpu-h",
    "stored_bytes": "stored",
}
"""The figures by their names in CSV and JSON, each with its head in the table."""
_GIB_HOUR: Final = 3600 << 30
_NO_TEXT: Final = re.compile(
    r"[\s=+\-@\d]|(true|false)$|(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*-?\d[\d-]*$", re.IGNORECASE
)
"""Matches the start of what a spreadsheet would take for a formula, a number, a truth value or a date."""
_GAPS: Final = {
    "never": "node {node} has not reported any usage: it is off, has just joined, or runs an earlier version",
    "silent": "node {node} has not reported since {at}; later use there is missing",
    "late-start": "node {node} began to count at {at}; earlier use there is missing",
    "reduced": "node {node} has reported more than its size allows; its figures were reduced",
}


def period_of(which: str | None, *, is_month: bool, now_at: float) -> Period:
    """Return the days that the user means, up to today."""
    today = day_of(now_at)
    if which is None and not is_month:
        return Period(today - DEFAULT_DAYS + 1, today)
    found = re.fullmatch(r"([1-8][0-9]{3})-(0?[1-9]|1[0-2])", date_of(today)[:7] if which is None else which)
    if found is None:
        raise UsageError(f"{str(which)[:20]!r} is no month", f"write for example: xos usage --month {date_of(today)[:7]}")
    first, last = month(int(found[1]), int(found[2]))
    if first > today:
        raise UsageError(f"the month {which} has not begun")
    if first < today - KEPT_DAYS:
        raise UsageError(f"usage is kept for {KEPT_DAYS} days, and the month {which} began earlier")
    return Period(first, min(last, today))


def figures(totals: Totals, stored_bytes: int | None) -> dict[str, Any]:
    """Return the figures of a row by the names of HEADS."""
    units = (3600, 3600, _GIB_HOUR, _GIB_HOUR, 3600)
    hours = [round(amount / unit, 6) for amount, unit in zip(totals.amounts, units, strict=True)]
    return dict(zip(HEADS, [*hours, stored_bytes], strict=True))


def answer_of(summary: Summary, period: Period, by: str, stored: list[tuple[str, int | None]] | None) -> dict[str, Any]:
    """Return a summary as `--json` prints it. `stored` has (owner, bytes or None) for each volume. By day, every day has a row."""
    sizes: dict[str, list[int | None]] = {}
    for owner, size in stored or ():
        if summary.only_user in (None, owner) and size != 0:
            for name in names_for(owner, by, summary.groups):
                sizes.setdefault(name, []).append(size)

    def added(parts: list[int | None]) -> int | None:
        return None if stored is None or None in parts else sum(filter(None, parts))

    names = map(date_of, period.days) if by == "day" else sorted({*summary.rows, *sizes})
    return {
        "from": date_of(period.first),
        "to": date_of(period.last),
        "by": str(by),
        "only_user": summary.only_user,
        "rows": [{str(by): name, **figures(summary.rows.get(name, Totals()), added(sizes.get(name, [])))} for name in names],
        "total": figures(summary.total, added([size for _owner, size in stored or ()])),
        "gaps": msgspec.to_builtins(list(summary.gaps)),
    }


def as_text_cell(name: str) -> str:
    """Return a name so that a spreadsheet keeps it as text."""
    return f"'{name}" if _NO_TEXT.match(name) else name


def as_csv(by: str, rows: Sequence[Mapping[str, Any]]) -> str:
    """Return a line of heads and the rows, without a total, so that a column can be added up."""
    out = io.StringIO()
    writer = csv.writer(out, lineterminator="\n")
    writer.writerow((by, *HEADS))
    for row in rows:
        values = (f"{row[name]:.6f}" if isinstance(row[name], float) else row[name] for name in HEADS)
        writer.writerow((row[by] if by == "day" else as_text_cell(row[by]), *values))
    return out.getvalue()


def gap_line(gap: Mapping[str, Any], time_text: Callable[[float], str] = moment) -> str:
    """Say why the figures of a node may be wrong."""
    return _GAPS[gap["reason"]].format(node=gap["node"], at=time_text(gap["at"] or 0))
