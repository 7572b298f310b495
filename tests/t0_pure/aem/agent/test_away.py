"""When a machine that is no node gives up on a node, and how timers and probes follow its network."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from kits.virtualtime import run_virtual
from xtreemos.aem.agent.runs.away import AGAIN_S_MAX, GONE_S, Away
from xtreemos.errors import Unreachable
from xtreemos.fabric.roundtrip import TRIP_S_MAX, RoundTrip
from xtreemos.node.jobs.followers import Followers
from xtreemos.node.jobs.running import UNREAD_MAX, AwayBounds


@pytest.mark.parametrize(
    ("network_s", "node_s", "ends_s", "why"),
    [
        (3600, 0, 3600, ""),
        (3600, 3620, 3620, ""),
        (3600, math.inf, 3600 + GONE_S, "node n2 is gone"),
        (0, 60, GONE_S, "node n2 is gone"),
    ],
)
def test_a_node_is_gone_only_if_the_grid_answers_without_it(network_s, node_s, ends_s, why):
    async def scene():
        clock_s = asyncio.get_running_loop().time
        began_s = clock_s()

        async def works_from(at_s):
            if clock_s() - began_s < at_s:
                raise Unreachable("silence")

        async def ask(*_query):
            return ["n2"] if clock_s() - began_s >= node_s else []

        away = Away(SimpleNamespace(ask=ask), lambda: works_from(network_s))
        return await away.wait_for("n2", lambda: works_from(max(network_s, node_s))), clock_s() - began_s

    told, took_s = run_virtual(scene())
    assert told.partition(":")[0] == why
    assert ends_s <= took_s <= ends_s + 2 * AGAIN_S_MAX


def test_timeouts_follow_the_round_trip_within_bounds_and_never_on_a_node():
    trip = RoundTrip()
    trip.note(0.8)
    assert trip.allow(2) == 2
    trip.follow()
    for sample_s, trip_s in ((0.8, 0.8), (0.001, 0.5), (13 * 3600, TRIP_S_MAX)):
        for _ in range(100):
            trip.note(sample_s)
        assert trip.allow(2, 4) == pytest.approx(2 + 4 * trip_s, abs=0.01)


def test_a_connection_is_probed_often_while_any_of_its_jobs_may_be_fenced():
    class Peer:
        seldom = False

        def probe_seldom(self, seldom):
            self.seldom = seldom

    followers, peer = Followers(), Peer()
    with followers.following(peer, waits=True):
        assert peer.seldom
        with followers.following(peer, waits=False), followers.following(peer, waits=True):
            assert not peer.seldom
        assert peer.seldom
    assert not peer.seldom


def test_a_member_whose_ended_jobs_hold_many_buffers_gets_no_further_one():
    def job(user, record=None):
        return SimpleNamespace(vo="demo", user=user, away_s=600, exit=record)

    bounds, live = AwayBounds(600, 16), [job("alice", {}), job("bob")] * UNREAD_MAX
    assert [bounds.backlog_bytes(job(user), live) for user in ("alice", "bob")] == [0, 16]
    assert bounds.backlog_bytes(job("alice"), live[1:]) == 16
    assert AwayBounds(0, 16).backlog_bytes(job("bob"), live) == 0
