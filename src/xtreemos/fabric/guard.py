"""The reply guard: core nodes and heads forward those requests of members and nodes that nats-server answers itself.

The server sends its answer to any reply subject, also to a key of a bucket. So a guarded account maps `subjects.GUARDED` to subjects
on which only this module listens. README.md explains the design.
"""

from __future__ import annotations

import contextlib
import functools
import json
import re
from typing import Final

from xtreemos.fabric import subjects
from xtreemos.fabric.connection import Fabric, Intake, Message
from xtreemos.fabric.errors import NoResponders, Unreachable
from xtreemos.fabric.fairqueue import Bound
from xtreemos.fabric.natsserver import PAYLOAD_BYTES_MAX
from xtreemos.fabric.stream import BUSY_HEADER, TRY_S

SUBMISSIONS_AT_ONCE: Final = 32
SUBMISSIONS_EACH: Final = Bound(512, 16 << 20)
SUBMISSIONS: Final = Bound(4096, 64 << 20)
READS_EACH: Final = Bound(1024, 4 << 20)
READS: Final = Bound(20_000, 32 << 20)
READ_BYTES_MAX: Final = 4096
_TOO_MANY_READS: Final = json.dumps(
    {"error": {"code": 503, "err_code": 10008, "description": "too many reads wait at the guard"}}
).encode()
"""The servers' own error for "try again", so that nodes of all releases do."""
_ID: Final = "Nats-Msg-Id"
_HEADER_BYTES_MAX: Final = 300
_BEING_STORED: Final = 10158
_PLAIN: Final = re.compile(r"[A-Za-z0-9_.-]{1,256}")


async def serve(fabric: Fabric) -> None:
    """Start to forward, for as long as this connection of the role `service` lives."""
    read, submit = functools.partial(_forward_read, fabric), functools.partial(_forward_submission, fabric)
    reads = Intake(READS_EACH, READS, _reader, functools.partial(_refuse_read, fabric))
    submissions = Intake(SUBMISSIONS_EACH, SUBMISSIONS, refuse=functools.partial(_refuse_submission, fabric))
    for subject in subjects.PUBLIC_READS:
        await fabric.subscribe(subjects.TO_GUARD + subject, read, queue=subjects.CDA_QUEUE, intake=reads)
    # No queue group: a dead machine stays in it for 15 s, and would swallow a third of the submissions.
    await fabric.subscribe(subjects.TO_GUARD + subjects.SUBMIT_FILTER, submit, concurrency=SUBMISSIONS_AT_ONCE, intake=submissions)


def _reader(message: Message) -> str:
    """A read's subject names no sender, so its inbox counts, which the node has chosen."""
    return ".".join(message.reply.split(".", 3)[:3])


def _refuse_read(fabric: Fabric, message: Message) -> None:
    if _is_inbox(message.reply):
        fabric.answer_soon(message, _TOO_MANY_READS)


def _refuse_submission(fabric: Fabric, message: Message) -> None:
    """Another guard may store this submission. Every release takes an answer without JSON for an unknown outcome, and repeats."""
    if _is_inbox(message.reply):
        fabric.answer_soon(message, b"", {BUSY_HEADER: "1"})


def _is_inbox(reply: str) -> bool:
    return reply.startswith(subjects.INBOX) and _PLAIN.fullmatch(reply) is not None


async def _forward_read(fabric: Fabric, message: Message) -> None:
    """The server answers the reader directly. Headers are dropped, since the server would obey them with our rights."""
    if _is_inbox(message.reply) and len(message.data) <= READ_BYTES_MAX:
        subject = subjects.DIRECT + message.subject.removeprefix(subjects.TO_GUARD)
        with contextlib.suppress(Unreachable):  # the reader asks again
            await fabric.publish(subject, message.data, reply=message.reply)


async def _forward_submission(fabric: Fabric, message: Message) -> bytes | None:
    """Return the stream's answer. Every guard forwards each submission, and the stream drops the duplicates by their id."""
    if not fabric.has_link:
        return None  # we may have been frozen for longer than the stream remembers ids; a member who still waits asks again
    subject, once = message.subject.removeprefix(subjects.TO_GUARD), message.headers.get(_ID, "")
    fits = len(message.data) <= PAYLOAD_BYTES_MAX - _HEADER_BYTES_MAX  # else the server would end our connection
    if not (fits and _is_inbox(message.reply) and _PLAIN.fullmatch(subject) and _PLAIN.fullmatch(once)):
        return None
    with contextlib.suppress(Unreachable):  # the member asks again
        try:
            answer = await fabric.request(subjects.DIRECT + subject, message.data, TRY_S, headers={_ID: once})
        except NoResponders:
            await fabric.publish(message.reply, b"", headers={"Status": "503"})
        else:
            if json.loads(answer).get("error", {}).get("err_code") != _BEING_STORED:  # else the guard that came first answers
                return answer
    return None
