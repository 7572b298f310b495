"""Look-ups and renames of what another node has moved: the kernel may know it under its old name, or find it under both."""

from __future__ import annotations

import asyncio
import errno
import os
import stat
from asyncio import Future
from collections.abc import Awaitable
from typing import Final, NamedTuple

from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.cache.pages import LOCKED_S
from xtreemos.xtreemfs.client.cache.probe import LOOK_S
from xtreemos.xtreemfs.client.operations.handles import Handles
from xtreemos.xtreemfs.client.session.session import Session
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import NUMBER_BITS

THREADS_MAX = 10_000  # of which it is remembered what they found last
MOVES_MAX = 10_000  # inodes of which it is remembered when the kernel moved them; what was found before the others is no crossing
POLL_S = 0.0002
_STAND_INS: Final = 1 << NUMBER_BITS - 1
"""Their node ids begin here: they are in no volume."""
_VALID_NS: Final = 3600 * 10**9  # their attributes do not change, and are not asked for
_RENAMES: Final = {
    "x86_64": {
        82,
        264,
        316,
        38,
        302,
        353,
    },  # the last three of 32-bit programs; where these numbers mean other calls, those look up no names
    "aarch64": {38, 276, 329, 382},
    "riscv64": {276},
    "ppc64le": {38, 293, 357},
    "s390x": {38, 295, 347},
}
"""Numbers of rename, renameat and renameat2, by machine."""
_NUMBERS: Final = _RENAMES.get(os.uname().machine, set[int]())

Place = tuple[int, bytes]
"""The kernel's node of a directory, and a name in it."""
Found = tuple[Place, int, int]
"""A name, the inode that it stood for, and when that was: the number of the look-up."""
_NOTHING: Final[Found] = ((0, b""), 0, 0)


class Crossings:
    """What threads have found by their last look-ups, to notice a rename that crosses one of another node.

    The kernel looks up both names of a rename, one after the other. If they stand for the same inode it returns 0 and asks nobody. It does that, too, if
    another node has moved a file from the one name to the other in between, or has exchanged the two. So the thread that renames is shown a stand-in under the
    second name: an inode that does not exist, and whose name the kernel may not keep. Then the rename is sent, and the MRC does it or refuses, by what the
    names stand for at that time.

    Nobody else may be shown a stand-in, and a look-up does not say what it is for. So the kernel is asked which system call the thread is in, but only if it
    finds one inode under two names in a row, which is rare. For a file with several names nothing can be told in this way.

    It is no crossing if this kernel itself has moved the inode since the thread found it first. A rename locks both directories, so that was before this rename,
    which looks up its *first* name now. A stand-in there would take the place of the real directory, and the kernel drops what is mounted below that.
    Our helper process takes no lock if the kernel has the name already, and is heard late. So its word counts only against what was found before it was asked,
    and under another name: it may have looked between the two look-ups of a rename.
    Rejected: to read the names from the program's memory (`/proc/TID/mem`). A program that maps it from a file system of its own could make us wait for ever.

    A thread may have found the first name before this rename, and be on its way through the second one: `rename("new/a", "new/b")` by a program that has seen
    that folder as `old`. Then it asks for something in the stand-in and is told ESTALE: the kernel tries once more, and is shown what is there.

    Source: the kernel's fs/namei.c (do_renameat2, vfs_rename) and fs/proc/base.c (proc_pid_syscall).
    """

    def __init__(self) -> None:
        self._found: dict[int, tuple[Found, Found]] = {}
        """By thread: under the last name, and under the one before. The kernel may look up a name twice in a row."""
        self._misled: set[int] = set()
        self._looks = 0
        self._moved: dict[int, tuple[int, Place | None]] = {}
        """By inode: after which look-up this kernel moved it, and where our helper has seen it; the latest last."""
        self._moved_before = 0
        """After which look-up the last one was moved that is not remembered."""

    @property
    def looks(self) -> int:
        """The number of the last look-up."""
        return self._looks

    def moved(self, ino: int) -> None:
        """This kernel has renamed an inode."""
        self.seen(ino, None, self._looks)

    def seen(self, ino: int, place: Place | None, asked_after: int) -> None:
        """Our helper process has made the kernel know an inode by this name; it was asked to after that look-up."""
        last = self._moved.pop(ino, (0, None))
        if len(self._moved) >= MOVES_MAX:
            self._moved_before = max(self._moved_before, self._moved.pop(next(iter(self._moved)))[0])
        self._moved[ino] = (asked_after, place) if asked_after >= last[0] else last

    def meets(self, thread: int, place: Place, ino: int) -> bool:
        """Note what a thread finds. Return whether it has found the same under another name just before, and this kernel has not moved it since."""
        self._looks += 1
        last, before = self._found.get(thread, (_NOTHING, _NOTHING))
        if last[0] != place:
            before = last
            if len(self._found) >= THREADS_MAX:
                self._found.clear()
                self._misled.clear()
        self._found[thread] = ((place, ino, self._looks), before)
        after, seen_at = self._moved.get(ino, (self._moved_before, None))
        return before[1] == ino and (before[2] > after or before[0] == seen_at)

    def stand_in(self, q: m.Lookup, mode: int) -> m.Entry:
        """Return what is shown to a thread that renames: of the same type as what it renames, and its own, so that the kernel leaves all else to the MRC."""
        self._misled.add(q.pid)
        node = _STAND_INS + q.unique % _STAND_INS
        return m.Entry(node, m.Attr(node, stat.S_IFMT(mode) | stat.S_IRWXU, uid=q.uid, gid=q.gid), attr_valid_ns=_VALID_NS)

    def check(self, q: m.Request) -> None:
        """FuseError(ESTALE): this is about a stand-in."""
        if _STAND_INS <= q.nodeid < 2 * _STAND_INS:
            self.end(q.pid)
            raise FuseError(errno.ESTALE)

    def end(self, thread: int) -> bool:
        """A thread's rename has come, or begins anew. Return whether it was shown a stand-in, so that the kernel will believe something else to be moved than is."""
        self._found.pop(thread, None)
        misled = thread in self._misled
        self._misled.discard(thread)
        return misled


