"""A missing column is lost exactly if its object server's store was replaced after the file's birth, however the clocks differ."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from xtreemos.vo.model import SKEW_S
from xtreemos.xtreemfs.auth.capability import is_lost
from xtreemos.xtreemfs.model import Capability, Layout, OsdRecord, Replica
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import osd_stores
from xtreemos.xtreemfs.mrc.machine.apply import apply
from xtreemos.xtreemfs.mrc.machine.kv import MemoryKv
from xtreemos.xtreemfs.mrc.machine.model import Inode

NOW_S = 1_800_000_000
LAYOUT = Layout(1, 1 << 20, (Replica(("a",)), Replica(("b",))))
skews = pytest.mark.parametrize("skew_s", [1 - SKEW_S, 0, SKEW_S - 2])


def born_at(at_s, size=1):
    return Inode(2, 0o100644, 1, 0, 0, size, 0, 0, 0, 0, 0, at_s * 10**9, 1)


def see(kv, at_s, **since):
    osds = {node: OsdRecord(node=node, address="", since=made_s) for node, made_s in since.items()}
    apply(kv, 1, do.decode(do.encode(do.Synced((), osd_stores.news(kv, osds.values(), at_s * 10**9)))))
    assert not osd_stores.news(kv, osds.values(), at_s * 10**9)
    return osds


def capability(kv, inode, osds, now_s):
    return replace(
        Capability("demo", "n1", "", "", 2, "w", 1, 1, 0, 0), since=osd_stores.columns_since(kv, inode, LAYOUT, now_s, osds)
    )


@skews
@pytest.mark.parametrize("age_s", [-3600, -1, 1, 3600])
def test_only_a_file_from_before_the_replacement_has_lost_its_column_and_only_there(skew_s, age_s):
    kv, inode = MemoryKv(), born_at(NOW_S - age_s)
    see(kv, NOW_S - 9000, a=NOW_S - 9000, b=NOW_S - 9000)
    osds = see(kv, NOW_S, a=NOW_S + skew_s, b=NOW_S - 9000)
    given = capability(kv, inode, osds, NOW_S + 4000)
    for osd, expected in (("a", age_s > 0), ("b", False)):
        assert osd_stores.went_with_disk(kv, inode, LAYOUT, 0, osd, osds[osd].since) == expected
        assert is_lost(given, 0, osds[osd].since) == expected
    assert given.since[0] <= NOW_S - age_s, "the check after a power cut takes it for the age of the bytes"
    assert not is_lost(capability(kv, replace(inode, size=0), osds, NOW_S), 0, osds["a"].since)


@skews
@pytest.mark.parametrize("size", [0, 1])
def test_a_capability_from_before_the_replacement_reads_no_holes(skew_s, size):
    kv = MemoryKv()
    osds = see(kv, NOW_S - 5, a=NOW_S - 5 + skew_s, b=NOW_S - 9000)
    given = capability(kv, born_at(NOW_S - 1, size), osds, NOW_S - 1)
    assert not is_lost(given, 0, osds["a"].since)
    assert is_lost(given, 0, NOW_S + skew_s)


def test_a_replacement_counts_before_it_is_logged_and_a_first_store_does_not():
    kv = MemoryKv()
    see(kv, NOW_S, a=NOW_S)
    assert not osd_stores.predates(kv, (NOW_S - 1) * 10**9, "a", NOW_S)
    assert osd_stores.predates(kv, (NOW_S + 1) * 10**9, "a", NOW_S + 2)
