"""The names, the folder and the ssh destinations of a personal grid."""

import fcntl
import json
import sys
import tempfile
import time
from pathlib import Path

import pytest

from xtreemos.errors import UsageError
from xtreemos.foundation.rootless.bundles import plain_order
from xtreemos.node.personal import hosts, jobs
from xtreemos.node.personal.state import Host, Places, label_for, user_for
from xtreemos.node.rootless import life
from xtreemos.node.rootless.settings import is_personal_grid


@pytest.mark.parametrize(
    ("host", "label"), [("anna@GPU_1.example.org", "gpu-1"), ("192.0.2.7", "192-0-2-7"), ("x" * 60, "x" * 27), ("", "node")]
)
def test_every_host_has_a_label(host, label):
    assert label_for(host) == label


def test_an_account_that_cannot_name_a_member_is_me():
    assert list(map(user_for, ("anna", "root", "Anna.Smith", "1000"))) == ["anna", "me", "me", "me"]


@pytest.mark.parametrize("text", ["", "-oProxyCommand=true", "a b", "a;b", "a\n"])
def test_a_destination_is_no_option_or_command(text):
    with pytest.raises(UsageError):
        hosts.check_destination(text)


def test_the_record_of_release_0_5_lends_no_gpu(tmp_path):
    host = {"destination": "far", "label": "far", "python": "/p", "folder": "/f", "software": "", "identity": ""}
    stored = {
        "format": 1,
        "user": "me",
        "password": "x",
        "label": "box",
        "port": 20000,
        "nodes": 1,
        "hosts": [host],
        "is_founded": True,
    }
    tmp_path.chmod(0o700)
    Places(tmp_path).record.write_text(json.dumps(stored))
    record = Places(tmp_path).load()
    assert (record.hosts[0].label, record.lends_gpus) == ("far", False)


def test_a_machine_reports_any_number_of_gpus_and_one_with_older_software_is_refused(monkeypatch):
    host = Host(destination="far", label="far", python="/p", folder="/f")
    cards = [{"uuid": f"GPU-{number:036}", "number": number} for number in range(8)]
    monkeypatch.setattr(hosts, "_command", lambda *_: ["printf", "Welcome\\n%s", json.dumps(cards)])
    assert [card.number for card in hosts.lend(host, "all").gpus] == list(range(8))
    monkeypatch.setattr(hosts, "_command", lambda *_: [sys.executable, "-c", "{}['lend']"])
    with pytest.raises(UsageError, match="too old"):
        hosts.lend(host, "all")


def test_an_ordinary_vo_may_be_named_personal():
    assert is_personal_grid("personal", ["127.0.0.1:20000"])
    assert not is_personal_grid("personal", ["127.0.0.1:7601"])


def test_a_personal_grid_takes_only_a_private_and_empty_folder():
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # the path must be short
        folder = Path(name)
        (folder / "link").symlink_to(folder)
        (folder / "open").mkdir(mode=0o755)
        for place, why in ((folder, "other files"), (folder / "link", "mode 700"), (folder / "open", "mode 700")):
            with pytest.raises(UsageError, match=why):
                Places(place).create()
        assert {path.name for path in folder.iterdir()} == {"link", "open"}


def test_a_plain_process_finds_the_script_of_a_notification():
    process = {"args": ["init", "--", "python3", "/run/xos/app/notice.py"], "env": []}
    mounts = [{"type": "bind", "destination": "/run/xos/app", "source": "/node/app"}]
    assert plain_order({"process": process, "mounts": mounts}).endswith(b"\0/node/app/notice.py\0")


def test_search_paths_lose_what_another_account_could_create(tmp_path):
    tmp_path.chmod(0o1777)
    (tmp_path / "mine").mkdir(mode=0o700)
    (tmp_path / "mine/link").symlink_to("../absent")
    good, bad = f"/usr/bin:bin:{tmp_path}/mine/bin", f"{tmp_path}/absent/bin:{tmp_path}/mine/link/bin"
    assert jobs.without_plantable({"PATH": f"{bad}:{good}", "LD_LIBRARY_PATH": bad, "A": bad}) == {"PATH": good, "A": bad}


def test_removal_leaves_files_that_are_not_the_grids(tmp_path):
    for name in ("personal.json", "grid.json", "lock", "thesis"):
        (tmp_path / name).touch()
    Places(tmp_path).delete()
    assert not Places(tmp_path).delete_folder()
    assert [one.name for one in tmp_path.iterdir()] == ["thesis"]


def test_removal_waits_until_nfs_has_deleted_the_closed_lock_file(tmp_path, monkeypatch):
    (renamed := tmp_path / ".nfs0000000000001").touch()
    monkeypatch.setattr(time, "sleep", lambda _seconds: renamed.unlink())
    assert Places(tmp_path).delete_folder()
    assert not tmp_path.exists()


def test_a_grid_that_another_machine_runs_from_a_shared_home_is_left_alone(tmp_path):
    paths = Places(tmp_path).core
    paths.run.mkdir(parents=True)
    (paths.run / "boot_id").write_text("of another machine")
    (pids := paths.run / "pids.json").write_text("{}")
    with (paths.run / "supervise.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(UsageError, match="another machine"):
            life.running_supervisor(paths)
    assert pids.exists()
    assert (life.running_supervisor(paths), pids.exists()) == (None, False)
