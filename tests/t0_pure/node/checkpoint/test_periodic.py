"""How often a job with `--keep` is saved, with which files, and when its checkpoint goes."""

import asyncio
import contextlib
import time
from unittest import mock

import msgspec
import pytest

from xtreemos.aem import checkpoint_rules
from xtreemos.aem.agent.commands import listings, stat
from xtreemos.aem.agent.runs.control.details import JobDetails
from xtreemos.aem.detached.model import Cause
from xtreemos.aem.status import NOT_DUE, RESUMES_ONLY, UNSAVED, JobStatus, protection_of_parts
from xtreemos.aem.usage_samples import Notice
from xtreemos.errors import XosError
from xtreemos.foundation.jobd.reasons import REASON_MEMORY, REASON_TIME
from xtreemos.node.checkpoint import store
from xtreemos.node.checkpoint.image import dump_restore, last_checkpoint, program_copies, space_check
from xtreemos.node.checkpoint.periodic import EVERY_S, PeriodicCheckpoints, interval_s
from xtreemos.node.jobs import notices
from xtreemos.node.volumes.checkpoint_volume import Whose


def test_a_dear_checkpoint_is_made_more_rarely_and_more_often_on_a_machine_that_dies():
    assert interval_s(4, 99) == 2 * interval_s(1, 99) == 2 * interval_s(4, 399)
    assert (interval_s(0.001, 1000), interval_s(1000, 0)) == EVERY_S


def first_due_s(schedule, memory_bytes=0, since_s=0):
    return next((now_s for now_s in range(since_s, 4000) if schedule.is_last_due(now_s, lambda: memory_bytes)), None)


def test_a_job_is_saved_once_before_its_time_limit_and_the_earlier_the_larger_it_is():
    schedule = checkpoint_rules.Schedule(due_s=7200, limit_s=3600, wall_s=3600)
    assert [first_due_s(schedule, size) for size in (0, 10 * checkpoint_rules.SAVED_BYTES_A_SECOND, 1 << 40)] == [3595, 3565, 1800]
    schedule.saved(1000, cost_s=20, every_s=7200)
    assert first_due_s(schedule) == 3535
    schedule.failed(3540, 7200)
    assert first_due_s(schedule, since_s=3540) == 3550
    schedule.saved(3570, cost_s=20, every_s=7200)
    assert first_due_s(schedule, since_s=3570) is None
    assert first_due_s(checkpoint_rules.Schedule(due_s=7200)) is None


@pytest.mark.parametrize("record", [{"code": 1}, {"code": None, "signal": 9}, {"code": 0, "reason": REASON_TIME}, {}])
def test_only_exit_code_0_within_the_time_limit_is_a_good_end(record):
    assert (checkpoint_rules.ended_well({"code": 0, "reason": None}), checkpoint_rules.ended_well(record)) == (True, False)


def test_the_users_programs_go_into_a_checkpoint_before_the_systems_and_large_inputs_do_not():
    half = program_copies.BYTES_MAX // 2
    files = [
        program_copies.Candidate(path, "", size_bytes, is_mapped)
        for path, size_bytes, is_mapped in [
            ("/usr/lib/libbig.so", half, True), ("/usr/lib/libc.so", 10, True), ("/home/a/input", program_copies.READ_BYTES_MAX + 1, False),
            ("/home/a/script", 10, False), ("/home/a/sim", half, True), ("/home/a/sim", half, True),
        ]
    ]  # fmt: skip
    assert [one.path for one in program_copies.choose(files)] == ["/home/a/sim", "/home/a/script", "/usr/lib/libc.so"]


def test_a_job_that_lost_a_process_to_its_memory_limit_keeps_its_checkpoint():
    assert not checkpoint_rules.ended_well({"code": 0, "reason": REASON_MEMORY})


def test_a_file_that_has_grown_since_it_was_chosen_is_not_copied(tmp_path, monkeypatch):
    """Root writes the copy, and another job of the user can make the file as long as it likes."""
    (tmp_path / "image").mkdir()
    for name, size_bytes in (("grown", 1 << 20), ("same", 4)):
        (tmp_path / name).write_bytes(bytes(size_bytes))
    chosen = [program_copies.Candidate(f"/home/{name}", str(tmp_path / name), 4, True) for name in ("grown", "same")]
    monkeypatch.setattr(program_copies, "_candidates", lambda *_: chosen)
    monkeypatch.setattr(program_copies, "acting_as", lambda _whose: contextlib.nullcontext())
    program_copies.add(tmp_path / "image", Whose("alice", "demo", 1000, ()), ())
    assert [path.name for path in (tmp_path / "image").iterdir()] == ["original-1.img"]


def test_a_job_cannot_make_its_node_write_notices_without_end(tmp_path):
    (tmp_path / "spool").mkdir()
    for port in range(3 * notices.KEPT_MAX):
        notices.add(tmp_path, f"not on port {port}", is_detached=True)
    notices.add(tmp_path, "go on", is_detached=True, is_advice=True)
    lines = (tmp_path / "spool" / "stderr").read_text().splitlines()
    assert (len(lines), lines[-1]) == (notices.KEPT_MAX + 1, "xos: go on")


