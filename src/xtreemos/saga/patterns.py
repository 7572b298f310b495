"""The patterns of `File.read_p`: nested families of line segments (FALLS; GFD.90, section 4.3). Pure.

`(from,to,stride,repetitions)` means the bytes `from` to `to`, both included, and the same again every `stride` bytes.
A fifth element is a pattern that selects bytes within each of these segments.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from xtreemos.saga.errors import BadParameter

DEPTH_MAX = 32
_PATTERN = re.compile(r"\(([0-9]{1,18}),([0-9]{1,18}),([0-9]{1,18}),([0-9]{1,18})(?:,(\(.*\)))?\)")


@dataclass(frozen=True, slots=True)
class Pattern:
    """`count` segments of `length` bytes, the first at `start`."""

    start: int
    length: int
    stride: int
    count: int
    inner: Pattern | None

    @property
    def size(self) -> int:
        """How many bytes it selects."""
        return self.count * (self.inner.size if self.inner else self.length)

    @property
    def end(self) -> int:
        """The offset after its last segment."""
        return self.start + (self.count - 1) * self.stride + self.length

    def segments(self, base: int = 0) -> Iterator[tuple[int, int]]:
        """Yield the (offset, length) of what it selects, in ascending order."""
        for index in range(self.count):
            offset = base + self.start + index * self.stride
            yield from self.inner.segments(offset) if self.inner else [(offset, self.length)]


def parse(text: str) -> Pattern:
    """Return the pattern of a text. Raises BadParameter."""
    found = _PATTERN.fullmatch("".join(text.split())) if isinstance(text, str) and text.count("(") <= DEPTH_MAX else None
    if found is None:
        raise BadParameter(
            f"{text!r:.80} is no pattern", "write (FROM,TO,STRIDE,REPETITIONS), with a pattern as an optional fifth element"
        )
    start, last, stride, count = map(int, found.groups()[:4])
    pattern = Pattern(start, last - start + 1, stride, count, parse(found[5]) if found[5] else None)
    if pattern.length < 1 or count < 1 or (count > 1 and stride < pattern.length) or pattern.end >= 1 << 62:
        raise BadParameter(f"the segments of {text:.80} are empty, overlap or lie beyond any file")
    if pattern.inner and pattern.inner.end > pattern.length:
        raise BadParameter(f"the inner pattern of {text:.80} does not fit into a segment")
    return pattern
