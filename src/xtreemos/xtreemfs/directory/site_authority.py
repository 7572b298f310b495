"""The authority of a site's metadata server: it is trusted for that site's volumes, and no further. Pure.

A core node assigns a volume to a site by writing its first record, so a head chooses neither name, id nor owner. An inode number
contains the id of its volume. Object servers and mounts therefore judge everything that a head signs, orders or answers by that id.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec

from xtreemos.errors import PermissionRefused
from xtreemos.foundation.values.attested_attributes import checked_disks
from xtreemos.names import check_vo
from xtreemos.xtreemfs.directory.interface import Directory
from xtreemos.xtreemfs.errors import CapabilityRefused, FsError, SignerUnknown
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, NUMBER_BITS, MrcRecord, VolumeRecord, volume_of

_ASSIGNED: Final = ("name", "mrc", "site", "owner", "kind", "created_at", "temporary")
_TIME_MAX: Final = 1 << 34
_SNAPSHOTS_MAX: Final = 1 << 32
_KEY_BYTES: Final = 32
_KEYS_MAX: Final = 4
_ENDPOINT: Final = re.compile(r"(?:[\w-]{1,63}(?:\.[\w-]{1,63}){0,8}|\[?[0-9a-fA-F]*:[0-9a-fA-F:]{1,38}\]?):([0-9]{1,5})", re.ASCII)


class Authority:
    """Finds the site of a volume by its id, in one process's view of the directory."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._indexed: Mapping[str, VolumeRecord] | None = None
        self._by_id: dict[int, VolumeRecord] = {}

    def record_of(self, volume: int) -> VolumeRecord | None:
        """Return the record of a volume, live or removed, by its id or by that of a snapshot."""
        volumes = self._directory.state.volumes
        if volumes is not self._indexed:
            self._indexed = volumes
            self._by_id = {place.id: row for row in volumes.values() for place in row.snapshots}
            self._by_id |= {row.id: row for row in volumes.values()}
        return self._by_id.get(volume)

    def site_of(self, ino: int) -> str | None:
        """Return the site to which a file's objects belong: "" for the core nodes, None if its volume is unknown.

        The id of a snapshot counts for nothing: a head chooses it, and no object is stored under it.
        """
        record = self.record_of(volume := volume_of(ino))
        return record.site if record is not None and record.id == volume else self._directory.state.retired.get(volume)

    def headed_by(self, node: str) -> str | None:
        """Return the site of which a node is a head, or None."""
        return next((site for site, heads in self._directory.state.heads.items() if node in heads), None)

    def check_files(self, site: str, inos: Iterable[int]) -> None:
        """Raise CapabilityRefused unless all these files belong to a site; SignerUnknown if the directory may only be behind."""
        for ino in inos:
            if (found := self.site_of(ino)) is None:
                raise SignerUnknown(f"file {ino:x} is in no known volume of site {site}", "try again soon")
            record = self.record_of(volume_of(ino))
            move = None if record is None else record.running_move  # its target may hear of the outcome before this process
            if found != site and (move is None or move.site != site):
                raise CapabilityRefused(f"file {ino:x} is not in a volume of site {site}")


def is_in_force(record: MrcRecord, heads: Collection[str]) -> bool:
    """Tell whether one of a site's present heads runs this server, or can take it over."""
    return any(node in heads for node in (record.node, *(one.node for one in record.standbys)))


def _is_plain(value: object) -> bool:
    """Tell whether every node can print a value and pass it on. JSON has numbers that MessagePack lacks."""
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.astuple(value)
    if isinstance(value, tuple):
        return all(map(_is_plain, value))
    if isinstance(value, str):
        return "".join(value.split()).isprintable()
    return not isinstance(value, int) or -(1 << 63) <= value < 1 << 64


def _is_endpoint(text: str) -> bool:
    return (found := _ENDPOINT.fullmatch(text)) is not None and 0 < int(found[1]) < 1 << 16


def check_server(record: MrcRecord, held: MrcRecord | None, site: str, heads: Collection[str], now_at: float) -> None:
    """Raise PermissionRefused unless a head of `site` may publish this server. `held`: the record in force under that name."""
    is_own_name = record.name in heads if held is None else held.site == site
    known = {
        *heads,
        *(one.node for one in (held.standbys if held is not None else ())),
    }  # a former head stays until it is struck out
    if record.site != site or not is_own_name or record.node not in heads or any(one.node not in known for one in record.standbys):
        raise PermissionRefused(f"{record.name[:64]} is no metadata server on the heads of site {site}")
    # The clock is the bound because it grows: a head could use up a fixed one, and leave no term for its successor.
    if not (0 <= record.term <= now_at and 0 <= record.version <= now_at):
        raise PermissionRefused(f"the term or the version of metadata server {record.name} is out of range")
    has_keys = 0 < len(record.keys) <= _KEYS_MAX and all(len(key) == _KEY_BYTES for key in record.keys)
    addresses = (record.address, *(one.address for one in record.standbys))
    if not (has_keys and _is_plain(record) and len(record.standbys) <= len(known) and all(map(_is_endpoint, addresses))):
        raise PermissionRefused(f"metadata server {record.name} has a malformed key or address")


def check_update(record: VolumeRecord, held: VolumeRecord | None, site: str, taken: Iterable[int]) -> None:
    """Refuse a record that a head of `site` may not write over `held`. `taken`: the ids of all other volumes and their snapshots.

    Raises:
        FsError(EEXIST): the volume was given up. PermissionRefused, UsageError: no honest head writes this.
    """
    if held is not None and (held.id != record.id or (held.removed and not record.removed)):
        raise FsError(errno.EEXIST, f"volume {record.name} was given up, or its name belongs to another volume")
    if held is None or held.site != site:
        raise PermissionRefused(f"volume {record.name[:64]} is not assigned to site {site}")
    is_past_kept = record.former_owners in ((), held.former_owners)  # a head before release 0.6 drops them
    if record.pending is not None or any(getattr(record, field) != getattr(held, field) for field in _ASSIGNED) or not is_past_kept:
        raise PermissionRefused(f"a head cannot change the owner, the kind or the server of volume {record.name}")
    if record.policy.encrypt != held.policy.encrypt:
        raise PermissionRefused(f"the encryption of volume {record.name} cannot be changed")
    added = {place.id for place in record.snapshots} - {place.id for place in held.snapshots}
    if added and not (all(0 < number < 1 << 63 - NUMBER_BITS for number in added) and added.isdisjoint(taken)):
        raise PermissionRefused(f"a snapshot of volume {record.name} has an id that is not free")
    sizes = () if record.account is None else (record.account.file_bytes, record.account.snapshot_bytes, record.account.allowance)
    times = (record.backed_up_at, *(share.until for share in record.shares))
    if not all(0 <= size <= FILE_BYTES_MAX for size in sizes) or not all(0 <= at < _TIME_MAX for at in times):
        raise PermissionRefused(f"volume {record.name} has a size or a time that is out of range")
    numbers = (record.snapshots_until, *(place.number for place in record.snapshots))
    if not _is_plain(record) or not all(0 <= number < _SNAPSHOTS_MAX for number in numbers):
        raise PermissionRefused(f"volume {record.name} has a number that is out of range, or unprintable text")
    checked_disks(record.policy.disks)
    for share in record.shares:
        check_vo(share.vo)
