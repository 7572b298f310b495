"""The records that heads pass on about sites."""

from __future__ import annotations

import functools
from typing import Annotated, Final, Literal

import msgspec

from xtreemos.rss.keys import HASH_BITS, KINDS_MAX, MIXED, hashed

SiteName = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
Kind = Annotated[int, msgspec.Meta(ge=0, le=MIXED)]
Kinds = Annotated[tuple[Kind, ...], msgspec.Meta(min_length=1, max_length=KINDS_MAX)]
Link = tuple[SiteName, Kinds]
"""A site and its kinds, unsigned. It only tells a search whom to ask, and never enters a routing table."""
AMOUNT_MAX: Final = 65_535
_Amount = Annotated[int, msgspec.Meta(ge=0, le=AMOUNT_MAX)]
Size = tuple[_Amount, _Amount, _Amount]
"""Cores, GiB of memory, and GPUs."""
Hint = Annotated[tuple[tuple[Kind, Size], ...], msgspec.Meta(max_length=KINDS_MAX)]
"""For each kind of which a node has a free slot, the most of each resource that is free on one such node. See `hints`."""
Space = Literal["rss", "ads"]
SPACES: Final[tuple[Space, ...]] = ("rss", "ads")


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A head's statement that its site had these kinds at a time. The newest entry of a site replaces all others."""

    site: SiteName
    kinds: Kinds
    at_ms: int
    certificate: Annotated[bytes, msgspec.Meta(max_length=4096)] = b""
    signature: Annotated[bytes, msgspec.Meta(max_length=128)] = b""
    hint: Hint = ()


@functools.lru_cache(1 << 14)
def keys_of(space: Space, site: str, kinds: Kinds) -> tuple[int, ...]:
    """Return a site's keys, sorted: one for each kind in RSS, and its bare hash in ADS."""
    return tuple(sorted({kind << HASH_BITS | hashed(site) for kind in (kinds if space == "rss" else (0,))}))
