"""Members of a passive group against a door in this process."""

from __future__ import annotations

import contextlib
import secrets
import threading

import pytest

from kits.fakedoor import FakeDoor
from xtreemos import replicated
from xtreemos.groups import copies
from xtreemos.groups.passive import member

WAIT_S = 30.0
stall, stalled, go_on = (threading.Event() for _ in range(3))


@replicated.replicated(kind="passive")
class Tickets:
    def __init__(self):
        self.given = []

    def draw(self):
        ticket = secrets.token_hex(4)
        self.given.append(ticket)
        if stall.is_set():
            stall.clear()
            stalled.set()
            assert go_on.wait(WAIT_S)
        return ticket

    def keep(self, size):
        self.kept = "x" * size if size else threading.Lock()

    def all(self):
        return self.given, len(getattr(self, "kept", ""))


@pytest.fixture
def door(tmp_path, monkeypatch):
    """With two members, as threads."""

    def serve():
        with contextlib.suppress(PermissionError, ConnectionError):
            replicated.serve_for_ever(Tickets, "sim.tickets")

    monkeypatch.setattr(member, "BEAT_S", 0.2)
    monkeypatch.setattr(copies, "JITTER_S", 0.0)
    members = [threading.Thread(target=serve, daemon=True) for _ in range(2)]
    with FakeDoor().open(tmp_path / "door.sock") as one:
        for thread in members:
            thread.start()
        yield one
    for thread in [*members, *(one for one in threading.enumerate() if one.name == "snapshot")]:
        thread.join(WAIT_S)


def test_a_primary_that_was_passed_over_saves_nothing_of_the_call_that_it_was_in(door):
    tickets = Tickets.at("sim.tickets")
    heard = [tickets.draw() for _ in range(20)]
    stall.set()
    door.losing = lambda topic: ".beat." in topic and not go_on.is_set()
    heard.append(tickets.draw())
    assert stalled.is_set(), "the other member has answered"
    go_on.set()
    door.cut()
    heard += [tickets.draw() for _ in range(20)]
    assert tickets.all()[0] == heard


def test_a_call_whose_state_cannot_be_saved_is_undone(door):
    tickets = Tickets.at("sim.tickets")
    tickets.keep(1 << 20)
    with pytest.raises(ValueError, match="undone: the object would have more than"):
        tickets.keep(9 << 20)
    with pytest.raises(TypeError, match=r"undone.*only numbers, text"):
        tickets.keep(0)
    assert tickets.all() == ([], 1 << 20)


def test_a_kind_that_is_none_is_refused():
    with pytest.raises(ValueError, match="none of the kinds active, passive, restart"):
        replicated.replicated(kind="lazy")
    with pytest.raises(TypeError, match="no method step"):
        replicated.replicated(kind="restart")(type("Idle", (), {}))
