"""A disk loses columns together with the table that knew of them: they are errors and get repaired, and are never holes."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
import time

import pytest

from kits.mrc import until
from kits.osd import INO, clean, path_of, raw, rights, scrub, with_osds
from kits.replicas import World, hasten
from xtreemos.vo.model import SKEW_S
from xtreemos.xtreemfs.checksums import sums_of
from xtreemos.xtreemfs.errors import LOST, FsError
from xtreemos.xtreemfs.model import DAMAGE_NOTE
from xtreemos.xtreemfs.osd import disks, table_repair
from xtreemos.xtreemfs.osd.disks import Disks
from xtreemos.xtreemfs.protocol import messages as p
from xtreemos.xtreemfs.protocol.health import FileCounts
from xtreemos.xtreemfs.protocol.replicas import Judged

pytestmark = [
    pytest.mark.integrity,
    pytest.mark.log_warnings("damaged pages|is missing or empty|is damaged|is gone from its disk"),
]
DATA = bytes(range(1, 251)) * 500
TABLE = {
    "cut": lambda disk: os.truncate(disk / "marks/data.mdb", 8192),
    "emptied": lambda disk: os.truncate(disk / "marks/data.mdb", 0),
    "deleted": lambda disk: shutil.rmtree(disk / "marks"),
}


def remove(disk, pattern):
    for path in disk.glob(f"columns/???/{pattern}"):
        path.unlink()


async def error_of(file):
    with pytest.raises(FsError) as caught:
        await file.read(0, 9)
    return caught.value.errno


def since_of(*folders):
    with contextlib.closing(Disks(folders, vo="demo", node="n1")) as opened:
        return opened.since


@pytest.mark.parametrize("how", TABLE)
def test_sums_without_their_bytes_are_a_lost_column_for_readers_writers_and_the_scrub(tmp_path, how):
    async def use(osds):
        await osds.file().write(0, DATA)
        await clean(osds)
        await osds.end("n1")
        remove(tmp_path / "n1/d0", "*.00")
        TABLE[how](tmp_path / "n1/d0")
        for _start in range(2):
            await osds.begin("n1")
            assert await error_of(osds.file()) == errno.EIO
            with pytest.raises(FsError):
                await osds.file().write(len(DATA), b"more")
            assert await scrub(osds) == {"files": 1, "damaged": [[INO, 0, 0, "damaged", 1]]}
            await osds.end("n1")
        assert "marks/data.mdb" in (tmp_path / "n1/d0" / DAMAGE_NOTE).read_text()

    with_osds(tmp_path, use)


@pytest.mark.parametrize("how", TABLE)
def test_an_older_column_of_which_nothing_is_left_is_no_hole(tmp_path, how):
    async def use(osds):
        before = (osds.servers["n1"].record().since - SKEW_S,)
        await osds.file(since=before).write(0, DATA)
        await osds.end("n1")
        remove(tmp_path / "n1/d0", "*")
        TABLE[how](tmp_path / "n1/d0")
        for _start in range(2):
            await osds.begin("n1")
            assert await error_of(osds.file(since=before)) == LOST
            assert await osds.file(ino=INO + 1, since=(int(time.time()),)).read(0, 9) == bytes(9)
            await osds.end("n1")

    with_osds(tmp_path, use)


def test_the_old_record_of_a_changed_column_does_not_stand_in_for_its_lost_bytes(tmp_path):
    async def use(osds):
        patches = tuple(p.OsdPatch(rights(ino=ino), 0, (p.OsdPart(0, b"old", sums_of(b"old", 0)),)) for ino in range(INO, INO + 20))
        await raw(osds, "osd.writes", p.OsdWrites(patches))
        await osds.file().write(0, b"new")
        await osds.end("n1")
        path_of(osds).unlink()
        TABLE["cut"](tmp_path / "n1/d0")
        await osds.begin("n1")
        assert await error_of(osds.file()) == errno.EIO
        assert await osds.file(ino=INO + 1).read(0, 3) == b"old"

    with_osds(tmp_path, use)


def test_sums_that_a_power_cut_has_left_alone_are_no_damage_while_the_table_is_sound(tmp_path):
    async def use(osds):
        since = osds.servers["n1"].record().since
        await osds.end("n1")
        path_of(osds).parent.mkdir()
        path_of(osds).with_suffix(".00.sums").write_bytes(b"x" * 1028)
        await osds.begin("n1")
        assert await osds.file(since=(since - SKEW_S,)).read(0, 9) == bytes(9)
        assert await scrub(osds) == {"files": 0}
        assert not (tmp_path / "n1/d0" / DAMAGE_NOTE).exists()

    with_osds(tmp_path, use)


def test_a_new_store_refuses_a_write_only_when_the_mrc_can_issue_a_capability_for_that_store(tmp_path):
    """The writer asks for one new capability, and gives its bytes up after a second refusal."""

    async def use(osds):
        record = osds.servers["n1"].record()
        file = osds.file(since=(record.since - SKEW_S - 1,))
        write = asyncio.ensure_future(file.write(0, DATA))
        await raw(osds, "osd.judged", Judged("n1", record.boot, record.since - 1))
        for _round_trip in range(3):
            assert await error_of(file) == LOST
        assert not write.done()
        await raw(osds, "osd.judged", Judged("n1", record.boot, record.since))
        with pytest.raises(FsError) as caught:
            await asyncio.wait_for(write, 10)
        assert caught.value.errno == LOST

    with_osds(tmp_path, use)


def test_a_power_cut_during_the_first_start_is_no_damage(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Disks, "_join", lambda *_args: None)
        since = since_of(tmp_path)
    TABLE["emptied"](tmp_path)
    assert since_of(tmp_path) == since
    assert not (tmp_path / DAMAGE_NOTE).exists()


def test_the_loss_is_noted_on_the_first_disk_before_the_table_is_replaced(tmp_path, monkeypatch):
    class PowerCut(BaseException):
        pass

    def replace_and_stop(path, data):
        disks.write_atomically(path, data)
        raise PowerCut

    folders = tmp_path / "first", tmp_path / "second"
    since = since_of(*folders)
    TABLE["deleted"](folders[1])
    with monkeypatch.context() as patch:
        patch.setattr(table_repair, "write_atomically", replace_and_stop)
        patch.setattr(disks.fcntl, "flock", lambda *_args: None)  # the lock would end with the process
        with pytest.raises(PowerCut):
            since_of(*folders)
    assert since < since_of(*folders) == since_of(*folders)
    assert "second/marks/data.mdb" in (folders[0] / DAMAGE_NOTE).read_text()


@pytest.mark.needs("uid 0")
@pytest.mark.parametrize("pattern", ["*.00", "*"], ids=["bytes", "bytes and sums"])
def test_the_replicas_are_repaired(tmp_path, monkeypatch, pattern):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            inos = [await world.write(name, DATA) for name in "fg"]
            await osds.end("n2")
            remove(tmp_path / "n2/d0", pattern)
            TABLE["cut"](tmp_path / "n2/d0")
            await osds.begin("n2")
            await until(lambda: all(path_of(osds, ino, "n2").exists() and world.at(ino) == {"n1", "n2"} for ino in inos), 20)
            await world.wait_health(lambda files: files == FileCounts(all=files.all))
            await world.check_all()
            await until(lambda: not osds.servers["n2"].record().damaged_blocks)

    hasten(monkeypatch)
    with_osds(tmp_path, use, "n1", "n2")
