"""The MRC's lease table, event by event."""

import pytest

from xtreemos.xtreemfs.lease import model
from xtreemos.xtreemfs.lease import table as table_module
from xtreemos.xtreemfs.lease.model import LAPSED_S, LEASE_S, RECALL_ANSWER_S, Claim, Give, Given, How, Need
from xtreemos.xtreemfs.lease.table import Table
from xtreemos.xtreemfs.lease.table_model import (
    Again,
    Allowed,
    Answer,
    Ask,
    Born,
    Close,
    Cut,
    Done,
    Doubt,
    Drop,
    Fence,
    Fenced,
    Forget,
    Forgotten,
    GraceOver,
    Lapsed,
    Moved,
    NoSession,
    Open,
    Opened,
    Orphan,
    Proceed,
    Refuse,
    Release,
    Renew,
    Renewed,
    SendRecall,
    ThroughGone,
    Tick,
    Unused,
    Withdraw,
    Writer,
)
from xtreemos.xtreemfs.model import Level, volume_of

NONE, READ, WRITE = Level.NONE, Level.READ, Level.WRITE
F, G, D = 7, 8, 1


class Driver:
    """A table, its clock, and the shortest way to say things."""

    def __init__(self, *clients, **options):
        self.now = 0.0
        self.table = Table(0.0, **options)
        self.ops = 0
        self.epochs = {}
        for client in clients:
            self(Open(client))

    def __call__(self, event):
        return self.table.on(event, self.now)

    def ask(self, client, *needs):
        self.ops += 1
        return self(Ask(self.ops, client, needs))

    def write(self, client, ino=F):
        """Get WRITE; nobody may be in the way."""
        (proceed,) = self.ask(client, Need(ino, How.ALONE))
        assert isinstance(proceed, Proceed)
        return self.give_write(proceed, ino)

    def give_write(self, proceed, ino=F):
        self.epochs[ino] = self.epochs.get(ino, 0) + 1
        return self(Done(proceed.op, (Give(ino, WRITE, self.epochs[ino]),)))

    def read(self, client, ino=F):
        (proceed,) = self.ask(client, Need(ino, How.READ))
        return self(Done(proceed.op, (Give(ino, READ),)))

    def pass_time(self, seconds, *alive):
        """Let time pass while these clients renew."""
        out = []
        for _ in range(int(seconds)):
            self.now += 1.0
            for client in alive:
                out += [effect for effect in self(Renew(client)) if not isinstance(effect, Renewed)]
            out += self(Tick())
        return out


def test_readers_share_and_a_writer_waits_for_their_answers():
    mrc = Driver("a", "b", "c")
    mrc.read("a")
    mrc.read("b")
    recalls = mrc.ask("c", Need(F, How.ALONE))
    assert recalls == [SendRecall("a", 1, F, NONE, ()), SendRecall("b", 2, F, NONE, ())]
    assert mrc(Release("a", F, NONE, 1)) == []
    (proceed,) = mrc(Release("b", F, NONE, 2))
    assert proceed == Proceed(3, (Allowed(F, WRITE, shared=False, fresh=True, epoch=0),))
    assert mrc.give_write(proceed) == [Answer(3, (Given(F, WRITE, 1),))]


def test_a_writer_stays_a_reader_when_somebody_only_reads():
    mrc = Driver("a", "b")
    mrc.write("a")
    assert mrc.ask("b", Need(F, How.READ)) == [SendRecall("a", 1, F, READ, ())]
    mrc(Release("a", F, READ, 1))
    assert mrc.table.held("a", F).level == READ


def test_who_has_it_open_waits_for_it_or_is_being_evicted_does_not_only_remember_it():
    mrc = Driver("a", "b", "c")
    assert mrc.table.is_closed("b", F)
    mrc.write("a")
    assert mrc.table.is_closed("b", F)
    mrc(Release("a", F, WRITE, 0, pin=True))
    assert (mrc.table.is_closed("a", F), mrc.table.is_closed("b", F)) == (True, False)
    mrc(Release("a", F, WRITE, 0))
    assert mrc.table.is_closed("b", F)
    mrc.ask("c", Need(F, How.ALONE))
    assert not mrc.table.is_closed("b", F)
    mrc(Close("a"))
    assert not mrc.table.is_closed("b", F)


