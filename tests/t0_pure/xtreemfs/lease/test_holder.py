"""The client's side of leases, event by event."""

from xtreemos.xtreemfs.lease import holder
from xtreemos.xtreemfs.lease.holder import Holder
from xtreemos.xtreemfs.lease.holder_model import (
    Ask,
    AskFailed,
    Begin,
    Cancel,
    Cleaned,
    Connected,
    Cut,
    Dirtied,
    End,
    Fail,
    FailDirty,
    Flush,
    Flushed,
    GaveUp,
    Give,
    Go,
    Granted,
    Idle,
    Invalidate,
    Invalidated,
    Opened,
    Opening,
    OpenSession,
    Pin,
    Recalled,
    Released,
    RenewAnswered,
    Reopen,
    Rest,
    Resume,
    SendForget,
    SendRelease,
    SendRenew,
    SessionOver,
    Stale,
    Suspend,
    Through,
    Tick,
    Vanished,
)
from xtreemos.xtreemfs.lease.model import LEASE_S, MARGIN_S, RENEW_S, Claim
from xtreemos.xtreemfs.lease.resting import AT_ONCE, IDLE_S, LOOK_S
from xtreemos.xtreemfs.model import Level

NONE, READ, WRITE = Level.NONE, Level.READ, Level.WRITE
F, D = 7, 1


class Driver:
    """A holder with a session, its clock, and the shortest way to say things."""

    def __init__(self):
        self.now = 100.0
        self.holder = Holder(self.now)
        self(Connected())
        self(Opened(self.now))

    def __call__(self, event):
        return self.holder.on(event, self.now)

    def grant(self, level, epoch=0, ino=F):
        return self(Granted(ino, level, epoch))

    def dirty(self, op=90):
        """A write is done under the lease, and not flushed."""
        self(Begin(op, F, WRITE))
        self(End(op, dirty=True))


def go(op, epoch=0, *, direct=False):
    """Go, whatever the generation."""

    class Any(Go, frozen=True):
        def __eq__(self, other):
            return (other.op, other.epoch, other.direct) == (op, epoch, direct)

        __hash__ = None

    return Any(op, epoch, direct, 0)


def release(level, seq=0, *, pin=False, through=NONE, epoch=0, unsure=False, ino=F):
    return SendRelease(ino, level, seq, pin, through, epoch, unsure)


def test_an_operation_waits_for_the_lease_it_needs_and_asks_once():
    client = Driver()
    assert client(Begin(1, F, READ)) == [Ask(F, READ)]
    assert client(Begin(2, F, READ)) == []
    assert client(Granted(F, READ, asked=True)) == [go(1), go(2)]
    assert client.holder.can(F, READ, client.now)
    assert client(Begin(3, F, WRITE)) == [Ask(F, WRITE)]
    assert client(Begin(4, F, READ)) == [go(4)]
    assert client(Granted(F, WRITE, 1, asked=True)) == [go(3, 1)]


def test_a_recall_is_flush_then_invalidate_then_release():
    client = Driver()
    client.grant(WRITE, 1)
    client.dirty()
    assert client(Recalled(5, F, NONE)) == [Flush(F)]
    assert client(Flushed(F)) == [Invalidate(F, NONE)]
    assert client(Invalidated(F)) == [release(NONE, 5, epoch=1)]
    assert client(Released(F)) == []
    assert client.holder.generation(F) == -1


def test_operations_are_served_during_a_recall_until_the_gate_closes_and_then_invalidated_again():
    client = Driver()
    client.grant(READ)
    client(Recalled(5, F, NONE))
    assert client(Begin(1, F, READ)) == [go(1)]
    assert client(Invalidated(F)) == []
    assert client(Begin(2, F, READ)) == []
    assert not client.holder.can(F, READ, client.now)
    assert client(End(1)) == [Invalidate(F, NONE, again=True)]
    assert client(Invalidated(F)) == [release(NONE, 5)]
    assert client(Released(F)) == [Ask(F, READ)]


