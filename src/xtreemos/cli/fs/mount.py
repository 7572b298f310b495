"""`xos fs mount` and `umount`: what root of a machine sees of node/volumes/mounts.py."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from pathlib import Path
from typing import Any

from xtreemos.cli.common import context, fs_sockets, text_formats
from xtreemos.errors import PermissionRefused, TryLater, UsageError
from xtreemos.foundation.terminal_text import unfiltered
from xtreemos.node.volumes import mounts


def rows() -> list[dict[str, Any]]:
    """Return what is mounted by us, a row each."""
    return [
        {
            "dir": record.place, "vo": record.vo, "volume": record.volume, "root_as": record.owner, "pid": record.pid, "since": int(record.since),
            "state": "mounted" if record.is_alive() else "dead",
        } for record in mounts.records(context.node_paths())
    ]  # fmt: skip


def text_of(found: list[dict[str, Any]]) -> str:
    """Return the rows for people."""
    lines = [(row["dir"], row["volume"], row["vo"], row["root_as"] or "-", row["pid"], row["state"]) for row in found]
    return (
        text_formats.table(("dir", "volume", "vo", "root as", "pid", "state"), lines)
        if lines
        else "nothing is mounted by `xos fs mount`"
    )


def mount(vo: str | None, volume: str, folder: Path, *, root: bool, owner: str | None, read_only: bool) -> mounts.Record:
    """Mount a volume; see `mounts.start` for what may be refused. PermissionRefused: not as root by this user.

    Not in an event loop: that would keep Ctrl-C from us until the volume is mounted.
    """
    of_vo, whose = context.run(_choose(vo, volume, root=root, owner=owner))
    real = Path(os.path.realpath(folder))
    record = mounts.start(context.node_paths(), vo=of_vo, volume=volume, folder=real, owner=whose, read_only=read_only)
    if whose:
        _check_root(record)
    return record


async def _choose(vo: str | None, volume: str, *, root: bool, owner: str | None) -> tuple[str, str]:
    """Return the VO, and by whose ticket the mount acts as root, "" if it does not."""
    place = fs_sockets.choose(vo)
    found = {row["name"]: row for row in await place.ask("volumes")}
    if volume not in found:
        raise UsageError(f"there is no volume {volume[:64]!r}", "`xos fs volumes` lists them")
    if owner and not root:
        raise UsageError("--as goes with --root", "without it everybody acts as themselves")
    whose = (owner or str(found[volume]["owner"])) if root else ""
    if whose:
        await mounts.check_ticket(context.node_paths(), place.vo, whose)
    return place.vo, whose


def _check_root(record: mounts.Record) -> None:
    """End a mount as root again unless the metadata server says that its user may have it."""
    try:
        context.run(fs_sockets.tell_mounted(record.vo, record.owner))
        _ask_root(record)
    except BaseException:
        asyncio.run(mounts.end(context.node_paths(), record, lazy=True, tell=lambda _left: None))
        raise


def _ask_root(record: mounts.Record) -> None:
    try:
        os.stat(record.dir)
    except PermissionError as error:
        raise PermissionRefused(
            f"{record.owner} neither owns {record.volume} nor administers the VO", "name somebody who does: --as USER"
        ) from error
    except OSError as error:
        raise TryLater(f"the metadata server of {record.volume} does not answer: {error.strerror}", "try again when its node is up") from error


async def umount(folder: Path, *, lazy: bool) -> str:
    """Unmount, and tell how it went; says meanwhile how much is still to be sent. MountBusy, NotWritten: it is still mounted."""
    where = os.path.abspath(folder)
    if not any(row["dir"] == where for row in rows()):  # a dead mount cannot be looked through: its own name first
        where = os.path.realpath(folder)
    os.chdir("/")  # or we would be one of those that use it
    line = _Line()
    try:
        alive = await mounts.end(context.node_paths(), mounts.find(context.node_paths(), where), lazy=lazy, tell=line.tell)
    finally:
        line.end()
    if not alive:
        return "its process had died: what programs had not synced may be lost"
    return "it ends when the last program has closed its files" if lazy else "all that was written is safe"


class _Line:
    """One line on a terminal that is written over; without a terminal a line every few seconds."""

    EVERY_S = 5.0

    def __init__(self) -> None:
        self._live = sys.stderr.isatty()
        self._told_s = time.monotonic()
        self._shown = False

    def tell(self, left: int) -> None:
        """Show how many bytes are still to be sent."""
        words = (
            f"{text_formats.size(left)}B are still to be sent to the object servers"
            if left
            else "the object servers are writing to their disks"
        )
        if self._live:
            unfiltered(sys.stderr).write(f"\r\x1b[K{words}")
            sys.stderr.flush()
            self._shown = True
        elif time.monotonic() - self._told_s >= self.EVERY_S:
            self._told_s = time.monotonic()
            text_formats.note(words)

    def end(self) -> None:
        """Take the line away."""
        if self._shown:
            unfiltered(sys.stderr).write("\r\x1b[K")
