"""Pages that the kernel drops while requests come that keep them locked: the part of `client.pages` that no mount shows at will."""

from __future__ import annotations

import asyncio
import contextlib
import errno
from types import SimpleNamespace

import pytest

from xtreemos.foundation.clocks import boot_clock_s as now_s
from xtreemos.xtreemfs.client.cache.answers import KernelNames
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.cache.kernel import TAKEN_OVER_S, WHOLE
from xtreemos.xtreemfs.client.cache.pages import LANES, READS_MAX, Pages
from xtreemos.xtreemfs.client.operations.files import Files, locked_by
from xtreemos.xtreemfs.client.session.recall import Recall
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import Attr, Level

INO = 6


def recall_of(kernel, *inodes, pages=None, session=None):
    """The recalls of a mount that knows these inodes."""
    grants = SimpleNamespace(outdate=lambda _inode: None)
    core = SimpleNamespace(
        inodes={inode.ino: inode for inode in inodes}, kernel=kernel, node_of=int, has_epochs=True, grants=grants, session_of=lambda _ino: session
    )
    return Recall(core, KernelNames(core), pages or Pages(core))


class Kernel:
    """Drops pages when the test says so."""

    def __init__(self) -> None:
        self.dropped = asyncio.Event()

    async def invalidate_inode(self, _node: int, _offset: int, _length: int, *, lane: int) -> bool:  # the interface
        return await self.dropped.wait()

    def start_requests_of(self, _node: int) -> None:
        """No request waits for its turn."""


@pytest.mark.parametrize("span", [(0, 8), (0, 4096)], ids=["write at its beginning", "read"])
def test_a_request_for_a_page_of_which_other_bytes_were_served_is_served_too_while_that_page_is_dropped(span):
    async def work():
        inode = Inode(INO, Attr(INO, 0o100644, 1, 0, 0, 32, 0, 0, 0, 0, 0, 0, 1))
        inode.kernel.pages, inode.kernel.served, inode.kernel.length.relies = 32, [(16, 24)], False
        kernel = Kernel()
        pages = Pages(SimpleNamespace(kernel=kernel, node_of=int))
        dropping = asyncio.ensure_future(recall_of(kernel, inode, pages=pages).invalidate(INO, Level.NONE, (), again=True))
        while inode.kernel.invalidating is None:
            await asyncio.sleep(0)
        session = SimpleNamespace(valid_ns=lambda: 1, holder=SimpleNamespace(level=lambda _ino: Level.WRITE))
        assert pages.passes(session, inode, span, Level.WRITE), "the kernel waits for it, and it would wait for the lease"
        inode.kernel.passed.clear()
        kernel.dropped.set()
        await dropping

    asyncio.run(asyncio.wait_for(work(), 10))


def test_a_read_that_an_osd_refuses_while_its_page_is_dropped_is_no_question_of_rights():
    async def refuse(*_words):
        raise FuseError(errno.EACCES)

    client = SimpleNamespace(
        data_of=lambda _inode: SimpleNamespace(read=refuse, missed=None),
        pages=SimpleNamespace(passes=lambda *_words: True),
        grants=SimpleNamespace(stand=lambda _inode: asyncio.sleep(0)),
    )
    files = SimpleNamespace(client=client, handles=SimpleNamespace(check_locks=lambda _handle: None))
    q = SimpleNamespace(offset=0, size=8, read_flags=0, pid=1)
    with pytest.raises(FuseError) as caught:
        asyncio.run(
            Files._read_once(files, None, SimpleNamespace(planner=None), Inode(INO, Attr(INO, 0o100644, 1, 0, 0, 8, 0, 0, 0, 0, 0, 0, 1)), q, (0, 8), gives_way=False)
        )
    assert caught.value.errno == errno.EIO


class Holding(Kernel):
    """Keeps page 0 locked, and notes what it is told."""

    def __init__(self) -> None:
        super().__init__()
        self.told = []
        self.held_up = set()

    async def invalidate_inode(self, _node: int, offset: int, length: int, *, lane: int) -> bool:
        self.told.append((offset, length))
        if offset == 0:
            self.held_up.add(lane)
            await self.dropped.wait()
        return True

    async def store(self, _node: int, offset: int, data: bytes, *, lane: int) -> None:
        self.told.append((offset, data))
        assert lane not in self.held_up, "it would wait for that page, too"