def test_in_the_last_round_of_a_recall_who_needs_the_lease_waits_for_the_next():
    client = Driver()
    client.grant(WRITE, 1)
    client(Recalled(5, F, NONE))
    assert client.holder.can(F, WRITE, client.now), "served, so copies are dropped once more"
    assert not client.holder.is_last_round(F, stored=True)
    assert client(Invalidated(F)) == [Invalidate(F, NONE, again=True)]
    assert client.holder.is_last_round(F, stored=True)
    assert not client.holder.is_last_round(F, stored=False), "operations may be served still"
    assert client(Invalidated(F)) == [release(NONE, 5, epoch=1)]


def test_a_writer_that_never_stops_does_not_hold_up_a_recall():
    client = Driver()
    client.grant(WRITE, 1)
    client.dirty(1)
    assert client(Recalled(5, F, READ)) == [Flush(F)]
    client.dirty(2)
    assert client(Flushed(F)) == [Invalidate(F, READ)]
    client.dirty(3)
    assert client(Invalidated(F)) == [Flush(F)]
    assert client(Begin(4, F, WRITE)) == []
    assert client(Flushed(F)) == [Invalidate(F, READ, again=True)]
    assert client(Invalidated(F)) == [release(READ, 5, epoch=1)]


def writing_again() -> Driver:
    """A client that has to give WRITE back, and was written to while copies were dropped: the gate is closed, and what is new is being flushed."""
    client = Driver()
    client.grant(WRITE, 1)
    client.dirty()
    client(Recalled(5, F, NONE))
    client(Flushed(F))
    client.dirty()
    assert client(Invalidated(F)) == [Flush(F)]
    return client


def test_writes_that_programs_have_seen_go_once_before_the_lease_does():
    client = writing_again()
    assert client(Begin(1, F, WRITE)) == client(Begin(2, F, WRITE)) == []
    assert client(Flushed(F)) == [Invalidate(F, NONE, again=True)]
    assert client(Invalidated(F, seen=(1,))) == [go(1, 1)]
    assert client(End(1, dirty=True)) == [Flush(F)]
    assert client(Flushed(F)) == [Invalidate(F, NONE, again=True)], "it has left pages"
    assert client(Invalidated(F, seen=(2,))) == [release(NONE, 5, epoch=1)], "a writer that goes on does not hold up a recall"


def test_pages_that_the_invalidation_writes_back_are_taken_and_flushed():
    client = Driver()
    client.grant(WRITE, 1)
    assert client(Recalled(5, F, READ)) == [Invalidate(F, READ)]
    assert client(Begin(1, F, WRITE, writeback=True)) == [go(1, 1)]
    client(End(1, dirty=True))
    assert client(Invalidated(F)) == [Flush(F)]
    assert client(Flushed(F)) == [release(READ, 5, epoch=1)]
    assert client(Begin(2, F, WRITE, writeback=True)) == [Fail(2)]


def test_a_truncation_goes_while_copies_are_dropped_for_they_wait_for_it():
    client = writing_again()
    assert client(Begin(1, F, WRITE, cuts=True)) == [], "nothing waits for it"
    assert client(Flushed(F)) == [go(1, 1), Invalidate(F, NONE, again=True)]
    assert client(Begin(2, F, WRITE, cuts=True)) == [go(2, 1)]
    assert client(Begin(3, F, WRITE)) == client(Invalidated(F)) == []
    assert client(Begin(4, F, WRITE, cuts=True)) == client(End(1, dirty=True)) == [], "who goes on truncating does not hold up a recall"
    assert client(End(2, dirty=True)) == [Flush(F)]
    assert client(Flushed(F)) == [release(NONE, 5, epoch=1)]


def test_a_grant_is_good_for_one_operation_although_a_recall_is_on_its_heels():
    client = Driver()
    client(Begin(1, F, WRITE))
    assert client(Granted(F, WRITE, 3, asked=True)) == [go(1, 3)]
    client(Recalled(5, F, NONE))
    assert client(Invalidated(F)) == []
    assert client(End(1, dirty=True)) == [Flush(F)]


