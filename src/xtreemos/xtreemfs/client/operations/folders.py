"""Listing directories: from what is cached under the directory's lease, else page by page from the MRC; and the folder of volumes."""

from __future__ import annotations

import contextlib
import errno
import stat
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass

from xtreemos.foundation.util.shares import Shares
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.cache.names import AHEAD_COUNT, LISTING_MAX, ListedNames
from xtreemos.xtreemfs.client.operations.handles import Handler, Handles
from xtreemos.xtreemfs.client.operations.prefetch import Prefetch
from xtreemos.xtreemfs.client.operations.sweeps import Sweeps
from xtreemos.xtreemfs.client.session.session import Session
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.replies import NO_ENTRY, Listing
from xtreemos.xtreemfs.model import VO_ROOT_INO, Level, make_ino
from xtreemos.xtreemfs.protocol import messages as p

OPEN_DIRS_MAX = 20_000  # of one mount; each may hold a page of names
PAGE_ENTRIES = 1000  # per request to the MRC
COOKIE_SHIFT = 2  # cookies of the kernel: 1 behind ".", 2 behind "..", then the MRC's + 2


@dataclass(eq=False, slots=True)
class DirHandle:
    """An open directory and the names that its reader has come by, as they were when he did."""

    page: ListedNames | None = None
    page_after: int = 0
    """`page` holds the names behind this cookie."""
    end: bool = False
    last: int = 0
    """The largest cookie that there was when its reader began: it is not shown what got a name since, or a program that renames all that it reads would never end."""
    whole: bool = False
    """All of `page` came under one lease. It was begun at `begun_at`, after so many `changes` of our own."""
    begun_at: int = 0
    changes: int = 0
    losses: int = 0
    """How often names in it were lost, as far as its owners know."""

    def turn_to(self, page: ListedNames, after: int, *, end: bool) -> None:
        """Let the reader go on with the names behind cookie `after`; `end`: there are no more than these."""
        self.page, self.page_after, self.end = page, after, end

    def add(self, page: p.Listing, after: int) -> None:
        """Let the reader go on with what the MRC says to be behind cookie `after`."""
        if (
            after
            and self.page is not None
            and not self.end
            and self.page.cookies[-1:] == [after]
            and len(self.page.cookies) < LISTING_MAX
        ):
            self.page.extend(page.entries)
            self.end = page.end
        else:
            self.turn_to(ListedNames(page.entries, page.parent), after, end=page.end)

    def has_next(self, cookie: int) -> bool:
        """Tell whether the page says what comes behind a cookie, if only that nothing does."""
        return self.page is not None and cookie >= self.page_after and (self.end or any(self.page.after(cookie)))


