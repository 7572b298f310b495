"""The periods in which former nodes were valid signers of checkpoints, so that checkpoints outlive a node's membership. Pure."""

from __future__ import annotations

from typing import Final

import msgspec

from xtreemos.vo.model import Node, Record

KIND: Final = "former"
PERIODS_MAX: Final = 32  # of one name; the oldest are forgotten
TRANSIENT_PERIODS_MAX: Final = 2200  # likewise; enough for a new machine every hour
TRANSIENT_S: Final = 90 * 86400
"""The checkpoints of a transient node can be restored for this time after it has left."""


class Period(msgspec.Struct, frozen=True, omit_defaults=True):
    """One membership of the machine that has `owner_key`, in seconds since 1970."""

    owner_key: str
    joined_at: int
    left_at: int
    token: str = ""
    """`Node.token`, which only a transient node has."""


class FormerNode(Record, frozen=True, kw_only=True):
    """Key `former.NAME` in bucket `pub`. No period counts that began until `compromised_at`, even if it is added later."""

    periods: tuple[Period, ...] = ()
    compromised_at: int = 0

    def period_of(self, issued_at: int) -> Period | None:
        """Return the membership in which a certificate was issued, unless its key is compromised."""
        return next((one for one in self.periods if self.compromised_at < one.joined_at <= issued_at <= one.left_at), None)

    def life_s(self) -> int | None:
        """Return how long the record is needed after a transient node has left; None: for ever."""
        return None if self.compromised_at or not all(one.token for one in self.periods) else TRANSIENT_S


def after_leaving(node: Node, now: int, before: FormerNode | None) -> FormerNode:
    """Return the record of a name whose machine leaves, is removed or joins again."""
    before, period = before or FormerNode(), Period(node.owner, node.joined_at, max(now, node.joined_at), node.token)
    periods = (*before.periods, period)
    lasting = [one for one in periods if not one.token][-PERIODS_MAX:]
    transient = [one for one in periods if one.token and now < one.left_at + TRANSIENT_S][-TRANSIENT_PERIODS_MAX:]
    return msgspec.structs.replace(before, periods=(*lasting, *transient))
