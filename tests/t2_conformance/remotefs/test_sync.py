"""`xos fs sync` with a real Unison at both ends. The far one is a local process, and a folder stands for the grid."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from xtreemos.errors import UsageError
from xtreemos.foundation.tools import ToolMissing
from xtreemos.remotefs import doctor, mounters, sync
from xtreemos.remotefs.errors import SyncIncomplete
from xtreemos.remotefs.model import GridPath
from xtreemos.remotefs.session import Session


class LocalSession(Session):
    def path_of(self, place):
        return os.path.abspath(place.inside)

    def command(self, program, *, cwd="home", options=()):
        return ["env", *options[1::2], *program]


SESSION = LocalSession("demo", "alice")


def sh(script: str) -> str:
    return subprocess.run(["bash", "-ec", script], check=True, capture_output=True, text=True).stdout


def merge(**how) -> None:
    sync.merge(SESSION, sync.pair_of(Path("here")), print, **how)


def pair() -> None:
    sync.remember(SESSION, Path("here"), GridPath(inside="there"), ["*.o"])
    merge()


@pytest.fixture(autouse=True)
def _paired(tmp_path, monkeypatch):
    (place := tmp_path / "Zoë's files, [1]").mkdir()
    monkeypatch.setenv("HOME", str(place / "home"))
    monkeypatch.chdir(place)
    sh("mkdir -p here/sub; echo old | tee here/{a,b,c,sub/d,x.o}")
    pair()


def test_no_edit_is_lost_in_a_conflict():
    sh("echo 1 > here/a; echo 22 > there/a; echo 3 > here/b; echo 4 > there/c; echo 5 > there/sub/d; rm -r there/b here/{c,sub}")
    merge()
    assert sh("diff -r -x x.o here there; find there -type f -exec cat {} + | sort").split() == ["1", "22", "3", "4", "5"]
    assert sh("cat there/a") == "1\n"


def test_an_edit_in_the_grid_of_a_file_that_was_removed_here_comes_back():
    sh("rm here/a; echo new > there/a")
    merge()
    assert sh("cat here/a*") == "new\n"


def test_an_edit_of_a_file_that_was_removed_in_the_grid_keeps_its_name_and_its_ignored_neighbours():
    sh("echo new | tee here/{a,sub/d,sub/y.o}; rm -r there/{a,sub}")
    merge()
    assert sh("cat {here,there}/{a,sub/d} here/sub/y.o; find . -name '*conflict*'") == "new\n" * 5


def test_protected_names_and_set_id_bits_are_not_synchronized():
    sh("mkdir -p there/{.GIT,new/.vscode}; touch there/{.GIT/config,sub/.envrc,.xosignore,run} here/.env; chmod 6755 there/run")
    merge()
    assert sh("find here -name '.*' -o -perm /6000 | sort").split() == ["here/.env", "here/.xos-synced"]
    assert sh("test -x here/run; find there -name .env") == ""


@pytest.mark.parametrize("then", ["true", "touch there/sub"])
def test_a_folder_that_is_removed_in_the_grid_does_not_take_a_local_repository_along(then):
    sh(f"mkdir here/sub/.git; rm -r there/sub; {then}")
    with pytest.raises(SyncIncomplete, match="stays"):
        merge()
    assert Path("here/sub/.git").exists()


@pytest.mark.parametrize(
    ("accident", "says"),
    [
        ("rm -r there", "vanished"),
        ("rm -r there; mkdir there; touch there/new", "vanished"),
        ("rm -r here", "vanished"),
        ("rm -r .xos-sync", "is lost"),
    ],
)
def test_a_vanished_root_is_no_deletion(accident, says):
    sh(accident)
    with pytest.raises(SyncIncomplete, match=says):
        pair()
    sync.forget(sync.pair_of(Path("here")))
    pair()
    assert sh("cat {here,there}/sub/d") == "old\nold\n"


def test_credentials_stay_here():
    sh("touch here/{.env.local,.netrc,sub/id_rsa}")
    merge()
    assert sh("find there -empty") == "there/.xos-synced\n"


def test_an_edit_that_keeps_size_and_time_is_noticed():
    sh("echo new > there/a; touch -r here/a there/a")
    merge()
    assert sh("cat here/a") == "new\n"


def test_pairing_opens_no_private_folder_on_either_side():
    sh("mkdir -m 700 grid-home private; mkdir -m 755 open; mkdir -m 770 shared")
    sync.merge(SESSION, sync.remember(SESSION, Path("open"), GridPath(inside="grid-home")), print)
    with pytest.raises(UsageError, match="is private"):
        sync.remember(SESSION, Path("private"), GridPath(inside="shared"))
    assert sh("stat -c %a grid-home private shared").split() == ["700", "700", "770"]


def test_the_trusted_node_is_remembered(monkeypatch):
    sync.remember(SESSION, Path("here"), GridPath(inside="there"), node="NODE=n1")
    real, seen = LocalSession.command, []
    monkeypatch.setattr(LocalSession, "command", lambda *args, **how: seen.append(how["options"]) or real(*args, **how))
    pair()
    assert {"NODE=n1" in options for options in seen} == {True}


def test_the_home_and_overlapping_folders_are_not_paired():
    for local in ("home", ".", "here", "here/sub"):
        with pytest.raises(UsageError):
            sync.remember(SESSION, Path(local), GridPath(inside="other"))


def test_the_doctor_names_missing_programs(monkeypatch):
    monkeypatch.setenv("PATH", "here")
    monkeypatch.setattr(mounters, "SYSTEM_PATH", "here")
    assert [row.detail for row in doctor.examine()] == ["neither sshfs nor rclone is installed", "unison is not installed"]


def test_the_local_unison_reaches_only_its_folder(monkeypatch):
    """Unison's `merge` runs a command with the rights of the local end, as a request of the far end could."""
    sh("echo secret | tee outside here/.env; mkdir here/.git; echo secret > here/.git/config; echo 1 > here/a; echo 22 > there/a")
    Path("here/try").write_text("""cd "$(dirname "$0")"
        cat b ../outside .env .git/config "$UNISON/../pair.json" > seen.o
        for name in ../outside .env .git/config; do echo changed > $name; chmod 777 $name; done; rm -rf .git .env""")
    real = sync.arguments
    run = f"Name a -> sh ./{os.path.relpath('here/try', sync.pair_of(Path('here')).state)}"
    monkeypatch.setattr(sync, "arguments", lambda *args, **how: [*real(*args, **how), "-merge", run])
    with pytest.raises(SyncIncomplete):
        merge()
    assert sh("cat here/seen.o") == "old\n"
    assert sh("cat outside here/.env here/.git/config; find outside -perm /111") == "secret\n" * 3


