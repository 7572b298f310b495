"""The key space. A member of the overlay is one kind of machine at one site.

A kind has five attributes of three bits each, interleaved, so that a prefix of a kind is a box in the space of attributes. A key is
the kind followed by a hash of the site's name. These numbers are protocol: all heads must compute the same ones.
"""

from __future__ import annotations

import bisect
import collections
import functools
import hashlib
import operator
from collections.abc import Iterable, Mapping
from typing import Any, Final

from xtreemos.foundation.query import Group, Query, Test, number

HASH_BITS: Final = 64
KIND_BITS: Final = 15
KEY_BITS: Final = KIND_BITS + HASH_BITS
KINDS_MAX: Final = 16
MIXED: Final = (1 << KIND_BITS) - 1
"""The kind that every query selects. It stands for the machines beyond a site's KINDS_MAX, or for unknown ones."""

STEPS: Final = {
    "cpus": (2, 4, 8, 16, 32, 64, 128),
    "memory": tuple(gib << 30 for gib in (4, 8, 16, 32, 64, 256, 1024)),
    "gpus": (1, 2, 3, 4, 6, 8, 16),
    "disk": tuple(gib << 30 for gib in (64, 256, 512, 1024, 2048, 8192, 32768)),
}
"""The least values of the levels 1 to 7."""
ARCHS: Final = ("x86_64", "aarch64", "riscv64", "ppc64le", "s390x", "armv7l")
AXES: Final = (*STEPS, "arch")

Region = int
"""A set of kinds, with one bit for each."""
EVERYWHERE: Final[Region] = (1 << (1 << KIND_BITS)) - 1


@functools.lru_cache(1 << 14)
def hashed(text: str) -> int:
    """Return the hash of a site's name or of a word."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[: HASH_BITS // 8])


def _level(axis: str, value: object) -> int:
    if axis == "arch":
        return ARCHS.index(value) if value in ARCHS else len(ARCHS)
    return bisect.bisect_right(STEPS[axis], value) if isinstance(value, int | float) else 0


@functools.cache
def _bits(axis: str, level: int) -> int:
    return sum((level >> bit & 1) << ((bit + 1) * len(AXES) - 1 - AXES.index(axis)) for bit in range(3))


def kind_of(facts: Mapping[str, Any]) -> int:
    """Return the kind of a node."""
    return sum(_bits(axis, _level(axis, facts.get(axis))) for axis in AXES)


def kinds_of(nodes: Iterable[Mapping[str, Any]]) -> tuple[int, ...]:
    """Return the kinds that a site with these nodes advertises: 1 to KINDS_MAX, sorted."""
    counts = collections.Counter(map(kind_of, nodes))
    if 0 < len(counts) <= KINDS_MAX:
        return tuple(sorted(counts))
    commonest = sorted(counts, key=lambda kind: (-counts[kind], kind))[: KINDS_MAX - 1]
    return (*sorted(commonest), MIXED)


@functools.cache
def _slab(axis: str, level: int) -> Region:
    """Return all kinds with this level on one axis."""
    region = 1 << _bits(axis, level)
    for bit in range(KIND_BITS):
        if not _bits(axis, 7) >> bit & 1:
            region |= region << (1 << bit)
    return region


def _levels(test: Test) -> range:
    if test.name == "arch":
        level = _level("arch", test.value)
        return range(level, level + 1) if test.op in ("=", "==") else range(8)
    if test.op == "truthy":
        return range(_level(test.name, 1), 8)
    value = number(test.value)
    if value is None or test.op == "!=":
        return range(8)
    level = _level(test.name, int(value) + 1 if test.op == ">" else value)  # all four attributes are integers
    return range(0 if "<" in test.op else level, 8 if ">" in test.op else level + 1)


def region_of(asked: Query) -> Region:
    """Return the kinds among which a query may have matches. Ranges are rounded outwards, and a negation excludes nothing."""
    if isinstance(asked, Group):
        parts = map(region_of, asked.parts)
        return functools.reduce(operator.and_, parts, EVERYWHERE) if asked.every else functools.reduce(operator.or_, parts, 0)
    if isinstance(asked, Test) and asked.name in AXES:
        return sum(_slab(asked.name, level) for level in _levels(asked)) | 1 << MIXED
    return EVERYWHERE


def meets(region: Region, key: int, free_bits: int = 0) -> bool:
    """Tell whether a region meets the cell of all keys that differ from `key` only in their last `free_bits`."""
    free = max(0, free_bits - HASH_BITS)
    return bool(region >> (key >> (HASH_BITS + free) << free) & ((1 << (1 << free)) - 1))
