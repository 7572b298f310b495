"""Markdown tables of measured figures. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from stats import Figure, ratio, scale_of, three


def median_text(figure: Figure) -> str:
    """Return the median with its unit, such as `17.0 ms`."""
    factor, unit = scale_of(figure.median, figure.unit)
    return f"{three(figure.median * factor)} {unit}"


def range_text(figure: Figure) -> str:
    """Return the smallest and the largest sample in the median's unit, such as `15.2 to 20.5`."""
    factor, _unit = scale_of(figure.median, figure.unit)
    return f"{three(min(figure.samples) * factor)} to {three(max(figure.samples) * factor)}"


def grouped(figures: Iterable[Figure], key: Callable[[Figure], str]) -> dict[str, list[Figure]]:
    """Group figures by a key, in the order of first appearance."""
    groups: dict[str, list[Figure]] = {}
    for figure in figures:
        groups.setdefault(key(figure), []).append(figure)
    return groups


def listed(figures: Iterable[Figure]) -> str:
    """Return a table with a line for each figure. The ratio is the first median of a row, divided by the line's."""
    lines = []
    for row, same in grouped(figures, lambda figure: figure.row).items():
        for figure in same:
            is_first, against = figure is same[0], ratio(same[0].median, figure.median)
            values = [median_text(figure), range_text(figure), str(len(figure.samples))]
            lines.append([row if is_first else "", figure.contender, *values, "" if is_first or not against else three(against)])
    return table(["measurement", "system", "median", "range", "rounds", "first / this"], lines)


def crossed(figures: list[Figure]) -> str:
    """Return a table with a column for each contender, and a sentence on its cells."""
    contenders, lines = list(grouped(figures, lambda figure: figure.contender)), []
    for row, same in grouped(figures, lambda figure: figure.row).items():
        cells = {figure.contender: f"{median_text(figure)} ({range_text(figure)})" for figure in same}
        lines.append([row, *(cells.get(contender, "") for contender in contenders)])
    rounds = " or ".join(map(str, sorted({len(figure.samples) for figure in figures})))
    return f"{table(['measurement', *contenders], lines)}\n\nEach cell has the median and the range of {rounds} rounds."


def tables(figures: Iterable[Figure]) -> str:
    """Return all tables with their names."""
    return "\n\n".join(f"## {name}\n\n{listed(same)}" for name, same in grouped(figures, lambda figure: figure.table).items())


def table(head: list[str], rows: list[list[str]]) -> str:
    """A Markdown table, padded so that it reads well in a terminal too."""
    cells = [head, *([cell.replace("|", "\\|").replace("\n", " ") for cell in row] for row in rows)]
    widths = [max(3, *(len(row[column]) for row in cells)) for column in range(len(head))]
    lines = ["| " + " | ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) + " |" for row in cells]
    lines.insert(1, "|" + "|".join("-" * (width + 2) for width in widths) + "|")
    return "\n".join(lines)
