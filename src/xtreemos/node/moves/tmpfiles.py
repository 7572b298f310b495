"""`python -I tmpfiles.py pack|unpack DISK UID`: takes a user's /tmp and /var/tmp along with a job, as an archive on standard output or input.

A process of its own, shut into the user's disk and with the user's rights: what is in there is the user's, links included. It needs nothing of our package.

The disk is shared by all programs of the user on a node, and nobody knows which file is whose. So all of it goes along, and is unpacked
into empty directories that only this job sees (`node.jobs.privatetmp`).
"""

from __future__ import annotations

import json
import os
import resource
import stat
import sys
import tarfile
from typing import Any

PLACES = {"tmp": "/tmp", "var-tmp": "/var/tmp"}  # noqa: S108  # folders of the disk, and where programs see them
BYTES_MAX = 1 << 30
TOO_LARGE = f"has more than {BYTES_MAX >> 30} GiB in /tmp"
CPU_S_MAX = 600
OWN = "XTREEMOS.own"
"""Nodes of releases 0.2 and 0.3 merge the archive into the shared /tmp, where only members with this header replace a file."""
OPEN = "open"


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
                if stat.S_ISSOCK(status.st_mode):
                    continue  # CRIU makes the job's sockets
                member = archive.gettarinfo(name)
                file = open(name, "rb") if member.isreg() else None  # noqa: SIM115  # closed below
            except (FileNotFoundError, PermissionError):
                continue  # another program has just removed it, or nobody can read it
            if (left := left - member.size) < 0:
                sys.exit(TOO_LARGE)
            member.pax_headers = {OWN: OPEN} if shown(name) in open_files else {OWN: "1"} if status.st_ctime >= since_at else {}
            archive.addfile(member, file)
            if file is not None:
                file.close()


def unpack() -> None:
    """Extract the archive into empty directories."""
    with tarfile.open(fileobj=sys.stdin.buffer, mode="r|") as archive:
        archive.extraction_filter = lambda member, _path: member
        archive.extractall()  # noqa: S202  # there is no way out of the root directory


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
        pack(facts["since_at"], set(facts["open"])) if what == "pack" else unpack()
    except (OSError, tarfile.TarError) as error:
        sys.exit(f"has files in /tmp that cannot be copied: {error}")


if __name__ == "__main__":
    main()
