"""Reads a column from the other object servers that have it. Each block comes from the first one that can read it."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence

import msgspec

from xtreemos.xtreemfs.checksums import Buffer
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, SUM_BYTES
from xtreemos.xtreemfs.protocol.calls import answer_of
from xtreemos.xtreemfs.protocol.repair import HASH_BYTES, Hashes, OsdHashes
from xtreemos.xtreemfs.striping import OsdConnections

Hasher = Callable[[Buffer], Awaitable[bytes]]


class Sources:
    """The replicas that one order of an MRC reads from, in the order of preference."""

    def __init__(self, connections: OsdConnections, nodes: Sequence[str], hashed: Hasher, length_max: int = 0) -> None:
        self._connections, self._nodes, self._hashed = connections, list(nodes), hashed
        self._length_max = length_max or FILE_BYTES_MAX
        self._failure = FsError(errno.EIO, "no other replica has the block")

    def each(self) -> list[Sources]:
        """Return each source by itself."""
        return [Sources(self._connections, (node,), self._hashed) for node in self._nodes]

    async def ask(self, message: OsdHashes, *, with_bytes: bool, without: Container[str] = ()) -> tuple[Hashes, Buffer]:
        """Return hashes, and perhaps the bytes, of the beginning of a range: of all of it, unless each source has damage in it.

        Raises:
            FsError: EIO if no source can read the first block; otherwise the reason why the last source was given up.
        """
        while True:
            damage: FsError | None = None
            for node in [node for node in self._nodes if node not in without]:
                try:
                    found, data = await self._ask_one(node, message, with_bytes=with_bytes)
                    if not found.length and (damage is not None or message.standing):  # a column that is missing has no bytes
                        raise FsError(errno.EIO, f"the replica on {node} is empty")
                    return found, data
                except FsError as error:
                    if error.errno == errno.EIO:
                        damage = damage or error
                    else:
                        self._nodes.remove(node)
                        self._failure = error
            if damage is None:
                raise self._failure
            if message.length <= SUM_BYTES:
                raise damage
            message = msgspec.structs.replace(message, length=max(1, message.length // SUM_BYTES // 4) * SUM_BYTES)

    async def _ask_one(self, node: str, message: OsdHashes, *, with_bytes: bool) -> tuple[Hashes, Buffer]:
        answer = await self._connections.call(node, "osd.hashes", lambda: message, want_tail=with_bytes)
        found = answer_of(answer.value, Hashes)
        if found.at < message.at or len(found.hashes) > (message.length // SUM_BYTES + 1) * HASH_BYTES:
            raise FsError(errno.EIO, f"the object server on {node} tells of other bytes than it was asked for")
        is_stalled = found.at < found.length and (
            found.at % SUM_BYTES or (found.at == message.at and len(found.hashes) < HASH_BYTES)
        )
        if is_stalled or found.length > self._length_max:
            raise FsError(errno.EPROTO, f"the object server on {node} gives answers that lead to no end")
        if with_bytes and await self._hashed(answer.tail) != found.hashes:
            raise FsError(errno.EBADMSG, f"bytes from {node} were changed on their way", "they are asked for again")
        return found, answer.tail


def clipped(answer: tuple[Hashes, Buffer], needed: int) -> tuple[Hashes, Buffer]:
    """Return an answer as if its column ended at byte `needed`, which begins a block; 0 leaves the answer as it is."""
    found, data = answer
    if not needed or found.length <= needed:
        return answer
    left = max(0, needed - found.at)
    hashes = found.hashes[: left // SUM_BYTES * HASH_BYTES]
    return msgspec.structs.replace(found, length=needed, hashes=hashes), memoryview(data)[:left]


def runs(found: Hashes, data: Buffer) -> Iterator[tuple[int, memoryview, bool]]:
    """Cut the bytes of an answer into runs of data and of holes: (offset in the column, bytes, whether they are a hole)."""
    view, begin = memoryview(data), 0
    count = -(-len(view) // SUM_BYTES)
    for block in range(1, count + 1):
        is_hole = bool(found.holes >> begin & 1)
        if block == count or bool(found.holes >> block & 1) != is_hole:
            yield found.at + begin * SUM_BYTES, view[begin * SUM_BYTES : block * SUM_BYTES], is_hole
            begin = block
