"""What a lab's laptop has and its nodes have not: an ordinary local account with a local home, and a /dev/fuse that is open to it."""

from __future__ import annotations

import os
import stat
from pathlib import Path

from xtreemos.lab import linux
from xtreemos.lab.model import LAPTOP_ACCOUNT

_FUSE = Path("/dev/fuse")


def furnish(uid: int) -> None:
    """Set up the machine that this process is in; its /etc, /run and /home are its own already."""
    home = Path("/home", LAPTOP_ACCOUNT)
    _add_line(Path("/etc/passwd"), f"{LAPTOP_ACCOUNT}:x:{uid}:{uid}::{home}:/bin/bash")
    _add_line(Path("/etc/group"), f"{LAPTOP_ACCOUNT}:x:{uid}:")
    home.mkdir(mode=0o700, exist_ok=True)
    os.chown(home, uid, uid)
    if _FUSE.exists():
        _open_fuse()


def _add_line(file: Path, line: str) -> None:
    others = [old for old in file.read_text().splitlines() if not old.startswith(f"{LAPTOP_ACCOUNT}:")]
    file.write_text("\n".join([*others, line]) + "\n")


def _open_fuse() -> None:
    """Cover /dev/fuse with a device file of the machine's own, so that the mode of the host's stays as it is."""
    linux.mount("tmpfs", "/run/lock", "tmpfs", data="mode=0700")  # /run itself allows no devices
    device = Path("/run/lock/fuse")
    os.mknod(device, stat.S_IFCHR, _FUSE.stat().st_rdev)
    device.chmod(0o666)
    linux.mount(str(device), str(_FUSE), "", flags=linux.MS_BIND)
    linux.detach("/run/lock")
