"""Which patterns a durable subscription may have, and what the servers must store for some of them. Pure; standard library alone."""

from __future__ import annotations

import re
from collections.abc import Iterable

PREFIX = "kept-"
"""Of the questions about subscriptions, among those about groups."""
PATTERN_CHARS_MAX = 200

# Patterns go into the token of an account, where `$1` and braces have meanings. Words with _ first are the servers' own: answers to others.
_WORD = r"[A-Za-z0-9][A-Za-z0-9_-]{0,31}"
_PATTERN = re.compile(rf"{_WORD}(\.([A-Za-z0-9_-]+|\*))*(\.>)?")
_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")


def check_word(word: str) -> str:
    """Return `word` if topics that begin with it can be kept or shared; raise ValueError otherwise."""
    if not re.fullmatch(_WORD, word):
        raise ValueError(f"{word[:64]!r} is no first word of topics; write 1 to 32 of A-Z, a-z, 0-9, _ and -, for example sim")
    return word


def check_pattern(pattern: object) -> str:
    """Return `pattern` if a durable subscription can have it; raise ValueError otherwise."""
    if not isinstance(pattern, str) or len(pattern) > PATTERN_CHARS_MAX or not _PATTERN.fullmatch(pattern):
        raise ValueError(
            f"{str(pattern)[:64]!r} cannot be kept; begin with a word, not with * or >, and make words of A-Z, a-z, 0-9, _ and -"
        )
    return pattern


def group_of(word: str, name: str) -> str:
    """Return what a subscription is called among groups, whose rights it has; raise ValueError if `name` is none."""
    if not _NAME.fullmatch(name):
        raise ValueError(f"{name[:64]!r} is no name for a subscription; write 1 to 64 of A-Z, a-z, 0-9, _ and -")
    return f"{check_word(word)}.{name}"


def overlap(one: str, other: str) -> bool:
    """Tell whether some topic fits both patterns."""
    ours, theirs = one.split("."), other.split(".")
    for mine, yours in zip(ours, theirs, strict=False):
        if ">" in (mine, yours):
            return True
        if mine != yours and "*" not in (mine, yours):
            return False
    return len(ours) == len(theirs)


def cover(patterns: Iterable[str]) -> list[str]:
    """Return patterns, sorted, of which each topic of these fits exactly one: else it would be stored twice. Some other topics may fit, too."""
    found: list[str] = []
    for pattern in sorted(patterns):
        wide = pattern
        while other := next((one for one in found if overlap(one, wide)), None):
            found.remove(other)
            wide = _both(wide, other)
        found.append(wide)
    return sorted(found)


def _both(one: str, other: str) -> str:
    """Return the narrowest pattern around two that overlap."""
    words: list[str] = []
    for mine, yours in zip(one.split("."), other.split("."), strict=False):
        if ">" in (mine, yours):
            return ".".join([*words, ">"])
        words.append(mine if mine == yours else "*")
    return ".".join(words)