def test_epochs_only_grow():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc.ask("b", Need(F, How.ALONE))
    (proceed,) = mrc(Release("a", F, READ, 0)) or mrc(Release("a", F, NONE, 1))
    mrc(Done(proceed.op, (Give(F, WRITE, 5),)))
    with pytest.raises(AssertionError, match="not allowed"):
        mrc(Done(mrc.ask("b", Need(G, How.READ))[0].op, (Give(G, WRITE, 4),)))


def test_what_the_askers_own_lease_covers_overtakes_those_who_wait_for_it():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc.ask("b", Need(F, How.ALONE))
    assert mrc.ask("a", Need(F, How.ALONE)) == [Proceed(3, (Allowed(F, WRITE, shared=False, fresh=False, epoch=1),))]


def test_an_operation_waits_for_every_earlier_one_it_conflicts_with():
    mrc = Driver("a", "b", "c", "d")
    mrc.write("a", F)
    mrc.write("b", G)
    assert mrc.ask("c", Need(F, How.ALONE), Need(G, How.ALONE)) == [
        SendRecall("a", 1, F, NONE, ()),
        SendRecall("b", 2, G, NONE, ()),
    ]
    assert mrc.ask("d", Need(G, How.READ)) == []
    assert mrc(Release("b", G, NONE, 2)) == []
    (proceed,) = mrc(Release("a", F, NONE, 1))
    assert proceed.op == 3
    assert mrc(Done(3)) == [Answer(3, ()), Proceed(4, (Allowed(G, READ, shared=False, fresh=False, epoch=0),))]


def test_an_operation_that_finds_other_inodes_keeps_its_place():
    mrc = Driver("a", "b", "c")
    mrc.read("a", G)
    (proceed,) = mrc.ask("b", Need(F, How.ALONE))
    assert mrc.ask("c", Need(G, How.ALONE)) == [SendRecall("a", 1, G, NONE, ())]
    assert mrc(Again(proceed.op, (Need(G, How.ALONE),))) == []
    (first,) = mrc(Release("a", G, NONE, 1))
    assert first.op == proceed.op


def test_names_are_recalled_without_the_directory():
    mrc = Driver("a", "b")
    assert mrc.table.glance("a", D, 0.0).level == READ
    assert mrc.table.glance("b", D, 0.0).level == READ
    assert mrc.ask("b", Need(D, How.NAMES, (b"x",))) == [SendRecall("a", 1, D, READ, (b"x",))]
    assert mrc.table.held("a", D) == Given(D, READ, cache=False)
    assert not mrc.table.name_free("a", D, b"x")
    assert mrc.table.name_free("a", D, b"y")
    assert mrc.table.name_free("b", D, b"x")
    (proceed,) = mrc(Release("a", D, READ, 1))
    assert mrc(Done(proceed.op, (Give(D), Give(F, WRITE, 1)))) == [Answer(1, (Given(D, READ), Given(F, WRITE, 1)))]
    assert mrc.table.held("a", D) == Given(D, READ)


def test_changes_of_different_names_do_not_wait_for_each_other():
    mrc = Driver("a", "b", "c")
    for client in "abc":
        mrc.table.glance(client, D, 0.0)
    mrc.ask("a", Need(D, How.NAMES, (b"x",)))
    assert [effect.client for effect in mrc.ask("b", Need(D, How.NAMES, (b"y",)))] == ["a", "c"]


def test_a_glance_never_waits_and_grants_nothing_that_others_wait_to_change():
    mrc = Driver("a", "b", "c")
    mrc.write("a")
    assert mrc.table.glance("b", F, 0.0) == Given(F, NONE)
    mrc.table.glance("a", D, 0.0)
    mrc.ask("b", Need(D, How.ALONE))
    assert mrc.table.glance("c", D, 0.0) == Given(D, NONE, cache=False)
    assert mrc.table.glance("a", D, 0.0) == Given(D, READ, cache=False)


