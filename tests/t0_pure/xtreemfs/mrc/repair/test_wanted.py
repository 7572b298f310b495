"""Which files lack copies, and which come first."""

from __future__ import annotations

import itertools
from random import Random

from xtreemos.xtreemfs.model import COPIES_MAX, Layout, OsdRecord, Replica
from xtreemos.xtreemfs.mrc.repair.wanted import Fleet, Lack, Row, Wanted, lack_of


def fleet(*, silent="", lost="", leaving="", there="abcde"):
    records = {osd: OsdRecord(node=osd, address="", state="away", leaving=osd in leaving) for osd in there}
    return Fleet(records, silent, lost)


def layout(*copies):
    return Layout(1, 1 << 20, tuple(Replica(tuple(osds)) for osds in copies))


def test_a_file_lacks_a_copy_when_its_machine_is_lost_or_goes_but_not_when_it_is_silent_for_a_moment():
    both = layout("a", "b")
    assert lack_of(both, 2, fleet()) is None
    assert lack_of(both, 2, fleet(silent="b")) is None
    assert lack_of(both, 2, fleet(silent="b", lost="b")) == Lack(1, 1, ("b",))
    assert lack_of(both, 2, fleet(there="acd")) == Lack(1, 1, ("b",)), "it has left the VO"
    assert lack_of(both, 2, fleet(leaving="b")) == Lack(2, 1, ("b",))
    assert lack_of(layout("a"), 2, fleet()) == Lack(1, 1, ()), "the wish was raised"
    assert lack_of(layout("ab", "cd"), 2, fleet(lost="d")) == Lack(1, 1, ("c", "d")), "a striped copy is whole or none"


def test_the_only_copy_moves_without_hurry_and_a_lost_one_cannot():
    assert lack_of(layout("a"), 1, fleet(leaving="a")) == Lack(COPIES_MAX, 1, ("a",))
    assert lack_of(layout("a"), 1, fleet(lost="a")) is None
    assert lack_of(layout("a", "b"), 2, fleet(silent="ab", lost="ab")) is None


def test_a_copy_for_which_there_is_no_machine_is_lacked_when_one_comes():
    assert lack_of(layout("a"), 2, fleet(there="a")) is None
    assert lack_of(layout("a", "b"), 3, fleet(there="ab")) is None
    assert lack_of(layout("a", "b"), 3, fleet(there="abc")) == Lack(2, 1, ())
    assert lack_of(layout("ab"), 2, fleet(there="abc")) is None
    assert lack_of(layout("a", "b"), 2, fleet(there="ab", lost="b")) == Lack(1, 1, ("b",)), "that machine is still in the VO"


def test_one_of_two_machines_may_leave_and_the_last_one_may_not():
    assert lack_of(layout("a", "b"), 2, fleet(there="ab", leaving="b")) == Lack(COPIES_MAX, 0, ("b",))
    assert lack_of(layout("a"), 2, fleet(there="a", leaving="a")) == Lack(COPIES_MAX, 1, ("a",))


def test_no_copy_is_given_up_while_another_cannot_be_read():
    three = layout("a", "b", "c")
    assert lack_of(three, 2, fleet(leaving="c")) == Lack(3, 0, ("c",))
    assert lack_of(three, 2, fleet(leaving="c", silent="b")) is None


def test_files_with_fewest_copies_come_first_then_small_ones():
    random = Random(3)
    for _ in range(50):
        wanted, rows = Wanted(), {}
        for ino in random.choices(range(40), k=100):
            rows[ino] = Row(random.randrange(1, 4), random.randrange(5), ino)
            wanted.note(rows[ino])
            if random.random() < 0.2:
                taken = wanted.take()
                assert taken == min(rows.values())
                del rows[taken.ino]
        assert len(wanted) == len(rows)
        assert list(itertools.takewhile(bool, iter(wanted.take, None))) == sorted(rows.values())
        assert wanted.take() is None
