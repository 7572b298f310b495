"""What is left of files that nobody synced when the machine of their object server loses power, and what other nodes see of them."""

from __future__ import annotations

import contextlib
import os
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from instruments.fsgrid import wait_for
from kits.fsgrid import lose_power, on_mounts, patiently, power_grid
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = on_mounts(timeout_s=120)
TEXT = b"line\n" * 2000


@pytest.fixture
def grid(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent.parent))
    with power_grid(osd_module="kits.lazy_osd", osds=1, mounts=2) as made:
        yield made


def test_who_goes_by_lengths_sees_that_files_were_lost_with_the_power(grid):
    here, there = grid.paths[:2]
    with (here / "synced").open("wb") as file:
        file.write(TEXT)
        file.flush()
        os.fsync(file.fileno())
    with (here / "sparse").open("wb") as file:
        file.truncate(1 << 20)
        os.fsync(file.fileno())
    for number in range(100):
        (here / f"f{number}").write_bytes(TEXT)
    assert (there / "f7").read_bytes() == TEXT
    lose_power(grid, *grid.osds)
    for path in (there, here):
        wait_for(lambda path=path: {(path / f"f{number}").stat().st_size for number in range(100)} == {0}, "the lengths that are left")
        assert (path / "f7").read_bytes() == b""
        assert (path / "synced").read_bytes() == TEXT
        assert (path / "sparse").stat().st_size == 1 << 20
    (there / "f7").write_bytes(TEXT)
    assert (here / "f7").read_bytes() == TEXT


def test_a_synchronous_write_survives_however_the_file_was_opened(grid):
    here, there = grid.paths[:2]
    ways = {"plain": os.O_SYNC, "append": os.O_APPEND | os.O_SYNC, "direct": os.O_DIRECT | os.O_DSYNC, "call": os.O_APPEND}
    ways["copy"] = os.O_DSYNC
    (here / "source").write_bytes(TEXT)
    with contextlib.ExitStack() as opened:
        for name, flags in ways.items():
            descriptor = os.open(here / name, os.O_WRONLY | os.O_CREAT | flags)
            opened.callback(os.close, descriptor)
            if name == "copy":
                assert os.copy_file_range(opened.enter_context((here / "source").open("rb")).fileno(), descriptor, 1 << 20) == len(TEXT)
            else:
                assert os.pwritev(descriptor, [TEXT], 0, os.RWF_DSYNC if name == "call" else 0) == len(TEXT)
    lose_power(grid, *grid.osds)
    assert [name for name in ways if patiently((there / name).read_bytes) != TEXT] == []


@pytest.mark.parametrize("length_survives", [False, True])
def test_a_short_append_that_was_lost_leaves_no_zeros_and_synced_zeros_stay(grid, length_survives):
    here, there = grid.paths[:2]
    for name, length in (("grown", 106), ("log", 6)):
        with (here / name).open("wb", 0) as file:
            file.write(b"synced")
            file.truncate(length)
            os.fsync(file.fileno())
    with (here / "log").open("ab") as file:
        file.write(b" and more")
    assert (there / "log").stat().st_size == 15
    if length_survives:
        grid.commit_journals()
    lose_power(grid, *grid.osds)
    whole = {b"synced", b"synced and more"}  # the disk's own journal may have saved it
    wait_for(lambda: patiently((there / "log").read_bytes) in whole, "a file without zeros", 30)
    assert (there / "grown").read_bytes() == b"synced" + bytes(100)


@pytest.mark.parametrize(
    ("copies", "encrypt"), [(2, False), (1, True), pytest.param(2, True, marks=pytest.mark.soak)], ids=["plain", "encrypted", "both"]
)
def test_a_read_under_the_write_lease_does_not_wait_for_the_verdict_that_waits_for_that_lease(monkeypatch, copies, encrypt):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent.parent))
    with power_grid(osd_module="kits.lazy_osd", osds=copies, mounts=1, policy=VolumePolicy(copies=copies, encrypt=encrypt)) as grid:
        descriptor = os.open(grid.paths[0] / "f", os.O_RDWR | os.O_CREAT | os.O_DIRECT)
        os.truncate(descriptor, 1 << 20)
        os.pwrite(descriptor, TEXT * 20, 0)
        os.fsync(descriptor)
        os.pwrite(descriptor, TEXT * 20, 500_000)
        os.close(os.dup(descriptor))  # the bytes go to the OSDs
        grid.mrc.pause()
        lose_power(grid, *grid.osds)
        with ThreadPoolExecutor(1) as reader:
            reading = reader.submit(os.pread, descriptor, 600_000, 0)
            is_done = wait([reading], timeout=1).done
            grid.mrc.resume()
            if not (is_done or wait([reading], timeout=25).done):
                grid.mounts[0].kill()
            assert reading.result() == (TEXT * 20).ljust(600_000, b"\0")
        with contextlib.suppress(OSError):  # it reports the lost bytes
            os.close(descriptor)


@pytest.mark.parametrize("down", [(0, 1, 2), pytest.param((1,), marks=pytest.mark.soak)], ids=["all", "one"])
def test_a_striped_file_keeps_all_that_was_synced(down):
    synced = bytes(64 << 10) + b"x" * (128 << 10)
    with power_grid(osds=3, mounts=1, policy=VolumePolicy(width=3, object_bytes=64 << 10)) as grid:
        path = grid.paths[0] / "f"
        with path.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, 64 << 10)
            file.seek(64 << 10)
            file.write(b"x" * (128 << 10))
            file.flush()
            os.fsync(file.fileno())
            file.write(b"y" * (512 << 10))
        lose_power(grid, *(grid.osds[number] for number in down))
        if len(down) == 3:
            wait_for(lambda: path.stat().st_size == len(synced), "the length that is left")
        assert patiently(path.read_bytes)[: len(synced)] == synced


def test_when_all_machines_lose_power_what_was_synced_is_there_and_the_rest_is_whole_or_empty(grid):
    here, there = grid.paths[:2]
    for name in ("synced", "lost"):
        with (here / name).open("wb") as file:
            file.write(TEXT)
            if name == "synced":
                file.flush()
                os.fsync(file.fileno())
    lose_power(grid, grid.mrc, *grid.osds)
    # The mount sends bytes again that the server had not acknowledged before the power cut.
    wait_for(lambda: patiently((there / "lost").read_bytes) in {b"", TEXT}, "a file without zeros", 30)
    wait_for(lambda: (here / "lost").stat().st_size == len((there / "lost").read_bytes()), "the writer sees the same length")
    assert (here / "synced").read_bytes() == TEXT
