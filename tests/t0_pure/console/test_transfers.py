"""The bound on waiting transfers, and the reading of frame heads."""

import pytest

from xtreemos.console.backlog import WAITING_EACH_MAX, WAITING_MAX, Backlog
from xtreemos.console.tunnel import GOING_AWAY, Frames

PONG = b"\x8a\x81mask!"


def test_a_party_beyond_its_bound_loses_its_own_longest_wait():
    backlog = Backlog()
    backlog.enter("bob", "bob's")
    ended = [backlog.enter("alice", number)[1] for number in range(WAITING_EACH_MAX + 3)]
    assert ended == [None] * (WAITING_EACH_MAX + 1) + [0, 1]


def test_beyond_the_total_the_largest_party_loses_and_finished_writes_do_not_count():
    backlog = Backlog()
    for _ in range(2 * WAITING_MAX):
        entry, ended = backlog.enter("quick", "quick")
        assert ended is None
        backlog.leave("quick", entry)
    for party in [*map(str, range(WAITING_MAX - 1)), "large", "large"]:
        assert backlog.enter(party, party)[1] is None
    assert backlog.enter("new", "new")[1] == "large"


@pytest.mark.parametrize("step", [1, 3, 1 << 20])
@pytest.mark.parametrize(
    "frame",
    [b"\x81\x00", b"\x81\x82maskab", b"\x82\x7e\x01\x00" + bytes(256), b"\x02\xff" + (5).to_bytes(8) + b"mask12345"],
    ids=len,
)
def test_frames_are_followed_however_the_bytes_are_cut(frame, step):
    frames = Frames()

    def feed(data):
        return [(frames.feed(data[at : at + step]), frames.may_close) for at in range(0, len(data), step)]

    for data, is_message in ((frame, True), (PONG, False), (frame, True)):
        *middle, last = feed(data)
        assert last == (is_message, True)
        assert set(middle) <= {(is_message, False)}
    assert feed(GOING_AWAY)[-1] == (False, False)
