"""The metadata server of a closing VO, as a node sees it whose mount refuses nothing."""

from __future__ import annotations

import time

import msgspec
import pytest

from kits.mrc import run
from xtreemos.errors import RemoteError
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import make_ino
from xtreemos.xtreemfs.mrc.methods.core import CLOSING_GRACE_S

pytestmark = pytest.mark.needs("uid 0")


def test_no_node_changes_the_files_of_a_closing_vo_after_the_grace_period(tmp_path):
    async def work(grid):
        def close(ago_s):
            grid.directory.state = msgspec.structs.replace(grid.directory.state, closed_at=time.time() - ago_s)

        client = await grid.client()
        top = make_ino((await client.mkvol("data")).id, 1)
        grid.directory.look = lambda: None  # its folder knows no closing
        close(0)
        await client.create(top, "accepted-before")
        with pytest.raises(RemoteError, match="is closing"):
            await client.mkvol("late")
        close(CLOSING_GRACE_S + 1)
        with pytest.raises(FsError, match="denied"):
            await client.create(top, "late")
        with pytest.raises(FsError, match="denied"):
            await client.unlink(top, "accepted-before")
        await client.lookup(top, "accepted-before")

    run(tmp_path, work)
