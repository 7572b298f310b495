"""A mount process whose connections report a round trip of 50 ms. They have no delay, so tests count calls."""

import sys

from xtreemos.fabric.rpc import Peer
from xtreemos.xtreemfs.client.__main__ import main

if __name__ == "__main__":
    Peer.trip_s = 0.05  # type: ignore[assignment, method-assign]  # a constant in place of the property
    sys.exit(main())
