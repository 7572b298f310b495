"""Methods for backups of volumes: `mrc.describe`, `mrc.recreate`, `mrc.backedup`. Only root of a core node may call them."""

from __future__ import annotations

import errno
import time

import msgspec

from xtreemos.errors import PermissionRefused
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation.values.attested_attributes import ANY_DISK
from xtreemos.xtreemfs.directory import disk_rules
from xtreemos.xtreemfs.errors import FsError, Untold, VolumeUnknown
from xtreemos.xtreemfs.model import Principal, TopFolder, VolumeRecord, volume_of
from xtreemos.xtreemfs.mrc.actors import Audit, is_core
from xtreemos.xtreemfs.mrc.keys import key_for
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.model import new_volume_record
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.methods.directory import told_or
from xtreemos.xtreemfs.mrc.methods.volumes import Admin
from xtreemos.xtreemfs.protocol import backup as pb
from xtreemos.xtreemfs.protocol.calls import message_of

PRIVATE_MODE = 0o700


def _home_remedy(name: str) -> str:
    return (
        f"have its member end all jobs and copy any files out of it; then run `xos fs encryption --homes on` and `xos fs rmvol --force {name}`, "
        "which deletes those files, and repeat this command"
    )


class Backups:
    """The methods; `handlers` is their table."""

    def __init__(self, core: Core, admin: Admin, audit: Audit) -> None:
        self._core, self._admin, self._audit = core, admin, audit

    def handlers(self) -> dict[str, Handler]:
        """Return method -> handler."""
        return {"mrc.describe": self.describe, "mrc.recreate": self.recreate, "mrc.backedup": self.backed_up}

    def _require_core(self, call: ServerCall) -> None:
        if not is_core(call.caller):
            self._audit(str(call.caller), call.method, "not root of a core node")
            raise PermissionRefused("volumes are backed up and recovered by root of a core node")

    def _record(self, name: str) -> VolumeRecord:
        row = self._core.state.find_volume(self._core.state.volume_id(name) or 0)
        if row is None:
            raise VolumeUnknown(f"this metadata server has no volume {name[:64]!r}", "`xos fs volumes` lists them")
        return row.record

    async def describe(self, call: ServerCall) -> pb.Manifest:
        """Everything about a volume except its files."""
        m = message_of(call.params, pb.Describe)
        self._require_core(call)
        state, record = self._core.state, self._record(m.name)
        principals = tuple(
            Principal("u" if value[:1] == b"u" else "g", schema.unpack32(key[-4:]), value[1:].decode())
            for key, value in state.scan_all(*schema.prefix_range(schema.NUMBER))
        )
        limits = ((row.name, state.limits(record.id, row.number)) for row in principals if row.kind == "u")
        manifest = pb.Manifest(
            name=record.name,
            owner=record.owner,
            kind=record.kind,
            policy=record.policy,
            limits=tuple(pb.UserLimit(user, limit.bytes, limit.files) for user, limit in limits if limit.bytes or limit.files),
            principals=principals,
            home_disks="" if record.policy.disks else disk_rules.chosen_query(record, self._core.directory.state),
        )
        return await self._core.leasing.ordered(manifest)

    async def recreate(self, call: ServerCall) -> pb.Recreated:
        """Make the volume of a manifest unless it exists, and give the manifest's principals their numbers."""
        m = message_of(call.params, pb.Recreate)
        self._require_core(call)
        manifest = m.manifest
        await self._remove_unused_plain_home(manifest)
        record = await self._volume_for(manifest)
        if manifest.owner not in (record.owner, *record.former_owners) or record.kind != manifest.kind:
            raise FsError(
                errno.EEXIST,
                f"volume {record.name} exists and belongs to {record.owner}, but its backup belongs to {manifest.owner}",
                "remove that volume first",
            )
        if manifest.policy.encrypt and not record.policy.encrypt:
            raise FsError(
                errno.EEXIST,
                f"volume {record.name} exists without encryption, but its backup is of an encrypted volume",
                _home_remedy(record.name) if record.kind == "home" else "remove that volume first",
            )
        if manifest.policy.disks not in ("", ANY_DISK) and not record.policy.disks:
            raise FsError(
                errno.EEXIST,
                f"volume {record.name} exists without --disks, but its backup has --disks {manifest.policy.disks!r}",
                f"set that query or `any` with `xos fs disks {record.name} QUERY` first",
            )
        if manifest.home_disks and not record.policy.disks and not disk_rules.chosen_query(record, self._core.directory.state):
            raise FsError(
                errno.EEXIST,
                f"this VO lets homes be stored on any machine, but volume {record.name} was kept on {manifest.home_disks!r}",
                f"first set a default with `xos fs disks --homes QUERY`, or type `xos fs disks {record.name} any`",
            )
        if record.pending is not None:
            return pb.Recreated(record, ())
        numbers = self._admin.numbers(tuple((row.kind, row.name) for row in manifest.principals))
        principals = tuple(Principal(row.kind, number, row.name) for row, number in zip(manifest.principals, numbers, strict=True))
        return await self._core.leasing.ordered(pb.Recreated(record, principals))

    async def _remove_unused_plain_home(self, manifest: pb.Manifest) -> None:
        """Make way for an encrypted home. By hand that fails, because a member gets a new plain home within seconds."""
        core = self._core
        row = core.state.find_volume(core.state.volume_id(manifest.name) or 0)
        if (
            row is None
            or row.state != "live"
            or manifest.kind != "home"
            or not manifest.policy.encrypt
            or core.site
            or manifest.site
        ):
            return
        record = row.record
        if record.policy.encrypt or record.snapshots or (record.owner, record.kind) != (manifest.owner, manifest.kind):
            return
        try:
            await self._admin.remove_checked(row, force=False, is_used=lambda: self._is_used(record.id))
        except FsError as error:
            if error.errno != errno.ENOTEMPTY:  # `recreate` refuses a home with files
                raise

    def _is_used(self, volume: int) -> bool:
        """Tell whether a home without names has data, or may get some: in a snapshot, an open file, a silent mount, or from a job."""
        state, row = self._core.state, self._core.state.find_volume(volume)
        return (
            row is None
            or bool(row.record.snapshots)
            or any(volume_of(ino) == volume for ino in state.orphans())
            or any(state.writing(volume))
            or self._core.actors.has_job_of(row.record.owner)
        )

    async def _volume_for(self, manifest: pb.Manifest) -> VolumeRecord:
        core = self._core
        row = core.state.find_volume(core.state.volume_id(manifest.name) or 0)
        if row is None:
            self._admin.require_core_node()
            record = new_volume_record(
                name=manifest.name,
                number=self._admin.free_id(),
                mrc=core.group,
                owner=manifest.owner,
                kind=manifest.kind,
                now_s=int(time.time()),
                policy=msgspec.structs.replace(manifest.policy, quota_bytes=0, quota_files=0),
            )
            if manifest.site:
                return await self._admin.assign(record, manifest.site, TopFolder(PRIVATE_MODE, ""))
            (owner,) = self._admin.numbers((("u", manifest.owner),))
            row = core.execute(do.MakeVolume(record, PRIVATE_MODE, owner, owner, time.time_ns(), key=key_for(record)))
            await core.leasing.ordered(None)
        return await self._admin.telling.make(row) if row.state == "new" else row.record

    async def backed_up(self, call: ServerCall) -> None:
        """Note the time of a volume's newest complete backup in its record."""
        m = message_of(call.params, pb.BackedUp)
        self._require_core(call)
        record = self._record(m.name)
        self._core.note_volume(self._core.execute(do.BackedUp(record.id, m.at)))
        await self._core.leasing.ordered(None)
        async with told_or(Untold(f"the backup of volume {m.name} is noted")):
            await self._admin.telling.change(record.id)
