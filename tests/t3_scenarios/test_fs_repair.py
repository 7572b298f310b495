"""Files that have lost a copy get another one, on real servers and mounts, whatever else goes wrong; and no copy has other bytes."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path
from random import Random

import pytest

from instruments.fsgrid import USER, FsGrid, ask, wait_for
from kits import released
from kits.fsgrid import on_mounts, sync_mount
from kits.osd import places
from xtreemos.fabric import rpc
from xtreemos.foundation.releases import Feature
from xtreemos.xtreemfs.model import VolumePolicy
from xtreemos.xtreemfs.protocol import calls
from xtreemos.xtreemfs.protocol.messages import Act, OsdScrub, OsdStatus, Who
from xtreemos.xtreemfs.protocol.repair import Lacking, OsdDrain, Repairs
from xtreemos.xtreemfs.protocol.snapshots import MakeSnapshot

pytestmark = [*on_mounts(timeout_s=240), pytest.mark.log_warnings("."), pytest.mark.integrity]
TWO = VolumePolicy(copies=2)
FILES = 40
COPIED_S = 90.0


@pytest.fixture(autouse=True)
def _kits(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent.parent))


def hasty(**settings):
    """A grid whose servers take a silent one for lost after some seconds."""
    grid = FsGrid(**{"osds": 3, "mounts": 1, "policy": TWO} | settings)
    for server in (*grid.osds, *grid.mrcs):
        server.words[:1] = ["kits.hasty", server.words[0].rpartition(".")[2]]
    return grid


def copies_of(path):
    """On which nodes the copies of a file are, as its metadata server says."""
    return os.getxattr(path, "xtreemfs.copies").decode().split()


def write(folder, count=FILES):
    """Write files of all kinds; return what is in them."""
    contents = {f"f{number}": os.urandom(number * 3001) for number in range(count)}
    contents["large"] = os.urandom(5 << 20)
    for name, data in contents.items():
        (folder / name).write_bytes(data)
    with (folder / "holes").open("wb") as file:
        file.seek(40 << 20)
        file.write(b"behind a hole")
        file.truncate(50 << 20)
    contents["holes"] = bytes(40 << 20) + b"behind a hole" + bytes((10 << 20) - 13)
    sync_mount(folder)
    return contents


def lacking(grid):
    """Return what the metadata server says of missing copies."""
    return calls.answer_of(ask(grid.mrc_socket, "mrc.repairs", calls.params(Repairs())), Lacking)


def columns(grid, node, ino=0):
    """Return the files in which an object server has bytes of a file, or of any."""
    return [path for path, _at, _length in places(grid.folder / f"disk-{node}", ino)]


def add_osd(grid, node, *words):
    """Start one more object server."""
    disk = grid.folder / f"disk-{node}"
    disk.mkdir()
    osd = grid._server("osd", node, "--disk", str(disk), *words)
    osd.words[:1] = ["kits.hasty", "osd"]
    grid.osds.append(osd)
    osd.start()


def ask_scrub(grid, node):
    """Have an object server compare all columns with their sums; return how many are damaged."""
    return len(ask(grid.osd_socket(node), "osd.scrub", calls.params(OsdScrub()))["damaged"])


def snapshot(grid, name):
    """Make a snapshot of the volume."""

    async def work():
        peer = await rpc.connect_unix(grid.mrc_socket)
        try:
            actor, *_more = await peer.call("mrc.act", calls.params(Act(f"local:{USER}".encode())))
            await peer.call("mrc.snapshot", calls.params(MakeSnapshot(Who(actor), grid.volume, name)))
        finally:
            peer.close()

    asyncio.run(work())


def wait_copied(grid, names, *, but=(), count=2, seen_in=None):
    """Wait until all files have so many copies, none on these nodes."""

    def are_whole():
        found = [copies_of((seen_in or grid.paths[0]) / name) for name in names]
        return all(len(copies) == count and not set(copies) & set(but) for copies in found)

    wait_for(are_whole, "enough copies of each file", COPIED_S)


def check_each_copy(grid, contents, *servers):
    """Read all files from each server in turn, by a mount that knows nothing of them."""
    for server in servers:
        others = [osd for osd in servers if osd is not server]
        reader = grid.add_mount()
        for other in others:
            other.pause()
        try:
            assert [name for name, data in contents.items() if (reader.path / name).read_bytes() != data] == []
        finally:
            for other in others:
                other.resume()


@pytest.mark.story
def test_a_server_is_lost_for_good_and_every_file_has_two_copies_again():
    with hasty() as grid:
        contents = write(grid.paths[0])
        grid.osds[1].kill()
        wait_copied(grid, contents, but=["n2"])
        check_each_copy(grid, contents, grid.osds[0], grid.osds[2])
        wait_for(lambda: lacking(grid).lacking == 0, "an empty list")
        assert lacking(grid).copied >= 1


@pytest.mark.soak
def test_another_server_is_lost_while_copies_are_made():
    with hasty(osds=5, policy=VolumePolicy(copies=3)) as grid:
        contents = write(grid.paths[0])
        grid.osds[1].kill()
        wait_for(lambda: lacking(grid).copied > 3, "the first new copies", COPIED_S)
        grid.osds[2].kill()
        wait_copied(grid, contents, but=["n2", "n3"], count=3)
        check_each_copy(grid, contents, grid.osds[0], grid.osds[3], grid.osds[4])


def test_a_file_is_written_without_pause_while_it_is_copied():
    with hasty() as grid:
        held, over, rounds = bytearray(6 << 20), threading.Event(), 0
        names = {"busy": held, "still": bytes(held)}
        for name in names:
            (grid.paths[0] / name).write_bytes(held)

        def work():
            nonlocal rounds
            random = Random(4)
            with (grid.paths[0] / "busy").open("r+b", buffering=0) as file:
                while not over.is_set():
                    at, data = random.randrange(len(held) - 70_000), random.randbytes(random.choice([10, 4096, 70_000]))
                    file.seek(at)
                    file.write(data)
                    held[at : at + len(data)] = data
                    rounds += 1
                    if rounds % 20 == 0:
                        os.fsync(file.fileno())

        writer = threading.Thread(target=work)
        writer.start()
        try:
            grid.osds[1].kill()
            wait_copied(grid, names, but=["n2"])
            wait_for(lambda seen=rounds: rounds > seen + 50, "more writes")
        finally:
            over.set()
            writer.join()
        sync_mount(grid.paths[0])
        check_each_copy(grid, names, grid.osds[0], grid.osds[2])


@pytest.mark.soak
def test_copies_leave_room_for_those_who_write_and_go_on_when_there_is_some():
    with hasty(osds=2) as grid:
        contents = {f"f{number}": os.urandom(5 << 20) for number in range(16)}
        for name, data in contents.items():
            (grid.paths[0] / name).write_bytes(data)
        sync_mount(grid.paths[0])
        add_osd(grid, "n3", "--limit-bytes", str(100 << 20))
        grid.osds[1].kill()
        wait_for(lambda: 0 < lacking(grid).stuck == lacking(grid).lacking, "a full server", COPIED_S)
        (grid.paths[0] / "new").write_bytes(b"new" * 1000)
        sync_mount(grid.paths[0])
        add_osd(grid, "n4")
        wait_copied(grid, contents, but=["n2"])
        assert all((grid.paths[0] / name).read_bytes() == data for name, data in contents.items())


@pytest.mark.soak
def test_the_metadata_server_is_killed_again_and_again_while_copies_are_made():
    with hasty() as grid:
        contents = write(grid.paths[0], 150)
        grid.osds[1].kill()
        for count in (1, 5, 20):
            wait_for(lambda count=count: lacking(grid).copied >= count, "some copies", COPIED_S)
            grid.mrc.kill()
            grid.mrc.start()
        # The first mount may go on naming an old copy: the server can die between making a new one and telling those who read the file.
        wait_copied(grid, contents, but=["n2"], seen_in=grid.add_mount().path)
        check_each_copy(grid, contents, grid.osds[0], grid.osds[2])


def test_a_server_that_is_back_gets_what_has_changed_or_gives_its_room_back():
    with hasty(osds=2) as grid:
        contents = write(grid.paths[0])
        grid.osds[1].pause()
        for name in ("f3", "large"):
            with (grid.paths[0] / name).open("r+b") as file:
                file.write(b"changed")
                os.fsync(file.fileno())
            contents[name] = b"changed" + contents[name][7:]
        assert copies_of(grid.paths[0] / "f3") == ["n1"]
        grid.osds[1].resume()
        wait_copied(grid, contents)
        check_each_copy(grid, contents, *grid.osds)
        add_osd(grid, "n3")
        grid.osds[1].pause()
        with (grid.paths[0] / "f3").open("r+b") as file:
            file.write(b"CHANGED")
            os.fsync(file.fileno())
        wait_copied(grid, ["f3"], but=["n2"])
        ino = (grid.paths[0] / "f3").stat().st_ino
        (old,) = (path for path in columns(grid, "n2", ino) if path.parent.name != "packs")  # a pack has its first version, as garbage
        grid.osds[1].resume()
        wait_for(lambda: not old.exists(), "an old copy that goes")


@pytest.mark.parametrize("copies", [pytest.param(1, marks=pytest.mark.soak), 2])
def test_files_that_were_moved_after_they_were_written_can_be_synced(copies):
    with hasty(osds=copies + 1, policy=VolumePolicy(copies=copies)) as grid, (grid.paths[0] / "open").open("wb", buffering=0) as file:
        file.write(b"bytes")
        for number in range(3):
            (grid.paths[0] / f"closed{number}").write_bytes(b"bytes")
        node = copies_of(grid.paths[0] / "open")[0]
        wait_for(lambda: columns(grid, node, os.fstat(file.fileno()).st_ino), "the bytes")
        ask(grid.osd_socket(node), "osd.drain", calls.params(OsdDrain(on=True)))
        wait_for(lambda: not columns(grid, node), "an empty server", COPIED_S)
        os.fsync(file.fileno())
        assert grid.mounts[0].ask("fs.sync") == {"failed": 0, "names": []}
        assert {path.read_bytes() for path in grid.add_mount().path.iterdir()} == {b"bytes"}


@pytest.mark.parametrize("copies", [pytest.param(1, marks=pytest.mark.soak), 2])
def test_a_server_is_emptied_and_may_go(copies):
    with hasty(policy=VolumePolicy(copies=copies)) as grid:
        contents = write(grid.paths[0])
        ask(grid.osd_socket("n1"), "osd.drain", calls.params(OsdDrain(on=True)))
        wait_copied(grid, contents, but=["n1"], count=copies)
        wait_for(lambda: not columns(grid, "n1"), "an empty server")
        (grid.paths[0] / "new").write_bytes(b"x")
        assert "n1" not in copies_of(grid.paths[0] / "new")
        grid.osds[0].kill()
        reader = grid.add_mount()
        assert [name for name, data in contents.items() if (reader.path / name).read_bytes() != data] == []


def test_who_wrote_a_file_before_it_moved_syncs_and_reads_it():
    with hasty(mounts=2) as grid, (grid.paths[0] / "f").open("w+b", buffering=0) as file:
        file.write(b"not synced")
        assert (grid.paths[1] / "f").read_bytes() == b"not synced"
        gone = copies_of(grid.paths[1] / "f")[0]
        ask(grid.osd_socket(gone), "osd.drain", calls.params(OsdDrain(on=True)))
        wait_for(lambda: not columns(grid, gone), "an empty server", COPIED_S)
        os.fsync(file.fileno())
        assert os.pread(file.fileno(), 99, 0) == b"not synced"


@pytest.mark.soak(case="slow-tests")
def test_a_new_server_is_filled_from_fuller_ones():
    with hasty(osds=0, mounts=0) as grid:
        for node in ("n1", "n2"):
            add_osd(grid, node, "--limit-bytes", str(128 << 20))
        wait_for(lambda: len([*grid.directory.glob("osd.*.json")]) == 2, "two servers")
        folder = grid.add_mount().path
        contents = {f"f{number}": os.urandom(2 << 20) for number in range(12)}
        for name, data in contents.items():
            with (folder / name).open("wb") as file:
                file.write(data)
                os.fsync(file.fileno())
        wait_for(lambda: os.getxattr(folder / name, "xtreemfs.lease") != b"write", "files that nobody writes")
        add_osd(grid, "n3", "--limit-bytes", str(128 << 20))
        wait_for(lambda: len(columns(grid, "n3")) >= 4, "copies on the new server", COPIED_S)
        wait_for(lambda: sum(len(columns(grid, node)) for node in ("n1", "n2", "n3")) == 2 * len(contents), "room given back", COPIED_S)
        wait_copied(grid, contents)
        grid.osds[0].kill()
        reader = grid.add_mount()
        assert [name for name, data in contents.items() if (reader.path / name).read_bytes() != data] == []


def damage(grid, node, ino, at):
    """Overwrite some bytes of a synced replica on its disk; return its file."""
    ((column, begin, _length),) = places(grid.folder / f"disk-{node}", ino)
    wait_for(lambda: ask(grid.osd_socket(node), "osd.status", calls.params(OsdStatus()))["dirty_columns"] == 0, "clean marks")
    with column.open("r+b") as file:
        file.seek(begin + at)
        file.write(b"damage")
    return column


@pytest.mark.soak(case="slow-tests")
def test_two_replicas_that_are_damaged_in_different_blocks_become_two_good_ones():
    with hasty(osds=2) as grid:
        contents = write(grid.paths[0], 3)
        ino = (grid.paths[0] / "large").stat().st_ino
        both = damage(grid, "n1", ino, 100), damage(grid, "n2", ino, 900_000)
        assert (ask_scrub(grid, "n1"), ask_scrub(grid, "n2")) == (1, 1)
        wait_for(lambda: all(column.read_bytes() == contents["large"] for column in both), "good copies", COPIED_S)
        check_each_copy(grid, contents, *grid.osds)
        snapshot(grid, "s")
        with (grid.paths[0] / ".snapshots/s/holes").open("rb") as file:
            assert os.lseek(file.fileno(), 0, os.SEEK_DATA) == 40 << 20, "a snapshot shows the holes of its files"


def test_damaged_records_of_packs_are_repaired():
    """One file is damaged in another block on each server; the other one has lost a record's header."""
    with hasty(osds=2) as grid:
        contents = {name: os.urandom(30_000) for name in ("blocks", "header", "intact")}
        for name, data in contents.items():
            (grid.paths[0] / name).write_bytes(data)
        sync_mount(grid.paths[0])
        inos = {name: (grid.paths[0] / name).stat().st_ino for name in contents}
        for node, name, at in (("n1", "blocks", 100), ("n2", "blocks", 20_000), ("n1", "header", -20)):
            assert damage(grid, node, inos[name], at).parent.name == "packs"
        assert ask_scrub(grid, "n1") == 2
        ask_scrub(grid, "n2")
        for node in ("n1", "n2"):
            wait_for(lambda node=node: not ask(grid.osd_socket(node), "osd.status", calls.params(OsdStatus()))["damaged"], "repair", COPIED_S)
        assert (ask_scrub(grid, "n1"), ask_scrub(grid, "n2")) == (0, 0)
        wait_copied(grid, contents)
        check_each_copy(grid, contents, *grid.osds)


