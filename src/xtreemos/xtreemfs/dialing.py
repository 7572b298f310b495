"""How one node's process reaches a file server on another: TLS with its own certificate, to that very node."""

from __future__ import annotations

import functools
import time
from collections.abc import Mapping

from xtreemos.fabric import rpc
from xtreemos.fabric.rpc import Peer
from xtreemos.vo import relayed
from xtreemos.vo.grid import split_endpoint
from xtreemos.vo.model import Revocation
from xtreemos.vo.revocation import RevocationSet, subject_key
from xtreemos.vo.tls import Identity, client_context, identify_node
from xtreemos.vo.x509 import vo_dns
from xtreemos.xtreemfs.model import MrcRecord, OsdRecord

REACH_S = 2.0
"""TCP alone; then the caller begins anew. TCP's own tries come ever later (after 1, 3, 7 s), and one that gets through late leaves TLS and greeting no time."""


AFRESH_S = 5.0
"""A server that was not looked for during so long a time is where its record says."""


class Ways:
    """Where to look for a metadata server: where its record says, then at its standbys. One may have taken its place, and nobody could tell us yet.

    Those that have not refuse to open a session.
    """

    def __init__(self) -> None:
        self._tries = 0
        self._tried_s = 0.0
        self._term = -1

    def next(self, record: MrcRecord, now_s: float) -> MrcRecord:
        """Return the place for the next try."""
        if now_s - self._tried_s > AFRESH_S or record.term != self._term:
            self._tries = 0
        place = self._tries % (1 + len(record.standbys))
        self._tries, self._tried_s, self._term = self._tries + 1, now_s, record.term
        if not place:
            return record
        other = record.standbys[place - 1]
        return MrcRecord(node=other.node, address=other.address, socket=other.socket, keys=record.keys, group=record.name)


async def dial_tls(record: MrcRecord | OsdRecord, identity: Identity, revocations: Mapping[str, bytes]) -> Peer:
    """Connect to the server of a record; `revocations` are the directory's. NoConnection: it does not answer, or another node does. Definite."""
    revoked, key = RevocationSet(), subject_key("node", record.node)
    if key in revocations:  # an earlier machine has had this name
        revoked.apply(key, Revocation.from_bytes(revocations[key]))
    host, port = split_endpoint(record.address)
    who = identify_node(identity.trust, time.time, record.node, revoked=revoked)
    context, name = client_context(identity.trust, identity), vo_dns(identity.trust.vo)
    direct = functools.partial(rpc.connect_tls, host, port, context, name, identify=who, reach_s=REACH_S)
    if isinstance(record, MrcRecord) or not record.relays:
        return await direct()
    ways = relayed.ways(record.relays, record.node, "osd", identity.trust, lambda: identity)
    return await relayed.first_of([direct, *(functools.partial(direct, way=way) for way in ways)])
