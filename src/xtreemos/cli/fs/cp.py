"""`xos fs cp` on a terminal: the arguments as an order, the progress bar, and the summary."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re
import sys
import time
from collections.abc import Callable, Iterator

from xtreemos.cli.common import text_formats
from xtreemos.errors import PermissionRefused, UsageError
from xtreemos.foundation import filescope
from xtreemos.foundation.ipc.carrier_protocol import LINK_NAMES, LINK_VARIABLE
from xtreemos.foundation.terminal_text import unfiltered
from xtreemos.remotefs import model
from xtreemos.remotefs.cp import driver
from xtreemos.remotefs.cp.streams import Streams
from xtreemos.remotefs.errors import TransferIncomplete
from xtreemos.remotefs.session import Session
from xtreemos.transfer import launch
from xtreemos.transfer.errors import FarEndLost, FarFailed
from xtreemos.transfer.farend import FarEnd
from xtreemos.transfer.wire import shown
from xtreemos.xtreemfs.copying.tally import Tally

LOOK_S = 0.2
PROBLEMS_SHOWN = 20
STOPPED_EXIT = 130
KEEP_BUFFERS = (f"--env=MALLOC_MMAP_THRESHOLD_={16 << 20}", f"--env=MALLOC_TRIM_THRESHOLD_={64 << 20}")
"""Otherwise glibc returns the memory of each piece to the kernel, and the far end pays for new pages."""
RESUME = "the same command resumes the copy"


def order_of(session: Session, paths: list[str], *, recursive: bool, trust: bool) -> driver.Order:
    """Return the order that the arguments mean. Raises UsageError."""
    if len(paths) < 2 or "" in paths:
        raise UsageError("name at least one source and a target", "xos fs cp SOURCE... TARGET")
    places = [model.parse(path) for path in paths]
    *from_grid, to_grid = (place is not None for place in places)
    if not any(places):
        from xtreemos.helptext.hints import COPYING

        raise UsageError("neither a source nor the target is in the grid", COPYING)
    if len(set(from_grid)) > 1:
        raise UsageError("the sources must be all local or all in the grid", "use two commands")

    def absolute(typed: str, place: model.GridPath | None) -> str:
        if place is None:
            return typed if os.path.isabs(typed) else os.path.join(os.getcwd(), typed)
        return session.path_of(place) + ("/." if typed.rstrip("/").endswith(("/.", ":.")) else "/" * typed.endswith("/"))

    for place in filter(None, places):
        _check_token(session, session.path_of(place))
    *sources, target = map(absolute, paths, places)
    return driver.Order(tuple(sources), target, from_grid[0], to_grid, recursive, trust)


def _check_token(session: Session, path: str) -> None:
    """Refuse a volume that a robot's token does not name. The nodes would only say that it does not exist."""
    named = re.match(rf"/xos/{re.escape(session.vo)}/({filescope.VOLUME_NAME})(/|$)", os.path.normpath(path))
    if session.files is not None and named and named[1] not in session.files:
        raise PermissionRefused(
            f"your token does not allow volume {named[1]}; it allows {', '.join(sorted(session.files)) or 'no volume'}",
            "ask an administrator for a token with other --files",
        )


def copy(session: Session, order: driver.Order, *, streams: int, node: str, quiet: bool) -> None:
    """Copy, and report the result. Raises TransferIncomplete if anything is missing."""
    tally, began_s = Tally(), time.monotonic()
    links, paths = itertools.cycle(LINK_NAMES), (*order.sources, order.target)

    async def start(beside: str) -> FarEnd:
        options = [f"--node={node or beside}"] if node or beside else []
        options += [f"--env={LINK_VARIABLE}={next(links)}", *KEEP_BUFFERS]
        return await launch.start(
            order.modules, vo=session.vo, options=options, paths=paths, say=(lambda _line: None) if beside else text_formats.note
        )

    async def watch(show: Callable[[], None]) -> None:
        copying = asyncio.create_task(driver.copy(order, Streams(start, streams), tally))
        while not copying.done():
            await asyncio.wait([copying], timeout=LOOK_S)
            show()
        copying.result()

    try:
        with _bar(tally) if sys.stderr.isatty() and not quiet else contextlib.nullcontext(lambda: None) as show:
            asyncio.run(watch(show))
    except KeyboardInterrupt:
        text_formats.note(f"stopped; {RESUME}")
        sys.exit(STOPPED_EXIT)
    except FarEndLost as error:
        raise FarEndLost(error.message, RESUME) from error
    except (OSError, FarFailed) as error:
        raise TransferIncomplete(shown(error), f"fix that, and {RESUME}") from error
    finally:
        for line in tally.problems[:PROBLEMS_SHOWN]:
            text_formats.note(line)
    if not quiet:
        took_s = time.monotonic() - began_s
        there = f" ({tally.skipped} there already)" if tally.skipped else ""
        sent = f"{text_formats.size(tally.moved)}B sent in {took_s:.1f} s ({text_formats.size(tally.moved / took_s)}B/s)"
        print(f"{tally.files} file{'s' * (tally.files != 1)}{there}, {sent}", flush=True)
    if tally.problem_count:
        is_guard = not (order.to_grid or order.trust) and any(": refused: " in line for line in tally.problems)
        hint = "--trust also takes protected names and links that lead outside" if is_guard else f"fix that, and {RESUME}"
        raise TransferIncomplete(f"{tally.problem_count} could not be copied", hint)


@contextlib.contextmanager
def _bar(tally: Tally) -> Iterator[Callable[[], None]]:
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

    columns = (BarColumn(), DownloadColumn(binary_units=True), TransferSpeedColumn(), TimeRemainingColumn(), "{task.description}")
    with Progress(*columns, console=Console(file=unfiltered(sys.stderr)), transient=True, auto_refresh=False) as progress:
        task = progress.add_task("", total=None)

        def show() -> None:
            files = f"{tally.files} of {tally.files_total} files"
            progress.update(task, completed=tally.bytes, total=tally.bytes_total or None, description=files, refresh=True)

        yield show
