"""`xos fs sync` with a real Unison at both ends. The far one is a local process, and a folder stands for the grid."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import subprocess
from pathlib import Path

import pytest

from kits import sqlite
from kits.versions import IGNORED, Versions, files_in, seeds
from xtreemos.errors import PermissionRefused, UsageError
from xtreemos.foundation.tools import ToolMissing
from xtreemos.remotefs import doctor, mounters, sync, unisontext
from xtreemos.remotefs.errors import SyncIncomplete
from xtreemos.remotefs.model import GridPath
from xtreemos.remotefs.session import Session

pytestmark = pytest.mark.needs("unison", "a working bwrap")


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


def test_a_refusal_keeps_its_exit_code_and_names_another_way(monkeypatch):
    monkeypatch.setattr(LocalSession, "command", lambda *_, **__: ["sh", "-c", "echo 'xos: no budget' >&2; exit 77"])
    with pytest.raises(PermissionRefused) as refusal:
        merge()
    assert refusal.value.line().startswith("no budget; to fetch your files, use `xos fs cp`")


def test_no_edit_is_lost_in_a_conflict():
    sh("echo 1 > here/a; echo 22 > there/a; echo 3 > here/b; echo 4 > there/c; echo 5 > there/sub/d; rm -r there/b here/{c,sub}")
    merge()
    assert sh("diff -r -x x.o -x .xos here there; find there/* -type f -exec cat {} + | sort").split() == ["1", "22", "3", "4", "5"]
    assert sh("cat there/a") == "1\n"


def test_an_edit_in_the_grid_of_a_file_that_was_removed_here_comes_back():
    sh("rm here/a; echo new > there/a")
    merge()
    assert sh("cat here/a*") == "new\n"


def test_an_edit_of_a_file_that_was_removed_in_the_grid_keeps_its_name_and_its_ignored_neighbours():
    sh("echo new | tee here/{a,sub/d,sub/y.o}; rm -r there/{a,sub}")
    merge()
    assert sh("cat {here,there}/{a,sub/d} here/sub/y.o; find . -name '*conflict*'") == "new\n" * 5


@pytest.mark.parametrize(("changing", "other"), [("here", "there"), ("there", "here")])
def test_a_merge_removes_only_what_the_other_side_has_had_and_keeps_a_backup(changing, other, capsys):
    sh(f"cd {other}; mkdir -m 700 gone file; echo only | tee {{sub,gone,file}}/w.o; echo old >.dot")
    merge()
    sh(f"cd {changing}; mv sub run1; rm -r gone file a; echo new | tee .dot file")
    sh(f"cd {other}; mkdir -p .xos/old/expired; touch -d '31 days ago' .xos/old/expired")
    merge()
    assert sh(f"cd {other}; cat {{run1,gone,.xos/rescued/*/file}}/w.o .xos/old/*/{{a,.dot,sub/d}}") == "only\n" * 3 + "old\n" * 3
    assert sh(f"cd {other}; test ! -e sub; stat -c %a gone .xos/old/*") == "700\n700\n"
    assert "gone/w.o, run1/w.o" in capsys.readouterr().out


@pytest.mark.parametrize("difference", ["echo 2 >cfg", "echo 1 >more", "rm cfg"])
def test_ignored_files_do_not_move_into_a_similar_folder(difference):
    sh("mkdir -p here/run1/src; cd here/run1; echo 1 | tee cfg src/same")
    merge()
    sh(
        f"touch there/run1/{{,src/}}res.o; cd here; cp -a run1 run2; cd run2; {difference}; touch -cr ../run1/cfg cfg; rm -r ../run1"
    )
    merge()
    assert sh("find there -name res.o | sort") == "there/run1/res.o\nthere/run1/src/res.o\n"


@pytest.mark.parametrize("ignore", [[], ["*-wal", "*-shm"]])
def test_a_database_and_its_logs_conflict_as_one(ignore):
    sync.remember(SESSION, Path("here"), GridPath(inside="there"), ignore)
    for name in ("x.db", "-é y.db"):
        sqlite.commit(Path("here", name), 0)
    merge()
    for name, is_killed_here in (("x.db", False), ("-é y.db", True)):
        sqlite.commit(Path("here", name), 1, is_killed=is_killed_here)
        sqlite.commit(Path("there", name), 2, is_killed=not is_killed_here)
    merge()
    assert [sqlite.rows(Path(path)) for path in ("here/x.db", "there/x.db", "here/-é y.db")] == [[0, 1]] * 3
    assert [sqlite.rows(path) for path in Path("there" if ignore else "here").glob("*conflict*.db")] == [[0, 2]] * 2


def test_a_job_that_has_a_replaced_file_open_writes_to_the_backup():
    with Path("there/sub/d").open("a") as file:
        sh("echo note >>here/sub/d")
        merge()
        file.write("result\n")
    assert sh("cat there/sub/d there/.xos/old/*/sub/d; find there -name '.xos-part*'").split() == ["old", "note", "old", "result"]


def test_a_result_that_lacks_an_earlier_edit_of_the_other_side_is_named(capsys):
    sh("echo edit | tee here/{a,b}")
    merge()
    assert "stale" not in capsys.readouterr().out
    sh("echo again >here/a; touch -d '1 minute' there/{out,out.o}")
    merge()
    assert "there: out, out.o, written without the earlier change of a;" in capsys.readouterr().out


def test_patterns_mean_the_same_to_us_as_to_unison():
    patterns = ["*.o", "{x,y{1,2}}.t?t", "/sub/*.log", "[k-m]z", "[!a]q", "*/tmp", "a+b"]
    sh("cd here; mkdir .d; touch {.,sub,.d}/{.h.o,.o,x.txt,y2.tat,y3.txt,e.log,.e.log,lz,nz,aq,bq,.q,tmp,a+b,aab}")
    sync.merge(SESSION, sync.remember(SESSION, Path("here"), GridPath(inside="there"), patterns), print)
    here, there = (files_in(Path(side), (".xos",)).keys() for side in ("here", "there"))
    assert {path for path in here if re.fullmatch(unisontext.regex(patterns), path)} == here - there


@pytest.mark.parametrize("seed", seeds(1))
def test_merges_lose_no_version_that_nobody_has_replaced(seed, monkeypatch):
    """The seeded model: both sides change at random, and some merges are killed. Backups do not count, because they expire."""
    versions, sides, both_ends = Versions(seed), (Path("here"), Path("there")), sync._both_ends
    sync.remember(SESSION, sides[0], GridPath(inside="there"), [IGNORED])

    def until_killed(process, messages):
        for number, line in enumerate(messages):
            versions.story[-1] += f"\n    {line.rstrip()}"
            if number == fatal_line:
                process.kill()
                raise InterruptedError
            yield line

    @contextlib.contextmanager
    def mortal(*args):
        with both_ends(*args) as (process, messages):
            yield process, until_killed(process, messages)

    monkeypatch.setattr(sync, "_both_ends", mortal)
    with versions.reporting():
        is_midway = False
        for _ in range(6):
            for side in versions.random.choices(sides, k=3):
                versions.work(side.name, side)
                if not is_midway:
                    versions.use_database(side.name, side)
            fatal_line, quick = versions.random.randrange(50), versions.random.random() < 0.2
            versions.story.append(f"merge, {quick=}, {fatal_line=}")
            try:
                merge(quick=quick)
            except (InterruptedError, SyncIncomplete):
                with (sync.pair_of(sides[0]).state / "lock").open() as lock:
                    fcntl.flock(lock, fcntl.LOCK_EX)  # Unison has ended
                versions.check(*sides, is_midway=(is_midway := True))
            else:
                is_midway = False
                versions.check(*sides, hidden=("old", ".xos-part", ".unison"))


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


@pytest.mark.parametrize("place", ["{}held", "{}other", ".xos/old/expired"])
def test_a_protected_name_outlives_a_move_of_its_folder_among_the_backups(place):
    place = place.format(sync.pair_of(Path("here")).staging)
    sh(f"echo new >there/a; cd here; mkdir -p {place}/.git; echo only >{place}/.git/config; touch -d '31 days ago' {place}")
    merge()
    assert sh("cat here/.xos/*/*/.git/config") == "only\n"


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


def test_the_unauthenticated_nfs_server_of_rclone_is_used_only_on_request(monkeypatch):
    programs = {"rclone": "/bin/true", "mount_nfs": "/bin/true"}
    monkeypatch.setattr(mounters, "find", programs.get)
    with pytest.raises(mounters.ToolMissing, match="every account") as refused:
        mounters.choose()
    assert "--with rclone" in refused.value.hint
    assert mounters.choose("rclone") == "rclone-nfs"
    programs["sshfs"] = "/bin/true"
    assert mounters.choose() == "sshfs"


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
