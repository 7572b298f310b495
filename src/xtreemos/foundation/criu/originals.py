"""The *originals* of a checkpoint: copies of the job's programs, libraries and scripts, for a restore after these files have changed.

An original is stored as CRIU stores a deleted file, with two more fields in its entry. If the file has changed when the job is restored,
the job is given the original as a deleted file: the same that it would have after `make` on one machine.
This module runs inside the sandbox too, and imports little. Source: `images/ghost-file.proto`, `remap-file-path.proto` and `regfile.proto` of CRIU.
"""

from __future__ import annotations

import io
import os
import stat

from xtreemos.foundation.criu import wire
from xtreemos.foundation.criu.wire import SIZED, VARINT, Field

PREFIX = "original-"
OFFERED_PREFIX = "offered-"
"""An original that the restoring node adds. It is used only if it `is_saved_build`."""
REPORT = "Original used: "
"""Begins a line in the restore's log; the file's path follows."""
STAND_INS_NAME = "stand-ins"
"""Paths, separated by NUL: each changed file that is too large for an original, and then a file with its old bytes."""
SHARED_NAME = "shared-inputs.img"
"""Of a migration. Words, separated by NUL: each file of the grid that the job only reads, and then its inode number."""
COMPARED_BYTES_MAX = 4 << 30
PIECE_BYTES = 1 << 20
HEAD_BYTES_MAX = 8192
GHOST_MAGIC = wire.COMMON_MAGIC + (0x52583605).to_bytes(4, "little")
REMAP_MAGIC = wire.COMMON_MAGIC + (0x59133954).to_bytes(4, "little")
FIRST_GHOST_ID = 1 << 24  # CRIU counts its own from 1

_PATH, _IS_MAPPED = 1000, 1001  # ours, in ghost_file_entry
_REGULAR = 3  # file_entry
_ID, _FLAGS, _NAME, _SIZE, _MODE, _SUMS = 1, 2, 6, 8, 10, (11, 12, 13, 14)  # reg_file_entry
_BUILD_ID, _BUILD_ID_WORDS = 11, 5  # reg_file_entry; the linker's default has 160 bits
_GHOST = 1  # a remap_type


def head(path: bytes, mode: int, uid: int, *, is_mapped: bool) -> bytes:
    """Return the beginning of an original; the file's bytes follow."""
    fields: list[Field] = [(1, VARINT, uid), (2, VARINT, uid), (3, VARINT, stat.S_IFREG | 0o600 | mode & 0o777)]
    return GHOST_MAGIC + _framed([*fields, (_PATH, SIZED, path), (_IS_MAPPED, VARINT, int(is_mapped))])


def _framed(fields: list[Field]) -> bytes:
    message = wire.encode(fields)
    return len(message).to_bytes(4, "little") + message


def _read_head(kept: io.BufferedReader) -> list[Field]:
    length = int.from_bytes(kept.read(len(GHOST_MAGIC) + 4)[-4:], "little")
    return wire.decode(kept.read(min(length, HEAD_BYTES_MAX)))


def path_of(original: str) -> bytes:
    """Return the path of an original's file. Raises BadImage, OSError."""
    with open(original, "rb") as kept:
        return wire.string(_read_head(kept), _PATH)


def is_saved_build(original: str, files: bytes) -> bool:
    """Tell whether an original has the build ID that `files.img` names for its path. Raises BadImage, OSError."""
    with open(original, "rb") as kept:
        path, beginning = wire.string(_read_head(kept), _PATH), kept.read(HEAD_BYTES_MAX)  # ELF notes follow the program headers
    for entry in wire.messages(files):
        if wire.string(entry, _REGULAR, _NAME) == path:
            fields = wire.decode(wire.string(entry, _REGULAR))
            words = [value & 0xFFFFFFFF for number, _kind, value in fields if number == _BUILD_ID and isinstance(value, int)]
            build_id = b"".join(word.to_bytes(4, "little") for word in words[:_BUILD_ID_WORDS])
            if build_id and b"GNU\0" + build_id in beginning:
                return True
    return False


