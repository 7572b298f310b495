"""The folder of a metadata server is put back from a copy, as after the loss of its disk, while mounts are up."""

import asyncio
import contextlib
import json
import os
import shutil
import time

import pytest

from instruments.fsgrid import USER, FsGrid, ask, wait_for
from kits.fsgrid import back_up_metadata, patiently, sync_mount
from xtreemos.fabric import rpc
from xtreemos.xtreemfs.model import VolumePolicy
from xtreemos.xtreemfs.protocol import calls, messages
from xtreemos.xtreemfs.protocol.health import AskHealth
from xtreemos.xtreemfs.protocol.replicas import AskProofs, AskRemoved
from xtreemos.xtreemfs.protocol.snapshots import MakeSnapshot, RemoveSnapshot

pytestmark = pytest.mark.integrity


@pytest.mark.log_warnings(".")
def test_after_a_server_was_put_back_from_a_copy_nothing_that_it_forgot_is_shown():
    with FsGrid(mounts=2, verbose=False) as grid:
        here, there = grid.paths
        (here / "old").write_text("old")
        (here / "gone").write_text("then it was there")
        assert (there / "old").read_text() == "old"
        folder = grid.mrc_socket.with_suffix("")
        copy = folder.with_suffix(".copy")
        grid.mrc.kill()
        shutil.copytree(folder, copy)
        grid.mrc.start()
        for number in range(8):
            (here / f"secret{number}").write_bytes(b"not for others" * 5000)
        (here / "gone").unlink()
        (here / "old").write_text("longer")
        held = os.open(here / "secret1", os.O_RDWR)
        sync_mount(here)
        os.write(held, b"not synced")
        grid.mrc.kill()
        shutil.rmtree(folder)
        copy.rename(folder)
        grid.mrc.start()
        for path in (here, there):
            wait_for(lambda path=path: sorted(os.listdir(path)) == ["gone", "old"], "the names of then")
            assert (path / "old").read_text() == "longer", "the bytes are those that the OSDs have"
        for number in range(8):
            new = there / f"new{number}"
            new.write_text("x")
            os.truncate(new, 90)
            assert new.read_bytes() == (here / new.name).read_bytes() == b"x".ljust(90, b"\0")
        with pytest.raises(OSError, match=r"Stale|error"):
            os.fsync(held)
        with contextlib.suppress(OSError):
            os.close(held)


OLD = b"the text of the backup\n" * 9000
SMALL = OLD[:900]
CHANGED = {
    "shorter": (OLD, b"new\n"),
    "small-shorter": (SMALL, b"new\n"),
    "emptied": (SMALL, b""),
    "was-empty": (b"", SMALL),
    "same-size": (SMALL, SMALL.upper()),
}


def _read_elsewhere(folder):
    """Take the leases from the writer, so that all is at the servers."""
    return {path.name: patiently(path.read_bytes) for path in folder.iterdir()}


def _lost(grid):
    """Return how many files the metadata server reports to `xos health` as lost."""
    return ask(grid.mrc_socket, "mrc.health", calls.params(AskHealth(messages.Who(0))))["files"]["lost"]


def _has_told_all(grid):
    """Tell whether the object servers have answered all deletions."""
    return not ask(grid.mrc_socket, "mrc.status", calls.params(messages.Status(messages.Who(0))))["garbage"]


def _inode_count(folder):
    found = os.statvfs(folder)
    return found.f_files - found.f_ffree


def _change_snapshot(grid, method, message):
    async def call():
        with contextlib.closing(await rpc.connect_unix(grid.mrc_socket)) as peer:
            actor, *_more = await peer.call("mrc.act", calls.params(messages.Act(f"local:{USER}".encode())))
            await peer.call(method, calls.params(message(messages.Who(actor), grid.volume, "gone")))

    asyncio.run(call())


def _count_columns(grid, node, is_counted):
    async def count():
        with contextlib.closing(await rpc.connect_unix(grid.osd_socket(node))) as peer:
            call = peer.open("osd.columns", calls.params(messages.OsdColumns()))
            return sum([is_counted(row) async for rows in call.events() for row in rows])

    return asyncio.run(count())


