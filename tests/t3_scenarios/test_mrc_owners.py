"""A volume changes its owner: what goes with it, and who is refused."""

from __future__ import annotations

import errno
import json

import msgspec
import pytest

from kits.mrc import run, until
from xtreemos.errors import RemoteError
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import VolumePolicy, VolumeRecord, make_ino
from xtreemos.xtreemfs.mrc.fsck import rules
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.methods import owners
from xtreemos.xtreemfs.protocol import backup, messages

MEMBERS = {"carol": ["admin"], "alice": ["member"], "bob": ["member"]}


async def people(grid, **storage):
    (grid.folder / "dir" / "members.json").write_text(json.dumps(MEMBERS))
    (grid.folder / "dir" / "storage.json").write_text(json.dumps(storage))
    grid.directory.look()
    return [await grid.client(b"local:" + name.encode()) for name in MEMBERS]


def give(client, volume, user, files_of="", after=0):
    return client.call("mrc.setowner", messages.SetOwner(client.who, volume, user, files_of, after), messages.OwnerSet)


def test_a_volume_and_the_files_of_one_user_go_to_the_new_owner_and_stay_there(tmp_path, monkeypatch):
    monkeypatch.setattr(owners, "INODES_STEP", 2)

    async def work(grid):
        carol, alice, bob = await people(grid)
        record = await alice.call("mrc.mkvol", messages.MakeVolume(alice.who, "v", "shared", 0o777), VolumeRecord)
        root = make_ino(record.id, 1)
        inos = [(await who.create(root, f"f{at}")).entry.attr.ino for at, who in enumerate((alice, carol, alice, alice))]
        manifest = await carol.call("mrc.describe", backup.Describe("v"), backup.Manifest)

        def uids():
            state = grid.server.core.state
            return [state.principal(state.inode(ino).uid)[1] for ino in (root, *inos)]

        assert await give(carol, "v", "bob") == messages.OwnerSet("alice", 0, 0)
        assert uids() == ["bob", "alice", "carol", "alice", "alice"]
        answers = [await give(carol, "v", "bob", "alice")]
        while answers[-1].after:
            answers.append(await give(carol, "v", "bob", "alice", answers[-1].after))
        assert sum(answer.files for answer in answers) == 3
        await until(lambda: {inos[0], inos[3]} <= {recall.ino for recall in alice.recalls})
        await bob.call("mrc.setquota", messages.SetQuota(bob.who, "v", "", 1 << 30, 0))
        await carol.call("mrc.recreate", backup.Recreate(manifest))  # a backup of alice's time still fits
        assert "carol gives volume v of alice to bob" in grid.audited()
        await grid.kill()
        await grid.start()
        assert uids() == ["bob", "bob", "carol", "bob", "bob"]
        assert grid.server.core.volumes[record.id].owner == grid.directory.state.volumes["v"].owner == "bob"
        assert (grid.server.store.kv.get(schema.FORMAT_KEY), rules.check(grid.server.store.kv)) == (schema.OWNERS, [])

    run(tmp_path, work)


@pytest.mark.guard
def test_only_an_administrator_changes_an_owner_and_the_former_owner_is_root_no_more(tmp_path):
    async def work(grid):
        carol, alice, bob = await people(grid, member_quotas={"bob": 1000})
        record = await alice.mkvol("v")
        root = make_ino(record.id, 1)
        ino = (await alice.create(root, "f")).entry.attr.ino
        for caller in (alice, bob):
            with pytest.raises(RemoteError, match="only an administrator"):
                await give(caller, "v", "bob")
        assert "alice is no administrator" in grid.audited()
        for user, files_of, words in (("nosuch", "", "no member"), ("eve@other", "", "no member"), ("bob", "nosuch", "no user")):
            with pytest.raises(RemoteError, match=words):
                await give(carol, "v", user, files_of)
        grid.server.core.execute(do.Update(ino, size=1001))
        with pytest.raises(FsError, match="quota of bob") as caught:
            await give(carol, "v", "bob")
        assert caught.value.errno == errno.EDQUOT
        await alice.call("mrc.mkvol", messages.MakeVolume(alice.who, "", "home", 0o700))
        await alice.mkvol("checkpoints-alice")
        await carol.mkvol("images")
        for name, words in (
            ("home-alice", "one member's"),
            ("checkpoints-alice", "one member's"),
            ("images", "only an administrator"),
        ):
            with pytest.raises(RemoteError, match=words):
                await give(carol, name, "bob")
        assert {row.owner for row in grid.directory.state.volumes.values()} == {"alice", "carol"}

        grid.server.core.execute(do.Update(ino, size=1000))
        as_root = await grid.client(b"local:alice")
        as_root.who = messages.Who((await as_root.act(b"local:alice", root_of=record.id)).actor, 0, 0)
        await as_root.create(root, "while-owner")
        await give(carol, "v", "bob")
        with pytest.raises(FsError, match="actor is unknown"):
            await as_root.create(root, "afterwards")
        with pytest.raises(RemoteError, match="does not own"):
            await as_root.act(b"local:alice", root_of=record.id)
        with pytest.raises(RemoteError, match="does not own"):
            await alice.call("mrc.rmvol", messages.RemoveVolume(alice.who, "v", force=True))
        await until(lambda: grid.server.core.volumes[record.id].account is not None)

    run(tmp_path, work)


@pytest.mark.parametrize(
    "fields", [{"site": "lyon"}, {"temporary": "t1"}, {"private": True}, {"policy": VolumePolicy(volatile=True)}]
)
def test_volumes_that_keep_their_owner(fields):
    plain = VolumeRecord(name="v", id=9, mrc="n1", owner="alice")
    assert owners.obstacle(plain) is None
    assert owners.obstacle(msgspec.structs.replace(plain, **fields)) is not None
