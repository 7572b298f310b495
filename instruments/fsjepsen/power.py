"""A server's store on a file system of its own, which forgets what was not synced, as when the power goes: see `xtreemos.lab.disks`."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from xtreemos.lab import disks, linux
from xtreemos.lab.model import LabError

SIZE_BYTES = 2 << 30


class PowerDisk:
    """One, mounted at `folder` until `close`. Root only; RuntimeError if the machine has no loop devices."""

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="xos-disk-", dir="/var/tmp")) / "store"
        self.losses = 0
        """How often the power went."""
        self.folder.mkdir()
        try:
            disks.make(self.folder, SIZE_BYTES)
        except LabError as error:
            shutil.rmtree(self.folder.parent)
            raise RuntimeError(error.message) from error

    def lose_power(self) -> None:
        """Forget what is not on the disk. A program that still has something open there is told EIO."""
        self.losses += 1
        disks.lose_power(self.folder)

    def close(self) -> None:
        """Take it away; somebody may be looking at it, as `du` does."""
        linux.detach(str(self.folder))
        shutil.rmtree(self.folder.parent)
