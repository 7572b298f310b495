"""A file as a disk of its own size: an ext4 file system in a sparse file, mounted by a loop device.

Why not quotas: they must have been switched on when the file system below was made or mounted, and each kind has its own. The size of a disk
holds everywhere, and `df` tells it. Nothing on it is to survive a power cut, so it has no journal. Its device goes by itself when nobody has
it mounted any more, also if whoever made it was killed. Pages are cached once (direct I/O), and what is removed there is free below.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import shutil
import struct
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from xtreemos.errors import XosError
from xtreemos.foundation import portable
from xtreemos.foundation.distribution import local_hint
from xtreemos.foundation.tools import SYSTEM_PATH
from xtreemos.foundation.util.checks import Check, ok

BLOCK_BYTES: Final = 4096  # of the device too: direct I/O works on disks whose sectors are that large
INODE_BYTES: Final = 256  # smaller inodes store whole seconds
HASH_SEED: Final = "7b1d5c0e-3f62-4a89-9d47-58c2e6a1f034"
"""All disks list a directory in the same order, so that a job can migrate in the middle of a listing."""
TRIAL_BYTES: Final = 1 << 20
FEATURES: Final = (
    "none", "64bit", "dir_index", "dir_nlink", "ext_attr", "extent", "extra_isize", "filetype", "flex_bg", "huge_file", "large_file",
    "metadata_csum", "sparse_super2",
)  # fmt: skip
"""All said, for the defaults are each distribution's own. Without a journal and room to grow, making one writes 160 KB, whatever its size."""
MOUNT_OPTIONS: Final = b"discard,noinit_itable"  # the second: what was never written is zero already
DEVICE_TRIES: Final = 16
GUEST_FOLDER_BYTES: Final = 128 << 20

_LOOP_CTL_GET_FREE = 0x4C82
_LOOP_CONFIGURE = 0x4C0A
_LO_FLAGS_AUTOCLEAR = 4
_LO_FLAGS_DIRECT_IO = 16
_LOOP_CONFIG = struct.Struct("=II 5Q 4I 64x 64x 32x 2Q 8Q")  # file, block size; struct loop_info64; reserved. Source: linux/loop.h
_MS_NOSUID = 2
_MS_NODEV = 4
_MNT_DETACH = 2
_libc = ctypes.CDLL(None, use_errno=True)


class NoLoopDisk(XosError):
    """This machine cannot use a file as a disk: loop devices, ext4 or mkfs.ext4 are missing, or its disk is full."""

    fault = "environment"
    code = "no-loop-disk"


