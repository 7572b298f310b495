"""`python -m kits.hasty mrc|osd ...`: a server that takes another for lost after some seconds, not minutes, for tests that wait for that."""

from __future__ import annotations

import sys

from xtreemos.xtreemfs.mrc.__main__ import main as mrc
from xtreemos.xtreemfs.mrc.repair import driver
from xtreemos.xtreemfs.osd import server
from xtreemos.xtreemfs.osd.__main__ import main as osd

LOST_S = 6.0

if __name__ == "__main__":
    driver.LOST_S = LOST_S  # type: ignore[misc]  # a constant to all others
    driver.SETTLED_S, driver.MOVED_S = 0.0, 3.0  # type: ignore[misc]  # likewise
    server.OSD_BEAT_S = 1  # type: ignore[attr-defined]  # as it is there
    sys.exit({"mrc": mrc, "osd": osd}[sys.argv[1]](sys.argv[2:]))
