"""A job's files go back to a moment, on real mounts: what it has changed, and nothing else."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import fcntl
import itertools
import os
import random
import shlex
import signal
import threading
import time

import pytest

from instruments.fsgrid import wait_for
from kits.fsgrid import lose_power, on_mounts, power_grid
from kits.membermounts import ALICE, BOB, Groups, two_nodes
from xtreemos.errors import XosError
from xtreemos.names import job_id
from xtreemos.node.checkpoint.rollback import input_versions, writer_exclusion
from xtreemos.node.checkpoint.rollback.restore_points import RestorePoints
from xtreemos.node.checkpoint.rollback.undo import FilesCannotGoBack, Terms
from xtreemos.node.volumes.checkpoint_volume import acting_as, folder_of
from xtreemos.xtreemfs.client.jobs.rollback_segment import SMALL_BYTES, FilesNotKept
from xtreemos.xtreemfs.rollback.authorship import CLAIM_NS, Activity
from xtreemos.xtreemfs.rollback.undo_records import COPIED_BYTES, UndoRecord, line_of, notes_in

pytestmark = [*on_mounts(timeout_s=120), pytest.mark.integrity]

LISTING = """
import os, stat, zlib
def show(folder):
    for path in sorted(one.path for one in os.scandir(folder)):
        found = os.lstat(path)
        mode, needed = found.st_mode, 0o500 if stat.S_ISDIR(found.st_mode) else 0o400
        if needed & ~mode:
            os.chmod(path, mode | needed)
        about = (found.st_size, found.st_mtime_ns, zlib.crc32(open(path, "rb").read())) if stat.S_ISREG(mode) else ()
        print(path, stat.filemode(mode), os.readlink(path) if stat.S_ISLNK(mode) else "", *about)
        if stat.S_ISDIR(mode):
            show(path)
        if needed & ~mode:
            os.chmod(path, mode)
show(".")
"""
SEEDS = int(os.environ.get("XOS_MOMENT_SEEDS", "1"))
_numbers = itertools.count()


@pytest.fixture(scope="module")
def nodes():
    with two_nodes() as both:
        yield both


class Job:
    """A job of alice that works in a folder of its own. Each restart is on the other node."""

    def __init__(self, nodes, groups, volume="home-alice"):
        self.nodes, self.groups, self.attempt = nodes, groups, 1
        self.id = f"j{next(_numbers)}"
        self.below = f"{volume}/{self.id}"
        groups.sh(self.node.top, f"mkdir {self.below}", job=self.name)

    @property
    def node(self):
        return self.nodes[(self.attempt - 1) % 2]

    @property
    def name(self):
        return f"{self.id}.{self.attempt}"

    def does(self, script):
        return self.groups.sh(self.node.top / self.below, script, job=self.name)

    def other(self, script):
        """Another program of alice."""
        return self.groups.sh(self.node.top / self.below, script)

    def far(self, script):
        """Another program of alice, on the other node."""
        return self.groups.sh(self.nodes[self.attempt % 2].top / self.below, script)

    def start(self, *argv):
        """Start a program that says when it is ready, and when it has done what a line asks for."""
        process = self.groups.start(self.node.top / self.below, *argv, job=self.name)
        process.stdout.readline()

        def step():
            print(file=process.stdin, flush=True)
            assert process.stdout.readline()

        return step

    def files(self):
        return self.other(f"python3 -Sc {shlex.quote(LISTING)}")

    def inputs(self):
        return input_versions.read_by(ALICE, self.groups.pids(self.name), ())

    def take(self, name=""):
        return asyncio.run(RestorePoints(self.node.paths).take(ALICE, self.name, self.groups.pids(self.name), name=name))

    def go_back(self, moment, **how):
        self.groups.kill(self.name)
        RestorePoints(self.node.paths).forget(self.name)
        self.attempt += 1
        self.does("true")
        # A restore has read its image from this volume before it rolls back.
        wait_for(lambda: asyncio.run(folder_of(self.node.paths, ALICE, make=False)), "the volume of checkpoints")
        return asyncio.run(RestorePoints(self.node.paths).go_back(ALICE, moment, self.name, Terms(**how)))

    def refuses(self, moment, reason, **how):
        """Check that a rollback is refused and changes nothing; return the hint."""
        before = self.files()
        with pytest.raises(FilesCannotGoBack, match=reason) as refusal:
            self.go_back(moment, **how)
        assert self.files() == before
        return refusal.value.hint

    def bystander(self, first, then=":", whose=ALICE):
        """Run `first` in a shell outside the job. Return a function that runs `then` there, and returns its output."""
        shell = self.groups.start(self.node.top / self.below, "sh", "-ec", f"{first}; echo; read _; {then}", whose=whose)
        assert shell.stdout.readline()
        return lambda: shell.communicate("\n")[0]

    def drop(self, moment):
        asyncio.run(RestorePoints(self.node.paths).drop(ALICE, moment))

    def kept(self, script):
        """Run a script in alice's volume of checkpoints."""
        return self.groups.sh(self.node.top / "checkpoints-alice", script)

    def notes(self):
        return list(notes_in(self.kept("cat moments/*/*.notes").encode().splitlines()))

    def snapshots(self):
        return [
            row["name"]
            for row in self.node.ask("snapshots", name="home-alice")["snapshots"]
            if row["name"].startswith("checkpoint-")
        ]


