"""How a member's quota is shared among volumes."""

from __future__ import annotations

from xtreemos.xtreemfs.model import Account, VolumeRecord
from xtreemos.xtreemfs.mrc.allowances import SMALL_S, allowed, charged, is_news


def volume(number: int, owner: str, account: Account | None, *, removed: bool = False) -> VolumeRecord:
    return VolumeRecord(name=f"v{number}", id=number, mrc="n1", owner=owner, account=account, removed=removed)


def test_a_volume_may_have_what_the_owners_other_volumes_and_all_snapshots_leave():
    published = [
        volume(1, "alice", Account(999, 999)),
        volume(2, "alice", Account(200, 30)),
        volume(3, "alice", Account(500), removed=True),
        volume(4, "alice", None),
        volume(5, "bob", Account(500)),
    ]
    fresh = Account(100, 4)
    total = charged("alice", published, {1: fresh})
    assert allowed(fresh, 1000, total) == Account(100, 4, 766)
    assert allowed(fresh, 200, total).allowance == 1, "0 would mean that there is no limit"


def test_small_changes_wait_and_large_ones_do_not():
    old = Account(100, 0, 5000)
    assert not is_news(old, Account(149, 0, 5000), 5000, 1.0)
    assert is_news(old, Account(149, 0, 5000), 5000, SMALL_S)
    assert is_news(old, Account(100, 0, 4950), 5000, 1.0)
    assert is_news(old, None, 0, 0.0)
    assert not is_news(old, old, 5000, SMALL_S)