def compare(original: str) -> tuple[bytes, bool | None]:
    """Return the path of an original's file, and whether the job needs the original; None if the user may not look at that file.

    A file that is only read and has only grown is not needed: the job would have seen it grow. Raises BadImage, OSError.
    """
    with open(original, "rb") as kept:
        fields = _read_head(kept)
        path = wire.string(fields, _PATH)
        try:
            with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as now:
                if not stat.S_ISREG(os.fstat(now.fileno()).st_mode) or not _begins_with(now, kept):
                    return path, True
                return path, bool(wire.integer(fields, _IS_MAPPED) and now.read(1))
        except PermissionError:
            return path, None
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return path, True


def needs_stand_in(path: bytes, stand_in: bytes) -> bool:
    """As `compare`: a job goes on in a file that still begins with the old bytes. Comparing a huge one takes too long. Raises OSError."""
    with open(stand_in, "rb") as kept:
        if not os.path.isfile(path) or not os.access(path, os.R_OK) or os.fstat(kept.fileno()).st_size > COMPARED_BYTES_MAX:
            return True
        with open(path, "rb") as now:
            return not _begins_with(now, kept)


def same_files(shared: bytes) -> list[bytes]:
    """Return the paths of SHARED_NAME that still lead to the files which the job has open. Their lengths do not matter."""
    words, same = shared.split(b"\0"), []
    for path, ino in zip(words[::2], words[1::2], strict=True):
        try:
            if b"%d" % os.stat(path).st_ino == ino:
                same.append(path)
        except OSError:
            continue  # CRIU reports the file
    return same


def _begins_with(now: io.BufferedReader, kept: io.BufferedReader) -> bool:
    while piece := kept.read(PIECE_BYTES):
        if now.read(len(piece)) != piece:
            return False
    return True


def readers(files: bytes, deleted: set[int]) -> dict[bytes, list[int]]:
    """Return the ids in `files.img` of each path that the job only reads or maps. Pure."""
    ids: dict[bytes, list[int]] = {}
    written = set()
    for entry in wire.messages(files):
        number, name = wire.integer(entry, _REGULAR, _ID), wire.string(entry, _REGULAR, _NAME)
        if number is not None and number not in deleted:
            ids.setdefault(name, []).append(number)
            if (wire.integer(entry, _REGULAR, _FLAGS) or 0) & os.O_ACCMODE != os.O_RDONLY:
                written.add(name)
    return {name: its for name, its in ids.items() if name not in written}


def remaps(image: bytes, ghosts: dict[int, int]) -> bytes:
    """Return `remap-fpath.img` (b"" if there is none) with these further rows of (id of a file, id of its ghost). Pure."""
    rows = (_framed([(1, VARINT, number), (2, VARINT, ghost), (3, VARINT, _GHOST)]) for number, ghost in ghosts.items())
    return (image or REMAP_MAGIC) + b"".join(rows)


def without_checks(files: bytes, compared: set[int]) -> bytes:
    """Return `files.img` so that CRIU accepts the changes that a running job would have accepted. Pure.

    These are another mode, and another length of a file that the job writes: others may write to it too. `compared` need no check at all.
    """

    def relaxed(fields: list[Field]) -> list[Field]:
        if not stat.S_ISREG(wire.integer(fields, _MODE) or 0):
            return fields
        is_written = (wire.integer(fields, _FLAGS) or 0) & os.O_ACCMODE != os.O_RDONLY
        dropped = (_MODE, _SIZE, *_SUMS) if is_written or wire.integer(fields, _ID) in compared else (_MODE,)
        return [one for one in fields if one[0] not in dropped]

    return wire.rewrite(files, wire.below((_REGULAR,), relaxed))