@pytest.fixture
def job(nodes):
    with contextlib.closing(Groups()) as groups:
        one = Job(nodes, groups)
        yield one
        groups.sh(one.node.top, "rm -rf checkpoints-alice/moments")
    assert [node.mount.ask("fs.status")["bugs"] for node in nodes] == [0, 0]


def test_only_children_that_were_started_since_its_moment_refuse_a_rollback(job):
    before = job.take()
    asyncio.run(RestorePoints(job.node.paths).note_child(ALICE, job.name))
    assert job.go_back(job.take()) == []
    job.does("echo 1 > f")
    job.refuses(before, "has started child jobs")
    job.refuses(before, "without --repeatable-children")
    assert "may run twice" in job.go_back(before, repeatable_children=True)[-1]
    assert "may run twice" in job.go_back(before, force=True)[-1]


@pytest.mark.guard
def test_the_volume_of_checkpoints_is_made_once_and_is_nobody_elses(nodes):
    paths = nodes[0].paths
    assert asyncio.run(folder_of(paths, BOB, make=False)) is None
    with pytest.raises(XosError, match="reserved for a member called bob"):
        nodes[0].ask("mkvol", name="checkpoints-bob")
    folder = asyncio.run(folder_of(paths, ALICE, make=True))
    assert folder == asyncio.run(folder_of(paths, ALICE, make=True)) == nodes[0].top / "checkpoints-alice"
    with acting_as(ALICE):
        (folder / "mine").write_text("secret")
    with acting_as(BOB), pytest.raises(PermissionError):
        (folder / "mine").read_text()


@pytest.mark.story
def test_what_the_job_has_changed_goes_back_and_is_kept_aside_and_what_others_have_changed_stays(job):
    job.does(
        "echo 1 > log; echo a > gone; echo b > moved; echo c > saved; mkdir -p d/e; echo f > d/e/f; ln -s log link; echo one > thesis"
    )
    job.does("echo h > hard; mkdir old; echo o > old/o; mkfifo pipe")
    moment = job.take()
    job.other("echo two >> thesis; echo new > chapter")
    then = job.files()
    job.does("""for i in 2 3; do echo $i >> log; done; rm gone pipe; mv moved there; echo d > saved.new; mv saved.new saved; mv d e; echo g > e/e/f
                ln -sf gone link; chmod 600 there; mkdir -p obj/sub; echo o > obj/sub/a.o; ln hard soft; echo i > soft; rm -r old; mkdir old""")
    said = job.go_back(moment)
    assert job.files() == then
    assert len(said) == 1
    assert said[0].endswith(
        f"as they were at the checkpoint; what was written since is in {job.node.top}/checkpoints-alice/replaced/{job.name}"
    )
    assert job.kept(f"cd replaced/{job.name}/{job.below}; cat log.from-byte-2 saved obj/sub/a.o") == "2\n3\nd\no\n"
    assert job.go_back(moment) == []
    assert job.files() == then


def stored(nodes, word):
    """Return the machines on whose disks a word is in the clear."""
    disks = nodes[0].paths.dir.parent.glob("disk-*")
    return {disk.name for disk in disks for path in disk.rglob("*") if path.is_file() and word in path.read_bytes()}


@pytest.fixture
def confined(nodes, job):
    """A job in a volume that only n1 may store. Its user's checkpoints have a copy on n2."""
    name = f"med{next(_numbers)}"
    nodes[0].ask("mkvol", name=name, policy={"disks": "node==n1"})
    wait_for((nodes[1].top / name).exists, "the volume on the other node")
    return Job(nodes, job.groups, name)


def test_checkpoints_and_restarts_put_no_byte_or_name_of_a_volume_outside_its_disks(nodes, confined):
    job = confined
    job.does("seq -f MEDICAL%g 200000 > PATIENT; echo MEDICAL > log; ln -s PATIENT link; echo ORDINARY > ../../home-alice/plain")
    moment, then = job.take(), job.files()
    job.does("echo MEDICAL-new > PATIENT; echo MEDICAL-more >> log; rm link; echo MEDICAL-2 > PATIENT2; rm ../../home-alice/plain")
    later, since = job.take(), job.files()
    said, aside = job.go_back(moment), f".replaced-{job.name}"
    assert job.files() == then
    assert said[0].endswith(f"what was written since is in {(job.node.top / job.below).parent}/{aside}")
    job.go_back(later)
    assert job.files() == since
    assert job.other(f"cd ../{aside}/{job.id}; cat PATIENT log.from-byte-8 PATIENT2") == "MEDICAL-new\nMEDICAL-more\nMEDICAL-2\n"
    assert stored(nodes, b"ORDINARY") == {"disk-n1", "disk-n2"}, "old bytes of other volumes are found where they are"
    assert stored(nodes, b"MEDICAL") == {"disk-n1"}
    for name in (b"PATIENT", base64.b64encode(b"PATIENT")):
        assert not stored(nodes, name)
    job.drop(moment)
    job.drop(later)
    assert job.kept("ls moments") == ""


