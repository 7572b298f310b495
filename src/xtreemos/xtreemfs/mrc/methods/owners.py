"""`mrc.setowner`: an administrator gives a volume to another member, and optionally a member's files in it.

A volume's owner may not do that, because the volume counts against its new owner's quota. An administrator gains nothing by it, being
root of every volume anyway.
"""

from __future__ import annotations

import errno
import time
from functools import partial
from typing import Final

from xtreemos.errors import PermissionRefused, UsageError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation import filescope
from xtreemos.vo.audit.audit_log import Audit, AuditRecord
from xtreemos.xtreemfs.errors import FsError, Untold, VolumeMoving
from xtreemos.xtreemfs.lease import table_model as table
from xtreemos.xtreemfs.model import VolumeRecord, make_ino
from xtreemos.xtreemfs.mrc import actors
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.model import ROOT_NUMBER, Cred
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.methods.directory import told_or
from xtreemos.xtreemfs.mrc.methods.volumes import Admin
from xtreemos.xtreemfs.protocol import calls
from xtreemos.xtreemfs.protocol import messages as p

INODES_STEP: Final = 1024
"""Inodes that one call looks at."""
_ROOT: Final = Cred(0, 0, root=True)


def obstacle(record: VolumeRecord) -> tuple[str, str] | None:
    """Return why a volume keeps its owner, with a remedy; None if it can get another one."""
    if record.kind == "home" or filescope.reserved_for(record.name):
        return "it holds one member's home, checkpoints or images", "copy its files into another volume"
    if record.temporary or record.policy.volatile or record.private:
        return "it is temporary or private", "copy its files into another volume"
    if record.site:
        return f"the heads of site {record.site} may not change owners", f"first type `xos fs site {record.name} core`"
    return None


class Owners:
    """The method; `handlers` is its table."""

    def __init__(self, core: Core, admin: Admin, refuse: actors.Audit, audit: Audit) -> None:
        self._core, self._admin, self._refuse, self._audit = core, admin, refuse, audit

    def handlers(self) -> dict[str, Handler]:
        """Return method -> handler."""
        return {"mrc.setowner": self._set_owner}

    async def _set_owner(self, call: ServerCall) -> p.OwnerSet:
        core, m = self._core, calls.message_of(call.params, p.SetOwner)
        actor, record = self._checked(call, m)
        if record.owner != m.user or (m.files_of and not m.after):  # on the disk first, so that no change is missing from the audit
            why = f"{actor.user} gives volume {m.name} of {record.owner} to {m.user}" + (
                f", with the files of {m.files_of}" if m.files_of else ""
            )
            await self._audit.durable(
                self._audit.append(AuditRecord(int(time.time()), core.vo, str(call.caller), call.method, True, why))
            )
        if record.owner != m.user:
            await core.withdraw_all(record.id)  # a mount as its root reports its changes while it still may
        _actor, record = self._checked(call, m)
        (uid,) = self._admin.numbers((("u", m.user),))
        if record.owner != m.user:
            self._give([make_ino(record.id, ROOT_NUMBER)], record.id, record.owner, uid)
            core.note_volume(core.execute(do.SetOwner(record.id, m.user)))
            core.actors.end_roots(record.ids)
        inos = self._inodes(record.id, m.after) if m.files_of else []
        given = self._give(inos, record.id, m.files_of, uid)
        await core.leasing.ordered(None)
        if not m.after:
            async with told_or(Untold(f"volume {m.name} belongs to {m.user}")):
                await self._admin.telling.change(record.id)
        return p.OwnerSet(record.owner, given, inos[-1] if len(inos) == INODES_STEP else 0)

    def _checked(self, call: ServerCall, m: p.SetOwner) -> tuple[actors.Actor, VolumeRecord]:
        """Return who asks and the volume, or raise the reason for a refusal."""
        core, state = self._core, self._core.directory.state
        actor = core.actors.get(call.peer, m.who)
        core.actors.require(call.peer, actor, m.name, "rw")
        if not actor.is_admin:
            self._refuse(str(call.caller), call.method, f"{actor.user or 'nobody'} is no administrator")
            raise PermissionRefused("only an administrator of the VO changes the owner of a volume", "ask one")
        record = self._admin.volume(m.name).record
        if record.id in core.moving.closing or (m.name in state.volumes and state.volumes[m.name].running_move):
            raise VolumeMoving
        if found := obstacle(record):
            raise UsageError(f"volume {m.name} cannot change its owner: {found[0]}", found[1])
        if m.user not in state.members:
            remedy = "`xos vo members` lists them; somebody who is only invited, or is suspended, gets no volume"
            raise UsageError(f"the VO has no member {m.user[:64]!r} who is active", remedy)
        if m.name == filescope.IMAGES and actors.ADMIN_ROLE not in state.members[m.user]:
            raise UsageError(f"volume {m.name} holds the VO's images, so only an administrator may own it")
        if m.files_of and core.state.number_of("u", m.files_of) is None and m.files_of not in state.members:
            raise UsageError(f"no user {m.files_of[:64]!r} has had files here", f"`xos fs quota {m.name}` lists who has")
        if record.owner != m.user:
            core.journal.require_owners()
            size = core.state.usage(record.id, None).bytes + (record.account.snapshot_bytes if record.account else 0)
            if 0 < state.storage.quota_of(m.user) < self._admin.charged(m.user) + size:
                remedy = f"raise it with `xos vo quota {m.user} --bytes SIZE`"
                raise FsError(errno.EDQUOT, f"the {size} bytes of volume {m.name} do not fit into the quota of {m.user}", remedy)
        return actor, record

    def _inodes(self, volume: int, after: int) -> list[int]:
        start, end = schema.volume_range(schema.INODE, volume)
        start = max(start, schema.inode_key(after + 1))
        return [schema.ino_of(key) for key, _value in self._core.raw_state.kv.scan(start, end, INODES_STEP)] if start < end else []

    def _give(self, inos: list[int], volume: int, former: str, uid: int) -> int:
        """Give `uid` those of these inodes that `former` owns, and return their number. A user's own group changes with the user."""
        core, old = self._core, self._core.state.number_of("u", former)
        own = [inode for inode in map(core.state.inode, inos) if inode.uid == old != uid]
        for inode in own:
            command = do.SetAttr(_ROOT, inode.ino, time.time_ns(), uid=uid, gid=uid if inode.gid == old else -1, ahead=True)
            core.alter(inode.ino, uid, partial(core.execute, command, volume))
        core.leasing.feed(table.Vacate(tuple(inode.ino for inode in own)))
        return len(own)
