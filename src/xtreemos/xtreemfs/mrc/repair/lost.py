"""`mrc.onlyat`, `mrc.ownonlyat`: which files have all their copies at one object server, so that they are lost with it."""

from __future__ import annotations

import asyncio
import stat
from collections.abc import Callable, Container
from typing import Final

from xtreemos.errors import PermissionRefused
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.xtreemfs.calls import message_of
from xtreemos.xtreemfs.model import VolumeRecord, make_ino
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.model import ROOT_NUMBER, TYPE_SHIFT
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.protocol_repair import NAMED_MAX, Only, OnlyAt

STEP: Final = 256


class Lost:
    """The methods; `handlers` is their table. `refuse` audits who may not ask."""

    def __init__(self, core: Core, refuse: Callable[[str, str, str], None]) -> None:
        self._core, self._refuse = core, refuse

    def handlers(self) -> dict[str, Handler]:
        """Return method -> handler."""
        return {"mrc.onlyat": self._only_at, "mrc.ownonlyat": self._own_only_at}

    async def _only_at(self, call: ServerCall) -> Only:
        """For administrators: it names files of everybody."""
        core, m = self._core, message_of(call.params, OnlyAt)
        if not core.actors.get(call.peer, m.who).is_admin:
            self._refuse(str(call.caller), call.method, "not an administrator")
            raise PermissionRefused("that is for administrators of the VO")
        files, size, names = 0, 0, list[str]()
        for record in list(core.volumes.values()):
            found = await self._files(record, m.osd)
            files += len(found)
            size += sum(found.values())
            if found and len(names) < NAMED_MAX:
                names += await self._names(record, found, NAMED_MAX - len(names))
        return await core.leasing.ordered(Only(files, size, tuple(names)), call)

    async def _own_only_at(self, call: ServerCall) -> Only:
        """For any member: only the volumes that the member owns are scanned."""
        core, m = self._core, message_of(call.params, OnlyAt)
        actor = core.actors.get(call.peer, m.who)
        own = [record for record in core.volumes.values() if record.owner == actor.user and not actor.guest_of]
        scope = core.actors.scope(call.peer, actor)
        own = [record for record in own if scope is None or record.name in scope]
        sizes = [size for record in own for size in (await self._files(record, m.osd)).values()]
        return await core.leasing.ordered(Only(len(sizes), sum(sizes)), call)

    async def _files(self, record: VolumeRecord, osd: str) -> dict[int, int]:
        """Return the files of a volume that are nowhere else, with their lengths."""
        state, found = self._core.state, dict[int, int]()
        for count, (key, _value) in enumerate(state.scan_all(*schema.volume_range(schema.COLD, record.id))):
            if count % STEP == 0:
                await asyncio.sleep(0)
            ino = schema.ino_of(key)
            layout, inode = state.cold(ino).layout, state.find_inode(ino)
            if layout is not None and inode is not None and inode.size and all(osd in replica.osds for replica in layout.replicas):
                found[ino] = inode.size
        return found

    async def _names(self, record: VolumeRecord, files: Container[int], count: int) -> list[str]:
        """Return paths of files, below the volume and with its name, `count` at most."""
        state, names = self._core.state, list[str]()
        folders = {make_ino(record.id, ROOT_NUMBER): record.name}
        waiting = [*folders]
        while waiting and len(names) < count:
            folder = waiting.pop()
            path = folders.pop(folder)
            for at, (key, value) in enumerate(state.scan_all(*schema.prefix_range(schema.name_key(folder, b"")))):
                if at % STEP == 0:
                    await asyncio.sleep(0)
                name, there = schema.to_name(value), f"{path}/{key[9:].decode(errors='backslashreplace')}"
                if name.ino in files:
                    names.append(there)
                elif name.type == stat.S_IFDIR >> TYPE_SHIFT:
                    folders[name.ino] = there
                    waiting.append(name.ino)
        return names[:count]