def test_a_writer_goes_through_blocks_that_are_damaged_in_one_replica_each():
    with hasty(osds=2) as grid:
        path, data = grid.paths[0] / "f", bytearray(os.urandom(1 << 20))
        path.write_bytes(data)
        sync_mount(grid.paths[0])
        for node, at in (("n1", 100), ("n2", 900_000)):
            damage(grid, node, path.stat().st_ino, at)
        with path.open("r+b", buffering=0) as file:
            for at in (200, 900_100):
                os.pwrite(file.fileno(), b"written", at)
                os.fsync(file.fileno())
                data[at : at + 7] = b"written"
        assert (grid.add_mount().path / "f").read_bytes() == data


@pytest.mark.soak
@pytest.mark.parametrize("release", released.lacking(Feature.PACKS)[:1])
def test_a_damaged_replica_on_a_server_of_an_earlier_release_is_made_anew(release):
    with FsGrid(osds=2, mounts=1, policy=TWO) as grid:
        grid.osds[1].kill()
        grid.osds[1].python = str(released.checkout(release) / ".venv/bin/python")
        grid.osds[1].start()
        contents = write(grid.paths[0], 3)
        wait_copied(grid, contents)
        column = damage(grid, "n2", (grid.paths[0] / "large").stat().st_ino, 1 << 20)
        assert ask_scrub(grid, "n2") == 1
        wait_for(lambda: column.exists() and column.read_bytes() == contents["large"], "a good copy", COPIED_S)
        wait_copied(grid, contents)
        check_each_copy(grid, contents, *grid.osds)


@pytest.mark.soak
def test_a_new_copy_knows_what_snapshots_have():
    with hasty() as grid:
        then = write(grid.paths[0], 12)
        snapshot(grid, "first")
        for name in ("f3", "f9", "large"):
            (grid.paths[0] / name).write_bytes(b"new" * 5000)
        now = then | dict.fromkeys(("f3", "f9", "large"), b"new" * 5000)
        sync_mount(grid.paths[0])
        for number, osd in enumerate(grid.osds[:2], 1):
            osd.kill()
            wait_copied(grid, now, but=[f"n{number}"])
            add_osd(grid, f"n{number + 3}")
        wait_copied(grid, now, but=["n1", "n2"])
        reader = grid.add_mount()
        assert [name for name, data in now.items() if (reader.path / name).read_bytes() != data] == []
        old = reader.path / ".snapshots" / "first"
        assert [name for name, data in then.items() if (old / name).read_bytes() != data] == []