def test_names_go_without_the_directory_and_what_began_before_must_end():
    client = Driver()
    client.grant(READ, ino=D)
    client(Begin(1, D, READ))
    assert client(Recalled(5, D, READ, (b"x",))) == [Invalidate(D, READ, (b"x",))]
    assert client(Invalidated(D)) == []
    assert client(Begin(2, D, READ)) == [go(2)]
    assert client(End(1)) == [Invalidate(D, READ, (b"x",), again=True)]
    assert client(Invalidated(D)) == [release(READ, 5, ino=D)]


def test_recalls_that_come_meanwhile_are_the_next_round():
    client = Driver()
    client.grant(READ, ino=D)
    client(Recalled(5, D, READ, (b"x",)))
    assert client(Recalled(6, D, READ, (b"y",))) == []
    assert client(Recalled(7, D, READ, (b"z",))) == []
    client(Invalidated(D))
    assert client(Released(D)) == [Invalidate(D, READ, (b"y", b"z"))]
    assert client(Invalidated(D)) == [release(READ, 7, ino=D)]


def test_a_recall_of_what_we_do_not_have_is_answered_at_once():
    client = Driver()
    assert client(Recalled(5, F, NONE)) == [release(NONE, 5)]


def test_grants_that_cross_a_release_are_void():
    client = Driver()
    client.grant(READ)
    client(Begin(1, F, WRITE))
    client(Recalled(5, F, NONE))
    client(Invalidated(F))
    assert client(Granted(F, WRITE, 1, asked=True)) == []
    assert client.holder.level(F) == NONE
    assert client(Released(F)) == [Ask(F, WRITE)]
    assert client(Granted(F, WRITE, 2, asked=True)) == [go(1, 2)]


def test_grants_that_cross_a_forgetting_are_void():
    client = Driver()
    client.grant(READ)
    assert client(Give((F,))) == [SendForget((F,))]
    client.grant(READ)
    assert client.holder.level(F) == NONE
    client(Released(F))
    client.grant(READ)
    assert client.holder.level(F) == READ


def test_our_own_word_counts_until_the_release_is_answered():
    client = Driver()
    client.grant(WRITE, 4)
    client(Recalled(5, F, READ))
    client(Invalidated(F))
    assert (client.holder.epoch(F), client.holder.word_epoch(F)) == (0, 4)
    client(Released(F))
    assert client.holder.word_epoch(F) == 0


def test_the_session_counts_from_the_sending_of_what_was_answered():
    client = Driver()
    client.grant(READ)
    client.now += RENEW_S
    assert client(Tick()) == [SendRenew()]
    client.now += 5
    client(RenewAnswered(100.0 + RENEW_S))
    client.now = 100.0 + RENEW_S + LEASE_S - MARGIN_S - 0.1
    assert client.holder.can(F, READ, client.now)
    client.now += 0.2
    assert not client.holder.can(F, READ, client.now)
    assert client(Begin(1, F, READ)) == [Suspend()]
    assert client.holder.valid_s(client.now) == 0


def test_within_the_lease_a_cut_changes_nothing_and_everything_is_claimed():
    client = Driver()
    client.grant(WRITE, 2)
    client.dirty()
    client(Cut())
    assert client(Begin(1, F, READ)) == [go(1, 2)]
    client(Pin(F, on=True))
    assert client(Connected()) == [OpenSession((Claim(F, WRITE, 2, pin=True),))]
    assert client(Opened(client.now)) == []


def test_what_was_lost_is_told_dropped_and_asked_anew_afterwards():
    client = Driver()
    client.grant(WRITE, 2)
    client.dirty()
    before = client.holder.generation(F)
    client.now += LEASE_S
    assert client(Tick()) == [Suspend(), SendRenew()]
    assert client(SessionOver()) == [Reopen()]
    assert client(Begin(1, F, WRITE)) == []
    client(Connected())
    assert client(Opened(client.now, (F,))) == [FailDirty(F), Resume(), Invalidate(F, NONE)]
    assert client(Invalidated(F)) == [Ask(F, WRITE)]
    assert client.holder.generation(F) != before



