"""The disk under the fabric: how much a server may take of it, when one is started anew, and what is said meanwhile."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.fabric import diskroom
from xtreemos.fabric.diskroom import Room, may_start_anew
from xtreemos.fabric.errors import CannotStore, is_disk_full
from xtreemos.node.core.disk import WAIT, Told, judge

FULL = "JetStream stream 'A > KV_vo' write error: write /x/1.blk: no space left on device"
OFF = "JetStream not enabled (10076)"
GB, MB = 1 << 30, 1 << 20


@given(st.integers(0, 1 << 45), st.integers(0, 1 << 45), st.integers(0, 1 << 45))
def test_the_fabric_never_takes_more_than_its_disk_has_and_leaves_a_reserve(stored, free, others):
    room = Room(stored + free + others, free, stored)
    most = room.bytes_max(32 * GB)
    assert most <= min(32 * GB, stored + free)
    assert stored + free - most >= min(GB, free // 2)


def test_a_server_is_started_anew_at_once_if_all_others_store():
    assert may_start_anew("n1", {"n1": FULL}, turn=0, servers=1, now_s=0)
    assert may_start_anew("n2", {"n1": "", "n2": OFF, "n3": ""}, turn=1, servers=3, now_s=0)


@pytest.mark.parametrize("others", [{}, {"n1": OFF, "n3": OFF}, {"n1": ""}, {"n1": "JetStream is still recovering meta layer", "n3": ""}])
def test_servers_that_are_stuck_together_start_one_after_the_other(others):
    """Whatever each sees of the others, no two have their turn at the same time, nor one while another one's start may last."""
    mine = [now for now in range(600) if may_start_anew("n2", {"n2": OFF, **others}, turn=1, servers=3, now_s=now)]
    theirs = [now for turn in (0, 2) for now in range(600) if may_start_anew("x", {"x": OFF}, turn=turn, servers=3, now_s=now)]
    assert mine
    assert min(abs(one - other) for one in mine for other in theirs) > diskroom.TURN_S / 2


def test_only_a_new_start_helps_who_could_not_write():
    assert [diskroom.is_stuck(one) for one in (FULL, OFF, "", "JetStream is still recovering meta layer")] == [True, True, False, False]


ROOMY, SMALL, FILLED = Room(100 * GB, 50 * GB), Room(100 * GB, 300 * MB), Room(100 * GB, 12 * MB)
IS_FULL = "the disk of the message service on n1 is full: 12 MB free at /f"


@pytest.mark.parametrize(
    ("room", "health", "servers", "told"),
    [
        (ROOMY, {"n1": ""}, 1, Told()),
        (ROOMY, {}, 1, Told()),  # it is just starting
        (SMALL, {"n1": ""}, 1, Told(f"the disk of the message service on n1 has little room: 300 MB free at /f; when it is full, {WAIT}")),
        (FILLED, {"n1": FULL}, 1, Told(f"{IS_FULL}; {WAIT}", f"{IS_FULL}; {WAIT}")),
        (FILLED, {"n1": OFF, "n2": "", "n3": ""}, 3, Told(f"{IS_FULL}; the other core nodes keep working")),
        (FILLED, {"n1": OFF, "n2": OFF, "n3": ""}, 3, Told(f"{IS_FULL}; {WAIT}", f"{IS_FULL}; {WAIT}")),
        (ROOMY, {"n1": "", "n2": OFF, "n3": ""}, 3, Told()),  # n2 says it itself
        (ROOMY, {"n1": "", "n2": OFF, "n3": OFF}, 3, Told(*[f"the disk of the message service on n2 and n3 is full; {WAIT}"] * 2)),
        (ROOMY, {"n1": ""}, 3, Told(*[f"only n1 of 3 core nodes is on; {WAIT} for another one"] * 2)),
        (ROOMY, {"n1": FULL}, 1, Told(*[f"the disk of the message service on n1 was full, and its server starts anew; {WAIT}"] * 2)),
    ],
)  # fmt: skip
def test_one_line_says_what_is_wrong_and_users_hear_it_if_they_have_to_wait(room, health, servers, told):
    assert judge("n1", "n1", "/f", room, health, servers) == told
    assert not told.users or is_disk_full(CannotStore(told.users)) == ("disk" in told.users)
