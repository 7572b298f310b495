"""The program that archives a job's /tmp and /var/tmp to standard output, or extracts them from standard input.

Its arguments are `survey|pack|unpack DISK UID FD`. The process is confined to the user's disk and runs as that user, because the user
controls all files there, links included.

All programs of the user on a node share the disk. The archive has all of it, except the TMPDIR of other batch jobs and the large
entries that `tmp_selection.py` leaves out. A survey finds those before the job is frozen. The archive is extracted into empty
directories that only this job sees (`node/sandbox/checkpoint_tmp.py`).
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import json
import os
import resource
import shutil
import stat
import struct
import sys
import tarfile
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

from xtreemos.foundation.batchfiles import TMP_PREFIX
from xtreemos.foundation.criu import archives
from xtreemos.foundation.criu.archives import PIECE_BYTES
from xtreemos.node.checkpoint.image import tmp_selection
from xtreemos.node.checkpoint.image.tmp_selection import Entry, Times, Usage

PLACES = {"tmp": "/tmp", "var-tmp": "/var/tmp"}  # noqa: S108  # folders of the disk, and where programs see them
MEMORY_BYTES_MAX = 1 << 30
COPY_TRIES = 3
SHOWN_CHARS_MAX = 200
CPU_S_MAX = 600
OWN = "XTREEMOS.own"
"""Nodes of releases 0.2 and 0.3 merge the archive into the shared /tmp, where only members with this header replace a file."""
OPEN = "open"
INHERITED = "inherited.json"
"""Beside a private /tmp: the change times of the unpacked files that were not the job's own. Unpacking gives all files new ones."""
LOSES = "its release would lose"
_PR_SET_KEEPCAPS, _CAPABILITY_VERSION, _DAC_OVERRIDE = 8, 0x20080522, 1 << 1  # linux/prctl.h, linux/capability.h
_AT_FDCWD, _AT_SYMLINK_NOFOLLOW, _STATX_BTIME = -100, 0x100, 0x800  # linux/fcntl.h, linux/stat.h
_STATX = struct.Struct("=I76xqI164x")  # stx_mask and stx_btime
_libc = ctypes.CDLL(None, use_errno=True)


class _Shortened(OSError):
    """A file has become shorter while it was copied."""


def shown(name: str) -> str:
    """Return what programs call a file of the disk."""
    top, slash, rest = name.partition("/")
    return PLACES[top] + slash + rest


@contextlib.contextmanager
def _opened(name: str, status: os.stat_result) -> Iterator[int]:
    """Open a file or directory without changing its access time, which only its owner may do."""
    fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | (os.O_NOATIME if status.st_uid == os.getuid() else 0))
    try:
        yield fd
    finally:
        os.close(fd)


def _walk(is_skipped: Callable[[str], bool], tops: Iterable[str] = PLACES) -> Iterator[tuple[str, os.stat_result]]:
    """Yield all files, each directory before its entries. Sockets are left out, because CRIU makes those of the job."""
    names = list(tops)
    while names:
        if is_skipped(name := names.pop()):
            continue
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # another program has just removed it
            status = os.lstat(name)
            if name not in PLACES and not stat.S_ISSOCK(status.st_mode):
                yield name, status
            if stat.S_ISDIR(status.st_mode):
                with _opened(name, status) as fd:
                    names += [f"{name}/{entry}" for entry in os.listdir(fd)]


def _born_at(name: str) -> float | None:
    """Return when a file was created; None if that is unknown, or the file is gone."""
    found = ctypes.create_string_buffer(_STATX.size)
    has_failed = _libc.statx(_AT_FDCWD, os.fsencode(name), _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, found)
    mask, seconds, ns = _STATX.unpack(found.raw)
    return None if has_failed or not mask & _STATX_BTIME else float(seconds + ns / 1e9)


def _sized(name: str, size_bytes: int) -> str:
    """Return a file for a message, in characters that a terminal and every encoding accept."""
    text = "".join(one if one.isprintable() else "?" for one in shown(name)[:SHOWN_CHARS_MAX])
    return f"{text} ({size_bytes >> 20} MiB)"


