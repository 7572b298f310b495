"""A mount lets an unused session lapse, before a real metadata server and without a kernel."""

import os

import pytest

from kits.mount import PEOPLE, People, answer, with_mount
from kits.mrc import run, until
from xtreemos.xtreemfs.client.mount import Client
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.client.session import dormancy
from xtreemos.xtreemfs.fuse import model as m

ALICE = PEOPLE["alice"]


@pytest.mark.soak(case="dormant-mounts")
@pytest.mark.log_warnings("inodes were given to others")
def test_a_session_lapses_only_without_open_files_and_sees_all_changes_when_it_is_used_again(tmp_path, monkeypatch):
    monkeypatch.setattr(dormancy, "IDLE_RENEWALS", 1)
    monkeypatch.setattr(dormancy, "LARGE_OSDS", 0)

    async def work(grid):
        async def look(idle, root):
            busy, table = Operations(Client(grid.directory, People(), idle.client._dialer)), grid.server.core.leasing.table
            made = await answer(busy.create(m.Create(1, root, ALICE, ALICE, 0, os.O_RDONLY | os.O_CREAT, 0o644, 0, 0, b"a")))
            await answer(idle.lookup(m.Lookup(2, root, ALICE, ALICE, 0, b"a")))
            await until(lambda: not table.is_live(idle.client.id))
            assert not busy.client.session_of(root).dormancy.is_dormant
            await answer(busy.rename(m.Rename(3, root, ALICE, ALICE, 0, root, 0, b"a", b"b")))
            assert (await answer(idle.lookup(m.Lookup(4, root, ALICE, ALICE, 0, b"b")))).nodeid == made.entry.nodeid
            assert table.is_live(idle.client.id)
            await busy.client.close()

        await with_mount(grid, look)

    run(tmp_path, work)
