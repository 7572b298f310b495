"""A core node is lost with its disk: another machine takes its place in the fabric while it joins with a core token.

The three servers hold the fabric's data together, and know each other by name. One that is gone for good is struck off first, or the others
would count on it for ever. The new one gets a name that no server had: it has forgotten how the lost one voted. All else the
servers do: they copy every stream to it.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import time
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.errors import TryLater, UsageError
from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.grow import order_copies
from xtreemos.fabric.stream import api, is_current, stream_names
from xtreemos.fabric.sysaccount import ServerPeer, SystemAccount
from xtreemos.foundation.paths import ROUTE_PORT
from xtreemos.node.config import NodeConfig, node_of
from xtreemos.node.core.store import choose_whole_leaders
from xtreemos.node.vo.joining import Place
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.records.grid_file import CORES

_DIGITS: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
LOST_S: Final = 10.0  # the servers themselves give each other up then
PLACE_S: Final = 20.0
"""If the dead one led the others, they choose a new leader first, in up to 9 s. The machine's call lasts 30 s."""


def peer_id(server: str) -> str:
    """Return the id by which servers know each other. Source: nats-server, `getHash`."""
    return "".join(_DIGITS[byte % len(_DIGITS)] for byte in hashlib.sha256(server.encode()).digest()[:8])


def lost_peer(peers: Mapping[str, ServerPeer], cores: Mapping[str, str], joining: str) -> str | None:
    """Tell whom to strike off so that there is a place, None if there is one. Pure.

    Never one that runs: another VO of the grid may count on it, of which the node that decides knows nothing.

    Args:
        peers: the cluster's servers by id, who was heard of last first.
        cores: the other core nodes, each with a VO that has it.
        joining: the node that asks; an earlier server of its own is lost.

    Raises:
        TryLater: one of those is no server (yet), or is away, perhaps for so long that the others have forgotten its name; or a node that
            was taken out has a vote.
        UsageError: all three are core nodes.
    """
    nodes = {peer: node_of(server.name) for peer, server in peers.items()}
    if away := sorted(set(cores) - {nodes[peer] for peer, server in peers.items() if server.is_heard}):
        name, vo = away[0], cores[away[0]]
        raise TryLater(
            f"core node {name} of VO {vo} does not answer", f"start it, or if it is lost: xos vo node remove {name} --vo {vo}"
        )
    if len(peers) < CORES:
        return None
    others = [peer for peer, node in nodes.items() if node not in cores]
    if not others:
        raise UsageError(
            f"the grid has its three core nodes: {', '.join(sorted(nodes.values()))}",
            "take the lost one out of each VO: xos vo node remove NODE",
        )
    if peers[others[-1]].silent_s < LOST_S and nodes[others[-1]] != joining:
        raise TryLater(
            f"node {nodes[others[-1]]} still carries the fabric",
            "give it up in each VO that has it as a core node: xos vo node remove NODE",
        )
    return others[-1]


async def find_place(
    config: NodeConfig, system: SystemAccount | None, vos: Mapping[str, VoRuntime], node: str, facts: Mapping[str, Any]
) -> Place | None:
    """Make room for a machine that joins as a core node.

    None if the fabric has one server only, or the machine joins again and has its place, and the disk that belongs to it (or an earlier version, which takes none).
    Waits until a server that has just died is known to be lost.
    """
    if not config.routes or system is None or "server" not in facts["extra"]:
        return None
    carried = [runtime for runtime in vos.values() if runtime.secrets is not None]
    others = [(one, vo.vo) for vo in carried for one in vo.nodes.values() if one.core and one.name != node]
    cores = {one.name: one.addresses[0] for one, _vo in others}
    own, end_s = peer_id(facts["extra"]["server"]), time.monotonic() + PLACE_S
    while True:
        try:
            peers = await system.peers()
            if own in peers and (peers[own].is_heard or any(node in vo.nodes for vo in carried)):
                return None
            lost = lost_peer(peers, {one.name: vo for one, vo in others}, node)
            break
        except TryLater:
            if time.monotonic() > end_s:
                raise
        await asyncio.sleep(1.0)  # the servers tell nobody whom they miss
    for vo in carried:
        await shorten_logs(vo.fabric)
        await choose_whole_leaders(vo.fabric, system, vo.issued.trust.document.nats_account)
    if lost is not None:
        await system.strike_off(lost)
    return Place(
        server=f"{node}.{secrets.token_hex(4)}",
        peers=[f"{address}:{ROUTE_PORT}" for address in (*cores.values(), facts["addresses"][0])],
        accounts={vo.issued.trust.document.nats_account: await vo.account_jwt() for vo in carried},
    )


async def shorten_logs(fabric: Fabric) -> None:
    """Have each stream's servers choose another leader: it makes a snapshot, from which a new server begins.

    Else that would repeat every write since the last snapshot, and wait for its disk each time: 3 to 10 s for 2000 [tried, 2.15.1].
    """
    for name in await stream_names(fabric):
        await api(fabric, f"STREAM.LEADER.STEPDOWN.{name}")


async def copied(fabric: Fabric, system: SystemAccount, account: str) -> tuple[int, int]:
    """Tell how many of a VO's streams all three servers hold whole, and how many streams there are.

    The servers say what is on their disks, all in one question. `wait_copies` makes a dozen consumers to find that out, each of which the
    servers have to agree on.
    """
    streams = await order_copies(fabric, CORES)
    held = await system.held(account)
    return sum(is_whole(info, held.get(name, {})) for name, info in streams.items()), len(streams)


def is_whole(info: Mapping[str, Any], held: Mapping[str, int]) -> bool:
    """Tell whether three servers hold all of a stream, by its description and, asked later, up to which message each has it. Pure."""
    if "desired" in info["cluster"] or not is_current(info, CORES):
        return False  # a server that has everything may have no vote yet
    return not info["state"]["messages"] or sum(last >= info["state"]["last_seq"] for last in held.values()) >= CORES
