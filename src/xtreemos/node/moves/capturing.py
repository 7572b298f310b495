"""`python -m xtreemos.node.moves.capturing STORE NODE MEMORY`: captures this machine's software. xosd starts it with a user's rights.

MEMORY is the descriptor of a directory that only this process can reach. Lines of progress begin with `xos: `. The last line is the
digest, or with exit code 1 the reason.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from xtreemos.errors import XosError
from xtreemos.images.capture import capture
from xtreemos.images.model import name_of_capture
from xtreemos.images.store import Store

NICE = 10


def main() -> int:
    """Return the exit code."""
    store, node, memory = sys.argv[1:]
    os.nice(NICE)
    try:
        named = capture(
            Store(Path(store)),
            name_of_capture(node),
            memory=Path(f"/proc/self/fd/{memory}/hashes"),
            say=lambda line: print("xos:", line.replace("this machine's software", f"the software of node {node}"), flush=True),
        )
    except XosError as error:
        print(error.message.removeprefix("cannot store this machine's software in "))
        return 1
    print(named.digest)
    return 0


if __name__ == "__main__":
    sys.exit(main())