def test_checkpoints_and_restarts_store_no_plain_byte_of_an_encrypted_volume(nodes, job):
    name = f"sealed{next(_numbers)}"
    nodes[0].ask("mkvol", name=name, policy={"encrypt": True})
    wait_for((nodes[1].top / name).exists, "the volume on the other node")
    job = Job(nodes, job.groups, name)
    job.does("seq -f CLASSIFIED%g 200000 > dossier; echo CLASSIFIED > log; echo EVERYDAY > ../../home-alice/everyday")
    moment, then = job.take(), job.files()
    job.does("echo CLASSIFIED-new > dossier; echo CLASSIFIED-more >> log; rm ../../home-alice/everyday")
    job.go_back(moment)
    assert job.files() == then
    assert job.other(f"cat ../.replaced-{job.name}/{job.id}/dossier") == "CLASSIFIED-new\n"
    assert stored(nodes, b"EVERYDAY"), "old bytes of other volumes are found"
    assert not stored(nodes, b"CLASSIFIED")
    job.drop(moment)


def test_a_large_file_of_a_volume_with_disks_goes_back_from_a_snapshot_that_goes_with_the_moment(confined):
    job, volume = confined, confined.below.partition("/")[0]
    job.does(f"truncate -s {COPIED_BYTES + 1} large")
    moment, then = job.take(), job.files()
    job.does("echo x > large")
    job.drop(job.take())
    assert len(job.node.ask("snapshots", name=volume)["snapshots"]) == 1
    job.go_back(moment)
    assert job.files() == then
    job.drop(moment)
    assert job.node.ask("snapshots", name=volume)["snapshots"] == []


def test_a_restart_that_cannot_keep_a_file_in_its_volume_or_decrypt_a_note_is_refused(confined):
    job = confined
    job.does("echo 1 > f; mkdir a; echo 1 > a/first")
    moment = job.take()
    job.does("echo 2 > f; echo 2 > a/first")
    job.other("chmod 500 . ..")
    with pytest.raises(FilesCannotGoBack, match="f cannot be kept before it is replaced: its volume has --disks"):
        job.go_back(moment)
    assert job.other("cat a/first f; chmod 700 .") == "2\n2\n"
    job.go_back(moment)
    assert job.other(f"cat f .replaced-{job.name}/f") == "1\n2\n"

    job.does("echo 3 > f")
    first = job.kept("ls moments/*/*.notes").split()[0]
    with acting_as(ALICE):
        os.removexattr(job.node.top / "checkpoints-alice" / first, "user.xos.key")
    with pytest.raises(FilesCannotGoBack, match="cannot be decrypted: it or its key is damaged"):
        job.go_back(moment)
    assert job.other("cat f") == "3\n"


def test_a_folder_that_the_job_has_only_created_stays_for_the_files_of_its_siblings(job):
    moment = job.take()
    job.does("mkdir -p results/all results/own; chmod g+w results; echo 1 > results/part; mv results/part results/mine")
    job.far("mkdir -p results/all; echo 2 > results/all/theirs")
    job.take()
    for _restore in range(2):
        assert any("other programs have put files there" in line for line in job.go_back(moment))
        assert job.other("find results").split() == ["results", "results/all", "results/all/theirs"]


@pytest.mark.parametrize("publish", ["mv", "cp -r"])
def test_a_folder_that_the_job_has_put_into_place_refuses_the_rollback_while_it_has_files_of_others(job, publish):
    moment = job.take()
    job.does(f"mkdir -p w/sub logs __pycache__; echo 1 > w/mine; {publish} w final; echo 1 >> logs/all")
    job.other("for f in final/sub/theirs logs/all __pycache__/x; do echo 2 >> $f; done")
    since = job.files()
    with pytest.raises(FilesCannotGoBack, match="/final/sub/theirs in a directory that the job made"):
        job.go_back(moment)
    assert job.files() == since
    assert any("/final was made after the checkpoint, and stays" in line for line in job.go_back(moment, force=True))
    assert job.other("ls final; mv final/sub/theirs .") == "sub\n"
    job.go_back(moment)
    assert job.other("echo *") == "__pycache__ logs theirs\n"


def test_a_renamed_file_that_another_program_has_taken_refuses_the_rollback_whatever_has_its_old_place(job):
    job.does("mkdir d; echo 0 > d/f; echo 0 > state")
    moment = job.take()
    job.does("mv d/f f; rmdir d; mv state old; echo 1 > state")
    job.other("rm f old")
    with pytest.raises(FilesCannotGoBack, match="/d/f and 1 more since"):
        job.go_back(moment)


def test_modes_that_the_job_has_set_hinder_no_rollback_and_those_of_the_user_refuse_it_whole(job):
    job.does(
        "mkdir -p old/sub cache/v1 z; for f in old/sub/f cache/v1/f secret; do echo 0 > $f; done; chmod -R a-w cache; chmod 0 secret"
    )
    moment, then = job.take(), job.files()
    job.does("""mkdir -p new/sub; for f in new/sub/f old/sub/f z/log; do echo 1 >> $f; done; chmod 0 */sub/f */sub; chmod 555 new old
                chmod -R u+w cache; rm -rf cache/v1 secret; mkdir cache/v2; echo 1 > cache/v2/f; chmod -R a-w cache""")
    job.other("chmod 555 z")
    since = job.files()
    with pytest.raises(FilesCannotGoBack, match="/z': Permission denied"):
        job.go_back(moment)
    assert job.files() == since
    job.other("chmod u+w z")
    job.go_back(moment)
    assert job.files() == then


READER = """
import ctypes, mmap, os
kept = [open(name) for name in ("d/read", "removed", "rewritten")]
ctypes.CDLL(None).mmap(None, 1, mmap.PROT_READ, mmap.MAP_PRIVATE, fd := os.open("mapped", os.O_RDONLY), None)
os.close(fd), print(flush=True), input()
"""


