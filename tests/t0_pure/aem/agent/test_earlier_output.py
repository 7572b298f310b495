"""What `xos logs` shows of a job's lost attempts."""

import asyncio
from types import SimpleNamespace

import pytest

from xtreemos.aem.agent.runs.control.logs import Log, Sources, with_earlier
from xtreemos.aem.status import JobStatus

JOINED = [b"first\n", "that was attempt 1 of job j; if it was lost, the end may be missing"]
UNSAVED = "job j has lost an attempt of which no output was saved"
OMITTED = "job j was retried; `xos logs --earlier j` prints the earlier output that was saved"


@pytest.mark.parametrize(
    ("fields", "is_kept", "expected"),
    [
        ({}, False, JOINED),
        ({}, True, JOINED),
        ({"attempt": 3, "losses": 2}, False, [*JOINED, UNSAVED]),
        ({"losses": 0}, False, []),
        ({"seq": 9}, True, [OMITTED]),
        ({"parts": 0}, False, [OMITTED]),
        ({"parts": 0}, True, []),
    ],
)
def test_the_output_of_a_lost_attempt_is_shown_or_named_as_missing(fields, is_kept, expected):
    shown = []

    async def show(what, _stream=None):
        shown.append(what)

    async def copy_any(_job, attempt, _streams, write, **_where):
        if attempt == 1:
            await write(b"first\n", 1)
        return attempt == 1

    status = JobStatus(job="j", node="n2", parts=2, attempt=2, losses=1).having(**fields)
    log = with_earlier(Log(status, "j"), is_kept=is_kept)
    asyncio.run(Sources(None, SimpleNamespace(copy_any=copy_any)).copy_beginning(log, [1], write=show, say=show))
    assert shown == expected
