"""`python -m xtreemos.node.rootless.namespace PLACE VO PROG [ARG]...`: runs the node's daemons in a user and a mount namespace.

There the lender has the first uid of grid users and may mount, and /xos and /home are the node's own. So the mount process and xosd
use the same paths as on a full node. PLACE is an empty folder in which the new root is assembled. Source: user_namespaces(7).
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from pathlib import Path
from typing import Final

from xtreemos.foundation import portable
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.foundation.tools import crun_path, modules
from xtreemos.names import FIRST_GRID_UID

_HOMES: Final = Path("/home")
_NEW_USER_AND_MOUNT: Final = 0x10000000 | 0x20000
_RBIND, _UNBINDABLE, _PRIVATE, _DETACH = 0x5000, 1 << 17, 1 << 18, 2
_SYS_ADMIN, _CAPABILITIES_V3, _PR_CAP_AMBIENT, _RAISE = 21, 0x20080522, 47, 2
_libc = ctypes.CDLL(None, use_errno=True)


def _call(name: str, *arguments: int | bytes) -> None:
    if getattr(_libc, name)(*(ctypes.c_long(one) if isinstance(one, int) else one for one in arguments)):
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")


def _needed_homes(place: Path) -> set[Path]:
    """Return the folders of /home that hold the node's software or state. A cluster has thousands of others."""
    used = [place, Path.home(), modules(), crun_path(), *map(Path, (sys.executable, sys.base_prefix, *sys.path))]
    return {Path(*path.parts[:3]) for one in used for path in (one, Path(os.path.realpath(one))) if _HOMES in path.parents}


def _make_root(place: Path, homes: set[Path]) -> None:
    _call("mount", b"tmpfs", bytes(place), b"tmpfs", 0, b"mode=755,size=1m")
    portable.mount("", str(place), _UNBINDABLE)  # else it would appear inside of itself
    for own in (_HOMES, GRID_FILES):
        (place / own.name).mkdir()
    for source in {*Path("/").iterdir(), *homes} - {_HOMES, GRID_FILES}:
        target = place / source.relative_to("/")
        if os.path.islink(source) and source not in homes:
            target.symlink_to(source.readlink())
        elif os.path.isdir(source):
            target.mkdir()
            portable.mount(str(source), str(target), _RBIND)
    portable.mount("", str(place), _PRIVATE)
    os.chdir(place)
    _call("pivot_root", b".", b".")  # after a chroot, crun could make no further user namespace
    portable.umount(".", _DETACH)
    os.chdir("/")


def enter(place: Path) -> None:
    """Move this process, which must have one thread, into the namespaces. Raises OSError, ToolMissing."""
    uid, gid, homes = os.getuid(), os.getgid(), _needed_homes(place)
    os.environ["HOME"] = str(Path.home())  # the new uid has no entry in the machine's passwd
    place.mkdir(exist_ok=True)
    _call("unshare", _NEW_USER_AND_MOUNT)
    for name, text in (("setgroups", "deny"), ("uid_map", f"{FIRST_GRID_UID} {uid} 1"), ("gid_map", f"{FIRST_GRID_UID} {gid} 1")):
        Path("/proc/self", name).write_text(text)
    _make_root(place, homes)
    _call("capset", struct.pack("Ii", _CAPABILITIES_V3, 0), struct.pack("6I", *[1 << _SYS_ADMIN] * 3, 0, 0, 0))
    _call("prctl", _PR_CAP_AMBIENT, _RAISE, _SYS_ADMIN, 0, 0)


if __name__ == "__main__":
    enter(Path(sys.argv[1]))
    (GRID_FILES / sys.argv[2]).mkdir()
    os.execv(sys.argv[3], sys.argv[3:])  # noqa: S606  # no shell wanted