def test_an_open_input_that_another_program_has_changed_refuses_the_rollback_and_the_jobs_own_changes_do_not(job):
    job.does("mkdir d; for f in d/read removed rewritten mapped; do echo 0 > $f; done")
    job.start("python3", "-c", READER)
    read, moment = job.inputs(), job.take()
    assert len(read) == 4
    job.does("mv d e; rm removed; echo 1 > rewritten; touch mapped")
    job.go_back(moment, inputs=read)
    job.does("echo 1 > new")
    job.far("echo 1 1<> mapped; cp -p d/read copy; mv copy d/read")
    with pytest.raises(FilesCannotGoBack, match="has changed since the checkpoint, and the job has it open"):
        job.go_back(moment, inputs=read)
    assert job.other("cat new") == "1\n"
    assert sum("reads on in the present file" in line for line in job.go_back(moment, inputs=read, force=True)) == 2


def test_of_two_restarts_that_have_seen_the_same_last_job_only_one_goes_on(job):
    moment, (here, there) = job.take(), (RestorePoints(node.paths) for node in job.nodes)
    first, second, late = (job_id(os.urandom(8)) for _job in range(3))
    assert asyncio.run(there.last_restored(ALICE, moment)) == (0, "")
    for generation, winner in enumerate((first, second), 1):
        for node in (here, there):
            asyncio.run(node.claim(ALICE, moment, winner, generation))
        with pytest.raises(FilesCannotGoBack, match=f"job {winner} was restored meanwhile"):
            asyncio.run(there.claim(ALICE, moment, late, 1))
        assert asyncio.run(there.last_restored(ALICE, job.take())) == (generation, winner)


def test_files_that_other_programs_have_written_to_are_left_as_they_are_and_the_user_is_told(job):
    job.does("for f in between after near open own; do echo 0 > $f; done; mkdir .cache")
    step = job.start("sh", "-c", "exec 3>> open; while echo; read _; do echo A >&3; done")
    moment = job.take()
    step()
    job.does("touch made; for f in between after near made own; do echo A >> $f; done; echo A > new; mv new .cache/x")
    job.far("for f in between after made open; do echo B >> $f; done; echo B > other; mv other .cache/x")
    job.other("echo B >> near")
    job.does("echo A >> between; echo A >> near; echo A >> own")
    said = job.go_back(moment)
    assert job.other("for f in * .cache/x; do echo $f $(cat $f); done").splitlines() == [
        "after 0 A B", "between 0 A B A", "made A B", "near 0 A B A", "open 0 A B", "own 0", ".cache/x B",
    ]  # fmt: skip
    spared = sorted(line.partition(" is not rolled back, because another program")[0].rpartition("/")[2] for line in said[1:])
    assert spared == ["after", "between", "made", "near", "open", "x"]
    job.far("echo B >> own")
    job.go_back(moment)
    assert job.other("cat own") == "0\nB\n", "the first rollback's truncation is no change of the job"


def test_if_others_have_built_on_the_changes_of_a_job_nothing_goes_back_unless_that_is_forced(job):
    job.does("for f in inplace replaced rotated open taken own; do echo 0 > $f; done; mkdir out")
    job.start("sh", "-c", "exec 3<> open; echo; read _")
    moment = job.take()
    job.does("echo A >> inplace; echo A 1<> inplace; echo A > new; mv new replaced; mv rotated rotated.1; echo A >> rotated")
    job.does("echo A > own; echo A > made; mv taken given; mv out old; mkdir out")
    job.far("for f in inplace rotated open made out/f; do echo B >> $f; done; echo B > other; mv other replaced; rm given")
    since = job.files()
    with pytest.raises(FilesCannotGoBack, match=r"another program have changed \S+/inplace and 5 more since"):
        job.go_back(moment)
    assert job.files() == since
    job.go_back(moment, force=True)
    assert job.other("cat inplace replaced rotated open own; test ! -e made") == "0\n" * 5
    assert (
        job.kept(f"cd replaced/{job.name}/{job.below}; echo $(cat inplace made open.* replaced rotated)") == "A A B A B B B A B\n"
    )


def test_a_new_file_whose_later_mtimes_were_lost_with_its_node_is_still_the_jobs(job):
    moment = job.take()
    created_at = job.does(": > new; stat -c %.9Y new; echo A >> new").strip()
    job.far(f"touch -d @{created_at} new")
    job.go_back(moment)
    assert job.files() == ""


@pytest.mark.parametrize("slow", ["record", "lease"])
def test_an_append_that_has_waited_longer_than_its_claim_is_still_the_jobs_if_the_node_then_fails(job, slow):
    job.does("echo 0 > log")
    step = job.start("sh", "-c", "exec 3>> log; while echo; read _; do echo 1 >&3; done")
    moment = job.take()

    def is_recorded(note):
        return note.activity is not None and any(run.last_ns == mtime_ns for run in note.activity.runs)

    def append():
        step()
        return int(job.other("stat -c %.9Y log").replace(".", ""))

    def wait_for_last_record():
        wait_for(lambda: any(map(is_recorded, found := job.notes())) and not found[-1].activity.until_ns, "the end of the claim")

    mtime_ns = append()
    wait_for_last_record()
    if slow == "lease":
        job.far("cat log")
    for process in job.node.grid.osds if slow == "record" else [job.nodes[1].mount]:
        process.pause()
        threading.Timer(CLAIM_NS / 10**9 + 0.5, process.resume).start()
    mtime_ns = append()
    wait_for_last_record()

    before = itertools.takewhile(lambda note: not is_recorded(note), job.notes())
    job.kept(f"truncate -s {sum(len(line_of(note)) for note in before)} moments/*/*.notes")  # as if the node had failed here
    said = job.go_back(moment)
    assert job.other("cat log") == "0\n", said


