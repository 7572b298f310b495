"""Which VO the account belongs to that this process runs as. Cheap to import: commands ask it as they start."""

from __future__ import annotations

import os
import pwd

from xtreemos.names import FIRST_GRID_UID, LAST_GRID_UID


def own_vo() -> str | None:
    """Return the VO of a grid account, None for an account of the machine's own.

    It stands in the account's full name, `alice.demo`; what the account is called may be `alice` or `alice.demo` (see `useranswers`).
    """
    return (own_name() or "").rpartition(".")[2] or None


def own_name() -> str | None:
    """Return the full name of a grid account, None for an account of the machine's own."""
    uid = os.geteuid()
    if not FIRST_GRID_UID <= uid <= LAST_GRID_UID:
        folder, _slash, name = os.environ.get("HOME", "").rpartition("/")
        is_mapped = "XOS_JOB" in os.environ and folder == "/home" and name.endswith(f".{os.environ.get('XOS_VO')}")
        return name if is_mapped else None  # a job of a member who runs as a local account
    try:
        return pwd.getpwuid(uid).pw_gecos
    except KeyError:
        return None