def pages_of(kernel):
    """An open file of 32 bytes, and its pages."""
    inode = Inode(INO, Attr(INO, 0o100644, 1, 0, 0, 32, 0, 0, 0, 0, 0, 0, 1))
    inode.opened.handles = 1
    return inode, Pages(SimpleNamespace(kernel=kernel, node_of=int))


def test_a_page_that_a_waiting_write_keeps_locked_holds_up_one_thread_however_often_it_is_called_back():
    async def work():
        kernel = Holding()
        inode, pages = pages_of(kernel)
        inode.kernel.writing.append((8, 16))
        for _recall in range(LANES + 2):
            await pages.drop(inode, [WHOLE])
        assert kernel.told.count((0, 4096)) == 1
        assert kernel.told.count((4096, 0)) == LANES + 2, "the rest is dropped each time"

    asyncio.run(asyncio.wait_for(work(), 10))


def test_the_kernel_gets_the_last_page_of_a_file_that_has_grown_unless_somebody_waits_for_it():
    async def work():
        kernel = Holding()
        inode, pages = pages_of(kernel)

        async def read(begin, length):
            return b"x" * (begin + length)

        with pages.pending(inode, (0, 4096), write=False):
            await pages.show_end(inode, Level.READ, read)
        assert (kernel.told, inode.is_longer) == ([], True)
        await pages.show_end(inode, Level.READ, read)
        assert (kernel.told, inode.is_longer) == ([(0, b"x" * 32)], False)

    asyncio.run(asyncio.wait_for(work(), 10))


def test_the_kernel_is_not_given_the_end_of_a_file_behind_a_drop_that_waits_for_a_write():
    """The write waits for its lease, that for who has the file now, and he for the end."""

    async def work():
        kernel = Holding()
        inode, pages = pages_of(kernel)
        inode.size = 5000
        with pages.pending(inode, (8, 16), write=True):
            await pages.drop(inode, [WHOLE])
            await pages.show_end(inode, Level.READ, lambda _begin, length: asyncio.sleep(0, bytes(length)))
        assert kernel.told[-1] == (4096, bytes(904))
        assert kernel.held_up

    asyncio.run(asyncio.wait_for(work(), 10))


def test_where_programs_may_write_the_kernel_gets_the_last_page_only_under_a_lease_that_lets_them():
    """A write keeps its page locked, and would wait for a lease that goes back only when the kernel has that page."""

    async def work():
        kernel = Holding()
        inode, pages = pages_of(kernel)
        inode.opened.storers = 1

        async def read(_begin, length):
            return bytes(length)

        await pages.show_end(inode, Level.READ, read)
        assert (kernel.told, inode.is_longer) == ([], True)
        await pages.show_end(inode, Level.WRITE, read)
        assert kernel.told == [(31, b"\0")]

    asyncio.run(asyncio.wait_for(work(), 10))


@pytest.mark.parametrize(("written", "told"), [(0, [(0, 0), (31, b"Z")]), (32, [])], ids=["grown elsewhere", "grown by a write here"])
def test_where_a_program_has_a_file_open_for_writing_the_kernel_hears_its_new_end_by_a_byte_though_it_has_that_page(written, told):
    """It cut off the page at the length that it was told, perhaps when a read had brought more: who followed a log of another node read zeros."""

    async def work():
        kernel = Holding()
        inode, pages = pages_of(kernel)
        inode.opened.storers, inode.kernel.pages, inode.kernel.length.grown = 1, 32, written
        kernel.dropped.set()

        async def read(_begin, _length):
            return b"Z" if kernel.told else b"x"  # what a program has stored there by a mapping comes when the page is dropped

        await pages.show_end(inode, Level.WRITE, read)
        assert kernel.told == told
        assert not inode.is_longer

    asyncio.run(asyncio.wait_for(work(), 10))