def test_an_expired_reader_is_passed_over_and_told_when_it_is_back():
    mrc = Driver("a", "b")
    mrc.read("a")
    mrc.read("a", G)
    mrc.ask("b", Need(F, How.ALONE))
    mrc(Cut("a"))
    out = mrc.pass_time(LEASE_S + 1, "b")
    assert out[:2] == [Lapsed("a"), Proceed(3, (Allowed(F, WRITE, shared=False, fresh=True, epoch=0),))]
    mrc.give_write(out[1])
    assert mrc(Open("a", (Claim(F, READ), Claim(G, READ)))) == [Opened("a", True, (F,))]
    assert mrc.table.held("a", G).level == READ


def test_an_expired_writer_is_fenced_before_others_proceed():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc(Cut("a"))
    mrc.pass_time(LEASE_S + 1, "b")
    assert mrc.ask("b", Need(F, How.READ)) == [Fence(F, "a", 1, through=False)]
    (proceed,) = mrc(Fenced(F))
    assert isinstance(proceed, Proceed)
    assert mrc(Open("a", (Claim(F, WRITE, 1),)))[0].lost == (F,)


def test_the_table_tells_which_files_somebody_waits_for():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc.write("a", G)
    mrc.write("a", D)
    mrc(Cut("a"))
    mrc(Close("a"))
    assert list(mrc.table.wanted()) == []
    mrc.ask("b", Need(G, How.READ))
    mrc(Withdraw((D,)))
    assert sorted(mrc.table.wanted()) == [D, G]
    mrc(Fenced(D))
    (proceed,) = mrc(Fenced(G))
    assert list(mrc.table.wanted()) == [], "what is being done waits for nothing"
    mrc(Done(proceed.op, ()))


def test_what_nobody_wanted_of_an_expired_session_is_still_there_until_it_is_forgotten():
    mrc = Driver("a")
    mrc.write("a")
    mrc(Cut("a"))
    mrc.now = LEASE_S + 5
    assert mrc(Tick()) == [Lapsed("a")]
    assert mrc(Open("a", (Claim(F, WRITE, 1),))) == [Opened("a", True, ())]
    mrc(Cut("a"))
    mrc.now += LEASE_S
    mrc(Tick())
    mrc.now += LAPSED_S
    assert mrc(Tick()) == [Fence(F, "a", 1, through=False), Forgotten("a")]


def test_within_the_lease_a_cut_connection_changes_nothing_and_recalls_are_asked_again():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc.ask("b", Need(F, How.READ))
    mrc(Cut("a"))
    out = mrc(Open("a", (Claim(F, WRITE, 1),)))
    assert out == [Opened("a", False, ()), SendRecall("a", 2, F, READ, ())]


def test_a_process_that_goes_on_for_a_killed_one_keeps_its_pins_and_its_leases_are_taken_like_expired_ones():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc.ask("a", Need(G, How.READ))
    assert mrc(Orphan(F)) == []
    mrc(Cut("a"))
    out = mrc(Open("a", (Claim(F, NONE, pin=True),), anew=True))
    assert out == [Fence(F, "a", 1, through=False), Opened("a", True, ())]
    assert mrc.ask("b", Need(F, How.READ)) == [], "it waits for the fence"
    (proceed,) = mrc(Fenced(F))
    mrc(Done(proceed.op, ()))
    assert isinstance(mrc.ask("b", Need(G, How.ALONE))[0], Proceed), "what was only read is free at once"
    assert Unused(F) in [*mrc(Forget("b", (F,))), *mrc(Release("a", F, NONE, 0, pin=False)), *mrc(Forget("b", (F,)))]


def test_a_grant_whose_answer_was_lost_is_nobodys():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc(Cut("a"))
    assert mrc(Open("a")) == [Opened("a", False, ())]
    assert isinstance(mrc.ask("b", Need(F, How.ALONE))[0], Proceed)


def test_requests_of_a_cut_connection_are_dropped():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc.ask("b", Need(F, How.ALONE))
    mrc(Cut("b"))
    assert mrc(Release("a", F, NONE, 1)) == []
    assert mrc(Drop(2)) == []


