"""Messages with which a core node backs volumes up and recovers them."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from xtreemos.xtreemfs.model import Principal, VolumePolicy, VolumeRecord
from xtreemos.xtreemfs.protocol.messages import Message

CORE_TICKET: Final = b"core:"
"""Shown to `mrc.act` in place of a ticket by root of a core node, who holds the VO's issuing keys anyway."""
MANIFEST_FORMAT: Final = 2
"""Only an encrypted volume's manifest has this format: an earlier release would recover its files without encryption."""


class UserLimit(msgspec.Struct, frozen=True):
    """The quota of one user in a volume; 0: none."""

    user: str
    bytes_max: int
    files_max: int


class LiveVolume(msgspec.Struct, frozen=True):
    """A volume that exists, as a mount for backups lists it."""

    name: str
    id: int
    owner: str
    created_at: int
    former_owners: tuple[str, ...] = ()


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """Everything about a volume except its files. A backup stores it as JSON."""

    name: str
    owner: str
    kind: Literal["home", "shared"]
    policy: VolumePolicy
    limits: tuple[UserLimit, ...] = ()
    principals: tuple[Principal, ...] = ()
    """The names behind the numeric owners, groups and ACL entries of the files."""
    home_disks: str = ""
    """The VO's default for homes, if the volume followed it."""
    site: str = ""
    """The site at which the volume lived. Empty for the core nodes, and in backups of releases up to 0.3."""

    @property
    def stored_format(self) -> int:
        """The format of its file in a backup."""
        return MANIFEST_FORMAT if self.policy.encrypt else 1


class Describe(Message, frozen=True, array_like=True):
    """`mrc.describe` -> Manifest. For core nodes."""

    name: str


class Recreate(Message, frozen=True, array_like=True):
    """`mrc.recreate` -> Recreated: make the volume of a manifest, without its quotas, unless it exists. For core nodes.

    The manifest's users and groups get numbers, also those who are not members yet. EEXIST: the name belongs to another owner.
    A site's volume is only assigned: the answer has a pending record and no principals, and the call is repeated at that site.
    """

    manifest: Manifest


class Recreated(Message, frozen=True, array_like=True):
    """The volume, and this server's numbers for the manifest's principals."""

    record: VolumeRecord
    principals: tuple[Principal, ...]


class BackedUp(Message, frozen=True, array_like=True):
    """`mrc.backedup` -> None: a complete backup has the volume as it was at `at`, in seconds since 1970. For core nodes."""

    name: str
    at: int
