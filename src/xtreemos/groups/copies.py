"""Keeping a copy of a group's state level with its log, and the snapshots that make the log short. Members of replicated objects and readers of shared ones do it."""

from __future__ import annotations

import random
import sys
import threading
import time
from collections.abc import Callable, Iterator

from xtreemos.groups import refusals
from xtreemos.groups.log import GroupLog, LogGap
from xtreemos.infra.log.machine import Deferring, Done, Ledger, State

JITTER_S = 2.0
"""Everybody waits for up to so long with a snapshot, so that one writes it, and the others see that it is there."""
AGAIN_S = 1.0


class Copy:
    """One copy of a group's state."""

    def __init__(self, group: str, make: Callable[[int], State | Deferring]) -> None:
        """`make`: returns the state with which a group begins, whose log begins after a message."""
        self._group = group
        self._make = make
        self._keeping: threading.Thread | None = None
        self._is_wrong = False
        self._is_refused = False

    def follow(self) -> Iterator[tuple[GroupLog, Ledger, list[Done] | None]]:
        """Apply what the log says, for ever, over all breaks; yield after each message what was done, and None whenever all that was there has been applied.

        Raises PermissionError, NewerLog.
        """
        was_away = False
        while True:
            try:
                log = GroupLog(self._group)
                ledger = self._begin(log, was_away=was_away)
                was_away = False
                for entry in log.follow(ledger.seq):
                    if entry is not None and (reason := refusals.reason_in(entry.data)) is not None:
                        self._is_refused = bool(reason)
                    yield log, ledger, None if entry is None else ledger.apply(entry.seq, entry.data)
                    if ledger.is_due:
                        self._keep(log, ledger.seq, ledger.cut())
                    if self._is_wrong:
                        self._is_wrong = False
                        say(f"{self._group}: this copy came to another state than the others, and takes theirs; does a method use a clock, random numbers or a file?")
                        break
            except LogGap:
                was_away = True
            except ConnectionError as error:
                say(f"{error}; this copy keeps trying")
                time.sleep(AGAIN_S)

    def withdraw_refusal(self, log: GroupLog) -> None:
        """Tell callers that this member works, if the log says that the last one could not."""
        if self._is_refused:
            self._is_refused = False
            refusals.withdraw_note(log)

    def _begin(self, log: GroupLog, *, was_away: bool) -> Ledger:
        begin = log.begin()
        ledger = Ledger(self._make(begin.seq), begin.seq)
        if begin.snapshot is not None:
            if was_away:  # without one the group was removed, which is no news
                say(f"{self._group}: this copy was away for long, and reads the newest snapshot")
            ledger.load(begin.snapshot)
        return ledger

    def _keep(self, log: GroupLog, seq: int, snapshot: bytes) -> None:
        """Keep a snapshot beside the work. While the last one is being kept, this one is left to others, or to the next time."""
        if self._keeping is not None and self._keeping.is_alive():
            return

        def keep() -> None:
            time.sleep(random.uniform(0, JITTER_S))
            try:
                self._is_wrong = not log.keep(seq, snapshot)
            except (OSError, ValueError) as error:
                say(f"{self._group}: no snapshot was kept: {error}")

        self._keeping = threading.Thread(target=keep, name="snapshot", daemon=True)
        self._keeping.start()


def say(text: str) -> None:
    """Tell the user of a copy, in one line."""
    print(text, file=sys.stderr, flush=True)