def test_a_client_that_renews_but_does_not_answer_ends_up_as_if_cut_off():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc.ask("b", Need(F, How.ALONE))
    out = mrc.pass_time(RECALL_ANSWER_S + LEASE_S + 2, "a", "b")
    assert NoSession("a") in out
    assert out.index(NoSession("a")) < out.index(Lapsed("a")) < out.index(Fence(F, "a", 1, through=False))


def test_after_a_restart_changes_wait_until_all_are_back():
    mrc = Driver(sessions=("a", "b"), writers=(Writer(F, "a", 3),))
    mrc(Open("b", (Claim(G, READ),)))
    assert isinstance(mrc.ask("b", Need(G, How.READ))[0], Proceed)
    assert mrc.ask("b", Need(9, How.ALONE)) == []
    assert mrc.ask("b", Need(F, How.READ)) == []
    out = mrc(Open("a", (Claim(F, WRITE, 3),)))
    assert out[0] == Opened("a", False, ())
    assert out[1:] == [
        SendRecall("a", 1, F, READ, ()),
        GraceOver(),
        Proceed(2, (Allowed(9, WRITE, shared=False, fresh=True, epoch=0),)),
    ]


def test_after_a_repair_nothing_that_was_read_is_believed_and_writers_go_on():
    mrc = Driver(sessions=("a", "b"), writers=(Writer(F, "a", 3),), doubted=("a",))
    assert mrc(Open("a", (Claim(F, WRITE, 3), Claim(G, READ, pin=True))))[0] == Opened("a", False, (G,))
    assert mrc(Open("b", (Claim(G, READ),)))[0] == Opened("b", False, ())


def test_after_a_restart_a_writer_that_stays_away_is_fenced():
    mrc = Driver(sessions=("a", "b"), writers=(Writer(F, "a", 3),))
    mrc(Open("b"))
    mrc.ask("b", Need(F, How.READ))
    out = mrc.pass_time(LEASE_S + 1, "b")
    assert out == [Lapsed("a"), Fence(F, "a", 3, through=False), GraceOver()]


def test_a_fence_that_was_under_way_is_taken_up_again():
    mrc = Driver(writers=(Writer(F, "", 3),))
    assert mrc(Tick()) == [Fence(F, "", 3, through=False)]
    mrc(Open("b"))
    assert mrc.ask("b", Need(F, How.READ)) == []
    assert isinstance(mrc(Fenced(F))[0], Proceed)


def test_a_client_of_whom_nobody_knew_gets_nothing_back():
    mrc = Driver("a", sessions=("z",))
    assert mrc(Open("x", (Claim(F, READ), Claim(G, NONE, pin=True)))) == [Opened("x", True, (F,))]
    assert not mrc.table.in_use(G)
    mrc.pass_time(LEASE_S + 1, "a")
    mrc(Open("z", (Claim(G, NONE, pin=True),)))
    assert mrc.table.in_use(G), "it was known before the restart, and only it knows what it has open"


def test_what_a_client_wrote_since_a_copy_of_the_store_was_made_only_the_osds_know():
    mrc = Driver("a", sessions=("z",))
    assert mrc(Open("z", (Claim(F, WRITE, 7),))) == [Fence(F, "", 0, through=False), Opened("z", False, (F,)), GraceOver()]


def test_direct_use_of_the_osds_file_makes_everybody_go_to_the_osd():
    mrc = Driver("a", "b", "c")
    mrc.write("a")
    mrc(Release("a", F, WRITE, 0, through=WRITE))
    mrc.ask("b", Need(F, How.READ))
    (proceed,) = mrc(Release("a", F, NONE, 1, through=WRITE))
    assert proceed.allowed[0].shared
    assert mrc(Done(proceed.op, (Give(F, NONE, 0, READ),))) == [Answer(2, (Given(F, NONE, 0, shared=READ),))]
    (proceed,) = mrc.ask("c", Need(F, How.ALONE))
    assert proceed.allowed == (Allowed(F, NONE, shared=True, fresh=True, epoch=0),)
    mrc(Done(proceed.op, (Give(F, NONE, 2, WRITE),)))
    (proceed,) = mrc.ask("b", Need(F, How.ALONE))
    assert proceed.allowed == (Allowed(F, NONE, shared=True, fresh=False, epoch=2),)


