"""The wait for a checkpoint whose replicas are all down ends after a day."""

import asyncio
import errno
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from kits.manager import job_name
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.recovery.failures import Failure, classify
from xtreemos.aem.recovery.policy import UNREADABLE_S
from xtreemos.errors import XosError
from xtreemos.node.checkpoint.operations import Checkpoints
from xtreemos.node.checkpoint.read_timeout import ReadTimeout
from xtreemos.node.checkpoint.rollback.undo import FilesCannotGoBack
from xtreemos.node.checkpoint.store import Label
from xtreemos.node.volumes.checkpoint_volume import ShelfAway, Whose

ALICE = Whose("alice", "demo", 1000, ())
HOURS = round(UNREADABLE_S / 3600)


def label(made_at=1.0):
    job = job_name(1)
    return Label(
        id=job, job=job, attempt=1, user="alice", vo="demo", command="db", node="n3", made_at=made_at, size_bytes=1, moment=b""
    )


class Reads:
    def __init__(self):
        self.hour = 0
        self.timeout = ReadTimeout(lambda: self.hour * 3600)

    def fail(self, hours, *, made_at=1.0, is_outage=True):
        """Return the hours at which the checkpoint was given up."""
        given_up = []
        for self.hour in hours:
            with pytest.raises(XosError) as raised, self.timeout.reading(ALICE, label(made_at), "image"):
                raise ShelfAway.of("timed out", is_outage=is_outage)
            given_up += [self.hour] * (classify(raised.value) is Failure.UNRESTORABLE)
        return given_up


def test_separate_outages_do_not_add_up():
    assert Reads().fail([0, *range(10, HOURS + 11)]) == [HOURS + 10]


def test_a_refusal_is_no_outage():
    assert Reads().fail(range(2 * HOURS), is_outage=False) == []


def test_a_newer_checkpoint_of_the_same_name_has_a_wait_of_its_own():
    reads = Reads()
    assert reads.fail(range(HOURS)) + reads.fail([HOURS], made_at=2.0) == []


@pytest.mark.parametrize(("what", "given_up"), [("image", []), ("layers", [HOURS])])
def test_only_a_success_of_the_same_read_ends_its_outage(what, given_up):
    reads = Reads()
    reads.fail(range(HOURS))
    with reads.timeout.reading(ALICE, label(), what):
        pass
    assert reads.fail([HOURS]) == given_up


@pytest.mark.parametrize(("detached", "unreadable"), [(True, "image"), (False, "image"), (True, "undo records")])
def test_a_restore_says_how_long_it_waits_and_then_counts_the_checkpoint_as_damaged(detached, unreadable):
    outage = FilesCannotGoBack("timed out", is_lasting=False, is_outage=True)
    moments = AsyncMock(**{"go_back.side_effect": outage})
    reads, saver = Reads(), MagicMock(moments=moments, **{"whose_job.return_value": ALICE})
    image = SimpleNamespace(members=(), layers=None, locked=(), inputs=(), moment=b"", spec=Mock(env={}))
    place = Mock(
        whose=ALICE, get=Mock(side_effect=OSError(errno.ETIMEDOUT, "timed out") if unreadable == "image" else lambda *_: image)
    )
    checkpoints = Checkpoints(saver, {}, None, show=None, others_differ=None, chains=None)
    checkpoints._timeout = reads.timeout
    checkpoints._locate, checkpoints._verify = AsyncMock(return_value=(place, b"")), AsyncMock(return_value=label())
    spec = JobSpec(job=job_name(1), vo="demo", user="alice", argv=["db"], detached=detached, retry=1, keep_s=60.0)

    async def refusal(hour):
        reads.hour = hour
        with pytest.raises(XosError) as raised:
            await checkpoints._prepared(Mock(), spec).__aenter__()
        return raised.value

    errors = [asyncio.run(refusal(hour)) for hour in range(HOURS + 1)]
    assert list(map(classify, errors)) == [Failure.STORAGE] * HOURS + [Failure.UNRESTORABLE]
    assert "is given up after 24 h" in errors[0].message
    assert not detached or errors[-1].is_lasting
