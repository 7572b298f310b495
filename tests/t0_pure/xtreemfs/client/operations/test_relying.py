"""How often work under a lease is tried again when an OSD refuses its capability."""

import asyncio
import errno
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from xtreemos.xtreemfs.client.operations.handles import Leases
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import Level


@pytest.mark.parametrize(("told", "true", "outcome"), [
    ([1, 2], 2, "read"),  # a copy was struck out just after the rights had come
    ([1, 2, 3], 3, "read"),  # and another one made
    ([1, 1], 2, errno.EIO),
    (range(1, 100), 100, errno.EIO),
], ids=str)  # fmt: skip
def test_a_read_that_has_to_get_rights_first_goes_on_while_the_file_s_copies_change(told, true, outcome):
    versions, inode, handles = iter(told), MagicMock(capabilities={}), MagicMock()
    inode.capability = lambda mode, _epoch: inode.capabilities.get(mode)

    async def acquire(*_):
        inode.capabilities["r"], inode.layout = b"signed", SimpleNamespace(version=next(versions))

    async def work(_go):
        if inode.layout.version < true:
            raise FuseError(errno.ESTALE)
        return "read"

    handles.client.grants.acquire = acquire
    try:
        found = asyncio.run(Leases(handles).relying(MagicMock(ready=AsyncMock(), renew=AsyncMock()), inode, Level.READ, None, work))
    except FuseError as error:
        found = error.errno
    assert found == outcome
