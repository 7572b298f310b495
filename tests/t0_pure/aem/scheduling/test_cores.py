"""Which cores a job gets."""

import math
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.aem.scheduling.cores import Assignment, PhysicalCore, choose_cores

PLAIN = [PhysicalCore((core,)) for core in range(4)]
THREADS = [PhysicalCore((core, core + 4)) for core in range(4)]
ALTERNATING = [PhysicalCore((core, core + 8), core % 2, core % 2) for core in range(8)]
LARGE = [PhysicalCore((core, core + 256), core // 32, core // 32 % 2) for core in range(256)]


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
        ([PhysicalCore((7,)), PhysicalCore((2,))], [1, 1], [(7,), (2,)]),
    ],
)
def test_jobs_get_the_least_booked_cores(siblings, bookings, cores):
    assert place(siblings, *bookings) == cores


def test_a_child_takes_free_cores_first_and_then_its_lenders_but_not_a_strangers():
    others = [Assignment(1, (0,)), Assignment(2, (1, 2), is_lent=True)]
    assert place(PLAIN, 1, 2, others=others) == [(3,), (1, 2)]


@given(st.sampled_from([PLAIN, THREADS, ALTERNATING]), st.lists(st.tuples(st.integers(1, 4), st.booleans()), max_size=20))
def test_whole_bookings_within_the_capacity_never_share_a_core(siblings, steps):
    running = []
    for cpus, oldest_ends in steps:
        running = running[oldest_ends:]
        if cpus + sum(one.cpus for one in running) <= sum(len(one.threads) for one in siblings):
            running.append(Assignment(cpus, choose_cores(cpus, siblings, running)))
        cores = [core for one in running for core in one.cores]
        assert len(set(cores)) == sum(one.cpus for one in running)


@given(st.lists(st.floats(0.01, 8), max_size=12))
def test_a_job_always_gets_its_number_of_cores(bookings):
    assert [len(set(cores)) for cores in place(THREADS, *bookings)] == [math.ceil(cpus) for cpus in bookings]


def numas(shape, cores):
    return {one.numa for one in shape if set(one.threads) & set(cores)}


@pytest.mark.parametrize(
    ("shape", "bookings", "expected"),
    [
        (ALTERNATING, [4, 2, 8], [{0}, {0}, {1}]),
        (ALTERNATING, [6, 2.5], [{0}, {1}]),
        (ALTERNATING, [1] * 5, [{0}] * 4 + [{1}]),  # an idle physical core is better than a sibling
        (LARGE[5:] + LARGE[:5], [64, 128], [{0}, {1, 3}]),  # two of one socket
    ],
)
def test_a_job_lies_in_the_fewest_numa_nodes(shape, bookings, expected):
    assert [numas(shape, cores) for cores in place(shape, *bookings)] == expected


@pytest.mark.parametrize("cpus", [0.5, 8, 8.5])
def test_a_job_runs_near_its_gpu(cpus):
    assert numas(LARGE, choose_cores(cpus, LARGE, [], near={6})) == {6}


def test_fast_cores_are_taken_first():
    shape = [PhysicalCore((core,), speed=core // 2) for core in range(4)]
    assert place(shape, 1, 0.5, 1) == [(2,), (3,), (0,)]


def test_the_numa_node_with_the_faster_cores_is_taken_first():
    shape = [PhysicalCore((0,), 0, speed=2), PhysicalCore((1,), 0), PhysicalCore((2,), 1, speed=2), PhysicalCore((3,), 1, speed=2)]
    assert place(shape, 2) == [(2, 3)]


def test_512_threads_are_chosen_in_milliseconds():
    began_s = time.thread_time()
    assert len(set(choose_cores(512, LARGE, []))) == 512
    assert time.thread_time() - began_s < 0.5  # leaves room for a garbage collection


@pytest.mark.parametrize(
    ("cpus", "taken", "cores"),
    [
        (4, (), (0, 1, 2, 3)),
        (1.5, (), (0, 1)),
        (3, (0,), (1, 2, 3)),
        (4, (0,), (1, 2, 3, 4)),  # rather beside another job than beside itself
        (3, (0, 4, 1, 5), (2, 3, 6)),  # never a booked thread while one is free
    ],
)
def test_a_job_that_avoids_smt_gets_one_thread_of_each_physical_core(cpus, taken, cores):
    assert choose_cores(cpus, THREADS, [Assignment(len(taken), taken)], no_smt=True) == cores


def test_a_job_that_avoids_smt_still_lies_in_the_fewest_numa_nodes():
    assert [numas(ALTERNATING, choose_cores(cpus, ALTERNATING, [], no_smt=True)) for cpus in (4, 5)] == [{0}, {0, 1}]
