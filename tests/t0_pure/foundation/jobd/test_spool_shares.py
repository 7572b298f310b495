"""Members share the disk and the time that jobd has for output."""

import os
from unittest.mock import Mock

import pytest

from xtreemos.foundation.jobd.spool import ASSURED_BYTES, OVER_SHARE, STREAMS_PER_TURN, Reader, Spools, SpoolStream

MIB = 1 << 20
DISK_BYTES = 40 * MIB


@pytest.fixture
def spools(tmp_path):
    return Spools(Mock(), lambda: DISK_BYTES - sum(one.stat().st_size for one in tmp_path.iterdir()))


def flooded(path, member):
    stream = SpoolStream(path, 1 << 30, member)
    for _ in range(DISK_BYTES // ASSURED_BYTES):
        stream.put(bytes(ASSURED_BYTES))
    return stream


def test_one_member_gets_nearly_a_quarter_of_the_disk_and_leaves_a_share_to_the_next(tmp_path, spools):
    first, second = flooded(tmp_path / "a", spools.of("alice")), flooded(tmp_path / "b", spools.of("bob"))
    assert 8 * MIB < first.end < 10 * MIB
    assert MIB // 2 < second.end < 10 * MIB - first.end
    assert OVER_SHARE in first.failure
    assert (tmp_path / "a").read_bytes().count(OVER_SHARE.encode()) == 1


def test_a_members_other_jobs_keep_their_first_lines_and_get_the_share_when_the_flood_has_ended(tmp_path, spools):
    flood = flooded(tmp_path / "a", spools.of("alice"))
    modest = SpoolStream(tmp_path / "b", 1 << 30, spools.of("alice"))
    modest.put(bytes(ASSURED_BYTES))
    flood.release()
    modest.put(bytes(4 * MIB))
    assert (modest.end, modest.failure) == (ASSURED_BYTES + 4 * MIB, None)


def test_running_and_ended_output_together_spare_the_reserve_of_the_file_servers(tmp_path, spools):
    spools.reserve(32 * MIB)
    flooded(tmp_path / "ended", spools.of("alice")).release()
    for name in ("alice", "bob"):
        assert flooded(tmp_path / name, spools.of(name)).end > ASSURED_BYTES
    assert DISK_BYTES - sum(one.stat().st_size for one in tmp_path.iterdir()) > 32 * MIB


def test_a_disk_without_room_beyond_the_reserve_still_takes_some_output(tmp_path, spools):
    spools.reserve(2 * DISK_BYTES)
    assert MIB < flooded(tmp_path / "a", spools.of("alice")).end < 2 * MIB


def readers(tmp_path, spools, count, data):
    """Return one member's readers, whose pipes hold `data`, and the function by which the loop gives that member a turn."""
    found = []
    for number in range(count):
        outer, inner = os.pipe()
        os.write(inner, data)
        os.close(inner)
        found.append(Reader(outer, SpoolStream(tmp_path / str(number), MIB, spools.of("alice")), lambda: None))
    spools.loop.register.assert_called_once()
    return found, spools.loop.register.call_args.args[2]


def test_a_member_with_many_streams_gets_one_short_turn_and_each_stream_its_place(tmp_path, spools):
    many, take_turn = readers(tmp_path, spools, 5 * STREAMS_PER_TURN, bytes(8192))
    for turns in range(1, 6):
        take_turn(0)
        assert sum(one.stream.end > 0 for one in many) == turns * STREAMS_PER_TURN
    spools.loop.call_later.assert_not_called()


def test_single_lines_gather_before_the_next_turn(tmp_path, spools):
    _one, take_turn = readers(tmp_path, spools, 1, b"line\n")
    take_turn(0)
    assert spools.loop.modify.call_args.args[1] == 0
    spools.loop.call_later.call_args.args[1]()
    assert spools.loop.modify.call_args.args[1] != 0
