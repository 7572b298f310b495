"""Disks that forget what was not synced, as when the power goes. A folder of the host does not: what a killed process wrote is in the host's cache.

Such a disk is ext4, or XFS if XOS_LAB_DISKS=xfs, in a file beside the folder.
Its own call to shut it down (xfstests use it for the same) stops it at once, its journal as well; a copy of
the file has what was on the disk, and is mounted in its place. The file itself will not do: a mount name space that was begun meanwhile, as by another
node, has the old mount as well, and as long as it lives the kernel gives the file system that was shut down to whoever mounts that file.
"""

from __future__ import annotations

import fcntl
import os
import struct
import subprocess
from pathlib import Path

from xtreemos.lab import linux
from xtreemos.lab.model import LabError

SIZE_BYTES = 8 << 30  # the file is sparse
SHUTDOWN = 0x8004587D  # EXT4_IOC_SHUTDOWN and XFS_IOC_GOINGDOWN: _IOR('X', 125, __u32)
NO_LOG_FLUSH = 2


def make(folder: Path, size_bytes: int = SIZE_BYTES) -> None:
    """Mount a new, empty disk at a folder, in place of the one that is there. LabError: the machine has no loop devices."""
    if folder.is_mount():
        linux.detach(str(folder))
    image = _image_of(folder)
    image.unlink(missing_ok=True)
    with image.open("wb") as file:
        file.truncate(size_bytes)
    is_xfs = os.environ.get("XOS_LAB_DISKS") == "xfs"
    _run(*(["mkfs.xfs"] if is_xfs else ["mkfs.ext4", "-F", "-E", "lazy_journal_init=1"]), "-q", image)
    _mount(folder)
    if not is_xfs:
        (folder / "lost+found").rmdir()


def lose_power(folder: Path) -> None:
    """Forget what is not on the disk at a folder. Who still has something open there is told EIO."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
    finally:
        os.close(descriptor)
    image = _image_of(folder)
    left = image.with_suffix(".left")
    _run("cp", image, left)  # holes stay holes
    linux.detach(str(folder))
    left.replace(image)
    _mount(folder)


def _image_of(folder: Path) -> Path:
    return folder.with_suffix(".ext4")


def _mount(folder: Path) -> None:
    with _image_of(folder).open("rb") as file:
        own = "nouuid" if file.read(4) == b"XFSB" else "noinit_itable"  # a copy has the UUID of a disk that may still be mounted
    _run("mount", "-o", f"loop,discard,{own}", _image_of(folder), folder)  # so the file takes no more room than what is in it


def _run(*words: str | Path) -> None:
    done = subprocess.run(words, check=False, capture_output=True, text=True)
    if done.returncode:
        raise LabError(f"{' '.join(map(str, words))}: {done.stderr.strip()}", "a forgetful disk needs loop devices and e2fsprogs")
