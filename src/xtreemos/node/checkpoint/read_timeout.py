"""Bounds the wait for a checkpoint whose label can be read, and whose data cannot: all replicas are damaged, or on nodes that are down.

The data are the checkpoint's image and layers, its undo records, and the job's files that the rollback needs.
An outage of the metadata server does not count, because the label cannot be read then. Each node counts by itself, and in memory,
so a restart of xosd only makes the wait longer.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Final

from xtreemos.aem.recovery.policy import UNREADABLE_S
from xtreemos.foundation.clocks import span
from xtreemos.foundation.criu.wire import BadImage
from xtreemos.node.checkpoint.rollback.undo import FilesCannotGoBack
from xtreemos.node.checkpoint.store import Label, checkpoint_of
from xtreemos.node.volumes.checkpoint_volume import ShelfAway, Whose

GAP_S_MAX: Final = UNREADABLE_S / 4
"""After so long without a try on this node, the data may have been readable meanwhile."""
READS_MAX: Final = 10_000


class ReadTimeout:
    """The times of the first and the latest failure of each read of a checkpoint on this node."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._failing: dict[tuple[object, ...], tuple[float, float]] = {}

    @contextlib.contextmanager
    def reading(self, whose: Whose, label: Label, what: str) -> Iterator[None]:
        """Surround a read. `what` tells the reads of one checkpoint apart, since one may work while another fails.

        Raises:
            ShelfAway, FilesCannotGoBack: try again. BadImage: the read has failed for UNREADABLE_S; all releases know that verdict.
        """
        key = whose.vo, whose.user, label.id, label.made_at, what
        try:
            yield
        except (ShelfAway, FilesCannotGoBack) as error:
            if not error.is_outage:
                raise
            name = checkpoint_of(label.id)
            if self._note_failure(key) >= UNREADABLE_S:
                why = f"the data of checkpoint {name} has been unreadable for {span(UNREADABLE_S)}"
                raise BadImage(why, f"when `xos fs osds` shows its nodes online, try `xos restart {name}`") from error
            why = f"{error.message} (checkpoint {name} is given up after {span(UNREADABLE_S)} of that)"
            if isinstance(error, FilesCannotGoBack):
                raise FilesCannotGoBack(why, error.hint, is_lasting=False, is_outage=True) from error
            raise ShelfAway(why, error.hint, is_outage=True) from error
        self._failing.pop(key, None)

    def _note_failure(self, key: tuple[object, ...]) -> float:
        """Return for how long a read has been failing."""
        now_s = self._clock()
        first_s, latest_s = self._failing.pop(key, (now_s, now_s))
        if now_s - latest_s > GAP_S_MAX:
            first_s = now_s
        self._failing[key] = first_s, now_s
        if len(self._failing) > READS_MAX:
            del self._failing[next(iter(self._failing))]
        return now_s - first_s
