"""A seeded model: a job works beside a bystander, while it is migrated, saved and restored at random.

The job uses /tmp, SQLite, git, a shared log, an open input and read-only folders. Its user may edit the input or add to those folders.
The user may also run `git status`, lock the job's results, or be about to use its lock files. The job may start children.
The job's result equals the undisturbed one, or its restore is refused and changes no file. The bystander never notices any of that.
"""

from __future__ import annotations

import json
import os
import random
from collections.abc import Callable

import pytest

from kits.grid import Grid, until

pytestmark = [pytest.mark.integrity, pytest.mark.timeout(600)]

SEEDS = int(os.environ.get("XOS_UNDISTURBED_SEEDS", "10"))
WORK = r"""
import json, os, sqlite3, subprocess, sys, time
from pathlib import Path
who, store, verb = sys.argv[1:]
tmp = Path("/tmp", Path.cwd().name)  # the job and the bystander begin on different nodes, and use the same names
source = open("input", "rb", buffering=0)
def git(*words):
    return subprocess.check_output(["git", "-C", store, "-c", "user.name=a", "-c", "user.email=a@b", *words], text=True)
def step(number, wait=lambda: None):
    row, db = f"{who}{number}", sqlite3.connect(f"{store}.db")
    if store == "shared":
        wait()
    db.execute("create table if not exists t(row)")
    db.execute("insert into t values (?)", [row])
    wait()  # with its own database, the job is saved inside a transaction
    db.commit(), db.close(), tmp.mkdir(exist_ok=True)
    for path in (tmp / str(number), "log", f"{store}/{who}"):
        with open(path, "a") as file:
            print(row, file=file)
    (tmp / str(number)).rename(tmp / str(number + 1))
    git("add", who), git("commit", "-qm", row)
    publish = "mkdir -p $0.w/sub; cat >$0.w/sub/read; chmod -R a-w $0.w/sub; mv $0.w out.$0"
    subprocess.run(["sh", "-ec", publish, row], input=source.read(1), check=True)
    mark = "mkdir dir.$0; mkdir -p pool.$0; flock lock.$0 true; test ! -e done.$0; touch done.$0"
    subprocess.run(["sh", "-ec", mark, row], check=True)
    if os.path.exists(f"spawn.{row}"):
        subprocess.run(["xos", "run", "-n", "--", "sh", "-c", f"echo {row} >>children"], check=True)
def wait():
    Path("at").write_text(str(number))
    while not os.path.exists(f"allow.{number}"):
        time.sleep(0.05)
if verb.isdigit():
    sys.exit(step(int(verb)))
for number in range(1000 * (verb == "loop")):
    step(number, wait)
    if os.path.exists(f"last.{number}"):
        break
git("fsck", "--full")
db = sqlite3.connect(f"{store}.db")
assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
found = {"db": [row for (row,) in db.execute("select * from t")], "git": git("log", "--reverse", "--format=%s").split()}
found["log"] = list(dict.fromkeys(Path("log").read_text().split()))  # a restored job may append a line twice
found = {kind: [row for row in rows if row.startswith(who)] for kind, rows in found.items()}
found["out"] = {str(path): path.read_text() for path in Path().glob(f"out.{who}*/**/read")}
print(json.dumps(found | {"tmp": {path.name: path.read_text().split() for path in tmp.iterdir()}}))
"""
LISTING = "find . -printf '%p %m\\n' -type f -exec md5sum {} + | sort"


def undisturbed(who: str, steps: int) -> dict:
    rows = [f"{who}{number}" for number in range(steps)]
    return {"db": rows, "git": rows, "log": rows, "tmp": {str(steps): rows}, "out": {f"out.{row}/sub/read": "a" for row in rows}}