def test_when_direct_use_has_ended_sharing_is_recalled_and_the_size_is_asked_before_a_lease():
    mrc = Driver("a", "b", "c")
    mrc.write("a")
    mrc(Release("a", F, WRITE, 0, through=WRITE))
    mrc.ask("b", Need(F, How.ALONE))
    (proceed,) = mrc(Release("a", F, NONE, 1, through=WRITE))
    mrc(Done(proceed.op, (Give(F, NONE, 2, WRITE),)))
    mrc(Release("a", F, NONE, 0))
    assert mrc.ask("c", Need(F, How.READ)) == [SendRecall("b", 2, F, NONE, ())]
    assert mrc(Release("b", F, NONE, 2)) == [Fence(F, "", 0, through=False)]
    assert mrc(Fenced(F)) == [Proceed(3, (Allowed(F, READ, shared=False, fresh=False, epoch=0),))]


def test_a_kernel_that_reads_the_osds_file_is_in_no_writers_way_but_they_are_told_to_write_through():
    mrc = Driver("a", "b", "c")
    mrc.read("a")
    mrc(Release("a", F, READ, 0, through=READ))
    mrc.ask("b", Need(F, How.ALONE))
    (proceed,) = mrc(Release("a", F, NONE, 1, through=READ))
    assert proceed.allowed == (Allowed(F, WRITE, shared=False, fresh=True, epoch=0),)
    assert mrc(Done(proceed.op, (Give(F, WRITE, 1),))) == [Answer(2, (Given(F, WRITE, 1, watched=True),))]
    mrc(Release("a", F, NONE, 0))
    assert not mrc.table.held("b", F).watched
    (proceed,) = mrc.ask("b", Need(F, How.ALONE))
    assert mrc(Done(proceed.op, (Give(F, WRITE, 1),))) == [Answer(3, (Given(F, WRITE, 1),))]


def test_a_writer_is_asked_back_when_a_kernel_turns_out_to_have_the_osds_file_all_along():
    mrc = Driver("b", sessions=("a",))
    mrc.pass_time(LEASE_S + 1, "b")
    mrc.write("b")
    out = mrc(Open("a", (Claim(F, READ, through=READ),)))
    assert [effect for effect in out if isinstance(effect, SendRecall)] == [SendRecall("b", 1, F, NONE, ())]


def test_direct_use_by_an_evicted_client_stays_until_its_end_is_certain():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc(Release("a", F, WRITE, 0, through=WRITE))
    mrc(Cut("a"))
    mrc.pass_time(LEASE_S + 1, "b")
    assert mrc.ask("b", Need(F, How.READ)) == [Fence(F, "a", 1, through=True)]
    (proceed,) = mrc(Fenced(F))
    assert proceed.allowed[0].shared
    mrc(Done(proceed.op))
    assert mrc(ThroughGone("a", F)) == [Fence(F, "", 0, through=False)]
    mrc(Fenced(F))
    assert not mrc.ask("b", Need(F, How.READ))[0].allowed[0].shared


def test_writes_that_were_given_up_are_fenced():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc.ask("b", Need(F, How.READ))
    assert mrc(Release("a", F, NONE, 1, unsure=True)) == [Fence(F, "a", 1, through=False)]
    assert isinstance(mrc(Fenced(F))[0], Proceed)


def test_an_orphan_lives_while_somebody_has_it_open():
    mrc = Driver("a", "b")
    mrc.read("a")
    mrc.ask("b", Need(F, How.ALONE))
    (proceed,) = mrc(Release("a", F, NONE, 1, pin=True))
    mrc(Done(proceed.op))
    assert mrc(Orphan(F)) == []
    assert mrc.table.in_use(F)
    assert mrc(Release("a", F, NONE)) == [Unused(F)]
    assert mrc(Orphan(G)) == [Unused(G)]


