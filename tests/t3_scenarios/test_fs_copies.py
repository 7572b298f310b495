"""Files with two copies, on real servers and mounts: what is synced survives either server, and an old copy is never taken for the truth."""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from instruments.fsgrid import FsGrid, wait_for
from kits.fsgrid import lose_power, on_mounts, patiently, power_grid
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = [*on_mounts(timeout_s=180), pytest.mark.log_warnings("."), pytest.mark.integrity]
TWO = VolumePolicy(copies=2)
FILES = 24
SYNC_S = 2.0  # after so long a silent server is given up
BUSY_S = 4.0  # what a busy machine may add


def write_synced(path, data):
    """Write a file and sync it; return how long the sync took, seconds."""
    with path.open("r+b" if path.exists() else "wb") as file:
        file.write(data)
        file.flush()
        began = time.monotonic()
        os.fsync(file.fileno())
        return time.monotonic() - began


def copies_of(path):
    """On which nodes the copies of a file are."""
    return os.getxattr(path, "xtreemfs.copies").decode().split()


@pytest.mark.story
@pytest.mark.parametrize("how", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.soak)])
def test_a_server_that_dies_under_writes_costs_two_seconds_once_and_no_byte(how):
    with FsGrid(osds=2, mounts=2, policy=TWO) as grid:
        here, there = grid.paths
        times, contents = [], {}
        for number in range(FILES):
            if number == FILES // 3:
                grid.osds[1].send(how)
            contents[f"f{number}"] = os.urandom(20_000 + number)
            times.append(write_synced(here / f"f{number}", contents[f"f{number}"]))
        print(f"longest fsync: {max(times):.2f} s, all others together {sum(times) - max(times):.2f} s")
        assert max(times) < SYNC_S + BUSY_S
        assert sum(times) - max(times) < BUSY_S, "it is known to be silent then"
        for name, data in contents.items():
            assert (there / name).read_bytes() == data


@pytest.mark.soak
def test_a_writer_that_waits_for_a_dead_machine_learns_meanwhile_that_its_server_is_silent():
    with FsGrid(osds=2, mounts=2, policy=TWO) as grid:
        here, there = grid.paths
        write_synced(here / "f", b"old")
        assert (there / "f").read_bytes() == b"old"
        grid.mounts[1].pause()
        grid.osds[1].pause()
        with (here / "f").open("r+b", buffering=0) as file:  # when the reader's lease has ended
            assert "the OSD on n2 is unreachable" in grid.mounts[0].text()
            file.write(b"new")
            os.fsync(file.fileno())
        assert copies_of(here / "f") == ["n1"]
        grid.osds[1].resume()


def read_wrong(*, careless):
    """Change files while one of their two servers is away; return which of them are read wrong when it is back, from either copy, and the longest sync."""
    with FsGrid(osds=2, mounts=3, together=True, policy=TWO) as grid:
        if careless:
            grid.mounts[2].stop()
            grid.mounts[2].words[0] = "kits.careless"
            grid.mounts[2].start()
        writer = grid.paths[2]
        names = [f"f{number}" for number in range(FILES)]
        for name in names:
            write_synced(writer / name, b"old" * 9000)
        grid.osds[1].pause()
        longest = max(write_synced(writer / name, name.encode() * 9000) for name in names)
        grid.osds[1].resume()
        wrong = set()
        for reader in grid.paths[:2]:
            wrong |= {name for name in names if (reader / name).read_bytes()[: 9000 * len(name)] != name.encode() * 9000}
        return wrong, longest


def test_a_server_that_is_back_does_not_bring_old_bytes_back():
    wrong, longest = read_wrong(careless=False)
    print(f"longest fsync: {longest:.2f} s")
    assert (wrong, longest < SYNC_S + BUSY_S) == (set(), True)


def test_control_old_bytes_come_back_if_no_copy_is_struck_out(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent.parent))
    wrong, _longest = read_wrong(careless=True)
    assert wrong


WRITER = """
import os, random, sys
files = [open(path, "r+b", buffering=0) for path in sys.argv[1:]]
print(flush=True)
while True:
    file = random.choice(files)
    file.seek(random.randrange(400) * 4096)
    file.write(os.urandom(random.choice([4096, 65536])))
    if random.random() < 0.1:
        os.fdatasync(file)  # so that something is always on its way to the servers
"""


def test_when_a_writer_dies_all_readers_see_the_same_bytes():
    """Each of the two readers has another copy on its own node."""
    with FsGrid(osds=2, mounts=3, together=True, policy=TWO) as grid:
        names = [f"f{number}" for number in range(16)]
        for name in names:
            write_synced(grid.paths[2] / name, b"synced" * 300_000)
        words = [sys.executable, "-c", WRITER, *(str(grid.paths[2] / name) for name in names)]
        with contextlib.ExitStack() as programs:
            writers = [
                programs.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)) for _ in range(4)
            ]
            for writer in writers:
                assert writer.stdout is not None
                writer.stdout.readline()
            time.sleep(1 + random.random())  # what is written meanwhile is the test
            grid.mounts[2].kill()
            for writer in writers:
                writer.kill()
        first, second = ({name: patiently((path / name).read_bytes) for name in names} for path in grid.paths[:2])
        assert [name for name in names if first[name] != second[name]] == []
        lost = [name for name in names if len(copies_of(grid.paths[0] / name)) == 1]
        print(f"of {len(names)} files {len(lost)} had copies that differed")


