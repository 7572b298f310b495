"""The product's policies for moving jobs pass the kit, and each does what its name says."""

import pytest

from kits.balance import NODES, PolicyKit, World
from xtreemos.node.moves import policies
from xtreemos.node.moves.policies import Work


class TestBalance(PolicyKit):
    make = policies.Balance


class TestRoundRobin(PolicyKit):
    make = policies.RoundRobin


class TestPack(PolicyKit):
    make = policies.Pack


class TestStay(PolicyKit):
    make = policies.Stay


def job(ran_s=600.0, busy=1.0, memory_bytes=0):
    return Work("", ran_s, busy, memory_bytes, frozenset(NODES))


def settled(name, jobs, cpus=2):
    world = World(policies.OWN[name], dict.fromkeys(NODES[:3], cpus), jobs)
    world.settle()
    return world


@pytest.mark.parametrize(("name", "counts"), [("balance", [2, 2, 2]), ("round-robin", [2, 2, 2]), ("stay", [6, 0, 0])])
def test_a_crowded_node_shares_its_work(name, counts):
    assert settled(name, [("n1", job())] * 6).counts() == counts


def test_packing_empties_machines():
    assert sorted(settled("pack", [(node, job()) for node in NODES[:3]], cpus=4).counts()) == [0, 0, 3]


def test_the_oldest_job_goes_first_and_none_that_would_lose_by_it():
    assert [one.ran_s for one in settled("balance", [("n1", job(ran_s)) for ran_s in (70, 900, 80)]).jobs("n2")] == [900]
    assert settled("balance", [("n1", job(60, memory_bytes=5 << 29))] * 3).counts() == [3, 0, 0]
    assert settled("balance", [("n1", job(busy=0))] * 6).counts() == [6, 0, 0]


def test_a_full_node_makes_room_for_a_program_that_needs_it():
    assert settled("balance", [("n1", job(busy=0))] * 8).counts() == [7, 1, 0]
