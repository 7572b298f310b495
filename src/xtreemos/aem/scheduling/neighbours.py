"""Scorers that keep the parts of a parallel job close together. Pure.

The manager books nodes by them, and the agent chooses by them if the booked nodes cannot take all parts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from xtreemos.aem.scheduling.lookahead import lent_for_its_time
from xtreemos.aem.scheduling.model import NodeState, Request, Scorer


class Location(NamedTuple):
    """A node's address, and whether other nodes reach the node only through a relay."""

    address: str
    is_relayed: bool


def part_scorers(
    request: Request, locations: Mapping[str, Location], free: Iterable[str], *, count: int, driver_node: str
) -> list[Scorer]:
    """Return the scorers for a job of `count` parts. `locations` has all nodes to score, of which the `free` ones can start a part now.

    After the owners' hours, the scorers prefer nodes that others reach directly, then the network with the most free nodes.
    There they prefer the node of the job's driver, whose failure ends the attempt anyway.
    """
    network = {name: one.address.rpartition(".")[0] for name, one in locations.items()}
    size = Counter(network[name] for name in free if not locations[name].is_relayed)

    def no_relay(_request: Request, node: NodeState) -> float:
        return locations[node.name].is_relayed

    def network_with_most_free_nodes(_request: Request, node: NodeState) -> float:
        return -min(size[network[node.name]], count)

    def same_network(_request: Request, node: NodeState) -> str:
        return "" if network[node.name] == network.get(driver_node) else network[node.name]

    def node_of_the_driver(_request: Request, node: NodeState) -> float:
        return node.name != driver_node

    nearby: list[Scorer] = [no_relay, network_with_most_free_nodes, same_network, node_of_the_driver]
    return [lent_for_its_time, *nearby] if request.may_overrun else nearby
