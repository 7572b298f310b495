"""Transient nodes: their tokens, the count of their silence, and the records that they leave."""

from __future__ import annotations

import asyncio
import heapq
import os
from dataclasses import dataclass, field

import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519

from kits.vo import NOBODY, ROOT, Clock, DictBucket, World
from xtreemos.errors import Unreachable, UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.kv import VALUE_BYTES_MAX
from xtreemos.vo.cda.nodes.transient import SilenceCounter
from xtreemos.vo.cda.settings.oldest_release import OF_NEW_VO
from xtreemos.vo.errors import AlreadyThere, BadToken, NotAllowed
from xtreemos.vo.model import Revocation
from xtreemos.vo.pki.revocation import RevocationSet, is_revocation
from xtreemos.vo.pki.tokens import parse_token
from xtreemos.vo.records.checkpoint_signers import PERIODS_MAX, TRANSIENT_S
from xtreemos.vo.registry.store import Registry

DAY_S = 86400
TERMS = {"transient_s": 60, "life_s": 300 * DAY_S, "count": 100_000}


@dataclass
class ExpiringBucket(DictBucket):
    """A bucket with the real one's largest value, whose records expire by a shifted clock."""

    clock: Clock = field(default_factory=Clock)
    ends: list = field(default_factory=list)

    def _stored(self, key, revision, ttl_s):
        assert len(self.items[key].value) <= VALUE_BYTES_MAX, f"{key} does not fit into a message"
        if ttl_s is not None:
            heapq.heappush(self.ends, (self.clock() + ttl_s, key, revision))
        return revision

    async def create(self, key, value, ttl_s=None):
        return self._stored(key, await super().create(key, value), ttl_s)

    async def update(self, key, value, revision, ttl_s=None):
        return self._stored(key, await super().update(key, value, revision), ttl_s)

    def expire(self):
        while self.ends and self.ends[0][0] <= self.clock():
            _at, key, revision = heapq.heappop(self.ends)
            if key in self.items and self.items[key].revision == revision:
                del self.items[key]


class Vo(World):
    """A new VO with a token for transient nodes."""

    def __post_init__(self):
        super().__post_init__()
        self.vo_bucket, self.pub = ExpiringBucket(clock=self.clock), ExpiringBucket(clock=self.clock)
        self.registry = Registry(self.vo_bucket, self.pub)
        self.cda = self.another_cda()
        asyncio.run(self.registry.settings.put("vo", OF_NEW_VO))
        self.token = self.call("resource_invite", **TERMS)["token"]
        self.counter = self.another_counter()

    def another_counter(self):
        return SilenceCounter(self.cda.desk, self.audit, self.clock)

    def call(self, method, caller=ROOT, **params):
        return asyncio.run(self.cda.call(method, caller, params))

    def join(self, node, **how):
        params = asyncio.run(self.join_params(node, **{"token": self.token} | how))
        return self.call("join_node", NOBODY, **params, release=OF_NEW_VO.oldest_release)

    def nodes(self):
        return [row["node"] for row in self.call("node_list")["nodes"]]

    def wait(self, seconds):
        self.clock.now += seconds
        self.vo_bucket.expire()
        self.pub.expire()

    def look(self, count, *, heard=()):
        """Look so many times, each after 10 s."""
        for _ in range(count):
            self.wait(10)
            silent = [one for one in asyncio.run(self.registry.public_nodes.all()) if one.transient_s and one.name not in heard]
            asyncio.run(self.counter.look("core", silent))

    def revoked(self):
        """Return the revocations as every node has them."""
        found = RevocationSet()
        for key, entry in self.pub.items.items():
            if is_revocation(key):
                found.apply(key, Revocation.from_bytes(entry.value))
        return found

    def size(self):
        """Return the keys of both buckets, and the bytes of their values."""
        entries = [*self.vo_bucket.items.values(), *self.pub.items.values()]
        return sorted(one.key for one in entries), sum(len(one.value) for one in entries)


