"""The MRC's log and its recovery, on a disk that loses power at every step: nothing acknowledged is ever lost."""

import errno
from random import Random

import msgspec
import pytest

from kits.mrc import ALICE, DIR, FILE, LAYOUT, LINK, ROOT, SUPER, CutBase, CutDisk, PowerCut
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import VolumeRecord
from xtreemos.xtreemfs.mrc.errors import LogDamaged, StoreBroken
from xtreemos.xtreemfs.mrc.machine import apply
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import names as machine_names
from xtreemos.xtreemfs.mrc.machine.kv import MemoryKv
from xtreemos.xtreemfs.mrc.store import log as logs
from xtreemos.xtreemfs.mrc.store.database import RESERVE_BYTES, SHORT_COMMIT_COMMANDS, Store

SEGMENT = 4096
NO_SPACE = pytest.mark.log_warnings("no space|room again")
LIVES, CUTS = 10, 12  # of each seed: 1,200 power cuts in all; what is checked after each grows with a life


def some_command(random, seq):
    if seq == 1:
        return do.MakeVolume(VolumeRecord(name="vol", id=1, mrc="n1", owner="alice"), 0o777, 0, 0, 1)
    name = b"n%d" % random.randrange(8)
    return random.choice([
        do.Create(ALICE, ROOT, name, FILE | 0o644, 0, seq, layout=LAYOUT, session="s", epoch=seq), do.Create(ALICE, ROOT, name, DIR | 0o755, 0, seq),
        do.Unlink(SUPER, ROOT, name, seq, keep=random.random() < 0.3), do.Unlink(SUPER, ROOT, name, seq, directory=True),
        do.Rename(SUPER, ROOT, name, ROOT, b"n%d" % random.randrange(8), random.choice([0, 0, 2]), seq),
        do.SetXattr(SUPER, ROOT, b"user.x", bytes(random.randrange(300)), 0, seq), do.Deleted("n1", (random.randrange(50),)),
    ])  # fmt: skip


