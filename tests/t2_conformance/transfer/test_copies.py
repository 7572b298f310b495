"""Copies of a folder, with the real far end as a local process. The tests play the job by writing to the copy."""

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import subprocess
import zlib

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kits import farend
from xtreemos.aem.agent.runs.copies import relocating
from xtreemos.errors import UsageError, XosError
from xtreemos.transfer import guard, wire
from xtreemos.transfer.copies import ignoring, recorded, sending, tree
from xtreemos.transfer.copies.keeper import Keeper
from xtreemos.transfer.copies.receiving import Receiver
from xtreemos.transfer.copies.records import Record, Records
from xtreemos.transfer.copies.syncing import Caller
from xtreemos.transfer.errors import CopyFailed, CopyTooLarge, FarEndMisbehaves

FAR = "from xtreemos.transfer.copies import far, recorded\n"


def contents(folder):
    files = (path for path in folder.rglob("*") if path.is_file() and ".xos" not in path.parts)
    return {str(path.relative_to(folder)): path.read_text().strip() for path in files}


class Pair:
    def __init__(self, top, runner):
        self.top, self.root, self.runner, self.before, self.fars = top, top / "project", runner, "", []
        self.root.mkdir()
        (top / "grid").mkdir()
        self.records = Records(top / "records")
        self.record = self.records.shared(str(self.root))
        self.copy = top / "grid" / tree.TOP / self.record.place
        self.keeper = Keeper(self.records, self.start, lambda _attempts: asyncio.sleep(0, {}))

    async def start(self, _say):
        self.fars.append(await farend.local(self.top / "grid", recorded.MODULES, before=FAR + self.before))
        return self.fars[-1]

    def restart(self, before=""):
        self.runner.run(self.keeper.close())
        self.before = before

    def do(self, step, bytes_max=1 << 30):
        lines = []
        self.runner.run(self.keeper.do("", lambda syncer: step(syncer, Caller(lines.append, bytes_max)), print))
        self.runner.run(self.fars[-1].call("hello"))  # a step does not wait for its last request
        return "\n".join(lines)

    def send(self, script="", **how):
        subprocess.run(["bash", "-ec", script], cwd=self.root, check=True)
        return self.do(lambda syncer, caller: syncer.send(self.records.shared(str(self.root)), caller), **how)

    def job(self, script):
        subprocess.run(["bash", "-ec", script], cwd=self.copy, check=True)

    def fetch(self, script="", back=None, **how):
        if script:
            self.job(script)
        return self.do(lambda syncer, caller: syncer.fetch(self.record.key, caller, back=back), **how)

    def finish(self, key, back=None):
        return self.do(lambda syncer, caller: (syncer.fetch(key, caller, back=back), syncer.retire(key, 1)))


@pytest.fixture
def pair(tmp_path):
    with asyncio.Runner() as runner:
        yield (made := Pair(tmp_path, runner))
        made.restart()


def test_only_changes_travel_in_both_directions(pair):
    line = pair.send("mkdir d v .git; touch v/pyvenv.cfg .env empty; echo a >d/a; seq 400000 >big; ln -s $PWD/big link")
    assert line == "sent 3 files (2.6M); left out .env, .git, v"
    assert os.readlink(pair.copy / "link") == "big"
    assert pair.fetch(r"cp big $'b\xff'; chmod +x $'b\xff'") == "fetched 1 file (2.6M): b?"
    assert os.access(pair.root / "b\udcff", os.X_OK)
    pair.restart()
    assert pair.send("rm -r .env .git v; touch big") == "sent no files"
    assert (pair.copy / "big").stat().st_mtime_ns > (pair.copy / "b\udcff").stat().st_mtime_ns
    assert pair.send("rm -r d empty; echo d >d; mkdir empty; touch empty/x") == "sent 2 files (0.1K); removed from the copy: d/a"
    assert pair.fetch() == ""
    pair.send()
    pair.fetch("rm -r d empty; mkdir d; echo 1 >d/b; echo 2 >empty")
    assert contents(pair.root) == contents(pair.copy)


def test_no_version_of_the_user_is_lost(pair):
    pair.send("for name in both changed removed edited; do echo mine >$name; done")
    for name in ("both", "edited"):
        (pair.root / name).write_text("meanwhile")
    assert "both.from-grid" in pair.fetch("echo job >both; echo job >changed; rm removed edited")
    assert contents(pair.root) == {"both": "meanwhile", "both.from-grid": "job", "changed": "job", "edited": "meanwhile"}
    assert {path.name: path.read_text() for path in pair.root.glob(".xos/old/*/*")} == {"changed": "mine\n", "removed": "mine\n"}
    pair.send()
    assert contents(pair.root) == contents(pair.copy)
    assert (pair.copy / "edited").stat().st_mtime_ns > (pair.copy / "changed").stat().st_mtime_ns