def test_of_more_leases_than_a_message_has_room_for_those_are_given_up_that_nobody_needs(monkeypatch):
    monkeypatch.setattr(holder, "LEASES_PER_CLIENT_MAX", 2)
    client = Driver()
    client.grant(READ, ino=1)
    client.grant(WRITE, 2, ino=2)
    client.grant(READ, ino=3)
    client(Pin(3, on=True))
    client(Cut())
    assert client(Connected()) == [Invalidate(1, NONE), OpenSession((Claim(2, WRITE, 2), Claim(3, READ, pin=True)))]
    client(Opened(client.now))
    assert not client.holder.can(1, READ, client.now)
    assert client.holder.can(3, READ, client.now)


def test_a_right_to_write_beside_others_is_kept_before_a_lease_to_read(monkeypatch):
    monkeypatch.setattr(holder, "LEASES_PER_CLIENT_MAX", 1)
    client = Driver()
    client.grant(READ, ino=1)
    client(Granted(2, NONE, 2, shared=WRITE))
    client(Cut())
    assert client(Connected())[-1] == OpenSession((Claim(2, NONE, 2, shared=WRITE),))


def test_what_an_operation_wrote_under_a_lost_lease_is_void():
    client = Driver()
    client.grant(WRITE, 2)
    client(Begin(1, F, WRITE))
    client(Cut())
    client(Connected())
    client(Opened(client.now, (F,)))
    assert FailDirty(F) in client(End(1, dirty=True))


def test_a_release_that_may_be_lost_is_claimed_and_repeated():
    client = Driver()
    client.grant(WRITE, 2)
    client(Recalled(5, F, NONE))
    client(Invalidated(F))
    client(Cut())
    assert client(Connected()) == [OpenSession((Claim(F, WRITE, 2),))]
    assert client(Opened(client.now)) == [release(NONE, epoch=2)]


def test_a_renewal_answered_late_resumes_without_a_new_session():
    client = Driver()
    client.now += LEASE_S - MARGIN_S
    assert Suspend() in client(Tick())
    assert client(RenewAnswered(client.now - 2)) == [Resume()]


def test_a_session_that_the_mrc_ends_before_its_time_is_told_from_one_that_has_run_out():
    client = Driver()
    assert Suspend(early=True) in client(SessionOver())
    client = Driver()
    client.now += LEASE_S - MARGIN_S
    assert Suspend(early=False) in client(SessionOver())


def test_an_osd_that_saw_a_larger_epoch_means_the_lease_is_lost():
    client = Driver()
    client.grant(WRITE, 2)
    client.dirty()
    assert client(Stale(F, 1)) == []
    assert client(Stale(F, 2)) == [FailDirty(F), Invalidate(F, NONE)]


def test_one_who_gives_up_writing_gives_everything_back_and_is_fenced():
    client = Driver()
    client.grant(WRITE, 2)
    client.dirty()
    client(Recalled(5, F, READ))
    assert client(Flushed(F, ok=False)) == [FailDirty(F), Invalidate(F, NONE)]
    assert client(Invalidated(F)) == [release(NONE, 5, epoch=2, unsure=True)]
    client(Released(F))
    client.grant(WRITE, 3)
    assert client(GaveUp(F)) == [FailDirty(F), Invalidate(F, NONE)]


def test_after_writes_were_given_up_all_wait_until_the_mrc_knows_how_long_the_file_is():
    client = Driver()
    client.grant(WRITE, 2)
    assert client(GaveUp(F)) == [FailDirty(F), Invalidate(F, NONE)]
    assert client(Begin(1, F, WRITE)) == []
    assert not client.holder.can(F, READ, client.now)
    assert client(Invalidated(F)) == [release(NONE, epoch=2, unsure=True)]
    assert client(Released(F)) == [Ask(F, WRITE)]


def test_a_failed_ask_fails_those_who_wait_for_it():
    client = Driver()
    client(Begin(1, F, WRITE))
    assert client(AskFailed(F)) == [Fail(1)]
    client(Begin(2, F, READ))
    assert client(Granted(F, NONE, asked=True)) == [Fail(2)]


def test_who_gives_up_waiting_is_not_told_go():
    client = Driver()
    client(Begin(1, F, READ))
    client(Cancel(1))
    assert client(Granted(F, READ, asked=True)) == []


