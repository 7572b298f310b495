"""`python stand_in_cards.py FOLDER`: the cards of one lab machine, which hand their memory to the processes that ask for it.

A sandbox reaches no socket of its machine. So `stand_in_cuda.c` listens in its own /dev/shm, where this process finds it. The memory is
a file in FOLDER without a name, which ends with the process that holds it, as a card's memory does.
"""

from __future__ import annotations

import contextlib
import glob
import os
import socket
import sys
import time
from pathlib import Path

LOOK_S = 0.1


def _serve(folder: Path, path: str) -> None:
    """`path` ends with the N of the card's /dev/nvidiaN and the number of the process."""
    version, *rows = (folder / "cards").read_text().splitlines()
    uuid, _minor, _size, _display, model = next(card for row in rows if (card := row.split(None, 4))[1] == path.split(".")[-2])
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as line, contextlib.ExitStack() as stack:
        line.connect(path)
        stack.callback(os.close, memory := os.open(folder, os.O_TMPFILE | os.O_RDWR, 0o600))
        socket.send_fds(line, [f"{uuid} {version} {model}".encode()], [memory])


def main() -> None:
    """Serve until the machine is switched off."""
    while True:
        time.sleep(LOOK_S)
        for path in glob.glob("/proc/[0-9]*/root/dev/shm/stand-in-card.*"):
            with contextlib.suppress(OSError):  # it has been served by way of another process of its sandbox, or has ended
                _serve(Path(sys.argv[1]), path)


if __name__ == "__main__":
    main()
