"""Homes on a node without the grid's file system: plain folders below /home."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from xtreemos.fabric.rpc import ServerCall
from xtreemos.names import unix_name
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.refusals import OwnerRefuses


def ensure_home(user: str, vo: str, uid: int) -> Path:
    """Make sure that the user's home exists on this node, 0700 and the user's; never through a link somebody laid."""
    home = Path("/home") / unix_name(user, vo)
    with contextlib.suppress(FileExistsError):
        home.mkdir(mode=0o700)
        os.chown(home, uid, uid)
    status = home.lstat()
    if not os.path.isdir(home) or home.is_symlink() or status.st_uid != uid:
        raise OwnerRefuses(f"{home} is not the home of {user}", "the node's owner must move it away")
    return home


class FolderHomes(JobHook):
    """Stands in for `HomeRule`. `check_home(user, vo)` raises OwnerRefuses if the rules allow the user no home here."""

    def __init__(
        self,
        check_home: Callable[[str, str], None],
        uid_for: Callable[[str, str], int],
        make: Callable[[str, str, int], Path] | None = None,
    ) -> None:
        self._make = make or ensure_home
        self._check_home = check_home
        self._uid_for = uid_for

    async def prepare(self, start: Start) -> None:
        if start.spec.volumes is not None:
            raise OwnerRefuses("this node has no files of the grid, so it takes no job with --files")
        start.in_background(self.home(start.spec.user, start.spec.vo, start.uid))

    async def home(self, user: str, vo: str, uid: int) -> Path:
        """Create the home for a program or an ssh login that was admitted."""
        return self._make(user, vo, uid)

    async def delegate(self, call: ServerCall) -> Any:
        """As `Files.delegate`, except that no mount process needs the ticket."""
        user, vo = call.caller.name, call.caller.vo
        if call.params.get("home"):
            self._check_home(user, vo)
            self._make(user, vo, self._uid_for(user, vo))
        return {}
