"""Which ports of lingering ssh sessions are mirrored, and when such a session is abandoned."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

from xtreemos.node.jobs.running import AwayBounds, Running
from xtreemos.node.people import lingering
from xtreemos.node.people.mirrors import Mirror, Network, plan


def test_only_a_users_own_listeners_are_mirrored_and_only_to_that_user():
    old, new, foreign = Network("old", 7), Network("new", 7), Network("foreign", 8)
    rows = (("0050", "0A", 7), ("0051", "0A", 0), ("0052", "01", 7))
    table = "".join(f"0: 00000000:{port} 00000000:0000 {state} 0 0 0 {uid} 0 1\n" for port, state, uid in rows)
    assert plan({old: table}, [old, new, foreign]) == [Mirror(old, ("127.0.0.1", 80), new)]


def test_a_session_without_a_connection_ends_when_its_own_agent_stays_away(monkeypatch):
    job = Running("j1", 1, "alice", "demo", "own", "bash", leased=False, detached=False, tty=False, started_at=0)
    jobs = MagicMock(live={job.key: job}, away_bounds=lambda: AwayBounds(100), end=AsyncMock())
    keeper = lingering.Lingering(jobs)
    keeper.doors.connections[-1] = SimpleNamespace(vo="demo", user="alice", jobs={job.key: ""}, is_closed=True)
    for now_s, sid, listed, ends in ((0, "own", ["j1"], 0), (90, "own", ["j1"], 0), (180, "other", [], 0), (191, "other", [], 1)):
        monkeypatch.setattr(lingering, "boot_clock_s", lambda now_s=now_s: now_s)
        answer = asyncio.run(keeper._list(SimpleNamespace(caller=SimpleNamespace(vo="demo", sid=sid), params={})))
        asyncio.run(keeper._end_abandoned())
        assert (answer["jobs"], jobs.end.await_count) == (listed, ends)
