"""`--notify me`: the node that is given the notification job shows its signed submission to a core node, which queues the mail.

The job never sees the mail server. The signature keeps a node from mailing a member who has not asked for it.
"""

from __future__ import annotations

import asyncio
import json
import time
from typing import Annotated, Final

import msgspec

from xtreemos.aem.course import ENDS
from xtreemos.aem.definition import wrappers
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.manager.signed import Submission
from xtreemos.errors import PermissionRefused, TryLater, Unreachable, XosError
from xtreemos.vo.client import CdaClient
from xtreemos.vo.desk import Desk
from xtreemos.vo.mail import job_ends

HAND_OVER_S: Final = 2.0
PAUSE_S: Final = 60.0


class Ended(msgspec.Struct, frozen=True):
    """A notification's signed `record`, how many of the jobs that it waited for have failed, and one of these jobs."""

    record: bytes
    failed: Annotated[int, msgspec.Meta(ge=0)]
    job: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9._-]{0,40}\Z")]


def awaited_by(spec: JobSpec) -> list[str]:
    """Return the jobs that a job of `--notify me` waits for; none for any other job."""
    if spec.course is None or not spec.course.told or spec.input is None or spec.input.data != wrappers.NOTIFICATION_BY_VO:
        return []
    return list(spec.course.after)


class Handover:
    """Asks the core nodes. Other jobs' admission waits meanwhile, so a failure is repeated from memory for PAUSE_S."""

    def __init__(self) -> None:
        self._failures: dict[tuple[str, str], tuple[float, XosError]] = {}
        """(until when, error) by VO and user. An empty user stands for all."""

    async def admit(self, core: CdaClient, submission: Submission) -> None:
        """Return when the mail is in the VO's outbox. After an XosError the job stays queued."""
        vo, user = submission.spec.vo, submission.spec.user
        self._failures = {key: one for key, one in self._failures.items() if one[0] > time.monotonic()}
        if failure := self._failures.get((vo, "")) or self._failures.get((vo, user)):
            raise failure[1].with_traceback(None)
        try:
            await _hand_over(core, submission)
        except XosError as error:
            self._failures[vo, "" if isinstance(error, TryLater) else user] = time.monotonic() + PAUSE_S, error
            raise


async def _hand_over(core: CdaClient, submission: Submission) -> None:
    try:
        ends = json.loads(submission.spec.env[ENDS])
    except ValueError as error:
        raise XosError("the job manager's summary of the ended jobs is cut short") from error
    params = {"record": submission.record, "failed": ends["failed"], "job": ends["jobs"][0]["job"] if ends["jobs"] else ""}
    try:
        async with asyncio.timeout(HAND_OVER_S):
            await core.ask("mail.notify", params)
    except (XosError, TimeoutError) as error:
        if isinstance(error, XosError) and error.exit_code not in (TryLater.exit_code, Unreachable.exit_code):
            raise
        raise TryLater("no core node takes the mail now") from error


async def take(desk: Desk, submission: Submission, ended: Ended) -> None:
    """Queue the mail for a verified submission. Raises PermissionRefused."""
    spec, jobs = submission.spec, awaited_by(submission.spec)
    if not jobs or submission.caller.job:
        raise PermissionRefused("this job is no notification that a log-in has asked for with --notify me")
    job = ended.job if ended.job in jobs else jobs[0]
    await job_ends.queue(desk, spec.user, spec.job, job=job, count=len(jobs), failed=min(ended.failed, len(jobs)))
