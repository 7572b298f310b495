"""The disk of a server of the fabric: how much the server may take of it, and when a server must be started anew because it was full.

nats-server keeps the first write error and gives it to every later write, and one of a cluster puts its storage out of service: both until it is
started again, whatever room there is by then (server/filestore.go, `werr`; server/raft.go, `handleOutOfSpace`; tried with 2.15.1).
Pure but for `look`. Who acts on it is `node.fabricdisk`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

RESERVE_BYTES = 1 << 30
"""So much of a disk, or half of what is free on a small one, is never the fabric's own. With less left operators are told."""
FULL_BYTES = 16 << 20
"""With less free a server is not started anew: it would soon stand still again."""
SMALL_PART = 4  # of a disk that is smaller than that, a quarter
TURN_S = 20.0


class Room(NamedTuple):
    """Bytes of a disk: in all, free for a service of root, and taken by the fabric's store."""

    total: int
    free: int
    stored: int = 0

    @property
    def is_full(self) -> bool:
        """Whether a server could hardly store anything."""
        return self.free < min(FULL_BYTES, self.total // SMALL_PART)

    @property
    def is_low(self) -> bool:
        """Whether an operator should look after it before it is full."""
        return self.free < min(RESERVE_BYTES, self.total // SMALL_PART)

    def bytes_max(self, most: int) -> int:
        """Return how much the fabric may store here, at most `most`: what it has, and what is free but for the reserve."""
        return min(most, self.stored + self.free - min(RESERVE_BYTES, self.free // 2))


def look(folder: Path, *, count: bool = False) -> Room:
    """Look at the disk of a folder. `count`: and at what the folder takes of it, which is 0 else."""
    status = os.statvfs(folder)
    stored = 0
    for place, _folders, names in os.walk(folder) if count else ():
        for name in names:
            try:
                stored += os.lstat(os.path.join(place, name)).st_blocks * 512
            except FileNotFoundError:  # a running server removes files
                continue
    return Room(status.f_blocks * status.f_frsize, status.f_bavail * status.f_frsize, stored)


def shortage(storage: Mapping[str, tuple[int, int]], needed: int, most: int, folder: Path) -> tuple[str, str]:
    """Return the message and the hint for a new VO that cannot reserve `needed` bytes.

    Args:
        storage: by core node, the bytes that its server has reserved, and those that it may store.
        needed: the least that a VO reserves on each core node.
        most: no server stores more, whatever its disk.
        folder: where the servers store.
    """
    short = {node: row for node, row in storage.items() if row[1] - row[0] < needed} or storage
    taken = ", ".join(f"on {node} {reserved >> 20} of {limit >> 20} MB" for node, (reserved, limit) in sorted(short.items()))
    message = (
        f"a VO needs {needed >> 20} MB of the fabric's storage on each core node, but other VOs have reserved {taken or 'all'}"
    )
    wanted = max((reserved for reserved, _limit in short.values()), default=0) + needed
    if wanted > most:
        return message, "a grid has no room for more VOs: found another grid"
    where = f"on {' and '.join(sorted(short)) or 'each core node'}, one at a time"
    free = f"have {(wanted + RESERVE_BYTES) >> 20} MB free on the disk of {folder}"
    return message, f"{where}: {free}, then type `xos down` and `xos up`, which ends its jobs; then repeat this command"


def is_stuck(ailment: str) -> bool:
    """Tell from what a server says of its own health (`SystemAccount.health`) whether only a new start lets it store again."""
    return "write error" in ailment or "not enabled" in ailment


def can_store(health: Mapping[str, str], servers: int) -> bool:
    """Tell whether the fabric takes writes: most of its servers are there and not stuck. One that only lags soon stores again."""
    return 2 * sum(not is_stuck(ailment) for ailment in health.values()) > servers


def may_start_anew(own: str, health: Mapping[str, str], *, turn: int, servers: int, now_s: float) -> bool:
    """Tell whether a stuck server may be started anew now: never two at once.

    Args:
        own: its name.
        health: what ails each server that answers, "" if nothing.
        turn: its number among the servers, the same on all nodes.
        servers: how many there are.
        now_s: seconds since 1970; the clocks of core nodes differ by less than half a turn.
    """
    others = [ailment for name, ailment in health.items() if name != own]
    if len(others) >= servers - 1 and not any(others):
        return True
    turns, into_s = divmod(now_s, TURN_S)  # others are stuck as well, or just starting: one after the other
    return int(turns) % servers == turn and into_s < TURN_S / 2


def turn_of(own: str, peers: Sequence[str]) -> int:
    """Return the number of a server among the route listeners of a cluster; 0 if it is alone."""
    return sorted(peers).index(own) if own in peers else 0
