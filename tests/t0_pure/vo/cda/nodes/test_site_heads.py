"""Sites: the CDA's decisions about heads, a site's tokens, the copy of the registry, and a node store with two managers."""

import asyncio
import contextlib
from asyncio import run

import pytest

from kits.kv import MemoryBucket
from kits.vo import NOBODY, ROOT, START, World
from xtreemos.aem.detached.model import Cause, Ended, Said
from xtreemos.errors import Unreachable, XosError
from xtreemos.fabric import jwt
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.errors import BadToken, RevisionMismatch
from xtreemos.fabric.rpc import NoSuchMethod
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.node.jobs.attempt_store import NodeStore, Offer, fence_name
from xtreemos.node.vo import registry_copy
from xtreemos.vo.model import PublicNode, Revocation
from xtreemos.vo.pki.site_keys import SiteKeys
from xtreemos.vo.records import sites

ROLES = {"member": "M", "node": "N"}


class Lyon:
    """A VO with the core node n1 and the nodes a to d, all attested at lyon. `states` are their answers to `site.state`."""

    def __init__(self, world):
        self.world = world
        self.states = {name: {"agrees": True, "serves": True, "jobs": 0} for name in "abcd"} | {"n1": {}}
        world.cda.desk.ask_nodes_by(self._answer)
        for name in self.states:
            self.join(name)

    async def _answer(self, node, _method, _params):
        if self.states[node.name] is None:
            raise NoSuchMethod("site.state")
        if self.states[node.name] == "down":
            raise Unreachable("no answer")
        return self.states[node.name]

    def join(self, name):
        run(self.world.cda.call("join_node", NOBODY, run(self.world.join_params(name, core=name == "n1"))))
        self.call("attest_node", node=name, site="lyon")

    def call(self, method, caller=ROOT, **params):
        return run(self.world.cda.call(method, caller, params))

    def refused(self, words, method, **params):
        before = self.record()
        with pytest.raises(XosError, match=words):
            self.call(method, **params)
        assert self.record() == before

    def record(self):
        return next(iter(run(self.world.registry.sites.all())), None)


@pytest.fixture
def lyon(tmp_path):
    world = World(tmp_path)
    yield Lyon(world)
    world.passwords.close()
    world.audit.close()


def test_a_site_needs_the_consent_of_each_heads_owner(lyon):
    lyon.states["b"] = {"trouble": "its owner has not agreed"}
    lyon.refused("owner has not agreed", "create_site", site="lyon", heads=["a", "b", "c"])
    assert lyon.call("create_site", site="lyon")["heads"] == ["a", "c", "d"]
    lyon.refused("owner has not agreed", "replace_head", site="lyon", old="a", new="b")
    assert [(row["site"], row["nodes"]) for row in lyon.call("site_list")["sites"]] == [("core", 1), ("lyon", 4)]


def test_a_site_that_cannot_work_is_refused_with_the_reason(lyon):
    for words, site, heads in (
        ("site of the core nodes", "core", ["a"]),
        ("cannot name a site", "lyon.*", ["a"]),
        ("no machine", "paris", []),
        ("not at site paris", "paris", ["a"]),
        ("one head or three", "lyon", []),
        ("one head or three", "lyon", ["a", "a", "b"]),
        ("is a core node", "lyon", ["n1"]),
        ("has no node", "lyon", ["z"]),
    ):
        lyon.refused(words, "create_site", site=site, heads=heads)
    lyon.states |= {"a": None, "b": {"trouble": "\x1b[2J"}, "n1": None}
    for words, head in (("it runs an earlier version", "a"), ("malformed", "b"), ("core node n1 runs an earlier", "c")):
        lyon.refused(words, "create_site", site="lyon", heads=[head])
    lyon.states["n1"] = "down"
    lyon.refused("core node n1 does not answer", "create_site", site="lyon", heads=["c"])


