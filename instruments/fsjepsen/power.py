"""A server's store on a file system of its own, which forgets what was not synced, as when the power goes: see `xtreemos.lab.disks`."""

from __future__ import annotations

import os
import random
import shutil
import tempfile
from pathlib import Path

from xtreemos.lab import disks, linux
from xtreemos.lab.model import LabError

SIZE_BYTES = 2 << 30
SECTOR_BYTES = 512


def _tear(path: Path, written: bytes, chance: random.Random) -> bool:
    """Restore random sectors of the lost end of a file; tell whether it has a part of that end now, but not all."""
    kept = path.stat().st_size
    end, share = chance.choice((len(written), chance.randint(kept, len(written)))), chance.choice((0.5, 0.9, 1.0))
    with path.open("r+b") as file:
        for at in range(kept - kept % SECTOR_BYTES, end, SECTOR_BYTES):
            if chance.random() < share:
                file.seek(at)
                file.write(written[at : min(end, at + SECTOR_BYTES)])
        file.flush()
        os.fsync(file.fileno())
    return path.stat().st_size > kept and path.read_bytes() != written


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

    def lose_power(self, chance: random.Random | None = None) -> int:
        """Forget what is not on the disk; return how many packs were torn. A program that still has something open there is told EIO.

        ext4 would lose all unsynced records of a pack. Other file systems keep any of their sectors, so `chance` puts some back.
        """
        self.losses += 1
        written = {path: path.read_bytes() for path in self.folder.glob("**/columns/packs/*")}
        disks.lose_power(self.folder)
        return sum(_tear(path, data, chance) for path, data in written.items() if chance is not None and path.exists())

    def commit_journal(self) -> None:
        """Have the file system commit its journal, as another program's sync does. Unsynced bytes stay in memory."""
        with tempfile.NamedTemporaryFile(dir=self.folder) as other:
            os.fsync(other.fileno())

    def close(self) -> None:
        """Take it away; somebody may be looking at it, as `du` does."""
        linux.detach(str(self.folder))
        shutil.rmtree(self.folder.parent)
