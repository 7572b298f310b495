"""`python -m xtreemos.node.moves.capturing STORE NODE MEMORY`: captures this machine's software. xosd starts it with a user's rights.

MEMORY is the descriptor of a directory that only this process can reach. Lines of progress begin with `xos: `. The last line is the
digest, or with exit code 1 the reason.
"""

from __future__ import annotations

import errno
import os
import shutil
import signal
import sys
from pathlib import Path

from xtreemos.errors import XosError
from xtreemos.images.capture import capture
from xtreemos.images.model import name_of_capture
from xtreemos.images.store import Store

NICE = 10
MARGIN_PART, MARGIN_BYTES_MAX = 4, 4 << 30


class SparingStore(Store):
    """A store that counts as full while others can still write. Equal and compressible files make a capture's size unknown beforehand."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        free_bytes = shutil.disk_usage(folder).free
        self._margin_bytes = min(free_bytes // MARGIN_PART, MARGIN_BYTES_MAX)
        self._allowed_bytes = self._left_bytes = free_bytes - self._margin_bytes

    def put_pack(self, key: bytes, data: bytes) -> None:
        self._left_bytes -= len(data)  # the disks report their free space with a delay
        if self._left_bytes < 0 or shutil.disk_usage(self.folder).free - len(data) < self._margin_bytes:
            raise OSError(
                errno.ENOSPC, f"it needs more than the {self._allowed_bytes >> 20} MiB that the quota and the disks can spare"
            )
        super().put_pack(key, data)


def main() -> int:
    """Return the exit code."""
    store, node, memory = sys.argv[1:]
    os.nice(NICE)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        named = capture(
            SparingStore(Path(store)),
            name_of_capture(node),
            memory=Path(f"/proc/self/fd/{memory}/hashes"),
            say=lambda line: print("xos:", line.replace("this machine's software", f"the software of node {node}"), flush=True),
        )
    except KeyboardInterrupt:  # no job needs the capture any more
        Store(Path(store)).collect(keeps_leftovers=False)
        return 1
    except XosError as error:
        print(error.message.removeprefix("cannot store this machine's software in "))
        return 1
    print(named.digest)
    return 0


if __name__ == "__main__":
    sys.exit(main())
