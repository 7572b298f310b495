"""Chains of layers stay bounded and restorable, and a layer gives its exact records or an error."""

import asyncio
import contextlib
import io
import random
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.aem.discovery.attendance import Absent
from xtreemos.errors import RemoteError
from xtreemos.foundation import query
from xtreemos.foundation.criu.wire import BadImage
from xtreemos.foundation.jobd.model import NotSaved
from xtreemos.node.checkpoint.image.dump_restore import Checkpointer
from xtreemos.node.checkpoint.incremental import support, wire
from xtreemos.node.checkpoint.incremental.chains import Chains
from xtreemos.node.checkpoint.incremental.draft import Draft
from xtreemos.node.checkpoint.incremental.model import ROUNDS_MAX, CheckpointStrategy, Sizes, Tally, Way
from xtreemos.node.checkpoint.operations import Checkpoints
from xtreemos.node.checkpoint.precopy import pager
from xtreemos.node.checkpoint.precopy.model import FORMAT, Area

MIB, GIB = 1 << 20, 1 << 30
JOB = Sizes(GIB, GIB)
NOISE = random.Random(0).randbytes(wire.FRAME_BYTES)
RECORDS = NOISE + b"text" * wire.FRAME_BYTES + b"end"


@pytest.mark.parametrize("quota", [2, 3, 4, 100])
@pytest.mark.parametrize("changed", [0, 0.02, 0.4, 0.7, 1])
def test_chains_are_bounded_and_always_leave_space_for_the_next_one(changed, quota):
    course, chain, written = CheckpointStrategy(), Tally(), 0
    for count in range(500):
        free = quota * GIB - chain.record_bytes
        way = course.choose(replace(JOB, free_bytes=free), chain if count else None, is_urgent=False)
        rounds = {Way.CHANGES: [changed * GIB], Way.AHEAD: [GIB, changed * GIB], Way.WHOLE: [GIB]}[way]
        chain = chain if way is Way.CHANGES else Tally()
        for size in rounds:
            chain = chain.after(size, mapped_bytes=GIB, used_bytes=GIB)
        course.saved(way, rounds[-1])
        written += sum(rounds)
        assert sum(rounds) <= free
        assert chain.round_count <= ROUNDS_MAX
        assert chain.record_bytes <= 2 * GIB
    assert written / 500 / GIB < (0.05 if changed <= 0.02 and quota >= 4 else 1.01)


def test_a_replay_may_fill_one_half_of_an_area_before_it_frees_the_other():
    first = Tally().after(GIB + 4096, mapped_bytes=2 * GIB, used_bytes=GIB)
    assert JOB.allows(first.peak_bytes)
    assert not JOB.allows(first.after(GIB, mapped_bytes=2 * GIB, used_bytes=GIB).peak_bytes)


def test_a_job_at_its_memory_limit_gets_no_layers_and_one_at_its_time_limit_is_frozen_at_once():
    assert CheckpointStrategy().choose(replace(JOB, limit_bytes=GIB + 4096), None, is_urgent=False) is Way.PLAIN
    assert CheckpointStrategy().choose(JOB, None, is_urgent=True) is Way.WHOLE


def test_the_third_try_is_a_plain_checkpoint_and_layers_are_tried_again_later():
    course, ways = CheckpointStrategy(), []
    for _ in range(5):
        ways.append(course.choose(JOB, None, is_urgent=False))
        if ways[-1] is not Way.PLAIN:
            course.failed(ways[-1])
    assert ways == [Way.AHEAD, Way.WHOLE, Way.PLAIN, Way.PLAIN, Way.AHEAD]


def encoded():
    encoder = wire.Encoder("0" * 16, bytes(32))
    data = b"".join(encoder.encode(RECORDS))
    return data, encoder.layer(), wire.check(encoder.layer(), io.BytesIO(data).read)


def test_a_layer_is_compressed_and_encrypted():
    data, layer, sums = encoded()
    assert b"".join(wire.decode(layer, sums, io.BytesIO(data).read)) == RECORDS
    assert layer.size_bytes == len(data) < 1.1 * len(NOISE)
    assert NOISE[:32] not in data


