"""When a node gives up a restore. The job ends when all nodes have."""

import asyncio
import errno
from unittest.mock import AsyncMock, Mock

import pytest

from kits.manager import job_name
from xtreemos.aem.detached_options import DetachedOptions
from xtreemos.aem.jobspec import RETRY_MAX, JobSpec, Part
from xtreemos.aem.recovery.policy import PASSING_TRIES, RESTORE_TRIES
from xtreemos.errors import RemoteError, XosError
from xtreemos.foundation.values import outage_errnos
from xtreemos.node.checkpoint.image import file_locks
from xtreemos.node.checkpoint.image.space_check import NoSpaceForJob
from xtreemos.node.checkpoint.operations import Checkpoints
from xtreemos.node.checkpoint.rollback.undo import FilesCannotGoBack
from xtreemos.node.jobs.refusals import CannotRestore, NeverRestored
from xtreemos.node.volumes.checkpoint_volume import ShelfAway
from xtreemos.xtreemfs.client.jobs.migration_locks import LocksStay


class IdleSaver:
    jobs = None


@pytest.fixture
def gives_up():
    checkpoints = Checkpoints(IdleSaver(), {}, None, show=None, others_differ=None, chains=None)

    def fail(error, **course):
        spec = JobSpec(
            job=job_name(1),
            vo="demo",
            user="alice",
            argv=["db"],
            detached=True,
            retry=1,
            keep_s=60.0,
            course=DetachedOptions(**course),
        )
        with pytest.raises(XosError) as raised, checkpoints._giving_up(spec):
            raise error
        return isinstance(raised.value, NeverRestored)

    return fail


@pytest.mark.parametrize(
    ("always", "number", "is_given_up"), [(True, errno.EIO, False), (True, errno.ENOTDIR, True), (False, errno.EIO, False)]
)
def test_an_outage_of_its_files_does_not_end_a_job(gives_up, always, number, is_given_up):
    error = FilesCannotGoBack("a file", is_lasting=False, is_outage=number in outage_errnos.IN_TRANSFER)
    assert any(gives_up(error, always=always) for _ in range(RESTORE_TRIES)) == is_given_up


def test_the_failures_of_an_earlier_run_do_not_count(gives_up):
    assert any(gives_up(CannotRestore("no room"), always=True, run_from=1) for _ in range(RESTORE_TRIES))
    assert not gives_up(CannotRestore("no room"), always=True, run_from=12)


@pytest.mark.parametrize("passing", [FilesCannotGoBack("in use", is_lasting=False), CannotRestore("no room", lacks_space=True)])
def test_a_trouble_that_may_pass_counts_as_lasting_only_after_a_day(passing):
    checkpoints = Checkpoints(IdleSaver(), {}, None, show=None, others_differ=None, chains=None)
    spec = JobSpec(job=job_name(1), vo="demo", user="alice", argv=["db"], detached=True, retry=1, keep_s=60.0)

    def is_lasting(error):
        with pytest.raises(XosError) as raised, checkpoints._giving_up(spec):
            raise error
        return raised.value.is_lasting

    assert not any(is_lasting(passing) for _ in range(PASSING_TRIES - 1))
    assert not is_lasting(CannotRestore("another failure, for the first time"))
    assert is_lasting(passing)


def test_a_server_waits_for_space(gives_up):
    error = CannotRestore("no room")
    error.__cause__ = NoSpaceForJob("no room")
    assert not any(gives_up(error, always=True) for _ in range(RESTORE_TRIES))


def test_the_agent_of_a_part_is_told_to_wait_for_its_files():
    spec = JobSpec(job=job_name(1), vo="demo", user="alice", argv=["sim"], part=Part(job_name(1), 0, 2))
    with (
        pytest.raises(ShelfAway, match="a file"),
        Checkpoints(IdleSaver(), {}, None, show=None, others_differ=None, chains=None)._giving_up(spec),
    ):
        raise FilesCannotGoBack("a file", is_lasting=False, is_outage=True)


@pytest.mark.parametrize("retry", [True, False])
def test_an_error_of_the_mount_is_an_outage_only_if_it_may_pass(retry):
    asker = Mock(_ask_marks=AsyncMock(side_effect=RemoteError(LocksStay("no", retry=retry).to_wire())))
    with pytest.raises(FilesCannotGoBack) as raised:
        asyncio.run(file_locks.Locks.check_marked(asker, None, [Mock(vo="demo")], "line"))
    assert raised.value.is_outage == retry


@pytest.mark.parametrize(("is_needed", "others_lack", "count"), [(True, True, 1), (True, False, 0), (False, True, 0)])
def test_a_job_is_warned_once_if_all_other_nodes_are_too_old_for_its_sockets(is_needed, others_lack, count):
    saver, running, about = Mock(jobs=Mock(live={})), Mock(), Mock(addresses=Mock(is_needed=is_needed))
    checkpoints = Checkpoints(
        saver, {}, None, show=None, others_differ=None, chains=None, others_lack=AsyncMock(return_value=others_lack)
    )
    for _ in range(2):
        asyncio.run(checkpoints._warn_if_tied(running, about))
    assert saver.jobs.say.call_count == count


@pytest.mark.parametrize(("retry", "fate"), [(1, "starts anew if no node restores it"), (RETRY_MAX, "is kept for `xos restart")])
def test_a_refusal_says_what_becomes_of_the_job(retry, fate):
    checkpoints = Checkpoints(IdleSaver(), {}, None, show=None, others_differ=None, chains=None)
    spec = JobSpec(job=job_name(1), vo="demo", user="alice", argv=["db"], detached=True, retry=retry, keep_s=60.0)
    with pytest.raises(NeverRestored) as raised, checkpoints._giving_up(spec):
        raise CannotRestore("it runs debian-12", is_lasting=True)
    assert fate in raised.value.hint
