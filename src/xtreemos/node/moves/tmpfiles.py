"""`python -I tmpfiles.py pack|unpack DISK UID`: takes a user's /tmp and /var/tmp along with a job, as an archive on standard output or input.

A process of its own, shut into the user's disk and with the user's rights: what is in there is the user's, links included. It needs nothing of our package.

The disk is shared by all programs of the user on a node, and nobody knows which file is whose. So all of it goes along. Where the other node has a file of the same
name, that is replaced only by one that the job has open, or may have written later: it may be the old copy of a file whose program has moved on.
"""

from __future__ import annotations

import contextlib
import copy
import json
import os
import resource
import stat
import sys
import tarfile
from typing import Any

PLACES = {"tmp": "/tmp", "var-tmp": "/var/tmp"}  # noqa: S108  # folders of the disk, and where programs see them
BYTES_MAX = 1 << 30
CPU_S_MAX = 600
OWN = "XTREEMOS.own"
OPEN = "open"
COMING = "/.xos-coming-"
SAME_S = 1e-5  # an archive rounds times


def shown(name: str) -> str:
    """Return what programs call a file of the disk."""
    top, slash, rest = name.partition("/")
    return PLACES[top] + slash + rest


def pack(since_at: float, open_files: set[str]) -> None:
    """Write all that is there. The job began at `since_at`."""
    left = BYTES_MAX
    with tarfile.open(fileobj=sys.stdout.buffer, mode="w|", format=tarfile.PAX_FORMAT) as archive:
        for name in [f"{folder}/{entry}" for top in PLACES for folder, folders, files in os.walk(top) for entry in (*folders, *files)]:
            try:
                status = os.lstat(name)
                if stat.S_ISSOCK(status.st_mode) or COMING in name:
                    continue  # CRIU makes the job's sockets
                member = archive.gettarinfo(name)
                file = open(name, "rb") if member.isreg() else None  # noqa: SIM115  # closed below
            except (FileNotFoundError, PermissionError):
                continue  # another program has just removed it, or nobody can read it
            if (left := left - member.size) < 0:
                sys.exit(f"has more than {BYTES_MAX >> 30} GiB in /tmp")
            member.pax_headers = {OWN: OPEN} if shown(name) in open_files else {OWN: "1"} if status.st_ctime >= since_at else {}
            archive.addfile(member, file)
            if file is not None:
                file.close()


def replaces(member: tarfile.TarInfo, there: os.stat_result) -> bool:
    """Tell whether what comes takes the place of what is there."""
    if member.isdir() or stat.S_ISDIR(there.st_mode) or OWN not in member.pax_headers:
        return False
    return member.pax_headers[OWN] == OPEN or member.mtime > there.st_mtime + SAME_S


def _status(name: str) -> os.stat_result | None:
    try:
        return os.lstat(name)
    except FileNotFoundError:
        return None


def _called(name: str, member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Return the member under another name. `TarInfo.replace` needs Python 3.11.4."""
    other = copy.copy(member)
    other.name = name
    return other


def _place(archive: tarfile.TarFile, member: tarfile.TarInfo, open_files: set[str]) -> bool:
    """Bring one file, whole or not at all, unless one that is there stays; tell which. Other programs make and remove files meanwhile."""
    there = _status(member.name)
    if there is not None and not replaces(member, there):
        return False
    if there is not None and shown(member.name) in open_files:
        sys.exit(f"another program of yours uses {shown(member.name)} there")
    if member.isdir():
        archive.extract(member, set_attrs=False)
        return True
    coming = f"{member.name.partition('/')[0]}{COMING}{os.getpid()}"
    archive.extract(_called(coming, member))
    there = _status(member.name)
    if there is not None and not replaces(member, there):
        os.unlink(coming)
        return False
    os.makedirs(os.path.dirname(member.name), exist_ok=True)
    os.rename(coming, member.name)
    return True


def unpack(open_files: set[str]) -> None:
    """Add what comes to what is there. `open_files`: what other programs of the user have open here."""
    with tarfile.open(fileobj=sys.stdin.buffer, mode="r|") as archive:
        archive.extraction_filter = lambda member, _path: member  # there is no way out of the disk
        folders = [member for member in archive if _place(archive, member, open_files) and member.isdir()]
        for member in reversed(folders):  # only now: some may not be written
            with contextlib.suppress(FileNotFoundError):  # another program has removed it
                os.chmod(member.name, member.mode)


def main() -> None:
    """Beside the words there is JSON on the descriptor that the last one names: `since_at` and `open`."""
    what, disk, uid, told = sys.argv[1:]
    with open(int(told), encoding="ascii") as file:
        facts: dict[str, Any] = json.load(file)
    tarfile.pwd = tarfile.grp = None  # type: ignore[attr-defined]  # names would be looked up by libraries out of the user's disk
    resource.setrlimit(resource.RLIMIT_AS, (BYTES_MAX, BYTES_MAX))  # an archive may be forged, and this process is in no job's group
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX))
    os.chroot(disk)
    os.chdir("/")
    os.setgroups([])
    os.setgid(int(uid))
    os.setuid(int(uid))
    try:
        pack(facts["since_at"], set(facts["open"])) if what == "pack" else unpack(set(facts["open"]))
    except (OSError, tarfile.TarError) as error:
        sys.exit(f"has files in /tmp that cannot be copied: {error}")


if __name__ == "__main__":
    main()
