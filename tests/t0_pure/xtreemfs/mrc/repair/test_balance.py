"""Which copies move to emptier object servers."""

from __future__ import annotations

from random import Random

from xtreemos.xtreemfs.model import Layout, OsdRecord, Replica
from xtreemos.xtreemfs.mrc.repair.balance import GAP, Balance, Move
from xtreemos.xtreemfs.mrc.repair.wanted import Fleet

GIB = 1 << 30


def record(node, used, given=100, **more):
    return OsdRecord(node=node, address="", total_bytes=given * GIB, free_bytes=(given - used) * GIB, used_bytes=used * GIB, **more)


def layout(*copies):
    return Layout(1, 1 << 20, tuple(Replica(tuple(osds)) for osds in copies))


def moves(records, *copies, size=1, silent=""):
    balance = Balance(Fleet({one.node: one for one in records}, silent), 1)
    balance.offer(7, layout(*copies), size * GIB, "owner")
    return balance.moves


def test_the_copy_that_is_not_the_near_one_moves_to_the_emptiest():
    records = [record("a", 60), record("b", 50), record("c", 20), record("d", 0)]
    assert moves(records, "a", "b") == [Move(7, "b", "d")]
    assert moves(records, "a", "d") == [Move(7, "a", "c")]


def test_nothing_moves_for_little_or_too_far():
    assert not moves([record("a", 50), record("b", 41)], "a")
    assert not moves([record("a", 50), record("b", 0)], "a", size=26)
    assert not moves([record("a", 50), record("b", 5, given=10)], "a"), "what counts is the part of what an owner gives"


def test_nothing_moves_to_who_takes_nothing_or_while_a_copy_is_out_of_reach():
    assert not moves([record("a", 50), record("b", 0, state="away")], "a")
    assert not moves([record("a", 50), record("b", 0)], "a", silent="b")
    assert not moves([record("a", 50), record("b", 50), record("c", 0)], "a", "b", silent="a")
    assert not moves([record("a", 50), record("b", 50), record("c", 0), record("d", 0)], "ab"), "a striped file"


def test_copies_do_not_move_to_one_owner():
    records = [record("a", 5, owner="x"), record("b", 50, owner="y"), record("c", 0, owner="x")]
    assert not moves(records, "a", "b")
    assert moves([*records, record("d", 9, owner="z")], "a", "b") == [Move(7, "b", "d")]


def test_several_planners_fill_a_new_machine_and_come_to_rest():
    for seed in range(20):
        random = Random(seed)
        given = {osd: random.randrange(300, 600) for osd in "abcde"}
        files = {ino: random.sample("abcd", 2) for ino in range(300)}
        for _round in range(30):
            used = {osd: sum(osd in held for held in files.values()) for osd in given}
            fleet = Fleet({osd: record(osd, used[osd], given[osd]) for osd in given})
            plans = [Balance(fleet, 3) for _ in range(3)]
            for ino, held in files.items():
                plans[ino % 3].offer(ino, layout(*held), GIB, "owner")
            for move in (planned := [move for plan in plans for move in plan.moves]):
                files[move.ino] = [move.target if osd == move.source else osd for osd in files[move.ino]]
            if not planned:
                break
        fullness = [used[osd] / given[osd] for osd in given]
        assert (planned, max(fullness) - min(fullness) <= GAP + 1e-9) == ([], True), seed
        assert all(len(set(held)) == 2 for held in files.values())
