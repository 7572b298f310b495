"""Who may answer: a primary by its standbys' word, a standby after their promise has ended."""

from __future__ import annotations

import pytest

from xtreemos.xtreemfs.model import Era
from xtreemos.xtreemfs.mrc.group.machine import Follower, Primary
from xtreemos.xtreemfs.mrc.group.model import (
    RIGHT_S,
    SILENT_S,
    STEADY_S,
    STILL_S,
    STUCK_S,
    TAKE_S,
    TRY_S,
    HangUp,
    Joined,
    Left,
    Reached,
    Record,
    Recorded,
    Tick,
    Unrecorded,
    Verdict,
    judge,
    shared,
)

BOTH = frozenset({"b", "c"})


def grouped() -> Primary:
    """A primary with two standbys that have everything up to command 10; the time is 10."""
    primary = Primary((), 10, 0.0)
    for node in sorted(BOTH):
        assert primary.on(Joined(node, 10), 0.0) == []
        assert primary.on(Reached(node, fit=True), 0.0) == []
    say(primary, 0.1)
    assert primary.on(Tick(), 1.0) == [], "they are not there for long enough"
    say(primary, 1.0)
    assert primary.on(Tick(), 0.1 + STEADY_S) == [Record(BOTH)]
    assert primary.on(Recorded(BOTH), 3.0) == []
    say(primary, 10.0)
    return primary


def say(primary: Primary, now_s: float, *nodes: str, have: int | None = None) -> None:
    beat = primary.ask(now_s)
    for node in nodes or sorted(BOTH):
        primary.heard(node, primary.last if have is None else have, beat, now_s)


def test_who_is_alone_answers_for_ever():
    primary = Primary((), 5, 0.0)
    assert primary.may_answer(1e9)
    assert primary.safe(5) == 5


def test_a_primary_stops_when_one_standby_is_silent_and_goes_on_when_that_is_none_any_more():
    primary = grouped()
    for now_s in (11.0, 12.0):
        say(primary, now_s, "b")
    assert primary.may_answer(10.0 + RIGHT_S - 0.01)
    assert not primary.may_answer(10.0 + RIGHT_S)
    assert primary.on(Tick(), 10.1 + SILENT_S) == [HangUp("c", "does not answer"), Record(frozenset())], "one alone could take nobody's place"
    say(primary, 13.0, "b")
    assert not primary.may_answer(13.0), "the directory has not answered"
    assert primary.on(Unrecorded(), 13.0) == [Record(frozenset())]
    assert not primary.may_answer(13.0)
    assert primary.on(Recorded(frozenset()), 13.1) == []
    assert primary.may_answer(1e9)


def test_nothing_is_safe_that_a_standby_lacks_or_a_copy_that_was_whole():
    primary = grouped()
    primary.last = 20
    say(primary, 10.1, "b", have=20)
    assert primary.safe(20) == 10
    say(primary, 10.2, "c", have=15)
    assert primary.safe(20) == 15
    assert primary.safe(12) == 12
    assert primary.on(Left("c"), 10.3) == [Record(frozenset())]
    assert primary.safe(20) == 15, "until that is written down it may take our place"
    primary.on(Recorded(frozenset()), 10.4)
    assert primary.safe(20) == 20
    primary.last = 21
    assert primary.safe(21) == 20, "b is a copy still"
    primary.on(Left("b"), 10.5)
    assert primary.safe(21) == 21, "and nobody asks the directory about a copy"


def test_a_copy_becomes_a_standby_although_there_is_always_something_new():
    primary = Primary((), 1000, 0.0)
    for node in sorted(BOTH):
        primary.on(Joined(node, 0), 0.0)
        primary.on(Reached(node, fit=True), 0.0)
    asked = []
    for at in range(1, 60):
        now_s = at * 0.1
        beat, last = primary.ask(now_s), primary.last
        primary.last += 50
        for node in sorted(BOTH):
            primary.heard(node, min(last, 100 * at), beat, now_s)
        asked += primary.on(Tick(), now_s)
        if asked:
            break
    assert asked == [Record(BOTH)]


def test_a_copy_that_answers_and_brings_nothing_to_its_disk_is_given_up_late():
    primary = grouped()
    primary.last = 11
    now_s = 10.0
    while now_s < 10.0 + STUCK_S:
        now_s += 0.5
        say(primary, now_s, "b")
        say(primary, now_s, "c", have=10)
        assert primary.on(Tick(), now_s) == []
    assert HangUp("c", "brings nothing to its disk") in primary.on(Tick(), now_s + 0.1)


def test_what_the_directory_may_have_taken_counts_until_it_says_otherwise():
    primary = Primary((), 0, 0.0)
    for node in BOTH:
        primary.on(Joined(node, 0), 0.0)
        primary.on(Reached(node, fit=True), 0.0)
    say(primary, 0.0)
    assert primary.on(Tick(), STEADY_S) == [Record(BOTH)]
    say(primary, STEADY_S)
    assert primary.on(Unrecorded(definite=True), 2.5) == [Record(BOTH)]
    assert primary.on(Unrecorded(), 3.0) == [Record(BOTH)]
    assert not primary.may_answer(STEADY_S + RIGHT_S)
    assert primary.on(Left("b"), 5.0) == []
    assert primary.on(Unrecorded(), 5.0) == [Record(frozenset())]
    say(primary, 5.0, "c")
    assert not primary.may_answer(5.0)
    primary.on(Recorded(frozenset()), 5.1)
    assert primary.may_answer(5.1)