def test_a_pin_is_told_with_the_last_level_and_its_end_by_itself():
    client = Driver()
    client.grant(READ)
    assert client(Pin(F, on=True)) == []
    assert client(Give((F,))) == []
    client(Recalled(5, F, NONE))
    assert client(Invalidated(F)) == [release(NONE, 5, pin=True)]
    client(Released(F))
    assert client(Pin(F, on=False)) == [release(NONE)]


def test_a_lease_that_goes_back_while_the_mrc_is_asked_to_open_the_file_does_not_close_it():
    client = Driver()
    client.grant(READ)
    client(Opening(F, on=True))
    assert client(Give((F,))) == []
    client(Recalled(5, F, NONE))
    assert client(Invalidated(F)) == [release(NONE, 5, pin=True)]
    assert client(Granted(F, READ)) == [], "void: but it is open"
    assert client(Released(F)) == []
    assert client(Pin(F, on=True)) == client(Opening(F, on=False)) == []
    assert client(Pin(F, on=False)) == [release(NONE)]


def test_a_file_that_the_mrc_has_not_opened_is_not_kept_open():
    client = Driver()
    assert client(Opening(F, on=True)) == client(Opening(F, on=False)) == [], "it has never heard of it"
    client.grant(READ)
    client(Opening(F, on=True))
    client(Recalled(5, F, NONE))
    client(Invalidated(F))
    assert client(Opening(F, on=False)) == []
    assert client(Released(F)) == [release(NONE)]


def test_direct_use_is_declared_and_survives_a_recall():
    client = Driver()
    client.grant(WRITE, 1)
    client(Begin(1, F, WRITE))
    assert client(Through(F, WRITE)) == [release(WRITE, through=WRITE, epoch=1)]
    client(Released(F))
    client(End(1))
    client(Recalled(5, F, NONE))
    assert client(Invalidated(F)) == [release(NONE, 5, through=WRITE, epoch=1)]
    client(Released(F))
    assert client(Through(F, NONE)) == [release(NONE)]


def test_a_writer_that_is_watched_writes_through_until_its_lease_goes_or_nobody_watches_any_more():
    client = Driver()
    client(Granted(F, WRITE, 1, watched=True))
    assert client.holder.writes_through(F)
    client(Granted(F, WRITE, 1))
    assert not client.holder.writes_through(F)
    client(Granted(F, WRITE, 1, watched=True))
    assert not client.holder.writes_through(F)  # nobody begins to watch under our lease: an answer that was overtaken
    client(Recalled(5, F, NONE))
    client(Invalidated(F))
    client(Released(F))
    client(Granted(F, WRITE, 2, watched=True))
    assert client.holder.writes_through(F)


def test_direct_use_is_agreed_when_the_mrc_has_answered_that_very_release():
    client = Driver()
    client.grant(READ)
    client(Begin(1, F, READ))
    client(Through(F, READ))
    assert not client.holder.is_agreed(F, READ)
    client(Released(F))
    assert client.holder.is_agreed(F, READ)
    client(Through(F, NONE))
    assert not client.holder.is_agreed(F, NONE)
    client(Cut())
    client(Connected())
    client(Opened(client.now))
    client(Released(F))
    assert client.holder.is_agreed(F, NONE)


def test_without_a_lease_operations_go_to_the_osds_until_that_is_recalled():
    client = Driver()
    client(Begin(1, F, WRITE))
    assert client(Granted(F, NONE, 4, WRITE, asked=True)) == [go(1, 4, direct=True)]
    assert client(Begin(2, F, READ)) == [go(2, 4, direct=True)]
    client(End(2))
    client(Recalled(5, F, NONE))
    assert client(Invalidated(F)) == []
    assert client(Begin(3, F, READ)) == []
    assert client(End(1)) == [Invalidate(F, NONE, again=True)]
    assert client(Invalidated(F)) == [release(NONE, 5)]


def test_what_the_driver_wrote_by_itself_is_not_flushed_again():
    client = Driver()
    client.grant(WRITE, 1)
    client.dirty()
    client(Cleaned(F))
    assert client(Recalled(5, F, NONE)) == [Invalidate(F, NONE)]