def _extents(fd: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each range of a file that is no hole."""
    end = 0
    try:
        while (start := os.lseek(fd, end, os.SEEK_DATA)) < size:
            end = min(size, os.lseek(fd, start, os.SEEK_HOLE))
            yield start, end - start
    except OSError as error:
        if error.errno != errno.ENXIO:  # no data follows
            raise


class Packer:
    """Writes the archive to standard output, and leaves `reserve_bytes` free on that disk.

    The job's own files are its `open_files`, and those that have changed since its start at `since_at`.
    `is_merged`: the archive goes to a node that merges it into the shared /tmp.
    `jobs`: the ids that the job's TMPDIR may have in its name. `usage`: the other files that it has opened.
    """

    def __init__(
        self,
        *,
        since_at: float,
        open_files: Collection[str],
        jobs: Collection[str],
        usage: Usage = Usage(),  # noqa: B008  # it is immutable
        reserve_bytes: int = 0,
        is_merged: bool = False,
    ) -> None:
        self._usage = usage
        self._jobs = jobs
        self._since_at = since_at
        self._open_files = set(open_files)
        self._reserve_bytes = reserve_bytes
        self._is_merged = is_merged
        self._inherited: dict[str, int] | None = None
        with contextlib.suppress(FileNotFoundError), open(INHERITED, "rb") as file:
            self._inherited = json.load(file)
        self._linked: dict[int, str] = {}
        """The first name of each inode that has several."""

    def survey(self, spare_bytes: float, memory_bytes: int = 0, *, keeps_running: bool = False) -> dict[str, Any]:
        """Return the size of the archive, its largest file, and the entries to leave out, by their names and for a message."""
        names = [f"{place}/{name}" for place in PLACES if os.path.isdir(place) for name in os.listdir(place)]
        entries = [self._entry(name) for name in names]
        left = tmp_selection.left_out(entries, spare_bytes, memory_bytes, keeps_running=keeps_running)
        taken = set(entries) - set(left)
        size_bytes, largest = max((one.largest for one in taken), default=(0, ""))
        return {
            "size_bytes": sum(one.size_bytes for one in taken),
            "largest": _sized(largest, size_bytes) if size_bytes >> 20 else "",
            "left_out": {one.name: _sized(one.name, one.size_bytes) for one in left},
        }

    def _entry(self, top: str) -> Entry:
        is_used = self._inherited is not None or top.startswith(f"tmp/{TMP_PREFIX}") or self._has_open(top)
        sizes, largest = {}, (0, "")
        for name, status in _walk(self._is_of_another_job, [top]):
            if not is_used and (born_at := _born_at(name)) is not None:
                is_used = self._usage.may_include(status.st_ino, Times(born_at, status.st_ctime, status.st_atime))
            elif not is_used:
                is_used = os.path.lexists(name)
            if stat.S_ISREG(status.st_mode):
                sizes[status.st_ino] = min(status.st_size, status.st_blocks * 512)  # holes are not stored
                largest = max(largest, (sizes[status.st_ino], name))
        return Entry(top, sum(sizes.values()), is_used, (_born_at(top) or 0.0) < self._since_at, largest)

    def _has_open(self, top: str) -> bool:
        return any(f"{one}/".startswith(f"{shown(top)}/") for one in self._open_files)

    def pack(self, left_out: Iterable[str] = ()) -> None:
        """Write all files but those entries of `left_out` that the job has still not used. Raises OSError, SystemExit."""
        unused = {name for name in left_out if not self._entry(name).is_used}
        for name, status in _walk(lambda name: name in unused or self._is_of_another_job(name)):
            with contextlib.suppress(FileNotFoundError):  # another program has just removed it
                self._add(name, status)
        sys.stdout.buffer.write(bytes(2 * tarfile.BLOCKSIZE))
        sys.stdout.buffer.flush()

    def _is_of_another_job(self, name: str) -> bool:
        """Tell whether this is another job's TMPDIR, in which this job has nothing open. A private /tmp has none, whatever the ids."""
        if self._inherited is not None or not name.startswith(f"tmp/{TMP_PREFIX}") or name.count("/") > 1:
            return False
        return name.split(".")[1] not in self._jobs and not self._has_open(name)

    def _has_changed(self, name: str, status: os.stat_result) -> bool:
        return status.st_ctime >= self._since_at if self._inherited is None else status.st_ctime_ns != self._inherited.get(name)

    def _add(self, name: str, status: os.stat_result) -> None:
        member = tarfile.TarInfo(name)
        own = {OWN: OPEN} if shown(name) in self._open_files else {OWN: "1"} if self._has_changed(name, status) else {}
        member.mode, member.pax_headers = stat.S_IMODE(status.st_mode), archives.headers_of(name, status) | own
        if self._is_merged and own and archives.attributes_of(name):
            sys.exit(f"{LOSES} the extended attributes of {shown(name)}")
        is_linked = status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode)
        if is_linked and status.st_ino in self._linked:
            member.type, member.linkname = tarfile.LNKTYPE, self._linked[status.st_ino]
        elif stat.S_ISLNK(status.st_mode):
            member.type, member.linkname = tarfile.SYMTYPE, os.readlink(name)
        elif not stat.S_ISREG(status.st_mode):
            member.type = tarfile.DIRTYPE if stat.S_ISDIR(status.st_mode) else tarfile.FIFOTYPE
        if member.isreg():
            with _opened(name, status) as fd:
                self._write_whole(member, fd)
        else:
            self._write_header(member)
        if is_linked:
            self._linked.setdefault(status.st_ino, name)

    def _write_whole(self, member: tarfile.TarInfo, fd: int) -> None:
        """The user's other jobs are not frozen, and may rewrite a file meanwhile."""
        start, headers = sys.stdout.buffer.tell(), member.pax_headers
        for _try in range(COPY_TRIES - 1):
            try:
                return self._write_file(member, fd)
            except _Shortened:
                sys.stdout.buffer.truncate(sys.stdout.buffer.seek(start))
                member.pax_headers = headers
        return self._write_file(member, fd)

    def _write_file(self, member: tarfile.TarInfo, fd: int) -> None:
        status = os.fstat(fd)
        extents = [(0, size := status.st_size)]
        if status.st_blocks * 512 < size:
            extents = [*_extents(fd, size), (size, 0)]
            sparse = {archives.SPARSE_SIZE: str(size), archives.SPARSE_MAP: ",".join(f"{at},{length}" for at, length in extents)}
            member.pax_headers = {**member.pax_headers, **sparse}
        member.size = sum(length for _at, length in extents)
        self._write_header(member)
        for start, length in extents:
            for at in range(start, start + length, PIECE_BYTES):
                wanted = min(PIECE_BYTES, start + length - at)
                if sys.stdout.buffer.write(os.pread(fd, wanted, at)) < wanted:
                    raise _Shortened(f"another program has just shortened {shown(member.name)}")
        sys.stdout.buffer.write(bytes(-member.size % tarfile.BLOCKSIZE))

    def _write_header(self, member: tarfile.TarInfo) -> None:
        if shutil.disk_usage(sys.stdout.fileno()).free - member.size < self._reserve_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        is_exclusive = self._is_merged and OWN in member.pax_headers and not member.isdir()
        for one in _exclusively(member) if is_exclusive else [member]:
            sys.stdout.buffer.write(one.tobuf(tarfile.PAX_FORMAT))