@pytest.fixture
def vo(tmp_path):
    vo = Vo(tmp_path)
    yield vo
    vo.passwords.close()
    vo.audit.close()


def test_only_a_transient_node_that_stays_silent_for_its_time_is_removed(vo):
    assert vo.join("gone")["transient_s"] == vo.join("back")["transient_s"] == 60
    assert "transient_s" not in vo.join("own", token=None)
    vo.look(5)
    vo.look(1, heard=["back"])
    assert vo.nodes() == ["back", "gone", "own"]
    vo.look(1)
    assert vo.nodes() == ["back", "own"]
    assert [(row["who"], row["detail"]) for row in vo.audited() if row["what"] == "cda.remove_node"] == [
        ("core node", {"subject": "gone"})
    ]
    vo.look(5)
    assert vo.nodes() == ["back", "own"]


@pytest.mark.parametrize("outage", ["restart", "no manager", "another core node", "frozen"])
def test_an_outage_neither_counts_as_silence_nor_resets_the_count(vo, outage):
    vo.join("t1")
    vo.look(4)
    if outage == "restart":
        vo.counter = vo.another_counter()
    elif outage == "no manager":
        asyncio.run(vo.counter.look("core", None))
    elif outage == "another core node":
        asyncio.run(vo.another_counter().look("core", asyncio.run(vo.registry.public_nodes.all())))
    vo.wait(DAY_S)
    vo.look(2 if outage == "frozen" else 3)
    assert vo.nodes() == ["t1"]
    vo.look(1)
    assert vo.nodes() == []


def test_another_core_node_completes_a_removal_and_spares_a_new_machine_of_the_name(vo, monkeypatch):
    async def fail(_jwt):
        raise Unreachable("the core node dies")

    old = vo.credentials(vo.join("t1"))
    vo.look(6)
    with monkeypatch.context() as patch:
        patch.setattr(vo.account, "publish", fail)
        with pytest.raises(Unreachable):
            vo.look(1)
    new = vo.credentials(vo.join("t1"))
    vo.counter = vo.another_counter()
    vo.look(1, heard=["t1"])
    assert (vo.nodes(), len(vo.account.revoked), asyncio.run(vo.counter.sites())) == (["t1"], 1, [])
    assert [vo.revoked().covers(vo.caller(one), one.issued_at) for one in (old, new)] == [True, False]


def test_a_new_machine_inherits_nothing_with_a_name(vo):
    node = Caller("node", vo="demo", name="t1")
    vo.join("t1")
    vo.call("attest_node", node="t1", labels=["audited"])
    vo.call("audit_note", node, count=5, hash="a" * 64)
    with pytest.raises(AlreadyThere) as refused:
        vo.join("t1")
    assert "has been silent for 60 s" in refused.value.hint
    vo.look(7)
    vo.call("audit_note", node, count=6, hash="a" * 64)  # it was on its way
    vo.join("t1")
    vo.call("audit_note", node, count=1, hash="b" * 64)
    vo.look(6)
    assert [row["labels"] for row in vo.call("node_list")["nodes"]] == [()]


def test_transient_machines_do_not_push_out_the_signers_of_earlier_checkpoints(vo):
    issued_at = []
    for token in (None, *[vo.token] * (PERIODS_MAX + 1)):
        issued_at.append(vo.credentials(vo.join("t1", token=token)).issued_at)
        vo.call("remove_node", node="t1")
        vo.wait(60)

    def known():
        return [asyncio.run(vo.registry.former_nodes.get("t1")).record.period_of(at) is not None for at in issued_at]

    assert all(known())
    vo.wait(TRANSIENT_S)
    vo.join("t1")
    vo.look(7)
    assert known() == [True] + [False] * (PERIODS_MAX + 1)