class Scene:
    """The job and the bystander. `store` names the job's database and repository; the bystander's are `shared`."""

    def __init__(self, grid: Grid, store: str, *, is_thorough: bool) -> None:
        self.grid, self.store, self.folder = grid, store, grid.out("mktemp -dp ~").strip()
        self.steps = self.others_steps = 0
        self.is_refused, self.is_thorough, self.after_restore = False, is_thorough, "true"
        self.out("cat >work.py; git init -q --template= own; git init -q --template= shared", stdin=WORK.encode())
        self.out("head -c 1100000 /dev/zero | tr '\\0' a >input")  # too large to go into a checkpoint
        self.job = self.out(f"xos sub --node n2 -- python3 work.py job {store} loop").strip()
        assert self._keeps_running()
        self.save()

    def out(self, script: str, **how) -> str:
        return self.grid.out(f"set -e; cd {self.folder}; {script}", timeout_s=100, **how)

    def _keeps_running(self) -> bool:
        """Wait until the job has done the allowed steps, or has ended."""

        def has_caught_up():
            return self.out("cat at || true") == str(self.steps)

        until(lambda: has_caught_up() or self.job not in self.out("xos ps"), "the job's next step", 100)
        return has_caught_up()

    def _allow(self) -> None:
        self.out(f"touch allow.{self.steps}")
        self.steps += 1

    def step(self) -> None:
        self._allow()
        assert self._keeps_running(), self.out(f"xos logs {self.job} 2>&1")

    def bystander(self) -> None:
        self.out(f"xos run -n --node n1 -- python3 work.py other shared {self.others_steps}")
        self.others_steps += 1

    def move(self) -> None:
        self.out(f"xos migrate {self.job}")

    def save(self) -> None:
        self.saved, self.others_steps_then = self.out(f"xos checkpoint {self.job}").strip(), self.others_steps
        self.steps_then = self.steps

    def _meddle(self, node: str, change: str, repair: str, reason: str) -> None:
        self.out(change)
        before = self.out(LISTING)
        assert reason in self.out(f"timeout 60 xos wait $(xos restart --node {node} {self.saved}) 2>&1 || true")
        assert self.out(LISTING) == before
        self.out(repair)

    def edit_input(self, node: str) -> None:
        self._meddle(node, "sed -i.old y/a/b/ input", "mv input.old input", "/input has changed since the checkpoint")

    def add_notes(self, node: str) -> None:
        if self.steps > self.steps_then:
            notes = f"out.job{self.steps_then}/notes"
            self._meddle(node, f"echo mine >{notes}", f"mv {notes} .", "another program")

    def fill_folder(self, node: str) -> None:
        if self.steps > self.steps_then:
            notes = f"dir.job{self.steps_then}/notes"
            self._meddle(node, f"echo mine >{notes}", f"mv {notes} .", "in a directory that the job made")

    def lock_marker(self, node: str) -> None:
        """This refusal may pass, so the job waits in the queue."""
        if self.steps > self.steps_then and self.is_thorough:
            finish, before = self._hold(f"exec 9<done.job{self.steps_then}; flock 9", "true"), self.out(LISTING)
            job = self.out(f"xos restart --node {node} {self.saved}").strip()
            until(lambda: "another program uses" in self.out(f"xos ps --why {job}"), "the refusal", 100)
            self.out(f"xos kill {job}; xos wait {job} || true; {finish}")
            assert self.out(LISTING) == before

    def look(self, _node: str) -> None:
        self.out("git -C own status")

    def open_new_paths(self, _node: str) -> None:
        """The bystander locks and fills them only after the restore."""
        if self.steps > self.steps_then:
            row = f"job{self.steps_then}"
            first = f"exec 8<own.db 9<lock.{row}; flock 8; cd pool.{row}"
            self.after_restore = self._hold(first, f"flock 9; test /dev/fd/9 -ef ../lock.{row}; echo mine >theirs")

    def _hold(self, first: str, then: str) -> str:
        """Start a bystander that runs `first`. Return the command that lets it run `then`, and fails if that fails."""
        gate = self.out("mktemp -dp ~").strip()
        script = f"{first}; touch {gate}/ready; until [ -e {gate}/go ]; do sleep 0.2; done; {then}"
        job = self.out(f"xos sub --node n1 -- sh -ec '{script}'").strip()
        until(lambda: self.out(f"ls {gate}"), "the bystander's start", 100)
        return f"touch {gate}/go; xos wait {job}"

    def restore(self, node: str, meddling: list[Callable[[str], None]]) -> None:
        self.out(f"xos kill {self.job}; xos wait {self.job} || true")
        for meddle in meddling:
            meddle(node)
        self._allow()
        before = self.out(LISTING)
        self.job = self.out(f"xos restart --node {node} {self.saved}").strip()
        self.is_refused = not self._keeps_running()
        self.out(self.after_restore)
        self.after_restore = "true"
        if self.is_refused:
            assert "both the job and another program have changed" in self.out(f"xos wait {self.job} 2>&1 || true")
            assert (self.store, self.others_steps > self.others_steps_then) == ("shared", True), "nobody has built on its changes"
            assert self.out(LISTING) == before
        else:
            assert f"job {self.job} still runs" in self.out(f"xos restart {self.saved} 2>&1 || true")

    def check(self) -> None:
        if not self.is_refused:
            said = self.out(
                f"touch spawn.job{self.steps} last.{self.steps} allow.{self.steps}; xos wait {self.job}; xos logs {self.job}"
            )
            assert json.loads(said) == undisturbed("job", self.steps + 1)
            self._meddle("n2", "true", f"test $(cat children) = job{self.steps}", "has started child jobs")
        self.bystander()
        said = self.out("xos run -n --node n1 -- python3 work.py other shared report")
        assert json.loads(said) == undisturbed("other", self.others_steps)


def play(grid: Grid, seed: int, store: str, rounds: int) -> None:
    chance = random.Random(seed)
    try:
        scene = Scene(grid, store, is_thorough=rounds > 1)
        for _round in range(rounds):
            for action in chance.sample([scene.step, scene.step, scene.bystander, scene.move, scene.save], 5):
                print(action.__name__)
                action()
            meddling = chance.sample([scene.edit_input, scene.add_notes, scene.fill_folder, scene.lock_marker, scene.look], 5)
            scene.restore(chance.choice(("n1", "n2")), [*meddling, scene.open_new_paths] if store == "own" else [])
            print("refused" if scene.is_refused else "restored")
            if scene.is_refused:
                break
        scene.check()
    finally:
        grid.kill_all()
        grid.out("for one in $(xos checkpoint | awk 'NR>1 {print $1}'); do xos checkpoint --remove $one; done")


@pytest.mark.parametrize("store", [pytest.param("own", marks=pytest.mark.soak(case="slow-tests")), "shared"])
def test_a_disturbed_job_gives_the_undisturbed_result_or_is_refused_and_the_bystander_notices_nothing(grid, store):
    play(grid, 3, store, rounds=1)  # with this seed, both work between the checkpoint and the restore


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(SEEDS))
def test_the_same_with_many_seeds_and_restores(grid, seed):
    play(grid, seed, ("own", "shared")[seed % 2], rounds=4)
