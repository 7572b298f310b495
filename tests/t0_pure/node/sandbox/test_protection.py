"""The memory that jobs may have, and whose process is killed when it runs out."""

import pytest

from xtreemos.foundation.linux.cgroup_paths import Account
from xtreemos.foundation.linux.cgroups import Holding
from xtreemos.node.sandbox.protection import (
    Booking,
    borrowers_limits,
    choose_hoarder,
    choose_victim,
    jobs_memory_bytes,
    memory_limits,
    scores,
    shown_memory_bytes,
    without_borrowed,
)

ALICE, BOB, OTHER_ALICE = Account("demo", "alice"), Account("demo", "bob"), Account("other", "alice")


@pytest.mark.parametrize(("machine_mib", "jobs_mib"), [(512, 256), (2048, 1536), (20480, 18432), (1 << 20, (1 << 20) - 8192)])
def test_jobs_leave_a_reserve(machine_mib, jobs_mib):
    assert jobs_memory_bytes(machine_mib << 20) == jobs_mib << 20


@pytest.mark.parametrize(
    ("jobs", "victim"),
    [
        ([(BOB, 0, 150), *[(ALICE, 0, 60)] * 6], ALICE),
        ([(BOB, 0, 150), *[(ALICE, 64, 60)] * 6], BOB),
        ([(BOB, 0, 150), (ALICE, 0, 100), (OTHER_ALICE, 0, 100)], BOB),
        ([(BOB, 200, 150), (ALICE, 60, 60)], None),
        ([], None),
    ],
)
def test_the_victim_is_the_user_who_is_furthest_above_his_bookings(jobs, victim):
    assert choose_victim((Booking("job", account, booked), used) for account, booked, used in jobs) == victim


@pytest.mark.parametrize(
    ("jobs", "limits"),
    [
        ([(BOB, 20), (ALICE, 40, 0, True), (ALICE, 40, 1)], {}),
        ([(BOB, 20), (ALICE, 60, 0, True), (ALICE, 60, 1)], {ALICE: 80}),
        ([(BOB, 70), *[(ALICE, 30, depth, True) for depth in range(8)]], {ALICE: 30}),
        ([(user, 50, depth, not depth) for user in (ALICE, BOB) for depth in (0, 1)], {ALICE: 50, BOB: 50}),
        ([(BOB, 50, 0, True), (ALICE, 50, 0, True), (ALICE, 25, 1), (ALICE, 25, 1)], {ALICE: 50}),
    ],
)
def test_memory_that_children_book_twice_stays_out_of_the_bookings_of_other_users(jobs, limits):
    assert borrowers_limits([Booking("job", *row) for row in jobs], 100) == limits


def test_memory_that_is_booked_twice_does_not_make_a_modest_user_the_victim():
    bookings = [Booking("a", BOB, 0), Booking("b", ALICE, 90, 0, lends=True), Booking("c", ALICE, 90, 1)]
    uses = [(one, 2 if one.account == BOB else 49) for one in without_borrowed(bookings, 100)]
    assert choose_victim(uses) == ALICE


@pytest.mark.parametrize(
    ("lent_mib", "shown_mib", "jobs_mib"), [(0, 2048, 1536), (512, 512, 512), (2000, 2000, 1536), (4096, 2048, 1536)]
)
def test_an_owner_lends_less_memory_but_never_the_reserve(lent_mib, shown_mib, jobs_mib):
    sizes = 2048 << 20, lent_mib << 20
    assert (shown_memory_bytes(*sizes), jobs_memory_bytes(*sizes)) == (shown_mib << 20, jobs_mib << 20)


def node_of(users):
    """Return the bookings and holdings of rows of (user, booked, used, shared), in MiB."""
    bookings = [Booking(user.user, user, booked << 20) for user, booked, _used, _shared in users]
    return bookings, {user: Holding(used << 20, shared << 20) for user, _booked, used, shared in users}


@pytest.mark.parametrize(
    ("users", "limits"),
    [
        ([(ALICE, 0, 900, 0), (BOB, 0, 0, 0)], {}),
        ([(ALICE, 800, 770, 0), (BOB, 0, 0, 0)], {BOB: 200}),
        ([(ALICE, 1000, 100, 0), (BOB, 0, 0, 0)], {BOB: 800}),
        ([(ALICE, 1000, 990, 0), (BOB, 0, 0, 0)], {BOB: 64}),
        ([(ALICE, 600, 600, 0), (BOB, 0, 350, 0), (OTHER_ALICE, 0, 20, 0)], {BOB: 380, OTHER_ALICE: 200}),
        ([(ALICE, 600, 600, 0), (BOB, 300, 0, 0)], {ALICE: 900, BOB: 400}),
    ],
)
def test_a_user_may_use_all_but_the_used_bookings_of_others_and_their_headroom(users, limits):
    assert memory_limits(*node_of(users), 1000 << 20) == {user: size << 20 for user, size in limits.items()}


@pytest.mark.parametrize(
    ("users", "hoarder"),
    [
        ([(ALICE, 800, 0, 0), (BOB, 0, 700, 200)], None),
        ([(ALICE, 800, 0, 0), (BOB, 0, 201, 201)], BOB),
        ([(ALICE, 800, 0, 0), (BOB, 0, 90, 90), (OTHER_ALICE, 0, 120, 120)], OTHER_ALICE),
        ([(ALICE, 800, 800, 800), (BOB, 0, 100, 100)], None),
        ([(ALICE, 1000, 0, 0), (BOB, 0, 10, 10)], None),
        ([(ALICE, 0, 0, 0), (BOB, 0, 999, 999)], None),
    ],
)
def test_files_in_memory_must_fit_into_the_memory_that_nobody_has_booked(users, hoarder):
    assert choose_hoarder(*node_of(users), 1000 << 20) == hoarder


@pytest.mark.parametrize(("used_gib", "hoarder"), [(0, None), (40, None), (50, ALICE)])
def test_files_in_memory_may_use_the_unused_memory_of_a_large_booking(used_gib, hoarder):
    held = {BOB: Holding(used_gib << 30), ALICE: Holding(3 << 30, shared_bytes=3 << 30)}
    assert choose_hoarder([Booking("booked", BOB, 58 << 30), Booking("other", ALICE, 0)], held, 58 << 30) == hoarder


@pytest.mark.parametrize("booked", [1, 100, 300, 500, 833, 1000])
def test_the_smallest_process_without_a_booking_is_killed_before_a_booked_one_of_any_size(booked):
    bookings = [Booking("booked", BOB, booked), Booking("greedy", BOB, 0), Booking("modest", ALICE, 0)]
    found = scores(bookings, BOB, 1000)
    assert 300 <= found["booked"] + booked <= found["modest"] <= found["greedy"] == 1000
