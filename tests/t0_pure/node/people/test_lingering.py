"""Which ports of lingering ssh sessions are mirrored, and when such a session is abandoned."""

import asyncio
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from kits.admission import job as spec_of
from xtreemos.aem.jobspec import Winsize
from xtreemos.aem.scheduling.caps import Cap
from xtreemos.errors import TryLater
from xtreemos.names import job_id
from xtreemos.node.jobs.refusals import OwnerRefuses
from xtreemos.node.jobs.running_attempt import AwayBounds, RunningAttempt
from xtreemos.node.people import lingering
from xtreemos.node.people.mirrors import Mirror, Network, plan
from xtreemos.node.ssh.sshd import Connection
from xtreemos.transfer.sealed import SFTP_SERVER


def test_only_a_users_own_listeners_are_mirrored_and_only_to_that_user():
    old, new, foreign = Network("old", 7), Network("new", 7), Network("foreign", 8)
    rows = (("0050", "0A", 7), ("0051", "0A", 0), ("0052", "01", 7))
    table = "".join(f"0: 00000000:{port} 00000000:0000 {state} 0 0 0 {uid} 0 1\n" for port, state, uid in rows)
    assert plan({old: table}, [old, new, foreign]) == [Mirror(old, ("127.0.0.1", 80), new)]


def test_a_session_without_a_connection_ends_when_its_own_agent_stays_away(monkeypatch):
    job = RunningAttempt("j1", 1, "alice", "demo", "own", "bash", leased=False, detached=False, tty=False, started_at=0)
    jobs = MagicMock(live={job.key: job}, away_bounds=lambda: AwayBounds(100), end=AsyncMock())
    keeper = lingering.Lingering(jobs)
    keeper.doors.connections[-1] = SimpleNamespace(vo="demo", user="alice", jobs={job.key: ""}, is_closed=True, seat_uid=0)
    for now_s, sid, listed, ends in ((0, "own", ["j1"], 0), (90, "own", ["j1"], 0), (180, "other", [], 0), (191, "other", [], 1)):
        monkeypatch.setattr(lingering, "boot_clock_s", lambda now_s=now_s: now_s)
        answer = asyncio.run(keeper._list(SimpleNamespace(caller=SimpleNamespace(vo="demo", sid=sid), params={})))
        asyncio.run(keeper._end_abandoned())
        assert (answer["jobs"], jobs.end.await_count) == (listed, ends)


@pytest.mark.parametrize("cap", [Cap("alice", jobs=2), Cap("alice", cores=2)])
def test_a_session_that_would_linger_beyond_a_cap_is_ended(cap):
    jobs, own = MagicMock(live={}, end=AsyncMock()), [cap]
    keeper = lingering.Lingering(jobs, lambda _vo, _user: own)

    def session(user="alice", *, left="sleep"):
        number = len(jobs.live)
        job = RunningAttempt(f"j{number}", 1, user, "demo", "own", "sh", leased=False, detached=False, tty=False, started_at=number)
        job.changes("running", {"left": left.split()})
        jobs.live[job.key] = job
        keeper.doors.connections[-number] = SimpleNamespace(vo="demo", user=user, jobs={job.key: ""}, is_closed=False)
        asyncio.run(keeper.enforce_caps())
        return job

    first, *_others = session(), session("bob"), session(left=""), session()
    third = session()
    lingering.check_not_refused(first)
    with pytest.raises(OwnerRefuses, match="the cap of alice is 2"):
        lingering.check_not_refused(third)
    first.changes("running", {"left": [lingering.ONLY_GUESTS]})
    session()
    own[:] = [Cap("alice", jobs=1)]  # a lower cap ends no session that lingers already
    session(left="")
    assert [call.args for call in jobs.end.await_args_list] == [(third,)]


def with_closed_seats(count):
    keeper = lingering.Lingering(MagicMock(away_bounds=lambda: AwayBounds(100)))
    for space in range(1, count + 1):
        closed = Connection(pid=1 << 30, ticks=1, vo="demo", address="", space=space, user="bob", sid="own", seat_uid=7)
        keeper.doors.connections[-space] = closed
    return keeper


def test_an_interactive_login_without_a_connection_ends_when_its_own_agent_stays_away(monkeypatch):
    keeper = with_closed_seats(1)
    for now_s, sid, listed, ends in (
        (0, "own", 1, False),
        (90, "own", 1, False),
        (180, "other", 0, False),
        (191, "other", 0, True),
    ):
        monkeypatch.setattr(lingering, "boot_clock_s", lambda now_s=now_s: now_s)
        answer = asyncio.run(keeper._list(SimpleNamespace(caller=SimpleNamespace(vo="demo", sid=sid), params={})))
        asyncio.run(keeper._end_abandoned())
        assert (answer["seats"], keeper.doors.connections[-1].is_dismissed) == (listed, ends)


def test_a_user_with_many_lingering_logins_gets_only_terminals_and_sftp():
    keeper = with_closed_seats(lingering.SEATS_EACH_MAX)
    with pytest.raises(TryLater, match="have left processes"):
        keeper.seat(spec_of(["make"]), 99, 7)
    keeper.seat(spec_of(["make"], user="eve"), 99, 8)
    keeper.seat(spec_of(["bash"], tty=Winsize(24, 80)), 99, 7)
    keeper.seat(spec_of([SFTP_SERVER]), 99, 7)


@pytest.mark.parametrize("cap", [Cap("alice", jobs=2), Cap("alice", cores=2)])
def test_a_session_beyond_a_cap_is_refused_unless_no_other_is_connected(cap):
    jobs = MagicMock(live={})
    keeper = lingering.Lingering(jobs, lambda _vo, user: [cap] * (user == "alice"))
    keeper._mirror = keeper.doors._note = lambda *_args: None
    for space, user in enumerate(("alice", "bob")):
        keeper.doors.connections[space] = SimpleNamespace(vo="demo", user=user, space=space, jobs={}, is_closed=False)

    def session(user="alice"):
        spec = spec_of(["make"], user=user, job=job_id(os.urandom(8)))
        with keeper.starting(spec, int(user == "bob")):
            keeper.admit_start(spec)
            job = RunningAttempt(spec.job, 1, user, "demo", "own", "sh", leased=False, detached=False, tty=False, started_at=0)
            return jobs.live.setdefault(job.key, job)

    own = [session(), session("bob"), session()][::2]
    with pytest.raises(OwnerRefuses, match="the cap of alice is 2"):
        session()
    keeper.admit_start(spec_of(["make"]))  # no ssh session: the manager counts it
    for job in own:
        job.changes("running", {"left": ["sleep"]})
    keeper._joined = lambda *_args: ()
    session()
    with pytest.raises(OwnerRefuses):
        session()