async def is_renaming(thread: int) -> bool:
    """Whether a thread that waits for our answer is in a rename. That is not to be seen before it has gone to sleep."""
    while (call := _system_call(thread)) == "running":
        await asyncio.sleep(POLL_S)
    return call.isdecimal() and int(call) in _NUMBERS


def _system_call(thread: int) -> str:
    """Return the number of the system call that a thread waits in, "running" if it does not wait; empty if it is gone, or not to be seen."""
    try:
        with open(f"/proc/{thread}/syscall", encoding="ascii") as file:
            return file.read().split()[0]
    except OSError:
        return ""


# of which it is remembered what they were told last


class Moved(NamedTuple):
    """A directory that is elsewhere by now: below the kernel's `node`. `look` ends when the kernel has heard it."""

    node: int
    name: bytes
    inode: Inode
    look: Future[None]


class Told(NamedTuple):
    """What a look-up has found: `ino` below the kernel's `node`. `changes` of the directory's names were made here until then."""

    node: int
    name: bytes
    changes: int
    ino: int


class Moves:
    """Answers to look-ups, as far as the kernel may know a directory under another name.

    The kernel keeps a directory that another node has moved under its old name, and moves it when a look-up says where it is. Within a rename it cannot, for
    that holds the lock which this needs: it fails with ESTALE, and the kernel tries once more, but looks up the way there first. So when a program is told of a
    moved directory, our helper process (`cache.probe`) looks there, too, outside of any rename, and the program's next look-up waits for that.

    When a directory is removed or replaced, the kernel lets nobody use the one any more that it had found there, though another node may have moved that away
    meanwhile. So the MRC is told which directory is `meant`. If it is not there any more the answer is ESTALE, and the kernel looks again.

    Source: the kernel's fs/dcache.c (__d_unalias) and fs/namei.c (do_renameat2).
    """

    def __init__(self, handles: Handles) -> None:
        self.client, self.handles = handles.client, handles
        self.crossings = Crossings()
        self.moved: dict[int, Moved] = {}
        """By the thread that was told."""
        self.told: dict[int, Told] = {}
        """The directory that a thread has found by its last look-up, if it was one."""
        self.vacant: dict[int, tuple[int, bytes]] = {}
        """By thread: where its look-ups are to find nothing, see `vacate`."""
        self.client.recall.on_moved(self.follow)

    def follow(self, inode: Inode, folder: int, name: bytes) -> None:
        """Another node has moved a directory. The kernel hears it unasked: else getcwd(2) below tells the old path, where another one may be by now."""
        if inode.kernel.lookups:
            self._look_at(m.Lookup(0, self.client.node_of(folder), 0, 0, -self.handles.next_handle(), name), inode)

    def answer(self, session: Session, inode: Inode, folder: Inode | None, q: m.Lookup) -> m.Entry | Awaitable[m.Entry]:
        """Return the entry for a look-up; with `folder` the kernel may keep it."""
        if self.crossings.meets(q.pid, (q.nodeid, q.name), inode.ino) and (inode.attr.nlink == 1 or inode.attr.is_dir):
            return self._answer_crossing(session, inode, q)
        return self._answer(session, inode, folder, q)

    async def _answer_crossing(self, session: Session, inode: Inode, q: m.Lookup) -> m.Entry:
        """Another node has moved it since this thread found it under another name; see `Crossings`."""
        return self.crossings.stand_in(q, inode.mode) if await is_renaming(q.pid) else self._answer(session, inode, None, q)

    def _answer(self, session: Session, inode: Inode, folder: Inode | None, q: m.Lookup) -> m.Entry:
        before, is_dir = None, inode.attr.is_dir
        if is_dir:
            self._note_told(q, inode)
            before = inode.kernel.known_as if inode.kernel.lookups and q.name != b".." else None
        entry = self.client.answers.entry(session, inode, folder, q.name)
        if before is not None and before != (self.client.ino_of(q.nodeid), q.name):
            inode.kernel.name(before)  # until it is certain that the kernel has moved it
            self._look_at(q, inode)
        elif folder is None and q.name != b"..":
            inode.kernel.name((self.client.ino_of(q.nodeid), q.name))
        return entry

    def _note_told(self, q: m.Lookup, inode: Inode) -> None:
        if len(self.told) >= THREADS_MAX:
            self.told.clear()
        self.told[q.pid] = Told(q.nodeid, q.name, self._changes_in(q.nodeid), inode.ino)

    def _changes_in(self, node: int) -> int:
        folder = self.client.inodes.get(self.client.ino_of(node))
        return folder.names.changes if folder is not None else 0

    def meant(self, q: m.Request, node: int, name: bytes) -> int:
        """Return the directory that this thread has found under a name just now, for this request: no name was changed there since. 0: none."""
        self.vacant.pop(q.pid, None)
        told = self.told.pop(q.pid, None)
        return told.ino if told is not None and told[:3] == (node, name, self._changes_in(node)) else 0

    def vacate(self, q: m.Rename) -> None:
        """Make the kernel find nothing there when it looks again for this rename. So it takes nothing for gone, whatever the MRC replaces by then."""
        if len(self.vacant) >= THREADS_MAX:
            self.vacant.clear()
        self.vacant[q.pid] = q.newdir, q.newname

    def is_vacant(self, q: m.Lookup) -> bool:
        """Whether this is such a look-up: there may be two. If the kernel does not try again they end with `is_retried`."""
        return self.vacant.get(q.pid) == (q.nodeid, q.name) and self.client.session_of(self.client.ino_of(q.nodeid)).link.is_retried

    def _look_at(self, q: m.Lookup, inode: Inode) -> None:
        look = asyncio.ensure_future(self._look(q, inode, self.crossings.looks))
        self.moved[q.pid] = Moved(q.nodeid, q.name, inode, look)
        self.client.start(look)

    async def _look(self, q: m.Lookup, inode: Inode, asked_after: int) -> None:
        try:
            if await self.client.probe.look_up(q.nodeid, q.name):
                inode.kernel.name((self.client.ino_of(q.nodeid), q.name))
                self.crossings.seen(inode.ino, (q.nodeid, q.name), asked_after)
        finally:
            self.moved.pop(q.pid, None)

    def answer_probe(self, q: m.Lookup) -> m.Entry | None:
        """Return the answer to our helper process: what the program heard that asked first. It has no rights of its own. None: somebody else asks."""
        if q.pid == self.client.probe.pid:
            for row in self.moved.values():
                if (row.node, row.name) == (q.nodeid, q.name):
                    return self.client.answers.entry(self.client.session_of(row.inode.ino), row.inode)
        return None

    async def wait_moved(self, q: m.Lookup) -> None:
        """Return when the kernel has moved the directory of which this thread was told last; soon if it may hold the lock of the one above."""
        moved = self.moved.get(q.pid)
        if moved is not None:
            await asyncio.wait({moved.look}, timeout=LOOK_S if moved.node != q.nodeid else LOCKED_S)
