"""A copy between two places of the grid: the copier of `xos fs import`, run in the far end. The client never imports this."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Final

from xtreemos.transfer.wire import Frame
from xtreemos.xtreemfs.copying.copier import Copier

REPORT_S: Final = 0.5
PROBLEMS_SENT: Final = 20


def copy(_data: bytes, source: str, target: str, threads: int) -> Iterator[Frame]:
    """Copy and verify a file or tree, and report the counts until the end."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # the threads must not outlive a killed command
    os.stat(os.path.dirname(target))
    copier = Copier(source, target, threads=threads, verify=True, owners=False)
    tally = copier.tally
    with ThreadPoolExecutor(1) as pool:
        running, is_done = pool.submit(copier.run), False
        while not is_done:
            is_done = bool(wait([running], REPORT_S).done)
            yield Frame({name: value for name, value in vars(tally).items() if isinstance(value, int)})
        running.result()
    for line in [*tally.problems[:PROBLEMS_SENT], *(f"not kept: {what}" for what in tally.unkept)]:
        yield Frame({"problem": line})


OPERATIONS: Final = {"copy": copy}
