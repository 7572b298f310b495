"""What `xos logs` shows of a job's lost attempts."""

import asyncio
from types import SimpleNamespace

import pytest

from xtreemos.aem.agent.runs.control.logs import Log, Sources, with_earlier
from xtreemos.aem.status import EarlierAttempt, JobStatus
from xtreemos.errors import NotFound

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
        ({"parts": 0, "losses": 0, "restarts": 1}, False, [OMITTED]),
        ({"parts": 0, "losses": 0, "restarts": 1, "always": True}, False, []),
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


@pytest.mark.parametrize(
    ("before", "fields", "expected"),
    [
        ("a_me n2 b_me", {"attempt": 4}, {1: "a_me", 3: "b_me"}),
        ("a_me b_me", {"attempt": 2, "node": "", "state": "ended"}, {1: "a_me", 2: "b_me"}),
        ("a_me b_me", {"attempt": 4}, {1: "a_me", 2: "a_me b_me", 3: "b_me"}),  # one start was refused
        ("n2 n2 a_me", {"attempt": 5}, {1: "a_me", 3: "a_me", 4: "a_me"}),  # or the node of the first one is forgotten
    ],
)
def test_a_personal_node_is_asked_only_for_the_attempts_that_it_may_have_run(before, fields, expected):
    asked = {}

    async def nothing(*_args):
        pass

    async def copy_any(_job, attempt, _streams, _write, *, keeper):
        if keeper:
            asked.setdefault(attempt, []).append(keeper)
        return False

    status = JobStatus(job="j", node="n1", before=tuple(EarlierAttempt(node, "lost") for node in before.split())).having(**fields)
    sources = Sources(SimpleNamespace(call=nothing), SimpleNamespace(copy_any=copy_any))
    with pytest.raises(NotFound):
        asyncio.run(sources.copy_earlier(Log(status, "j"), [1], write=nothing, say=nothing))
    assert {attempt: " ".join(nodes) for attempt, nodes in asked.items()} == expected