def test_forgetting_touches_only_plain_reading_leases():
    mrc = Driver("a")
    mrc.read("a", F)
    mrc.write("a", G)
    mrc(Forget("a", (F, G, 99)))
    assert (mrc.table.held("a", F).level, mrc.table.held("a", G).level) == (NONE, WRITE)
    assert mrc.table.statistics().inodes == 1


def test_closing_gives_everything_to_others_at_once():
    mrc = Driver("a", "b")
    mrc.write("a")
    mrc.ask("b", Need(F, How.READ))
    out = mrc(Close("a"))
    assert out == [Lapsed("a"), Fence(F, "a", 1, through=False), Forgotten("a")]
    assert isinstance(mrc(Fenced(F))[0], Proceed)


def test_nothing_is_done_for_a_session_that_is_over():
    mrc = Driver("a")
    mrc.now = LEASE_S
    assert mrc.ask("a", Need(F, How.READ)) == [Lapsed("a"), NoSession("a", 1)]
    assert mrc.table.glance("a", F, mrc.now) == Given(F, NONE, cache=False)
    assert mrc(Renew("a")) == [NoSession("a")]


def test_bounds_are_kept(monkeypatch):
    monkeypatch.setattr(table_module, "OPS_PER_CLIENT_MAX", 2)
    monkeypatch.setattr("xtreemos.xtreemfs.lease.table.LEASES_PER_CLIENT_MAX", 3)
    mrc = Driver("a", "b")
    mrc.write("a")
    assert [mrc.ask("b", Need(F, How.ALONE)) for _ in range(3)][2] == [Refuse(4)]
    for ino in range(20, 24):
        mrc.table.glance("b", ino, 0.0)
    assert mrc(Tick()) == [SendRecall("b", 2, 20, NONE, ())]
    assert model.LEASES_PER_CLIENT_MAX > 3


def test_a_client_with_too_many_leases_is_asked_for_them_though_its_oldest_inodes_are_files_open_without_one(monkeypatch):
    monkeypatch.setattr("xtreemos.xtreemfs.lease.table.LEASES_PER_CLIENT_MAX", 4)
    monkeypatch.setattr("xtreemos.xtreemfs.lease.table.SHRINK_BATCH", 2)
    mrc = Driver("a")
    for ino in range(20, 26):
        mrc.table.glance("a", ino, 0.0)
        if ino < 22:
            mrc(Release("a", ino, NONE, 0, pin=True))
    assert mrc(Tick()) == []
    assert [effect.ino for effect in mrc(Tick())] == [22, 23]


@pytest.mark.parametrize("end", [[Cut("b")], [Drop(op) for op in range(1, 101)]])
def test_many_operations_end_without_a_look_at_all_others_for_each(monkeypatch, end):
    tries = []
    monkeypatch.setattr(Table, "_try", lambda self, op, real=Table._try: (tries.append(op), real(self, op)))
    mrc = Driver("a", "b")
    for ino in (D, F):
        mrc.table.glance("a", ino, 0.0)
    for count in range(100):
        mrc.ask("b", Need(D, How.NAMES, (b"%d" % count,)), Need(F, How.ALONE))
    mrc.ask("a", Need(D, How.ALONE))
    tries.clear()
    for event in end:
        mrc(event)
    assert 0 < len(tries) <= 100
    assert mrc.table.statistics().waiting == 1


def test_nothing_is_kept_of_what_nobody_has():
    mrc = Driver("a", "b")
    mrc.read("a")
    mrc(Release("a", F, NONE))
    mrc.table.held("b", G)
    assert mrc.table.statistics().inodes == 0


def test_the_right_to_write_is_withdrawn_from_whoever_has_it_and_may_be_asked_for_anew():
    mrc = Driver("a", "b")
    mrc.write("a", F)
    mrc.read("b", G)
    (recall,) = mrc(Withdraw((F, G, D)))
    assert (recall.client, recall.ino, recall.level) == ("a", F, READ)
    assert mrc(Withdraw((F,))) == [], "it was asked already"
    assert mrc.table.is_written(F, mrc.epochs[F])
    mrc(Release("a", F, READ, recall.seq))
    assert not mrc.table.is_written(F, mrc.epochs[F])
    mrc.write("a", F)
    assert not mrc.table.is_written(F, mrc.epochs[F] - 1), "a new lease is not what was withdrawn"