def test_the_version_of_another_program_counts_even_if_the_job_has_replaced_it_again(job):
    update = "(cat results; echo {}) > new; mv new results".format
    job.does(": > results")
    moment = job.take()
    job.does(update("A"))
    job.far(update("B"))
    job.does(update("A"))
    with pytest.raises(FilesCannotGoBack, match="/results since the checkpoint"):
        job.go_back(moment)
    assert job.other("cat results") == "A\nB\nA\n"


TRANSACTION = """
import sqlite3, sys
db = sqlite3.connect("db")
db.execute("create table if not exists t(who)")
db.execute("insert into t values (?)", sys.argv[1:])
print(flush=True), input(), db.commit(), print(flush=True)
"""


def test_a_rollback_sees_the_open_transaction_of_another_program_and_never_undoes_its_row(job):
    commit = job.start("python3", "-c", TRANSACTION, "job")
    moment = job.take()
    commit()
    other = job.groups.start(job.node.top / job.below, "python3", "-c", TRANSACTION, "other")
    other.stdout.readline()
    with acting_as(ALICE), contextlib.ExitStack() as held:
        assert writer_exclusion.keep_out(held, [db := bytes(job.node.top / job.below / "db")], wait_s=0, heeds_flock=bool) == db
    other.communicate("\n")
    since = job.files()
    with pytest.raises(FilesCannotGoBack, match="/db since the checkpoint"):
        job.go_back(moment)
    assert job.files() == since


def test_a_new_lock_file_stays_while_another_program_holds_the_lock(job):
    moment = job.take()
    job.does("mkdir -p d; flock d/bsd true; : > posix; flock free true; echo 1 > pid")
    holder = "import fcntl; fcntl.lockf(8, fcntl.LOCK_EX); print(flush=True); input()"
    other = job.groups.start(job.node.top / job.below, "sh", "-c", f"exec 8> posix; flock -s d/bsd python3 -c '{holder}'")
    other.stdout.readline()
    with acting_as(ALICE), contextlib.ExitStack() as held:
        fcntl.flock(held.enter_context((pid := job.node.top / job.below / "pid").open()), fcntl.LOCK_EX)
        assert writer_exclusion.keep_out(held, [bytes(pid)], wait_s=0, heeds_flock=bool) == bytes(pid)
    assert sum("another program uses it" in line for line in job.go_back(moment)) == 2
    assert job.does("flock -n d/bsd echo stolen || echo *") == "d posix\n"
    other.communicate("\n")


def test_new_empty_files_and_folders_stay_for_a_program_that_has_only_opened_them(job):
    moment = job.take()
    job.does("flock lock true; : > later; : >> log; : > watched; mkdir -p cwd held unused")
    job.groups.start(job.node.top / job.below, "tail", "-vf", "watched").stdout.readline()
    then = "flock 9; flock -n ../lock echo stolen || echo B | tee f /dev/fd/6/f >&7"
    finish = job.bystander("exec 9< lock 8> later 7>> log 6< held; cd cwd", then)
    for _node in job.nodes:
        job.go_back(moment)
    assert finish() == ""
    assert job.other("echo * $(cat cwd/f held/f log)") == "cwd held later lock log B B B\n"


@pytest.mark.parametrize("make", ["mkdir d", "python3 -Sc 'import os; os.mkdir(\"d\")'"])
def test_a_folder_whose_mkdir_might_fail_a_second_time_never_stays(job, make):
    moment = job.take()
    job.does(make)
    finish = job.bystander("cd d", "echo B > theirs")
    job.refuses(moment, r"another program uses \S+/d,")
    finish()
    assert "move such files away" in job.refuses(moment, "/d/theirs in a directory", is_task=make == "mkdir d")
    if make != "mkdir d":
        assert "and stays" in job.go_back(moment, is_task=True)[0]


def test_a_rollback_does_not_break_the_mkdir_lock_of_another_program(job):
    job.does("mkdir held")
    moment = job.take()
    job.does("mkdir lock; rmdir lock held")
    job.far("mkdir lock held")
    job.refuses(moment, r"another program uses \S+/held and 1 more")
    job.far("rmdir lock held")
    job.go_back(moment)
    assert job.other("ls") == "held\n"


@pytest.mark.guard
def test_the_flock_of_a_reader_neither_blocks_a_rollback_nor_keeps_a_file(job):
    job.does("chmod o+x ..; echo 0 > state; echo 0 > result")
    moment, then = job.take(), job.files()
    job.does("flock state echo 1 > state; echo 1 > result; touch step.done")
    job.bystander("exec 8< state 9< step.done; flock 8; flock 9", whose=BOB)
    job.bystander("exec 8< result; flock 8")
    job.go_back(moment)
    assert job.files() == then
    job.does("chmod o-x ..; touch step.done")
    job.bystander("exec 9< step.done; flock 9")  # the job might lock this file later
    job.refuses(moment, "another program uses")
    job.go_back(moment, force=True)
    assert job.files() == then


