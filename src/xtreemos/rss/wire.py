"""The messages of the methods `rss.*`. Their types carry the limits, so a message that was read is within them."""

from __future__ import annotations

import bisect
import itertools
from typing import Annotated, Any, Final, TypeVar

import msgspec
from msgspec import Meta

from xtreemos.errors import UsageError
from xtreemos.rss.keys import HASH_BITS
from xtreemos.rss.model import Entry, Hint, Kinds, Link, SiteName, Space
from xtreemos.rss.table import ENTRIES_MAX
from xtreemos.rss.words import HOLDERS_MAX

NODES_MAX: Final = 10_000
FOUND_BYTES_MAX: Final = 3 << 20
Hash = Annotated[bytes, Meta(min_length=HASH_BITS // 8, max_length=HASH_BITS // 8)]
Names = Annotated[list[Annotated[str, Meta(pattern=r"^[a-z0-9-]{1,63}\Z")]], Meta(max_length=NODES_MAX)]
T = TypeVar("T")


class Exchange(msgspec.Struct, frozen=True):
    """`rss.gossip` and its answer: a whole table."""

    space: Space
    entries: Annotated[list[Entry], Meta(max_length=ENTRIES_MAX)]


class Question(msgspec.Struct, frozen=True):
    """`rss.nodes`: a search for `count` nodes with room; with NODES_MAX, a listing of all that match."""

    where: str
    count: Annotated[int, Meta(ge=1, le=NODES_MAX)]
    need: dict[str, Any] = {}
    """A `discovery.need.Need`: what room means, and whose visits count."""
    wants_members: bool = False


class Found(msgspec.Struct, frozen=True):
    """The answer to a Question: what matching nodes say about themselves, and the names of nodes that could not be asked."""

    candidates: Annotated[list[dict[str, Any]], Meta(max_length=NODES_MAX)] = []
    absent: Names = []
    members: Names = []
    """The nodes of the answering head's own site, if they are wanted."""
    late: Names = []
    """The nodes that could match, have not answered, and are not known to be down."""

    def fitted(self) -> Found:
        """Return as much as one message holds. Nodes that are left out count as absent."""
        sizes = itertools.accumulate(len(msgspec.msgpack.encode(one)) for one in self.candidates[:NODES_MAX])
        count = bisect.bisect(list(sizes), FOUND_BYTES_MAX)
        absent = [*self.absent, *(one["node"] for one in self.candidates[count:])]
        return Found(self.candidates[:count], absent[:NODES_MAX], self.members[:NODES_MAX], self.late[:NODES_MAX])


class Step(msgspec.Struct, frozen=True):
    """`rss.step`: asks for the links in `space`, the holders of `word`, and the site's own nodes for `question`."""

    space: Space | None = None
    word: Hash | None = None
    question: Question | None = None


class Stepped(msgspec.Struct, frozen=True):
    """The answer to a Step. `kinds` and `hint` come from the manager's head. Without `found` no node could be asked."""

    links: Annotated[list[Link], Meta(max_length=ENTRIES_MAX)] = []
    holders: Annotated[list[Link], Meta(max_length=HOLDERS_MAX + 1)] = []
    found: Found | None = None
    kinds: Kinds | None = None
    hint: Hint = ()
    hinted: Annotated[list[SiteName], Meta(max_length=ENTRIES_MAX)] = []
    """The sites in the head's table whose hints suggest room for the question."""


class Announcement(msgspec.Struct, frozen=True):
    """`rss.announce`. It names no site: the holder is the caller's."""

    word: Hash
    kinds: Kinds


def hash_bytes(word: int) -> bytes:
    """Return a hash as messages have it."""
    return word.to_bytes(HASH_BITS // 8)


def read(value: object, kind: type[T]) -> T:
    """Read a message. Raises UsageError."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise UsageError(f"a malformed {kind.__name__.lower()}: {error}") from error


def written(message: msgspec.Struct) -> dict[str, Any]:
    """Return a message as the parameters or the result of a call."""
    return msgspec.structs.asdict(message)
