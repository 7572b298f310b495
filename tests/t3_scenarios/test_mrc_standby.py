"""Members of a group of metadata servers in one process: copies, standbys, and who serves when the primary is gone."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
import threading
import time

import msgspec
import pytest

from kits.damage import flip_in_row
from kits.group import GROUP, Group
from kits.mrc import Client
from xtreemos.errors import PermissionRefused, RemoteError, TryLater, XosError
from xtreemos.fabric import rpc
from xtreemos.fabric.caller import Caller
from xtreemos.xtreemfs.lease.table_model import Fence
from xtreemos.xtreemfs.model import DAMAGE_NOTE, Standby, VolumePolicy, VolumeRecord, make_ino
from xtreemos.xtreemfs.mrc.errors import Replaced, StoreBroken
from xtreemos.xtreemfs.mrc.fsck.driver import run as repair
from xtreemos.xtreemfs.mrc.group import following, machine, shipping
from xtreemos.xtreemfs.mrc.group.trail import open_trail
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.model import Transit, Volume
from xtreemos.xtreemfs.mrc.store import database
from xtreemos.xtreemfs.mrc.store.database import open_store
from xtreemos.xtreemfs.protocol import calls
from xtreemos.xtreemfs.protocol.standby import Alone, Follow

pytestmark = [
    pytest.mark.log_warnings("was never told of"),
    pytest.mark.log_warnings("cannot be fenced"),
    pytest.mark.log_warnings("keeps a copy"),
    pytest.mark.integrity,
]


def run(tmp_path, work):
    async def inside():
        async with Group(tmp_path) as group:
            await asyncio.wait_for(work(group), 90)

    asyncio.run(inside())


async def with_standbys(group):
    """Return (client, root of a volume) of a primary that has two standbys."""
    client = await group.client()
    volume = await client.mkvol("vol")
    group.begin("n2")
    group.begin("n3")
    await group.until(lambda: len(group.record.standbys) == 2)
    return client, make_ino(volume.id, 1)


async def lose(group, node=GROUP):
    """End a member without a word."""
    running = group.running.pop(node)
    server = running.server
    server.journal.stop(Replaced(""))
    await running.stop()


async def again(group, client):
    """The same session at whoever is the primary now."""
    other = Client(await rpc.connect_unix(group.folder / f"{group.record.node}.sock"))
    other.id = client.id
    group.clients.append(other)
    await other.open(life=client.welcome.life)
    return other


def test_a_failover_in_the_middle_of_fencing_is_logged_as_no_error(tmp_path, caplog):
    async def work(group):
        client = await group.client()
        root = make_ino((await client.mkvol("vol")).id, 1)
        server = group.running[GROUP].server
        server.worker.fence(Fence(root, "", 0, through=False))
        server.journal.stop(Replaced("n2"))
        await group.until(lambda: "fencing is left to the new primary" in caplog.messages)

    caplog.set_level(logging.DEBUG, "xtreemos.xtreemfs.mrc.background")
    run(tmp_path, work)


def test_a_new_primary_has_every_name_and_goes_on_with_sessions_and_numbers(tmp_path):
    async def work(group):
        client, root = await with_standbys(group)
        made = [await client.create(root, f"f{number}") for number in range(20)]
        await lose(group)
        client.cut()
        begun_s = time.monotonic()
        await group.until(lambda: group.record.node != GROUP and group.running[group.record.node].server)
        print(f"taken over after {time.monotonic() - begun_s:.2f} s")
        assert (group.record.name, group.record.term) == (GROUP, 1)
        other = await again(group, client)
        for number, one in enumerate(made):
            assert (await other.lookup(root, f"f{number}")).entry.attr.ino == one.entry.attr.ino
        late = await other.create(root, "late")
        assert late.entry.attr.ino > made[-1].entry.attr.ino
        assert late.entry.epoch > made[-1].entry.epoch, "what the old primary gave is fenced by it"

    run(tmp_path, work)


@pytest.mark.log_warnings("do not fit their checksum")
@pytest.mark.parametrize("victim", [GROUP, "n2"], ids=["primary", "standby"])
def test_a_member_whose_scrub_finds_a_changed_name_is_copied_anew(tmp_path, monkeypatch, caplog, victim):
    monkeypatch.setattr(database, "SCRUB_S", 0.2)
    monkeypatch.setattr(database, "SCRUB_PAUSES", 1)
    monkeypatch.setattr(following, "COMMIT_S", 0.0)
    path = tmp_path / victim / "db/data.mdb"

    async def work(group):
        client, root = await with_standbys(group)
        made = await client.create(root, "report-2")
        group.running[GROUP].server.store.commit()
        await group.until(lambda: b"report-2" in path.read_bytes())
        flip_in_row(path, b"report-2")
        if victim == GROUP:
            assert isinstance(await group.running[GROUP].server.broken, StoreBroken)
            await group.running.pop(GROUP).stop()
            await group.until(lambda: group.record.node != GROUP)
            group.begin(GROUP)
        await group.until(lambda: any("is made anew" in line and "checksum" in line for line in caplog.messages))
        await group.until(lambda: b"report-3" not in path.read_bytes())  # until then the primary may report the former copy
        await group.until(
            lambda: (server := group.running[group.record.node].server) and server.shipping.status()["copies"].get(victim)
        )
        assert [note.parent.name for note in tmp_path.glob(f"*/{DAMAGE_NOTE}")] == [victim]
        await group.running.pop(victim).stop()
        with contextlib.closing(open_store(tmp_path / victim)) as store:
            assert schema.to_name(store.kv.get(schema.name_key(root, b"report-2"))).ino == made.entry.attr.ino
            assert store.kv.get(schema.name_key(root, b"report-3")) is None

    run(tmp_path, work)


def test_a_failover_does_not_read_all_pages_of_the_store_again(tmp_path, monkeypatch):
    async def work(group):
        await with_standbys(group)
        checked = []
        monkeypatch.setattr(database, "refuse_damaged", lambda folder, **_more: checked.append(folder))
        await lose(group)
        await group.until(lambda: group.record.node != GROUP and group.running[group.record.node].server is not None)
        assert not checked

    run(tmp_path, work)


def test_clients_keep_their_sessions_however_late_a_server_takes_over(tmp_path, monkeypatch):
    monkeypatch.setattr(following.Following, "heard_s", property(lambda self: self._machine.heard_s - 60))

    async def work(group):
        client, _root = await with_standbys(group)
        await lose(group)
        await group.until(lambda: group.record.node != GROUP and group.running[group.record.node].server is not None)
        server = group.running[group.record.node].server
        await group.until(lambda: server.leasing.table.next_wake() > server.leasing.now_s())  # it has looked who is late
        assert (await again(group, client)).welcome.life == client.welcome.life

    run(tmp_path, work)


def test_who_had_the_names_follows_and_is_a_standby_of_the_new_primary(tmp_path):
    async def work(group):
        client, root = await with_standbys(group)
        await client.create(root, "before")
        server = group.running[GROUP].server
        server.journal.then = lambda *_call, **_more: None  # what it does from now on nobody hears
        server.store.execute(do.Principals((("u", "nobody-heard-of-this"),)))
        await lose(group)
        await group.until(lambda: group.record.node != GROUP and group.running[group.record.node].server)
        group.begin(GROUP)
        await group.until(lambda: {one.node for one in group.record.standbys} >= {GROUP})
        primary = group.running[group.record.node].server
        following = primary.shipping.status()["copies"]
        assert following == {GROUP: True, ({"n2", "n3"} - {group.record.node}).pop(): True}

    run(tmp_path, work)


def test_a_node_with_a_new_disk_follows_again_after_a_restart(tmp_path):
    """Before its names have gone back to it: it has never been a primary with standbys."""

    async def work(group):
        await with_standbys(group)
        await lose(group)
        await group.until(lambda: group.record.node != GROUP and group.running[group.record.node].server)
        shutil.rmtree(group.folder / GROUP)
        for _start in range(2):
            group.begin(GROUP)
            await group.until(lambda: GROUP in {one.node for one in group.record.standbys})
            await group.running.pop(GROUP).stop()
            await group.until(lambda: not group.record.standbys)

    run(tmp_path, work)


def test_a_node_that_is_back_gets_its_names_back(tmp_path, monkeypatch):
    async def work(group):
        monkeypatch.setattr(shipping, "HOME_S", 1.0)
        client, root = await with_standbys(group)
        await client.create(root, "before")
        await lose(group)
        await group.until(lambda: group.record.node != GROUP and group.running[group.record.node].server)
        away, served = group.record.node, time.monotonic()
        other = await again(group, client)
        await other.create(root, "meanwhile")
        group.begin(GROUP)
        await group.until(lambda: group.record.node == GROUP and group.running[GROUP].server)
        assert (group.record.term, group.record.group) == (2, "")
        assert group.running[away].server.journal.safe < 0 or group.running[away].tasks[1].done()
        last = await again(group, client)
        assert {name for name in ("before", "meanwhile") if (await last.lookup(root, name)).entry} == {"before", "meanwhile"}
        print(f"away for {time.monotonic() - served:.1f} s")

    run(tmp_path, work)


def test_one_copy_alone_is_no_standby_and_the_server_goes_on_without_it(tmp_path, monkeypatch):
    async def work(group):
        client = await group.client()
        root = make_ino((await client.mkvol("vol")).id, 1)
        group.begin("n2")
        server = group.running[GROUP].server
        await group.until(lambda: server.shipping.status()["copies"] == {"n2": True})
        await client.create(root, "on-two-disks")
        copy = group.running["n2"].member
        assert server.journal.safe == server.store.seq
        assert copy._server is None
        await asyncio.sleep(3)
        assert not group.record.standbys
        monkeypatch.setattr(machine, "SILENT_S", 30.0)  # so that a standstill is not taken for that wait
        await group.running.pop("n2").stop()
        begun_s = time.monotonic()
        await client.create(root, "alone")
        assert time.monotonic() - begun_s < machine.STUCK_S - 2

    run(tmp_path, work)


def test_a_copy_of_a_store_that_is_in_use_is_whole(tmp_path, monkeypatch):
    copy, is_late = shipping._copy_into, threading.Event()

    def copy_late(store, sink):
        is_late.wait(20)
        return copy(store, sink)

    async def work(group):
        monkeypatch.setattr(shipping, "_copy_into", copy_late)
        client = await group.client()
        root = make_ino((await client.mkvol("vol")).id, 1)
        for number in range(50):
            await client.create(root, f"f{number}")
        server = group.running[GROUP].server
        server.store.commit()
        server.store.log.clear()  # so that nothing can be read from the log
        group.begin("n2")
        for number in range(50, 100):
            await client.create(root, f"f{number}")
        await group.until(lambda: server.shipping._copying)
        server.store.commit()  # after it was said from where on commands are sent
        is_late.set()
        await group.until(lambda: server.shipping.status()["copies"] == {"n2": True})
        await group.running.pop("n2").stop()
        rows = dict(server.store.kv.scan(b"\x00", b"\xff", 1 << 20))
        store = open_store(tmp_path / "n2")
        assert dict(store.kv.scan(b"\x00", b"\xff", 1 << 20)) == rows
        store.close()
        assert (tmp_path / "n2" / "signing.key").read_bytes() == (tmp_path / GROUP / "signing.key").read_bytes()

    run(tmp_path, work)


def test_what_a_repair_mends_reaches_the_copies_and_nobody_takes_over_meanwhile(tmp_path, capsys):
    async def work(group):
        client, root = await with_standbys(group)
        await client.create(root, "kept")
        peer = await rpc.connect_unix(tmp_path / f"{GROUP}.sock")
        await peer.call("mrc.alone", calls.params(Alone()))
        assert not group.record.standbys
        peer.close()
        await group.running.pop(GROUP).stop()
        assert await asyncio.to_thread(repair, tmp_path / GROUP, repair=True) == 0
        store = open_store(tmp_path / GROUP)
        store.kv.put(schema.XATTR + b"mended", b"by hand")
        store.close()
        await asyncio.sleep(4)
        assert group.record.node == GROUP
        group.begin(GROUP)
        await group.until(lambda: len(group.record.standbys) == 2)
        for node in ("n2", "n3"):
            await group.running.pop(node).stop()
            store = open_trail(tmp_path / node)
            assert store.kv.get(schema.XATTR + b"mended") == b"by hand"
            store.close()

    run(tmp_path, work)
    assert capsys.readouterr().out == "sound\n"


def test_a_frozen_primary_answers_nothing_once_it_thaws(tmp_path, monkeypatch):
    async def work(group):
        client, root = await with_standbys(group)
        made = await client.create(root, "f")
        server = group.running[GROUP].server
        real = shipping.now_s
        monkeypatch.setattr(shipping, "now_s", lambda: real() + 4)  # as if 4 s had passed in one step
        assert server.journal.safe == -1
        answered = []
        server.journal.then(lambda: answered.append(made))
        assert not answered, "not even what changes nothing"

    run(tmp_path, work)


def test_only_core_nodes_get_a_copy(tmp_path):
    async def work(group):
        follow = group.running[GROUP].server.shipping.follow
        message = Follow(schema.FORMAT.decode(), 0, 0, (), Standby(node="n9", address=""))

        async def ask(caller, **changes):
            params = calls.parts_of(msgspec.Raw(msgspec.msgpack.encode(calls.params(msgspec.structs.replace(message, **changes)))))
            call = type("Call", (), {"caller": caller, "params": params})()
            await follow(call)

        with pytest.raises(PermissionRefused, match="only core nodes"):
            await ask(Caller("node", vo="demo", name="n9", roles=frozenset({"node"})))
        with pytest.raises(PermissionRefused, match="only core nodes"):
            await ask(Caller("node", vo="demo", name="n8", roles=frozenset({"core", "node"})))
        with pytest.raises(XosError, match="different versions"):
            await ask(Caller("node", vo="demo", name="n9", roles=frozenset({"core"})), format="xos-mrc-3")

    run(tmp_path, work)


def test_the_newest_format_waits_until_no_older_server_follows(tmp_path, monkeypatch):
    def as_released(*fields):
        return Follow(*(fields[:5] if fields[4].node == "n3" else fields))

    monkeypatch.setattr(following, "Follow", as_released)

    async def work(group):
        await with_standbys(group)
        server, newer = group.running[GROUP].server, do.ReplaceKept(1, 1, ())
        with pytest.raises(TryLater, match=r"older version keep this metadata: n3$"):
            server.core.execute(newer)
        assert not server.store.is_newest
        assert server.journal.has_outdated_copies
        await group.running.pop("n3").stop()
        await group.until(lambda: not server.shipping.outdated())
        assert not server.journal.has_outdated_copies
        server.core.execute(newer)
        assert server.store.is_newest
        peer = await rpc.connect_unix(tmp_path / f"{GROUP}.sock")
        with pytest.raises(RemoteError, match="different versions"):
            await peer.call("mrc.follow", calls.params(Follow(schema.SHARED.decode(), 0, 0, (), Standby(node="n3", address=""))))
        peer.close()

    run(tmp_path, work)


def test_no_volume_moves_while_a_server_of_release_0_3_follows(tmp_path, monkeypatch):
    monkeypatch.setattr(following, "Follow", lambda *fields: Follow(*(fields[:6] if fields[4].node == "n3" else fields)))

    async def work(group):
        await with_standbys(group)
        server = group.running[GROUP].server
        arriving = do.SetVolume(Volume(VolumeRecord(name="far", id=99, mrc="head", owner="alice"), "arriving", transit=Transit(1)))
        with pytest.raises(TryLater, match=r"cannot move volumes keep this metadata: n3$"):
            server.core.execute(arriving)
        await group.running.pop("n3").stop()
        await group.until(lambda: not server.shipping.without_moves())
        server.core.execute(arriving)
        older = Follow(schema.SHARED.decode(), 0, 0, (), Standby(node="n3", address=""), schema.FORMAT.decode())
        peer = await rpc.connect_unix(tmp_path / f"{GROUP}.sock")
        with pytest.raises(RemoteError, match="different versions"):
            await peer.call("mrc.follow", calls.params(older))
        peer.close()

    run(tmp_path, work)


def test_no_volume_is_encrypted_while_a_server_follows_that_would_ignore_it(tmp_path, monkeypatch):
    moves_only = (schema.MOVES.decode(),)
    monkeypatch.setattr(following, "Follow", lambda *one: Follow(*one[:6], moves_only if one[4].node == "n3" else one[6]))

    async def work(group):
        await with_standbys(group)
        server = group.running[GROUP].server
        record = VolumeRecord(name="sealed", id=99, mrc=GROUP, owner="alice", policy=VolumePolicy(encrypt=True))
        making = do.MakeVolume(record, 0o700, 1, 1, 0, key=bytes(32))
        with pytest.raises(TryLater, match=r"cannot encrypt volumes keep this metadata: n3$"):
            server.core.execute(making)
        await group.running.pop("n3").stop()
        await group.until(lambda: not server.shipping.without_encryption())
        server.core.execute(making)
        assert server.journal.store.kv.get(schema.FORMAT_KEY) == b"xos-mrc-7"
        older = Follow(schema.SHARED.decode(), 0, 0, (), Standby(node="n3", address=""), schema.FORMAT.decode(), moves_only)
        peer = await rpc.connect_unix(tmp_path / f"{GROUP}.sock")
        with contextlib.closing(peer), pytest.raises(RemoteError, match="different versions"):
            await peer.call("mrc.follow", calls.params(older))

    run(tmp_path, work)


def test_a_server_that_lost_its_disk_gives_way_to_its_standbys(tmp_path):
    async def work(group):
        client, root = await with_standbys(group)
        await client.create(root, "kept")
        await lose(group)
        shutil.rmtree(tmp_path / GROUP)
        running = group.begin(GROUP)
        await group.until(lambda: group.record.node != GROUP)
        assert running.tasks[1].done(), "its process ends, and the next one follows"
        await group.until(lambda: group.running[group.record.node].server)
        client.cut()
        assert (await (await again(group, client)).lookup(root, "kept")).entry is not None

    run(tmp_path, work)


@pytest.mark.log_warnings("cannot be used")
def test_a_server_that_lost_its_note_together_with_its_store_follows_its_successor(tmp_path):
    async def work(group):
        await with_standbys(group)
        await group.running.pop(GROUP).stop()
        await group.until(lambda: group.record.node != GROUP)
        (tmp_path / GROUP / "group.json").unlink()
        (tmp_path / GROUP / "db/data.mdb").write_bytes(b"damaged" * 10_000)
        group.begin(GROUP)
        await group.until(lambda: GROUP in [one.node for one in group.record.standbys])

    run(tmp_path, work)


def test_a_new_disk_never_takes_the_last_copy_of_the_names(tmp_path):
    async def work(group):
        client = await group.client()
        root = make_ino((await client.mkvol("vol")).id, 1)
        group.begin("n2")
        await group.until(lambda: group.running[GROUP].server.shipping.status()["copies"] == {"n2": True})
        await client.create(root, "kept")
        await lose(group)
        await group.running.pop("n2").stop()
        shutil.rmtree(tmp_path / GROUP)
        group.begin(GROUP)
        await group.until((tmp_path / f"{GROUP}.sock").exists)
        peer = await rpc.connect_unix(tmp_path / f"{GROUP}.sock")
        store = open_trail(tmp_path / "n2")
        message = Follow(schema.FORMAT.decode(), store.last, store.applied, store.eras, Standby(node="n2", address=""))
        store.close()
        with pytest.raises(RemoteError, match="names which this one lacks"):
            await peer.call("mrc.follow", calls.params(message))
        peer.close()
        group.begin("n2")  # which is refused
        await group.until((tmp_path / "n2.sock").exists)
        await group.running.pop(GROUP).stop()
        shutil.rmtree(tmp_path / GROUP)
        shutil.copytree(tmp_path / "n2", tmp_path / GROUP)  # as the page for operators says
        server = group.begin(GROUP)
        await group.until(lambda: server.server and server.server.shipping.status()["copies"] == {"n2": True})
        assert (await (await group.client()).lookup(root, "kept")).entry is not None

    run(tmp_path, work)


@pytest.mark.guard
@pytest.mark.needs("uid 0")
def test_a_copy_serves_nobody(tmp_path):
    async def work(group):
        group.begin("n2")
        await group.until((tmp_path / "n2.sock").exists)
        client = Client(await rpc.connect_unix(tmp_path / "n2.sock"))
        with pytest.raises(RemoteError, match="not offered"):
            await client.open()
        client.cut()

    run(tmp_path, work)
