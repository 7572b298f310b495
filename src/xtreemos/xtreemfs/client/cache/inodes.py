"""All inodes that a mount knows, each with its records: attributes, names, what the kernel has of it, who has it open, and its bytes.

An `Inode` lives as long as the kernel has looked it up, somebody has it open, or something of it is unwritten or untold;
`Inodes.pick` finds those to give up when there are too many. No I/O here.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from itertools import islice
from typing import Final

import msgspec

from xtreemos.xtreemfs.client.cache.attributes import Attributes, Changed
from xtreemos.xtreemfs.client.cache.kernel import WHOLE, KernelView
from xtreemos.xtreemfs.client.cache.names import FolderNames
from xtreemos.xtreemfs.client.data.file import FileData
from xtreemos.xtreemfs.client.data.limits import Limits
from xtreemos.xtreemfs.filetimes import interim
from xtreemos.xtreemfs.fuse.constants import PAGE_BYTES
from xtreemos.xtreemfs.model import DEPTH_MAX, FILE_BYTES_MAX, Attr, Level
from xtreemos.xtreemfs.protocol.messages import Grant, Update

INODES_MAX: Final = 60_000  # 3 to 4 KiB each, 6 KiB if they were open; more only while the kernel or open files hold them
NAME_ROWS_MAX: Final = 1_000_000  # in all directories together, by `FolderNames.weight`; about 130 bytes each
Opener = tuple[bool, int]
"""Whether a file was opened for writing, and by which local uid."""


class Opened:
    """Who has an inode open here. Only the methods here assign the fields."""

    __slots__ = (
        "_counted",
        "appended",
        "handles",
        "has_other_writers",
        "leased_for",
        "mappers",
        "storers",
        "syncer",
        "writer",
        "writers",
    )

    def __init__(self) -> None:
        self.handles = self.writers = self.storers = self.mappers = 0
        """How many there are; how many were opened for writing; by how many of those programs change the kernel's pages (all but O_WRONLY | O_APPEND); and by how
        many of those perhaps without asking, by a mapping (O_RDWR)."""
        self._counted: dict[Opener, set[int]] = {}
        """The handles of each opener; the opener of the latest handle comes last."""
        self.writer: int | None = None
        """The local uid that opened it for writing last. What it has left unsynced is still its business when the file is closed."""
        self.has_other_writers = False
        """Whether another user than `writer` has opened it for writing, too."""
        self.syncer: int | None = None
        """The local uid for which it was last synced without being opened. A sync may have to strike out a replica."""
        self.appended = False
        """By a program here since one has locked it."""
        self.leased_for: int | None = None
        """The local uid by whose rights it was leased in a batch, until it is opened: other users have to ask the MRC."""

    def lease_for(self, uid: int) -> None:
        """Note that it was leased in a batch of a user."""
        self.leased_for = uid

    def begin(self) -> None:
        """It is opened."""
        self.leased_for = None
        self.handles += 1

    def end(self) -> None:
        """One has closed it."""
        self.handles -= 1

    def count(self, fh: int, change: int, *, writes: bool, stores: bool, maps: bool, uid: int | None) -> None:
        """Let a handle count as one by which its opener (None: nobody in the VO) uses the file (`change` 1), or no more (-1)."""
        for opener, handles in list(self._counted.items()):
            handles.discard(fh)
            if not handles:
                del self._counted[opener]
        if uid is not None:
            self._counted[writes, uid] = handles = self._counted.pop((writes, uid), set())
            handles.add(fh)
            if writes:
                self.has_other_writers |= self.writer not in (None, uid)
                self.writer = uid
        self.writers += change * writes
        self.storers += change * stores
        self.mappers += change * maps

    @property
    def openers(self) -> tuple[Opener, ...]:
        """The users whose handles count, each at most once for reading and once for writing."""
        return tuple(self._counted)

    def writing_handles(self) -> Iterator[int]:
        """Yield the handles that count, and are open for writing."""
        return (fh for (writes, _uid), handles in self._counted.items() if writes for fh in handles)

    def askers(self, *, by_program: bool) -> tuple[Opener, ...]:
        """Return on whose behalf the MRC may be asked, as `openers`. For what the mount does by itself that is the last writer, too: root is nobody in the VO."""
        last = self.syncer if self.writer is None else self.writer
        return self.openers if by_program or last is None else ((True, last), *self.openers)

    def may_be_written_by(self, uid: int) -> bool:
        """Tell whether a user may have written the file through this mount."""
        return self.has_other_writers or self.writer in (None, uid)

    def note_sync(self, uid: int) -> None:
        """A rename or a checkpoint of this user syncs the file."""
        self.syncer = uid

    def disown(self, handles: set[int]) -> None:
        """Nothing is asked for any more on behalf of the openers of these."""
        self._counted = {opener: rest for opener, own in self._counted.items() if (rest := own - handles)}

    def note_append(self) -> None:
        """A program adds to the end."""
        self.appended = True

    def was_appended(self) -> bool:
        """Return whether one has since this was asked last."""
        appended, self.appended = self.appended, False
        return appended


NO_NAMES: Final = FolderNames()
"""Of all that are no directories: always empty."""


class Inode(Attributes):
    """One inode: its attributes, and the records beside them."""

    __slots__ = ("abandoned_epoch", "data", "interim_ns", "kernel", "names", "opened")

    def __init__(self, ino: int, attr: Attr) -> None:
        Attributes.__init__(self, ino, attr)  # faster than `super`: a listing makes many
        self.names = FolderNames() if attr.is_dir else NO_NAMES
        self.kernel = KernelView()
        self.opened = Opened()
        self.data: FileData | None = None
        self.abandoned_epoch = 0
        """Of the latest lease that came with `Grant.abandoned`; negative once that has been dealt with."""
        self.interim_ns = 0  # `filetimes.interim` of the last write

    def data_in(self, store: Limits) -> FileData:
        """Return the bytes of a file, which has a layout."""
        if self.data is None:
            self.data = FileData(self, self.kernel, store)
        return self.data

    def let_go(self) -> None:
        """It is forgotten. Its data refers to it: only a full collection would free the two, which is rare (see `foundation.daemon`)."""
        self.data = None

    def restore(self, proof: bytes) -> None:
        """A process before us had it open: the kernel may have all its pages."""
        self.proof = proof
        self.kernel.note_pages(WHOLE[1])
        self.kernel.inherit()

    def take_grant(self, grant: Grant) -> None:
        """Take what comes with the attributes. The first right to write decides about the pages of a process before us."""
        super().take_grant(grant)
        if grant.epoch:
            self.kernel.note_write_lease(grant.epoch, resumed=grant.resumed is not False)
            if grant.abandoned and grant.epoch != -self.abandoned_epoch:
                self.abandoned_epoch = grant.epoch

    def is_named(self, suffix: bytes) -> bool:
        """Tell whether the kernel knows the file by a name with this ending."""
        known_as = self.kernel.known_as
        return bool(known_as and known_as[1].endswith(suffix))

    def end_abandoned(self) -> None:
        """The file has been examined after its writer's eviction."""
        self.abandoned_epoch = -abs(self.abandoned_epoch)

    def take_attr(self, attr: Attr, asked_at: int = 0) -> None:
        """Take attributes from the MRC, unless ours are newer; own changes stay on top."""
        size = self.size
        super().take_attr(attr, asked_at)
        if self.size != size:
            self.kernel.length.note_resized()

    def note_write(self, end: int, now_ns: int, *, lost_bits: int = 0) -> None:
        """A WRITE holder has written up to byte `end`: size and times change here first, and these bits of the mode go.

        The kernel may hear of the new end by this write only, even if others had made the file so long before.
        """
        if end > self.kernel.length.most:
            self.kernel.length.note_end(end)
        self.changed |= Changed.MTIME | Changed.CTIME
        if end > self.size:
            self.size = end
            self.changed |= Changed.SIZE
        self.interim_ns = interim(max(self.mtime_ns, self.ctime_ns), now_ns)
        self.mtime_ns = self.ctime_ns = now_ns
        if self.mode & lost_bits:
            self.mode &= ~lost_bits
            self.changed |= Changed.MODE

    def give_back_room(self) -> None:
        """Nobody writes the file: what it may grow by without asking is not needed any more, and not used from now on."""
        held = self.capabilities.get("w")
        if held is not None and not self.opened.writers and self.size < held[1].quota_bytes < FILE_BYTES_MAX:
            self.capabilities["w"] = (held[0], msgspec.structs.replace(held[1], quota_bytes=self.size))

    def as_sent(self, update: Update) -> Update:
        """Return an update as it is sent, or sent again: the file may have been opened meanwhile, so that its room is needed."""
        held = self.capabilities.get("w")
        done = held is not None and not self.opened.writers and held[1].quota_bytes <= self.size and update.size in {-1, self.size}
        return msgspec.structs.replace(update, done=True) if done else update

    def drop(self, level: Level, names: tuple[bytes, ...]) -> None:
        """The lease goes down to `level`, and these names change: forget what that covered. Own changes stay until they were told."""
        self.sole = self.rested = False
        if names or level < Level.READ:
            self.fresh = False
            if self.attr.is_dir:
                self.names.drop(names if level >= Level.READ else ())
        if level < Level.READ:
            self.xattrs.clear()
            if self.data is not None:
                self.data.forget_blocks(0, 1 << 62)

    def forget(self) -> None:
        """Nothing that is known of it counts any more, not even that it was newer than what is said from now on."""
        self.attr = msgspec.structs.replace(self.attr, version=0)
        self.drop(Level.NONE, ())
        self.capabilities.clear()

    @property
    def read_level(self) -> Level:
        """The lease that a read needs. While programs here may change its pages it is WRITE: a shared mapping does it without a word."""
        return Level.WRITE if self.opened.storers else Level.READ

    @property
    def is_longer(self) -> bool:
        """Whether the kernel may believe it shorter than it is, and programs here that have it open would then find no bytes behind that.

        Not if one of these that stores into the kernel's pages has just made it so long: the kernel hears that by the write.
        """
        longer = self.size > self.kernel.length.least and self.opened.handles > 0 and self.kernel.backing is None
        has_end = self.kernel.pages > (self.size - 1) // PAGE_BYTES * PAGE_BYTES
        return longer and not (self.opened.storers and has_end and self.kernel.length.grown >= self.size)

    def is_unsure(self, asked_at_s: float, answers: int) -> bool:
        """Whether programs here that have it open may go by another size than we answer to this question: see `KnownLength.is_unsure`."""
        return (
            self.opened.handles > 0 and self.kernel.backing is None and self.kernel.length.is_unsure(self.size, asked_at_s, answers)
        )

    def rest(self) -> None:
        """Nobody here writes it any more, and others may read it from now on."""
        self.drop(Level.READ, ())
        self.mark_clean()
        self.rested = True

    @property
    def may_rest(self) -> bool:
        """Whether all that is known of it is right under READ, too, and nothing is unwritten. Pages that programs may store into are not: see `read_level`."""
        stored = self.opened.storers > 0 and (self.kernel.pages > 0 or self.kernel.backing is not None)
        return not (stored or self.changing or self.has_unwritten)

    @property
    def has_unwritten(self) -> bool:
        """Whether some of its bytes are not at the OSDs."""
        return self.data is not None and bool(self.data.dirty or self.data.is_late)

    @property
    def has_unsent(self) -> bool:
        """Whether the servers lack bytes, attributes or asynchronous changes of it. An access time does not count."""
        return self.has_unwritten or self.unborn is not None or bool(self.changed & ~Changed.ATIME)

    @property
    def is_only_written(self) -> bool:
        """Whether programs here write it and cannot read it, as the output of a job: nobody misses the kernel's pages."""
        return self.opened.storers > 0 and not self.opened.mappers and self.kernel.backing is None

    @property
    def is_idle(self) -> bool:
        """Whether nobody would notice if it were forgotten."""
        return not (self.kernel.lookups or self._is_used)

    @property
    def is_only_remembered(self) -> bool:
        """Whether only the kernel's memory of a name keeps it here. Of directories the kernel may need the name: programs work in them."""
        return bool(self.kernel.lookups) and self.kernel.known_as is not None and not self.attr.is_dir and not self._is_used

    @property
    def is_prunable(self) -> bool:
        """Whether only the kernel keeps it here. A kernel that is asked to prune it knows itself whether programs use it."""
        return bool(self.kernel.lookups) and not self._is_used

    @property
    def is_only_unsynced(self) -> bool:
        """Whether it is remembered for nothing but what its OSDs do not have on their disks yet: if that was lost, a program that syncs it later must hear so."""
        return self.data is not None and self.data.busy and not (self.data.at_stake or self._is_at_work)

    @property
    def _is_at_work(self) -> bool:
        return bool(self.opened.handles or self.unborn or self.changed & ~Changed.ATIME)

    @property
    def _is_used(self) -> bool:
        return self._is_at_work or (self.data is not None and self.data.busy)


