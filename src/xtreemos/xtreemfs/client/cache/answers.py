"""What the kernel is told of inodes and names, for how long it may go by that without asking again, and having it forget names that others change."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from xtreemos.foundation.clocks import boot_clock_s as now_s
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.cache.kernel import TAKEN_OVER_S
from xtreemos.xtreemfs.client.cache.pages import LOCKED_S, look_at
from xtreemos.xtreemfs.client.core import Core
from xtreemos.xtreemfs.client.session.session import Session
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.driver import Session as Kernel
from xtreemos.xtreemfs.model import NUMBER_BITS, Level

GENERATION_S = 20.0
NOTES_MAX = 200_000  # of one generation, about 200 bytes each; beyond it the kernel is not allowed to keep names

CONTENDED_S = 30.0  # since a directory's lock was in the way last, or since another node changed a name in it after that
NAMES_MAX = 4096  # dropped one by one; if more are to go, all of the mount do
NAMES_AT_ONCE = 256  # that takes 20 ms


class Note(NamedTuple):
    """Of one name."""

    noted_s: float
    is_folder: bool


class NameNotes:
    """Which names the kernel may remember, by directory: it must be told when these change, and of no others. No I/O, no clock.

    Notes lie in two generations; the older one is thrown away when the younger is GENERATION_S old. So a note lives for one to two generations, longer than the
    kernel believes any answer (the rest of the session: less than `lease.model.LEASE_S`). A note that outlives what the kernel knows costs one needless
    notification.
    """

    def __init__(self) -> None:
        self._young: dict[int, dict[bytes, Note]] = {}
        self._old: dict[int, dict[bytes, Note]] = {}
        self._count = 0
        self._since_s = 0.0

    def has_room(self, now_s: float) -> bool:
        """Whether the kernel may be given one more name to keep."""
        if now_s - self._since_s >= GENERATION_S:
            self._old, self._young, self._count, self._since_s = self._young, {}, 0, now_s
        return self._count < NOTES_MAX

    def note(self, now_s: float, folder: int, name: bytes, *, is_folder: bool = False) -> None:
        """The kernel may remember this name (or its absence) from now on; `is_folder`: it may stand for a folder itself."""
        names = self._young.setdefault(folder, {})
        self._count += name not in names
        names[name] = Note(now_s, is_folder)

    def has(self, folder: int, name: bytes) -> bool:
        """Whether the kernel may remember this name."""
        return self._find(folder, name) is not None

    def is_folder(self, folder: int, name: bytes) -> bool:
        """Whether the kernel may remember this name, and a folder may have it."""
        note = self._find(folder, name)
        return note is not None and note.is_folder

    def _find(self, folder: int, name: bytes) -> Note | None:
        return self._young.get(folder, {}).get(name) or self._old.get(folder, {}).get(name)

    def forget(self, folder: int, before_s: float) -> None:
        """The kernel remembers no name of this directory any more that was noted before then."""
        for notes in (self._young, self._old):
            names = notes.pop(folder, {})
            kept = {name: note for name, note in names.items() if note.noted_s >= before_s}
            if kept:
                notes[folder] = kept
            if notes is self._young:
                self._count -= len(names) - len(kept)

    def of(self, folder: int, names: Sequence[bytes] = ()) -> list[bytes]:
        """Return which of these names (of all in the directory, if none are given) the kernel may remember."""
        if names:
            return [name for name in names if self.has(folder, name)]
        return sorted(self._young.get(folder, {}).keys() | self._old.get(folder, {}).keys())


class KernelNames:
    """Of one mount."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.notes = NameNotes()
        self.epochs = 0
        """How often the kernel had to forget all names at once."""

    def valid_ns(self, session: Session, folder: Inode, name: bytes, inode: Inode | None = None) -> int:
        """Return how long the kernel may keep a name of a directory that is held, and note that; 0: it may not. `inode`: what has that name."""
        now, names, kernel = now_s(), self.notes, folder.kernel
        is_folder = inode is not None and inode.attr.is_dir
        until_s = max(kernel.contended_until_s, kernel.recalled_until_s * is_folder)
        if not self._core.has_epochs or now < until_s or not names.has_room(now):
            return 0
        # A folder can take an absent name without a new note: `.snapshots`, or one whose name the kernel may not keep.
        names.note(now, folder.ino, name, is_folder=is_folder or inode is None)
        if inode is not None and is_folder and inode.kernel.lookups > 1:
            kernel.note_reassured(now)
        return session.valid_ns()

    async def drop(self, kernel: Kernel, inode: Inode, names: tuple[bytes, ...]) -> None:
        """Make the kernel forget these names of a directory (all, if none are given), as far as it may remember them.

        If all, folders keep theirs, and it asks at their next use whether they are still there: programs work in them, and things are mounted there.

        If the directory's lock is in the way, all names of the mount go, which takes no lock; but then a folder in which programs work is for a
        moment without its name: getcwd fails until the name is looked up again, and what is mounted there is not any more. So that this is not
        done again and again for a directory in which several nodes change names, the kernel keeps none of its names until they leave off.
        """
        now, known = now_s(), self.notes
        if now < inode.kernel.contended_until_s:
            inode.kernel.contend(now + CONTENDED_S)
        if not names:
            inode.kernel.note_names_recalled(now + CONTENDED_S)
            await asyncio.sleep(inode.kernel.reassured_s + TAKEN_OVER_S - now)
            now = now_s()
        remembered = known.of(inode.ino, names)
        if len(remembered) > NAMES_MAX or not await self._drop_each(kernel, inode, remembered, keep_folders=not names):
            await self.forget_all(kernel)
            known.forget(inode.ino, now)
        elif not names:
            known.forget(inode.ino, now)

    async def _drop_each(self, kernel: Kernel, inode: Inode, names: list[bytes], *, keep_folders: bool) -> bool:
        """Drop name by name. False: the directory's lock is in the way, which a request of our own may hold that waits for others, and they for us."""
        node, is_folder = self._core.node_of(inode.ino), self.notes.is_folder
        for start in range(0, len(names), NAMES_AT_ONCE):
            some = names[start : start + NAMES_AT_ONCE]
            dropped = asyncio.gather(
                *(kernel.invalidate_entry(node, name, expire_only=keep_folders and is_folder(inode.ino, name)) for name in some)
            )
            done, _late = await asyncio.wait({dropped}, timeout=LOCKED_S)
            if not done:
                dropped.add_done_callback(look_at)
                inode.kernel.contend(now_s() + CONTENDED_S)
                return False
            dropped.result()
        return True

    async def forget_all(self, kernel: Kernel) -> None:
        """Make the kernel forget all names of the mount."""
        self.epochs += 1
        await kernel.increase_epoch()


