"""Remembers the writers that were evicted from files, so that they can resume if no other client has written since.

A reader, a snapshot or a repair evicts an unreachable writer, whose unsent bytes are still valid afterwards. The record is a row of the
writers' table under an alias of the client. Every release deletes that row when it grants a larger epoch, so it is never stale, whichever
servers have written the log.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection
from typing import Final, NamedTuple

from xtreemos.xtreemfs.model import volume_of
from xtreemos.xtreemfs.mrc.abandoned import AbandonedFiles
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.state import State
from xtreemos.xtreemfs.mrc.store.journal import Journal

EVICTIONS_MAX: Final = 500_000
"""Beyond so many, the oldest is forgotten."""
ENDED_MAX: Final = 2_000
"""Rows that one command deletes."""


class _Eviction(NamedTuple):
    client: str
    since: int
    """From this epoch on, no other client has had the WRITE lease."""


def _alias(client: str) -> str:
    return schema.EVICTED + client[1:]


class Evictions:
    """The evicted writers of one MRC, by inode."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._rows: dict[int, _Eviction] = {}
        self._inos: dict[str, set[int]] = {}
        self._ended: set[tuple[int, str]] = set()
        """Rows that are to be deleted from the store."""
        state = State(journal.store.kv, journal.store.seq)
        clients = {_alias(row.client): row.client for row in state.sessions()}
        for ino, alias, row in state.writers(evicted=True):
            if alias in clients:
                self.note(ino, clients[alias], row.epoch)
            else:
                self._ended.add((ino, alias))
        self.abandoned = AbandonedFiles([*self._rows, *(ino for ino, _alias in self._ended)])

    def writer_of(self, ino: int) -> str:
        """Return the client that may resume writing a file, or ""."""
        row = self._rows.get(ino)
        return row.client if row is not None else ""

    def may_resume(self, client: str, ino: int, epoch: int) -> bool:
        """Tell whether no other client has had a file's WRITE lease since the client's lease of this epoch."""
        row = self._rows.get(ino)
        return row is not None and row.client == client and row.since <= epoch

    def note(self, ino: int, client: str, epoch: int) -> None:
        """A client's WRITE lease of this epoch is evicted. The fence makes that durable, by `store`."""
        if self.writer_of(ino) != client:
            self.end(ino)
            self._rows[ino] = _Eviction(client, epoch)
            self._inos.setdefault(client, set()).add(ino)
            self._ended.discard((ino, _alias(client)))
        if len(self._rows) > EVICTIONS_MAX:
            self.end(next(iter(self._rows)))

    def store(self, ino: int) -> None:
        """Write a file's record, if it has one, after a new epoch has deleted the row. Raises as `Journal.execute`."""
        if (row := self._rows.get(ino)) is not None:
            self._journal.execute(do.Writer(_alias(row.client), ino, row.since))

    def granted(self, client: str, ino: int) -> None:
        """A client gets a WRITE lease. The evicted writer keeps its record, because the answer may be lost. Raises as `store`."""
        if self.writer_of(ino) == client:
            self.store(ino)
        else:
            self.end(ino)

    def end(self, ino: int) -> None:
        """Nobody may resume writing this file."""
        if (row := self._rows.pop(ino, None)) is not None:
            self._ended.add((ino, _alias(row.client)))
            self._inos[row.client].remove(ino)
            if not self._inos[row.client]:
                del self._inos[row.client]

    def writers_in(self, volume: int) -> set[str]:
        """Return the clients that may resume writing files of a volume."""
        return {row.client for ino, row in self._rows.items() if volume_of(ino) == volume}

    def end_all(self, volume: int) -> None:
        """Nobody may resume writing any file of this volume."""
        for ino in [ino for ino in self._rows if volume_of(ino) == volume]:
            self.end(ino)

    def keep_only(self, client: str, inos: Collection[int]) -> None:
        """A client will resume no other files than these."""
        for ino in [ino for ino in self._inos.get(client, ()) if ino not in inos]:
            self.end(ino)

    def flush(self) -> None:
        """Delete some rows of ended records from the store. Raises as `store`."""
        if rows := tuple(itertools.islice(self._ended, ENDED_MAX)):
            self._journal.execute(do.WritersDone(rows))
            self._ended.difference_update(rows)
