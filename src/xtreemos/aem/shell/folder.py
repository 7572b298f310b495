"""The folder by which the agent tells the programs of grid shells what they need to know; README.md lists its files."""

from __future__ import annotations

import os
import shutil
import struct
import time
from collections.abc import Callable, Collection
from pathlib import Path

from xtreemos.errors import UsageError
from xtreemos.foundation.tools import ToolMissing, native, xos_path

PATH_BYTES_MAX = 99  # native/preload/shell.h
ACCOUNT_S = 60.0
INNER = "/run/xos/shell"
"""Where a job sees the folder of its shell."""


class Folder:
    """Of one log-in."""

    def __init__(self, agents: Path, vo: str) -> None:
        self.path = agents / f"shell-{vo}"
        self.links = self.path / "bin"
        self.proc = self.path / "proc"
        self._ghosts = agents / f"ghost-{vo}.sock"

    def make(self) -> None:
        """Make it anew, for shells that are open already, too.

        Raises:
            ToolMissing: no native programs. UsageError: no library can be preloaded from such a path.
        """
        targets = {"catch.so": native("libxoscatch.so"), "view.so": native("libxosview.so"), "xos": native("xos") or xos_path()}
        if not all(targets.values()):
            raise ToolMissing("the grid shell needs the native programs, which this installation lacks", "install gcc, then XtreemOS again")
        if len(bytes(self.path)) > PATH_BYTES_MAX or not str(self.path).replace("/", "").replace("-", "_").replace(".", "").isidentifier():
            raise UsageError(f"{self.path} is too long or too odd a path for the grid shell", "set XOS_AGENT_DIR to a plain one, and log in again")
        self.remove()
        self.path.mkdir(mode=0o700)
        for name in ("marked", "bin", "cpu", "proc"):
            (self.path / name).mkdir()
        for name, target in {"ghost.sock": self._ghosts, **targets}.items():
            (self.path / name).symlink_to(str(target))

    def remove(self) -> None:
        """From now on all programs of open shells run near."""
        if self.path.exists():
            shutil.rmtree(self.path)

    def show(self, marked: Collection[str], linked: Collection[str]) -> None:
        """Have the agent asked about programs with these names; have those `linked` found along PATH."""
        keep_only(self.path / "marked", marked, Path.touch)
        keep_only(self.path / "bin", {"near", "far", *linked}, lambda path: path.symlink_to("../xos"))

    def account(self, pid: int, user_s: float, system_s: float) -> None:
        """Leave what a ghost's program has used where the ghost's parent looks for it."""
        (self.path / "cpu" / str(pid)).write_bytes(struct.pack("qq", int(user_s * 1e6), int(system_s * 1e6)))

    def sweep(self) -> None:
        """Remove the accounts of processes whose parents did not look for them: their numbers will be given again."""
        for path in (self.path / "cpu").iterdir():
            try:
                if not os.path.exists(f"/proc/{path.name}") and time.time() - path.stat().st_mtime > ACCOUNT_S:
                    path.unlink()
            except FileNotFoundError:
                continue  # its parent came just now


class JobFolder(Folder):
    """Of one job. Its node makes and removes it, with the libraries and the VO's catalogue; the job can only read it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.links = Path(INNER, "bin")
        self.proc = path / "proc"
        self.of_vo = path / "catalogue-of-vo"

    def make(self) -> None:
        self.remove()
        for name in ("marked", "bin", "cpu", "proc"):
            (self.path / name).mkdir(exist_ok=True)

    def remove(self) -> None:
        shutil.rmtree(self.proc, ignore_errors=True)  # the node may be removing it, too

    def account(self, pid: int, user_s: float, system_s: float) -> None:
        """Leave nothing, because the ghost's parent could not remove it."""


def keep_only(folder: Path, names: Collection[str], make: Callable[[Path], object]) -> None:
    """Give a folder exactly these entries; `make` creates one."""
    there = set(os.listdir(folder))
    for name in there.difference(names):
        (folder / name).unlink()
    for name in set(names) - there:
        make(folder / name)