class Passing(Holding):
    """A write comes each time that it is told something, and each time that bytes are flushed, as long as the lease is held."""

    def __init__(self) -> None:
        super().__init__()
        self.inode, self.pages = pages_of(self)
        self.inode.data = self
        self.session = SimpleNamespace(valid_ns=lambda: 1, holder=SimpleNamespace(level=lambda _ino: Level.WRITE))
        self.unwritten = self.writes = 0

    def write(self):
        if self.writes < 2 and self.pages.passes(self.session, self.inode, (0, 8), Level.WRITE):
            self.writes += 1
            self.unwritten += 1

    async def invalidate_inode(self, _node, _offset, _length, *, lane):  # the interface
        self.write()
        return True

    async def store(self, _node, _offset, _data, *, lane):
        self.write()

    async def flush(self):
        """What is unwritten when it begins, and no more."""
        before = self.unwritten
        self.write()
        self.unwritten -= before


@pytest.mark.parametrize("what", ["drop", "show"])
def test_what_is_written_while_pages_are_dropped_or_shown_is_flushed_before_that_is_over(what):
    async def work():
        kernel = Passing()

        async def read(_begin, length):
            return bytes(length)

        await (kernel.pages.drop(kernel.inode, [WHOLE]) if what == "drop" else kernel.pages.show_end(kernel.inode, Level.WRITE, read))
        assert kernel.writes
        assert not kernel.unwritten

    asyncio.run(asyncio.wait_for(work(), 10))


@pytest.mark.parametrize(("lasts", "stores"), [(True, True), (False, True), (True, False)], ids=["called back", "writes lost", "only open"])
def test_pages_that_programs_store_into_are_dropped_once_when_these_wait_for_the_next_lease(lasts, stores):
    async def work():
        kernel = Holding()
        inode, pages = pages_of(kernel)
        holder = SimpleNamespace(level=lambda _ino: Level.WRITE, is_last_round=lambda _ino, stored: True, is_recalled=lambda _ino: lasts)
        session = SimpleNamespace(can=lambda _ino, _level: True, valid_ns=lambda: 1, holder=holder, waiting={})
        recall = recall_of(kernel, inode, pages=pages, session=session)
        inode.kernel.pages, inode.opened.storers, inode.kernel.served, inode.kernel.length.relies = 32, 1, [(0, 8)], False
        inode.kernel.length.stored_s = now_s() if stores else inode.kernel.length.stored_s
        kernel.dropped.set()
        await recall.invalidate(INO, Level.READ, (), again=False)
        assert kernel.told == ([] if lasts and stores else [(0, 0)])
        if lasts and stores:
            assert not pages.passes(session, inode, (0, 8), Level.READ)
            assert pages.passes(session, inode, (0, 8), Level.WRITE), "others see it in the page, and may have stored over it when the next lease comes"
            await recall.invalidate(INO, Level.READ, (), again=True)
            assert kernel.told == [(0, 0), (0, 4096)]

    asyncio.run(asyncio.wait_for(work(), 1))


def test_if_many_reads_wait_for_leases_the_next_is_served_for_else_the_kernel_writes_back_no_page():
    inode, pages = pages_of(Holding())
    inode.kernel.invalidating = [WHOLE]
    holder = SimpleNamespace(level=lambda _ino: Level.WRITE, is_last_round=lambda _ino, stored: True)
    session = SimpleNamespace(valid_ns=lambda: 1, holder=holder, waiting={})
    with contextlib.ExitStack() as waiting:
        for _read in range(READS_MAX):
            assert not pages.passes(session, inode, (0, 4096), Level.READ)
            waiting.enter_context(pages.pending(Inode(INO + 1, inode.attr), (0, 4096), write=False))
        assert pages.passes(session, inode, (0, 4096), Level.READ)


def test_a_recall_tells_the_kernel_only_to_drop_what_it_may_have():
    async def work():
        kernel = Holding()
        inode, _pages = pages_of(kernel)
        recall = recall_of(kernel, inode)
        inode.kernel.pages = 32
        await recall.invalidate(INO, Level.READ, (), again=False)
        assert kernel.told == [], "who may go on reading keeps all"
        inode.kernel.pages = 0
        for _recall in range(2):
            await recall.invalidate(INO, Level.NONE, (), again=False)
        assert kernel.told == [(-1, 0)], "attributes, until it is told some again"

    asyncio.run(asyncio.wait_for(work(), 10))


