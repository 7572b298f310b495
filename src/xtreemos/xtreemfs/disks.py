"""Which machines may store the files of a volume (`--disks`). Pure.

A volume's query is judged with attested values only, which the VO's registry gives: a machine's own word counts for nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from xtreemos.foundation import attested, query
from xtreemos.foundation.query import BadQuery
from xtreemos.xtreemfs.directory import State
from xtreemos.xtreemfs.model import CHECKPOINTS_PREFIX, OsdRecord, VolumeRecord


def query_of(volume: VolumeRecord, state: State) -> str:
    """Return the query in force for a volume; "" allows every machine. Homes and checkpoints without one follow the VO's default."""
    is_personal = volume.kind == "home" or volume.name.startswith(CHECKPOINTS_PREFIX)
    text = volume.policy.disks or (state.storage.home_disks if is_personal else "")
    return "" if text == attested.ANY_DISK else text


def barred(text: str, osds: Mapping[str, OsdRecord]) -> frozenset[str]:
    """Return the machines that a query excludes. A query that this version cannot judge excludes all of them."""
    if not text:
        return frozenset()
    try:
        asked = query.parse(attested.checked_disks(text))
    except BadQuery:
        return frozenset(osds)
    return frozenset(node for node, osd in osds.items() if not attested.matches(asked, node, osd.attested, {"core": osd.core}))


def describe(volume: VolumeRecord, state: State, now_s: float) -> dict[str, Any]:
    """Return the query in force for a volume, the object servers that match it, and those of them that take new files now."""
    text = query_of(volume, state)
    nodes = sorted(node for node in state.osds.keys() - barred(text, state.osds) if not state.osds[node].leaving)
    return {
        "volume": volume.name,
        "disks": text,
        "is_default": bool(text) and not volume.policy.disks,
        "copies": volume.policy.copies,
        "nodes": nodes,
        "with_room": [node for node in nodes if state.osds[node].state_at(now_s) == "online"],
    }
