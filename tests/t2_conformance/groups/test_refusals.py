"""An object that cannot be stored is refused when a member starts, and its callers hear why."""

from __future__ import annotations

import collections
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kits.fakedoor import FakeDoor
from xtreemos import replicated
from xtreemos.groups import calls, refusals
from xtreemos.groups.passive import member


@pytest.fixture(autouse=True)
def door(tmp_path, monkeypatch):
    for module, name in ((calls, "AGAIN_S"), (calls, "SILENCE_S"), (refusals, "LOOK_AGAIN_S"), (member, "BEAT_S")):
        monkeypatch.setattr(module, name, 0.05)
    with FakeDoor().open(tmp_path / "door.sock") as one:
        yield one


def votes(kind: str, start: type) -> type:
    class Votes:
        def __init__(self):
            self.count = start()

        def add(self, name):
            self.count[name] = self.count.get(name, 0) + 1
            return self.count[name]

        def spoil(self):
            self.count = collections.Counter(self.count)

    return replicated.replicated(kind=kind)(Votes)


@pytest.mark.parametrize("kind", ["active", "passive"])
def test_a_later_caller_hears_of_the_refusal_until_a_corrected_member_runs(kind):
    wrong, right = votes(kind, collections.Counter), votes(kind, dict)
    with pytest.raises(ValueError, match="is a Counter"):
        replicated.serve_for_ever(wrong, "sim.votes")
    with pytest.raises(ConnectionError, match=r"the members have ended: .* is a Counter"):
        wrong.at("sim.votes").add("a")

    def serve():
        with contextlib.suppress(PermissionError, ConnectionError):
            replicated.serve_for_ever(right, "sim.votes")

    threading.Thread(target=serve, daemon=True).start()
    log, note = calls.caller_of("sim.votes").log, None
    for entry in log.follow(0):
        if entry is not None and (note := refusals.reason_in(entry.data)) == "":
            break
    assert (note, right.at("sim.votes").add("a")) == ("", 2), "the call that was in the log counts"


def test_a_member_that_has_ended_stops_its_heartbeat_threads():
    with pytest.raises(refusals.Unstorable):
        replicated.serve_for_ever(votes("passive", collections.Counter), "sim.ended")
    for thread in threading.enumerate():
        if thread.name in ("_beat sim.ended", "_hear_beats sim.ended"):
            thread.join(30)
            assert not thread.is_alive()


def test_an_active_object_that_becomes_unstorable_is_refused_at_that_call_and_at_each_restart():
    kind = votes("active", dict)
    with ThreadPoolExecutor(1) as pool:
        serving = pool.submit(replicated.serve_for_ever, kind, "sim.votes")
        far = kind.at("sim.votes")
        assert [far.add("a") for _ in range(4)] == [1, 2, 3, 4]
        with pytest.raises(ConnectionError, match="is a Counter"):
            far.spoil()
        assert isinstance(serving.exception(), refusals.Unstorable)
    with pytest.raises(refusals.Unstorable):
        replicated.serve_for_ever(kind, "sim.votes")


@pytest.mark.parametrize("kind", ["active", "passive"])
@pytest.mark.parametrize(
    ("base", "methods"), [(dict, {}), (object, {"__getstate__": lambda _self: [1]})], ids=["dict", "no-setstate"]
)
def test_a_state_that_could_not_be_loaded_again_is_refused(kind, base, methods):
    with pytest.raises(refusals.Unstorable, match="a stored Board cannot be loaded"):
        replicated.serve_for_ever(replicated.replicated(kind=kind)(type("Board", (base,), methods)), "sim.board")
