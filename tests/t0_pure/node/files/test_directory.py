"""Who may write records of file servers into the VO's directory."""

import asyncio
import errno
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from kits.kv import MemoryBucket
from xtreemos.errors import PermissionRefused, Unreachable, UsageError
from xtreemos.fabric import rpc
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.errors import KeyExists, RevisionMismatch
from xtreemos.foundation.values.attested_attributes import Attested
from xtreemos.node.files import directory
from xtreemos.node.vo.reachability_state import Reach
from xtreemos.xtreemfs.directory.interface import State
from xtreemos.xtreemfs.directory.xosd_client import NodeDirectory, applied
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import MrcRecord, OsdRecord, Standby, VolumePolicy, VolumeRecord
from xtreemos.xtreemfs.mrc import osd_selection

MRC = {"vo": "demo", "key": "mrc.n1", "value": msgspec.json.encode(MrcRecord(node="n1", address="", keys=()))}
OSD = {"key": "osd.n2", "value": msgspec.json.encode(OsdRecord(node="n2", address=""))}
NOTHING = Attested()
AT_S2 = Attested(site="s2", owner="uni-b", labels=("cheap",))
BOASTS = OsdRecord(node="n2", address="", site="s1", owner="uni-a", core=True, attested=Attested(site="s1", owner="uni-a", labels=("audited",)))


def written(monkeypatch, *nodes):
    """Have n1, a core node, write its MRC's record, and n2 ask it to write its OSD's, while `nodes` are in the VO; return the keys that are written."""
    keys = []

    async def write(_runtime, key, _value):
        keys.append(key)

    async def scene():
        runtime = SimpleNamespace(vo="demo", secrets=object(), nodes=dict.fromkeys(nodes), synced=asyncio.Event(), reach=Reach(), clock_off_s=0)
        runtime.is_transient = lambda _node: False
        runtime.synced.set()
        service = directory.DirService({"demo": runtime}, "n1")
        for handler, caller, params in (
            (service.local_methods()["dir.put"], Caller("local", uid=0), MRC),
            (service.put_remote, Caller("node", vo="demo", name="n2"), OSD),
        ):
            try:
                await handler(SimpleNamespace(caller=caller, params=params))
            except PermissionRefused as error:
                assert "is no node of VO demo" in error.message  # noqa: PT017  # one of two may be refused

    monkeypatch.setattr(directory, "write", write)
    asyncio.run(scene())
    return keys


@pytest.mark.parametrize(("nodes", "keys"), [(("n1", "n2"), ["mrc.n1", "osd.n2"]), (("n1",), ["mrc.n1"]), ((), [])])
def test_servers_of_a_node_that_was_taken_out_of_the_vo_do_not_come_back_into_the_directory(monkeypatch, nodes, keys):
    assert written(monkeypatch, *nodes) == keys


@pytest.mark.log_warnings("cannot be read")
@pytest.mark.parametrize("told", [{"free_bytes": 2}, {"free_bytes": -1}, {"total_bytes": 1 << 62}, {"damaged_blocks": -1}])
def test_what_no_object_server_can_have_is_refused_by_the_directory_and_left_out_by_its_readers(told):
    value = msgspec.json.encode({"node": "n2", "address": "", "total_bytes": 1, **told})
    with pytest.raises(UsageError, match=r"osd\.n2 cannot be written"):
        ask_for("osd.n2", value)
    assert applied(State(), "osd.n2", value) == State()


def test_when_an_object_server_was_heard_is_said_by_who_heard_it(monkeypatch):
    rows = {}

    async def put(key, value):
        rows[key] = msgspec.json.decode(value, type=OsdRecord)

    async def bucket(_fabric, _name):
        return SimpleNamespace(put=put)

    monkeypatch.setattr(directory, "open_bucket", bucket)
    with pytest.raises(TimeoutError):
        ask_for("osd.n2", msgspec.json.encode(OsdRecord(node="n2", address="")), serves=False)
    assert not rows, "what is written before its node serves the VO is lost if the grid grows just then"
    ask_for("osd.n2", msgspec.json.encode(OsdRecord(node="n2", address="", beat_at=1 << 60)))
    assert abs(rows["osd.n2"].beat_at - time.time()) < 60


@pytest.mark.parametrize(("attested", "site", "owner"), [(AT_S2, "s2", "uni-b"), (NOTHING, "s1", "uni-a")])
def test_a_disk_has_the_attested_values_of_the_registry_whatever_its_node_writes(monkeypatch, attested, site, owner):
    """Without attested values, as after an upgrade, the node's own site and owner still serve `--spread`."""
    rows = {}

    async def put(key, value):
        rows[key] = msgspec.json.decode(value, type=OsdRecord)

    async def bucket(_fabric, _name):
        return SimpleNamespace(put=put)

    monkeypatch.setattr(directory, "open_bucket", bucket)
    ask_for("osd.n2", msgspec.json.encode(BOASTS), attested=attested)
    assert (rows["osd.n2"].attested, rows["osd.n2"].site, rows["osd.n2"].owner) == (attested, site, owner)
    assert not rows["osd.n2"].core


