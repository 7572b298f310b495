"""Spare copies of a node's small files, from which a damaged or lost file is restored. All functions block.

Keys and settings have no checksums: with one bit flipped, most of them still parse. So each has a copy `NAME.spare` beside it,
which has one. Whoever removes a folder removes its spares too. The writers of the files know nothing of this: `examine` runs at
`xos up`, at `xos down` and regularly in xosd, and `judge` tells damage from an intended change.

A VO's root key has no spare, because it is meant to leave the machine.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import os
import stat
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from xtreemos.errors import XosError
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util import formats
from xtreemos.foundation.util.atomic_files import SPARE_SUFFIX as SUFFIX
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.config import load_node
from xtreemos.node.vo.runtime import load_credential
from xtreemos.vo.pki import authority_keys

log = logging.getLogger(__name__)

SIGNING_KEY_BYTES: Final = 32
Fault = Literal["had changed on the disk", "was missing", "was truncated", "was unreadable", "was deleted"]


class Moment(enum.IntEnum):
    """When the files are examined."""

    RUNNING = 0
    """An editor may be in the middle of saving a file."""
    RESTART = 1
    COLD_START = 2
    """The node was down, so no daemon has seen the owner make a change."""


class Kind(NamedTuple):
    """How the files of one kind change when nothing is wrong."""

    lost_from: Moment | None
    """From this moment on, a missing or truncated file counts as damaged. None: a deletion holds."""
    is_edited: bool = False
    """A person may edit the file, so a mistake in it is theirs to correct."""
    is_key: bool = False
    """No new version differs from the last one in a single bit, or is written by changing one byte in place."""
    is_permission: bool = False
    """The file says who may do what. Once it has been written, its spare may grant more, and never replaces it."""


KEY: Final = Kind(Moment.RUNNING, is_key=True)
RECORD: Final = Kind(Moment.RESTART)
OPTIONAL_RECORD: Final = Kind(None)
SETTINGS: Final = Kind(Moment.RESTART, is_edited=True)
LIMITS: Final = Kind(Moment.COLD_START, is_edited=True, is_permission=True)
"""Without the file the node admits more, so a deletion that no daemon has seen is undone."""
GRANTS: Final = Kind(None, is_edited=True, is_permission=True)
"""The file may admit more, so every deletion holds. The owner is told of one that no daemon has seen."""
MARK: Final = Kind(Moment.COLD_START)
"""The file is empty, and only xosd makes and removes it."""


def _json(path: Path) -> object:
    return formats.read_edited(path, dict[str, Any])


def _signing_key(path: Path) -> None:
    if path.stat().st_size != SIGNING_KEY_BYTES:
        raise ValueError(f"{path} has another length than a key")


def _words(_path: Path) -> None:
    """The readers of rules and words refuse what they cannot use, and report it."""


SERVERS: Final = ("fs/*/mrc", "fs/*/standby/*", "fs/*/site-*/mrc", "fs/*/site-*/standby/*")
FILES: Final[dict[str, tuple[Kind, Callable[[Path], object]]]] = {
    "node.json": (SETTINGS, _json),
    "grid.json": (RECORD, _json),
    "grid.secret": (KEY, lambda path: authority_keys.load_grid(path.parent).check()),
    "owner.key": (KEY, lambda path: serialization.load_pem_private_key(path.read_bytes(), None)),
    "vo/*/node.secret": (KEY, lambda path: load_credential(path.parent)),
    "vo/*/issuing.secret": (KEY, lambda path: authority_keys.IssuingKeys(authority_keys.load_vo(path.parent)).check()),
    **dict.fromkeys(("fabric/*.pem", "vo/*/site/*.pem"), (KEY, _words)),
    "fs/*/osd/osd-disk.json": (KEY, _json),
    **{f"{server}/signing.key": (KEY, _signing_key) for server in SERVERS},
    **{f"{server}/group.json": (OPTIONAL_RECORD, _json) for server in SERVERS},
    **dict.fromkeys(("reservations.json", "vo/*/attributes.json", "core-backup.json"), (RECORD, _json)),
    **dict.fromkeys(("vo/*/former-certificates", "stopped-at", "audits/*/dissolved"), (RECORD, _words)),
    "vo/*/isolated": (MARK, _words),
    **dict.fromkeys(("grow.json", "moved.json", "cluster.json", "trusts.json", "vo/*/site/head.secret"), (OPTIONAL_RECORD, _json)),
    "vo/*/head-consent.json": (GRANTS, _json),
    **dict.fromkeys(("policy.cedar", "lending.json", "paused", "pause-at"), (LIMITS, _words)),
    **dict.fromkeys(("tags", "balance", "cluster-owners", "folders.json", "trusts"), (GRANTS, _words)),
}
"""The files by their pattern below `node`, each with a reader that raises for damage. `grid.json` is one folder higher than its spare."""


class Version(msgspec.Struct, frozen=True):
    """A file's contents, and the attributes that every write changes."""

    data: bytes
    inode: int
    mtime_ns: int
    mode: int


class _Spare(msgspec.Struct, frozen=True):
    version: Version
    crc32: int