def test_back_selects_results_and_the_others_stay(pair):
    pair.send()
    assert pair.fetch("mkdir d; touch d/a.o d/a.csv", ["*.csv"]) == "fetched 1 file (0.0K): d/a.csv; left in the grid: d/a.o"
    pair.send()
    assert pair.fetch().endswith(": d/a.o")


def test_a_vanished_copy_removes_nothing_and_is_sent_again(pair):
    pair.send("echo a >a")
    shutil.rmtree(pair.copy)
    with pytest.raises(CopyFailed):
        pair.fetch()
    pair.send()
    pair.fetch()
    shutil.rmtree(pair.copy.parent)
    pair.send()
    assert contents(pair.root) == contents(pair.copy) == {"a": "a"}


def test_limits_hold_before_the_work_is_done(pair):
    with pytest.raises(CopyTooLarge):
        pair.send("seq 1000 >a", bytes_max=100)
    assert not pair.copy.exists()
    assert pair.records.remembered(str(pair.root)) is None
    pair.send()
    with pytest.raises(CopyTooLarge):
        pair.fetch("cp a b", bytes_max=100)
    assert pair.send().startswith("fetched 1 file")


def test_a_lost_far_end_is_replaced_and_an_idle_one_ends(pair):
    pair.send()
    pair.fars[0].process.kill()
    assert pair.fetch("touch a").endswith(": a")

    async def idle():
        pair.keeper.release()
        await pair.fars[-1].process.wait()

    pair.runner.run(idle())


def test_a_kill_at_any_step_loses_nothing(pair, monkeypatch):
    steps_left = [1000]

    def dying(real):
        def step(*args, **how):
            steps_left[0] -= 1
            if steps_left[0] < 0:  # so no clean-up works either
                raise CopyFailed("killed")
            return real(*args, **how)

        return step

    monkeypatch.setattr(Records, "save", dying(Records.save))
    monkeypatch.setattr(guard.Folder, "rename", dying(guard.Folder.rename))
    for point in itertools.count():
        pair.send(f"rm -rf * .xos; echo first{point} >a; echo mine >b")
        pair.fetch()
        steps_left[0], wanted = point, {"a": f"first{point}", "b": "mine"}
        with contextlib.suppress(CopyFailed):
            pair.send("echo second >a")
            wanted |= {"b": "job", "c": "job"}
            pair.fetch("echo job >b; echo job >c")
            break
        steps_left[0] = 1000
        pair.send(f"echo first{point} >a")
        assert contents(pair.root) == contents(pair.copy) == wanted
        assert "mine\n" in [path.read_text() for path in pair.root.rglob("b")]
    assert point > 4


def test_a_frozen_folder_is_sent_as_it_was_and_its_copy_expires(pair):
    pair.send("echo a >a; echo b >b")
    pair.job("echo other >b")
    own = msgspec.structs.replace(pair.record, key=(key := "job-" + "0" * 16), name=key)
    with contextlib.closing(guard.Folder(own.root)) as folder:
        sending.freeze(folder, tree.Rules(), pair.records.frozen(key), 100)
    (pair.root / "a").write_text("later")
    pair.do(lambda syncer, caller: syncer.send_own(own, caller))
    pair.restart()
    copy = pair.top / "grid" / tree.TOP / own.place
    assert contents(copy) == {"a": "a", "b": "b"}
    os.utime(copy.with_name(".keep"), (0, 0))
    assert pair.do(lambda syncer, caller: caller.say(*syncer.link.call("copy.expired", days_max=9).head["names"])) == key
    pair.finish(key)
    assert not copy.parent.exists()