@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("at", [0, 3, 100, len(NOISE) + 4, len(NOISE) + 20, -1])
def test_a_damaged_layer_yields_no_wrong_byte_even_if_it_changes_after_its_check(at, is_cut):
    data, layer, sums = encoded()
    changed, passed = bytearray(data), []
    changed[at] ^= 0x80
    data = data[:at] if is_cut else changed
    with pytest.raises(BadImage, match="is damaged"):
        wire.check(layer, io.BytesIO(data).read)
    with pytest.raises(BadImage, match="is damaged"):
        passed.extend(wire.decode(layer, sums, io.BytesIO(data).read))
    assert RECORDS.startswith(b"".join(passed))


def test_a_round_does_not_count_if_the_job_was_thawed_for_a_moment():
    saver = Mock(stands_still=lambda _running: True, pids=lambda _running: [7])
    held = Mock(pids=[7], call=Mock(peer=AsyncMock(), receive=asyncio.Event().wait))
    asyncio.run(Checkpointer.check_held(saver, held))
    held.call.receive = AsyncMock(side_effect=RemoteError({"message": "it got a signal meanwhile"}))
    with pytest.raises(NotSaved, match="signal"):
        asyncio.run(Checkpointer.check_held(saver, held))


@pytest.mark.parametrize(
    ("facts", "prevents"),
    [
        ({"checkpoints": True}, True),
        ({"checkpoints": False}, True),
        ({"release": "0.4", "checkpoints": True, "layers": 0}, True),
        ({"release": "0.4", "checkpoints": False, "layers": 0}, False),
        ({"release": "0.4", "checkpoints": True, "layers": FORMAT}, False),
    ],
)
def test_a_node_that_would_refuse_layers_prevents_them(facts, prevents):
    assert query.parse(support.UNABLE).matches(facts) == prevents


def test_no_more_frames_are_read_than_were_signed():
    layer = encoded()[1]
    encoder = wire.Encoder(layer.name, layer.key)
    file = io.BytesIO(b"".join(frame for _ in range(1000) for frame in encoder.encode(b"x")))
    with pytest.raises(BadImage, match="is damaged"):
        wire.check(layer, file.read)
    assert file.tell() < 100


def test_a_late_node_leaves_the_last_answer_as_it_is(monkeypatch):
    monkeypatch.setattr(support, "ASK_AGAIN_S", 0)
    pool, late = Mock(), Absent(("n2",))
    nodes = support.Support(None, lambda _vo: contextlib.nullcontext(pool))
    for unable, absent, answer in ([], late, False), ([], Absent(), True), ([], late, True), (["n3"], late, False):
        pool.ask, pool.late = AsyncMock(return_value=unable), Mock(return_value=absent)
        assert asyncio.run(nodes.is_everywhere("demo")) == answer


def forks(size_bytes):
    return [Area(pid, pid, 0, size_bytes, size_bytes, proportional_bytes=size_bytes // 5) for pid in range(5)]


def test_memory_that_forks_share_counts_once_against_the_limit_and_the_quota(monkeypatch):
    monkeypatch.setattr(pager, "carried", lambda _pids: forks(500 * MIB))
    monkeypatch.setattr(support, "obstacle", str)
    saver = Mock(
        spare_bytes=lambda **_: 10 * GIB, moments=AsyncMock(), measured=AsyncMock(return_value=Mock(expected_bytes=2510 * MIB))
    )
    saver.jobs.usage().memory_bytes, saver.jobs.cgroups.memory_limit.return_value = 510 * MIB, GIB
    place = Mock(spare_bytes=lambda: GIB)
    sizes = asyncio.run(Chains(saver, AsyncMock())._sizes(Mock(cards=()), place))
    assert CheckpointStrategy().choose(sizes, None, is_urgent=False) is Way.WHOLE
    draft = Draft(saver, None, place, Mock(layers=()), sizes, name="j")
    asyncio.run(Checkpoints.prepare(Mock(_saver=saver, _warn_if_tied=AsyncMock()), place, Mock(), None, draft))
    place.check_space.assert_called_once_with(510 * MIB)
    assert saver.measured.call_args.kwargs["precopy_bytes"] == 2000 * MIB