def test_git_status_is_no_conflict_but_a_staged_change_is(job):
    commit = "echo {} > f; touch -d 2001-01-01 f; git add f; git -c user.name=a -c user.email=a@b commit -qm.; touch f".format
    look = "was=$(stat -c %i .git/index); git status -s; test $was != $(stat -c %i .git/index)"
    job.does(f"git init -q --template=; {commit(1)}")
    moment = job.take()
    for number in (22, 333):
        job.does(commit(number))
        job.far(look)
    job.go_back(moment)
    assert job.does("git fsck; git status -s; git show :f") == "1\n"
    job.does(commit(22))
    job.far("echo B > theirs; git add theirs")
    job.refuses(moment, "/.git/index since")


def test_the_refusal_after_a_query_of_a_wal_database_leads_to_the_remedy(job):
    run = 'python3 -Sc \'import os, sqlite3; db = sqlite3.connect("db"); db.executescript("{}"); {}\''.format
    job.does(run("pragma journal_mode=wal; create table t(x)", "db.close()"))
    moment, then = job.take(), job.files()
    job.does(run("insert into t values (1)", "os._exit(0)"))
    job.far(run("select * from t", "db.close()"))
    assert job.refuses(moment, "/db since").startswith("use `xos restart --force` if the other programs have only run")
    job.go_back(moment, force=True)
    assert job.files() == then


def test_the_symbolic_link_of_another_program_refuses_the_rollback_and_those_of_the_job_do_not(job):
    job.does("ln -s v0 cur; ln -s v0 same")
    moment, then = job.take(), job.files()
    job.does("mkdir .cache; for f in cur same own .cache/x; do ln -sfn job $f; done; cp -a own copy; touch -h -d 2001-01-01 own")
    job.far("ln -sfn other cur; ln -sfn v0 same; ln -sfn other .cache/x")
    with pytest.raises(FilesCannotGoBack, match="/cur since the checkpoint"):
        job.go_back(moment)
    assert job.go_back(moment, force=True)[1].endswith("/cur was another program's link to 'other'")
    assert job.other("readlink .cache/x; rm -r .cache") == "other\n"
    assert job.files() == then


def test_notes_of_release_0_3_are_judged_by_the_content_of_the_files(job):
    job.does("echo 0 > log; echo 0 > db")
    moment = job.take()
    job.does("echo A >> log; echo A 1<> db")
    job.far("echo B >> log; echo B 1<> db")
    job.kept("""for f in moments/*/*.notes; do sed 's/"rewrites"/"whatever"/' $f > copy; cat copy 1<> $f; done; rm copy""")
    with pytest.raises(FilesCannotGoBack, match=r"changed \S+/db since"):
        job.go_back(moment)


def test_the_claims_of_a_busy_job_leave_out_the_files_that_it_appended_to_earlier(job):
    """If its node failed now, a write of another job to them would not count as this job's."""
    job.does("echo 0 > old")
    job.take()
    job.does("echo A >> old; echo A >> made")
    appended = set(map(int, job.other("stat -c %i old made").split()))

    def are_left_out():
        job.does("echo busy >> own")
        return any(note.activity is not None and appended <= set(note.activity.idle) for note in job.notes())

    wait_for(are_left_out, "a claim without these files")


WRITER = """
import mmap, os, sys
os.ftruncate(fd := os.open("mapped", os.O_RDWR | os.O_CREAT), int(sys.argv[1]))
mapped, plain = mmap.mmap(fd, 0), os.open("plain", os.O_WRONLY | os.O_CREAT)
os.ftruncate(plain, int(sys.argv[1]))
for turn in range(1, 9):
    mapped[5000] = turn
    os.pwrite(plain, bytes([turn]), 5000)
    print(flush=True)
    input()
"""


@pytest.mark.parametrize("size", [10_000, SMALL_BYTES + 1, COPIED_BYTES + 1], ids=["small", "copied", "in a snapshot"])
def test_files_that_are_open_or_mapped_go_back_with_what_only_the_kernel_had(job, size):
    step = job.start("python3", "-c", WRITER, str(size))
    moment = job.take()
    step()
    step()
    assert len(job.snapshots()) == (size > COPIED_BYTES)
    job.go_back(moment)
    assert job.other("for f in mapped plain; do od -An -tu1 -j5000 -N1 $f; done").split() == ["1", "1"]
    job.drop(moment)
    assert job.snapshots() == []
    assert job.kept("ls moments") == ""


def test_a_large_file_that_only_grows_is_not_copied_and_if_somebody_has_replaced_it_nothing_goes_back(job):
    job.does(f"head -c {2 * SMALL_BYTES} /dev/urandom > log")
    moment, then = job.take(), job.files()
    job.does("echo more >> log")
    assert job.kept("cat moments/*/*.bytes") == ""
    job.go_back(moment)
    assert job.files() == then
    job.does("echo more >> log; echo new > new")
    job.other(f"head -c {3 * SMALL_BYTES} /dev/urandom > log")
    spoiled = job.files()
    with pytest.raises(FilesCannotGoBack, match="/log cannot be made as it was at the checkpoint: another program has changed"):
        job.go_back(moment)
    assert job.files() == spoiled


