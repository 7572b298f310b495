"""An object server keeps old bytes for snapshots, as capabilities say, until the directory says that they are gone."""

from __future__ import annotations

import errno
import os

import msgspec
import pytest

from kits.osd import INO, path_of, raw, rights, with_osds
from xtreemos.errors import RemoteError
from xtreemos.xtreemfs.checksums import sums_of
from xtreemos.xtreemfs.model import SUM_BYTES, SnapshotPlace, VolumeRecord, volume_of
from xtreemos.xtreemfs.osd.snapshot_gc import SnapshotCollector
from xtreemos.xtreemfs.osd.witness import Witness
from xtreemos.xtreemfs.protocol import messages as p

pytestmark = pytest.mark.integrity


def snapshots(*numbers, until=0):
    places = tuple(SnapshotPlace(number, 90 + number) for number in numbers)
    return VolumeRecord(name="vol", id=volume_of(INO), mrc="n1", owner="alice", snapshots=places, snapshots_until=until or max(numbers, default=0))


async def write(osds, at, data, snapshot):
    await raw(osds, "osd.write", p.OsdWrite(rights(snapshot=snapshot), 0, at, data, sums_of(data, at)))


async def then(osds, snapshot, at=0, length=4 << 19):
    body = await raw(osds, "osd.read", p.OsdRead(rights(mode="r", snapshot=snapshot), 0, at, length))
    return body[0]


async def refused(number, call):
    with pytest.raises(RemoteError) as caught:
        await call
    assert caught.value.code == errno.errorcode[number]


def test_each_snapshot_is_read_as_it_was_until_it_is_removed(tmp_path):
    async def use(osds):
        old = os.urandom(40 * SUM_BYTES)
        server = osds.servers["n1"]
        thinning = SnapshotCollector(server.store, server._directory, server._witness)
        await write(osds, 0, old, 0)
        await osds.directory.put(snapshots(1))
        await write(osds, 5 * SUM_BYTES + 7, b"one", 1)
        await osds.directory.put(snapshots(1, 2))
        await write(osds, 9 * SUM_BYTES, b"two", 2)
        server._directory.look()
        second = bytearray(old)
        second[5 * SUM_BYTES + 7 : 5 * SUM_BYTES + 10] = b"one"
        assert await then(osds, 1) == old
        assert await then(osds, 2) == second
        assert await then(osds, 2, 5 * SUM_BYTES + 5, 7) == second[5 * SUM_BYTES + 5 : 5 * SUM_BYTES + 12]
        live = await raw(osds, "osd.read", p.OsdRead(rights(mode="r"), 0, 9 * SUM_BYTES, 3))
        assert live[0] == path_of(osds).read_bytes()[9 * SUM_BYTES :][:3] == b"two"
        stat = await raw(osds, "osd.stat", p.OsdStat(rights(mode="r", snapshot=1), 0))
        assert stat[1] == len(old)
        await refused(errno.EOPNOTSUPP, raw(osds, "osd.file", p.OsdFile(rights(mode="r", snapshot=1), 0, False)))
        past = server.store.shelves[0].past
        for left, taken in ((snapshots(2), 1), (snapshots(until=2), 0)):
            await osds.directory.put(left)
            server._directory.look()
            await thinning.turn()
            places = [past._all_places(key, number) for key, number in server.store.shelves[0].marks.all_layers(INO)]
            assert sum(map(len, places)) == taken
        await refused(errno.ESTALE, then(osds, 1))

    with_osds(tmp_path, use)


def test_a_removed_snapshot_leaves_what_an_older_one_reads_through_it(tmp_path):
    async def use(osds):
        old = os.urandom(40 * SUM_BYTES)
        server = osds.servers["n1"]
        thinning = SnapshotCollector(server.store, server._directory, server._witness)
        await write(osds, 0, old, 0)
        await write(osds, 0, b"one", 1)
        await write(osds, SUM_BYTES, b"two", 2)
        await osds.directory.put(snapshots(1, until=2))
        server._directory.look()
        await thinning.turn()
        assert await then(osds, 1) == old

    with_osds(tmp_path, use)


def test_a_large_file_that_is_emptied_is_put_aside_and_not_copied(tmp_path):
    async def use(osds):
        old = os.urandom(3 << 20)
        for at in (0, 3 << 20):
            await write(osds, at, old, 0)
        inode = path_of(osds).stat().st_ino
        await raw(osds, "osd.truncate", p.OsdTruncate(rights(snapshot=1), 0, 0))
        await write(osds, 0, b"new", 1)
        assert path_of(osds).read_bytes() == b"new"
        assert await then(osds, 1, 0, 3 << 20) == old
        assert await then(osds, 1, 3 << 20, 4 << 20) == old
        past = tmp_path / "n1" / "d0" / "columns" / "past"
        assert inode in {file.stat().st_ino for file in past.iterdir()}
        await raw(osds, "osd.delete", p.OsdDelete((INO,)))
        assert sum(file.stat().st_blocks for file in past.iterdir()) == 0

    with_osds(tmp_path, use)


def test_the_record_says_that_it_keeps_old_bytes(tmp_path):
    async def use(osds):
        assert osds.servers["n1"].record().keeps
        assert b'"keeps":true' in msgspec.json.encode(osds.servers["n1"].record())

    with_osds(tmp_path, use)


@pytest.mark.parametrize("has_old_blocks", [True, False])
def test_a_snapshot_that_was_removed_while_the_server_was_down_is_refused_after_a_restore(tmp_path, has_old_blocks):
    """Without old blocks nothing is collected, but writes no longer preserve any."""

    async def use(osds):
        await write(osds, 0, b"old", 0)
        await osds.directory.put(snapshots(1))
        if has_old_blocks:
            await write(osds, 0, b"new", 1)
        await osds.end("n1")
        await osds.directory.put(snapshots(until=1))
        await osds.begin("n1")
        server = osds.servers["n1"]
        await SnapshotCollector(server.store, server._directory, server._witness).turn()
        assert Witness(tmp_path / "n1/d0").is_removed(volume_of(INO), 1), "the removal is on the disk"
        await write(osds, 0, b"new", 0)
        await osds.end("n1")
        await osds.directory.put(snapshots(1))
        await osds.begin("n1")
        await refused(errno.ESTALE, then(osds, 1))

    with_osds(tmp_path, use)
