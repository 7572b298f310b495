"""The folder of a user's saved output, on a local file system."""

import asyncio
import errno
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from xtreemos.aem.detached.model import Cause
from xtreemos.names import task_id
from xtreemos.node.jobs import folders
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.output import backlog, copier, interim, retention, saved_output, sync
from xtreemos.node.output.folder import NAME, OutputFolder
from xtreemos.node.output.retention import DAY_S, Limits, Saved
from xtreemos.node.volumes.checkpoint_volume import Whose

FILE = "jabcdefghijkl.1.stdout"


@pytest.fixture
def folder(tmp_path):
    (tmp_path / NAME).mkdir()
    (tmp_path / "spool").write_bytes(b"result\n")
    return OutputFolder(tmp_path, Whose("alice", "demo", os.getuid(), ()))


def test_output_is_kept_for_30_days_and_other_files_for_ever(folder, tmp_path):
    _, limits = folder.save({FILE: tmp_path / "spool"})
    (tmp_path / NAME / "notes").touch()
    folder.prune(limits, time.time() + 29 * DAY_S)
    assert folder.read(FILE, 2, 100) == b"sult\n"
    assert b"result" not in (tmp_path / NAME / FILE).read_bytes(), "the owners of the disks cannot read it"
    folder.prune(limits, time.time() + 31 * DAY_S)
    assert os.listdir(tmp_path / NAME) == ["notes"]


@pytest.mark.parametrize(("output", "reason"), [(b"", None), (b"result", "output was lost: Input/output error")])
def test_output_that_cannot_be_synced_counts_as_lost_and_no_output_needs_no_sync(tmp_path, monkeypatch, output, reason):
    def fail(_descriptor):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    (tmp_path / "j.1/spool").mkdir(parents=True)
    (tmp_path / "j.1/spool/stdout").write_bytes(output)
    monkeypatch.setattr(os, "fsync", fail)
    record = asyncio.run(sync.OutputSync(tmp_path).review(SimpleNamespace(detached=True, key="j.1"), {"code": 0}))
    assert record.get("reason") == reason


def test_the_oldest_output_gives_way_to_the_quota_however_small_the_files_are():
    files = [Saved(f"f{at}", at, 1) for at in range(66)]
    assert retention.expired(files, Limits(quota_bytes=1 << 20), 100.0) == ["f1", "f0"]


def test_of_long_output_the_beginning_and_the_end_are_saved(folder, tmp_path):
    (tmp_path / NAME / "limits.toml").write_bytes(b'\xef\xbb\xbfquota = "1M"\r\ndays = 90\r\n')
    (tmp_path / "spool").write_bytes(b"a" * (1 << 17) + b"b" * 1000 + b"c" * (1 << 17))
    assert folder.save({FILE: tmp_path / "spool"})[1] == Limits(90, 1 << 20)
    note = b"\nxos: 1000 bytes are left out of this saved copy of the output\n"
    assert folder.read(FILE, 0, 1 << 20) == b"a" * (1 << 17) + note + b"c" * (1 << 17)
    assert folder.read(FILE, (1 << 17) + 6, 4) == b"1000"