def test_a_file_that_lacks_bytes_is_asked_back_from_all_before_its_length_is_asked():
    mrc = Driver("a", "b")
    mrc.write("a", F)
    mrc.read("a", G)
    mrc.read("b", G)
    recalls = mrc(Doubt((F, G)))
    asked = [(found.client, found.ino, found.level) for found in recalls if isinstance(found, SendRecall)]
    assert sorted(asked) == sorted([("a", F, NONE), ("a", G, NONE), ("b", G, NONE)])
    assert [found.ino for found in recalls if isinstance(found, Fence)] == [G], "somebody writes the other one"
    assert not [found for found in mrc(Doubt((F, G))) if isinstance(found, SendRecall)], "they were asked already"
    (recall,) = [found for found in recalls if isinstance(found, SendRecall) and found.ino == F]
    assert [type(found) for found in mrc(Release("a", F, NONE, recall.seq))] == [Fence]


def test_who_is_away_has_not_heard_that_a_file_is_asked_back():
    mrc = Driver("a", "b")
    mrc.read("a", F)
    mrc(Cut("a"))
    assert [type(found) for found in mrc(Doubt((F,)))] == [Fence]
    assert mrc.table.is_held_away(F)
    mrc.pass_time(LEASE_S + 1, "b")
    mrc(Doubt((F,)))
    assert not mrc.table.is_held_away(F)


def test_readers_of_a_file_that_has_another_copy_ask_again_and_its_writer_goes_on():
    mrc = Driver("a", "b", "c")
    mrc.read("a", F)
    mrc.read("b", F)
    mrc(Cut("b"))
    mrc.write("c", G)
    assert mrc(Moved((F, G, D))) == [SendRecall("a", 1, F, NONE, ())]
    assert mrc(Moved((F,))) == [], "it is asked already"
    assert mrc(Release("a", F, NONE, 1)) == []


def test_the_right_to_write_is_withdrawn_from_a_lapsed_client_by_a_fence():
    mrc = Driver("a", "b")
    mrc.write("a", F)
    mrc.pass_time(LEASE_S + 1, "b")
    (fence,) = mrc(Withdraw((F,)))
    assert (fence.ino, fence.client) == (F, "a")
    assert mrc.table.is_written(F, mrc.epochs[F])
    mrc(Fenced(F))
    assert not mrc.table.is_written(F, mrc.epochs[F])


def test_what_is_only_convenient_is_withdrawn_from_nobody_who_is_away():
    mrc = Driver("a", "b")
    mrc.write("a", F)
    assert mrc.table.is_written(F, away=False)
    mrc(Cut("a"))
    assert not mrc.table.is_written(F, away=False), "who only guesses does not wait for it"
    mrc.pass_time(LEASE_S + 1, "b")
    assert mrc(Withdraw((F,), needed=False)) == []
    assert mrc(Open("a", (Claim(F, WRITE, mrc.epochs[F]),)))[0].lost == ()


def test_who_makes_names_ahead_in_a_directory_tells_them_before_others_look():
    mrc = Driver("a", "b")
    assert mrc.table.is_settled("b", D)
    mrc.write("a", D)
    assert mrc.table.is_settled("a", D)
    assert not mrc.table.is_settled("b", D)
    assert mrc(Withdraw((D,))) == [SendRecall("a", 1, D, READ, ())]
    assert mrc(Born("a", F, WRITE, 1)) == []
    assert mrc(Release("a", D, READ, 1)) == []
    assert mrc.table.is_settled("b", D)
    assert mrc.ask("b", Need(F, How.READ)) == [SendRecall("a", 2, F, READ, ())], "what was made ahead is held by its maker"


def test_a_directory_of_one_that_is_gone_is_settled_when_it_was_fenced():
    mrc = Driver("a", "b")
    mrc.write("a", D)
    mrc.pass_time(LEASE_S + 1, "b")
    assert mrc(Withdraw((D,))) == [Fence(D, "a", 1, through=False)]
    assert not mrc.table.is_settled("b", D)
    mrc(Fenced(D))
    assert mrc.table.is_settled("b", D)