def test_what_the_directory_has_certainly_not_taken_does_not_count():
    primary = Primary((), 0, 0.0)
    for node in BOTH:
        primary.on(Joined(node, 0), 0.0)
        primary.on(Reached(node, fit=True), 0.0)
    say(primary, 0.0)
    assert primary.on(Tick(), STEADY_S) == [Record(BOTH)]
    for node in BOTH:
        primary.on(Left(node), STEADY_S)
    assert not primary.may_answer(9.0)
    assert primary.on(Unrecorded(definite=True), 9.0) == []
    assert primary.may_answer(9.0)


def test_a_primary_that_starts_again_waits_for_its_standbys_and_then_for_the_directory():
    primary = Primary(BOTH, 10, 0.0)
    assert not primary.may_answer(0.0)
    assert primary.safe(10) == 0
    assert primary.on(Tick(), 0.5) == []
    assert primary.on(Joined("b", 8), 0.5) == []
    say(primary, 0.6, "b", have=9)
    assert primary.safe(10) == 0
    assert primary.on(Tick(), SILENT_S + 0.1) == [Record(frozenset())]


def test_a_primary_that_starts_again_tells_the_directory_anew_who_its_standbys_are():
    primary = Primary(BOTH, 10, 0.0)
    assert primary.on(Joined("b", 10), 0.2) == []
    assert primary.on(Joined("c", 10), 0.3) == [Record(BOTH)]
    say(primary, 0.3)
    assert primary.may_answer(0.4), "they answer for themselves, whatever the directory does"


def test_a_word_of_an_old_connection_changes_nothing():
    primary = grouped()
    primary.on(Left("c"), 10.1)
    primary.heard("c", 99, primary.ask(10.2), 10.2)
    primary.heard("stranger", 99, 1, 10.2)
    assert not primary.heard_all(primary.beat)
    assert primary.copies == {"b": True}


def test_a_standby_waits_for_the_end_of_its_promise_then_for_its_turn():
    standby = Follower(0.0)

    def due(now_s: float, node: str = "b", standbys: tuple[str, ...] = ("b", "c")) -> bool:
        return standby.is_due(node, standbys, now_s)

    times = [at / 2 for at in range(1, 12)]
    assert not any(due(now_s) for now_s in times if now_s < TAKE_S)
    assert due(TAKE_S)
    assert not due(TAKE_S, "c")
    assert not due(TAKE_S, "d")
    standby.hear(3.2)
    assert not due(3.5)
    standby.release()
    assert due(3.6)
    standby.hear(3.7)
    assert not due(3.8)


def test_a_standby_that_stood_still_itself_begins_to_wait_anew():
    standby = Follower(0.0)
    assert not standby.is_due("b", ("b",), 100.0)
    for at in range(1, 6):
        assert not standby.is_due("b", ("b",), 100.0 + at * 0.5)
    assert standby.is_due("b", ("b",), 100.0 + TAKE_S)
    assert STILL_S < TAKE_S
    assert standby.heard_s == 0.0, "no session was renewed meanwhile"


def test_a_long_try_that_failed_is_repeated_soon_and_gives_a_dead_client_no_more_time():
    standby = Follower(0.0)
    assert [standby.is_due("b", ("b",), at / 2) for at in range(1, 7)][-1]
    standby.tried(6.0)
    assert not standby.is_due("b", ("b",), 6.0 + TRY_S / 2)
    assert standby.is_due("b", ("b",), 6.0 + TRY_S)
    assert standby.heard_s == 0.0


A1, A2, B3, C3 = Era(0, 100, 1), Era(0, 200, 50), Era(1, 300, 80), Era(2, 301, 70)


@pytest.mark.parametrize(
    ("ours", "last", "theirs", "their_last", "same"),
    [
        ((A1,), 10, (), 0, 0),
        ((A1,), 10, (A1,), 7, 7),
        ((A1,), 10, (A1,), 17, 10),
        ((A1, A2), 60, (A1,), 70, 49),
        ((A1, A2, B3), 90, (A1, A2, C3), 75, 69),
        ((B3,), 90, (A1, A2), 75, None),
        ((), 90, (A1, A2), 75, None),
    ],
)
def test_logs_are_the_same_up_to_where_another_era_begins(ours, last, theirs, their_last, same):
    assert shared(ours, last, theirs, their_last) == same


def test_who_has_for_good_what_the_log_lacks_gets_a_copy_only_from_a_later_term():
    assert judge((A1, A2), 60, (A1,), 55, 40) == Verdict("log", 49)
    assert judge((A1, A2, B3), 90, (A1, A2), 85, 82) == Verdict("copy")
    assert judge((A1, A2), 60, (A1, A2), 85, 82) == Verdict("lost"), "this server's store was put back from a copy"
    assert judge((Era(0, 900, 1),), 1, (A1, A2), 85, 82) == Verdict("lost"), "or its disk is new"
    assert judge((Era(0, 900, 1),), 1, (), 0, 0) == Verdict("log", 0)