def test_a_queue_is_given_up_only_by_force(lyon):
    lyon.call("create_site", site="lyon", heads=["a"])
    first = lyon.record()
    lyon.refused("has heads already", "create_site", site="lyon", heads=["b"])
    lyon.refused("is a head of site lyon", "attest_node", node="a", site="paris")
    lyon.refused("only head", "remove_node", node="a")
    for jobs, words in ((2, "have not ended: 2"), (None, "does not answer")):
        lyon.states["a"]["jobs"] = jobs
        lyon.refused(words, "remove_site", site="lyon")
        lyon.refused(words, "replace_head", site="lyon", old="a", new="b")
    lyon.call("replace_head", site="lyon", old="a", new="b", force=True)
    assert lyon.record().id != first.id
    lyon.call("remove_site", site="lyon")
    assert lyon.call("own_site", Caller("node", vo="demo", name="c")) == {"site": None}


def test_all_losses_are_named_together_and_the_way_back_to_a_volume_is_free(lyon):
    lyon.call("create_site", site="lyon", heads=["a"])
    run(lyon.world.registry._pub.put("volume.gen", b'{"name": "gen", "mrc": "a", "site": "lyon"}'))
    lyon.states["a"]["jobs"] = 4
    lyon.refused("have not ended: 4.*volumes: gen", "remove_site", site="lyon")
    assert len(lyon.call("replace_head", site="lyon", old="a", new="b", force=True)["lost"]) == 2
    assert lyon.call("replace_head", site="lyon", old="b", new="a")["lost"] == []


def test_a_volume_counts_after_its_first_head_was_replaced(lyon):
    lyon.call("create_site", site="lyon", heads=["b", "c", "d"])
    run(lyon.world.registry._pub.put("volume.gen", b'{"name": "gen", "mrc": "a", "site": "lyon"}'))
    run(lyon.world.registry._pub.put("sitemrc.a", b'{"node": "a", "standbys": [{"node": "b"}]}'))
    lyon.refused("volumes: gen", "remove_site", site="lyon")


def test_an_offer_for_another_site_is_named_and_the_cores_site_is_shown(lyon):
    lyon.states |= {name: {"trouble": sites.NOT_AGREED} for name in "abc"} | {"d": {"trouble": "allowed site lyno"}}
    lyon.refused(r"\(d: allowed site lyno\)", "create_site", site="lyon")
    assert [head["node"] for head in lyon.call("site", site="core")["heads"]] == ["n1"]


def test_a_removed_head_leaves_no_place_to_a_namesake(lyon):
    lyon.call("create_site", site="lyon", heads=["a", "b", "c"])
    first = lyon.record()
    lyon.refused("d is no head", "replace_head", site="lyon", old="d", new="d")
    lyon.call("remove_node", node="a")
    lyon.join("a")
    assert (lyon.record().heads, lyon.record().founder) == (("b", "c"), "")
    lyon.refused("other two heads", "replace_head", site="lyon", old="b", new="d")
    assert lyon.call("replace_head", site="lyon", old="a", new="d")["heads"] == ["b", "c", "d"]
    assert lyon.record().id == first.id


def test_a_site_whose_head_has_gone_orders_new_keys_once_all_can_follow(lyon):
    def is_exposed():
        return lyon.call("site", site="lyon")["has_exposed_keys"]

    lyon.call("create_site", site="lyon", heads=["a", "b", "c"])
    assert not is_exposed()
    lyon.call("remove_node", node="a")
    assert is_exposed()
    old, lyon.states = lyon.states["d"], {name: state | {"keys_at": 0} for name, state in lyon.states.items()}
    lyon.states["d"] = old
    lyon.refused("cannot change to new keys: d", "renew_site_keys", site="lyon")
    serving, lyon.states["c"], lyon.states["d"] = lyon.states["c"], "down", "down"
    lyon.refused("must be serving", "renew_site_keys", site="lyon")
    lyon.states["c"] = serving
    lyon.call("renew_site_keys", site="lyon")
    assert (lyon.record().founder, is_exposed()) == ("b", True)
    lyon.states |= {name: serving | {"keys_at": lyon.record().keys_at} for name in "bc"} | {"d": old}
    assert not is_exposed()
    renewed, lyon.states["c"] = lyon.states["c"], "down"
    assert not is_exposed(), "a head that is down is no reason for new keys"
    lyon.states["c"] = renewed
    lyon.refused("cannot use the keys", "replace_head", site="lyon", old="a", new="d")


