"""A job is saved only when CRIU can seize all its threads."""

from unittest.mock import Mock

from xtreemos.foundation.jobd import checkpoint_and_migration
from xtreemos.foundation.jobd.checkpoint_and_migration import Hold, Wanted


def test_a_frozen_thread_that_is_still_entering_vfork_is_awaited_and_then_thawed(monkeypatch):
    states, timers = [{"R", "S"}, {"D", "S"}, {"S"}], []
    monkeypatch.setattr(checkpoint_and_migration, "_thread_states", lambda _group: states.pop(0))
    loop, cgroups, connection = Mock(call_later=lambda _delay_s, call: timers.append(call)), Mock(), Mock(channels={})
    Hold(loop, Mock(), cgroups, Mock(ended=False), Wanted("j", "images", 1, hides=True), (connection, 1)).begin()
    assert (cgroups.thaw.call_count, connection.send.call_count) == (0, 0)
    timers.pop()()
    assert (cgroups.thaw.call_count, connection.send.call_count) == (1, 0)
    timers.pop()()
    assert (cgroups.freeze.call_count, connection.send.call_args.args[2]) == (2, {"type": "frozen"})
