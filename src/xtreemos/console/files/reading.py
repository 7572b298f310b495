"""Lists folders, and reads files for previews, the editor and downloads."""

from __future__ import annotations

import codecs
import hashlib
import itertools
import os
import pwd
import re
import stat
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from xtreemos.console.files.places import Place, Status, regular, version_of
from xtreemos.errors import XosError
from xtreemos.xtreemfs.copying.entry import Entry, Folder

NAMES_MAX: Final = 100_000
SORTED_MAX: Final = 10_000
"""Sorting by size or time looks at every file."""
TEXT_BYTES_MAX: Final = 512 << 10
"""A form can take six bytes for each byte of text."""
_NUMBER: Final = re.compile("[0-9]+")
_KINDS: Final = {stat.S_IFDIR: "folder", stat.S_IFREG: "file", stat.S_IFLNK: "link"}


@dataclass(frozen=True, slots=True)
class Row:
    """An entry of a folder."""

    place: Place
    status: Status

    @property
    def kind(self) -> str:
        """`folder`, `file`, `link` or `special`."""
        return _KINDS.get(stat.S_IFMT(self.status.st_mode), "special")


@dataclass(frozen=True, slots=True)
class Details(Row):
    """An entry, and what its page may offer."""

    owner: str
    mode: str
    link: bytes
    may_read: bool
    may_write: bool
    may_remove: bool
    may_share: bool


def user_name(uid: int) -> str:
    """Return the name of an account, or else its number."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def details_of(place: Place) -> Details:
    """Look at one entry."""
    entry, is_current = place.entry(), place == place.current
    with entry.handle() as handle:
        status = os.stat(handle)
        is_plain = stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode)
        return Details(
            place,
            Status.of(status),
            owner=user_name(status.st_uid),
            mode=stat.filemode(status.st_mode),
            link=entry.words() if stat.S_ISLNK(status.st_mode) else b"",
            may_read=is_plain and os.access(handle, os.R_OK),
            may_write=is_current and is_plain and os.access(handle, os.W_OK),
            may_remove=is_current and len(place.names) > 1 and os.access(entry.folder.handle, os.W_OK),
            may_share=is_current and is_plain and status.st_uid == os.geteuid(),
        )


def _padded(number: re.Match[str]) -> str:
    return number[0].zfill(20)


def names_in(place: Place, containing: str) -> list[bytes]:
    """Return at most NAMES_MAX matching names: folders first, hidden names last, 9 before 10. No file is looked at."""
    folder, wanted = Folder(place.path), containing.casefold()
    with os.scandir(folder.handle) as entries:
        keys = (
            (one.name.startswith(b"."), not one.is_dir(follow_symlinks=False), _NUMBER.sub(_padded, folded), one.name)
            for one in entries
            if wanted in (folded := one.name.decode(errors="replace").casefold())
        )
        return [key[-1] for key in sorted(itertools.islice(keys, NAMES_MAX))]


def sorted_names(place: Place, containing: str, order: str) -> list[bytes]:
    """Return `names_in` by `name`, `size` or `changed`. A minus sign before the order reverses it.

    More than SORTED_MAX names can be sorted only by name.
    """
    names, column = names_in(place, containing), order.removeprefix("-")
    if column in ("size", "changed"):
        if len(names) > SORTED_MAX:
            return names
        rows = rows_of(place, names)
        rows.sort(
            key=lambda row: row.status.st_mtime_ns if column == "changed" else row.status.st_size if row.kind == "file" else -1
        )
        names = [row.place.names[-1] for row in rows]
    return names if column == order else names[::-1]


def rows_of(place: Place, names: Iterable[bytes]) -> list[Row]:
    """Return the entries of a folder that still exist."""
    folder, places = Folder(place.path), [place / name for name in names]
    return [Row(one, Status.of(status)) for one in places if (status := Entry(folder, one.path).look_if_there())]


@dataclass(frozen=True, slots=True)
class Head:
    """The first bytes of a file: one more than TEXT_BYTES_MAX, if there are as many."""

    data: bytes

    @classmethod
    def read(cls, descriptor: int) -> Head:
        """Read a file that has just been opened."""
        with open(descriptor, "rb", closefd=False) as file:
            return cls(file.read(TEXT_BYTES_MAX + 1))

    @property
    def text(self) -> str | None:
        """The text for a preview; None for a binary file."""
        return None if b"\0" in self.data else codecs.decode(self.data, errors="replace")

    @property
    def newline(self) -> bytes:
        """The file's line ending."""
        return b"\r\n" if b"\r\n" in self.data else b"\n"

    @property
    def digest(self) -> str:
        """The version that an editor has loaded."""
        return hashlib.sha256(self.data).hexdigest()

    @property
    def obstacle(self) -> str:
        """Why a browser's text field would not return these bytes unchanged; "" if it would."""
        if len(self.data) > TEXT_BYTES_MAX:
            return f"only the first {TEXT_BYTES_MAX >> 10} KiB are shown, and the file is too large to edit here"
        if (text := self.text) is None or text.encode() != self.data:
            return "the file is not UTF-8 text, so it cannot be edited here"
        rest = self.data.replace(self.newline, b"")
        return "the file has mixed line endings, so it cannot be edited here" if b"\r" in rest or b"\n" in rest else ""


def head_of(place: Place) -> Head:
    """Read the beginning of a file."""
    with regular(place.entry()) as descriptor:
        return Head.read(descriptor)


def tail_of(place: Place, count: int) -> bytes:
    """Read the last `count` bytes of a file."""
    with regular(place.entry()) as descriptor:
        return os.pread(descriptor, count, max(0, os.fstat(descriptor).st_size - count))


def status_of(place: Place) -> Status:
    """Return the status of a file that the user can read."""
    with regular(place.entry()) as descriptor:
        return Status.of(os.fstat(descriptor))


def piece_of(place: Place, began: Status, offset: int, count: int) -> bytes:
    """Read a piece of a download. The file may have grown, as a log does; any other change raises XosError.

    Each piece opens the file anew, so that the event loop never has a descriptor to close: `close` can hang, too.
    """
    with regular(place.entry()) as descriptor:
        data, now = os.pread(descriptor, count, offset), os.fstat(descriptor)
    has_grown = now.st_ino == began.st_ino and now.st_size > began.st_size
    if not data or not (has_grown or version_of(now) == version_of(began)):
        raise XosError("the file changed during the download", "download it again")
    return data
