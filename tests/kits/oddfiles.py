"""`python3 oddfiles.py make|show FOLDER...`: files with every property that a migration must keep, and a listing of these properties."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path

SPARSE = "sparse" * 30  # too long for a plain tar header


def make(top: Path) -> None:
    (top / "closed/inner").mkdir(parents=True)
    for name in ("closed/inner/secret", "read-only", os.fsdecode(b"\xff \xc3\xa4\n")):
        (top / name).write_text("text")
        os.setxattr(top / name, "user.a=%3D", b"\0\xff\n")
    with (top / SPARSE).open("wb") as file:
        os.pwrite(file.fileno(), b"middle", 5 << 20)
        file.truncate(9 << 30)
    os.link(top / "closed/inner/secret", top / "hard")
    os.symlink("/nowhere", top / "soft")
    os.link(top / "soft", top / "hard-soft", follow_symlinks=False)
    os.mkfifo(top / "fifo")
    os.setxattr(top / "closed", "user.empty", b"")
    subprocess.run(["setfacl", "-m", "u:1:r,d:u:2:rw", top / "closed"], check=True)
    for number, path in enumerate([top, *sorted(top.rglob("*"))]):
        os.utime(path, ns=(3 * 10**18 + number, -1 if path.name == "fifo" else 10**18 + number), follow_symlinks=False)
    for name, mode in {"hard": 0, "read-only": 0o444, "closed/inner": 0o1555, "closed": 0}.items():
        (top / name).chmod(mode)


def show(path: Path) -> None:
    status = path.lstat()
    print(ascii(path.name), oct(status.st_mode), status.st_nlink, status.st_mtime_ns)
    if path.is_symlink():
        print(path.readlink())
        return
    path.chmod(status.st_mode | 0o500)
    print({name: os.getxattr(path, name) for name in sorted(os.listxattr(path))})
    if path.is_file():
        fd = os.open(path, os.O_RDONLY | os.O_NOATIME)
        print(status.st_atime_ns, status.st_size, at := os.lseek(fd, 0, os.SEEK_DATA), os.pread(fd, 9, at))
        os.close(fd)
    for entry in sorted(path.iterdir()) if path.is_dir() else ():
        show(entry)
    path.chmod(stat.S_IMODE(status.st_mode))


if __name__ == "__main__":
    for folder in sys.argv[2:]:
        {"make": make, "show": show}[sys.argv[1]](Path(folder))