class Late(Holding):
    """Knows an inode only when it has been told to drop something of it often enough: who has looked it up runs on then."""

    known_after = 3

    async def invalidate_inode(self, node: int, offset: int, length: int, *, lane: int) -> bool:
        await super().invalidate_inode(node, offset, length, lane=lane)
        return len(self.told) >= self.known_after


@pytest.mark.parametrize(("lookups", "times"), [(1, 3), (0, 1)], ids=["being looked up", "forgotten"])
def test_attributes_that_the_kernel_is_just_taking_over_with_a_new_inode_are_called_back_too(lookups, times):
    """It went by them for 9 s: who followed a log that others wrote found its old end."""

    async def work():
        kernel = Late()
        inode, pages = pages_of(kernel)
        inode.kernel.lookups = lookups
        await pages.drop_attributes(inode)
        assert kernel.told == [(-1, 0)] * times

    asyncio.run(asyncio.wait_for(work(), 10))


def test_a_recall_does_not_wait_for_ever_for_an_inode_that_the_kernel_never_hears_of():
    async def work():
        kernel = Late()
        inode, pages = pages_of(kernel)
        inode.kernel.lookups, kernel.known_after = 1, 1 << 30
        await pages.drop_attributes(inode)
        before = len(kernel.told)
        await pages.drop_attributes(inode)
        assert len(kernel.told) == before + 1, "it was told no attributes since"

    asyncio.run(asyncio.wait_for(work(), 10))


class Named(Kernel):
    """Notes which names it is told of, when, and whether it keeps them."""

    def __init__(self) -> None:
        super().__init__()
        self.told = {}

    async def invalidate_entry(self, _node: int, name: bytes, *, expire_only: bool) -> None:
        self.told[name] = expire_only, now_s()


def test_folders_keep_their_names_when_all_of_a_directory_is_called_back_once_late_answers_are_taken_over():
    async def work():
        folder, below = (Inode(ino, Attr(ino, 0o040755, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1)) for ino in (INO, INO + 1))
        file = Inode(INO + 2, Attr(INO + 2, 0o100644, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1))
        kernel = Named()
        recall, session = recall_of(kernel, folder), SimpleNamespace(valid_ns=lambda: 1)
        names = recall._names

        def answer():
            return names.valid_ns(session, folder, b"file", file), names.valid_ns(session, folder, b"below", below)

        folder.kernel.length.relies, below.kernel.lookups = False, 2
        assert answer() == (1, 1)
        assert names.valid_ns(session, folder, b"absent") == 1
        answered_s = now_s()
        await recall.invalidate(INO, Level.NONE, (), again=False)
        assert {name: kept for name, (kept, _at_s) in kernel.told.items()} == {b"file": False, b"below": True, b"absent": True}
        assert kernel.told[b"below"][1] >= answered_s + TAKEN_OVER_S - 0.01
        assert answer() == (1, 0), "it asks for folders each time, so the next recall need not wait"
        kernel.told.clear()
        await recall.invalidate(INO, Level.READ, (b"below", b"file"), again=False)
        assert list(kernel.told) == [b"file"]

    asyncio.run(asyncio.wait_for(work(), 10))


@pytest.mark.parametrize(("begin", "end", "locked"), [
    (0, 4096, None), (0, 8192, None), (8, 16, (8, 16)), (0, 5000, (4096, 5000)), (3000, 4096, (3000, 4096)), (3000, 8192, None),
])  # fmt: skip
def test_a_write_keeps_its_last_page_locked_unless_it_is_all_of_it(begin, end, locked):
    q = SimpleNamespace(offset=begin, data=bytes(end - begin), write_flags=0, flags=0)
    assert locked_by(SimpleNamespace(direct=False), q) == locked


def test_a_lost_lease_of_a_removed_volume_is_dropped_like_any_other():
    def removed(_ino):
        raise FuseError(errno.ESTALE)

    inode = Inode(INO, Attr(INO, 0o100644, 1, 0, 0, 32, 0, 0, 0, 0, 0, 0, 1))
    core = SimpleNamespace(inodes={INO: inode}, grants=SimpleNamespace(outdate=lambda _inode: None), session_of=removed)
    assert Recall(core, KernelNames(core), pages=None).drop(INO, Level.NONE, ())
    assert inode.kernel.served == []
