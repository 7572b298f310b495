"""Usage as a table, a plot, CSV and JSON. Values in, text out."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from xtreemos.aem.usage.model import Totals
from xtreemos.cli import fs_text as text
from xtreemos.foundation.clocks import moment

HEADS: Final = {
    "core_hours": "core-h",
    "booked_core_hours": "booked-core-h",
    "memory_gib_hours": "gib-h",
    "booked_memory_gib_hours": "booked-gib-h",
    "gpu_hours": "gpu-h",
    "stored_bytes": "stored",
}
"""The figures by their names in CSV and JSON, each with its head in the table."""
BAR_COLUMNS_MIN: Final = 10

_GIB_HOUR: Final = 3600 << 30
_EIGHTHS: Final = " ▏▎▍▌▋▊▉"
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


def figures(totals: Totals, stored_bytes: int | None) -> dict[str, Any]:
    """Return the figures of a row by the names of HEADS."""
    units = (3600, 3600, _GIB_HOUR, _GIB_HOUR, 3600)
    hours = [round(amount / unit, 6) for amount, unit in zip(totals.amounts, units, strict=True)]
    return dict(zip(HEADS, [*hours, stored_bytes], strict=True))


def _shown(name: str, value: float | None) -> str:
    if value is None:
        return "-"
    if name == "stored_bytes":
        return text.size(value)
    return "0" if not value else "<0.01" if value < 0.005 else f"{value:.2f}"


def title(answer: Mapping[str, Any]) -> str:
    """Say whose use is shown, and of which days."""
    place = f"VO {answer['vo']}" if answer["vo"] else "guests of this machine"
    who = f"{answer['only_user']} in {place}" if answer["only_user"] else place
    return f"{who}, {answer['from']} to {answer['to']} (UTC)"


def table(answer: Mapping[str, Any]) -> str:
    """Return the rows and the total. The column of storage is left out if no row can have a value there."""
    by, total = answer["by"], answer["total"]
    names = [name for name in HEADS if name != "stored_bytes" or (answer["vo"] and by in ("user", "group"))]
    rows = [*answer["rows"], {by: "(all members)" if answer["only_user"] else "(total)", **total}]
    lines = [(row[by], *(_shown(name, row[name]) for name in names)) for row in rows]
    return f"{title(answer)}\n{text.table((by, *(HEADS[name] for name in names)), lines)}"


def plot(answer: Mapping[str, Any], columns: int, *, is_unicode: bool) -> str:
    """Return a bar chart of each figure that is not zero in all rows, for a terminal of this width."""
    by, rows, charts = answer["by"], answer["rows"], [title(answer)]
    for name in HEADS:
        if not (largest := max((row[name] or 0 for row in rows), default=0)):
            continue
        name_columns = max(len(row[by]) for row in rows)
        value_columns = max(len(_shown(name, row[name])) for row in rows)
        bar_columns = max(BAR_COLUMNS_MIN, columns - name_columns - value_columns - 5)
        lines = [name.replace("_", " ").replace("gib", "GiB").replace("gpu", "GPU")]
        for row in rows:
            full, eighths = divmod(round((row[name] or 0) / largest * bar_columns * 8), 8)
            bar = "█" * full + _EIGHTHS[eighths] if is_unicode else "#" * full
            lines.append(f"{row[by]:<{name_columns}}  {_shown(name, row[name]):>{value_columns}}  {bar}".rstrip())
        charts.append("\n".join(lines))
    return "\n\n".join(charts) if charts[1:] else f"{charts[0]}\nnothing was used"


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


def gap_line(gap: Mapping[str, Any]) -> str:
    """Say why the figures of a node may be wrong."""
    return _GAPS[gap["reason"]].format(node=gap["node"], at=moment(gap["at"] or 0))