def test_a_hostile_far_end_neither_reads_nor_changes_anything_outside_the_folder(pair):
    outside = pair.top / "outside"
    outside.mkdir()
    (outside / "key").write_text("secret")
    pair.send("ln -s ../outside out; ln -s ../outside/key key; echo secret >.env; mkdir v; touch v/pyvenv.cfg")
    paths = ["../outside/key", f"{outside}/key", "out/key", "out/new", ".GIT/hooks/x", "a/.envrc", ".vscode/tasks.json"]
    paths += [".xosignore", ".xos/old/x", ".SSH/config", ".env", "v/x.pth", "\x1b[2J/../x", "n" * 300]
    heads = [{"kind": kind, "path": path, "target": "x"} for path in paths for kind in ("gone", "same", "file", "folder", "link")]
    heads += [{"kind": "link", "path": "new", "target": target} for target in ("../outside", str(outside), "out/key", "key", ".")]
    heads += [{"kind": "file", "path": "key", "mode": 0o6777}]
    pair.restart(f"recorded.RecordedCopy.changes = lambda *_, **__: map(far.Frame, {heads!r})")
    assert "\x1b" not in pair.fetch()
    pair.send()
    assert contents(outside) == {"key": "secret"}
    assert contents(pair.root) == {".env": "secret", "key": "", "v/pyvenv.cfg": ""}
    assert sorted(os.listdir(pair.root)) == [".env", ".xos", "key", "out", "v"]
    assert (pair.root / "key").lstat().st_mode == 0o100755
    assert "secret" not in contents(pair.copy).values()


@pytest.mark.parametrize(
    ("head", "error"), [({"kind": "chunk", "path": "a"}, CopyTooLarge), ({"kind": "read", "path": "../a"}, FarEndMisbehaves)]
)
def test_a_hostile_far_end_does_not_fill_the_disk(pair, head, error):
    pair.restart(
        f"recorded.RecordedCopy.changes = lambda *_, **__: iter(lambda: far.Frame({head}, {zlib.compress(bytes(5 << 20))}), 0)"
    )
    pair.send()
    with pytest.raises(error):
        pair.fetch(bytes_max=1 << 18)
    assert sum(path.stat().st_size for path in pair.root.rglob("*") if path.is_file()) < 10


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_xosignore_is_read_as_windows_saves_it(tmp_path, encoding):
    (tmp_path / ".xosignore").write_bytes("*.key \r\n# c:\\x\r\n./data/\t\r\nM\u00fcll\r\n!.env\r\n".encode(encoding))
    (tmp_path / "data").mkdir()
    for name in ("a.key", "Mu\u0308ll", ".env", "kept"):
        (tmp_path / name).touch()
    assert set(tree.scan(str(tmp_path), ignoring.rules_of(str(tmp_path)))[0]) == {".env", "kept"}
    (tmp_path / ".xosignore").write_bytes("\r\ndata\\private".encode(encoding))
    with pytest.raises(UsageError, match=r"\.xosignore:2"):
        ignoring.rules_of(str(tmp_path))


@pytest.mark.parametrize(
    ("lines", "sent"),
    [
        ("* !*/ !*.py", "a.py src/b.py src/d/c.py"),
        ("/* *.key !/src", "src/b.py src/d/c.py"),
        ("* !src/ !src/**", "src/b.py src/d/c.py src/x.key"),
        ("* !src/ !src/**/ !c.py !src/.env", "src/d/c.py src/.env"),
        ("src/** !src/b.py *.key", "a.py src/b.py"),
    ],
)
def test_an_exception_in_xosignore_sends_no_more_than_in_git_and_no_unnamed_secret(tmp_path, lines, sent):
    for name in ("a.py", "src/b.py", "src/d/c.py", "src/x.key", "src/.env", "src/id_rsa", ".ssh/id.py", "two\nlines/y.key"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / ".xosignore").write_text(lines.replace(" ", "\n"))
    found, _left = tree.scan(str(tmp_path), ignoring.rules_of(str(tmp_path)))
    assert {path for path in found if (tmp_path / path).is_file()} == set(sent.split())


def test_a_job_cannot_change_the_rules_through_a_linked_xosignore(pair):
    pair.send("echo key >.gitignore; ln -s .gitignore .xosignore; echo secret | tee key .env")
    pair.fetch("echo '!.env' >.gitignore")
    pair.send()
    assert "secret" not in contents(pair.copy).values()
    with pytest.raises(UsageError, match="further link"):
        pair.send("ln -s .gitignore between; ln -sf between .xosignore")


def test_an_xosignore_in_a_subfolder_is_not_passed_over(pair):
    with pytest.raises(UsageError, match=r"sub/\.xosignore"):
        pair.send("mkdir sub; echo key | tee sub/key sub/.xosignore")
    assert not pair.copy.exists()