def test_long_output_leaves_most_of_the_free_space_to_others(folder, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fstatvfs", lambda _folder: os.statvfs_result((4096, 4096, 0, 0, 4096, 0, 0, 0, 0, 255)))
    (tmp_path / "spool").write_bytes(bytes(3 << 20))
    folder.save({FILE: tmp_path / "spool"})
    assert 2 << 20 < len(folder.read(FILE, 0, 4 << 20)) < (2 << 20) + 100


def test_with_0_days_nothing_is_saved(folder, tmp_path):
    (tmp_path / NAME / "limits.toml").write_text("days = 0")
    folder.save({FILE: tmp_path / "spool"})
    assert os.listdir(tmp_path / NAME) == ["limits.toml"]


@pytest.mark.parametrize(
    "text", ["days = ", "day = 90", "days = -1", "days = nan", 'quota = "much"', "a" + ".a" * 2000 + "=1"], ids=range(6)
)
def test_a_mistake_in_the_limits_is_named_and_loses_no_output(folder, tmp_path, text):
    (tmp_path / NAME / "limits.toml").write_text(text)
    assert folder.save({FILE: tmp_path / "spool"})[1] is None
    assert folder.read(FILE, 0, 100) == b"result\n"
    assert (tmp_path / NAME / "limits.error").read_text().startswith("limits.toml")


def test_no_link_is_followed_and_no_pipe_is_read(folder, tmp_path):
    (tmp_path / NAME / FILE).symlink_to(tmp_path / "spool")
    os.mkfifo(tmp_path / NAME / "pipe")
    for name in (FILE, "pipe"):
        with pytest.raises(OSError, match=r"symbolic links|not a regular file"):
            folder.read(name, 0, 100)
    (tmp_path / NAME).rename(tmp_path / "elsewhere")
    (tmp_path / NAME).symlink_to("elsewhere")
    with pytest.raises(NotADirectoryError):
        folder.save({FILE: tmp_path / "spool"})


def test_a_node_keeps_output_for_a_week_but_only_so_much_beyond_a_day():
    sizes = {"today": (0.5, 5 << 30), "large": (2, 2 << 30), "friday": (3, 1000), "old": (8, 1)}
    found = [folders.Folder(name, -days * DAY_S, True, size) for name, (days, size) in sizes.items()]
    assert folders.superfluous(found, 0.0) == ["large", "old"]


def ended(jobs, index, output):
    """Leave what an ended task of an array leaves on its node."""
    attempt = jobs / f"{task_id('jabcdefghiaaa', index)}.1"
    (attempt / "spool").mkdir(parents=True)
    (attempt / "spool" / "stdout").write_bytes(output)
    (attempt / folders.UNSAVED).write_text('["alice", "demo"]')
    return backlog.Copy(attempt.name, len(output))


async def all_saved(jobs):
    async with asyncio.timeout(30):
        while saved_output.unsaved(jobs):
            await asyncio.sleep(0.01)


def test_short_output_of_an_array_shares_files_and_outlasts_the_daemon_and_a_failing_home(folder, tmp_path, monkeypatch):
    async def scenario():
        monkeypatch.setattr(copier, "AGAIN_S", 0.01)
        jobs = tmp_path / "jobs"
        copies = [ended(jobs, index, b"task %d\n" % index) for index in range(300)]
        (tmp_path / NAME).rmdir()
        (tmp_path / NAME).touch()
        with ThreadPoolExecutor(1) as threads:
            worker = copier.Copier(jobs, folder, threads)
            for _, _, copy in saved_output.unsaved(jobs):
                worker.enter(copy)
            running = asyncio.create_task(worker.run())
            await worker.add(ended(jobs, 300, bytes(backlog.BEHIND_BYTES)))  # returns when the home has failed
            assert len(saved_output.unsaved(jobs)) == 301
            (tmp_path / NAME).unlink()
            await all_saved(jobs)
            running.cancel()
        assert len(os.listdir(tmp_path / NAME)) == 4
        assert [folder.read(f"{copy.key}.stdout", 5, 100) for copy in copies] == [b"%d\n" % index for index in range(300)]
        with pytest.raises(FileNotFoundError):
            folder.read(f"{copies[7].key}.stderr", 0, 100)
        for pack in (tmp_path / NAME).glob("*.pack"):
            assert b"task" not in pack.read_bytes()
            os.truncate(pack, 20)
        with pytest.raises(OSError, match="is damaged"):
            folder.read(f"{copies[7].key}.stdout", 0, 100)
        folder.prune(Limits(), time.time() + 31 * DAY_S)
        assert os.listdir(tmp_path / NAME) == []

    asyncio.run(scenario())


def test_the_end_of_a_job_waits_for_its_copy_only_while_the_backlog_is_long(folder, tmp_path):
    async def scenario():
        jobs, home_answers = tmp_path / "jobs", threading.Event()
        with ThreadPoolExecutor(1) as threads:
            threads.submit(home_answers.wait, 30)
            worker = copier.Copier(jobs, folder, threads)
            running = asyncio.create_task(worker.run())
            await worker.add(ended(jobs, 0, b"short"))
            large = asyncio.create_task(worker.add(copy := ended(jobs, 1, b"x" * (backlog.BEHIND_BYTES + 1))))
            await asyncio.sleep(0)
            assert not large.done()
            home_answers.set()
            await large
            assert folder.read(f"{copy.key}.stdout", backlog.BEHIND_BYTES, 9) == b"x"
            running.cancel()

    asyncio.run(scenario())


def test_a_running_jobs_output_is_saved_when_it_is_new_and_the_final_copy_replaces_that(tmp_path, monkeypatch):
    async def scenario():
        jobs, home = tmp_path / "jobs", tmp_path / "demo" / "home-alice"
        home.mkdir(parents=True)
        monkeypatch.setattr(saved_output, "GRID_FILES", tmp_path)
        live = {}
        for index, volumes in enumerate((None, {"data": "rw"})):
            key = ended(jobs, index, b"so far\n").key
            (jobs / key / folders.UNSAVED).unlink()
            live[key] = RunningAttempt(key[:-2], 1, "alice", "demo", "", "sim", False, True, False, 0.0, volumes=volumes)
        accounts = SimpleNamespace(uid_for=lambda *_: os.getuid())
        output = saved_output.SavedOutput(
            SimpleNamespace(live=live, paths=SimpleNamespace(jobs=jobs), accounts=accounts), has_files=True
        )

        async def saved_after(wait_s):
            output._look(time.monotonic() + wait_s)
            await asyncio.gather(*output._copying.values())
            return {path.name: path.stat().st_size for path in home.glob(f"{NAME}/*")}

        plain, _confined = live
        name = f"{plain}.stdout"
        assert await saved_after(0) == {}, "a short task costs nothing"
        assert await saved_after(interim.FIRST_S) == {f"{name}.interim": 7}
        (home / NAME / f"{name}.interim").unlink()
        assert await saved_after(interim.EVERY_S) == {}, "there is nothing new"
        (jobs / plain / "spool" / "stdout").write_bytes(b"so far\nmore\n")
        assert await saved_after(0) == {}
        assert await saved_after(interim.EVERY_S) == {f"{name}.interim": 12}
        await output.ended(live[plain], Cause.EXITED)
        await all_saved(jobs)
        assert os.listdir(home / NAME) == [name]
        output.close()

    asyncio.run(scenario())


def test_output_without_a_copy_does_not_give_way_to_newer_output():
    found = [folders.Folder(name, -at, True, 1, name == "unsaved") for at, name in enumerate(["new", "saved", "unsaved"])]
    assert folders.superfluous(found, 0.0, keep_max=1) == ["saved"]
