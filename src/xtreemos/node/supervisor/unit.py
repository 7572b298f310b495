"""Whose the node's processes are where systemd rules: it ends a log-in, or a unit, with all that is in it, and a node outlives both.

Of the package they are those of its unit: `xos up`, typed by hand, asks systemd to start that, so `systemctl status xtreemos` tells of them and
they end in good order when the machine goes down. Of any other installation, such as a checkout, they are in a scope of their own.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Literal

from xtreemos.errors import TryLater
from xtreemos.foundation.linux.hang_timeout import FIRST_NOTICE_S
from xtreemos.foundation.paths import DEFAULT_DIR, NodePaths

UNIT = "xtreemos.service"
PACKAGE = "/opt/xtreemos"
NEW_SCOPE = ("systemd-run", "--scope", "--quiet", "--collect", "--property=OOMPolicy=continue")
"""Runs a command in a new scope, which systemd does not stop when the kernel kills one of its processes for lack of memory."""
SCOPE = (
    *NEW_SCOPE, "--slice=system.slice", "--description=XtreemOS node: its processes",
    "--property=TasksMax=infinity", f"--property=Before={UNIT}",  # one written by hand: its `xos down` comes first when the machine goes down
)  # fmt: skip

Place = Literal["here", "unit", "scope"]


def place(*, booted: bool, packaged: bool, cgroups: str) -> Place:
    """Tell where the supervisor is to start.

    Args:
        booted: systemd is this machine's init.
        packaged: this software and the node's folder are those of the package's unit.
        cgroups: text of /proc/self/cgroup.
    """
    if not booted or (packaged and any(line.endswith(f"/{UNIT}") for line in cgroups.splitlines())):
        return "here"
    return "unit" if packaged else "scope"


def is_booted() -> bool:
    """Tell whether systemd is this machine's init, as sd_booted(3) does."""
    return Path("/run/systemd/system").is_dir()


def is_stopping() -> bool:
    """Tell whether systemd is stopping the node's unit, as at poweroff. Blocks."""
    if not is_booted():
        return False
    return subprocess.run(["systemctl", "is-active", UNIT], capture_output=True, check=False).stdout.strip() == b"deactivating"


def place_here(paths: NodePaths) -> Place:
    """Tell it for this process."""
    return place(
        booted=is_booted(),
        packaged=sys.prefix == PACKAGE and paths.dir == DEFAULT_DIR,
        cgroups=Path("/proc/self/cgroup").read_text("ascii"),
    )


def start_unit() -> None:
    """Let systemd start the node, by `xos up` in the unit; returns when it is up.

    Raises:
        TryLater: it does not start; the unit's log says why.
    """
    with subprocess.Popen(["systemctl", "start", UNIT], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as starting:
        try:
            starting.wait(FIRST_NOTICE_S)
        except subprocess.TimeoutExpired:
            print("xos: systemd is still starting the node; waiting", file=sys.stderr, flush=True)
    if starting.returncode:
        raise TryLater("systemd could not start the node", f"see: journalctl -u {UNIT.partition('.')[0]}")
