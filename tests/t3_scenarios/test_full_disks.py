"""A disk that others have filled to the last byte."""

import contextlib
import json
import os
import signal
import subprocess
from random import Random

import pytest

from kits.grid import until
from kits.mrc import ALICE, FILE, ROOT
from xtreemos.node.supervisor import supervise
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import VolumeRecord
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.store.database import LmdbKv, open_store
from xtreemos.xtreemfs.mrc.store.disk import FolderDisk
from xtreemos.xtreemfs.osd.marks import LmdbTable, encode_time, fence_row, gone_row

pytestmark = [pytest.mark.root, pytest.mark.skipif(os.geteuid() != 0, reason="needs root to mount a small disk")]


@pytest.fixture
def disk(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=80m", "tmpfs", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", "-l", tmp_path], check=True)


def fill(disk):
    with (disk / "others").open("wb", buffering=0) as others, contextlib.suppress(OSError):
        while others.write(bytes(1 << 20)):
            pass
    assert os.statvfs(disk).f_bavail == 0


@pytest.mark.integrity
def test_an_osd_notes_fences_and_deletions_on_a_full_disk(disk):
    table = LmdbTable(disk / "marks")
    fill(disk)
    for first in range(0, 50_000, 500):
        table.commit({fence_row(ino): b"fence" for ino in range(first, first + 500)})
        table.commit({gone_row(ino): encode_time(1) for ino in range(first, first + 500)})
    table.close()
    table = LmdbTable(disk / "marks")  # as after a restart
    table.commit({fence_row(ino): None for ino in range(50_000)})
    assert not list(table.scan(b"f"))
    table.close()


@pytest.mark.integrity
def test_an_mrc_commits_what_it_has_taken_on_a_full_disk(disk):
    kv = LmdbKv(disk / "db")
    fill(disk)
    for first in range(0, 50_000, 5_000):
        for number in range(first, first + 5_000):
            kv.put(number.to_bytes(8, "big"), b"lease")
        kv.commit()
    kv.close()
    kv = LmdbKv(disk / "db")  # as after a restart
    assert all(kv.get(number.to_bytes(8, "big")) == b"lease" for number in range(50_000))
    kv.close()


@pytest.mark.log_warnings("no space")
def test_an_mrc_removes_files_on_a_full_disk(disk):
    names = [b"%0240d" % number for number in range(15_000)]
    with pytest.MonkeyPatch.context() as roomy:
        roomy.setattr(FolderDisk, "free_bytes", lambda _disk: 1 << 40)
        store = open_store(disk)
        store.execute(do.MakeVolume(VolumeRecord(name="vol", id=1, mrc="n1", owner="alice"), 0o777, 0, 0, 1))
        for name in names:
            store.execute(do.Create(ALICE, ROOT, name, FILE | 0o644, 0, 5))
        store.commit()
    store.look_at_room()
    fill(disk)
    Random(1).shuffle(names)
    for name in names:
        store.execute(do.Unlink(ALICE, ROOT, name, 6))
    with pytest.raises(FsError) as refused:
        store.execute(do.Unlink(ALICE, ROOT, names[0], 6))
    assert refused.value.code == "ENOENT"
    store.close()


def test_a_supervisor_goes_on_and_starts_services_anew_though_neither_its_log_nor_its_list_can_be_written(disk, tmp_path_factory):
    folder = tmp_path_factory.mktemp("services")
    script = f"echo $$ >> {folder}/pids; exec sleep 600"
    (folder / "services.json").write_text(json.dumps([{"name": "s", "argv": ["sh", "-c", script]}]))
    words, env = supervise.command(str(folder / "services.json"), str(disk), str(disk))
    (disk / "supervise.log").write_bytes(bytes(4096))  # its next line needs room
    started = lambda: [int(line) for line in (folder / "pids").read_text().split()] if (folder / "pids").exists() else []  # noqa: E731
    with (disk / "supervise.log").open("ab") as log:
        supervisor = subprocess.Popen(words, env={**os.environ, **env}, stdout=subprocess.DEVNULL, stderr=log)
    try:
        [first] = until(started, "the service runs")
        fill(disk)
        os.kill(first, signal.SIGKILL)
        until(lambda: len(started()) == 2, "it runs again")
        (disk / "others").unlink()
        supervisor.send_signal(signal.SIGHUP)
        until(lambda: supervise.read_pids(str(disk)).get("s", {}).get("pid") == started()[1], "the list is true again")
    finally:
        supervisor.terminate()
        assert supervisor.wait(30) == 0
