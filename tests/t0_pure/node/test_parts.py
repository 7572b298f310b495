"""Which nodes a parallel job gets, and how its packets are told apart."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.aem import options
from xtreemos.aem.agent.nodes import Candidate
from xtreemos.aem.agent.parallel import choose
from xtreemos.errors import UsageError
from xtreemos.node.parts.carrier import packets, receiver


def packet(to: bytes, body: bytes) -> bytes:
    return b"\x45\0" + (20 + len(body)).to_bytes(2, "big") + bytes(12) + to + body


@given(st.lists(st.binary(max_size=50)), st.binary(max_size=19))
def test_packets_come_apart_as_they_were_joined_and_a_broken_end_is_left_out(bodies, rest):
    sent = [packet(bytes(4), body) for body in bodies]
    assert [bytes(one) for one in packets(b"".join(sent) + rest)] == sent


@pytest.mark.parametrize(("data", "to"), [(packet(b"\n\xf5\0\3", b""), 2), (packet(b"\n\xf4\0\3", b""), None), (b"\x60" + bytes(39), None), (b"\x45", None)])
def test_only_addresses_of_the_jobs_network_name_a_part(data, to):
    assert receiver(data) == to


NODES = [
    Candidate("alone", "10.0.9.1", 1, free=1), Candidate("home", "10.0.1.9", 1, free=1, relays=["r"]), Candidate("full", "10.0.1.8", 1),
    Candidate("b", "10.0.1.2", 1, free=1), Candidate("a", "10.0.1.1", 1, free=1),
]  # fmt: skip


@pytest.mark.parametrize(("count", "nodes"), [(2, "a b"), (3, "a alone b"), (4, "a alone b home"), (5, "a alone b full home")])
def test_neighbours_are_preferred_and_all_jobs_take_nodes_in_one_order(count, nodes):
    assert choose(NODES, count) == nodes.split()


@pytest.mark.parametrize("words", ["--nodes 0", "--nodes 255", "--each", "--lose-part", "--nodes 2 --node n1", "--nodes 2 --keep", "--nodes 2 --retry"])
def test_what_no_parallel_job_can_be_is_refused(words):
    with pytest.raises(UsageError):
        options.parse("run", [*words.split(), "--", "true"])