class Folders:
    """opendir, readdir, readdirplus, releasedir, fsyncdir."""

    def __init__(self, handles: Handles) -> None:
        self.client, self.handles = handles.client, handles
        self.dirs: dict[int, DirHandle] = {}
        self._shares = Shares[int](OPEN_DIRS_MAX)
        self._openers: dict[int, int] = {}  # handle -> uid; without the handles of a former process
        self.sweeps = Sweeps(handles)
        self.prefetch = Prefetch(self.client, self._list_page)

    def handlers(self) -> dict[str, Handler]:
        """Return operation -> method."""
        return {
            "opendir": self.opendir,
            "readdir": self.readdir,
            "readdirplus": self.readdirplus,
            "releasedir": self.releasedir,
            "fsyncdir": self.fsyncdir,
        }

    def opendir(self, q: m.Open) -> m.Opened:  # rights were checked by the kernel, and are by the MRC
        if not self._shares.has_room(q.uid):
            raise FuseError(errno.ENFILE)
        ino = self.client.ino_of(q.nodeid)
        losses = 0 if ino == VO_ROOT_INO else self.client.session_of(ino).outbox.losses.known(ino)
        fh = self.handles.next_handle()
        self.dirs[fh], self._openers[fh] = DirHandle(losses=losses), q.uid
        self._shares.add(q.uid)
        return m.Opened(fh)

    def releasedir(self, q: m.Release) -> None:
        self.dirs.pop(q.fh, None)
        if q.fh in self._openers:
            self._shares.remove(self._openers.pop(q.fh))

    def fsyncdir(self, q: m.Fsync) -> Awaitable[None] | None:
        """What the MRC has answered is durable; what was made asynchronously is told first."""
        ino = self.client.ino_of(q.nodeid)
        return None if ino == VO_ROOT_INO else self._fsync_names(self.client.session_of(ino), ino, q.fh)

    async def _fsync_names(self, session: Session, ino: int, fh: int) -> None:
        await session.outbox.settled()
        handle = self.dirs.setdefault(fh, DirHandle())
        known, handle.losses = handle.losses, session.outbox.losses.tell(ino, handle.losses)
        if handle.losses != known:
            raise FuseError(errno.EIO)

    def readdir(self, q: m.Read) -> Listing | Awaitable[Listing]:
        return self._read_dir(q, plus=False)

    def readdirplus(self, q: m.Read) -> Listing | Awaitable[Listing]:
        return self._read_dir(q, plus=True)

    def _read_dir(self, q: m.Read, *, plus: bool) -> Listing | Awaitable[Listing]:
        ino = self.client.ino_of(q.nodeid)
        if ino == VO_ROOT_INO:
            return self._list_volumes(q, plus=plus)
        session = self.client.session_of(ino)
        handle = self.dirs.setdefault(q.fh, DirHandle())  # it may have been opened before our time (see `takeover`)
        after = max(0, q.offset - COOKIE_SHIFT)
        if q.offset == 0:
            handle.last = 0
        if q.offset == 0 or not handle.has_next(after):
            folder = self.client.inodes.get(ino)
            if folder is not None and q.offset == 0:
                self.sweeps.note_listing(session, folder, q)
                self.prefetch.note_use(ino, q)
            listing = _cached_listing(session, folder)
            if listing is None:
                return self._read_dir_later(session, ino, q, handle, after, plus=plus)
            handle.turn_to(listing, 0, end=True)
        return self._fill(ino, q, handle, after, plus=plus)

    async def _read_dir_later(self, session: Session, ino: int, q: m.Read, handle: DirHandle, after: int, *, plus: bool) -> Listing:
        folder = self.client.inodes.get(ino)
        is_read = folder is not None and not after and folder.names.remover != q.pid
        has_waited = await (self.prefetch.list_now(session, ino, q) if is_read else self.sweeps.wait_asked(q, ino))
        listing = _cached_listing(session, folder) if has_waited else None
        if listing is None:
            await self._fetch(session, ino, q, handle, after, attrs=plus)
        else:
            handle.turn_to(listing, 0, end=True)
        return self._fill(ino, q, handle, after, plus=plus)

    async def _list_page(self, session: Session, ino: int, q: m.Request, count: int) -> Sequence[p.ListedEntry]:
        handle = DirHandle()
        await self._fetch(session, ino, q, handle, 0, early=count)
        assert handle.page is not None
        return handle.page.entries

    async def _fetch(
        self,
        session: Session,
        ino: int,
        q: m.Request,
        handle: DirHandle,
        after: int,
        *,
        attrs: bool = True,
        settle: bool = False,
        early: int = 0,
    ) -> None:
        """Fetch a page for a reader; or `early` entries for the cache alone."""
        client = self.client
        folder = client.inodes.get(ino)
        if after == 0:
            handle.whole, handle.begun_at = True, client.grants.count
            handle.changes = folder.names.changes if folder is not None else 0
        is_doomed = folder is not None and after == 0 and folder.names.remover == q.pid and not early
        page = await self.sweeps.sweep(session, ino, q) if is_doomed else None
        page = page or await self.handles.fetch_names(session, ino, q, after, early or PAGE_ENTRIES, attrs=attrs, settle=settle)
        handle.add(page, after)
        handle.last = handle.last or page.last
        folder = client.inodes.get(ino)
        if folder is None or (early and not page.end):  # such a part would keep `look_ahead` from listing more
            return
        same = folder.invalidated <= handle.begun_at and folder.names.changes == handle.changes
        handle.whole = handle.whole and same and page.dir_cache and session.can(ino, Level.READ)
        folder.names.take_page(handle.page, whole=handle.whole and handle.page_after == 0 and page.end)

    async def look_ahead(self, session: Session, folder: Inode, q: m.Lookup) -> bool:
        """Before the MRC is asked for a name: return whether many were asked for instead, so that the answer may be known now.

        That is for programs that look at one file after the other, as `ls -l` does, and for directories in which names are looked for again and again,
        as compilers and interpreters do. What goes wrong the look-up itself will tell.
        """
        listed = folder.names.page
        if listed is None:
            eager = self.handles.batching.reads_many(q.pid)
            if not folder.names.is_worth_listing(q.name, eager=eager):
                return False
            if eager:
                self.handles.batching.note_listing()
            with contextlib.suppress(FuseError):
                await self._fetch(session, folder.ino, q, DirHandle(), 0, settle=True)
                folder.names.note_listed()
            return True
        cookie = listed.asked(q.name)
        if cookie is not None:
            with contextlib.suppress(FuseError):
                await self.handles.fetch_names(session, folder.ino, q, cookie, AHEAD_COUNT, settle=True)
        return cookie is not None

    def _fill(self, folder: int, q: m.Read, handle: DirHandle, after: int, *, plus: bool) -> Listing:
        assert handle.page is not None
        listing = Listing(q.size)
        for cookie, name, ino in ((1, b".", folder), (2, b"..", handle.page.parent or folder)):
            if q.offset < cookie and not _add(listing, name, ino, stat.S_IFDIR, cookie, plus=plus):
                return listing
        for row in handle.page.after(after):
            if handle.last and row.cookie > handle.last:
                break
            if not _add(listing, row.name, row.ino, row.mode, row.cookie + COOKIE_SHIFT, plus=plus):
                break
        return listing

    # ------------------------------------------------------------------------------------------------- folder of volumes

    def _list_volumes(self, q: m.Read, *, plus: bool) -> Listing:
        listing = Listing(q.size)
        records = sorted(self.client.directory.state.volumes.values(), key=lambda record: record.id)
        rows = [(1, b".", VO_ROOT_INO), (2, b"..", VO_ROOT_INO)]
        rows += [(COOKIE_SHIFT + r.id, r.name.encode(), make_ino(r.id, 1)) for r in records if not r.removed]
        for cookie, name, ino in rows:
            if cookie > q.offset and not _add(listing, name, ino, stat.S_IFDIR, cookie, plus=plus):
                break
        return listing


def _cached_listing(session: Session, folder: Inode | None) -> ListedNames | None:
    return folder.names.whole_listing() if folder is not None and session.can(folder.ino, Level.READ) else None


def _add(listing: Listing, name: bytes, ino: int, mode: int, cookie: int, *, plus: bool) -> bool:
    """Add a row without an entry, so that the kernel leaves alone what it knows of the name. READDIRPLUS only tells us to fetch attributes.

    An entry without a timeout would make the kernel forget the name. One with a timeout could not be taken back: the kernel takes a row's epoch and
    timeout after it has copied the rows before it to the program, whose page faults can last for ever (fs/fuse/readdir.c, parse_dirplusfile).
    """
    return listing.add_plus(name, NO_ENTRY, ino, mode, cookie) if plus else listing.add(name, ino, mode, cookie)
