"""Copies a tree file by file with threads, keeping modes, times, xattrs, symbolic and hard links, holes, and (root) owners. Resumable.

What makes it resumable: a file is copied under a name of its own (`.xos-part-...`, the same for the same file), synced, given its
attributes, and renamed last. So whatever has the right size and time under its right name is whole, even after a power cut, and
need not be copied again; and of a part most can be used, see `copying.part`. It knows ordinary files only, no volumes and no terminal.

Others may change both trees meanwhile, to mislead root. So a path says only where to begin: each file is opened without following links
(see `copying.entry`), and what is copied, kept and told of it is all taken from what was opened.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import stat
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

from xtreemos.errors import NotFound, TryLater, XosError
from xtreemos.xtreemfs.copying import attributes
from xtreemos.xtreemfs.copying.entry import Entries, Entry, closing
from xtreemos.xtreemfs.copying.part import PART_START, Claim, Part, Parts, extents, open_part
from xtreemos.xtreemfs.copying.tally import Tally

BUFFER_BYTES = 1 << 20
WAITING_MAX = 1024  # files found and not begun
FATAL = {errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.ENOTCONN, errno.ESHUTDOWN}
"""After one of these nothing else would go better."""


Work = tuple[bytes, bytes]
"""Source and target."""


class CopyIncomplete(XosError):
    """Not everything was copied; the lines before say what. The same command continues where this one stopped."""

    fault = "environment"
    code = "copy-incomplete"


class Copier:
    """One copy of `source` (a file or folder) to `target`, which is the copy's own path. `run` does it, `stop` ends it early."""

    def __init__(self, source: str, target: str, *, threads: int, verify: bool, owners: bool, umask: int | None = None) -> None:
        """Make it.

        Args:
            source: what to copy; an existing path, without links before its last name.
            target: what the copy will be called, a path of that kind; its parent exists.
            threads: how many files at a time.
            verify: read everything again and compare.
            owners: keep uids and gids; else the copy inherits group and ACLs as what is made there.
            umask: if given, and not `owners`, drop the source's ACLs; see `Heritage.umask`.
        """
        self.tally = Tally()
        self._source = os.fsencode(source)
        self._target = os.fsencode(target)
        self._threads = threads
        self._verify = verify
        self._owners = owners
        self._umask = umask
        self._stopping = threading.Event()
        self._gate = threading.BoundedSemaphore(WAITING_MAX)
        self._folders: list[tuple[bytes, os.stat_result, bytes]] = []
        self._itself: os.stat_result | None = None
        """The folder that is the copy: the source may hold it at another place (a home is seen twice), and there would be no end."""
        self._inherited = attributes.Heritage()
        """From the folder that the copy comes to."""
        self._linked: dict[tuple[int, int], bytes] = {}
        self._links: list[tuple[bytes, bytes]] = []
        self._entries = Entries()
        self._parts = Parts(self._entries)
        self._claim = Claim(self._entries)
        self._bug: BaseException | None = None
        self.fatal = ""
        """Why it was given up, if it was."""

    def stop(self) -> None:
        """Begin nothing new, break off what is under way."""
        self._stopping.set()

    @property
    def stopped(self) -> bool:
        """Whether it was ended early."""
        return self._stopping.is_set()

    def run(self) -> None:
        """Copy all. What fails is in the tally; nothing is raised for it, bugs of ours excepted.

        Raises:
            TryLater: another process makes this very copy. NotFound: a volume is gone.
        """
        self._parts.look_in(os.path.dirname(self._target))
        try:
            self._make_all()
        finally:
            self._claim.end()  # its file was in one of the folders, which get their times now
        for source, status, target in reversed(self._folders):
            if not self.stopped:
                self._guarded(target, lambda s=source, st=status, t=target: self._finish_folder(s, st, t))  # type: ignore[misc]

    def _make_all(self) -> None:
        with ThreadPoolExecutor(self._threads, thread_name_prefix="copy") as pool:
            for work in self._plan():
                self._gate.acquire()
                if self.stopped:
                    self._gate.release()
                    break
                pool.submit(self._one, *work).add_done_callback(self._ended)
        if self._bug is not None:
            raise self._bug
        for first, name in self._links:
            if not self.stopped:
                self._guarded(name, lambda first=first, name=name: self._link(first, name))  # type: ignore[misc]

    @property
    def _arrival(self) -> bytes:
        """The folder into which things are copied: the copy itself if it is one."""
        return os.path.dirname(self._target) if self._itself is None else self._target

    def _ended(self, work: Future[None]) -> None:
        if (error := work.exception()) is not None:
            self._bug = error
            self.stop()

    # -- finding -------------------------------------------------------------------------------------------------------------

    def _plan(self) -> Iterator[Work]:
        """Yield what is no folder, making folders on the way."""
        branches = [iter([(self._source, self._target)])]  # a stack of our own: a tree may be deeper than calls can be
        while branches and not self.stopped:
            found = next(branches[-1], None)
            if found is None:
                branches.pop()
                continue
            source, target = found
            try:
                status = self._entries.at(source).look()
                if stat.S_ISDIR(status.st_mode):
                    branches.append(self._enter(source, target))
                    continue
                if source == self._source and not self._owners:
                    self._inherited = attributes.heritage(self._entries.at(target).folder.handle, umask=self._umask)
            except OSError as error:
                self._problem(source, error)
                continue
            if self._can_be_kept(status) and self._is_first(status, target):
                size = status.st_size * (1 + self._verify) if stat.S_ISREG(status.st_mode) else 0
                self.tally.count(files_total=1, bytes_total=size)
                yield source, target

    def _enter(self, source: bytes, target: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Make a folder; return what is to be copied into it."""
        top = self._itself is None
        with closing(self._entries.at(source).open(os.O_DIRECTORY)) as folder:
            status = os.fstat(folder)
            if self._itself is not None and os.path.samestat(status, self._itself):
                raise OSError(errno.ELOOP, "it is the copy itself")
            made = self._begin_folder(folder, status, target, top=top)
            names = sorted(map(os.fsencode, os.listdir(folder)))
        if made or not top:  # the top folder of a volume keeps its own mode
            self._folders.append((source, status, target))
        if not made:
            self._parts.look_in(target)
        return ((os.path.join(source, name), os.path.join(target, name)) for name in names if not name.startswith(PART_START))

    def _begin_folder(self, source: int, status: os.stat_result, target: bytes, *, top: bool) -> bool:
        """Have a folder to copy into; whether it is new."""
        entry = self._entries.at(target)
        made = entry.make_folder(0o700)
        with entry.handle() as folder:
            if top:
                self._itself = os.stat(folder)
                if not self._owners:
                    self._inherited = attributes.heritage(folder, source, self._umask)
            if top and made:  # at once: if this run is ended, the next one takes it for a folder with attributes of its own
                self._keep(source, status, folder)
            if made or not top:
                attributes.make_writable(folder)  # until it gets its attributes, last
        return made

    def _can_be_kept(self, status: os.stat_result) -> bool:
        kind = stat.S_IFMT(status.st_mode)
        if kind == stat.S_IFSOCK:
            self.tally.leave_out("sockets")
        elif kind in (stat.S_IFCHR, stat.S_IFBLK) and not self._owners:
            self.tally.leave_out("device files")
        else:
            return True
        return False

    def _is_first(self, status: os.stat_result, target: bytes) -> bool:
        """Note a further name of a file that is copied under its first one."""
        if status.st_nlink < 2:
            return True
        key = (status.st_dev, status.st_ino)
        if key in self._linked:
            self._links.append((self._linked[key], target))
            return False
        self._linked[key] = target
        return True

    # -- copying -------------------------------------------------------------------------------------------------------------

    def _one(self, source: bytes, target: bytes) -> None:
        self._gate.release()
        if not self.stopped:
            good = self._guarded(target, lambda: self._copy(source, target))
            self.tally.count(files=1, good=good)

    def _guarded(self, path: bytes, work: Callable[[], None]) -> bool:
        """Do something with a path; whether it went well."""
        try:
            work()
        except _Stopped:
            return False
        except OSError as error:
            self._problem(path, error)
            return False
        return True

    def _copy(self, source: bytes, target: bytes) -> None:
        begin, end = self._entries.at(source), self._entries.at(target)
        with begin.handle() as file:
            status = os.stat(file)
            if stat.S_ISREG(status.st_mode):
                self._copy_file(file, status, end)
            else:
                self._copy_special(file, status, begin.words() if stat.S_ISLNK(status.st_mode) else b"", end)

    def _be_alone(self) -> None:
        """Call it before something is made."""
        if self._claim.is_held:
            return
        source = self._entries.at(self._source)
        with contextlib.suppress(OSError):  # no lock can be made there: so be it
            if not self._claim.take(self._arrival, source):
                words = f"{os.fsdecode(self._source)} is being copied into {os.fsdecode(self._arrival)} already"
                raise TryLater(words, "wait for the end of that, or end it")

    def _copy_special(self, source: bytes, status: os.stat_result, words: bytes, target: Entry) -> None:
        """Copy a symbolic link, which leads to `words`, a FIFO or a device file."""
        kind, here = stat.S_IFMT(status.st_mode), target.look_if_there()
        same = here is not None and (stat.S_IFMT(here.st_mode), here.st_rdev) == (kind, status.st_rdev)
        if same and (not words or target.words() == words):
            self.tally.count(skipped=1)
        else:
            self._be_alone()
            target.remove()
            if words:
                os.symlink(words, target.name, dir_fd=target.folder.fd)
            else:
                os.mknod(target.name, kind | 0o600, status.st_rdev, dir_fd=target.folder.fd)
        self._finish(source, status, target)

    def _copy_file(self, source: bytes, status: os.stat_result, target: Entry) -> None:
        here = target.look_if_there()
        same = here is not None and self._looks_same(status, here)
        if same and self._verify and not self._compare(source, target):
            same = False
            self.tally.count(bytes_total=status.st_size * 2)
        if here is None or not same:
            self._copy_data(source, status, target)
            if self._verify and not self._compare(source, target):
                raise OSError(errno.EIO, "the copy differs from the source although it was just made")
            return
        self.tally.count(skipped=1, bytes=status.st_size)
        with target.handle() as file:
            if os.path.samestat(os.stat(file), here):
                self._keep(source, status, file)

    def _looks_same(self, one: os.stat_result, other: os.stat_result) -> bool:
        """Tell whether a file need not be copied. If only the owner differs it is: what is there may be no copy, and is given to nobody."""
        return (
            stat.S_ISREG(other.st_mode)
            and (one.st_size, one.st_mtime_ns) == (other.st_size, other.st_mtime_ns)
            and (not self._owners or (one.st_uid, one.st_gid) == (other.st_uid, other.st_gid))
        )

    def _copy_data(self, source: bytes, status: os.stat_result, target: Entry) -> None:
        self._be_alone()
        part = self._parts.part_of(target, status)
        with closing(os.open(source, os.O_RDONLY | os.O_CLOEXEC)) as reading, closing(open_part(part)) as writing:
            growing = Part(writing, status.st_size)
            self.tally.count(bytes=growing.begin)
            self._copy_extents(reading, growing, status.st_size)
            growing.finish()
            after = os.fstat(reading)
            if (after.st_size, after.st_mtime_ns) != (status.st_size, status.st_mtime_ns):
                part.remove()
                raise OSError(errno.EBUSY, "it was changed while it was copied")
            self._keep(source, status, writing)
        os.rename(part.name, target.name, src_dir_fd=part.folder.fd, dst_dir_fd=target.folder.fd)

    def _copy_extents(self, reading: int, part: Part, end: int) -> None:
        buffer = memoryview(bytearray(BUFFER_BYTES))
        at = part.begin
        for data, hole in extents(reading, at, end):
            self.tally.count(bytes=data - at)
            at = data
            while at < hole:
                if self.stopped:
                    raise _Stopped
                count = os.preadv(reading, [buffer[: min(BUFFER_BYTES, hole - at)]], at)
                if not count:
                    return  # it became shorter: found by comparing the times
                for done in part.write(buffer[:count], at):
                    self.tally.count(bytes=done, moved=done)
                at += count
        self.tally.count(bytes=end - at)

    def _compare(self, source: bytes, target: Entry) -> bool:
        """Read both again, the copy not from memory; whether they are the same."""
        with closing(os.open(source, os.O_RDONLY | os.O_CLOEXEC)) as one, closing(target.open(os.O_RDONLY)) as other:
            os.posix_fadvise(other, 0, 0, os.POSIX_FADV_DONTNEED)
            same = self._digest(one, tell=False) == self._digest(other, tell=True)
        self.tally.count(compared=1)
        return same

    def _digest(self, descriptor: int, *, tell: bool) -> bytes:
        digest, buffer = hashlib.blake2b(), memoryview(bytearray(BUFFER_BYTES))
        while count := os.readv(descriptor, [buffer]):
            if self.stopped:
                raise _Stopped
            digest.update(buffer[:count])
            if tell:
                self.tally.count(bytes=count)
        return digest.digest()

    def _link(self, first: bytes, name: bytes) -> None:
        old, new = self._entries.at(first), self._entries.at(name)
        wanted, here = old.look(), new.look_if_there()
        if here is None or not os.path.samestat(here, wanted):
            self._be_alone()
            new.remove()
            os.link(old.name, new.name, src_dir_fd=old.folder.fd, dst_dir_fd=new.folder.fd, follow_symlinks=False)

    def _finish_folder(self, source: bytes, status: os.stat_result, target: bytes) -> None:
        with self._entries.at(source).handle() as folder:
            self._finish(folder, status, self._entries.at(target))

    def _finish(self, source: bytes, status: os.stat_result, target: Entry) -> None:
        """Give its attributes to what was made by its name only."""
        with target.handle() as made:
            if stat.S_IFMT(os.stat(made).st_mode) != stat.S_IFMT(status.st_mode):
                raise OSError(errno.EBUSY, "it was exchanged while it was copied")
            self._keep(source, status, made)

    def _keep(self, source: int | bytes, status: os.stat_result, target: int | bytes) -> None:
        for name in attributes.keep(source, status, target, owner=self._owners, inherited=self._inherited):
            self.tally.leave_out(f"xattr {name}")

    def _problem(self, path: bytes, error: OSError) -> None:
        """Note what could not be copied, or give all up.

        Raises:
            NotFound: what was copied, or the folder that it went to, is in no volume any more.
        """
        if error.errno == errno.ESTALE:
            self._look_for_ends()
        named = b"" if isinstance(error.filename, int | None) else os.fsencode(error.filename)
        reason = (error.strerror or str(error)).lower()
        if not os.path.isabs(named) or PART_START in named:  # our own business
            named = path
        self.tally.fail(os.fsdecode(named), reason)
        if error.errno in FATAL and not self.fatal:
            self.fatal = reason
            self.stop()

    def _look_for_ends(self) -> None:
        for end in (self._source, self._arrival):
            if not os.path.lexists(end):
                self.stop()
                raise NotFound(f"{os.fsdecode(end)} is gone; was its volume removed?")


class _Stopped(Exception):
    """The copy is ended early."""