def test_a_change_of_one_step_is_flushed_before_the_lease_goes_back():
    client = Driver()
    client.grant(WRITE, 1)
    assert client(Dirtied(F)) == []
    assert client(Recalled(5, F, NONE)) == [Flush(F)]


def test_a_change_of_one_step_during_a_recall_is_flushed_too():
    client = Driver()
    client.grant(WRITE, 1)
    assert client(Recalled(5, F, NONE)) == [Invalidate(F, NONE)]
    assert client(Dirtied(F)) == []
    assert client(Invalidated(F)) == [Flush(F)]


def test_a_change_of_one_step_without_the_lease_is_void():
    client = Driver()
    client.grant(READ)
    assert client(Dirtied(F)) == [FailDirty(F)]


def test_an_inode_that_vanished_is_forgotten_unless_something_happens_with_it():
    d = Driver()
    d.grant(WRITE, 5)
    d.dirty()
    assert d(Vanished(F)) == []
    assert d.holder.level(F) == NONE
    assert d(Recalled(1, F, NONE))[-1] == release(NONE, 1), "who asks for it all the same has an answer"
    d.grant(WRITE, 6, ino=D)
    d(Begin(1, D, WRITE))
    d(Vanished(D))
    assert d.holder.level(D) == WRITE


def pass_time(client, for_s):
    """Let time pass, with renewals that are answered; return what else the holder wants."""
    effects, end = [], client.now + for_s
    while client.now < end:
        client.now = min(end, max(client.now, client.holder.next_wake()))
        for effect in client(Tick()):
            if effect == SendRenew():
                client(RenewAnswered(client.now))
            else:
                effects.append(effect)
    return effects


def test_a_lease_to_write_goes_down_to_read_by_itself_when_it_was_not_used_for_some_seconds():
    client = Driver()
    client.grant(WRITE, 1)
    client.dirty()
    assert pass_time(client, LOOK_S) == [Idle((F,))]
    assert client(Rest((F,))) == [release(READ, epoch=1)]
    assert client(Released(F)) == []
    assert client.holder.can(F, READ, client.now)
    assert not client.holder.can(F, WRITE, client.now)
    assert pass_time(client, 3 * LOOK_S) == []


def test_who_goes_on_writing_keeps_the_lease_and_so_does_what_is_unwritten():
    client = Driver()
    client.grant(WRITE, 1)
    for _ in range(20):
        assert pass_time(client, IDLE_S / 2) == []
        assert client.holder.can(F, WRITE, client.now)
    assert pass_time(client, 3 * LOOK_S).count(Idle((F,))) >= 2, "asked again while the driver does not agree"
    assert client(Begin(1, F, WRITE)) == [go(1, 1)]
    assert client(Rest((F,))) == [], "something relies on it"
    assert pass_time(client, 3 * LOOK_S) == []


def test_an_open_file_stays_open_when_its_lease_rests_and_one_that_a_kernel_uses_directly_does_not():
    client = Driver()
    client.grant(WRITE, 1)
    client(Pin(F, on=True))
    assert client(Rest((F,))) == [release(READ, pin=True, epoch=1)]
    client(Released(F))
    client.grant(WRITE, 2)
    client(Through(F, READ))
    client(Released(F))
    assert client(Rest((F,))) == []


def test_thousands_of_leases_go_back_some_at_a_time():
    client = Driver()
    for ino in range(10, 10 + 4 * AT_ONCE):
        client.grant(WRITE, 1, ino)
    steps = [effect.inos for effect in pass_time(client, LOOK_S + 1)]
    assert sum(map(len, steps)) == len({ino for step in steps for ino in step}) == 4 * AT_ONCE
    assert max(map(len, steps)) == AT_ONCE


def test_a_client_that_is_cut_off_wakes_up_for_nothing():
    client = Driver()
    client.grant(WRITE, 1)
    client(Cut())
    client.now += LOOK_S
    assert client.holder.next_wake() > client.now
    assert client(Tick()) == []
