"""The folder of a metadata server is put back from a copy, as after the loss of its disk, while mounts are up."""

import contextlib
import os
import shutil

import pytest

from instruments.fsgrid import FsGrid, wait_for
from kits.fsgrid import sync_mount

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