def make_disk(image: Path, place: Path, size_bytes: int) -> None:
    """Make an empty disk in the file `image` and mount it at the folder `place`, which must exist. An old image is replaced.

    Raises:
        NoLoopDisk: nothing is mounted; the image may be there.
    """
    image.unlink(missing_ok=True)
    try:
        with open(image, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            _format(file.fileno(), size_bytes - size_bytes % BLOCK_BYTES)  # the kernel logs an I/O error for a part of a block
        _mount(image, place)
    except OSError as error:
        raise NoLoopDisk(f"{error.filename or image}: {error.strerror}") from error


def _format(image: int, size_bytes: int) -> None:
    """Give an empty file the size and file system of the disk. It is made in memory, for mkfs waits for the disk below again and again."""
    program = shutil.which("mkfs.ext4", path=SYSTEM_PATH)
    if program is None:
        raise NoLoopDisk("mkfs.ext4 is not installed", local_hint("apt-get install e2fsprogs"))
    draft = portable.memfd_create("disk")
    try:
        os.truncate(draft, size_bytes)
        words = [program, "-q", "-b", str(BLOCK_BYTES), "-m", "0", "-O", ",".join(FEATURES), "-I", str(INODE_BYTES)]
        words += ["-E", f"lazy_itable_init=1,nodiscard,hash_seed={HASH_SEED}"]
        done = subprocess.run(
            [*words, f"/proc/self/fd/{draft}"], stdin=subprocess.DEVNULL, capture_output=True, check=False, pass_fds=(draft,)
        )
        if done.returncode:
            said = done.stderr.decode(errors="replace").strip().splitlines() or ["it failed without a word"]
            raise NoLoopDisk(f"mkfs.ext4: {said[-1][:120]}")
        _copy_written(draft, image, size_bytes)
    finally:
        os.close(draft)


def _copy_written(source: int, target: int, size_bytes: int) -> None:
    """Copy a sparse file into an empty one, holes as holes."""
    os.truncate(target, size_bytes)
    end = 0
    while True:
        try:
            start = os.lseek(source, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:  # nothing but a hole comes
                return
            raise
        end = os.lseek(source, start, os.SEEK_HOLE)
        os.pwrite(target, os.pread(source, end - start, start), start)


def _mount(image: Path, place: Path) -> None:
    device, name = _attach(image)
    try:
        if _libc.mount(os.fsencode(name), os.fsencode(place), b"ext4", _MS_NOSUID | _MS_NODEV, MOUNT_OPTIONS):
            number = ctypes.get_errno()
            raise OSError(number, "ext4 is unknown to the kernel" if number == errno.ENODEV else os.strerror(number), name)
    finally:
        os.close(device)  # from here on the mount alone keeps it


def _attach(image: Path) -> tuple[int, str]:
    """Return an open loop device that shows `image`, and its name. It lets go of the image when nobody has it open or mounted."""
    control = os.open("/dev/loop-control", os.O_RDWR | os.O_CLOEXEC)
    file = os.open(image, os.O_RDWR | os.O_CLOEXEC)
    flags = _LO_FLAGS_AUTOCLEAR | _LO_FLAGS_DIRECT_IO
    wanted = _LOOP_CONFIG.pack(file, BLOCK_BYTES, 0, 0, 0, 0, 0, 0, 0, 0, flags, 0, 0, *[0] * 8)
    try:
        for _try in range(DEVICE_TRIES):
            name = f"/dev/loop{fcntl.ioctl(control, _LOOP_CTL_GET_FREE)}"
            device = os.open(name, os.O_RDWR | os.O_CLOEXEC)
            try:
                fcntl.ioctl(device, _LOOP_CONFIGURE, wanted)
            except OSError as error:
                os.close(device)
                if error.errno != errno.EBUSY:  # somebody else was faster
                    raise OSError(error.errno, error.strerror, name) from error
            else:
                return device, name
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY), "/dev/loop-control")
    finally:
        os.close(file)
        os.close(control)


def mount_memory(place: Path, options: str) -> None:
    """Mount a tmpfs in place of a disk. Raises OSError."""
    if _libc.mount(b"tmpfs", os.fsencode(place), b"tmpfs", _MS_NOSUID | _MS_NODEV, options.encode()):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(place))


def make_guest_folder(place: Path, uid: int) -> None:
    """Create a guest's private folder in the daemons' /run. It is a tmpfs of its own, so the guest cannot fill /run. Raises OSError.

    It stays a plain folder where nothing can be mounted, as on a node without root, which has only one member.
    """
    place.mkdir(mode=0o700)
    os.chown(place, uid, uid)
    with contextlib.suppress(PermissionError):
        mount_memory(place, f"size={GUEST_FOLDER_BYTES},nr_inodes={GUEST_FOLDER_BYTES >> 10},mode=700,uid={uid},gid={uid}")


def remove_guest_folder(place: Path) -> None:
    """Undo `make_guest_folder`, as far as a guest who still writes there allows."""
    with contextlib.suppress(OSError):  # it is a plain folder, or gone
        unmount(place)
    shutil.rmtree(place, ignore_errors=True)


def unmount(place: Path) -> None:
    """Take a disk from its place, whoever looks at it. OSError: none is there."""
    if _libc.umount2(os.fsencode(place), _MNT_DETACH):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(place))


def trial() -> str:
    """Make a small disk and take it away; return why that is not possible, or ""."""
    with tempfile.TemporaryDirectory(prefix="xos-disk-") as name:
        place = Path(name, "disk")
        place.mkdir()
        try:
            make_disk(Path(name, "image"), place, TRIAL_BYTES)
        except NoLoopDisk as error:
            return error.message
        unmount(place)
    return ""


def judge_job_tmp(trouble: str | None) -> Check:
    """Judge by what `trial` said where the /tmp of jobs can be; None: not tried."""
    name = "jobs' /tmp"
    if trouble is None:
        return ok(name, "not tried without root")
    if trouble:
        cost = "it is memory: 2 GB for each job, counted as the job's own, empty at each start"
        return Check(name, "warn", trouble, cost, "apt-get install e2fsprogs; modprobe -a loop ext4; in a container pass the loop devices")
    return ok(name, "can be on disk")


def probe() -> Check:
    """Return the row of `xos doctor`."""
    return judge_job_tmp(None if os.geteuid() else trial())
