"""The usage of a VO in its bucket `vo`, which only core nodes can read, and which the VO's backup contains.

Every change is a compare-and-set, so all core nodes may take reports at once. Records expire after KEPT_DAYS.
"""

from __future__ import annotations

import functools
from collections.abc import Collection
from typing import Final

from xtreemos.aem.usage import merge
from xtreemos.aem.usage.merge import NodeDay, Progress
from xtreemos.aem.usage.model import DAY_S, KEPT_DAYS, Period, Report, Row, date_of
from xtreemos.vo.model import User
from xtreemos.vo.registry.store import Bucket, RecordTable

TRANSIENT_PROGRESS_S: Final = 8 * DAY_S
"""The progress of a transient node is kept for this time after its last report, which is longer than any silence that it survives."""


class Archive:
    """Stores the reports of nodes, and reads them by period. All methods raise XosError if the fabric does not answer."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._progress = RecordTable(bucket, "usagenode", Progress)

    async def knows(self, user: str) -> bool:
        """Tell whether the VO has a record of a user. Former members keep theirs."""
        return await RecordTable(self._bucket, "user", User).get(user) is not None

    async def take(
        self,
        node: str,
        report: Report,
        *,
        joined_at: float,
        now_at: float,
        strangers: Collection[str] = (),
        is_transient: bool = False,
    ) -> int:
        """Merge a report of a node, and return the serial number up to which the VO has the changes of the node's store.

        The progress is written last, so the node repeats a report that was interrupted. The rows of `strangers` are dropped.
        """
        held = await self._progress.get(node)
        first = held.record if held else Progress(node=node, joined_at=joined_at, created_at=report.created_at)

        def with_rows(day: int, rows: list[Row], old: NodeDay | None) -> NodeDay:
            record = old or NodeDay(node=node, day=day, joined_at=first.joined_at)
            return merge.merged(record, report, rows, strangers, is_transient=is_transient)

        for day, rows in merge.rows_by_day(report, first.joined_at, now_at).items():
            month, _dash, number = date_of(day).rpartition("-")
            ttl_s = (day + 1 + KEPT_DAYS) * DAY_S - now_at
            await RecordTable(self._bucket, f"usage.{month}.{number}", NodeDay).change(
                node, functools.partial(with_rows, day, rows), ttl_s
            )
        life_s = TRANSIENT_PROGRESS_S if is_transient else KEPT_DAYS * DAY_S
        progress = await self._progress.change(node, lambda old: merge.progressed(old or first, report, now_at), life_s)
        return progress.serial

    async def days(self, period: Period) -> list[NodeDay]:
        """Return the records of all nodes for the days of a period."""
        months = sorted({date_of(day)[:7] for day in period.days})
        records = [record for month in months for record in await RecordTable(self._bucket, f"usage.{month}.*", NodeDay).all()]
        return [record for record in records if record.day in period.days]

    async def day(self, day: int) -> list[NodeDay]:
        """Return the records of all nodes for one day, without reading the rest of its month."""
        month, _dash, number = date_of(day).rpartition("-")
        return await RecordTable(self._bucket, f"usage.{month}.{number}", NodeDay).all()

    async def progress(self) -> dict[str, Progress]:
        """Return how far each node has reported."""
        return {one.node: one for one in await self._progress.all()}