def _deleted(grid, count):
    """Tell whether every object server has deleted so many files."""
    return all(_count_columns(grid, f"n{number + 1}", lambda row: row[2] == "deleted") == count for number in range(len(grid.osds)))


@pytest.mark.log_warnings(".")
@pytest.mark.parametrize("encrypt", [False, True], ids=["plain", "encrypted"])
def test_files_that_are_newer_than_restored_metadata_are_right_or_fail(encrypt):
    with FsGrid(mounts=2, osds=2, policy=VolumePolicy(encrypt=encrypt, copies=2, ahead=True)) as grid:
        here, there = grid.paths
        before = {name: old for name, (old, _new) in CHANGED.items()}
        before |= {"appended": OLD, "small-appended": SMALL, "unchanged": OLD, "renamed-over": SMALL, "deleted": OLD}
        for name, data in before.items():
            (here / name).write_bytes(data)
        assert _read_elsewhere(there) == before
        times = {name: (there / name).stat().st_mtime_ns for name in before}
        restore = back_up_metadata(grid)

        expected = {name: new for name, (_old, new) in CHANGED.items()}
        for name, data in expected.items():
            (here / name).write_bytes(data)
        for name in ("appended", "small-appended"):
            with (here / name).open("ab") as file:
                file.write(b"more\n")
            expected[name] = before[name] + b"more\n"
        (here / "draft").write_bytes(b"saved by rename\n")
        (here / "draft").rename(here / "renamed-over")
        (here / "deleted").unlink()
        _read_elsewhere(there)
        for mount in grid.mounts:
            mount.stop()
        wait_for(lambda: _deleted(grid, 2), "the deletions")
        for osd in grid.osds:  # the proof outlasts their processes
            osd.stop()
            osd.start()
        restore()
        grid.mounts[0].start()

        for name, data in expected.items():
            assert (here / name).stat().st_size == len(data), name
            assert (here / name).read_bytes() == data, name
            assert (here / name).stat().st_mtime_ns > times[name], "make, rsync and backups see the change"
        assert (here / "unchanged").read_bytes() == OLD
        assert (here / "unchanged").stat().st_mtime_ns == times["unchanged"]
        wait_for(lambda: "all files are compared: " in grid.mrc.text(), "the comparison of all files")
        assert "7 had newer data, and 2 have none" in grid.mrc.text(), grid.mrc.text()
        assert _lost(grid) == 2
        grid.mrc.kill()
        grid.mrc.start()
        (here / "later").mkdir()
        sync_mount(here)  # the server answers again
        wait_for(lambda: _lost(grid) == 2, "the count of lost files after a restart")
        for name in ("renamed-over", "deleted"):
            with pytest.raises(OSError, match="Input/output"):
                (here / name).read_bytes()
            (here / name).unlink()
            (here / name).write_text("recovered")
            assert (here / name).read_text() == "recovered"
        wait_for(lambda: _lost(grid) == 0, "the end of the report")


@pytest.mark.log_warnings(".")
def test_a_file_that_had_no_recorded_size_at_the_backup_and_was_replaced_fails():
    with FsGrid(mounts=2, osds=2, policy=VolumePolicy(copies=2, ahead=True)) as grid:
        here, there = grid.paths
        for name in ("cur", "empty"):
            (here / name).touch()
        (here / "deleted").write_bytes(OLD)
        _read_elsewhere(there)
        with (here / "cur").open("w") as file:
            restore = back_up_metadata(grid)
            file.write("1\n")
        (here / "t").write_text("2\n")
        (here / "t").rename(here / "cur")
        (here / "deleted").unlink()
        _read_elsewhere(there)
        for mount in grid.mounts:
            mount.stop()
        wait_for(lambda: _deleted(grid, 2), "the deletions")
        restore()
        grid.mounts[0].start()
        wait_for(lambda: "all files are compared: " in grid.mrc.text(), "the comparison of all files")
        with pytest.raises(OSError, match="Input/output"):
            (here / "cur").read_bytes()
        assert (here / "empty").read_bytes() == b""
        assert _lost(grid) == 2


