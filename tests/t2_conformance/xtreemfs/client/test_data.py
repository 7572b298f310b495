"""Claims about the data path of a mount without any server: an OSD that is reached late, and leases that come and go meanwhile."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import Mock

import pytest

from kits.virtualtime import run_virtual
from xtreemos.errors import RemoteError
from xtreemos.fabric.rpc import NoSuchMethod
from xtreemos.xtreemfs.checksums import sums_of
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.data.dirty import BUCKET_BYTES
from xtreemos.xtreemfs.client.data.file import FileData, truncate_all_or_none
from xtreemos.xtreemfs.client.data.limits import Limits
from xtreemos.xtreemfs.client.ledger import Ledger
from xtreemos.xtreemfs.client.session.grants import Grants
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import Attr, Layout, Replica
from xtreemos.xtreemfs.protocol.messages import OsdFile, OsdStat, OsdSync, OsdTruncate, OsdWrites, Rights
from xtreemos.xtreemfs.striping import Answer, Buffer, OsdConnections, StripedFile

pytestmark = pytest.mark.log_warnings("unwritten bytes of inode . are lost|could not be written")


class LateOsd(OsdConnections):
    """An OSD that is reached when it is told to be; it keeps what it was sent."""

    def __init__(self) -> None:
        self.reached = asyncio.Event()
        self.refusal = 0
        self.refusals: dict[int, int] = {}
        """Errnos of single files."""
        self.is_old = self.looks = False
        self.seen: list[tuple[int, int]] = []
        """What it has looked at where it lay."""
        self.got: list[tuple[bytes, bytes]] = []
        """Rows of (session token, bytes)."""
        self.messages: list[list[int]] = []
        """Of each message that carried small pieces: the files in it."""
        self.length = 1
        self.cuts: list[int] = []
        """Lengths that a file was truncated to."""
        self.on_write: Callable[[int], None] = lambda _offset: None

    def shown(self, node: str, data: Buffer) -> tuple[int, int] | None:
        return (0, len(data)) if self.looks else None

    async def call(
        self, node: str, method: str, message: Callable[[], Any], *, tail: Buffer = b"", want_tail: bool = False, shown: Sequence[Buffer] = ()
    ) -> Answer:
        await self.reached.wait()
        if self.refusal:
            raise FuseError(self.refusal)
        asked = message()
        if isinstance(asked, OsdFile):
            return Answer(["boot", 0, 0], b"", [os.open(os.devnull, os.O_RDWR)])
        if isinstance(asked, OsdStat | OsdSync):
            return Answer(["boot", self.length, 8], b"", [])
        if isinstance(asked, OsdTruncate):
            self.cuts.append(asked.length)
            return Answer(["boot", asked.length, 8], b"", [])
        if not isinstance(asked, OsdWrites):
            self.got.append((asked.rights.session, bytes(tail or asked.data)))
            self.on_write(asked.at)
            return Answer(["boot", len(tail), 8], b"", [])
        if self.is_old:
            raise FuseError(errno.EIO) from RemoteError(NoSuchMethod("osd.writes").to_wire())
        self.messages.append([patch.rights.ino for patch in asked.patches])
        parts = [(patch.rights.session, part) for patch in asked.patches for part in patch.parts]
        self.got += [(token, part.data) for token, part in parts if part.shown is None]
        self.seen += [part.shown for _token, part in parts if part.shown is not None]
        return Answer([self.refusals.get(patch.rights.ino, ["boot", 1, 8]) for patch in asked.patches], b"", [])


class Lease:
    """What the data path asks of leases, and what it told."""

    def __init__(self) -> None:
        self.token = b"first"
        self.given_up = self.stood = 0
        self.renew = lambda: None
        self.told: list[int] = []
        """Sizes that the MRC has heard."""

    def generation(self, _ino: int) -> int:
        return 1

    def rights(self, inode: Inode) -> Rights:
        return Rights(b"", self.token, inode.ino)

    def fenced(self, _inode: Inode, _epoch: int) -> None:
        raise AssertionError("nobody fences here")

    async def stand(self, _inode: Inode, *, refused: bool = False) -> None:
        self.stood += 1
        self.renew()

    async def ask_anew(self, _inode: Inode, **_how: bool) -> None:
        """The file is where it was."""

    def is_alone(self, _inode: Inode) -> bool:
        return True

    async def tell(self, inode: Inode) -> None:
        self.told.append(inode.size)

    def is_write_recalled(self, _inode: Inode) -> bool:
        return False

    def gave_up(self, _inode: Inode) -> None:
        self.given_up += 1


def file_of(store: Limits, ino: int) -> FileData:
    inode = Inode(ino, Attr(ino, 0o100644, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 1))
    inode.layout = Layout(1, 1 << 20, (Replica(("n1",)),))
    return inode.data_in(store)


def opened() -> tuple[FileData, LateOsd, Lease]:
    osd, lease = LateOsd(), Lease()
    return file_of(Limits(osd, lease, Ledger()), 7), osd, lease


def files(count: int) -> tuple[list[FileData], Limits, LateOsd]:
    """Some files with a few unwritten bytes each, and an OSD that answers."""
    osd, lease = LateOsd(), Lease()
    osd.reached.set()
    store = Limits(osd, lease, Ledger())
    made = [file_of(store, 1 + number) for number in range(count)]
    for data in made:
        data.write(0, b"%d" % data.inode.ino)
    return made, store, osd


def test_bytes_that_were_given_up_never_go_out_under_a_later_lease():
    async def scene() -> None:
        data, osd, lease = opened()
        data.write(0, b"old")
        data.pump(full_only=False)
        await asyncio.sleep(0)  # the piece waits for its OSD now
        data.fail(errno.EIO)
        lease.token = b"second"
        data.write(0, b"new")
        osd.reached.set()
        await data.flush()
        await asyncio.sleep(0)
        assert osd.got == [(b"second", b"new")]
        assert data.errors == 1

    asyncio.run(scene())


def test_one_piece_that_fails_voids_the_file_s_others_and_is_told_once():
    async def scene() -> None:
        data, osd, lease = opened()
        for offset in (0, 10_000, 20_000):
            data.write(offset, b"x")
        data.pump(full_only=False)
        osd.refusal = errno.ETIMEDOUT
        osd.reached.set()
        await data.flush()
        await asyncio.sleep(0)
        assert (data.errors, data.error, lease.given_up) == (1, errno.EIO, 1)
        assert not data.dirty

    asyncio.run(scene())


def test_the_next_process_hears_of_lost_bytes_until_a_program_has():
    async def scene() -> None:
        osd, ledger = LateOsd(), Ledger()
        osd.reached.set()
        osd.refusal = errno.ENOSPC
        data = file_of(Limits(osd, Lease(), ledger), 7)
        data.write(0, b"x")
        await data.flush()
        await asyncio.sleep(0)
        assert ledger.dirty() == {7}
        data.note_told()
        assert not ledger.dirty()

    asyncio.run(scene())


def test_what_waits_for_a_lease_is_known_to_the_next_process_and_written_back_with_the_rest():
    async def scene() -> None:
        osd, ledger, leased = LateOsd(), Ledger(), asyncio.Event()
        osd.reached.set()
        store = Limits(osd, Lease(), ledger)
        data = file_of(store, 7)

        async def write() -> int:
            await leased.wait()
            data.write(0, b"page")
            return 4

        data.late(write())
        assert (ledger.dirty(), list(store.dirty_files)) == ({7}, [data])
        leased.set()
        await data.write_back()
        await asyncio.sleep(0)
        assert (osd.got, ledger.dirty(), list(store.dirty_files)) == ([(b"first", b"page")], set(), [])

    asyncio.run(scene())


def test_small_files_that_are_written_together_travel_in_one_message_and_each_hears_what_became_of_it():
    async def scene() -> None:
        made, _store, osd = files(3)
        osd.refusals, osd.length = {2: errno.ENOSPC}, 0
        await asyncio.gather(*(data.flush() for data in made))
        assert osd.messages == [[1, 2, 3]]
        assert [data.error for data in made] == [0, errno.ENOSPC, 0]
        assert [data.striped.unsynced for data in made] == [(0,), (), (0,)]

    asyncio.run(scene())


def test_small_writes_that_are_refused_since_their_volume_was_removed_are_answered():
    async def scene() -> None:
        made, store, osd = files(3)
        store.leases = Grants(Mock(side_effect=FuseError(errno.ESTALE)), None, None, None, None)
        store.leases.rights = lambda inode: Rights(b"", b"", inode.ino)
        osd.refusals = {1: errno.ESTALE, 2: errno.EIO}
        async with asyncio.timeout(5):
            await asyncio.gather(*(data.flush() for data in made))
        assert [data.errors for data in made] == [1, 1, 0]
        assert store.dirty_bytes == 0

    asyncio.run(scene())


@pytest.mark.log_warnings("sending to the OSDs had an internal error")
def test_a_failure_of_our_own_with_one_small_file_leaves_nobody_waiting():
    async def scene() -> None:
        made, store, osd = files(3)
        osd.refusals = {1: errno.ESTALE}  # `Lease.fenced` raises
        async with asyncio.timeout(5):
            await asyncio.gather(*(data.flush() for data in made))
        assert [data.errors for data in made] == [1, 0, 0]
        assert store.dirty_bytes == 0

    asyncio.run(scene())


def test_a_scattered_file_is_sent_many_places_at_a_time_and_every_place_arrives():
    async def scene() -> None:
        data, osd, _lease = opened()
        osd.reached.set()
        for number in range(300):
            data.write(number * 10_000, b"%d" % number)
        await data.flush()
        assert sorted(int(part) for _token, part in osd.got) == list(range(300))
        assert len(osd.messages) < 10

    asyncio.run(scene())


def test_an_osd_of_an_older_version_gets_one_write_at_a_time():
    async def scene() -> None:
        made, _store, osd = files(3)
        osd.is_old = True
        await asyncio.gather(*(data.flush() for data in made))
        assert [part for _token, part in osd.got] == [b"1", b"2", b"3"]
        assert not any(data.errors for data in made)

    asyncio.run(scene())


@pytest.mark.parametrize("stays", [True, False], ids=["same-connection", "new-connection"])
def test_large_writes_are_shown_to_an_osd_that_can_look_and_sent_if_it_cannot_any_more(stays):
    async def scene() -> None:
        data, osd, _lease = opened()
        osd.looks = True
        for bucket in range(10):
            data.write(bucket * BUCKET_BYTES, bytes([bucket]) * BUCKET_BYTES)
        await asyncio.sleep(0)
        osd.looks = stays
        osd.reached.set()
        await data.flush()
        if stays:
            assert (osd.seen, osd.got) == ([(0, BUCKET_BYTES)] * 10, [])
            assert len(osd.messages) < 10
        else:
            assert osd.seen == []
            assert sorted(part for _token, part in osd.got) == [bytes([bucket]) * BUCKET_BYTES for bucket in range(10)]
        assert data.errors == 0

    asyncio.run(scene())


@pytest.mark.parametrize(
    ("settled", "end"), [(0, BUCKET_BYTES), (BUCKET_BYTES + 10, BUCKET_BYTES + 10), (5 * BUCKET_BYTES, 5 * BUCKET_BYTES)]
)
def test_a_file_ends_before_the_first_bytes_for_which_there_is_no_room_though_later_ones_found_some(settled, end):
    """But not before the end that it had."""

    class Full(LateOsd):
        async def call(self, node: str, method: str, message: Callable[[], Any], **more: Any) -> Answer:
            asked = message()
            if method == "osd.write" and asked.at == BUCKET_BYTES:
                raise FuseError(errno.ENOSPC)
            return await super().call(node, method, message, **more)

    async def scene() -> None:
        osd, lease = Full(), Lease()
        osd.reached.set()
        data = file_of(Limits(osd, lease, Ledger()), 7)
        data.inode.size, osd.length = settled, max(settled, 4 * BUCKET_BYTES)
        for bucket in range(4):
            data.write(bucket * BUCKET_BYTES, b"x" * BUCKET_BYTES)
            data.inode.size = max(settled, (bucket + 1) * BUCKET_BYTES)
        await data.flush()
        assert osd.cuts == [end] * (end < osd.length)
        assert (data.inode.size, lease.told, lease.given_up, data.error) == (end, [end], 1, errno.ENOSPC)
        assert not data.dirty

    asyncio.run(scene())


def test_on_a_full_osd_bytes_that_are_there_are_overwritten_without_asking_it():
    async def scene() -> None:
        data, _osd, _lease = opened()
        store = data._store
        store.rooms.full(data.striped)
        data.inode.size, data.inode.blocks = 10_000, 24
        assert data.has_room(0, 10_000)
        assert not data.has_room(1, 10_000)
        data.inode.blocks = 16
        assert not data.has_room(0, 1), "there is a hole, and nobody here knows where"

    asyncio.run(scene())


def test_after_bytes_could_not_be_written_closes_wait_again():
    async def scene() -> None:
        made, store, osd = files(2)
        osd.refusals = {1: errno.ENOSPC}
        assert store.send_soon(made[0])
        await made[0].flush()
        assert not store.send_soon(made[1])

    asyncio.run(scene())


class SlowDisk(LateOsd):
    """Its writes are answered at once, its syncs when they are told to be; what was written since a sync began is not part of it."""

    def __init__(self) -> None:
        super().__init__()
        self.reached.set()
        self.disk = asyncio.Event()
        self.durable = 0

    async def call(
        self, node: str, method: str, message: Callable[[], Any], *, tail: Buffer = b"", want_tail: bool = False, shown: Sequence[Buffer] = ()
    ) -> Answer:
        if method != "osd.sync":
            return await super().call(node, method, message, tail=tail, want_tail=want_tail)
        count = len(self.got)
        await self.disk.wait()
        self.durable = max(self.durable, count)
        return Answer(["boot", 1, 8], b"", [])


def test_what_is_written_while_an_earlier_fsync_is_under_way_is_brought_to_the_disk_by_the_next():
    async def scene() -> None:
        osd = SlowDisk()
        file = StripedFile(osd, Layout(1, 1 << 20, (Replica(("n1",)),)), lambda: Rights(b"", b""))
        await file.write(0, b"one")
        first = asyncio.create_task(file.sync())
        await asyncio.sleep(0)
        await file.write(0, b"two")
        osd.disk.set()
        await first
        assert osd.durable == 1
        await file.sync()
        assert osd.durable == 2
        assert file.unsynced == ()

    asyncio.run(scene())


def test_bytes_that_were_refused_after_a_long_stop_are_sent_again_below_what_was_written_since():
    async def scene(*, goes_on: bool) -> None:
        data, osd, lease = opened()
        osd.reached.set()
        osd.refusals[7] = errno.EACCES  # the session's token was too old
        if goes_on:
            lease.renew = osd.refusals.clear
        data.write(0, b"first and last")
        data.pump(full_only=False)
        await asyncio.sleep(0)
        data.write(6, b"or ")
        await data.flush()
        assert lease.stood == 1
        if goes_on:
            assert (data.errors, osd.got[-1][1]) == (0, b"first or  last")
        else:
            assert (data.errors, lease.given_up) == (1, 1)

    asyncio.run(scene(goes_on=True))
    asyncio.run(scene(goes_on=False))


@pytest.mark.parametrize("size", [100, 100_000])
def test_bytes_for_which_there_is_no_right_for_a_moment_are_sent_again(size):
    async def scene() -> None:
        data, osd, lease = opened()
        osd.reached.set()
        rights, lease.rights = lease.rights, without_rights
        lease.renew = lambda: setattr(lease, "rights", rights)
        data.write(0, b"x" * size)
        await data.flush()
        assert (lease.stood, data.errors, [len(part) for _token, part in osd.got]) == (1, 0, [size])

    def without_rights(_inode: Inode) -> Rights:
        raise FuseError(errno.EACCES)

    asyncio.run(scene())


def put(data: FileData, offset: int, part: bytes) -> None:
    """Write as a program does."""
    data.write(offset, part)
    data.inode.note_write(offset + len(part), 0)


def test_a_truncation_that_is_cancelled_while_bytes_are_on_their_way_has_taken_none():
    async def scene() -> None:
        data, osd, lease = opened()
        put(data, 0, b"A" * BUCKET_BYTES)  # flies at once, the rest waits
        put(data, BUCKET_BYTES, b"B" * 100)
        cut = asyncio.create_task(data.truncate(10))
        await asyncio.sleep(0)
        cut.cancel()
        await asyncio.wait({cut})
        osd.reached.set()
        await data.flush()
        assert sorted(len(part) for _token, part in osd.got) == [100, BUCKET_BYTES]
        assert (osd.cuts, data.errors, lease.given_up) == ([], 0, 0)

    asyncio.run(scene())


def test_what_is_written_or_read_ahead_while_a_file_is_truncated_is_gone_with_the_rest():
    async def scene() -> None:
        data, osd, _lease = opened()
        put(data, 0, b"A" * BUCKET_BYTES)
        cut = asyncio.create_task(data.truncate(10))
        await asyncio.sleep(0)
        put(data, 5, b"B" * 20)
        data._blocks[0] = b"A" * BUCKET_BYTES
        flushed = asyncio.create_task(data.flush())
        osd.reached.set()
        await cut
        assert data.read_nowait(None, 10, 5) is None
        await flushed
        assert osd.cuts == [10]
        assert [part for _token, part in osd.got] == [b"A" * BUCKET_BYTES, b"B" * 5]

    asyncio.run(scene())


def test_a_flush_ends_although_a_program_writes_as_fast_as_the_osds_take_it():
    async def scene() -> None:
        data, osd, _lease = opened()
        osd.on_write = lambda offset: put(data, offset, piece) if offset < 20 * BUCKET_BYTES else None
        piece = bytes(BUCKET_BYTES)
        for bucket in (*range(20), 40):
            put(data, bucket * BUCKET_BYTES, piece)
        osd.reached.set()
        async with asyncio.timeout(5):
            await data.flush()
        assert data.dirty
        assert len(osd.got) < 100

    asyncio.run(scene())


def striped(*, away: str, only: str = "", number: int = errno.ETIMEDOUT) -> FileData:
    """A file over two OSDs, one of which is away, or refuses `only` this method; a process before us has had it open."""

    class Half(LateOsd):
        async def call(self, node: str, method: str, message: Callable[[], Any], **more: Any) -> Answer:
            if node == away and method == (only or method):
                raise FuseError(number)
            asked = method in {"osd.sync", "osd.stat", "osd.allocate"}
            return Answer(["boot", 9, 8], b"", []) if asked else await super().call(node, method, message, **more)

    osd, lease = Half(), Lease()
    osd.reached.set()
    store = Limits(osd, lease, Ledger())
    store.inherited = {7}
    data = file_of(store, 7)
    data.inode.layout = Layout(1, 1 << 20, (Replica(("n1", "n2")),))
    return data


def test_a_sync_that_waits_for_an_absent_osd_follows_the_file_to_its_new_replica():
    async def scene():
        data, osd, lease = opened()
        asked = []

        async def call(node, *_args, **_more):
            asked.append(node)
            if node == "n1":
                await asyncio.Event().wait()
            return Answer(["boot", 9, 8], b"", [])

        async def ask_anew(inode, **_how):
            inode.layout = Layout(2, 1 << 20, (Replica(("n2",)),))

        osd.call, lease.ask_anew = call, ask_anew
        data.inode.resize(9)
        data.note_writers(alone=False)
        await asyncio.wait_for(data.sync(), 3600)
        assert asked == ["n1", "n2"]

    run_virtual(scene())


def test_no_osd_cuts_a_file_while_another_is_away():
    async def scene() -> None:
        data = striped(away="n2")
        data.inode.size = 2 << 20
        with pytest.raises(FuseError):
            await data.truncate(0)
        assert data._store.osds.cuts == []

    asyncio.run(scene())


def test_a_file_that_one_osd_does_not_let_grow_is_as_long_as_it_was_on_the_other():
    async def scene() -> None:
        data = striped(away="n2", only="osd.truncate", number=errno.ENOSPC)
        data.inode.size = 1000
        with pytest.raises(FuseError):
            await truncate_all_or_none(data, 8 << 20, alone=True)
        assert data._store.osds.cuts == [4 << 20, 1000]

    asyncio.run(scene())


def test_after_a_truncation_that_only_some_osds_have_done_nothing_read_ahead_is_shown():
    async def scene() -> None:
        data = striped(away="n2", only="osd.truncate")
        data.inode.size = data.on_osds_bytes = 2 << 20
        data._blocks[0] = b"A" * BUCKET_BYTES
        with pytest.raises(FuseError):
            await data.truncate(10)
        assert data.read_nowait(None, 1000, 5) is None

    asyncio.run(scene())


def test_a_sync_has_something_to_do_once_programs_could_store_into_the_osds_file():
    async def scene() -> None:
        data, osd, _lease = opened()
        osd.reached.set()
        assert not data.is_unsynced
        os.close(await data.striped.descriptor(write=True))
        assert data.is_unsynced

    asyncio.run(scene())


@pytest.mark.parametrize("away", ["n1", "n2"])
def test_the_first_sync_after_a_takeover_asks_the_osds_on_which_the_file_lies(away):
    async def scene() -> None:
        data = striped(away=away)
        data.inode.size = 3000
        if away == "n2":
            await data.sync()
        else:
            with pytest.raises(FuseError):
                await data.sync()

    asyncio.run(scene())


@pytest.mark.parametrize(("number", "is_loss"), [(errno.ETIMEDOUT, False), (errno.EIO, True)])
def test_a_sync_that_no_osd_has_answered_loses_nothing_and_is_made_up_for(number, is_loss):
    async def scene() -> None:
        data, osd, _lease = opened()
        osd.reached.set()
        put(data, 0, b"abc")
        await data.flush()
        osd.refusal = number
        with pytest.raises(FuseError):
            await data.sync()
        assert (data.errors, data.at_stake, data.busy) == (is_loss, is_loss, True)
        osd.refusal = 0
        await data.sync()
        assert data.busy == is_loss, "who has the file open hears of what is lost"

    asyncio.run(scene())


@pytest.mark.parametrize(("recalled", "written_again", "known"), [(False, False, b"abc"), (True, False, None), (False, True, None)])
def test_a_small_file_that_was_written_is_read_without_its_osd_unless_that_may_be_old(recalled, written_again, known):
    async def scene() -> None:
        data, osd, _lease = opened()
        osd.reached.set()
        data.inode.fresh, data.inode.kernel.served = True, [] if recalled else None
        put(data, 0, b"abc")
        await data.flush()
        if written_again:
            put(data, 1, b"X")
        assert data.read_nowait(None, 0, 3) == known
        await data.flush()
        assert data.read_nowait(None, 0, 3) is None, "the kernel has it now, or what was kept is old"

    asyncio.run(scene())


@pytest.mark.parametrize(("waits_s", "winners", "expected"), [(1, "n2", b"n2"), (1, "n2 n3", b"n2"), (1, "n1 n2 n3", b"n1"), (0, "n1", b"n1")])
def test_a_read_that_waited_after_a_power_cut_does_not_return_a_replica_that_was_struck_out(waits_s, winners, expected):
    """Each OSD has its own name as the file's contents, and refuses at first. Only a read that has waited asks the MRC."""

    def layout_of(version, nodes):
        return Layout(version, 1 << 20, tuple(Replica((node,)) for node in nodes.split()))

    async def work():
        data, osd, lease = opened()
        data.inode.layout, data.inode.size = layout_of(1, "n1 n2 n3"), 2
        loop, asked = asyncio.get_running_loop(), []
        judged_s = loop.time() + waits_s

        async def call(node, _method, _message, **_more):
            if loop.time() < judged_s:
                raise FuseError(errno.EBUSY)
            return Answer([b"", list(sums_of(node.encode(), 0))], node.encode(), [])

        async def ask_anew(inode, **_how):
            asked.append(inode)
            inode.layout = layout_of(1 + (winners != "n1 n2 n3"), winners)

        osd.call, lease.ask_anew, lease.strike = call, ask_anew, Mock()
        assert bytes(await data.read(None, 0, 2)) == expected
        assert len(asked) == bool(waits_s)

    run_virtual(work())


def test_a_batch_of_replicated_files_costs_one_task_for_each_osd_and_one_timer(monkeypatch):
    async def scene() -> None:
        osd, lease = LateOsd(), Lease()
        lease.strike = Mock(side_effect=AssertionError("no replica fails"))
        store = Limits(osd, lease, Ledger())
        batch = [file_of(store, 1 + number) for number in range(50)]
        for data in batch:
            data.inode.layout = Layout(1, 1 << 20, (Replica(("n1",)), Replica(("n2",))))
            data.write(0, bytes(100_000 if data is batch[0] else 5))
        osd.reached.set()
        loop = asyncio.get_running_loop()
        tasks, timers = Mock(wraps=loop.create_task), Mock(wraps=loop.call_later)
        with monkeypatch.context() as patched:
            patched.setattr(loop, "create_task", tasks)
            patched.setattr(loop, "call_later", timers)
            for data in batch:
                data.pump(full_only=False)
            await batch[-1].flush()
        assert (tasks.call_count, timers.call_count) == (2, 1)
        assert [len(message) for message in osd.messages] == [50, 50]
        assert not store.dirty_bytes
        assert all(data.is_unsynced for data in batch)

    run_virtual(scene())
