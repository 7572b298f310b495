"""A store that is an older copy: which epochs prove it, and what becomes of each file."""

from __future__ import annotations

import stat
from random import Random

import msgspec
import pytest

from kits.mrc import World
from xtreemos.xtreemfs.model import Capability, Layout, Replica, SnapshotPlace, VolumeRecord
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import history, model, schema
from xtreemos.xtreemfs.mrc.machine.model import Inode
from xtreemos.xtreemfs.mrc.machine.volumes import BORN_S, EPOCHS_A_SECOND
from xtreemos.xtreemfs.mrc.restore.verdict import Verdict, judge
from xtreemos.xtreemfs.osd.witness import LEAP, Witness
from xtreemos.xtreemfs.protocol.replicas import DELETED_KEEP_S, ColumnState

FILE = Inode(7, stat.S_IFREG, 1, 0, 0, 900, 2, 0, 0, 0, 0, 0, 1)
TWO = Layout(3, 1 << 20, (Replica(("a",)), Replica(("b",))))
OLD, NEW = ColumnState("there", 900, 2, 50, 3), ColumnState("there", 4, 1, 150, 3)
ABSENT, DROPPED, UNKNOWN = ColumnState("absent"), ColumnState("absent", layout_version=4), ColumnState("unknown")


@pytest.mark.parametrize(
    ("a", "b", "verdict"),
    [
        (OLD, OLD, Verdict()),
        (NEW, NEW, Verdict((), 4, 1)),
        (OLD, NEW, Verdict(("a",), 4, 1)),
        (OLD, ColumnState("there", 4, 1, 150, 5), Verdict(("a",), 4, 1, 5)),
        (ColumnState("there", 10, 1, 50, 3), ColumnState("there", 10, 1, 50, 3), Verdict()),  # a hole at the end
        (ABSENT, ABSENT, Verdict(is_lost=True)),
        (DROPPED, ABSENT, Verdict(is_lost=True)),
        (DROPPED, OLD, Verdict(("a",))),
        (UNKNOWN, OLD, Verdict()),
        (UNKNOWN, NEW, Verdict(("a",), 4, 1)),
        (UNKNOWN, ABSENT, Verdict()),
    ],
)
def test_a_file_follows_its_newest_replica(a, b, verdict):
    assert judge(FILE, TWO, [[a], [b]], (100, 200), had_writer=False) == verdict


def test_a_file_that_was_open_at_the_backup_may_have_changed_under_its_old_epoch():
    cut = ColumnState("there", 4, 1, 50, 3)
    assert judge(FILE, TWO, [[cut], [cut]], (100, 200), had_writer=True) == Verdict((), 4, 1)


DELETED = ColumnState("absent", is_deleted=True)
EMPTY = Inode(7, stat.S_IFREG, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1)
LOST = Verdict(is_lost=True)
KEPT = Verdict(is_lost=True, is_unlinked=True)


@pytest.mark.parametrize(
    ("inode", "a", "b", "circumstances", "verdict"),
    [
        (EMPTY, DELETED, DELETED, {"had_writer": False}, LOST),
        (EMPTY, DELETED, DELETED, {}, LOST),
        (EMPTY, ABSENT, DELETED, {"wiped": "a"}, LOST),
        (EMPTY, ABSENT, ABSENT, {}, Verdict()),
        (EMPTY, ABSENT, ABSENT, {"wiped": "a"}, Verdict()),
        (EMPTY, ABSENT, ABSENT, {"wiped": "ab"}, LOST),
        (EMPTY, ABSENT, ABSENT, {"wiped": "ab", "had_writer": False}, Verdict()),
        (EMPTY, ABSENT, ABSENT, {"now_ns": 2 * DELETED_KEEP_S * 10**9}, LOST),
        (EMPTY, ABSENT, ABSENT, {"now_ns": 2 * DELETED_KEEP_S * 10**9, "had_writer": False}, Verdict()),
        (EMPTY, ABSENT, ABSENT, {"now_ns": 9 * DELETED_KEEP_S * 10**9, "backup_ns": 8 * DELETED_KEEP_S * 10**9}, Verdict()),
        (EMPTY, ABSENT, ABSENT, {"now_ns": 9 * DELETED_KEEP_S * 10**9, "backup_ns": 7 * DELETED_KEEP_S * 10**9}, LOST),
        (EMPTY, ABSENT, DELETED, {"wiped": "a", "had_writer": False}, LOST),
        (EMPTY, DROPPED, ABSENT, {}, Verdict(("a",))),
        (EMPTY, ABSENT, OLD, {"wiped": "a"}, Verdict((), 900, 2)),
        (FILE, ABSENT, ABSENT, {"wiped": "a", "had_writer": False}, LOST),
        (FILE, ABSENT, ABSENT, {"wiped": "ab"}, LOST),
        (FILE, ABSENT, ABSENT, {"wiped": "ab", "has_equal_replica": True}, Verdict()),
        (FILE, ABSENT, UNKNOWN, {"wiped": "ab"}, Verdict()),
        (FILE, DELETED, OLD, {}, Verdict(("a",))),  # one object server's word destroys no other replica
    ],
)
def test_a_file_without_columns_is_empty_only_if_nothing_suggests_a_loss(inode, a, b, circumstances, verdict):
    assert judge(inode, TWO, [[a], [b]], (100, 200), **{"had_writer": True} | circumstances) == verdict


