"""Moves a list of entries from one side to the other, in either direction.

Nothing records the progress. A later run compares checksums instead: of files that exist with the right size, and of the pieces in
the part of a large file. Each stream has one piece under way, so a kill costs no more than that.
"""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import dataclass
from typing import Any, Final

from xtreemos.remotefs.cp.model import FILE, FOLDER, LINK, PIECE_BYTES, Entry, batches, results_of
from xtreemos.remotefs.cp.streams import Here, Side, each
from xtreemos.transfer.errors import FarEndMisbehaves
from xtreemos.transfer.wire import Frame, shown
from xtreemos.xtreemfs.copying.tally import Tally

TINY_BYTES: Final = 8 << 10
TINY_STREAMS_UP: Final = 3
TINY_STREAMS_DOWN: Final = 6
"""For files of that mean size the node's mount process is the bound, and further streams would only cost their start."""


@dataclass(frozen=True, slots=True)
class Route:
    """The sides of one command. `turns` has a place for each stream, which is held from reading a piece until it is synced."""

    source: Side
    target: Side
    streams: int
    turns: asyncio.Semaphore
    tally: Tally


class Mover:
    """Copies entries into the folder `root` of the target's side. Entries that fail are in the tally and in `failed`."""

    def __init__(self, route: Route, root: str, *, guarded: bool) -> None:
        self.failed: set[str] = set()
        self._route = route
        self._tally = route.tally
        self._place = {"root": root, "guarded": guarded}

    async def make_folders(self, entries: list[Entry]) -> set[str]:
        """Create the folders among the entries; return the paths of the new ones."""
        new = set()
        for batch in batches(entry for entry in entries if entry.kind == FOLDER):
            new |= {entry.path for entry, is_new in await self._change("prepare", self._sound(batch)) if is_new}
        return new

    async def seal_folders(self, entries: list[Entry]) -> None:
        """Set the modes and times of the folders, inner ones first."""
        for batch in batches(entry for entry in reversed(self._sound(entries)) if entry.kind == FOLDER):
            await self._change("seal", batch)

    async def move(self, entries: list[Entry], new_folders: set[str]) -> None:
        """Copy the files and links among the entries. Nothing is looked for in `new_folders`, where "" is the root."""
        entries = self._sound(entries)
        files = [entry for entry in entries if entry.kind == FILE]
        total_bytes = sum(entry.size for entry in files)
        self._tally.count(files_total=len(files), bytes_total=total_bytes)

        async def move_batch(batch: list[Entry]) -> None:
            unknown = [entry for entry in batch if entry.path.rpartition("/")[0] not in new_folders]
            there = await self._adopt([entry for entry, has_size in await self._change("prepare", unknown) if has_size])
            self._tally.count(files=len(there), skipped=len(there), bytes=sum(entry.size for entry in there))
            if batch := [entry for entry in self._sound(batch) if entry not in there]:
                await (self._move_large(batch[0]) if batch[0].size > PIECE_BYTES else self._move_small(batch))

        few = TINY_STREAMS_DOWN if isinstance(self._route.target, Here) else TINY_STREAMS_UP
        streams = few if total_bytes < TINY_BYTES * len(files) else self._route.streams
        await each(batches(files, with_data=True), move_batch, streams)
        for batch in batches(entry for entry in entries if entry.kind == LINK):  # in turn: each check relies on the earlier links
            await self._change("prepare", batch)

    def _sound(self, entries: list[Entry]) -> list[Entry]:
        """Leave out the entries that have failed, or whose folder has."""
        if not self.failed:
            return entries
        return [one for one in entries if self.failed.isdisjoint(itertools.accumulate(one.path.split("/"), "{}/{}".format))]

    def _good(self, entries: list[Entry], answer: Frame) -> list[tuple[Entry, str]]:
        good = []
        for entry, (value, error) in zip(entries, results_of(answer.head, len(entries)), strict=True):
            if not error:
                good.append((entry, value))
            elif self._sound([entry]):
                self.failed.add(entry.path)
                self._tally.fail(shown(entry.source), shown(error))
        return good

    async def _change(self, step: str, entries: list[Entry], data: bytes = b"", **args: Any) -> list[tuple[Entry, str]]:
        if not entries:
            return []
        args = {"digests": [], "entries": [entry._replace(source="") for entry in entries], **self._place, **args}
        return self._good(entries, await self._route.target.call("change", data, step=step, **args))

    async def _pass(self, step: str, entries: list[Entry], wanted: dict[str, Any], **args: Any) -> list[tuple[Entry, str]]:
        """Read from the source as `wanted`, and hand the checksums and data to a step of the target."""
        if not entries:
            return []
        async with self._route.turns:
            answer = await self._route.source.call("read", entries=entries, **wanted)
            read = self._good(entries, answer)
            done = await self._change(
                step, [entry for entry, _ in read], answer.data, digests=[digest for _, digest in read], **args
            )
        self._tally.count(moved=len(answer.data))
        return done

    async def _adopt(self, entries: list[Entry]) -> set[Entry]:
        return {entry for entry, is_same in await self._pass("adopt", entries, {"with_data": False}) if is_same}

    async def _move_small(self, batch: list[Entry]) -> None:
        done = await self._pass("store", batch, {})
        self._tally.count(files=len(done), bytes=sum(entry.size for entry, _ in done))

    async def _move_large(self, entry: Entry) -> None:
        if not (begun := await self._change("begin", [entry])):
            return
        part, _, length = begun[0][1].rpartition(" ")
        if not length.isdecimal():
            raise FarEndMisbehaves("the far end has sent a malformed length")

        async def move_piece(offset: int) -> None:
            for with_data in (False, True) if offset < int(length) else (True,):
                wanted = {"offset": offset, "length": PIECE_BYTES, "with_data": with_data}
                done = await self._pass("piece", self._sound([entry]), wanted, part=part, offset=offset)
                if not done or done[0][1]:
                    self._tally.count(bytes=min(PIECE_BYTES, entry.size - offset) * len(done))
                    return
            raise FarEndMisbehaves("the far end has left out a piece")

        offsets = itertools.takewhile(lambda _: entry.path not in self.failed, range(0, entry.size, PIECE_BYTES))
        await each(offsets, move_piece, self._route.streams)
        for _, is_named in await self._change("finish", self._sound([entry]), part=part):
            if is_named or await self._adopt([entry]):
                self._tally.count(files=1)
            elif entry.path not in self.failed:
                self._tally.fail(shown(entry.source), "its unfinished copy was removed meanwhile")
