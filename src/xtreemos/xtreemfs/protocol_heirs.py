"""The message about locks of programs that move to another node, beside those of `protocol`. Wire shape only."""

from __future__ import annotations

from xtreemos.xtreemfs.protocol import LockRow, Message, Who


class Inherit(Message, frozen=True, array_like=True):
    """`mrc.inherit` -> bool: as `mrc.lock` without `wait`, for a restored program: locks of the owners `lenders`, on whatever client, are not in its way.

    They are those of the program as it was saved, which stands still. Both have the lock until one of them ends, so it is never free.
    Without a `row` nothing is locked: a client learns that the server knows the method.
    """

    who: Who
    row: LockRow | None = None
    lenders: tuple[int, ...] = ()
