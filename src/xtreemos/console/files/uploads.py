"""Resumable uploads. The bytes go into a private part beside the target, which gets the target's name when it is complete.

All state is in an extended attribute of the part, so it survives the console. Names, sizes and dates do not identify a file, and
after a power cut a part's length says nothing about its bytes. So each attempt starts at byte 0 with a new token, which ends all
earlier attempts, and accounts for every piece in order: by its SHA-256 if the part has it already, or else by its bytes.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import re
import secrets
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

from xtreemos.console.files.changing import sync_folder, take_attributes, write_durably
from xtreemos.console.files.places import Place, locked, regular, shown, version_of
from xtreemos.errors import PermissionRefused, UsageError, XosError
from xtreemos.xtreemfs.copying import attributes
from xtreemos.xtreemfs.copying.entry import Entry
from xtreemos.xtreemfs.fuse import acl

PIECE_BYTES: Final = 2 << 20
PART_START: Final = b".xos-upload-"
_STATE: Final = "user.xos.upload"
_SUPERSEDED: Final = "this upload was discarded, or another upload of that name has begun; choose the file again"


@dataclass(frozen=True, slots=True)
class Upload:
    """One attempt. The first `done` bytes are accounted for and durable; earlier attempts have left `found` bytes."""

    token: str
    name: str
    size: int
    replaces: str
    found: int
    done: int = 0
    piece_bytes: int = PIECE_BYTES


class Taken(NamedTuple):
    """The target exists. To replace it, begin again with this version."""

    existing: str


def _part_of(target: Entry) -> Entry:
    return target.beside(PART_START + hashlib.sha256(b"%d/%s" % (os.geteuid(), target.name)).hexdigest()[:24].encode())


def _state_of(file: int | bytes) -> Upload | None:
    try:
        found = Upload(**json.loads(os.getxattr(file, _STATE)))
        is_text = all(isinstance(text, str) and text.isprintable() for text in (found.token, found.name, found.replaces))
        counts = (found.size, found.found, found.done, found.piece_bytes)
        return found if is_text and all(type(count) is int and 0 <= count < 1 << 63 for count in counts) else None
    except (ValueError, TypeError, RecursionError):  # anybody can set such an attribute in a shared folder
        return None
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.EACCES):
            raise
        return None


@contextlib.contextmanager
def _own_part(part: Entry) -> Iterator[int]:
    with locked(part) as descriptor:
        status = os.fstat(descriptor)
        if not os.path.samestat(status, part.look()):
            raise XosError(_SUPERSEDED)
        if status.st_uid != os.geteuid() or status.st_nlink != 1:  # planted in a shared folder, to read or redirect our bytes
            raise PermissionRefused(f"the file {shown(part.name)} is in the way", "delete it")
        yield descriptor


@contextlib.contextmanager
def _attempt(part: Entry, token: str) -> Iterator[tuple[int, Upload]]:
    if part.look_if_there() is None:
        raise XosError(_SUPERSEDED)
    with _own_part(part) as descriptor:
        if (upload := _state_of(descriptor)) is None or upload.token != token:
            raise XosError(_SUPERSEDED)
        yield descriptor, upload


def begin(place: Place, size: int, replaces: str) -> Upload | Taken:
    """Start an attempt. `replaces` is the version of the target that the user has agreed to replace."""
    target, existing = place.entry(), ""
    if target.look_if_there() is not None:
        with regular(target, os.O_WRONLY) as old:
            if (existing := version_of(os.fstat(old))) != replaces:
                return Taken(existing)
    part = _part_of(target)
    with contextlib.suppress(FileExistsError):
        os.close(part.open(os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    with _own_part(part) as descriptor:
        upload = Upload(secrets.token_hex(16), place.title, size, existing, found=os.fstat(descriptor).st_size)
        os.fchmod(descriptor, 0o600)
        os.setxattr(descriptor, _STATE, json.dumps(asdict(upload)).encode())
        os.fsync(descriptor)
    return upload


def add(place: Place, token: str, offset: int, data: bytes, digest: str = "") -> Upload:
    """Account for the piece at `offset`, by its bytes or its digest. The answer's `done` is the offset of the next piece."""
    with _attempt(_part_of(place.entry()), token) as (descriptor, upload):
        if offset != upload.done:  # a repeated request, whose first answer was lost
            return upload
        count = min(upload.piece_bytes, PIECE_BYTES, upload.size - offset)
        if len(data) != (0 if digest else count):
            raise UsageError(f"this piece must have {count} bytes")
        if digest and hashlib.sha256(os.pread(descriptor, count, offset)).hexdigest() != digest:
            after = replace(upload, found=offset)
        else:
            write_durably(descriptor, data, offset)
            after = replace(upload, done=offset + count)
        os.setxattr(descriptor, _STATE, json.dumps(asdict(after)).encode())
        return after


def finish(place: Place, token: str) -> None:
    """Give the complete part its permissions and the target's name."""
    part = _part_of(target := place.entry())
    with _attempt(part, token) as (descriptor, upload):
        if upload.done != upload.size or os.fstat(descriptor).st_size < upload.size:
            raise UsageError("the upload is not complete", "choose the file again")
        if (existing := version_of(target.look_if_there())) not in ("", upload.replaces):
            raise XosError("a file of that name was written meanwhile, and was not overwritten", "choose the file again")
        os.ftruncate(descriptor, upload.size)
        os.removexattr(descriptor, _STATE)
        if existing:
            with regular(target, os.O_WRONLY) as old:
                take_attributes(old, descriptor)
        else:
            os.fchmod(descriptor, acl.inherit(attributes.heritage(target.folder.handle).default, 0o666, umask())[0])
        os.fsync(descriptor)
        part.rename(target, replace=bool(existing))
    sync_folder(target)


def umask() -> int:
    """Return the umask. `os.umask` would change it for a moment, for all threads."""
    return int(re.findall(rb"^Umask:\s*(\d+)", Path("/proc/self/status").read_bytes(), re.MULTILINE)[0], 8)


def unfinished(place: Place) -> Upload | None:
    """Return the last attempt of a part; None if the place is no part that the user can read."""
    try:
        with place.entry().handle() as handle:
            return _state_of(handle)
    except FileNotFoundError:
        return None
