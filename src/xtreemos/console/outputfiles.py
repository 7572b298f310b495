"""The ends of the files to which a job writes its output. They are opened as any other place, with the member's rights."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final, NamedTuple

from xtreemos.aem.status import JobStatus
from xtreemos.console.files import reading
from xtreemos.console.files.far import FarMount
from xtreemos.console.files.mount import Mount
from xtreemos.console.files.places import Place, shown
from xtreemos.console.output import TAIL_BYTES, as_text
from xtreemos.console.pages.files import home_of, place_named
from xtreemos.console.session import Session
from xtreemos.errors import XosError

WAIT_S: Final = 0.5
PATHS_FRESH_S: Final = 60.0


class OutputFile(NamedTuple):
    """The end of one file. Without a `place`, `text` says why it cannot be shown."""

    path: str
    text: str
    place: Place | None = None
    is_cut: bool = False


async def of_job(session: Session, mount: Mount | FarMount, status: JobStatus) -> list[OutputFile]:
    """Return a job's files, standard error last. A slow answer is left to the page's next update."""
    key = (status.job, status.seq, status.node)

    async def read(path: bytes) -> OutputFile:
        if (place := place_named(session.who, path, home_of(session.who))) is None:
            return OutputFile(shown(path), "the file is in no volume, so the console does not open it")
        try:
            data = await mount.run(partial(reading.tail_of, place, TAIL_BYTES + 1))
        except XosError as error:
            return OutputFile(shown(path), error.message)
        return OutputFile(shown(path), as_text(data[-TAIL_BYTES:]), place, len(data) > TAIL_BYTES)

    async def fetch() -> list[OutputFile]:
        ask = partial(session.agent.call, "jobs.outputs", {"name": status.job, "node": status.node})
        try:
            paths = await session.snapshots.get(("output.paths", key), ask, fresh_s=PATHS_FRESH_S)
        except XosError as error:
            return [OutputFile("", f"any output in files cannot be shown: {error.message}")]
        return [await read(path.encode(errors="surrogateescape")) for path in paths]

    try:
        return await asyncio.wait_for(session.snapshots.get(("output.files", key), fetch), WAIT_S)
    except TimeoutError:
        return [OutputFile("", "looking for output in files")]