@pytest.mark.soak
def test_a_rolling_reboot_does_not_hide_a_synced_file_whose_writer_died_with_its_machine():
    with FsGrid(osds=2, mounts=3, together=True, policy=TWO) as grid:
        write_synced(grid.paths[1] / "f", b"synced")
        grid.mounts[1].kill()
        grid.osds[1].kill()
        assert patiently((grid.paths[0] / "f").read_bytes) == b"synced"
        assert copies_of(grid.paths[0] / "f") == ["n1"]
        grid.osds[0].kill()
        grid.osds[1].start()
        wait_for(lambda: "n2" in copies_of(grid.paths[2] / "f"), "the replica that is back")
        assert (grid.paths[2] / "f").read_bytes() == b"synced"


def test_a_wish_for_more_copies_than_servers_is_kept():
    with FsGrid(osds=1, mounts=1, policy=TWO) as grid:
        (grid.paths[0] / "one").write_bytes(b"x")
        assert copies_of(grid.paths[0] / "one") == ["n1"]
        disk = grid.folder / "disk-n2"
        disk.mkdir()
        osd = grid._server("osd", "n2", "--disk", str(disk))
        grid.osds.append(osd)
        osd.start()

        def has_two():
            (grid.paths[0] / "two").unlink(missing_ok=True)
            (grid.paths[0] / "two").write_bytes(b"x")
            return len(copies_of(grid.paths[0] / "two")) == 2

        wait_for(has_two, "a file with two copies")


@pytest.mark.parametrize("down", [(1,), (0, 1)], ids=["one", "all"])
def test_after_a_power_cut_all_read_the_same_bytes(down):
    """One server, or both, lose what nobody had synced; the files are read as soon as they are back, and again later."""
    with power_grid(osds=2, mounts=2, policy=TWO) as grid:
        (grid.paths[0] / "apart").mkdir()  # no batch brings the first file, so its read waits until the servers are judged
        names = ["apart/f0", *(f"f{number}" for number in range(1, 40))]
        for name in names:
            write_synced(grid.paths[0] / name, b"synced" * 20_000)
            with (grid.paths[0] / name).open("r+b") as file:
                file.seek(30_000)
                file.write(os.urandom(50_000))
        assert (grid.paths[1] / names[0]).stat().st_size == 120_000  # all of it is at the servers
        written = {name: (grid.paths[0] / name).read_bytes() for name in names}
        for name in names[1:]:
            (grid.paths[1] / name).read_bytes()
        lose_power(grid, *(grid.osds[number] for number in down))
        first = {name: patiently((grid.paths[1] / name).read_bytes) for name in names}
        for path in grid.paths:
            os.posix_fadvise(descriptor := os.open(path / names[0], os.O_RDONLY), 0, 0, os.POSIX_FADV_DONTNEED)
            os.close(descriptor)
            assert [name for name in names if patiently((path / name).read_bytes) != first[name]] == []
        assert len(down) == 2 or first == written, "the other server has it all"
        assert {data[:30_000] for data in first.values()} == {b"synced" * 5000}


def test_a_replica_is_readable_after_its_node_has_restarted_without_a_new_boot_id():
    """A container loses its /run at a restart, but keeps the host's kernel."""
    with FsGrid(osds=2, mounts=2, policy=TWO) as grid:
        here, there = grid.paths
        write_synced(here / "f", data := os.urandom(200_000))
        verdicts = grid.osd_socket("n2").with_suffix(".judged")
        wait_for(lambda: json.loads(verdicts.read_text())["mrcs"], "the MRC's verdict")
        wait_for(lambda: time.time() > verdicts.stat().st_mtime + 1, "a restart takes at least a second")
        grid.osds[1].kill()
        verdicts.unlink()
        grid.osds[1].start()
        grid.osds[0].kill()
        assert (there / "f").read_bytes() == data


def test_the_kernel_reads_the_copy_on_its_own_node_by_itself():
    with FsGrid(osds=2, mounts=2, together=True, passthrough=4096, policy=TWO) as grid:
        here, there = grid.paths
        data = os.urandom(1 << 20)
        write_synced(there / "f", data)

        def opened():
            file = (here / "f").open("rb", buffering=0)
            if os.getxattr(here / "f", "xtreemfs.passthrough") == b"yes":
                files.append(file)
            else:
                file.close()
            return files

        files = []
        wait_for(opened, "an open past the mount")
        assert files[0].read() == data
        write_synced(there / "f", data[::-1])
        files[0].seek(0)
        assert files[0].read() == data[::-1], "writers write through to all copies"
        with (here / "f").open("r+b", buffering=0) as file:
            file.write(b"beside")
            os.fsync(file.fileno())
        files[0].close()
        assert (there / "f").read_bytes() == b"beside" + data[::-1][6:]