def judge(kind: Kind, held: Version | None, spare: Version, moment: Moment, *, is_readable: bool) -> Fault | None:
    """Return what is wrong with a file that is missing or differs from its spare; None if the change may be intended. Pure."""
    counts_loss = kind.lost_from is not None and moment >= kind.lost_from
    if held is None and kind == GRANTS and moment == Moment.COLD_START:
        return "was deleted"
    if held is None:
        return "was missing" if counts_loss else None
    is_unwritten = (held.inode, held.mtime_ns) == (spare.inode, spare.mtime_ns)
    if kind.is_permission:
        return "had changed on the disk" if is_unwritten else None
    changes = [new ^ old for new, old in zip(held.data, spare.data, strict=False) if new != old]
    is_flipped = kind.is_key and len(changes) == 1 and (changes[0].bit_count() == 1 or held.inode == spare.inode)
    if len(held.data) == len(spare.data) and (is_unwritten or is_flipped):
        return "had changed on the disk"
    rest = held.data.rstrip(b"\0")  # a file system may leave zeros in place of lost blocks
    if spare.data.startswith(rest) and spare.data[len(rest) :].strip() and counts_loss:
        return "was truncated"
    return None if is_readable or kind.is_edited else "was unreadable"


def spare_of(path: Path) -> Path:
    """Return where the spare of a file below `node` is."""
    return path.with_name(path.name + SUFFIX)


def examine(paths: NodePaths, moment: Moment) -> list[str]:
    """Restore the damaged files, and bring the spares of the others up to date. Returns a line for each finding."""
    lines = []
    for path, spare, kind, reader in _listed(paths):
        try:
            if fault := _examine(path, spare, kind, reader, moment):
                lines.append(_describe(path, kind, fault))
        except OSError as error:  # a node starts on a full disk, too
            log.log(logging.DEBUG if moment == Moment.RUNNING else logging.WARNING, "%s has no current spare copy: %s", path, error)
    return lines


def _describe(path: Path, kind: Kind, fault: Fault) -> str:
    if fault == "was deleted":
        return f"{path} was deleted or lost while the node was down, and is not restored; its last version is {path.name}.damaged"
    line = f"{path} {fault}, and was restored from its spare copy"
    if fault != "was missing":
        return f"{line}; the damaged version is {path.name}.damaged" if kind.is_edited else line
    return (
        f"{line}, because it limits the use of this node; to lift the limits, delete it while the node is up"
        if kind == LIMITS
        else line
    )


def last_sound(path: Path) -> bytes | None:
    """Return the contents of a file's spare; None if it has no sound one."""
    spare = _read_spare(spare_of(path))
    return spare.data if spare else None


def _listed(paths: NodePaths) -> Iterator[tuple[Path, Path, Kind, Callable[[Path], object]]]:
    for pattern, (kind, reader) in FILES.items():
        if pattern == paths.grid_json.name:
            yield paths.grid_json, spare_of(paths.private / pattern), kind, reader
            continue
        for spare in sorted({*paths.private.glob(pattern + SUFFIX), *map(spare_of, paths.private.glob(pattern))}):
            yield spare.with_suffix(""), spare, kind, reader
    for path in _names_of_further_disks(paths):  # by now, node.json is repaired
        yield path, spare_of(path), KEY, _json


def _names_of_further_disks(paths: NodePaths) -> list[Path]:
    try:
        config = load_node(paths)
    except (XosError, OSError) as error:
        log.debug("the node's further disks are not known: %s", error)
        return []
    return [Path(disk, vo, "osd-disk.json") for disk in config.disks for vo in config.vos]


def _examine(path: Path, spare_path: Path, kind: Kind, reader: Callable[[Path], object], moment: Moment) -> Fault | None:
    if os.path.lexists(path) and not stat.S_ISREG(path.lstat().st_mode):  # the target of a link is the owner's business
        spare_path.unlink(missing_ok=True)
        return None
    spare, held = _read_spare(spare_path), _read(path)
    if held == spare:
        return None
    is_readable = held is not None and _is_readable(path, reader)
    fault = None
    if spare is not None and (held is None or held.data != spare.data):
        fault = judge(kind, held, spare, moment, is_readable=is_readable)
    if spare is not None and fault == "was deleted":
        write_atomically(path.with_name(f"{path.name}.damaged"), spare.data)
    elif spare is not None and fault:
        if held is not None and kind.is_edited:
            write_atomically(path.with_name(f"{path.name}.damaged"), held.data)
        write_atomically(path, spare.data, spare.mode)
        held, is_readable = _read(path), True
    if held is not None and is_readable and spare_path.parent.is_dir():
        write_atomically(spare_path, formats.to_json(_Spare(held, _checksum(held))))
    elif held is None and kind.lost_from in (None, Moment.COLD_START):
        spare_path.unlink(missing_ok=True)
    return fault


def _checksum(version: Version) -> int:
    return zlib.crc32(msgspec.msgpack.encode(version))


def _read(path: Path) -> Version | None:
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        status = os.fstat(file.fileno())  # first: old contents with the time of an edit would make that edit look like damage
        return Version(file.read(), status.st_ino, status.st_mtime_ns, stat.S_IMODE(status.st_mode))
    return None


def _read_spare(path: Path) -> Version | None:
    """A damaged spare counts as none, and so it is written anew."""
    with contextlib.suppress(FileNotFoundError, ValueError, formats.NewerFormat):
        spare = formats.from_json(path, path.read_bytes(), _Spare)
        return spare.version if spare.crc32 == _checksum(spare.version) else None
    return None


def _is_readable(path: Path, reader: Callable[[Path], object]) -> bool:
    try:
        reader(path)
    except formats.NewerFormat:
        return True
    except (XosError, ValueError, UnsupportedAlgorithm):
        return False
    return True
