"""Makes the images of a job fit the machine that restores it: its control group, its host name, and the numbers of its user and groups there."""

from __future__ import annotations

import tarfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from xtreemos.foundation.criu import wire
from xtreemos.foundation.criu.wire import SIZED, VARINT, BadImage, Change, Field

CREDENTIALS = (5, 10)  # core_entry.thread_core.creds
GROUPS = 14
OWNERS = (
    ("files.img", (16, 13), (2, 3), False),  # names of Unix sockets
    ("files.img", (16,), (19, 20), False),  # the sockets themselves
    ("files.img", (18,), (5, 6), False),  # pipes
    ("tty-info.img", (), (14, 15), False),
    ("memfd.img", (), (2, 3), False),
    ("ghost-file-*.img", (), (1, 2), True),  # deleted files that are open
    ("ipcns-shm-*.img", (1,), (2, 3, 4, 5), True),
    ("ipcns-sem-*.img", (1,), (2, 3, 4, 5), True),
)
"""Where owners stand: files, the way to a message, its fields with a uid or gid, and whether data follows the first message."""


@dataclass(frozen=True, slots=True)
class Place:
    """Where a job is to be restored. `cgroup`: the path of its v2 group; `uid` is the user's own group, too."""

    cgroup: str
    hostname: str
    uid: int
    groups: tuple[int, ...]


def adapt(folder: Path, place: Place, *, uid_was: int) -> None:
    """Change the images in `folder`. Blocks. Raises BadImage, OSError."""
    for pattern, change, only_first in _changes(place, uid_was):
        for path in folder.glob(pattern):
            path.write_bytes(wire.rewrite(path.read_bytes(), change, only_first=only_first))
    if uid_was != place.uid:
        for path in folder.glob("tmpfs-*.tar.gz.img"):
            _own_archive(path, {uid_was: place.uid})


def _changes(place: Place, uid_was: int) -> Iterator[tuple[str, Change, bool]]:
    yield "cgroup.img", _only_v2(place.cgroup.encode()), False
    yield "utsns-*.img", lambda fields: [(1, SIZED, place.hostname.encode()), *(one for one in fields if one[0] != 1)], False
    yield "core-*.img", wire.below(CREDENTIALS, _credentials(place)), False
    if uid_was != place.uid:
        for pattern, path, numbers, only_first in OWNERS:
            yield pattern, wire.below(path, _renumber(numbers, {uid_was: place.uid})), only_first


def _only_v2(path: bytes) -> Change:
    """Leave of all hierarchies only v2, with the new group. Whoever restores has joined the v1 groups, if there are any, and the job stays in them.

    With the old names the job would be outside of its limits and its freezer, and could not be saved again.
    """
    member = wire.encode([(1, SIZED, b""), (2, SIZED, path), (3, VARINT, len(path))])  # name, path, how much of it is the namespace's root
    in_sets = wire.below((1,), lambda fields: [*(one for one in fields if one[0] != 2), (2, SIZED, member)])
    controller: Field = (2, SIZED, wire.encode([(1, SIZED, b"")]))
    return lambda fields: [*(one for one in in_sets(fields) if one[0] != 2), controller]


def _credentials(place: Place) -> Change:
    """A job cannot change its ids: all eight are its user's. Its groups are those that the user has now."""
    ids: list[Field] = [(number, VARINT, place.uid) for number in range(1, 9)]
    groups: list[Field] = [(GROUPS, VARINT, gid) for gid in sorted(place.groups)]
    return lambda fields: [*ids, *(one for one in fields if one[0] > len(ids) and one[0] != GROUPS), *groups]


def _renumber(numbers: tuple[int, ...], new: Mapping[int, int]) -> Callable[[list[Field]], list[Field]]:
    return lambda fields: [
        (number, kind, new.get(value, value) if number in numbers and isinstance(value, int) else value) for number, kind, value in fields
    ]


def _own_archive(path: Path, new: Mapping[int, int]) -> None:
    """Change the owners of what was in a file system in memory."""
    fresh = path.with_suffix(".new")
    try:
        with tarfile.open(path) as source, tarfile.open(fresh, "w:gz", compresslevel=1, format=tarfile.GNU_FORMAT) as target:
            for member in source:
                owners = {"uid": new.get(member.uid, member.uid), "gid": new.get(member.gid, member.gid)}
                owned = _changed(member, **owners, type=tarfile.REGTYPE if member.isreg() else member.type)  # holes are written out
                target.addfile(owned, source.extractfile(member) if member.isreg() else None)
    except tarfile.TarError as error:
        raise BadImage(f"{path.name} cannot be read") from error
    fresh.replace(path)


def _changed(member: tarfile.TarInfo, **new: int | bytes) -> tarfile.TarInfo:
    """As `TarInfo.replace` of later Pythons."""
    changed = tarfile.TarInfo()
    for name, value in (member.get_info() | new).items():
        setattr(changed, name, value)
    return changed
