"""What a node and its mount report when the files of a checkpoint do not answer, or are gone."""

import asyncio
import contextlib
import errno
import logging
import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from kits.virtualtime import run_virtual
from xtreemos.aem.detached.model import Cause
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.recovery.failures import Failure, classify, is_file_outage
from xtreemos.errors import RemoteError, Unreachable, XosError
from xtreemos.foundation.jobd.model import Seen
from xtreemos.names import job_id
from xtreemos.node.checkpoint import store
from xtreemos.node.checkpoint.image.dump_restore import Checkpointer
from xtreemos.node.checkpoint.operations import Checkpoints
from xtreemos.node.checkpoint.periodic import PeriodicCheckpoints
from xtreemos.node.checkpoint.rollback import restore_points
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.volumes import checkpoint_volume
from xtreemos.xtreemfs.client.jobs import checkpoint_rollback
from xtreemos.xtreemfs.client.jobs.rollback_segment import FilesNotKept
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.fuse.errors import FuseError

ALICE = checkpoint_volume.Whose("alice", "demo", 1000, ())


def is_awaited(work):
    with pytest.raises(XosError) as raised:
        asyncio.run(work)
    return is_file_outage(RemoteError(raised.value.to_wire()))


@pytest.mark.parametrize(("number", "is_outage"), [(errno.ETIMEDOUT, True), (errno.EDQUOT, False)])
def test_each_step_of_a_first_start_tells_an_outage_from_a_refusal(monkeypatch, number, is_outage):
    def fail(*_args):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(checkpoint_volume, "ask", AsyncMock(side_effect=[[], RemoteError(FsError(number).to_wire())]))
    monkeypatch.setattr(restore_points, "folder_of", AsyncMock(return_value=Path("/checkpoints")))
    monkeypatch.setattr(restore_points, "_make_segment", fail)
    assert is_awaited(checkpoint_volume.folder_of(None, ALICE, make=True)) == is_outage
    assert is_awaited(restore_points.RestorePoints(None)._begin(ALICE, "line")) == is_outage
    assert is_awaited(store.in_volume(ALICE, fail)) == is_outage


def test_a_lease_that_expires_during_a_save_is_an_outage_and_no_internal_error():
    saver = MagicMock(check=AsyncMock(), captures=AsyncMock())

    async def save():
        async with Checkpointer.saving_turn(saver, MagicMock(), drop=False):
            raise OSError(errno.ETIMEDOUT, "the job's lease has expired")

    assert is_awaited(save())


def test_a_mount_that_makes_no_volume_in_time_is_awaited(monkeypatch):
    monkeypatch.setattr(checkpoint_volume, "ask", AsyncMock(side_effect=[[], Unreachable("no answer")]))
    assert is_awaited(checkpoint_volume.folder_of(None, ALICE, make=True))


def test_a_timeout_of_a_save_is_one_line_in_the_log_of_the_mount(caplog):
    caplog.set_level(logging.INFO)
    with pytest.raises(FilesNotKept):
        asyncio.run(checkpoint_rollback._for_checkpoint("j1.1", AsyncMock(side_effect=FuseError(errno.ETIMEDOUT))(), lambda: 0))
    [line] = caplog.text.splitlines()
    assert "timed out" in line


def test_a_foreground_job_whose_checkpoint_was_removed_does_not_begin_anew(monkeypatch):
    monkeypatch.setattr(checkpoint_volume, "folder_of", AsyncMock(return_value=None))
    checkpoints = Checkpoints(MagicMock(), {}, None, show=None, others_differ=None, chains=None)
    spec = JobSpec(job=job_id(b"12345678"), vo="demo", user="alice", argv=["true"], keep_s=10, seen=Seen())

    async def start():
        async with checkpoints.origin_of(spec).prepared(MagicMock(attempt=2)):
            pass

    with pytest.raises(store.NoCheckpoint, match="cannot be rolled back"):
        asyncio.run(start())


@pytest.mark.parametrize(
    ("record", "event", "is_removed"),
    [
        ({"code": 0}, "reported", True),
        ({"code": 75, "errno": errno.ENOENT}, "reported", True),
        ({"code": 75, "errno": errno.ENOTCONN}, "reported", False),
        ({"code": 0}, "cut", False),
        ({"code": None, "signal": 9}, "gone", False),
        ({"code": 0}, "gone", False),
    ],
)
def test_a_foreground_job_keeps_its_checkpoint_until_its_agent_has_a_final_end(record, event, is_removed):
    saver, checkpoints = MagicMock(), AsyncMock()
    saver.jobs.recorded_end.side_effect = [
        None,
        SimpleNamespace(cause=Cause.EXITED),
    ]  # the store has the end only after its delivery
    running = RunningAttempt("jaaaaaaaaaaaa", 1, "alice", "demo", "", "", True, False, False, 0.0, keep_s=10, exit=record)

    async def end():
        PeriodicCheckpoints(saver, checkpoints, None).tidy(running)
        await asyncio.sleep(60)
        assert not checkpoints.remove.called
        if event == "gone":
            running.gone.set()
        else:
            running.note_reported(SimpleNamespace(has_read_all=AsyncMock(return_value=event != "cut")))
        await asyncio.sleep(1)

    run_virtual(end())
    assert checkpoints.remove.called == is_removed


def test_a_checkpoint_that_lacks_a_part_is_missing_and_no_outage(monkeypatch, tmp_path):
    monkeypatch.setattr(checkpoint_volume, "folder_of", AsyncMock(return_value=tmp_path))
    monkeypatch.setattr(store, "acting_as", lambda _whose: contextlib.nullcontext())
    saver = MagicMock(whose_job=lambda _spec: ALICE)
    checkpoints = Checkpoints(saver, {}, None, show=None, others_differ=None, chains=None)
    label = SimpleNamespace(id="caaaaaaaaaaaa", parts=(0, 1), made_at=0.0)
    with pytest.raises(XosError) as raised:
        asyncio.run(checkpoints._roll_back(MagicMock(), MagicMock(), store.CheckpointStore(tmp_path, ALICE), label, MagicMock()))
    assert classify(RemoteError(raised.value.to_wire())) is Failure.NO_CHECKPOINT
