"""When a node freezes, thaws and kills foreground jobs that may be replaced."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from xtreemos.aem.jobspec import Anchor
from xtreemos.node.jobs import foreground_leases, lease
from xtreemos.node.jobs.running import Running

PARENT = ("jbbbbbbbbbbbb", 1)


class Node:
    """One job, and the `Fencing` that acts on it."""

    can_freeze = True

    def __init__(self, monkeypatch, *, leased=False, anchor=None, is_driver=False):
        self.now_s, self.state = 0.0, "running"
        for module in (foreground_leases, lease):
            monkeypatch.setattr(module, "boot_clock_s", lambda: self.now_s)
        self.job = Running("jaaaaaaaaaaaa", 1, "alice", "demo", "", "", leased, False, False, 0, away_s=3600, anchor=anchor)
        self.job.started.set()
        jobs = SimpleNamespace(live={self.job.key: self.job}, ledger=SimpleNamespace(is_driver=lambda _one: is_driver))
        self.leases = foreground_leases.ForegroundLeases(jobs, self)

    def at(self, now_s):
        self.now_s = now_s
        asyncio.run(self.leases.look())
        return "killed" if self.job.lease.is_revoked else self.state

    def attach(self):
        self.job.attach(SimpleNamespace(peer=(peer := Mock(heard_s=self.now_s))))
        return peer

    def renew(self, _keys, ends_s):
        self.job.lease.renew(ends_s)

    async def freeze(self, _keys, **_how):
        self.state = "frozen"
        return {}

    async def thaw(self, keys):
        self.state = "running" if keys else self.state

    async def kill(self, _keys):
        self.job.lease.revoke()


def test_only_a_new_attachment_thaws_a_job_whose_agent_was_silent(monkeypatch):
    node = Node(monkeypatch, leased=True)
    peer = node.attach()
    assert [node.at(0), node.at(9), node.at(11)] == ["running", "running", "frozen"]
    peer.heard_s = 20  # delayed pings
    assert (node.at(20), peer.close.called) == ("frozen", True)
    node.attach()
    assert node.at(21) == "running"


def test_a_job_whose_children_would_run_on_is_killed_instead(monkeypatch):
    node = Node(monkeypatch, leased=True, is_driver=True)
    assert [node.at(0), node.at(11)] == ["running", "killed"]


def test_a_new_daemon_does_not_thaw_a_job(monkeypatch):
    node = Node(monkeypatch, leased=True)
    node.job.lease.renew(10)
    assert node.at(100) == "frozen"


@pytest.mark.parametrize(("is_leased", "in_outage"), [(True, "frozen"), (False, "running")])
def test_a_child_shares_the_lease_and_the_end_of_its_detached_parent(monkeypatch, is_leased, in_outage):
    node = Node(monkeypatch, anchor=Anchor(*PARENT, is_leased))
    assert (node.at(0), node.leases.anchors("demo"), node.at(16)) == ("running", [PARENT], in_outage)
    node.leases.hear_manager("other", 20, {PARENT: None})
    for now_s, silent_s, state in ((20, 1, "running"), (40, 16, in_outage), (50, None, "killed")):
        node.leases.hear_manager("demo", now_s, {PARENT: silent_s})
        assert node.at(now_s) == state
