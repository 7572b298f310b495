"""Streams over connections that break."""

import pytest

from xtreemos.foundation.jobd.streams import OutStream
from xtreemos.foundation.window import ReceiveWindow, StreamBroken


def test_a_gap_is_noticed() -> None:
    with pytest.raises(StreamBroken):
        ReceiveWindow().accept(1, b"x")


def test_a_stream_that_nobody_reads_any_more_can_be_attached_to_at_any_offset():
    stream = OutStream()
    stream.put(b"x" * 1000)
    stream.take()
    stream.give_up()
    stream.seek(500)  # what a reader had when it broke
    assert (stream.take(), stream.drained) == (None, True)
