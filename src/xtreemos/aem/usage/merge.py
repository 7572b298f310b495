"""How a core node merges the reports of a node. Pure.

A report carries totals, and the VO keeps the largest value for each (node, day, store, user). So reports may be repeated, delayed or
reordered. The totals are the word of the node's owner, and `believed` limits them when they are read.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from xtreemos.aem.scheduling.model import OVERBOOKING
from xtreemos.aem.usage.model import DAY_S, KEPT_DAYS, READING_S, Report, Row, Size, Totals, day_of
from xtreemos.vo.model import Record

DAY_ROWS_MAX: Final = 1000
"""Rows of one node and day, over all its stores."""
DAY_STORES_MAX: Final = 4
"""Stores of one node and day. An honest node begins a new one only when it has lost its database."""
SLACK_S: Final = 2 * READING_S
"""The clocks of a node and of a core node may differ by so much before honest totals are reduced."""


class NodeDay(Record, frozen=True, kw_only=True):
    """What a node has reported for a day, key `usage.YYYY-MM.DD.NODE` in bucket `vo`.

    `stores`: totals by the id of the node's store and by user. `is_cut`: rows were dropped, see `merged`.
    """

    node: str
    day: int
    joined_at: float
    size: Size = Size()
    stores: dict[str, dict[str, Totals]] = msgspec.field(default_factory=dict)
    is_cut: bool = False


class Progress(Record, frozen=True, kw_only=True):
    """How far a node has reported, key `usagenode.NODE` in bucket `vo`.

    The VO has all changes of `store` up to `serial`. `complete_at`: when it last had all that the node knew, 0 if never.
    `joined_at`: when a node of this name first joined. `created_at`: when its first store began to count.
    """

    node: str
    joined_at: float
    created_at: float
    store: str = ""
    serial: int = 0
    complete_at: float = 0.0
    next_s: float = READING_S


def rows_by_day(report: Report, joined_at: float, now_at: float) -> dict[int, list[Row]]:
    """Return the rows of a report by day, without the days that are too old, in the future, or before the node joined."""
    first, last = max(day_of(joined_at - SLACK_S), day_of(now_at) - KEPT_DAYS), day_of(now_at + SLACK_S)
    found: dict[int, list[Row]] = defaultdict(list)
    for row in report.rows:
        if first <= row.day <= last:
            found[row.day].append(row)
    return dict(found)


def merged(
    held: NodeDay, report: Report, rows: Iterable[Row], strangers: Collection[str] = (), *, is_transient: bool = False
) -> NodeDay:
    """Return a day's record with the rows that a report has for this day.

    The record shares its bucket with the VO's identities, so a node must not be able to inflate it. Rows are dropped if they name
    `strangers`, who were never members, or exceed DAY_ROWS_MAX or DAY_STORES_MAX. Many transient machines may have one name in
    a day, so only their rows are limited.
    """
    users = dict(held.stores.get(report.store, {}))
    room, is_cut = DAY_ROWS_MAX - sum(map(len, held.stores.values())), held.is_cut
    if not users and len(held.stores) >= DAY_STORES_MAX and not is_transient:
        room = 0
    for row in rows:
        if row.user in users:
            users[row.user] = users[row.user].largest(row.totals)
        elif room > 0 and row.user not in strangers:
            users[row.user], room = row.totals, room - 1
        else:
            is_cut = True
    stores = {**held.stores, report.store: users} if users else held.stores
    return msgspec.structs.replace(held, size=held.size.largest(report.size), stores=stores, is_cut=is_cut)


def progressed(held: Progress, report: Report, now_at: float) -> Progress:
    """Return a node's progress once the rows of a report are stored. The node continues after the resulting `serial`.

    A report that leaves a gap does not advance it. That happens when the VO was restored from a backup, and the node then repeats
    what the VO has forgotten. A report that starts from 0 may set it back, for a node whose own disk was restored.
    """
    known = held.serial if held.store == report.store else 0
    if report.after > known:
        return msgspec.structs.replace(held, store=report.store, serial=known)
    return msgspec.structs.replace(
        held,
        store=report.store,
        serial=max(known, report.upto) if report.after else report.upto,
        complete_at=now_at if report.is_last else held.complete_at,
        next_s=report.next_s,
    )


def believed(record: NodeDay, now_at: float) -> tuple[dict[str, Totals], bool]:
    """Return a day's totals by user, and whether they were reduced.

    All users together get no more than a node of that size can have given in the part of the day that has passed since it joined.
    Jobs share cores and GPUs, and lend memory to their children, so bookings may exceed the size.
    """
    users: dict[str, Totals] = defaultdict(Totals)
    for store in record.stores.values():
        for user, totals in store.items():
            users[user] += totals
    size = record.size
    elapsed_s = max(0.0, min(now_at, (record.day + 1) * DAY_S) - max(record.joined_at, record.day * DAY_S)) + SLACK_S
    limits = Totals(
        cpu_s=size.cores,
        booked_cpu_s=max(size.cores * OVERBOOKING, size.slots),
        memory_byte_s=size.memory_bytes,
        booked_memory_byte_s=size.memory_bytes * OVERBOOKING,
        gpu_s=size.gpus * size.slots,
    ).times(elapsed_s)
    claimed = sum(users.values(), Totals())
    factors = [limit / amount if amount > limit else 1.0 for limit, amount in zip(limits.amounts, claimed.amounts, strict=True)]
    reduced = {
        user: Totals(*(amount * factor for amount, factor in zip(totals.amounts, factors, strict=True)))
        for user, totals in users.items()
    }
    return reduced, record.is_cut or min(factors) < 1