def test_in_the_volume_of_somebody_else_a_large_file_is_copied_and_one_that_the_user_may_not_read_is_not(job):
    job.node.ask("mkvol", BOB, name="bobs", mode=0o777)
    job = Job(job.nodes, job.groups, "bobs")
    job.does(f"chmod 777 .; head -c {COPIED_BYTES + 1} /dev/urandom > large")
    moment, then = job.take(), job.files()
    job.does("rm large")
    job.go_back(moment)
    assert job.files() == then
    job.groups.sh(job.node.top / job.below, "umask 077; echo secret > his; cat his", whose=BOB)
    job.groups.sh(job.node.top / job.below, "echo public > open; cat open", whose=BOB)
    job.does("rm -f open his")
    assert set(job.kept("grep -rhao -e secret -e public moments").split()) == {"public"}
    with pytest.raises(FilesCannotGoBack, match="you could not read it"):
        job.go_back(moment)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGHUP], ids=["killed", "upgraded"])
def test_the_next_mount_process_goes_on_noting_for_a_job_that_is_in_its_folder_with_a_file_open(job, number):
    job.does("mkdir -p a/b; echo 0 > a/b/other")
    step = job.start(
        "sh", "-c", "cd a/b; exec 3> out; echo 0 >&3; while echo; read _; do echo 1 >&3; echo 1 >> other; echo 1 > new; done"
    )
    moment, then = job.take(), job.files()
    job.node.mount.kill_and_restart(number)
    step()
    assert job.files() != then
    job.go_back(moment)
    assert job.files() == then


def test_notes_do_not_pile_up_beside_an_old_checkpoint_and_a_job_goes_on_when_its_last_is_dropped(job):
    job.does("echo 0 > log")
    named, then, last = job.take(), job.files(), None
    for _turn in range(5):
        job.does("echo 1 >> log; echo j > journal; rm journal")
        before, last = last, job.take()
        if before is not None:
            job.drop(before)
    assert job.kept("ls moments/*/*.notes | wc -l") == "2\n"
    job.go_back(named)
    assert job.files() == then
    job.drop(last)
    job.drop(named)
    job.does("echo 2 >> log; touch more")
    assert job.kept("ls moments") == ""
    with pytest.raises(FilesCannotGoBack, match="are gone"):
        job.go_back(named)


def test_a_moment_whose_image_was_never_stored_ends_with_the_restart(job):
    stored = job.take("kept")
    job.does("echo 1 > log")
    job.take("kept")
    job.go_back(stored)
    job.drop(stored)
    assert job.kept("ls moments") == ""


def test_a_full_volume_of_checkpoints_fails_no_change_and_voids_only_the_moments_before_it(job):
    job.does("head -c 300000 /dev/urandom > data")
    moment, between = job.take(), job.take()
    job.kept("rm -rf replaced")
    job.node.ask("setquota", name="checkpoints-alice", bytes_max=100_000, files_max=0)
    try:
        job.does("rm data; echo 1 > new")
    finally:
        job.node.ask("setquota", name="checkpoints-alice", bytes_max=0, files_max=0)
    assert [RestorePoints(job.node.paths).take_gaps() for _look in range(2)] == [{job.name}, set()]
    later, since = job.take(), job.files()
    job.drop(between)
    job.does("echo 2 > new")
    with pytest.raises(FilesCannotGoBack, match="the volume of checkpoints was full"):
        job.go_back(moment)
    job.go_back(later)
    assert job.files() == since
    assert job.go_back(moment, force=True)[0].startswith("warning: not all files can be rolled back")


@pytest.mark.guard
def test_no_link_in_the_volume_of_checkpoints_is_followed(job):
    asyncio.run(folder_of(job.node.paths, ALICE, make=True))
    job.kept(f"rm -rf moments; ln -s ../{job.below} moments")
    with pytest.raises(FilesNotKept, match="nothing can be noted"):
        job.take()
    assert job.files() == ""


def some_changes(chance, count):
    """Return a script of random changes; those that make no sense fail."""

    def path():
        return "/".join(chance.choices("abc", k=chance.choice((1, 1, 2, 2, 3))))

    forms = ["echo {2} >> {0}", "echo {2} > {0}", "mkdir -p {0}", "mkdir -p {0}", "rm -f {0}", "rm -rf {0}", "mv -T {0} {1}", "mv -T {0} {1}", "mv {0} {1}",
             "chmod 7{3}0 {0}", "chmod {3}00 {0}", "chmod -R a-w {0}", "chmod -R u+rwx {0}", "ln -sT none/{2} {0}", "truncate -c -s {3} {0}", "echo {2} 1<> {0}"]  # fmt: skip
    return "; ".join(
        f"{{ {chance.choice(forms).format(path(), path(), chance.random(), chance.randrange(8))}; }} 2>&- || :"
        for _ in range(count)
    )


@pytest.mark.parametrize("seed", range(SEEDS))
def test_after_random_changes_a_job_goes_back_and_forth_between_all_its_moments(job, seed):
    chance, moments = random.Random(seed), {}
    job.does(some_changes(chance, 40))
    for _turn in range(4 if SEEDS == 1 else 8):
        moments[job.take()] = job.files()
        job.does(some_changes(chance, 25))
        if len(moments) > 2:
            job.drop(dropped := chance.choice(list(moments)))
            del moments[dropped]
        if chance.random() < 0.6:
            job.go_back(moment := chance.choice(list(moments)))
            assert job.files() == moments[moment]
            job.does(some_changes(chance, 5))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_beside_a_bystander_a_rollback_is_whole_or_changes_nothing(job, seed):
    chance = random.Random(seed)
    job.does(some_changes(chance, 30))
    for turn in range(3):
        moment, then, theirs = job.take(), job.files().splitlines(), f"theirs{turn}"
        job.does(some_changes(chance, 25))
        folder = chance.choice(sorted(job.other("find . -type d -writable -executable 2>&- || :").split()))
        job.far(f"echo B > {folder}/{theirs}")
        since = job.files()
        try:
            if any("and stays" in line for line in job.go_back(moment)):
                (found,) = (line.split()[0] for line in job.files().splitlines() if theirs in line)
                job.does("chmod -R u+rwx .")
                job.far(f"mv {found} .")
                job.go_back(moment)
        except FilesCannotGoBack:
            assert job.files() == since
            job.far(f"mv {folder}/{theirs} .")
            job.go_back(moment)
        now = job.files().splitlines()
        assert ([line for line in now if theirs not in line], len(now)) == (then, len(then) + 1)