class Inodes:
    """All of them, by number."""

    def __init__(self, count_max: int = INODES_MAX, name_rows_max: int = NAME_ROWS_MAX) -> None:
        """`count_max`: beyond it those that nobody uses are given up. `name_rows_max`: see `trim_names`."""
        self._max, self._name_rows_max = count_max, name_rows_max
        self._folders: dict[int, FolderNames] = {}
        self.count = 0
        """A logical clock that orders requests to the MRC against recalls, own changes and confirmed reports."""
        self.taken = 0
        """How often attributes were taken: the caches grow only when this does."""
        self._all: OrderedDict[int, Inode] = OrderedDict()
        """The longest unused first."""
        self.adopted: set[int] = set()
        """Those that the kernel has looked up before our time: how often is not known, but it forgets them all at once."""

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[Inode]:
        return iter(list(self._all.values()))

    def get(self, ino: int) -> Inode | None:
        """Return one that is known, and note that it is in use."""
        found = self._all.get(ino)
        if found is not None:
            self._all.move_to_end(ino)
        return found

    def take(self, attr: Attr, asked_at: int = 0) -> Inode:
        """Return the inode of these attributes, which are taken over if they are newer."""
        self.taken += 1
        found = self.get(attr.ino)
        if found is None:
            found = self._all[attr.ino] = Inode(attr.ino, attr)
            if found.names is not NO_NAMES:
                self._folders[attr.ino] = found.names
            if attr.ino in self.adopted:
                found.kernel.adopt()
        else:
            found.take_attr(attr, asked_at)
        return found

    def tick(self) -> int:
        """Advance `count`, and return it: all requests that are under way are older."""
        self.count += 1
        return self.count

    def remove(self, inode: Inode) -> None:
        """Forget one. What is still being done with its data goes on."""
        if self._all.get(inode.ino) is inode:
            del self._all[inode.ino]
            self._folders.pop(inode.ino, None)
            inode.let_go()

    @property
    def surplus(self) -> int:
        """How many to give up: 0, or a tenth more than there are too many."""
        count = len(self._all) - self._max
        return count + self._max // 10 if count > 0 else 0

    def pick(self, count: int) -> list[Inode]:
        """Return the `count` longest unused. They count as used now, so that the next look is at others."""
        inodes = list(islice(self._all.values(), count))
        for inode in inodes:
            self._all.move_to_end(inode.ino)
        return inodes

    def trim_names(self) -> None:
        """If there are too many names, forget those of the longest unused directories, and a tenth more. Their leases stay."""
        excess = sum(names.weight for names in self._folders.values() if names.known or names.page) - self._name_rows_max
        if excess <= 0:
            return
        excess += self._name_rows_max // 10
        for ino in self._all:
            if (names := self._folders.get(ino)) is not None and (weight := names.weight):
                names.drop()
                excess -= weight
                if excess <= 0:
                    return

    def path_to(self, inode: Inode) -> Iterator[Inode]:
        """Yield an inode and the folders above it, the nearest first, by the names that the kernel has asked for last."""
        above: Inode | None = inode
        for _depth in range(DEPTH_MAX):
            if above is None:
                break
            yield above
            above = self.get(above.kernel.known_as[0]) if above.kernel.known_as is not None else None

    def path_of(self, ino: int, name: bytes = b"") -> str:
        """Return the path below the mount of an inode, or of a name in it, as far as the kernel has asked for it."""
        inode = self.get(ino)
        names = [one.kernel.known_as[1] for one in (self.path_to(inode) if inode else ()) if one.kernel.known_as is not None]
        return b"/".join(filter(None, [*reversed(names), name])).decode(errors="replace") or f"inode {ino:x}"
