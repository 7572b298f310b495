"""How a node divides its free room among VOs."""

import heapq
import random
from collections import Counter

import pytest

from xtreemos.aem.scheduling.fit import fits
from xtreemos.aem.scheduling.model import NOTHING, ONE_SLOT, NodeState, Request, Resources
from xtreemos.aem.scheduling.tenants import Absence, Tenant, Wanted, excesses, kept_from

G = 1 << 30
NODE = Resources(24, 48 * G, 24)
MANY = (Wanted(ONE_SLOT, 1000),)


def slots(count):
    return Resources(slots=count)


def test_a_vo_that_is_alone_gets_everything_and_nothing_is_kept_beyond_what_others_want():
    assert kept_from("a", {"a": Tenant(0.01, slots(20), MANY), "b": Tenant(100, slots(1))}, NODE) == NOTHING
    assert kept_from("a", {"a": Tenant(1, slots(12), MANY), "b": Tenant(1, wanted=(Wanted(ONE_SLOT, 2),))}, NODE) == slots(2)


def test_free_room_is_divided_by_the_shares_also_for_a_vo_that_does_not_say_what_it_wants():
    for wanted in (MANY, ()):
        assert kept_from("a", {"a": Tenant(2, wanted=wanted), "b": Tenant(1, wanted=MANY)}, NODE) == slots(8)


def test_the_last_slot_goes_to_the_least_held_over_share_and_memory_counts_as_held():
    tenants = {"a": Tenant(1, Resources(0, 47 * G, 1), MANY), "b": Tenant(1, slots(22), MANY)}
    assert [kept_from(vo, tenants, NODE) for vo in "ab"] == [ONE_SLOT, NOTHING]


def test_room_is_gathered_for_a_large_job_only_within_its_vos_share():
    def kept(memory_bytes):
        large = Tenant(wanted=(Wanted(Resources(0, memory_bytes, 1)),))
        return kept_from("a", {"a": Tenant(1, Resources(0, 46 * G, 23), MANY), "b": large}, NODE)

    assert kept(24 * G) == Resources(0, 2 * G, 1)
    assert kept(48 * G) == NOTHING


@pytest.mark.parametrize(
    ("capacity", "jobs"),
    [
        (NODE, {"a": (3, ONE_SLOT), "b": (2, ONE_SLOT), "c": (1, ONE_SLOT)}),
        (NODE, {"a": (1, Resources(1, 0, 1)), "b": (1, Resources(4, 0, 1))}),
        (NODE, {"a": (2, Resources(0, 2 * G, 1)), "b": (1, Resources(0, 8 * G, 1))}),
        (slots(1), {"a": (1, ONE_SLOT), "b": (1, ONE_SLOT)}),
        (slots(1), {"a": (3, ONE_SLOT), "b": (1, ONE_SLOT)}),
        (slots(4), {"a": (3, ONE_SLOT), "b": (2, ONE_SLOT), "c": (1, ONE_SLOT)}),
    ],
)
def test_vos_that_always_wait_get_their_shares_of_a_node_that_stays_busy(capacity, jobs):
    """The first VO always asks first, and would get everything."""
    draw, now_s, ends, used = random.Random(1), 0.0, [], Counter()
    tenants = {vo: Tenant(share, wanted=(Wanted(size, 1000),)) for vo, (share, size) in jobs.items()}
    while now_s < 200:
        for vo, (_share, size) in jobs.items():
            while True:
                taken = sum((one.held for one in tenants.values()), kept_from(vo, tenants, capacity))
                if fits(Request(size), NodeState("n1", capacity.cpus, capacity, taken)) is not None:
                    break
                tenant = tenants.pop(vo)
                tenants[vo] = tenant._replace(held=tenant.held + size)
                tenants |= {name: tenants[name]._replace(excess=one) for name, one in excesses(vo, tenants, capacity).items()}
                lasts_s = draw.uniform(1, 3)
                heapq.heappush(ends, (now_s + lasts_s, vo))
                used[vo] += lasts_s * max(size.cpus / NODE.cpus, size.memory_bytes / NODE.memory_bytes, 1 / capacity.slots)
        now_s, vo = heapq.heappop(ends)
        tenants[vo] = tenants[vo]._replace(held=tenants[vo].held - jobs[vo][1])
    shares = sum(share for share, _size in jobs.values())
    assert used.total() / now_s > 0.95
    assert {vo: used[vo] / used.total() for vo in jobs} == pytest.approx({vo: jobs[vo][0] / shares for vo in jobs}, abs=0.05)


def test_a_vo_that_had_the_node_alone_owes_nothing():
    assert excesses("b", {"a": Tenant(1, slots(23), MANY), "b": Tenant(1, slots(1), MANY)}, NODE) == {"a": 0, "b": 0}


def test_a_node_that_was_away_offers_room_when_all_managers_have_answered_or_after_a_while():
    assert Absence(5).may_offer([False], 0)
    absence = Absence(5)
    assert not absence.may_offer([False, False], 100)
    assert not absence.may_offer([True, False], 104)
    assert absence.may_offer([True, True], 104)
    assert absence.may_offer([True, False], 105)