def test_a_standing_on_is_published_only_in_a_vo_with_sites(lyon):
    alice, public = Caller("user", vo="demo", name="alice"), lyon.world.registry.public_standing_on
    lyon.call("set_standing_on", alice, where="site==lyon")
    assert not run(public.all())
    lyon.call("create_site", site="lyon", heads=["a"])
    assert run(public.get("alice")).record.where == "site==lyon"
    lyon.call("set_standing_on", alice, where="")
    assert run(public.get("alice")).record.where == ""


def test_a_copy_of_the_registry_makes_nobody_a_core_node():
    nodes = {"a": PublicNode(name="a", addresses=(), core=True, joined_at=0)}
    assert sites.headed_by(Caller("node", name="a"), nodes, {}) is None
    assert sites.headed_by(Caller("node", name="a", roles=frozenset({"core"})), nodes, {}) == sites.CORE_SITE


def test_a_revocation_voids_a_token_that_was_issued_later():
    keys, end = SiteKeys.generate("1", START), START + 3600
    token = keys.for_client(Caller("user", name="bob", serial=7), ROLES, inbox_secret=b"x", now=START + 60, expires_at=end).token

    def verify(serial, roles=ROLES, by=keys):
        void = by.void_keys([Revocation(at=START, until=end, serials=(serial,))], START + 90, {})
        account = by.account_token(roles, void, START + 90)
        jwt.verify_user(token, account=jwt.decode(account), now=START + 90)

    verify(8)
    for void in ((7,), (8, ROLES | {"member": "new keys"}), (8, ROLES, SiteKeys.generate("2", START))):
        with pytest.raises(BadToken):
            verify(*void)


def test_the_copy_is_whole_before_it_is_read_keeps_local_keys_and_overwrites_no_successor():
    async def story():
        core, site = MemoryBucket(), MemoryBucket()
        for bucket, keys in ((core, ("user.same", "user.new", "local.foreign")), (site, ("user.same", "user.gone", "local.own"))):
            for key in keys:
                await bucket.put(key, b"1")
        same, copier = await site.get("user.same"), asyncio.create_task(registry_copy.copy_for_ever(core, site))
        try:
            await registry_copy.wait_complete(site)
            assert await site.keys() == [registry_copy.COMPLETE_KEY, "local.own", "user.new", "user.same"]
            assert await site.get("user.same") == same
            await core.delete("user.same")
            await site.put("user.new", b"by the successor")
            await core.put("user.new", b"older")
            with pytest.raises(RevisionMismatch):
                await copier
            assert [entry.value for entry in await site.entries("user.*")] == [b"by the successor"]
        finally:
            await cancel_all([copier])

    run(asyncio.wait_for(story(), 60))


def test_each_manager_has_its_own_fence_attempts_and_outbox(tmp_path):
    def offer(job, manager, attempt=1):
        return store.accept([Offer(job, attempt, "demo", "bob", "true", b"", manager=manager)], START)[0].said

    with contextlib.closing(NodeStore(tmp_path / "jobs.sqlite")) as store:
        assert store.raise_fence("demo", 900)
        assert store.raise_fence(fence_name("demo", "s"), 3)
        assert offer("old", "") is offer("new", "s") is Said.ACCEPTED
    with contextlib.closing(NodeStore(tmp_path / "jobs.sqlite")) as store:
        assert store.managers("demo") == {"", "s"}
        assert not store.raise_fence("demo", 899)
        store.call_off("demo", "old", 1, START, "s")
        assert [one.job for one in store.live("sub", "demo", "")] == ["old"]
        store.ended([Ended(job, 1, Cause.EXITED, "") for job in ("old", "new")], START)
        assert [[end.job for end in store.outbox("demo", 9, manager)] for manager in ("", "s")] == [["old"], ["new"]]
        assert [offer("old", "s", attempt) for attempt in (1, 2)] == [Said.FULL, Said.ACCEPTED]
        store.forget_vo("demo")
        assert not store.managers("demo")