def test_file_servers_hear_of_changed_attested_values_although_the_disk_writes_no_new_record():
    async def scene():
        registry, events = {"n2": NOTHING}, asyncio.Queue()
        runtime = SimpleNamespace(synced=asyncio.Event(), watchers=set(), clock_record=b"", attested=registry.get)
        runtime.public, runtime.nodes = {"osd.n2": msgspec.json.encode(BOASTS)}, {"n2": SimpleNamespace(core=False)}
        runtime.synced.set()
        call = SimpleNamespace(params={"vo": "demo"}, send_event=events.put_nowait, peer=SimpleNamespace(drain=runtime.synced.wait))
        runtime.vo, runtime.fabric, runtime.sites, runtime.has_excerpt = "demo", None, {}, False
        service = directory.DirService({"demo": runtime}, "n1")
        service.add_vo(runtime).loaded.set()
        runtime.watchers.clear()
        watch = asyncio.create_task(service.local_methods()["dir.watch"](call))
        assert applied(State(), *await events.get()).osds["n2"].attested == NOTHING
        assert await events.get() == "synced"
        registry["n2"] = AT_S2
        for tell in runtime.watchers:
            tell("node.n2", b"")
        assert applied(State(), *await events.get()).osds["n2"].attested == AT_S2
        watch.cancel()

    asyncio.run(asyncio.wait_for(scene(), 30))


@pytest.mark.parametrize("state", ["online", "away"])
def test_new_files_do_not_wait_for_a_node_that_has_stopped_giving_storage(state):
    before = OsdRecord(node="n2", address="", total_bytes=1 << 40, free_bytes=1 << 40, state=state)
    runtime = Mock(vo="demo", secrets=None, nodes={}, node_count=0, sites={}, public={"osd.n2": msgspec.json.encode(before)})
    runtime.ask_core = AsyncMock(side_effect=[Unreachable("the core nodes are down"), {}])
    service = directory.DirService({"demo": runtime}, "n2")
    service.add_vo(runtime)
    with pytest.raises(Unreachable):
        asyncio.run(service.retract_space(runtime))
    for _ in range(2):
        asyncio.run(service.retract_space(runtime))
    after = msgspec.json.decode(runtime.ask_core.call_args.args[1]["value"], type=OsdRecord)
    assert (osd_selection.awaited([before], {"n2"}), osd_selection.awaited([after], {"n2"}), runtime.ask_core.call_count) == (["n2"], [], 2)


def ask_for(key, value, *, serves=True, attested=NOTHING, is_transient=False):
    """Have node n2 ask a core node to write a record."""

    async def served_cda():
        if not serves:
            raise TimeoutError

    runtime = SimpleNamespace(vo="demo", fabric=None, secrets=object(), nodes={"n2": SimpleNamespace(core=False)}, synced=asyncio.Event(), served_cda=served_cda)
    runtime.attested, runtime.is_transient, runtime.admission = lambda _node: attested, lambda _node: is_transient, Mock()
    runtime.synced.set()
    call = SimpleNamespace(caller=Caller("node", vo="demo", name="n2"), params={"key": key, "value": value})
    asyncio.run(directory.DirService({"demo": runtime}, "n1").put_remote(call))


def test_a_transient_node_gets_no_record_of_an_object_server(monkeypatch):
    monkeypatch.setattr(directory, "write", write := AsyncMock())
    with pytest.raises(PermissionRefused, match="stores no replicas"):
        ask_for(**OSD, is_transient=True)
    ask_for(**OSD)
    assert write.await_count == 1


@pytest.mark.parametrize("key", ["osd.n1", "mrc.n2", "volume.v"])
def test_a_node_that_writes_another_one_s_record_is_refused_and_audited(key):
    audited = []
    runtime = SimpleNamespace(vo="demo", admission=SimpleNamespace(refuse=lambda *words: audited.append(words)))
    call = SimpleNamespace(caller=Caller("node", vo="demo", name="n2"), params={**OSD, "key": key})
    with pytest.raises(PermissionRefused, match=key):
        asyncio.run(directory.DirService({"demo": runtime}, "n1").put_remote(call))
    assert [what for _who, what, _why in audited] == ["dir.put"]


def test_a_server_hears_that_another_volume_has_the_name(tmp_path):
    async def put(_call):
        raise FsError(errno.EEXIST, "a volume v exists already")

    async def scene():
        server = await rpc.serve_unix(tmp_path / "x.sock", {"dir.put": put})
        with pytest.raises(FsError, match="exists already") as caught:
            await NodeDirectory(tmp_path / "x.sock", vo="demo", node="n1").put(VolumeRecord(name="v", id=1, mrc="n1", owner="alice"))
        await server.close()
        return caught.value.errno

    assert asyncio.run(scene()) == errno.EEXIST


