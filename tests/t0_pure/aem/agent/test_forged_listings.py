"""The text of a job neither hides the job nor forges a row."""

import pytest

from xtreemos.aem.agent.commands import listings
from xtreemos.aem.definition import wrappers
from xtreemos.aem.detached.model import short_name
from xtreemos.aem.jobspec import Ancestor
from xtreemos.aem.scheduling.explanation import Explanation
from xtreemos.aem.status import JobStatus
from xtreemos.jobs import model
from xtreemos.transfer import launch, sealed

JOB = "jaaaaaaaaaaaa"


@pytest.mark.parametrize("argv", [launch.ARGV, sealed.ARGV])
def test_only_a_logins_own_foreground_transfer_is_left_out(argv):
    transfer = JobStatus(job=JOB, command=short_name(argv))
    assert listings.is_own_transfer(transfer)
    for change in (
        {"detached": True},
        {"ancestors": (Ancestor("jbaaaaaaaaaaa", 1),)},
        {"parent": "jbaaaaaaaaaaa"},
        {"wrapper": "sleep 900"},
        {"command": "python3 -Xxos-files miner.py"},
    ):
        assert not listings.is_own_transfer(transfer.having(**change)), change


def test_a_job_is_no_notification_by_its_shown_command_alone():
    row = {"job": JOB, "state": "running", "command": wrappers.NOTIFICATION_SHOWN}
    assert model.job_of(row | {"wrapper": short_name(wrappers.NOTIFICATION)}).is_notification
    assert not model.job_of(row | {"wrapper": "sleep 900"}).is_notification


def test_a_jobs_reason_stays_in_its_row():
    reason = "a\x1b[2J\nb"
    table = listings.ps_table([JobStatus(job=JOB, state="queued", reason=reason)], None)
    assert table.splitlines()[1].endswith("(a?[2J?b)")
    assert Explanation(reason=reason).text().splitlines()[0].endswith("a?[2J?b")
