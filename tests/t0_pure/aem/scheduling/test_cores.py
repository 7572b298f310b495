"""Which cores a job gets."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.aem.scheduling.cores import Assignment, choose_cores

PLAIN = [[0], [1], [2], [3]]
THREADS = [[0, 4], [1, 5], [2, 6], [3, 7]]


def place(siblings, *bookings, others=()):
    placed = list(others)
    for cpus in bookings:
        placed.append(Assignment(cpus, choose_cores(cpus, siblings, placed)))
    return [one.cores for one in placed[len(others) :]]


@pytest.mark.parametrize(
    ("siblings", "bookings", "cores"),
    [
        (PLAIN, [2, 1, 1], [(0, 1), (2,), (3,)]),
        (PLAIN, [0.5, 1, 0.25, 1.25], [(0,), (1,), (0,), (2, 0)]),  # fractions share a core
        (PLAIN, [3, 3, 2], [(0, 1, 2), (3, 0, 1), (2, 3)]),  # overbooked
        (PLAIN, [9], [(0, 1, 2, 3)]),
        (THREADS, [1, 4, 1], [(0,), (1, 5, 2, 6), (3,)]),  # a job shares a physical core with itself before it does with others
        ([[7], [2]], [1, 1], [(7,), (2,)]),
    ],
)
def test_jobs_get_the_least_booked_cores(siblings, bookings, cores):
    assert place(siblings, *bookings) == cores


def test_a_child_takes_free_cores_first_and_then_its_lenders_but_not_a_strangers():
    others = [Assignment(1, (0,)), Assignment(2, (1, 2), is_lent=True)]
    assert place(PLAIN, 1, 2, others=others) == [(3,), (1, 2)]


@given(st.sampled_from([PLAIN, THREADS]), st.lists(st.tuples(st.integers(1, 4), st.booleans()), max_size=20))
def test_whole_bookings_within_the_capacity_never_share_a_core(siblings, steps):
    running = []
    for cpus, oldest_ends in steps:
        running = running[oldest_ends:]
        if cpus + sum(one.cpus for one in running) <= sum(map(len, siblings)):
            running.append(Assignment(cpus, choose_cores(cpus, siblings, running)))
        cores = [core for one in running for core in one.cores]
        assert len(set(cores)) == sum(one.cpus for one in running)


@given(st.lists(st.floats(0.01, 8), max_size=12))
def test_a_job_always_gets_its_number_of_cores(bookings):
    assert [len(set(cores)) for cores in place(THREADS, *bookings)] == [math.ceil(cpus) for cpus in bookings]
