"""A node asks its ledger when it admits a job, and again when the job starts."""

from __future__ import annotations

import pytest

from kits.nodejobs import VO, NodeKit
from xtreemos.aem.agent.runs.parts.specs import charged
from xtreemos.aem.jobspec import Ancestor, JobSpec, Part, Winsize
from xtreemos.aem.scheduling.foreground import INTERACTIVE_SPARE, Order
from xtreemos.aem.scheduling.model import ONE_SLOT, Resources
from xtreemos.aem.scheduling.tenants import Wanted
from xtreemos.node.jobs.refusals import NodeFull, OwnerRefuses


@pytest.fixture
def kit(tmp_path):
    """A node with 4 slots and 1 GiB of memory."""
    made = NodeKit(tmp_path)
    yield made
    made.store.close()
    made.jobs.accounts.close()


def job(letter, user="alice", **more):
    return JobSpec(job="j" + letter * 12, vo=VO, user=user, argv=["true"], **more)


def test_an_accepted_job_does_not_start_in_memory_that_was_booked_meanwhile(kit):
    accepted = job("a", detached=True, memory_bytes=600 << 20)
    assert kit.jobs.refusal(accepted) is None
    kit.jobs.enter(job("b", memory_bytes=600 << 20), attempt=1, sid="s")
    with pytest.raises(NodeFull, match="has booked 600M of its 1G"):
        kit.jobs.confined(accepted, 1)


def test_a_full_node_accepts_a_detached_job_ahead_but_none_that_migrates_or_that_its_owner_refuses(kit):
    for letter in "abcd":
        kit.jobs.enter(job(letter), attempt=1, sid="s")
    assert kit.jobs.refusal(job("e", detached=True)) is None
    assert isinstance(kit.jobs.refusal(job("e", detached=True), is_arriving=True), NodeFull)
    kit.refusal = OwnerRefuses("no guests")
    assert kit.jobs.refusal(job("e")) is kit.refusal, "else the job would wait for a node that never takes it"


def test_the_last_slot_is_kept_for_a_waiting_vo_that_is_below_its_share(kit):
    ledger = kit.jobs.ledger
    for letter in "ab":
        kit.jobs.enter(job(letter), attempt=1, sid="s")
    kit.jobs.enter(JobSpec(job="j" + "c" * 12, vo="other", user="bob", argv=["true"], detached=True), attempt=1, sid="s")
    ledger.follow_demand(lambda: {"other": (Wanted(ONE_SLOT, 9),)}, lambda _vo: False)
    assert "keeps its free room for another VO" in str(kit.jobs.refusal(job("d")))
    assert (ledger.capacity(VO).slots, ledger.capacity("other").slots) == (0, 2)
    ledger.set_shares({VO: 3})
    assert kit.jobs.refusal(job("d")) is None


def test_a_foreground_job_leaves_waiting_jobs_the_room_that_they_need_unless_it_is_its_turn(kit):
    kit.jobs.enter(job("a", memory_bytes=600 << 20), attempt=1, sid="s")
    kit.jobs.enter(job("b", detached=True), attempt=1, sid="s")
    assert kit.jobs.ledger.capacity(VO).foreground == {"alice": Resources(0, 600 << 20, 1)}
    kit.jobs.ledger.follow_demand(lambda: {VO: (Wanted(Resources(0, 1 << 30, 1), 99),)}, lambda _vo: False)
    small = job("c", memory_bytes=100 << 20)
    assert "keeps its free room for jobs that wait" in str(kit.jobs.refusal(small, order=Order.YIELDS))
    assert kit.jobs.refusal(small, order=Order.TURN) is kit.jobs.refusal(small) is None
    assert kit.jobs.refusal(job("c"), order=Order.YIELDS) is None, "the waiting jobs cannot use the free slots"
    part = job("c", memory_bytes=100 << 20, part=Part(small.job, 0, 2))
    assert "keeps its free room for jobs that wait" in str(kit.jobs.refusal(part, order=Order.YIELDS))
    assert kit.jobs.refusal(part, order=Order.TURN) is kit.jobs.refusal(part) is None


@pytest.mark.parametrize(("of_driver", "is_late", "users"), [(False, False, ["alice"]), (True, True, ["alice"]), (True, False, [])])
def test_a_part_that_a_job_starts_is_charged_unless_the_manager_counts_it(kit, of_driver, is_late, users):
    part = job("a", part=Part("j" + "b" * 12, 1, 2, is_late=is_late), ancestors=(Ancestor("j" + "c" * 12, 1),))
    kit.jobs.enter(charged(part, of_driver=of_driver), attempt=1, sid="s")
    assert list(kit.jobs.ledger.capacity(VO).foreground) == users


def test_a_job_whose_turn_it_is_passes_the_nodes_own_line_by_one_slot(kit):
    for letter in "abcd":
        kit.jobs.enter(job(letter, detached=True), attempt=1, sid="s")
    assert isinstance(kit.jobs.refusal(job("e"), order=Order.TURN), NodeFull)
    kit.jobs.ledger.follow_demand(dict, lambda _vo: True)
    assert kit.jobs.refusal(job("e"), order=Order.TURN) is None
    kit.jobs.enter(job("e"), attempt=1, sid="s")
    assert isinstance(kit.jobs.refusal(job("f"), order=Order.TURN), NodeFull)


def test_a_full_node_has_a_few_slots_for_each_users_programs_with_a_terminal(kit):
    for letter in "abcd":
        kit.jobs.enter(job(letter, detached=True), attempt=1, sid="s")
    kit.jobs.ledger.follow_demand(lambda: {VO: (Wanted(ONE_SLOT, 99),), "other": (Wanted(ONE_SLOT, 99),)}, lambda _vo: False)
    taken = []
    for letter, user in zip("efghijklmnopqrs", sorted("uvwxy" * 3), strict=True):
        if kit.jobs.refusal(spec := job(letter, user, tty=Winsize(24, 80)), order=Order.YIELDS) is None:
            taken.append(kit.jobs.enter(spec, attempt=1, sid="s").user)
    assert taken == sorted("uvwx" * 2)
    assert len(taken) == INTERACTIVE_SPARE
    assert kit.jobs.refusal(job("t", into="j" + "a" * 12)) is None, "a program beside a job has spare slots of its own"