class Answers:
    """To look-ups and questions for attributes."""

    def __init__(self, core: Core, names: KernelNames, *, stable_numbers: bool = False) -> None:
        """`stable_numbers`: `st_ino` is the number within the volume, which is the same in all snapshots. Backups know unchanged files by it."""
        self._node_of, self._ledger, self._names = core.node_of, core.ledger, names
        self._ino_mask = (1 << (NUMBER_BITS if stable_numbers else 64)) - 1

    def fuse_attr(self, session: Session | None, inode: Inode) -> m.Attr:
        """Return attributes as the kernel wants them. Owners that were not `learned` are nobody's."""
        attr = inode.attr
        uid, gid = attr.uid, attr.gid
        if session is not None:
            uid, gid = session.principals.local("u", uid), session.principals.local("g", gid)
        inode.kernel.length.answer(inode.size, now_s)
        return m.Attr(
            inode.ino & self._ino_mask, inode.mode, inode.size, attr.nlink, uid, gid, inode.atime_ns, inode.mtime_ns, inode.ctime_ns, _blocks(inode), attr.rdev
        )  # fmt: skip

    @staticmethod
    def is_true(session: Session, inode: Inode) -> bool:
        """Whether attributes are those of this moment, also while they are being recalled: others change nothing before we have said so."""
        if session.is_fresh(inode):
            return True
        recalled = (
            inode.true_until_released
            and not inode.changing
            and inode.attr.is_file
            and session.holder.level(inode.ino) >= Level.READ
        )
        return recalled and session.valid_ns() > 0

    @staticmethod
    def attr_valid_ns(session: Session, inode: Inode) -> int:
        """How long the kernel may rely on attributes from now: 0 if it would not be told to drop them."""
        if not (session.is_fresh(inode) and session.holder.lasts(inode.ino)) or _is_hole(inode):
            return 0
        if not inode.kernel.length.relies:
            inode.kernel.length.rely()
        return session.valid_ns()

    def attr_reply(self, session: Session, inode: Inode) -> m.AttrReply:
        """Return the answer to getattr and setattr."""
        return m.AttrReply(self.fuse_attr(session, inode), self.attr_valid_ns(session, inode))

    def entry(self, session: Session, inode: Inode, folder: Inode | None = None, name: bytes = b"") -> m.Entry:
        """Return the answer to a lookup, and count it. With `folder` the kernel may keep the name, under that directory's lease."""
        self.looked_up(inode)
        name_valid = 0
        if folder is not None:
            inode.kernel.name((folder.ino, name))
            name_valid = self._names.valid_ns(session, folder, name, inode)
        return m.Entry(self._node_of(inode.ino), self.fuse_attr(session, inode), 0, name_valid, self.attr_valid_ns(session, inode))

    def looked_up(self, inode: Inode) -> None:
        """The kernel hears of an inode by a name: it has it until it says otherwise, and if it is new there, with the size that it hears."""
        inode.kernel.look_up(inode.size)
        self._ledger.know(inode.ino)


def _blocks(inode: Inode) -> int:
    """Return what a file takes, in 512 bytes, with what is not written yet: programs take one that takes nothing for all zeros (`tar --sparse`)."""
    blocks = inode.blocks
    if inode.data is not None and inode.data.dirty:
        unwritten, whole = (-(-length // 4096) * 8 for length in (inode.data.dirty.total_bytes, inode.size))
        blocks = max(blocks, min(blocks + unwritten, whole))
    may_be_stored = inode.opened.storers and inode.size and (inode.kernel.pages or inode.kernel.backing)
    return blocks or (8 if may_be_stored else 0)


def _is_hole(inode: Inode) -> bool:
    """Whether a file has length and takes nothing: of what a mapping stores there the kernel tells nobody, not even itself."""
    return not inode.blocks and inode.size > 0 and inode.attr.is_file and not _blocks(inode)
