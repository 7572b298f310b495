"""A stand-in for a directory service whose ids lie in the grid's range.

NSS knows its user, but /etc/passwd does not. Source: nss-systemd(8), "Static Drop-In JSON User/Group Records".
"""

from __future__ import annotations

import json
from pathlib import Path

from xtreemos.names import FIRST_GRID_UID

USER = "erika.muster"
"""The name, the real name and the home look like those of a member of a VO `muster`."""
UID = FIRST_GRID_UID
_RECORDS = Path("/etc/userdb")


def install() -> None:
    """Add the user and her group to the machine of the calling process."""
    user = {"userName": USER, "uid": UID, "gid": UID, "realName": USER, "homeDirectory": f"/home/{USER}", "shell": "/bin/bash"}
    _RECORDS.mkdir(exist_ok=True)
    for kind, record in (("user", user), ("group", {"groupName": USER, "gid": UID})):
        for key in (USER, UID):
            (_RECORDS / f"{key}.{kind}").write_text(json.dumps({**record, "disposition": "regular"}))
