"""Which size the MRC is told, and when removed files are given back: others may have looked them up a moment ago."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kits.virtualtime import run_virtual
from xtreemos.xtreemfs.client.cache.attributes import Changed
from xtreemos.xtreemfs.client.cache.inodes import Inode, Inodes
from xtreemos.xtreemfs.client.data.limits import Limits
from xtreemos.xtreemfs.client.ledger import Ledger
from xtreemos.xtreemfs.client.session.updates import GIVE_S, Releases, Updates
from xtreemos.xtreemfs.model import Attr


def removed(ino):
    return Inode(ino, Attr(ino, 0o100644, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1))


def unneeded_of(inodes, feed):
    session = Mock(feed=feed)
    known = SimpleNamespace(get=inodes.get, remove=lambda _inode: None)
    return Releases(known, lambda _ino: session, SimpleNamespace(untold={}))


def test_each_removed_file_is_kept_for_a_moment_and_many_are_given_back_together():
    async def work():
        given, loop = [], asyncio.get_running_loop()
        inodes = {ino: removed(ino) for ino in range(1, 101)}
        unneeded = unneeded_of(inodes, lambda give: given.append((loop.time(), give.inos)))
        since = {}
        for ino, inode in inodes.items():
            since[ino] = loop.time()
            unneeded.give_later(inode)
            await asyncio.sleep(0.01)
        await asyncio.sleep(1)
        waited = [at - since[ino] for at, inos in given for ino in inos]
        assert len(waited) == len(inodes)
        assert min(waited) == pytest.approx(GIVE_S)
        assert max(waited) < 1.5 * GIVE_S
        assert len(given) < len(inodes) / 4

    run_virtual(work())


@pytest.mark.parametrize("known", [True, False])
def test_unwritten_bytes_of_a_removed_file_are_dropped_when_no_program_can_open_it_any_more(known):
    async def work():
        inode = removed(1)
        inode.sole, inode.changed, inode.kernel.lookups, inode.data = True, Changed.SIZE, int(known), Mock()
        unneeded = unneeded_of({1: inode}, lambda _event: None)
        unneeded.give_later(inode)
        await asyncio.sleep(1)
        assert (inode.data.discard.called, unneeded.is_void(1)) == (not known, not known)

    run_virtual(work())


def test_a_size_does_not_reach_the_mrc_before_its_bytes():
    async def work():
        inode, session = removed(1), Mock(tell=AsyncMock(return_value=(0,)))
        inode.note_write(8, 1)
        inode.data_in(Limits(None, Mock(), Ledger())).write(8, b"not sent")
        inode.note_write(16, 2)
        await Updates(Inodes(), lambda _ino: session, Mock()).now([inode])
        (update,) = (await session.tell.call_args.args[1](None)).updates
        assert (update.size, inode.update(1).size) == (8, 16)

    run_virtual(work())
