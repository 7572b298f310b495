"""A passive group's log: whoever takes over whenever, and whatever is lost or repeated, each call counts once and a deposed primary writes nothing."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.groups.passive import machine
from xtreemos.groups.passive.machine import Passive
from xtreemos.infra.log import wire
from xtreemos.infra.log.machine import Ledger, Wishes

VALUES = st.recursive(
    st.none() | st.integers() | st.text('ab"$', max_size=5),
    lambda inner: st.lists(inner) | st.dictionaries(st.text("ab$", max_size=2), inner),
    max_leaves=8,
)


class Log:
    """Records, and the answers that they gave."""

    def __init__(self):
        self.state = Passive()
        self.ledger = Ledger(self.state)
        self.answers = {}

    def append(self, record):
        for client, number, answer, _again in self.ledger.apply(self.ledger.seq + 1, wire.dump_records([record])):
            assert self.answers.setdefault((client, number), answer) == answer, "an answer never changes"

    def order(self, wishes, body):
        number = wishes.add(body)
        self.append(wishes.record(number))
        wishes.hear(number)
        return self.answers.get((wishes.client, number), (False, None))[1]


@given(st.lists(VALUES, min_size=1, max_size=4))
def test_the_state_follows_by_edits(states):
    log, member = Log(), Wishes("0.m")
    assert log.order(member, machine.lead("m", 0))
    for state in states:
        assert all(log.order(member, one) for one in machine.save(log.state.epoch, [], log.state.parts, machine.split(state)))
        assert machine.join(log.state.parts) == state


def test_a_small_change_of_a_large_state_is_a_small_record():
    before = {"count": 1, "rows": list(range(200_000))}
    after = {"count": 2, "rows": [*before["rows"][:5000], -1, *before["rows"][5000:]]}
    assert len(machine.save(1, [], None, machine.split(before))) > 1
    assert len(wire.dump(machine.save(1, [], machine.split(before), machine.split(after)))) < 200


@pytest.mark.parametrize(
    "body",
    [
        {},
        {"lead": 1, "after": 1},
        *({"epoch": 1, "piece": text, "last": True} for text in ("[", "[[],[]]", '[[[true,""]],{}]', '[[],{"a":[0,1,0]}]')),
    ],
)
def test_nonsense_changes_nothing(body):
    log, member = Log(), Wishes("0.m")
    log.order(member, machine.lead("m", 0))
    before = wire.dump(log.state.dump())
    assert log.order(member, body) is False
    assert wire.dump(log.state.dump()) == before


def test_only_so_many_calls_wait(monkeypatch):
    monkeypatch.setattr(machine, "WAITING_MAX", 2)
    log, caller = Log(), Wishes("0.c")
    assert [log.order(caller, ["add"]) for _ in range(3)] == [None, None, machine.FULL[1]]


def member(log, rng, name):
    """Takes over at random, and appends a random mark to a list for each call. Yields wherever it may be paused."""
    wishes = Wishes(f"0.{name}")
    while True:
        after = log.state.epoch
        yield
        if not log.order(wishes, machine.lead(name, after)):
            continue
        epoch, saved, counts = log.state.epoch, log.state.parts, True
        marks = machine.join(saved)["marks"] if saved else []
        while counts:  # it does not even look whether it is the primary still
            answers = []
            for _client, _number, call in log.state.waiting[: rng.randrange(4)]:
                marks.append([call[0], rng.random()])
                answers.append((True, wire.dump_text(marks[-1])))
            parts = machine.split({"marks": marks})
            for order in machine.save(epoch, answers, saved, parts):
                yield
                counts = counts and log.order(wishes, order)
            saved = parts


def run(seed):
    rng, log, caller = random.Random(seed), Log(), Wishes("0.c")
    members = [member(log, rng, name) for name in "xyz"]
    numbers = [caller.add([number]) for number in range(1, 31)]
    while unanswered := [one for one in numbers if ("0.c", one) not in log.answers]:
        log.append(caller.record(rng.choice(rng.choice([numbers, unanswered]))))
        running = rng.choice(members)
        for _ in range(rng.randrange(12)):
            next(running)
        if rng.random() < 0.1:
            log.ledger.cut()
    told = [wire.load_text(log.answers["0.c", one][1]) for one in numbers]
    assert [mark[0] for mark in told] == numbers, "each got the answer to its own call"
    assert sorted(machine.join(log.state.parts)["marks"]) == told, "the state has all that was answered, once, and nothing else"


@pytest.mark.parametrize("seed", range(20))
def test_each_call_counts_once_whoever_takes_over(seed, monkeypatch):
    monkeypatch.setattr(machine, "PIECE_CHARS", 80)
    run(seed)


def test_without_epochs_a_deposed_primary_does_harm(monkeypatch):
    """The faults are strong enough to show a broken rule."""
    take = Passive.take

    def anyhow(state, record, seq):
        return take(
            state, record._replace(body={**record.body, "epoch": state.epoch}) if isinstance(record.body, dict) else record, seq
        )

    monkeypatch.setattr(Passive, "take", anyhow)
    with pytest.raises((AssertionError, ValueError)):
        [run(seed) for seed in range(20)]
