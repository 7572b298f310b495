"""Standard input on its way to a job whose line breaks, that moves, and that goes back to a checkpoint."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.aem.agent.feed import Feed
from xtreemos.foundation.frames import WINDOW_BYTES
from xtreemos.foundation.window import ReceiveWindow, StreamBroken

STEPS = st.sampled_from(["put", "send", "deliver", "ack", "break", "save", "die"])


def sent(data: bytes, replay_bytes_max: int = 0) -> Feed:
    feed = Feed(replay_bytes_max)
    feed.put(data)
    assert b"".join(piece for _at, piece in feed.take()) == data
    return feed


@given(st.lists(st.binary(min_size=1, max_size=40), max_size=20), st.lists(st.tuples(STEPS, st.floats(0, 1)), max_size=80))
def test_a_job_reads_every_byte_once_whatever_breaks_or_dies(chunks, steps):
    feed, node, got, wire, todo, saved = Feed(1 << 20), ReceiveWindow(), bytearray(), [], list(chunks), 0

    def do(step, part=1.0):
        nonlocal saved
        written = feed.acked + int((node.offset - feed.acked) * part)
        if step == "put" and todo:
            feed.put(todo.pop(0))
        elif step == "send":
            wire.extend(feed.take())
        elif step == "deliver" and wire:
            got.extend(node.accept(*wire.pop(0)))
        elif step == "ack":
            feed.on_ack(written)
        elif step == "break":
            wire.clear()
            feed.go_on(node.offset, written)
        elif step == "save":
            saved = max(saved, written)
            feed.on_saved(saved)
        elif step == "die":
            wire.clear()
            del got[saved:]
            node.offset = saved
            feed.go_back(saved)

    for step, part in steps:
        do(step, part)
    while todo or wire or feed.waits:
        for step in ("put", "send", "deliver", "ack"):
            do(step)
    assert got == b"".join(chunks)


def test_no_more_than_a_window_is_under_way_and_the_end_is_said_once_behind_all():
    feed = Feed()
    feed.put(b"x" * (WINDOW_BYTES + 1))
    feed.ended = True
    assert (sum(len(piece) for _at, piece in feed.take()), feed.take_end()) == (WINDOW_BYTES, None)
    feed.on_ack(1)
    assert (list(feed.take()), feed.take_end(), feed.take_end()) == ([(WINDOW_BYTES, b"x")], WINDOW_BYTES + 1, None)


def test_acknowledging_more_than_was_sent_is_noticed():
    with pytest.raises(StreamBroken):
        sent(b"abc").on_ack(4)


def test_input_past_the_limit_cannot_be_read_again_until_the_next_checkpoint():
    feed = sent(b"abcdef", replay_bytes_max=4)
    feed.on_ack(5)
    assert not feed.can_replay
    with pytest.raises(StreamBroken, match="used up"):
        feed.go_back(0)
    feed.on_saved(5)
    feed.go_back(5)
    assert list(feed.take()) == [(5, b"f")]


def test_a_terminal_that_goes_back_gets_no_key_a_second_time():
    feed = sent(b"rm x\n")
    feed.put(b"ls")
    feed.begin_at(2)
    assert list(feed.take()) == [(2, b"ls")]
