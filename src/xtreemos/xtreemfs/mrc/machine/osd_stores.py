"""Decides whether a column that an object server lacks went with a replaced disk, or is a hole. Pure.

An object server's store is identified by `OsdRecord.since`, a time by that server's clock. A file's birth is a time by ours, so a
comparison of the two says nothing within `SKEW_S`. For that span the log records when we saw each identity replace another.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from xtreemos.vo.model import SKEW_S
from xtreemos.xtreemfs.auth.capability import is_before
from xtreemos.xtreemfs.model import Layout, OsdRecord
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.kv import Kv
from xtreemos.xtreemfs.mrc.machine.model import Inode

Row = tuple[str, int, int]
"""Object server, its `since`, and when that was seen to replace another one, in nanoseconds by our clock; 0 for its first store."""
_decode: Final = msgspec.msgpack.Decoder(dict[str, tuple[int, int]]).decode


@functools.lru_cache(maxsize=2)
def _table(value: bytes | None) -> Mapping[str, tuple[int, int]]:
    try:
        return _decode(value or b"\x80")
    except msgspec.MsgspecError:
        return {}


def news(kv: Kv, records: Iterable[OsdRecord], now_ns: int) -> tuple[Row, ...]:
    """Return the rows that the log lacks for these object servers."""
    known = _table(kv.get(schema.OSD_STORES))
    unlogged = (one for one in records if one.since and (one.node not in known or known[one.node][0] != one.since))
    return tuple((one.node, one.since, now_ns if one.node in known else 0) for one in unlogged)


def note(kv: Kv, rows: Iterable[Row]) -> None:
    """Store what `news` has returned."""
    known = {**_table(kv.get(schema.OSD_STORES)), **{osd: (since, seen_ns) for osd, since, seen_ns in rows}}
    kv.put(schema.OSD_STORES, msgspec.msgpack.encode(known))


def predates(kv: Kv, born_ns: int, osd: str, since: int) -> bool:
    """Tell whether something that was made at `born_ns` may be older than the store that an object server has now."""
    born_s = born_ns // 10**9
    if is_before(born_s, since):
        return True
    if is_before(since, born_s):
        return False
    logged, seen_ns = _table(kv.get(schema.OSD_STORES)).get(osd, (since, 0))
    return logged != since or born_ns < seen_ns


def went_with_disk(kv: Kv, inode: Inode, layout: Layout, column: int, osd: str, since: int) -> bool:
    """Tell whether a column that an object server does not have is lost: it has bytes, which a former store may have held."""
    return bool(layout.column_bytes(inode.size, column)) and predates(kv, inode.btime_ns, osd, since)


def columns_before(kv: Kv, inode: Inode, layout: Layout, since: Mapping[str, int]) -> set[int]:
    """Return the columns for which `went_with_disk` holds on all their object servers."""
    return {
        column
        for column, osds in enumerate(layout.columns())
        if all(went_with_disk(kv, inode, layout, column, osd, since.get(osd, 0)) for osd in osds)
    }


def columns_from_now(layout: Layout, now_s: int, osds: Mapping[str, OsdRecord]) -> tuple[int, ...]:
    """Return `Capability.since` for columns that get their first bytes from `now_s` on; () if an object server does not take that.

    `capability.is_lost` then holds for no present store, and for each later one: the holder may write before a disk is replaced.
    """
    rows = [[record.since for osd in column if (record := osds.get(osd)) is not None] for column in layout.columns()]
    if not all(map(all, rows)):
        return ()
    return tuple(max(0, now_s - 2 * SKEW_S - 1, *(since - SKEW_S for since in row)) for row in rows)


def columns_since(kv: Kv, inode: Inode, layout: Layout, now_s: int, osds: Mapping[str, OsdRecord]) -> tuple[int, ...]:
    """Return `Capability.since` of a file, so that `capability.is_lost` also holds wherever `went_with_disk` does."""
    empty, born_s = columns_from_now(layout, now_s, osds), inode.btime_ns // 10**9
    if not (empty and inode.size):
        return empty
    found, from_birth = list(empty), columns_from_now(layout, born_s, osds)
    for column, names in enumerate(layout.columns()):
        if layout.column_bytes(inode.size, column):
            younger = [osds[osd].since for osd in names if osd in osds and predates(kv, inode.btime_ns, osd, osds[osd].since)]
            found[column] = max(0, min(born_s, from_birth[column], *(since - SKEW_S - 1 for since in younger)))
    return tuple(found)
