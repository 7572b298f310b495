"""`python handle_program.py PID FD MOUNT_ID` prints the mount's handle of another process's descriptor. Uses only the standard library.

/proc shows the file of a descriptor, but not which of that file's opens it belongs to. So this program duplicates the descriptor,
as `fork` would, and asks the mount. The mount cannot do that itself: it would wait for its own answer when it closes the duplicate.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import sys

GET_HANDLE = 0x8008_5801
"""_IOR('X', 1, uint64_t)"""
_PIDFD_OPEN, _PIDFD_GETFD = 434, 438  # since Linux 5.6, on all processors


def _mount_of(fdinfo: str) -> str:
    with open(fdinfo, encoding="ascii") as lines:
        return next(line.split()[1] for line in lines if line.startswith("mnt_id:"))


def main(pid: int, fd: int, mount_id: str) -> int:
    """Return the exit code."""
    libc = ctypes.CDLL(None, use_errno=True)
    duplicate = libc.syscall(_PIDFD_GETFD, libc.syscall(_PIDFD_OPEN, pid, 0), fd, 0)
    if duplicate < 0:
        raise OSError(ctypes.get_errno(), "pidfd_getfd")
    # The process may have put a device under that number meanwhile, and root must not send a device an ioctl.
    if _mount_of(f"/proc/self/fdinfo/{duplicate}") != mount_id:
        return 1
    os.write(1, b"%d\n" % int.from_bytes(fcntl.ioctl(duplicate, GET_HANDLE, bytes(8)), sys.byteorder))
    return 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]))