def submitted(pair):
    own = msgspec.structs.replace(pair.record, key=(key := "job-" + "0" * 16), name=key, rows={})
    pair.do(lambda syncer, caller: syncer.send_own(own, caller))
    return key, pair.top / "grid" / tree.TOP / own.place


def test_a_late_result_stays_older_than_a_source_that_was_edited_and_sent_meanwhile(pair):
    pair.send("echo one >in")
    key, copy = submitted(pair)
    pair.send("echo two >in; touch -d '1 minute' in")
    (copy / "out").write_text("ONE")
    pair.do(lambda syncer, caller: syncer.fetch(key, caller))
    pair.send()
    assert (pair.copy / "in").stat().st_mtime_ns > (pair.copy / "out").stat().st_mtime_ns


def test_a_copy_with_an_unfetched_result_stays_however_many_caches_it_has(pair):
    pair.restart("far.LEFT_MAX = 1")
    key, copy = submitted(pair)
    (copy / "__pycache__").mkdir()
    (copy / "model").touch()
    pair.finish(key, back=["*.csv"])
    assert (copy / "model").exists()


def test_a_copy_stays_if_its_job_has_written_beside_it(pair):
    key, copy = submitted(pair)
    copy.with_name("up").touch()
    assert pair.finish(key) == "left in the grid: ../up"
    assert copy.with_name("up").exists()
    assert pair.records.load(key).has_more


def test_tidying_the_copy_removes_nothing_here_and_a_result_that_a_job_removes_is_backed_up(pair):
    pair.send("mkdir d; echo source >d/a")
    pair.fetch("echo week >result")
    pair.job("rm -r d result")
    pair.send()
    assert pair.fetch() == ""
    assert contents(pair.root) == contents(pair.copy) == {"d/a": "source", "result": "week"}
    pair.send()
    pair.fetch("echo month >later")
    pair.send()
    pair.fetch("rm later")
    assert [path.read_text() for path in pair.root.glob(".xos/old/*/later")] == ["month\n"]


def test_a_record_of_release_0_3_with_an_interrupted_sending_is_continued(pair):
    pair.send("echo mine >a; echo same >b")
    pair.restart()
    held = json.loads((path := pair.records.folder / f"{pair.record.key}.json").read_text())
    held["rows"] = {name: ["?", "", 0, False] for name in "ab"}
    path.write_text(json.dumps({name: value for name, value in held.items() if name not in ("inputs_ns", "job", "inode")}))
    pair.job("echo job >a")
    pair.send()
    assert contents(pair.root) == contents(pair.copy) == {"a": "mine", "a.from-grid": "job", "b": "same"}


def test_an_unreadable_result_does_not_hold_up_the_others(pair):
    pair.send()
    assert pair.fetch("touch a b; mkdir d; chmod 0 b d").endswith(": a; left in the grid: b, d")


def test_only_paths_in_the_folder_are_rewritten():
    assert relocating.moved("/p -I/p/x a=/p:/p2 /x/p http://p '/p'", "/p", "/c") == "/c -I/c/x a=/c:/p2 /x/p http://p '/c'"


PATHS = st.lists(st.sampled_from(["a", "b", "a", "out", "..", ".", ".git", ""]) | st.text(max_size=2), max_size=3).map("/".join)
KINDS = st.sampled_from(["gone", "folder", "link", "chunk", "file", "same", "left"])


@pytest.mark.soak(case="laptop-copy")
@pytest.mark.timeout(900)
@settings(max_examples=1000, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    st.lists(st.fixed_dictionaries({"kind": KINDS, "path": PATHS, "target": PATHS, "mode": st.integers()})), st.binary(), st.text()
)
def test_fuzzed_answers_stay_in_the_folder(tmp_path, heads, raw, line):
    shutil.rmtree(root := tmp_path / "in", ignore_errors=True)
    root.mkdir()
    (root / "out").symlink_to(tmp_path)
    with contextlib.suppress(FarEndMisbehaves):
        wire.answer_of(raw)
    with contextlib.suppress(UsageError):
        ignoring.patterns(line, "")
    receiver = Receiver(Record(key="k", root=str(root), name="k"), tree.Rules(), bytes_max=1000, removes=True)
    with contextlib.closing(receiver), contextlib.suppress(XosError, OSError):
        receiver.run([*map(wire.Frame, heads), wire.Frame({"kind": "chunk", "path": "a"}, raw)])
    assert os.listdir(tmp_path) == ["in"]
    assert all(os.path.realpath(path).startswith(str(root)) for path in root.rglob("*") if path != root / "out")
