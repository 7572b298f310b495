"""Makes the volume of each temporary VO that names this metadata server, and removes it when that VO has ended.

An access list opens the volume to the VO's members. A group would not do: it would use up a number on every node for ever, and
programs that already run, such as the members' shells, could not enter it. The top folder belongs to root, so that no member's
`chmod` or `cp -a` changes that list.

Volumes of checkpoints that carry the id of a temporary VO are removed in the same way, by the server that has them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from typing import Final

import msgspec

from xtreemos.errors import XosError
from xtreemos.vo.model import TemporaryVo
from xtreemos.xtreemfs.fuse import acl
from xtreemos.xtreemfs.model import make_ino
from xtreemos.xtreemfs.mrc.keys import key_for
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine.model import ROOT_NUMBER, Cred, Volume
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.methods.volumes import Admin

log = logging.getLogger(__name__)

LOOK_S: Final = 5.0
UNSEEN_S: Final = 30.0
"""After its start, this server waits so long for a record that it has never seen: its view of the directory may be behind."""


def list_for(numbers: list[int]) -> bytes:
    """Return the access list that gives these users everything, and nobody else anything."""
    fixed = [(acl.USER_OBJ, 7, acl.NO_ID), (acl.GROUP_OBJ, 0, acl.NO_ID), (acl.MASK, 7, acl.NO_ID), (acl.OTHER, 0, acl.NO_ID)]
    return acl.encode(acl.make((*fixed, *((acl.USER, 7, number) for number in numbers))))


class TemporaryVolumes:
    """Of one metadata server."""

    def __init__(self, core: Core, admin: Admin) -> None:
        self._core = core
        self._admin = admin
        self._seen: set[str] = set()
        """The ids of the last look, and those whose volumes are still to be removed."""
        self._changed = asyncio.Event()

    async def run(self) -> None:
        """Follow the directory for ever."""
        directory, began_s = self._core.directory, time.monotonic()
        directory.on_change(
            lambda state: self._changed.set() if {one.id for one in state.temporary.values()} != self._seen else None
        )
        has_any = True
        while True:
            self._changed.clear()
            if has_any or directory.state.temporary:
                has_any = await self._look(is_settled=time.monotonic() - began_s > UNSEEN_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S):
                    await self._changed.wait()

    async def _look(self, *, is_settled: bool) -> bool:
        """Make and remove what is due; tell whether there was or is a temporary VO or a volume of one."""
        core = self._core
        wanted = {one.id: one for one in core.directory.state.temporary.values()}
        rows = [row for row in core.state.volumes() if row.record.temporary and row.state != "gone"]
        present = {row.record.temporary for row in rows}
        ended = {key for key in present - wanted.keys() if is_settled or key in self._seen}
        new = [one for one in wanted.values() if one.mrc == core.group and one.id not in self._seen and one.id not in present]
        self._seen = {*wanted, *ended}
        for work in (*(self._remove(row) for row in rows if row.record.temporary in ended), *map(self._make, new)):
            try:
                await work
            except XosError as error:  # `Telling.all` repeats what the directory has missed; a VO without a volume takes no jobs
                log.warning("the volume of a temporary VO: %s", error)
        return bool(wanted or rows)

    async def _make(self, vo: TemporaryVo) -> None:
        core, known = self._core, self._core.directory.state.volumes.get(vo.name)
        if known is not None and (not known.removed or known.temporary == vo.id):
            return  # the name is taken, or the volume was given up as lost
        members = self._admin.numbers(tuple(("u", name) for name in vo.members))
        record = msgspec.structs.replace(self._admin.new_record(vo.name, vo.owner, "shared", {}), temporary=vo.id)
        row = core.execute(do.MakeVolume(record, 0o700, 0, 0, time.time_ns(), False, key_for(record)))
        for name in (b"system.posix_acl_access", b"system.posix_acl_default"):
            core.execute(do.SetXattr(Cred(0, 0), make_ino(record.id, ROOT_NUMBER), name, list_for(members), 0, time.time_ns()))
        await core.leasing.ordered(None)
        await self._admin.telling.make(row)

    async def _remove(self, row: Volume) -> None:
        log.info("volume %s is removed, because its temporary VO has ended", row.record.name)
        await self._admin.remove(row, force=True)
