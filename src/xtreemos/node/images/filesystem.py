"""The read-only FUSE file system of the open images. Its root has a directory for each slot.

Nothing in an image ever changes, so the kernel may keep names, absent names and pages for ever, and opens files without asking.
An inode number is the slot's number and the catalog's row, so the next process needs no other state.
"""

from __future__ import annotations

import errno
import stat
from typing import Final, NoReturn

from xtreemos.images.catalog import Row
from xtreemos.images.model import PIECE_BYTES
from xtreemos.node.images.pieces import Pieces
from xtreemos.node.images.slots import Slot, Slots
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.constants import ROOT_ID
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.handlers import Handlers
from xtreemos.xtreemfs.fuse.replies import Listing

FOR_EVER_NS: Final = 10**18
STREAM_BYTES: Final = 256 << 10
STREAMS_MAX: Final = 1024
AHEAD_BYTES: Final = 2 * PIECE_BYTES
_ROW_BITS: Final = 20  # `catalog.NAMES_MAX` fits; the numbers of the first 4,095 slots fit the 32 bits of old programs
_ROOT: Final = m.Attr(ROOT_ID, stat.S_IFDIR | 0o700)
_ABSENT: Final = m.Entry(0, m.Attr(0, 0), entry_valid_ns=FOR_EVER_NS)


def _inode(slot: Slot, index: int) -> int:
    return slot.record.number << _ROW_BITS | index


def _attr(inode: int, row: Row) -> m.Attr:
    at = row.mtime_ns
    return m.Attr(inode, row.mode, row.size, atime_ns=at, mtime_ns=at, ctime_ns=at, blocks=-(-row.size // 512))


def _entry(slot: Slot, index: int) -> m.Entry:
    inode = _inode(slot, index)
    return m.Entry(inode, _attr(inode, slot.catalog.row(index)), entry_valid_ns=FOR_EVER_NS, attr_valid_ns=FOR_EVER_NS)


class ImageFiles(Handlers):
    """Answers the kernel from the slots' catalogs."""

    def __init__(self, slots: Slots, pieces: Pieces) -> None:
        self._slots = slots
        self._pieces = pieces
        self._ends: dict[int, int] = {}
        """By inode, where the latest large read has ended."""

    def _find(self, inode: int) -> tuple[Slot, Row]:
        slot = self._slots.by_number.get(inode >> _ROW_BITS)
        if slot is None:
            raise FuseError(errno.ESTALE)
        return slot, slot.catalog.row(inode % (1 << _ROW_BITS))

    def lookup(self, request: m.Lookup) -> m.Entry:
        if request.nodeid == ROOT_ID:
            if (named := self._slots.named(request.name)) is None:
                raise FuseError(errno.ENOENT)
            return _entry(named, 0)
        slot, row = self._find(request.nodeid)
        index = slot.catalog.find(row, request.name)
        return _ABSENT if index is None else _entry(slot, index)

    def getattr(self, request: m.GetAttr) -> m.AttrReply:
        return m.AttrReply(
            _ROOT if request.nodeid == ROOT_ID else _attr(request.nodeid, self._find(request.nodeid)[1]), FOR_EVER_NS
        )

    def readlink(self, request: m.ReadLink) -> bytes:
        slot, row = self._find(request.nodeid)
        return slot.catalog.target(row)

    def open(self, request: m.Open) -> NoReturn:  # noqa: ARG002  # the kernel then opens everything by itself
        raise FuseError(errno.ENOSYS)

    def opendir(self, request: m.Open) -> NoReturn:  # noqa: ARG002  # likewise
        raise FuseError(errno.ENOSYS)

    def readdir(self, request: m.Read) -> Listing:
        listing = Listing(request.size)
        if request.nodeid == ROOT_ID:  # a program that walks the node's directories must not fetch its guests' images
            return listing
        slot, row = self._find(request.nodeid)
        children, dots = slot.catalog.children(row), ((b".", request.nodeid), (b"..", _inode(slot, row.parent)))
        for at in range(request.offset, len(dots) + len(children)):
            if at < len(dots):
                has_fitted = listing.add(*dots[at], stat.S_IFDIR, at + 1)
            else:
                child = slot.catalog.row(index := children[at - len(dots)])
                has_fitted = listing.add(slot.catalog.name(child), _inode(slot, index), child.mode, at + 1)
            if not has_fitted:
                break
        return listing

    async def read(self, request: m.Read) -> list[m.Buffer]:
        slot, row = self._find(request.nodeid)
        at, end = request.offset, min(request.offset + request.size, row.size)
        parts: list[m.Buffer] = []
        if end - at >= STREAM_BYTES:
            self._read_ahead(slot, row, request)
        while at < end:
            number, offset = divmod(at, PIECE_BYTES)
            part = memoryview(await self._pieces.get(slot, *slot.catalog.piece(row, number)))[offset : offset + end - at]
            parts.append(part)
            at += len(part)
        return parts

    def _read_ahead(self, slot: Slot, row: Row, request: m.Read) -> None:
        """Prefetch the next pieces of a file that is read in order. The kernel's own read-ahead waits for each answer on this mount."""
        is_in_order, end = self._ends.pop(request.nodeid, None) == request.offset, request.offset + request.size
        self._ends[request.nodeid] = end
        if len(self._ends) > STREAMS_MAX:
            del self._ends[next(iter(self._ends))]
        if is_in_order:
            for at in range(end, min(end + AHEAD_BYTES, row.size), PIECE_BYTES):
                self._pieces.prefetch(slot, *slot.catalog.piece(row, at // PIECE_BYTES))