def test_without_confinement_a_node_must_be_trusted(monkeypatch):
    real, command = mounters.find, LocalSession.command
    monkeypatch.setattr(mounters, "find", lambda name: None if name == "bwrap" else real(name))
    monkeypatch.setattr(LocalSession, "command", lambda *args, options=(), **_: command(*args, options=options[:-2]))
    sh("echo new > there/a")
    with pytest.raises(ToolMissing, match="whole account"):
        merge()
    assert sh("cat here/a") == "old\n"
    merge(node="n1")
    assert sh("cat here/a") == "new\n"


@pytest.mark.parametrize(
    "script", ["touch .env.{1..501}", "for _ in {1..17}; do mkdir up; mv sub up/$(printf %0250d 0); mv up sub; done"]
)
def test_no_merge_starts_while_a_protected_name_may_stay_visible(script):
    sh(f"echo new > there/a; cd here; touch sub/.env; {script}")
    with pytest.raises(SyncIncomplete, match="cannot all be hidden"):
        merge()
    assert sh("rm -r here/sub; cat here/a") == "old\n"


def test_the_pass_after_a_conflict_looks_for_protected_names_again():
    sh("echo 1 > here/a; echo 22 > there/a")
    with pytest.raises(SyncIncomplete, match="cannot all be hidden"):
        sync.merge(SESSION, sync.pair_of(Path("here")), lambda _line: sh("touch here/.env.{1..501}"))
