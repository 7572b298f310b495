"""The files that a saved job has open in the folders of a node's owner, which no restore can roll back.

A job that only overwrites a file writes the same places again, which is harmless. After a change to a file that the job reads or
appends to, its result would be wrong, so the restore is refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import stat
import subprocess
from collections.abc import Container, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from xtreemos.aem.folders import is_in
from xtreemos.errors import TryLater
from xtreemos.foundation import tools
from xtreemos.node.folders.model import Shown
from xtreemos.node.jobs.refusals import CannotRestore
from xtreemos.node.moves.model import CannotMove, FolderFile, Image

ANSWER_S: Final = 30.0
PATHS_AT_ONCE: Final = 200


class _Open(NamedTuple):
    path: str
    link: str
    is_overwritten: bool = False
    is_locked: bool = False


def _opened(pids: Sequence[int], folders: Sequence[Shown]) -> Iterator[_Open]:
    """Yield the descriptors and the writable shared mappings in these folders. No file server is asked."""
    places = [one.path for one in folders]
    for pid in pids if places else ():
        for link in (*Path(f"/proc/{pid}").glob("fd/*"), *Path(f"/proc/{pid}").glob("map_files/*")):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just been closed
                if not is_in(path := os.readlink(link), places):
                    continue
                if link.parent.name == "fd":
                    info = Path(f"/proc/{pid}/fdinfo/{link.name}").read_text()
                    flags = int(info.partition("flags:")[2].split()[0], 8)
                    yield _Open(path, str(link), flags & (os.O_ACCMODE | os.O_APPEND) == os.O_WRONLY, "\nlock:" in info)
                elif link.lstat().st_mode & stat.S_IWUSR:
                    yield _Open(path, str(link))


def check_no_lock(pids: Sequence[int], folders: Sequence[Shown]) -> None:
    """Raise CannotMove if a job holds a lock there: its copy could not take the lock while the original has it."""
    if locked := next((one.path for one in _opened(pids, folders) if one.is_locked), ""):
        raise CannotMove(f"holds a lock on {locked!r}, in a folder of the node's owner")


def versions(pids: Sequence[int], folders: Sequence[Shown], copied: Container[str]) -> tuple[FolderFile, ...]:
    """Return the open files of frozen processes, except those `copied` into the checkpoint. Blocks. Raises CannotMove."""
    files = set()
    for one in _opened(pids, folders):
        try:
            found = os.stat(one.link)  # an NFS client first sends the data that it has cached
        except OSError as error:
            raise CannotMove(f"uses {one.path!r}, which cannot be examined: {error.strerror}") from error
        if stat.S_ISREG(found.st_mode) and found.st_nlink and one.path not in copied:
            files.add(FolderFile(os.fsencode(one.path), found.st_size, found.st_mtime_ns, one.is_overwritten))
    return tuple(files)


def is_usable(saved: FolderFile, size_bytes: int, mtime_ns: int) -> bool:
    """Tell whether a job may go on with a file as it is now. Pure."""
    return size_bytes >= saved.size_bytes if saved.is_overwritten else (size_bytes, mtime_ns) == (saved.size_bytes, saved.mtime_ns)


async def check_unchanged(image: Image, bundle: Path) -> None:
    """Raise CannotRestore or TryLater unless the files are usable. Call after `check_fit`, which has compared the folders."""
    places = [one.path for one in image.folders]
    files = [one for one in image.folder_files if b"\0" not in one.path and is_in(os.fsdecode(one.path), places)]
    for first in range(0, len(files), PATHS_AT_ONCE):
        some = files[first : first + PATHS_AT_ONCE]
        now = await _stat([one.path for one in some], bundle)
        if changed := next((one.path for one in some if one.path not in now or not is_usable(one, *now[one.path])), b""):
            raise CannotRestore(
                f"{changed.decode(errors='replace')} has changed since the checkpoint, and an owner's folder is not rolled back",
                "run the job anew, or go on with the file as it is by `xos restart --force`",
                is_lasting=True,
            )


async def _stat(paths: Sequence[bytes], bundle: Path) -> dict[bytes, tuple[int, int]]:
    """Return the size and time of the files that the job's user can reach. A process does that, since it can be killed."""
    user = json.loads((bundle / "config.json").read_bytes())["process"]["user"]
    argv = [*tools.as_user(user["uid"], [user["gid"], *user["additionalGids"]]), "stat", "--cached=never", r"--printf=%s %.9Y %n\0"]
    child = await asyncio.create_subprocess_exec(
        *argv, "--", *paths, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env={"PATH": tools.SYSTEM_PATH}, cwd="/"
    )
    try:
        said, _errors = await asyncio.wait_for(child.communicate(), ANSWER_S)
    except TimeoutError:
        raise TryLater("the file server of one of the job's folders does not answer", "try again") from None
    finally:
        if child.returncode is None:
            child.kill()
    rows = (row.split(b" ", 2) for row in said.split(b"\0")[:-1])
    return {path: (int(size), int(mtime.replace(b".", b""))) for size, mtime, path in rows}


def notices(image: Image) -> list[str]:
    """Return what the user of a restored job is told. Pure."""
    written = ", ".join(one.path for one in image.folders if one.writable)
    return [f"writes in {written} are not rolled back, so the job may repeat some"] if written else []