@pytest.mark.log_warnings(".")
def test_files_and_snapshots_that_were_removed_after_the_backup_are_lost_and_not_repaired_onto_a_new_disk():
    with FsGrid(osds=2, policy=VolumePolicy(copies=2)) as grid:
        (here,), root = grid.paths, messages.Who(0)
        for name in ("kept", "deleted"):
            (here / name).write_bytes(OLD)
        sync_mount(here)
        _change_snapshot(grid, "mrc.snapshot", MakeSnapshot)
        with (here / "kept").open("r+b", buffering=0) as file:  # the backup names a writer that never returns
            file.write(OLD)
            os.fsync(file.fileno())
            restore = back_up_metadata(grid)
        records = {path: path.read_bytes() for path in grid.directory.glob("volume.*.json")}
        (here / "deleted").unlink()
        _change_snapshot(grid, "mrc.rmsnapshot", RemoveSnapshot)
        grid.mounts[0].stop()
        wait_for(lambda: _deleted(grid, 1), "the deletion")
        (volume,) = (json.loads(record) for record in records.values())
        question = calls.params(AskRemoved(((volume["id"], volume["snapshots_until"]),)))
        wait_for(lambda: ask(grid.osd_socket("n2"), "osd.removed", question), "the removal of the snapshot on n2")
        grid.mrc.kill()
        grid.osds[0].kill()
        shutil.rmtree(grid.folder / "disk-n1")
        for path, record in records.items():
            path.write_bytes(record)
        grid.osds[0].start()
        restore()

        def counts():
            found = ask(grid.mrc_socket, "mrc.health", calls.params(AskHealth(root)))["files"]
            return {name: count for name, count in found.items() if count}

        wait_for(lambda: "all files are compared: " in grid.mrc.text(), "the comparison of all files")
        wait_for(lambda: any((grid.folder / "disk-n1").glob("**/columns/*/*.00")), "the new replica of the kept file")
        wait_for(lambda: counts() == {"all": 2, "lost": 2}, "a lost file, a lost snapshot, and no need of repair")


@pytest.mark.log_warnings(".")
def test_a_file_that_was_removed_after_the_backup_is_lost_although_a_snapshot_keeps_its_data():
    with FsGrid(mounts=2, osds=2, policy=VolumePolicy(copies=2)) as grid:
        here, there = grid.paths
        before = {"deleted": OLD, "renamed-over": SMALL, "unchanged": OLD}
        for name, data in before.items():
            (here / name).write_bytes(data)
        _read_elsewhere(there)
        _change_snapshot(grid, "mrc.snapshot", MakeSnapshot)
        count = _inode_count(here)
        restore = back_up_metadata(grid)
        (here / "deleted").write_bytes(b"new\n")
        (here / "draft").write_bytes(b"saved by rename\n")
        (here / "draft").rename(here / "renamed-over")
        sync_mount(here)
        _read_elsewhere(there)
        grid.mounts[1].stop()
        for osd in grid.osds:  # they are told later, by another process of the metadata server
            osd.stop()
        (here / "deleted").unlink()
        sync_mount(here)
        grid.mounts[0].stop()
        grid.mrc.kill()
        for process in (*grid.osds, grid.mrc, grid.mounts[0]):
            process.start()
        wait_for(lambda: _inode_count(here) == count - 1, "the end of the files without a name")
        grid.mounts[0].stop()
        wait_for(lambda: _has_told_all(grid), "the answers of the object servers")
        for osd in grid.osds:
            osd.stop()
            osd.start()
        restore()
        grid.mounts[0].start()

        for name in ("deleted", "renamed-over"):
            with pytest.raises(OSError, match="Input/output"):
                (here / name).read_bytes()
        assert (here / "unchanged").read_bytes() == OLD
        assert _lost(grid) == 2
        assert _count_columns(grid, "n1", lambda row: row[5]) == 2, "fsck is told, too"
        assert _read_elsewhere(here / ".snapshots" / "gone") == before
        for name in ("deleted", "renamed-over"):
            (here / name).unlink()
        wait_for(lambda: _lost(grid) == 0, "the end of the report")
        assert _read_elsewhere(here / ".snapshots" / "gone") == before


