"""`xos vo recover` on a core node: restores the streams that a VO has lost, and ends the logins of a restored registry."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Final

from xtreemos.errors import TryLater
from xtreemos.fabric import grow, subjects
from xtreemos.fabric.kv import open_bucket
from xtreemos.fabric.store import damage
from xtreemos.fabric.stream import stream_names
from xtreemos.node.core import old_logins
from xtreemos.node.pools import record as pool_records
from xtreemos.node.vo import backups
from xtreemos.node.vo.runtime import VoRuntime

REGISTRY: Final = subjects.kv_stream(subjects.VO_BUCKET)
PUBLIC: Final = subjects.kv_stream(subjects.PUBLIC_BUCKET)


async def recover(runtime: VoRuntime, store: Path, folder: Path, day: str | None) -> dict[str, Any]:
    """Restore from a backup in `folder` into the server of `store`. A repetition finishes an interrupted call. Raises XosError.

    The answer's `not_in_backup` are the lost streams that are newer than the backup. They start empty.
    """
    source, account = backups.chosen(folder, day), runtime.issued.trust.document.nats_account

    async def bar_logins(stream: str) -> None:
        if stream == PUBLIC:  # nodes read this bucket as soon as it exists
            await old_logins.bar(await open_bucket(runtime.fabric, subjects.PUBLIC_BUCKET), int(time.time()))

    try:
        if REGISTRY not in await stream_names(runtime.fabric):
            damage.mark_lost(store, account, [REGISTRY])  # until the logins have ended
        with damage.restoring(store.parent, account) as lost:
            await backups.recover(runtime.fabric, folder, source.name, lost=lost, after=bar_logins if REGISTRY in lost else None)
            ended = await _after_registry(runtime) if REGISTRY in lost else 0
    except OSError as error:
        raise TryLater(f"the restore is unfinished: {error}", "check the disk, and repeat the command") from error
    return {"day": source.name, "logins_ended": ended, "not_in_backup": sorted(set(lost) - set(grow.names_in(source)))}


async def _after_registry(runtime: VoRuntime) -> int:
    """End what the restored registry cannot vouch for, and return the number of logins among that."""
    await old_logins.before_serving(runtime.fabric)
    desk = (await runtime.served_cda()).desk
    await pool_records.note_restore(desk.registry)
    return await old_logins.end_known(desk)