class Life:
    """One machine through many power cuts. `told` is what was acknowledged; the store may be ahead of it, never behind."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.disk = CutDisk(self.random)
        self.disk.files_max = self.random.choice([1, 100])  # room for one segment, or for all
        self.base = CutBase(self.disk)
        self.history = []  # every command ever executed and not known to be lost, by number
        self.told = 0

    def one(self):
        self.disk.fuel = self.random.randrange(1, 60)
        try:
            store = Store(self.base, self.disk, segment_bytes=SEGMENT, reserve_bytes=0)
            self.check(store)
            while True:
                command = some_command(self.random, store.seq + 1)
                try:
                    store.execute(command)
                except FsError:
                    continue
                del self.history[store.seq - 1 :]
                self.history.append(command)
                if self.random.random() < 0.3:
                    store.sync()
                    self.told = store.durable
                if self.random.random() < 0.1:
                    store.commit()
                    self.told = store.durable
        except PowerCut:
            self.disk.power_on()
            self.base = CutBase(self.disk, self.base.durable)

    def check(self, store):
        assert store.seq >= self.told, f"command {self.told} was acknowledged and is lost"
        del self.history[store.seq :]
        fresh = MemoryKv()
        for seq, command in enumerate(self.history, 1):
            apply.apply(fresh, seq, command)
        assert fresh.rows == self.base.rows, "the store is not what its commands make"
        self.told = store.seq


@pytest.mark.log_warnings("torn tail was cut")
@pytest.mark.parametrize("seed", range(10))
def test_no_acknowledged_command_is_lost_by_power_cuts(seed):
    for number in range(LIVES):
        life = Life(1000 * seed + number)
        for _cut in range(CUTS):
            life.one()
        assert life.told > 5


def whole_log(count=20, sync_each=1):
    disk = CutDisk(Random(1))
    log = logs.Log(disk, 0, segment_bytes=SEGMENT)
    for number in range(1, count + 1):
        log.reserve(100)
        assert log.append(b"%d" % number + bytes(90)) == number
        if number % sync_each == 0:
            log.sync()
    log.sync()
    return disk


def test_a_log_is_read_as_it_was_written():
    found = logs.recover(whole_log(200))
    assert [record.seq for record in found.records] == list(range(1, 201))
    assert found.torn is None


def test_a_torn_tail_is_cut_and_told():
    disk = whole_log(20)
    name = disk.names()[-1]
    end = len(bytes(disk.files[name]).rstrip(b"\0"))
    disk.files[name][end - 5] ^= 1
    found = logs.recover(disk)
    assert [record.seq for record in found.records] == list(range(1, 20))
    assert (found.torn.seq, found.torn.segment) == (20, name)
    again = logs.recover(disk)
    assert (len(again.records), again.torn) == (19, None)


def test_an_unsynced_batch_that_lost_its_middle_is_a_torn_tail():
    disk = CutDisk(Random(1))
    log = logs.Log(disk, 0, segment_bytes=SEGMENT)
    for number in range(1, 6):
        log.reserve(100)
        log.append(b"%d" % number + bytes(90))
    data, at, _last = log.take()
    disk._put(disk.names()[0], at, data)  # all five reached the disk, but for a bit of the third; nobody was told
    disk.files[disk.names()[0]][at + 2 * (len(data) // 5) + 40] ^= 1
    found = logs.recover(disk)
    assert [record.seq for record in found.records] == [1, 2]
    assert found.torn.seq == 3


@pytest.mark.parametrize("record", [1, 7, 12])
def test_damage_in_the_middle_refuses_to_start_with_a_clear_line(record):
    disk = whole_log(20)
    name = disk.names()[0]
    before = bytes(disk.files[name])
    size = len(logs.encode_record(1, 0, b"1" + bytes(90)))
    disk.files[name][24 + (record - 1) * size + 30] ^= 1
    with pytest.raises(LogDamaged, match=f"record {record} at byte"):
        logs.recover(disk)
    disk.files[name][:] = before
    assert len(logs.recover(disk).records) == 20


def test_damage_in_an_earlier_segment_or_its_absence_refuses_to_start():
    disk = whole_log(200)
    names = disk.names()
    assert len(names) > 3
    held = disk.files.pop(names[1])
    with pytest.raises(LogDamaged, match="does not begin"):
        logs.recover(disk)
    disk.files[names[1]] = held
    held[0] ^= 1
    with pytest.raises(LogDamaged):
        logs.recover(disk)


def test_every_single_flipped_bit_is_torn_told_or_refused():
    original = whole_log(12)
    name = original.names()[0]
    data = bytes(original.files[name])
    random = Random(5)
    for _turn in range(300):
        disk = CutDisk(random)
        disk.files = {name: bytearray(data)}
        at = random.randrange(len(data.rstrip(b"\0")))
        disk.files[name][at] ^= 1 << random.randrange(8)
        try:
            found = logs.recover(disk)
        except LogDamaged:
            continue
        if [record.seq for record in found.records] != list(range(1, 13)):
            assert found.torn is not None, f"byte {at}: records are lost and nobody is told"


def said(caplog):
    return [record.getMessage().partition(":")[0] for record in caplog.records]


def fill(store, prefix="f"):
    """Make files until that is refused, with nothing changed; return the errno."""
    for number in range(1000):
        before = dict(store.kv.rows)
        try:
            store.execute(do.Create(ALICE, ROOT, f"{prefix}{number}".encode(), FILE | 0o644, 0, 5))
        except FsError as error:
            assert store.kv.rows == before
            return error.errno
    return 0


@NO_SPACE
def test_a_full_disk_is_refused_before_anything_is_changed():
    disk = CutDisk(Random(1))
    store = Store(CutBase(disk), disk, segment_bytes=SEGMENT, reserve_bytes=0)
    store.execute(some_command(Random(1), 1))
    disk.room = 10
    assert fill(store) == errno.ENOSPC
    disk.room = 1 << 20
    store.execute(do.Create(ALICE, ROOT, b"more", FILE | 0o644, 0, 5))


def test_there_is_plenty_of_space_again_only_when_there_is_clearly_more():
    disk = CutDisk(Random(1))
    store = Store(CutBase(disk), disk, segment_bytes=SEGMENT)
    told = []
    for reserves in (4, 3.9, 4.1, 3.9, 4.9, 5, 4.1, 3.9):
        disk.room = int(reserves * RESERVE_BYTES)
        store.look_at_room()
        told.append(store.has_plenty)
    assert told == [True, False, False, False, False, True, True, False]


@NO_SPACE
def test_with_little_space_left_one_may_still_remove():
    disk = CutDisk(Random(1))
    store = Store(CutBase(disk), disk, segment_bytes=SEGMENT)
    store.execute(some_command(Random(1), 1))
    store.execute(do.Create(ALICE, ROOT, b"f", FILE | 0o644, 0, 5))
    disk.room = RESERVE_BYTES - 1
    assert store.has_plenty
    assert fill(store) == errno.ENOSPC
    assert not store.has_plenty
    first = store.execute(do.Reserve("a" * 32, 1, 1, (LAYOUT,))).result
    ahead = do.Create(ALICE, ROOT, b"l", LINK | 0o777, 0, 6, link=b"there", session="a" * 32, ino=first)
    store.execute(ahead)  # its program believes in it
    store.execute(do.Ahead("a" * 32, 1, do.Link(ALICE, first, ROOT, b"m", 6)))
    store.execute(do.Unlink(ALICE, ROOT, b"f", 6))
    store.execute(do.OpenSession("b" * 32, "n1", 6))
    life = store.seq
    disk.room = 1000
    with pytest.raises(FsError, match="disk is full"):
        store.execute(msgspec.structs.replace(ahead, name=b"n", ino=first + 1))
    with pytest.raises(FsError, match="disk is full"):
        store.execute(do.Ahead("a" * 32, 2, do.Link(ALICE, first, ROOT, b"n", 6)))
    store.execute(do.Once("b" * 32, life, 1, 1, do.Rename(ALICE, ROOT, b"l", ROOT, b"m", 0, 6)))
    store.execute(do.Ahead("a" * 32, 2, do.Unlink(ALICE, ROOT, b"m", 6)))
    store.execute(do.CloseSession("a" * 32))


def test_removing_goes_on_when_the_log_has_room_for_no_other_segment():
    disk = CutDisk(Random(1))
    store = Store(CutBase(disk), disk, segment_bytes=SEGMENT)
    store.execute(some_command(Random(1), 1))
    for number in range(200):
        store.execute(do.Create(ALICE, ROOT, b"%d" % number, FILE | 0o644, 0, 5))
    disk.room, disk.files_max = SEGMENT, 1
    for number in range(200):
        store.execute(do.Unlink(ALICE, ROOT, b"%d" % number, 6))
    assert len(disk.files) == 1
    assert store.seq - store.committed <= SHORT_COMMIT_COMMANDS


@NO_SPACE
def test_the_log_says_once_that_the_disk_is_full_and_once_that_there_is_room_again(caplog):
    disk = CutDisk(Random(1))
    store = Store(CutBase(disk), disk, segment_bytes=SEGMENT)
    store.execute(some_command(Random(1), 1))
    for turn in (1, 2):
        disk.room = RESERVE_BYTES - 1
        assert fill(store, f"{turn}-") == errno.ENOSPC
        assert fill(store, f"{turn}-more-") == errno.ENOSPC
        store.execute(do.Deleted("n1", (7,)))
        assert said(caplog) == ["no space", "there is room again"] * (turn - 1) + ["no space"]
        disk.room = RESERVE_BYTES
        store.execute(do.Deleted("n1", (7,)))
        store.execute(do.Deleted("n1", (7,)))
        assert said(caplog) == ["no space", "there is room again"] * turn


def test_a_store_that_does_not_fit_its_log_is_refused():
    disk = CutDisk(Random(1))
    base = CutBase(disk)
    store = Store(base, disk, segment_bytes=SEGMENT, reserve_bytes=0)
    for number in range(1, 6):
        store.execute(some_command(Random(1), 1) if number == 1 else do.Create(ALICE, ROOT, b"%d" % number, FILE | 0o644, 0, 5))
    store.sync()
    other = CutBase(disk)
    other.put(b"mseq", (2).to_bytes(8))  # a store that says it has seen commands which it has not
    with pytest.raises(StoreBroken, match="does not fit"):
        Store(other, disk, segment_bytes=SEGMENT, reserve_bytes=0)


def test_what_an_older_version_acknowledged_is_done_again_beyond_limits_that_came_since(monkeypatch):
    disk = CutDisk(Random(1))
    base = CutBase(disk)
    store = Store(base, disk, segment_bytes=SEGMENT, reserve_bytes=0)
    store.execute(some_command(Random(1), 1))
    deep = tree = ROOT
    for name in (b"tree", b"in"):
        tree = store.execute(do.Create(SUPER, tree, name, DIR | 0o755, 0, 5)).result.inode.ino
    for _level in range(3):
        deep = store.execute(do.Create(SUPER, deep, b"d", DIR | 0o755, 0, 5)).result.inode.ino
    move = do.Rename(SUPER, ROOT, b"tree", deep, b"tree", 0, 5)
    with monkeypatch.context() as new:
        new.setattr(machine_names, "LEVELS_MAX", 1)
        with pytest.raises(FsError):
            store.execute(move)
    store.execute(move)
    store.sync()
    monkeypatch.setattr(machine_names, "LEVELS_MAX", 1)
    assert Store(CutBase(disk, base.durable), disk, segment_bytes=SEGMENT, reserve_bytes=0).seq == 7


def test_old_segments_go_with_the_commit():
    disk = CutDisk(Random(1))
    store = Store(CutBase(disk), disk, segment_bytes=SEGMENT, reserve_bytes=0)
    store.execute(some_command(Random(1), 1))
    for number in range(200):
        store.execute(do.Create(ALICE, ROOT, b"%d" % number, FILE | 0o644, 0, 5))
    assert len(store.log.segments) > 3
    store.commit()
    assert len(disk.names()) == len(store.log.segments) == 1


def test_what_a_thread_is_writing_is_written_again_by_a_sync_that_does_not_wait_for_it():
    disk = CutDisk(Random(1))
    log = logs.Log(disk, 0, segment_bytes=SEGMENT)
    log.reserve(100)
    log.append(b"one")
    data, at, last = log.take()  # a thread has it and has not begun
    log.append(b"two")
    log.sync()
    assert log.durable == 2
    assert [record.payload for record in logs.recover(disk).records] == [b"one", b"two"]
    log.write_out(data, at, last)
    log.landed(last)
    assert log.durable == 2
    log.append(b"three")
    log.sync()
    assert [record.payload for record in logs.recover(disk).records] == [b"one", b"two", b"three"]


def test_a_thread_that_begins_late_writes_nothing_into_the_next_segment():
    disk = CutDisk(Random(1))
    log = logs.Log(disk, 0, segment_bytes=SEGMENT)
    payloads = [bytes([number]) * 500 for number in range(20)]
    late = None
    for number, payload in enumerate(payloads):
        log.reserve(len(payload))
        log.append(payload)
        if number == 5:
            late = log.take()  # by now no thread is free
    log.sync()
    assert len(log.segments) > 1
    log.write_out(*late)
    log.landed(late[2])
    assert [record.payload for record in logs.recover(disk).records] == payloads


def written(disk, count, first=1):
    """A log with records of some size, in several segments."""
    log = logs.Log(disk, first - 1, segment_bytes=SEGMENT)
    for number in range(first, first + count):
        payload = bytes([number % 251 + 1]) * (50 + number % 300)
        log.reserve(len(payload))
        log.append(payload)
    log.sync()
    return log


@pytest.mark.parametrize("seed", range(20))
def test_the_tail_of_a_log_can_be_cut_whenever_the_power_goes(seed):
    random = Random(seed)
    disk = CutDisk(random)
    written(disk, 60).close()
    whole = [record.payload for record in logs.recover(disk).records]
    after = random.randrange(61)
    disk.fuel = random.randrange(12)
    try:
        logs.cut_after(disk, after)
    except PowerCut:
        disk.power_on()
    disk.fuel = 1 << 60
    left = [record.payload for record in logs.recover(disk).records]
    assert left == whole[: len(left)], "there is no gap"
    assert len(left) >= after
    logs.cut_after(disk, after)
    assert [record.payload for record in logs.recover(disk).records] == whole[:after]
    written(disk, 5, after + 1).close()
    assert len(logs.recover(disk).records) == after + 5


def test_a_log_is_read_while_it_is_written_and_says_if_it_has_been_cut():
    disk = CutDisk(Random(1))
    log = written(disk, 100)
    reader, found = logs.Reader(disk, 3), []
    while more := reader.more(700):
        found += more
    assert found == [record.payload for record in logs.recover(disk).records][3:]
    log.reserve(4)
    log.append(b"late")
    assert reader.more(700) == []
    log.sync()
    assert reader.more(700) == [b"late"]
    assert log.has(1)
    log.keep_from(20)
    log.trim(101)
    assert log.has(20), "somebody reads it"
    log.keep_from(1 << 63)
    log.trim(101)
    assert log.has(102)
    assert not log.has(1)
    with pytest.raises(LogDamaged):
        logs.Reader(disk, 0).more(1)