def test_a_file_that_only_snapshots_have_is_lost_and_its_layout_still_catches_up():
    kept = ColumnState("there", 4, 1, 150, 9, unlinked_epoch=160)
    assert judge(FILE, TWO, [[DELETED], [kept]], (100, 200), had_writer=False) == Verdict(("a",), 4, 1, 9, True, True)
    assert judge(FILE, TWO, [[UNKNOWN], [ColumnState("unknown", unlinked_epoch=160)]], (100, 200), had_writer=False) == KEPT
    assert not judge(FILE, TWO, [[kept], [kept]], (300, 400), had_writer=False).is_lost, "it was in use after that deletion"


@pytest.mark.parametrize(
    ("a", "b", "verdict"), [(OLD, OLD, KEPT), (DROPPED, OLD, KEPT._replace(outdated=("a",))), (DROPPED, DROPPED, LOST)]
)
def test_a_second_restore_follows_the_replicas_of_an_unlinked_file_and_does_not_revive_it(a, b, verdict):
    inode = msgspec.structs.replace(FILE, flags=model.LOST | model.UNLINKED)
    assert judge(inode, TWO, [[a], [b]], (100, 200), had_writer=False) == verdict


def test_a_start_skips_exactly_the_epochs_that_the_store_has_not_given():
    world, first, second = World(), 100 * EPOCHS_A_SECOND, 200 * EPOCHS_A_SECOND
    world.run(do.Begin((BORN_S + 100) * 1000))
    world.run(do.Epochs(first + 7))
    world.run(do.Begin((BORN_S + 200) * 1000))
    assert history.read(world.kv).gaps[-1] == (first + 6, second)
    assert world.kv.get(schema.FORMAT_KEY) != schema.OWNERS, "older core nodes can still follow"
    world.run(do.Restored((first + 6, second)))
    world.run(do.Begin((BORN_S + 300) * 1000))
    assert (history.read(world.kv).forgotten, world.kv.get(schema.FORMAT_KEY)) == ((first + 6, second), schema.OWNERS)
    world.run(do.Restored(None))
    assert history.read(world.kv).forgotten is None


@pytest.mark.parametrize("seed", range(20))
def test_no_given_epoch_is_in_a_gap_whichever_release_leads_or_applies_the_log(seed):
    """Release 0.5 logs 65,536 epochs at a time, and leaves the history as it finds it."""
    world, chance, now_ms, given = World(), Random(seed), (BORN_S + 100) * 1000, []

    def run(command):
        before = world.kv.get(schema.HISTORY)
        world.run(command)
        if chance.random() < 0.3:  # release 0.5 has applied it
            world.kv.put(schema.HISTORY, before or b"\x90")
        return schema.unpack64(world.kv.get(schema.EPOCH))

    for _start in range(30):
        now_ms += chance.choice((0, 1, 500, 60_000))
        epoch, is_old = run(do.Begin(now_ms)), chance.random() < 0.3
        if not is_old:
            epoch = run(do.Epochs(epoch + history.SKIPPED_MIN, skips=True))
        for count in range(chance.randrange(3)):
            if not (is_old and count):
                run(do.Epochs(epoch + (65536 if is_old else 2)))
            epoch += 1
            given.append(epoch)
        assert not [one for one in given for low, high in history.read(world.kv).gaps if low < one <= high]
    assert history.read(world.kv).gaps


def test_the_proof_of_a_restore_outlasts_writes_under_the_restored_server():
    witness = Witness()
    for epoch in (10, 12, 11, 12 + LEAP, 13 + LEAP):
        witness.note(Capability("vo", "n1", "", "", 1, "w", epoch, 1, 0, 0), b"%d" % epoch)
    assert (witness.proofs("n1"), witness.proofs("n2")) == ([b"12", b"%d" % (13 + LEAP)], [])


def test_a_removed_snapshot_stays_removed_when_an_older_directory_returns():
    def record(*numbers):
        places = tuple(SnapshotPlace(number, 50 + number) for number in numbers)
        return VolumeRecord(name="v", id=9, mrc="n1", owner="alice", snapshots=places, snapshots_until=max(numbers))

    witness = Witness()
    for numbers in ((1, 2), (2, 4), (1, 2, 3)):
        witness.note_volumes([record(*numbers)])
    assert [number for number in range(1, 7) if witness.is_removed(9, number)] == [1, 3]
    witness.note_volumes([record(1, 2, 3, 5)])
    assert [number for number in range(1, 7) if witness.is_removed(9, number)] == [1, 3, 4]