@pytest.mark.parametrize("is_gone", [False, True])
def test_the_token_is_listed_and_ends_with_a_compromised_machine(vo, is_gone):
    other = vo.call("resource_invite", **TERMS)["token"]
    vo.wait(200 * DAY_S)
    vo.join("t1")
    rows = {row["id"]: (row["kind"], row["uses_left"]) for row in vo.call("tokens")["tokens"]}
    assert rows[parse_token(vo.token).id] == ("transient-join", 99_999)
    vo.look(7 * is_gone)
    assert vo.call("remove_node", node="t1", compromised=True)["revoked_tokens"] == 1
    with pytest.raises(BadToken):
        vo.join("t2")
    vo.join("t2", token=other)


@pytest.mark.parametrize(
    "changes", [{"core": True}, {"transient_s": 0}, {"transient_s": 8 * DAY_S}, {"life_s": 366 * DAY_S}, {"count": 100_001}]
)
def test_a_token_beyond_the_bounds_is_refused(vo, changes):
    with pytest.raises(UsageError, match="transient"):
        vo.call("resource_invite", **TERMS | changes)


def test_a_node_with_replicas_does_not_become_transient_and_a_transient_one_founds_no_cluster(vo):
    owner = ed25519.Ed25519PrivateKey.generate()
    vo.join("own", token=None, owner=owner)
    with pytest.raises(NotAllowed, match="may store replicas"):
        vo.join("own", owner=owner)
    vo.join("t1")
    with pytest.raises(NotAllowed, match="cannot found"):
        vo.call("cluster_found", Caller("node", vo="demo", name="t1"), cluster="hall", sealed=b"x")
    vo.call("attest_node", node="t1", site="lyon")
    with pytest.raises(UsageError, match="cannot be a head"):
        vo.call("create_site", site="lyon", heads=["t1"])


def test_transient_nodes_and_earlier_releases_exclude_each_other(vo):
    with pytest.raises(NotAllowed, match="transient"):
        vo.call("set_settings", oldest_release="0.5")
    vo.join("t1")
    vo.call("revoke_join_tokens")
    with pytest.raises(NotAllowed, match="transient"):
        vo.call("set_settings", oldest_release="0.5")
    vo.look(7)
    vo.call("set_settings", oldest_release="0.5")
    with pytest.raises(UsageError, match=r"need release 0\.6"):
        vo.call("resource_invite", **TERMS)


SOAK = pytest.param(
    int(os.environ.get("XOS_JOINS", "10000")),
    marks=[pytest.mark.soak(case="transient-nodes"), pytest.mark.timeout(1800)],
    id="soak",
)


@pytest.mark.parametrize("joins", [100, SOAK])
def test_joins_and_departures_leave_the_registry_at_its_first_size_and_a_suspension_takes_effect(vo, joins):
    def suspend(user):
        login = asyncio.run(vo.login(user))
        caller = vo.caller(login)
        [session] = asyncio.run(vo.registry.sessions(user).all())
        vo.call("suspend", user=user)
        assert vo.revoked().covers(caller, login.issued_at)
        assert session.issues[0].nats_key in vo.account.revoked & vo.account.topics[1].keys()

    for user in ("alice", "bob"):
        asyncio.run(vo.member(user))
    asyncio.run(vo.registry.void_topics(int(vo.clock())))  # as the first suspension would
    asyncio.run(vo.cda.desk.publish_account())
    first_keys, first_bytes = vo.size()
    for start in range(0, joins, 50):  # every hour, half of the machines under names that were used before
        for name in (f"t{number if number % 2 else number % 50}" for number in range(start, start + 50)):
            vo.join(name)
            vo.call("audit_note", Caller("node", vo="demo", name=name), count=1, hash="a" * 64)
        vo.call("remove_node", Caller("node", vo="demo", name=name), node=name)
        vo.look(7)
        assert vo.nodes() == []
        vo.wait(3600)
    suspend("alice")  # while the revocations of all machines are kept
    vo.call("restore", user="alice")
    vo.wait(TRANSIENT_S)
    asyncio.run(vo.cda.desk.publish_account())
    keys, size_bytes = vo.size()
    assert (keys, size_bytes) == (first_keys, pytest.approx(first_bytes, abs=16))
    suspend("bob")
