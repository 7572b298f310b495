"""When wishes are sent: those of few threads at once, those of a crowd in rounds."""

from __future__ import annotations

from queue import SimpleQueue

from xtreemos.groups import rounds

WAIT_S = 30.0


def taking(text, *wishes):
    return lambda: (text, list(wishes))


def crowd(monkeypatch, round_s):
    """Return rounds of which one is on its way, with wishes 0 and 1, and where they write."""
    monkeypatch.setattr(rounds, "ROUND_S", round_s)
    written = SimpleQueue()
    ours = rounds.Rounds(written.put)
    for wish in range(2 * rounds.CROWD):
        ours.begin(wish)
    ours.send(taking(b"first", 0, 1))
    assert written.get(timeout=WAIT_S) == b"first"
    return ours, written


def test_few_wishes_are_sent_at_once():
    written = []
    ours = rounds.Rounds(written.append)
    for wish in range(rounds.CROWD - 1):
        ours.begin(wish)
        ours.send(taking(b"%d" % wish, wish))
        assert len(written) == wish + 1


def test_a_round_waits_for_the_answers_of_the_last_and_has_all_groups(monkeypatch):
    ours, written = crowd(monkeypatch, 10 * WAIT_S)
    ours.send(taking(b"a", 2))
    ours.end(0)
    ours.send(taking(b"b", 3))
    ours.send(taking(b"call of a member", 99), at_once=True)
    assert written.get_nowait() == b"call of a member"
    ours.end(1)
    assert written.get(timeout=WAIT_S) == b"ab"


def test_a_log_that_stands_still_holds_up_others_for_a_moment_only(monkeypatch):
    ours, written = crowd(monkeypatch, 0.01)
    ours.send(taking(b"other group", 2))
    assert written.get(timeout=WAIT_S) == b"other group"