def test_after_a_power_cut_of_all_replicas_only_the_job_that_has_lost_data_gets_no_checkpoint():
    with two_nodes(power_grid) as nodes, contextlib.closing(Groups()) as groups:
        survivor, loser, grid = Job(nodes, groups), Job(nodes, groups), nodes[0].grid
        survivor.does("echo one >kept")
        survivor.start("python3", "-c", "held = open('kept', 'r+'); print(flush=True); input()")
        survivor.take()
        survivor.other("for n in $(seq 40); do echo lost >$n; done")
        loser.does("echo lost >log")
        nodes[0].mount.ask("fs.flush")
        lose_power(grid, *grid.osds)
        survivor.does("echo two >>kept")
        survivor.take()
        survivor.start("python3", "-c", f"log = open('../{loser.id}/log', 'a'); print(flush=True); input()")
        survivor.does("echo three >>kept")
        survivor.take()
        for _again in range(2):
            with pytest.raises(XosError, match="Input/output error"):
                loser.take()
        lose_power(grid, *grid.osds)
        assert survivor.far("cat kept").split() == ["one", "two", "three"]


def test_the_edits_of_a_job_have_the_mtimes_that_another_node_sees(job):
    store = "import mmap; file = open('mapped', 'r+b'); mmap.mmap(file.fileno(), 0)[0] = 1"
    job.far("for name in appended replaced dated; do echo old >$name; done")
    old = job.far("stat -c '%i %.9Y' appended dated").replace(".", "").splitlines()
    job.does("echo 1 >>appended; echo 1 >replaced; echo 1 >new; mv new moved; chmod +x moved; touch dated touched; : >empty")
    job.does(
        f"cp moved copied; cp -p moved preserved; fallocate -l 9 allocated; truncate -s 9 mapped; python3 -c {shlex.quote(store)}"
    )
    job.other("echo 1 >.foreign; : >.begun")
    job.does(": >>.begun")
    rows, is_whole = job.node.mount.ask("fs.edits", {"job": job.name, "since_at": 0})
    assert not is_whole, "the mount is younger"
    assert {f"{ino} {left}" for ino, _, left in rows} == set(job.far("stat -c '%i %.9Y' *").replace(".", "").splitlines())
    assert {f"{ino} {found}" for ino, found, _ in rows if found} == set(old)


MAPPER = """
import mmap, os, sys
mapped = [mmap.mmap(os.open(name, os.O_RDWR), 0) for name in sys.argv[2:]]
for one in mapped:
    one[int(sys.argv[1])] = ord("X")
    one.flush()
"""


def test_a_store_of_a_neighbour_refuses_the_rollback_or_is_named_if_the_job_maps_the_file_too(job):
    job.does("for f in both own written; do echo 000 > $f; done")
    job.start("sh", "-c", "exec 3<> both 4<> own; echo; read _")
    moment, store = job.take(), f"python3 -Sc {shlex.quote(MAPPER)}"
    job.does(f"{store} 0 both own; echo 111 > written")
    job.other(f"{store} 1 both written")
    job.refuses(moment, r"another program have changed \S+/written since")
    (warning,) = (line for line in job.go_back(moment, force=True) if line.startswith("warning:"))
    assert f"{job.below}/both " in warning
    assert job.other(f"cat both {warning.split()[-1]}") == "000\nXX0\n"


def test_a_write_within_the_last_claim_of_a_failed_node_is_named_unless_it_is_the_jobs_own(job):
    job.does("for f in own copied far near hidden preserved; do echo 0 > $f; done; echo old > old")
    moment = job.take()
    from_ns = time.time_ns()
    job.does("for f in own far near hidden preserved; do echo A > $f; done; cp old copied")
    job.far("echo B > far; echo B > hidden; cp -p old preserved")
    job.other("echo B > near")
    job.does("echo A >> hidden")
    wait_for(lambda: any(note.activity and not note.activity.until_ns for note in job.notes()[-1:]), "the end of the claim")
    # The node has failed before it recorded any of these writes.
    claim = UndoRecord("", (), None, activity=Activity("failed", from_ns, time.time_ns()))
    left = b"".join(map(line_of, [claim, *(note for note in job.notes() if note.activity is None)]))
    job.kept(f"printf %s {shlex.quote(left.decode())} > $(ls moments/*/*.notes)")
    warnings = [line for line in job.go_back(moment) if line.startswith("warning:")]
    assert sorted(line.rpartition("/")[2] for line in warnings) == ["far", "hidden", "near", "preserved"]
    assert job.other(f"cat own copied far {warnings[0].split()[-1]}") == "0\n0\n0\nB\n"
