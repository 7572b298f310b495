"""The packets that wait for a link between parts."""

import pytest

from xtreemos.node.parts.backlog import AGE_S_MAX, BYTES_MAX, PACKETS_MAX, Backlog


def packet(port, data=b""):
    return bytes(20) + port.to_bytes(2, "big") + bytes(18) + data


def test_a_retransmission_replaces_its_original_and_other_packets_expire():
    backlog = Backlog()
    backlog.add([packet(1, b"a"), packet(2)], 0)
    backlog.add([packet(1, b"b")], 120)
    assert backlog.at(120) == [packet(2), packet(1, b"b")]
    assert backlog.at(AGE_S_MAX + 1) == [packet(1, b"b")]


@pytest.mark.parametrize(("size", "kept"), [(40, PACKETS_MAX), (1 << 15, BYTES_MAX >> 15)])
def test_a_full_backlog_keeps_the_latest_packets(size, kept):
    backlog, sent = Backlog(), [packet(port, bytes(size - 40)) for port in range(300)]
    backlog.add(sent, 0)
    assert backlog.at(0) == sent[-kept:]