def test_notices_that_another_node_has_forged_are_dropped_or_made_harmless(tmp_path):
    (tmp_path / notices.FILE).write_bytes(msgspec.msgpack.encode([{"at": float("inf"), "text": "x"}]))
    assert notices.read(tmp_path) == []
    details = JobDetails(notices=(Notice(0.0, "\x1b[2J"),))
    assert "\x1b" not in stat.page(JobStatus(job="jaaaaaaaaaaaa"), details, 0.0)


def test_only_failures_that_have_paused_the_job_make_the_next_try_later():
    schedule, delays = checkpoint_rules.Schedule(due_s=0), []
    for paused_s in (0, 0, 0, 20, 20, 20, 0, 1000):
        schedule.failed(0, 600, paused_s)
        delays.append(schedule.due_s)
    assert delays == [10, 10, 10, 40, 80, 160, 10, checkpoint_rules.BACKOFF_S_MAX]
    schedule.saved(0, cost_s=20, every_s=600)
    schedule.failed(0, 600, 20)
    assert schedule.due_s == 40


@pytest.mark.parametrize(("lost", "settled", "why"), [(True, True, "has lost data"), (False, False, "has not reached")])
def test_a_job_is_not_saved_over_lost_or_unsent_data(monkeypatch, lost, settled, why):
    monkeypatch.setattr(dump_restore, "ask_mount", mock.AsyncMock(return_value={"lost": lost, "settled": settled}))
    with pytest.raises(XosError, match=why):
        asyncio.run(
            dump_restore.Checkpointer(mock.Mock(), contextlib.nullcontext, mock.Mock()).check_no_loss(mock.Mock(), wait_s=1)
        )


@pytest.mark.parametrize(
    ("age_s", "trouble", "stays", "note"),
    [
        (None, NOT_DUE, "", "(no checkpoint yet)"),
        (None, NOT_DUE, f"{RESUMES_ONLY}debian-13", "(no checkpoint yet)"),
        (None, "it has a GPU", f"{RESUMES_ONLY}debian-13", "(no checkpoint: it has a GPU)"),
        (3600, "", f"{RESUMES_ONLY}debian-13", "(checkpoint 1 h ago; can resume only on debian-13)"),
        (3600, "", "", "(checkpoint 1 h ago)"),
        (None, "it has a GPU", "", "(no checkpoint: it has a GPU)"),
        (
            3600,
            "it talks to x; stop that",
            f"{UNSAVED}it talks to x",
            "(checkpoint 1 h ago, and no newer one; cannot be saved: it talks to x)",
        ),
    ],
)
def test_a_listing_has_the_age_of_the_last_checkpoint_or_why_there_is_none(age_s, trouble, stays, note):
    status = JobStatus(job="jaaaaaaaaaaaa", state="running", node="n1", command="sim", stays=stays)
    status = status.having(checkpoint_at=age_s and time.time() - age_s, checkpoint_trouble=trouble)
    assert listings.ps_table([status], None).endswith(f"sim   {note}\n")
    assert f"saved    {status.protection(time.time())}\n" in stat.page(status, JobDetails(), time.time())


def test_a_parallel_job_has_a_checkpoint_only_if_all_its_parts_have():
    def part(index, at, trouble=""):
        return JobStatus(job="jaaaaaaaaaaaa", state="running", part=index).having(checkpoint_at=at, checkpoint_trouble=trouble)

    assert protection_of_parts([part(0, 9.0), part(1, 5.0, "why")]) == {"checkpoint_at": 5.0, "checkpoint_trouble": "p1: why"}
    assert protection_of_parts([part(0, 9.0), part(1, None, NOT_DUE)]) == {"checkpoint_at": None, "checkpoint_trouble": NOT_DUE}
    assert protection_of_parts([JobStatus(job="jaaaaaaaaaaaa", part=0)]) == {}


def test_the_advice_at_an_end_is_given_once_however_late_it_is_repeated(tmp_path, monkeypatch):
    for now_at in (0.0, 10 * notices.REPEAT_S):
        monkeypatch.setattr(notices, "time", mock.Mock(**{"time.return_value": now_at}))
        notices.add(tmp_path, "go on", is_detached=False, is_advice=True)
    assert len(notices.read(tmp_path)) == 1


@pytest.mark.parametrize(("signal", "is_advised"), [(15, True), (12, False)])
def test_a_requeued_job_gets_no_advice_to_restart(tmp_path, signal, is_advised):
    saver = mock.Mock(**{"jobs.paths.jobs": tmp_path})
    last_checkpoint.write(tmp_path, last_checkpoint.Progress(0.0, "jaaaaaaaaaaaa"))
    running = mock.Mock(key="", has_moved=False, always=False, requeue_signal=12, exit={"code": None, "signal": signal})
    asyncio.run(PeriodicCheckpoints(saver, mock.Mock(), mock.Mock()).ended(running, Cause.EXITED))
    assert saver.jobs.say.called == is_advised


def test_a_disk_that_fills_during_a_save_is_reported_with_a_remedy(tmp_path, monkeypatch):
    monkeypatch.setattr(space_check, "free_on", mock.Mock(side_effect=[1 << 30, 0]))
    with pytest.raises(space_check.NoSpaceForJob, match="cannot hold both") as refused:
        store.SpaceGuard(mock.Mock(), 1, tmp_path).check(mock.Mock(), 1)
    assert "free disk space" in refused.value.hint