class Bucket:
    """One key of the VO's bucket; `others` change it just before we do."""

    def __init__(self, record, *others):
        self.value = None if record is None else msgspec.json.encode(record)
        self.others = [msgspec.json.encode(one) for one in others]
        self.revision = 1

    async def get(self, _key):
        return None if self.value is None else SimpleNamespace(value=self.value, revision=self.revision)

    async def update(self, key, value, revision, _ttl_s=None):
        if self.others:
            self.value, self.revision = self.others.pop(0), self.revision + 1
        if revision != self.revision:
            raise RevisionMismatch(key, revision)
        self.value, self.revision = value, self.revision + 1

    async def create(self, key, value, _ttl_s=None):
        if self.value is not None:
            raise KeyExists(key)
        self.value = value


def server(node, **more):
    return MrcRecord(node=node, address="", keys=(b"k",), group="" if node == "n1" else "n1", **more)


def change(monkeypatch, bucket, was, record, *, core=True, caller=None):
    """Have the metadata server on n1 change the record mrc.n1; return the record that is there then."""

    async def served_cda():
        pass

    async def open_bucket(_fabric, _name):
        return bucket

    monkeypatch.setattr(directory, "open_bucket", open_bucket)
    secrets = object() if core else None
    runtime = SimpleNamespace(vo="demo", node="n1", fabric=None, secrets=secrets, nodes={"n1": None}, synced=asyncio.Event(), served_cda=served_cda)
    runtime.synced.set()
    known = None if was is None else msgspec.json.encode(was)
    params = {"vo": "demo", "key": "mrc.n1", "was": known, "value": msgspec.json.encode(record)}
    handler = directory.DirService({"demo": runtime}, "n1").local_methods()["dir.change"]
    answer = asyncio.run(handler(SimpleNamespace(caller=Caller("local", uid=0), params=params)))
    return None if answer["held"] is None else msgspec.json.decode(answer["held"], type=MrcRecord)


def test_of_two_servers_that_want_the_same_place_one_gets_it(monkeypatch):
    first, ours, theirs = server("n1"), server("n1", version=1), server("n2", term=1, version=1)
    assert change(monkeypatch, Bucket(first), first, ours) == ours
    assert change(monkeypatch, Bucket(theirs), first, ours) == theirs
    assert change(monkeypatch, Bucket(first, theirs), first, ours) == theirs, "while we looked another one was faster"
    assert change(monkeypatch, Bucket(None), None, ours) == ours
    assert change(monkeypatch, Bucket(None), first, ours) is None


def test_a_question_that_went_to_a_dead_leader_does_not_hold_up_a_take_over(monkeypatch):
    class Leaderless(Bucket):
        asked = 0

        async def get(self, key):
            self.asked += 1
            if self.asked < 3:
                await asyncio.Event().wait()
            return await super().get(key)

    monkeypatch.setattr(directory, "ASK_S", 0.01)
    first, ours = server("n2"), server("n1", term=1, version=1)
    assert change(monkeypatch, Leaderless(first), first, ours) == ours


def test_only_servers_of_a_core_node_take_a_place_and_only_for_themselves(monkeypatch):
    with pytest.raises(PermissionRefused, match="no record of a metadata server on node n1"):
        change(monkeypatch, Bucket(None), None, server("n2"))
    with pytest.raises(PermissionRefused, match="no core node"):
        change(monkeypatch, Bucket(None), None, server("n1"), core=False)


def test_people_are_told_who_keeps_names_and_who_could_not_be_replaced():
    both = (Standby(node="n2", address=""), Standby(node="n3", address=""))
    well = {f"n{number}": MrcRecord(node=f"n{number}", address="", keys=(), standbys=both) for number in (1, 2, 3)}

    def said(mrcs):
        return directory.names_of({f"mrc.{name}": msgspec.json.encode(record) for name, record in mrcs.items()})

    assert said(well) == []
    assert said({"n1": MrcRecord(node="n1", address="", keys=())}) == [], "who is alone knows that"
    moved = {**well, "n1": MrcRecord(node="n2", group="n1", address="", keys=())}
    assert said(moved) == ["the metadata server of n1 runs on n2, which has taken its place; nobody could take it over once more"]
    lone = {**well, "n3": MrcRecord(node="n3", address="", keys=())}
    assert len(said(lone)) == 1
    assert "take the place of n3" in said(lone)[0]


@pytest.mark.parametrize(("volatile", "removed"), [(True, True), (True, False), (False, True)])
def test_only_the_record_of_a_removed_volatile_volume_expires(monkeypatch, volatile, removed):
    times = [0.0]
    bucket, runtime = MemoryBucket(clock=lambda: times[-1]), SimpleNamespace(fabric=None, served_cda=lambda: asyncio.sleep(0))
    monkeypatch.setattr(directory, "open_bucket", lambda *_: asyncio.sleep(0, bucket))
    for state in (False, removed):
        record = VolumeRecord(name="v", id=1, mrc="n1", owner="alice", policy=VolumePolicy(volatile=volatile), removed=state)
        asyncio.run(directory.write(runtime, "volume.v", msgspec.json.encode(record)))
    times.append(directory.REMOVED_VOLATILE_S + 1)
    bucket.expire()
    assert (asyncio.run(bucket.get("volume.v")) is None) == (volatile and removed)
