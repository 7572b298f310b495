"""Nightly backups of what a VO has in the fabric: members, sessions, revocations, detached jobs. Each core node keeps its own,
and each head keeps those of its site's fabric.

A damaged or cut file of JetStream can cost a whole stream, on all servers, whatever is acknowledged (notes on Jepsen's report on
2.12.1); so there is a copy that no server writes to. Bringing it back is `recover`, by the operator's word only: what was decided
after the backup, revocations too, is forgotten then.

A folder `YYYY-MM-DD` is a whole backup; one that ends in `.half` was interrupted.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import shutil
import time
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Never

from xtreemos.errors import NotFound, TryLater, XosError
from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.grow import AfterStream, backup, names_in, restore_grown
from xtreemos.fabric.stream import copies_possible

log = logging.getLogger(__name__)

KEPT = 7
LOOK_S = 900.0
HALF = ".half"
Check = Callable[[], Awaitable[None]]
"""Raises XosError if the streams are not fit to be backed up."""


_writing = asyncio.Lock()  # an operator may ask for a backup while the nightly one is made


def _names(folder: Path) -> list[str]:
    """Return the whole backups in a folder, the oldest first."""
    return sorted(path.name for path in folder.iterdir() if path.suffix != HALF) if folder.is_dir() else []


def newest(folder: Path) -> Path | None:
    """Return the newest whole backup in a folder."""
    return next((folder / name for name in reversed(_names(folder))), None)


def newest_at(folder: Path) -> float:
    """Return when the newest whole backup was made; 0 if there is none."""
    return max(((folder / name).stat().st_mtime for name in _names(folder)), default=0)


def _remove(folder: Path, *, keep: int) -> None:
    """Delete the interrupted backups, and the whole ones but for the newest `keep`."""
    for path in (*folder.glob(f"*{HALF}"), *(folder / name for name in _names(folder)[:-keep])):
        shutil.rmtree(path, ignore_errors=True)  # what a broken disk keeps goes at the next try


async def back_up(fabric: Fabric, folder: Path, day: str, without: Collection[str] = (), *, check: Check | None = None) -> Path:
    """Make the backup of a day, in place of one that is there, and drop those beyond KEPT.

    A failure leaves all others, except that a full disk costs the one that this backup would have replaced: the next try has its room.

    Raises:
        TryLater: the disk does not take it. Unreachable, ApiError: the fabric does not give it. NotFound: it is empty.
    """
    half, done = folder / f"{day}{HALF}", folder / day
    async with _writing:
        if check is not None:
            await check()
        keep = KEPT
        try:
            _remove(folder, keep=keep)
            if not await backup(fabric, half, without):  # an empty backup would replace the one that is needed now
                raise NotFound("the fabric has lost its data, so there is nothing to back up", "see `xos vo recover`")
            if done.exists():
                shutil.rmtree(done)
            half.rename(done)
        except OSError as cause:
            if cause.errno in (errno.ENOSPC, errno.EDQUOT):
                keep -= 1
            raise TryLater(f"the backup cannot be written to {folder}: {cause.strerror}", "look at the disk") from cause
        finally:
            _remove(folder, keep=keep)
    return done


async def back_up_for_ever(fabric: Fabric, folder: Path, without: Collection[str] = (), *, check: Check | None = None) -> Never:
    """See to it that there is a backup of each day."""
    while True:
        await asyncio.sleep(LOOK_S)
        day = time.strftime("%Y-%m-%d")
        if day in _names(folder):
            continue
        try:
            await back_up(fabric, folder, day, without, check=check)
        except XosError as error:
            log.warning("no backup in %s yet: %s", folder, error.line())


def chosen(folder: Path, day: str | None) -> Path:
    """Return the backup of `day` (None: the last one). NotFound: there is no such backup on this node."""
    names = _names(folder)
    if not names:
        raise NotFound(f"there is no backup in {folder}", "look on the other core nodes, or on the other heads of a site")
    if day is not None and day not in names:
        raise NotFound(f"this node has no backup of {day[:40]!r}", f"it has {', '.join(names)}")
    return folder / (day or names[-1])


async def recover(
    fabric: Fabric,
    folder: Path,
    day: str | None,
    copies: int | None = None,
    *,
    lost: Collection[str] = (),
    after: AfterStream | None = None,
) -> str:
    """Bring back the streams that the fabric does not have, or has `lost`, from the `chosen` backup; return its day."""
    source = chosen(folder, day)
    if not names_in(source):
        raise NotFound(f"the backup in {source} has lost its files", "take an earlier one, with --day")
    await restore_grown([(fabric, source)], copies=copies or copies_possible(fabric), lost=lost, after=after)
    return source.name
