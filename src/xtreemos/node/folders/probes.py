"""Asks whether a folder's file server answers. A call to a dead NFS server never returns, so no shared thread may make it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Final

from xtreemos.aem.folders import is_in
from xtreemos.foundation.linux.mountinfo import mount_list, mount_rows
from xtreemos.foundation.util.shares import may_take
from xtreemos.node.folders.model import Folder
from xtreemos.node.folders.store import mount_of

ANSWER_S: Final = 5.0
WAITING_MAX: Final = 64  # threads for one folder
SILENT: Final = "its file server does not answer"
ADVICE: Final = "mount it; if its mounts have changed for good, remove the folder and add it again"


def trouble_of(folder: Folder, cwd: str) -> str:
    """Say why a folder cannot be used; "" if it can. This also triggers the automounts on the way to `cwd`. Blocks."""
    try:
        with contextlib.suppress(PermissionError):  # a server that refuses root has answered
            os.statvfs(folder.source)  # unlike stat, this is never answered from a cache
    except OSError as error:
        return str(error.strerror)
    if len(mount_of(folder.source)) < len(folder.mount):
        return f"{folder.mount} is not mounted"
    mounted = {row.place for row in mount_rows(mount_list())} if folder.submounts else set()
    if bare := next((one for one in folder.submounts if one not in mounted and _stays_bare(one)), ""):
        return f"{bare} is not mounted"
    with contextlib.suppress(OSError, ValueError):  # any answer will do: `Sandboxes.check_folder` judges the directory
        os.statvfs(cwd)  # it may lie on another server
    return ""


def _stays_bare(place: str) -> bool:
    """Tell whether a job would find a bare mount point. NFS and ZFS drop idle submounts, and mount them again at an access."""
    try:
        os.statvfs(place)
    except (FileNotFoundError, PermissionError):  # it is gone, or only its users can trigger the mount
        return False
    except OSError:
        return True
    return mount_of(place) != place


def troubles(folders: Sequence[Folder]) -> dict[str, str]:
    """Return why folders cannot be used, by path. For commands: blocks for at most ANSWER_S."""

    async def ask() -> list[str]:
        return await asyncio.gather(*(Probes().trouble(one, "") for one in folders))

    return {one.path: trouble for one, trouble in zip(folders, asyncio.run(ask()), strict=True) if trouble}


class Probes:
    """Jobs share a probe that is under way, so only the first jobs of an outage wait for its timeout."""

    def __init__(self, probe: Callable[[Folder, str], str] = trouble_of, answer_s: float = ANSWER_S) -> None:
        self._probe = probe
        self._answer_s = answer_s
        self._waiting: dict[tuple[str, str], tuple[asyncio.Future[str], float, int]] = {}
        """By source and working directory: the answer, when it is due, and the uid of the first asker."""

    async def trouble(self, folder: Folder, cwd: str, uid: int = 0) -> str:
        """Return `trouble_of`, or SILENT."""
        key = folder.source, cwd if is_in(cwd, folder.places) else ""
        self._waiting = {one: row for one, row in self._waiting.items() if not row[0].done()}
        if key not in self._waiting:
            askers = [row[2] for (source, _cwd), row in self._waiting.items() if source == folder.source]
            if key[1] and not may_take(askers.count(uid), WAITING_MAX - len(askers)):
                return SILENT
            result = Future[str]()
            # Python would wait at its exit for a thread of a pool.
            threading.Thread(target=lambda: result.set_result(self._probe(folder, key[1])), name="folder", daemon=True).start()
            self._waiting[key] = asyncio.wrap_future(result), time.monotonic() + self._answer_s, uid
        answer, due_s, _uid = self._waiting[key]
        await asyncio.wait([answer], timeout=max(0.0, due_s - time.monotonic()))
        return answer.result() if answer.done() else SILENT