def test_who_waits_for_a_file_that_is_removed_meanwhile_gets_it_once_more():
    mrc = Driver("a", "b", "c")
    mrc.read("a")
    removal = mrc.ask("b", Need(F, How.ALONE))
    assert mrc.ask("c", Need(F, How.READ)) == [], "behind the removal"
    assert removal == [SendRecall("a", 1, F, NONE, ())]
    (proceed,) = mrc(Release("a", F, NONE, 1))
    assert mrc.table.in_use(F)
    assert mrc(Orphan(F)) == []
    _answer, opening = mrc(Done(proceed.op, ()))
    assert isinstance(opening, Proceed)
    mrc(Done(opening.op, (Give(F, READ),)))
    mrc.pass_time(2, "a", "b", "c")
    assert Unused(F) in mrc(Release("c", F, NONE, 0))


def test_who_had_a_file_until_it_was_removed_may_have_told_its_name_and_open_it_a_moment_later():
    mrc = Driver("a", "b")
    mrc.read("a")
    mrc.ask("b", Need(F, How.ALONE))
    (proceed,) = mrc(Release("a", F, NONE, 1))
    assert Unused(F) not in [*mrc(Orphan(F)), *mrc(Done(proceed.op, ()))]
    assert (mrc.table.lingers(volume_of(F)), mrc.table.lingers(9)) == (True, False)
    assert mrc(Release("a", F, NONE, 0, pin=True)) == []
    assert mrc.pass_time(2, "a", "b") == []
    assert mrc(Release("a", F, NONE, 0)) == [Unused(F)]


def test_who_was_told_a_name_that_is_about_to_go_may_still_open_it():
    mrc = Driver("a", "b", "c")
    mrc.read("a")
    mrc.ask("b", Need(F, How.ALONE))
    assert mrc.table.glance("c", F, mrc.now).level == NONE
    (proceed,) = mrc(Release("a", F, NONE, 1))
    assert mrc.table.in_use(F)
    assert Unused(F) not in [*mrc(Orphan(F)), *mrc(Done(proceed.op, ()))]
    assert mrc.table.next_wake() <= mrc.now + 1.0
    assert mrc.pass_time(2, "a", "b", "c") == [Unused(F)]


def test_a_request_that_a_new_lease_covers_overtakes_those_that_wait_for_it():
    mrc = Driver("a", "b", "c")
    mrc.write("c")
    assert mrc.ask("a", Need(F, How.ALONE)) == [SendRecall("c", 1, F, NONE, ())]
    assert mrc.ask("b", Need(F, How.ALONE)) == []
    assert mrc.ask("a", Need(F, How.READ)) == []
    (proceed,) = mrc(Release("c", F, NONE, 1))
    out = mrc.give_write(proceed)
    assert Proceed(4, (Allowed(F, READ, shared=False, fresh=False, epoch=2),)) in out


def test_all_who_waited_for_a_client_go_on_when_its_session_lapses():
    """Also if one that waited behind the client's own change takes the lease from it first."""
    mrc = Driver("a", "b", "c")
    mrc.read("a", D)
    mrc.read("b", D)
    (_to_a, to_b) = mrc.ask("c", Need(D, How.NAMES, (b"x",)))
    mrc(Release("b", D, READ, to_b.seq))
    waiting = mrc.ops
    assert mrc.ask("a", Need(D, How.ALONE)) == mrc.ask("b", Need(D, How.NAMES, (b"y",))) == []
    out = mrc.pass_time(LEASE_S, "b", "c")
    assert {effect.op for effect in out if isinstance(effect, Proceed)} == {waiting, waiting + 2}


def test_a_client_is_late_from_a_missed_renewal_until_its_session_ends():
    mrc = Driver("a")
    assert [mrc.table.is_anybody_late(now_s) for now_s in (model.RENEW_S, 2 * model.RENEW_S)] == [False, True]
    mrc(Cut("a"))
    assert mrc.table.is_anybody_late(0.0)
    mrc.now = LEASE_S
    mrc(Tick())
    assert not mrc.table.is_anybody_late(LEASE_S)
