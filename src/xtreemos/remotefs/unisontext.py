"""Unison's patterns and its list of changes. Pure. Source: Unison's manual, "Path Specification"."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

_PIECE: Final = re.compile(r"\\.|\[[!^]?\]?[^]]*\]|.", re.DOTALL)
_CHOICE: Final = re.compile(r"(?<!\\)\{([^{}]*)\}")
_CHANGE: Final = re.compile(r"^[a-z ]{0,9}(?:<[-=]{4}|[-=]{4}>) .{8}   (.+)$", re.MULTILINE)
_SKIPPED: Final = re.compile(r"^([a-z ]{0,9})<[-=]\?[-=]> (.{8})   (.+)$", re.MULTILINE)


def path_spec(pattern: str) -> str:
    """Return the argument of `-ignore` for a pattern of `--ignore`."""
    return f"Path {pattern.strip('/')}" if "/" in pattern.rstrip("/") else f"Name {pattern.rstrip('/')}"


def regex(patterns: Iterable[str]) -> str:
    """Return a regular expression for the whole paths that Unison ignores because of these patterns."""
    specs = [path_spec(pattern).split(" ", 1) for pattern in patterns]
    names, paths = ("|".join(_glob(glob) for kind, glob in specs if kind == wanted) for wanted in ("Name", "Path"))
    return f"(?s)(?:.*/)?(?:{names})|{paths}"


def _glob(glob: str) -> str:
    if choice := _CHOICE.search(glob):
        return "|".join(_glob(glob[: choice.start()] + one + glob[choice.end() :]) for one in choice[1].split(","))
    text, previous = "", "/"
    for piece in _PIECE.findall(glob):
        no_dot = r"(?!\.)" if previous == "/" else ""
        if piece in ("*", "?"):
            text += no_dot + ("[^/]*" if piece == "*" else "[^/]")
        elif piece.startswith("[") and len(piece) > len("[]"):
            is_negated = piece[1] in "!^"
            text += f"{no_dot}(?!/)[{'^' * is_negated}{'-'.join(map(re.escape, piece[1 + is_negated : -1].split('-')))}]"
        else:
            text += re.escape(piece.removeprefix("\\"))
        previous = piece
    return text


def skipped(said: str, *, in_grid: bool) -> set[str]:
    """Return the skipped paths whose content one side has changed, created or deleted."""
    return {path for here, there, path in _SKIPPED.findall(said) if (there if in_grid else here).strip() not in ("", "props")}


def arrivals(said: str, *, in_grid: bool) -> list[str]:
    """Return the paths that one side was to receive, from the stripped lines of Unison's output."""
    return [found[1] for found in _CHANGE.finditer(said) if (">" in said[found.start() : found.start(1)]) == in_grid]