def _exclusively(member: tarfile.TarInfo) -> list[tarfile.TarInfo]:
    """Return the members with which a merging node creates a file, but refuses the job if it has a file of that name.

    Such a node cannot be asked. It creates the link only if the name is free, and otherwise fails with ENOTDIR on `NAME/.`.
    The file then replaces the link.
    """
    link, probe = tarfile.TarInfo(member.name), tarfile.TarInfo(f"{member.name}/.")
    link.type, link.linkname, probe.type = tarfile.SYMTYPE, ".", tarfile.DIRTYPE
    member.pax_headers = {**member.pax_headers, OWN: OPEN}
    return [link, probe, member]


def unpack() -> None:
    """Extract the archive on standard input, and print the content of INHERITED."""
    archive, inherited = tarfile.TarFile(fileobj=sys.stdin.buffer), {}
    archives.extract(archive, ".")
    for name in (member.name for member in archive if OWN not in member.pax_headers):
        with contextlib.suppress(PermissionError):  # a file in a closed directory counts as the job's own
            inherited[name] = os.lstat(name).st_ctime_ns
    print(json.dumps(inherited), flush=True)


def _confine(disk: str, uid: int, *, ignores_modes: bool) -> None:
    """Become the user, with the disk as the root. With `ignores_modes`, files that their owner has made unreadable can be read."""
    kept = _DAC_OVERRIDE if ignores_modes else 0
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))  # an archive may be forged, and this process is in no job's group
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX))
    sys.meta_path.clear()  # a later import would come from the user's disk
    os.chroot(disk)
    os.chdir("/")
    os.setgroups([])
    os.setgid(uid)
    _libc.prctl(_PR_SET_KEEPCAPS, 1, 0, 0, 0)
    os.setuid(uid)
    if _libc.capset((ctypes.c_uint32 * 2)(_CAPABILITY_VERSION), (ctypes.c_uint32 * 6)(kept, kept)):
        raise OSError(ctypes.get_errno(), "capset has failed")


def _packer(*, usage: tuple[dict[str, float], float, float] | None = None, **others: Any) -> Packer:
    """JSON has made strings of the inode numbers."""
    if usage is None:
        return Packer(**others)
    return Packer(usage=Usage({int(inode): at for inode, at in usage[0].items()}, *usage[1:]), **others)


def main() -> None:
    """The descriptor FD has JSON: the arguments of `Packer` and of its method.

    During an upgrade, the xosd of release 0.5 runs this program too, and gives neither `usage` nor `left_out`.
    """
    action, disk, uid, fd = sys.argv[1:]
    with open(int(fd), encoding="ascii") as file:
        arguments = json.load(file)
    _confine(disk, int(uid), ignores_modes=action != "unpack")
    try:
        if action == "survey":
            space, keeps_running = arguments.pop("space"), arguments.pop("keeps_running")
            print(json.dumps(_packer(**arguments).survey(*space, keeps_running=keeps_running)), flush=True)
        elif action == "pack":
            left_out = arguments.pop("left_out", ())
            _packer(**arguments).pack(left_out)
        else:
            unpack()
    except (OSError, tarfile.TarError) as error:
        sys.exit(f"has files in /tmp that cannot be copied: {error}")


if __name__ == "__main__":
    main()
