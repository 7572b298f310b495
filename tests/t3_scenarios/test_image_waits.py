"""The real mount of images, with one member's volume that does not answer."""

from __future__ import annotations

import asyncio
import errno
import sys
from types import SimpleNamespace

import pytest

from kits.images import converted, file, layer
from xtreemos.images.catalog import Catalog
from xtreemos.images.model import PIECE_BYTES, ImageRef
from xtreemos.node.images.__main__ import OPTIONS
from xtreemos.node.images.cache import Cache
from xtreemos.node.images.filesystem import ImageFiles
from xtreemos.node.images.pieces import Pieces
from xtreemos.node.images.service import Places
from xtreemos.node.images.slots import Slots
from xtreemos.xtreemfs.fuse.mounting import mount

pytestmark = [pytest.mark.guard, pytest.mark.root]

ALICE, BOB = 70001, 70002
THREADS, PAGES = 64, 100
FILE_BYTES = 2 * THREADS * PAGES * 4096
FLOOD = f"""
import os, sys, threading
fd = os.open(sys.argv[1], os.O_RDONLY)
def ask(first):
    for page in range(first, first + {PAGES}):
        os.posix_fadvise(fd, 2 * 4096 * page, 4096, os.POSIX_FADV_WILLNEED)
    os.pread(fd, 1, 2 * 4096 * first)
for number in range({THREADS}):
    threading.Thread(target=ask, args=(number * {PAGES},)).start()
"""


@pytest.fixture
def images(public_folder, monkeypatch):
    """An image of zeros. Every piece is there for Bob, and none for Alice."""
    folder = public_folder()
    data = converted(layer([file("large", bytes(FILE_BYTES))]))[0]
    image = ImageRef("v", Catalog(data).digest(), "x86_64", "name")
    (folder / "v/catalogs").mkdir(parents=True)
    (folder / "v/catalogs" / image.digest).write_bytes(data)
    (folder / "mount").mkdir()

    def fetch(_self, slot, _key, _place, size):
        if slot.record.uid == ALICE:
            raise OSError(errno.ENOTCONN, "the volume does not answer")
        return bytes(size)

    monkeypatch.setattr(Pieces, "_fetch", fetch)
    slots = Slots(Places(folder / "run", folder / "state"), folder, pytest.fail, is_resumed=False)
    return SimpleNamespace(folder=folder, image=image, slots=slots, pieces=Pieces(slots, Cache(folder / "cache", 0)))


def test_a_members_waiting_reads_stall_no_other_member(images):
    async def main():
        mounted = await mount(images.folder / "mount", ImageFiles(images.slots, images.pieces), OPTIONS)
        hers, his = [
            f"{mounted.mountpoint}/{(await images.slots.open(uid, images.image, 1 << 20)).record.name}/large"
            for uid in (ALICE, BOB)
        ]
        flood = await asyncio.create_subprocess_exec(sys.executable, "-c", FLOOD, hers)
        try:
            async with asyncio.timeout(60):
                before = 0
                while (waiting := mounted.session.statistics().outstanding) < THREADS or waiting != before:
                    before = waiting
                    await asyncio.sleep(0.3)  # the kernel does not say when the flood has stopped
                reader = await asyncio.create_subprocess_exec("cmp", "-n", str(8 * PIECE_BYTES), his, "/dev/zero")
                assert await reader.wait() == 0
            assert flood.returncode is None
        finally:
            flood.kill()
            await mounted.close()
            await flood.wait()

    asyncio.run(main())


def test_a_fetch_ends_with_its_last_read(images):
    async def main():
        slot = await images.slots.open(ALICE, images.image, 1 << 20)
        piece = slot.catalog.piece(slot.catalog.row(slot.catalog.find(slot.catalog.row(0), b"large")), 0)
        reads = [asyncio.create_task(images.pieces.get(slot, *piece)) for _ in range(2)]
        await asyncio.sleep(0)
        [fetch] = asyncio.all_tasks() - {asyncio.current_task(), *reads}
        for read in reads:
            assert not fetch.cancelling()
            read.cancel()
            await asyncio.wait([read])
        await asyncio.wait([fetch], timeout=10)
        assert fetch.cancelled()

    asyncio.run(main())