@pytest.mark.log_warnings(".")
def test_a_replica_that_was_struck_out_after_the_backup_is_not_read():
    with FsGrid(mounts=2, osds=2, policy=VolumePolicy(copies=2)) as grid:
        here, there = grid.paths
        (here / "f").write_bytes(OLD)
        _read_elsewhere(there)
        restore = back_up_metadata(grid)
        stale = grid.osds[0]
        stale.stop()
        (here / "f").write_bytes(b"new\n")
        assert _read_elsewhere(there) == {"f": b"new\n"}
        for mount in grid.mounts:
            mount.stop()
        restore()
        wait_for(lambda: "older than the data on n2" in grid.mrc.text(), "the proof")
        grid.mounts[0].start()
        with pytest.raises(TimeoutError):  # the silent replica might be the current one
            (here / "f").read_bytes()
        stale.start()
        wait_for(lambda: "1 had newer data" in grid.mrc.text(), "the comparison of all files")
        assert patiently((here / "f").read_bytes) == b"new\n"


@pytest.mark.log_warnings(".")
def test_a_struck_out_replica_replaces_one_on_a_wiped_disk_only_if_it_lacks_nothing():
    with FsGrid(mounts=2, osds=2, policy=VolumePolicy(copies=2)) as grid:
        here, there = grid.paths
        for name in ("equal", "outdated"):
            (here / name).write_bytes(OLD)
        _read_elsewhere(there)
        with contextlib.suppress(OSError), (here / "equal").open("r+b", buffering=0) as file:
            file.write(OLD)
            os.fsync(file.fileno())
            grid.osds[1].stop()
            grid.mounts[0].kill()  # the fence of a dead writer records the digests of the replica that stays
        (there / "outdated").write_bytes(b"new\n")
        assert _read_elsewhere(there) == {"equal": OLD, "outdated": b"new\n"}
        grid.mounts[1].stop()
        restore = back_up_metadata(grid)
        grid.osds[1].start()
        grid.mounts[1].start()

        def has_proof():
            (there / f"later{time.time_ns()}").write_bytes(SMALL)
            sync_mount(there)
            return ask(grid.osd_socket("n2"), "osd.proofs", calls.params(AskProofs("n1"))) != proofs

        proofs = ask(grid.osd_socket("n2"), "osd.proofs", calls.params(AskProofs("n1")))
        wait_for(has_proof, "a write to n2 after the backup")
        grid.mounts[1].stop()
        grid.mrc.kill()
        grid.osds[0].kill()
        shutil.rmtree(grid.folder / "disk-n1")
        grid.osds[0].start()
        restore()

        def counts():
            found = ask(grid.mrc_socket, "mrc.health", calls.params(AskHealth(messages.Who(0))))["files"]
            return {name: count for name, count in found.items() if count}

        wait_for(lambda: any((grid.folder / "disk-n1").glob("**/columns/*/*.00")), "the new replica of the equal file")
        wait_for(lambda: counts() == {"all": 2, "lost": 1}, "a lost file, and no need of repair")
        grid.mounts[1].start()
        assert (there / "equal").read_bytes() == OLD
        with pytest.raises(OSError, match="Input/output"):
            (there / "outdated").read_bytes()


@pytest.mark.log_warnings(".")
def test_an_ordinary_restart_is_not_taken_for_a_restore():
    with FsGrid() as grid:
        (here,) = grid.paths
        for number in range(3):
            (here / f"f{number}").write_bytes(SMALL)
            (here / "gone").write_bytes(SMALL)
            sync_mount(here)
            (here / "gone").unlink()
            grid.mounts[0].stop()
            wait_for(lambda count=number + 1: _deleted(grid, count), "the deletion")
            grid.mrc.kill()
            grid.mrc.start()
            grid.mounts[0].start()
            assert (here / "f0").read_bytes() == SMALL
        assert ask(grid.osd_socket("n1"), "osd.status", calls.params(messages.OsdStatus()))["counters"]["osd.proofs"] >= 3
        assert "older than" not in grid.mrc.text()
