"""The differences between Linux distributions that commands and nodes meet: package managers, package names and paths."""

from __future__ import annotations

import os
import re
import shutil
from typing import Final

SFTP_SERVER: Final = "/usr/lib/openssh/sftp-server"
"""Debian's path. Clients of every release and sshd name it in their jobs, and each node substitutes its own."""
_SFTP_SERVERS: Final = (SFTP_SERVER, "/usr/libexec/openssh/sftp-server", "/usr/libexec/ssh/sftp-server", "/usr/lib/ssh/sftp-server")
_APT_INSTALL: Final = re.compile(r"\bapt(?:-get)? install ([^`;,]+)")
_DNF_NAMES: Final = {
    "./xtreemos_*.deb": "./xtreemos-*.rpm",
    "default-jdk-headless": "java-devel",
    "libc6-dev": "glibc-static",
    "libnss-systemd": "systemd-libs",
    "sshfs": "fuse-sshfs",
}


def sftp_server() -> str:
    """Return the path of this machine's SFTP server, or SFTP_SERVER if it has none."""
    return next(filter(os.path.exists, _SFTP_SERVERS), SFTP_SERVER)


def local_hint(hint: str) -> str:
    """Return a hint with each `apt install PACKAGES` replaced by this machine's command."""
    if shutil.which("apt-get") or not shutil.which("dnf"):
        return hint
    return _APT_INSTALL.sub(lambda found: "dnf install " + " ".join(_DNF_NAMES.get(one, one) for one in found[1].split()), hint)


def pam_hint() -> str:
    """Return how root enables interactive logins on this machine."""
    if os.path.exists("/usr/sbin/pam-auth-update"):
        return "pam-auth-update --enable xtreemos"
    return "add the PAM rules of the manual's page on interactive login"
