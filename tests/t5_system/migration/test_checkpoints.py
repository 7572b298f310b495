"""Checkpoints on the shared grid: `xos checkpoint`, `xos restart`, and `--keep` when a node loses its programs. Memory and files go back together."""

from __future__ import annotations

import contextlib
import json
import re
import time

import pytest

from kits.grid import ROOT, Shell, until
from kits.moves import CORKED, rebuilt, run

COUNTER = r"""
cat >count <<'END'
i=0
while [ $i -lt 6 ]; do
    [ $i = 3 ] && { echo $XOS_JOB >job; until [ -e ../go ]; do sleep 0.05; done; }
    echo $i | tee -a log; mv last.$((i - 1)) last.$i 2>/dev/null || : >last.$i
    i=$((i + 1))
done
END
rm -f ../go
"""

COPIER = """
import os, socket, sys
def note(name, text):
    with open(name, "a") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
secret = os.urandom(8).hex()
note("secret.first", secret)
for line in sys.stdin:
    if line == "4\\n":  # a connection that leaves the job prevents further checkpoints
        door = socket.socket(socket.AF_UNIX)
        door.connect("/run/xos/app/door.sock")
        door.recv(1)
    note("log", line)
    print(line, end="", flush=True)
note("secret.last", secret)
"""


@pytest.fixture(autouse=True)
def _nothing_left(grid):
    yield
    grid.kill_all()
    grid.out("for one in $(xos checkpoint | awk 'NR>1 {print $1}'); do xos checkpoint --remove $one; done")


@pytest.mark.story
@pytest.mark.integrity
def test_a_checkpoint_is_restarted_as_often_as_wanted_with_the_files_of_then(grid):
    said = run(
        grid,
        COUNTER
        + r"""
        xos sub --node n2 -- sh count >/dev/null; job=$(job_of)
        saved=$(xos checkpoint $job)
        xos restart $saved 2>&1 | grep -c "still runs"
        touch ../go; xos wait $job; echo mine >notes
        for node in n1 n2; do again=$(xos restart --node $node $saved); xos wait $again; echo $(xos logs $again) / $(cat log notes) last.*; done
        xos checkpoint | grep -c "^$saved  *$job .*M sh count"
        xos checkpoint --remove $saved; xos checkpoint --json
        """,
    )
    assert said == "1\n" + "0 1 2 3 4 5 / 0 1 2 3 4 5 mine last.5\n" * 2 + "1\n[]\n"


def test_on_a_terminal_a_checkpoint_is_removed_only_with_consent(grid):
    saved = run(
        grid,
        "xos sub -- sh -c 'echo $XOS_JOB >job; exec sleep 1000' >/dev/null; xos checkpoint $(job_of); xos cancel $(job_of)",
    ).strip()
    with contextlib.closing(Shell(grid)) as shell:
        for answer, stays in (("n", True), ("y", False)):
            shell.sendline(f"xos checkpoint --rem {saved}")
            shell.expect_exact("[y/N] ")
            shell.do(answer)
            assert (saved in grid.out("xos checkpoint")) == stays


def test_a_parent_is_restarted_after_its_children_and_gets_their_exit_codes(grid):
    said = run(
        grid,
        r"""
        echo 'until [ -e go ]; do sleep 0.05; done' >hold
        xos sub --node n2 -- sh -c 'child=$(xos sub -- sh hold); echo $child >child; echo $XOS_JOB >job; . ./hold; xos wait $child' >/dev/null
        job=$(job_of); saved=$(xos checkpoint $job)
        xos kill -KILL $job; xos wait $job || echo $?
        xos restart $saved 2>&1 | grep -c "xos wait $(cat child)"
        touch go; xos wait $(cat child)
        xos wait $(xos restart $saved)
        """,
    )
    assert said == "137\n1\n"


def test_an_image_is_its_users_alone_and_encrypted_and_one_that_was_changed_is_refused(grid):
    saved = run(
        grid,
        r"""
        r -n -- sh -c 'secret=$(echo sesame | rev); echo $XOS_JOB >job; sleep 1000' >/dev/null 2>&1 &
        xos checkpoint $(job_of); kill -9 $!; xos wait $(cat job) >/dev/null 2>&1 || true
        """,
    ).strip()
    image = f"/xos/demo/checkpoints-alice/{saved}.image"
    key = f"$(getfattr --only-values -n user.xos.key {image} | od -An -v -tx1 | tr -d ' \\n')"
    found = grid.out(f"openssl enc -d -aes-256-ctr -K {key} -iv {'0' * 32} -in {image} | grep -ao -e emases -e XOS_JOB")
    assert set(found.split()) == {"emases", "XOS_JOB"}, "the decrypted image has both words"
    assert grid.sh(f"grep -c -e emases -e XOS_JOB {image}").stdout == b"0\n"
    assert b"Permission denied" in grid.sh(f"cat {image}", user="bob").stderr
    assert b"you have no checkpoint" in grid.sh(f"xos restart {saved}", user="bob").stderr
    grid.out(f"printf changed | dd of={image} bs=1 seek=100000 conv=notrunc status=none")
    refused = grid.sh(f"xos restart {saved}")
    assert (refused.returncode, b"is damaged" in refused.stderr) == (1, True), refused


@pytest.mark.story
@pytest.mark.integrity
def test_a_kept_pipeline_goes_on_from_its_checkpoint_and_neither_loses_nor_repeats_a_byte(grid):
    """The last checkpoint is between lines 3 and 4, and the job is lost after line 6. A start from nothing would have another secret."""
    run(
        grid,
        r"""
        cat >program.py; ln -sfn $PWD ../kept
        input() { seq 1 3; until [ -e more ]; do sleep 0.05; done; seq 4 6; until [ -e end ]; do sleep 0.05; done; seq 7 9; }
        (input | xos run --keep 1s --on node==n2 -- python3 program.py >out 2>err && echo 0 >code || echo $? >code) >/dev/null 2>&1 &
        until grep -qs 3 out; do sleep 0.05; done
        """,
        stdin=COPIER.encode(),
    )
    at_three = time.time()
    until(lambda: any(row["made_at"] > at_three for row in json.loads(grid.out("xos checkpoint --json"))), "a checkpoint")
    secret = grid.out("cd moves/kept; touch more; until grep -q 6 out; do sleep 0.05; done; cat secret.first")
    grid.out(f"kill -9 {grid.pid('n2', 'jobd')}", user=None, node="n2")
    said = grid.out("cd moves/kept; touch end; until [ -s code ]; do sleep 0.05; done; cat err")
    assert grid.out("cd moves/kept; echo $(cat code out log)") == "0" + " 1 2 3 4 5 6 7 8 9" * 2 + "\n", said
    assert grid.out("cat moves/kept/secret.last") == secret
    assert "the job resumes from the checkpoint made" in said
    assert "at the checkpoint; what was written since is in" in said
    assert "another program" not in said
    until(lambda: grid.out("xos checkpoint --json") == "[]\n", "its checkpoint has gone with it")


def test_a_kept_job_is_listed_only_once_it_has_been_saved(grid):
    script = r"""
        xos sub --keep 1h -- sh -c 'echo $XOS_JOB >job; sleep 1000' >/dev/null; job=$(job_of)
        xos checkpoint --json; xos checkpoint | wc -l
        saved=$(xos checkpoint $job); xos checkpoint | awk 'NR>1 {print $1}' | sed s/$saved/saved/
        record=/xos/demo/checkpoints-alice/$job.image  # of the files at its start: not listed, so it must go by itself
        test -e $record; xos kill $job; while [ -e $record ]; do sleep 0.05; done
    """
    assert run(grid, script) == "[]\n1\nsaved\n"


@pytest.mark.integrity
def test_a_killed_job_keeps_its_checkpoint_and_goes_on_with_its_old_program_and_script_and_the_lines_of_others(grid):
    said = run(
        grid,
        r"""
        cp /bin/dash sim; seq 3000 | sed 's/^/# /' >padding  # the shell reads the last line only after the restore
        (echo 'exec >>shared; echo A1; echo $XOS_JOB >job; until [ -e go ]; do sleep 0.05; done'; cat padding; echo 'echo A2') >script
        xos sub --node n2 --keep 1s -- ./sim script >/dev/null; job=$(job_of); began=$(date +%s.%N)
        until xos checkpoint --json | python3 -c "import json, sys; exit(all(row['made_at'] < $began + 1 for row in json.load(sys.stdin)))"; do sleep 0.2; done
        echo B >>shared; xos kill $job; xos wait $job || xos logs $job 2>&1 | sed "s/$job/JOB/g"
        rm sim; cp /bin/true sim; echo 'echo wrong' >script
        again=$(xos restart $job)
        until xos stat $again | grep -q 'old version'; do sleep 0.1; done
        xos sub --again $job 2>/dev/null  # the restarted job stands for the killed one, so nothing is submitted
        xos migrate $again >&2; touch go; xos wait $again; echo $(cat shared)
        xos logs $again 2>&1 | sed "s|/[^ ]*/||g"; xos stat $again | grep -c '^notice .*\(not rolled back\|old versions\)'
        """,
    ).splitlines()
    assert said[0] == "xos: the job's last checkpoint is kept; resume from it with `xos restart JOB`", said
    assert (said[1], said[-1]) == ("A1 B A2", "2"), said
    assert "xos: script, sim have changed since the checkpoint; the job resumes with the old versions" in said
    assert any(line.startswith("xos: warning: shared is not rolled back") for line in said), said


@pytest.mark.integrity
def test_the_shutdown_of_a_killed_job_does_not_replace_its_checkpoint(grid):
    script = r"""
        xos sub --keep 1s -- sh -c 'trap "code=3" TERM; echo $XOS_JOB >job; until [ -e go ]; do sleep 0.05; done; exit ${code-0}' >/dev/null
        job=$(job_of); until xos checkpoint | grep -q $job; do sleep 0.2; done
        xos kill $job; until xos logs $job 2>&1 | grep -qE 'told to end|got a signal'; do sleep 0.2; done
        touch go; xos wait $job || echo $?
        xos wait $(xos restart $job)
    """
    assert run(grid, script) == "3\n"


@pytest.mark.integrity
def test_a_program_that_dies_just_before_a_save_keeps_its_last_checkpoint(grid):
    job = run(grid, "cp /bin/sleep doomed; xos sub --node n2 --keep 3s -- ./doomed 600").strip()
    until(lambda: job in grid.out("xos checkpoint"), "a checkpoint")
    dies_unnoticed = """
        set -e; pid=$(pgrep -x doomed)
        echo 1 >$(findmnt -fno TARGET -t cgroup2)$(sed -n 's/^0:://p' /proc/$pid/cgroup)/cgroup.freeze; kill -9 $pid
    """
    grid.out(dies_unnoticed, user=None, node="n2")
    assert grid.sh(f"xos wait {job}").returncode == 137
    again = grid.out(f"xos restart {job} --node n2").strip()
    until(lambda: not grid.sh("pgrep -x -r S doomed", user=None, node="n2").returncode, "the program runs again")
    grid.sh(f"xos kill -9 {again}; xos wait {again}")


@pytest.mark.integrity
def test_again_runs_a_kept_task_from_its_beginning_under_its_id_and_leaves_the_repaired_file(grid):
    script = r"""
        echo 'echo begins; echo bad >>input; echo $XOS_JOB >job; grep -q good input || sleep 1000' >script
        xos sub --keep 1s -o out -- sh script >/dev/null; job=$(job_of)
        until xos checkpoint | grep -q $job; do sleep 0.2; done; xos checkpoint | grep -c ' sh script$'
        xos kill $job; xos wait $job 2>/dev/null || echo good >input
        xos sub --again $job | sed s/$job/same/; xos wait $job; cat input
        xos logs $job >said 2>&1; cat said out | grep -o 'begins\|resum\|anew' | sort -u
    """
    assert run(grid, script).split() == ["1", "same", "good", "bad", "begins"]


@pytest.mark.integrity
def test_a_batch_job_finds_each_notice_once_in_its_file_and_no_notice_prevents_a_rollback(grid):
    script = r"""
        export PATH=$(xos batch path):$PATH; cat >corked.py
        printf '%s\n' '#!/bin/sh' '#XOS --checkpoint-every 00:00:01' 'echo one; python3 corked.py; echo two' \
            'until [ -e go ]; do sleep 0.05; done; echo three' >job.sh
        job=$(sbatch --parsable job.sh); has() { until grep -qs "$1" slurm-$job.out; do sleep 0.1; done; }
        has 'cannot be saved'; scontrol show job $job | grep -o CheckpointReason
        touch free; has 'saved again'; made() { xos ps $job --json | grep -o '"checkpoint_at": *[0-9.]*'; }
        before=$(made); until [ "$(made)" != "$before" ]; do sleep 0.2; done; xos ps | grep -o '(checkpoint '
        scancel $job; xos wait $job 2>/dev/null || grep 'xos restart' slurm-$job.out | cut -c1-40 | paste -s
        xos restart $job >/dev/null; has resumes; touch go; xos wait $job
        sed -E 's/^xos: .*(cannot be saved|saved again|resumes).*/\1/' slurm-$job.out | grep -v '^xos: .*is as it was at the checkpoint'
    """
    said = run(grid, script, stdin=CORKED.encode()).splitlines()
    assert said[:3] == ["CheckpointReason", "(checkpoint ", "xos: the job's last checkpoint is kept; "]
    assert sorted(said[3:]) == ["cannot be saved", "one", "resumes", "saved again", "three", "two"]


def test_a_detached_job_that_no_node_can_restore_ends_and_names_the_file(grid):
    script = r"""
        head -c 2000000 /dev/zero >input  # too large to go into the checkpoint
        xos sub -- sh -c 'exec 3<input; echo $XOS_JOB >job; sleep 1000' >/dev/null; job=$(job_of)
        saved=$(xos checkpoint $job); xos kill $job; xos wait $job 2>/dev/null || true
        echo less >input; again=$(xos restart --node n2 $saved); xos wait $again 2>/dev/null || xos logs $again 2>&1 || true
    """
    assert re.search(
        r"was not restored.*no node can restore its checkpoint: /\S+/input has changed since the checkpoint", run(grid, script)
    )


STUDY = """
import os, sqlite3, sys, time
if "XOS_JOB" in os.environ:
    print("begins", sys.stdin.read().strip(), file=open("starts", "a"), flush=True)
db = sqlite3.connect("study.db", timeout=60, isolation_level=None)
db.execute("create table if not exists trials(at)")
while not os.path.exists("end"):
    db.execute("insert into trials values (?)", [time.time()])
    time.sleep(0.3)
"""
DETACHED = "xos sub {} <input >job; xos wait $(cat job)"
SAID = "{ cat err; [ ! -s job ] || xos logs $(cat job) 2>&1; }"


@pytest.mark.integrity
@pytest.mark.parametrize(
    ("command", "where"),
    [
        pytest.param(DETACHED, "--node n2", id="detached"),
        pytest.param("cat input | xos run {}", "--node n2", id="foreground", marks=pytest.mark.soak),
        pytest.param(DETACHED, "--nodes 2", id="detached-parallel", marks=pytest.mark.soak),
        pytest.param("cat input | xos run {}", "--nodes 2", id="parallel", marks=pytest.mark.soak),
    ],
)
def test_a_job_that_shares_a_database_is_warned_and_starts_anew_with_its_one_retry(grid, command, where):
    script = f"""
        cat >program.py; ln -sfn $PWD ../kept; echo input >input; touch err
        python3 program.py </dev/null >/dev/null 2>&1 &
        ({command.format(f"--keep 2s --retry 1 {where} -- python3 program.py")} && echo 0 >code || echo $? >code) </dev/null >err 2>&1 &
        until {SAID} | grep -q 'another program change' || [ -s code ]; do sleep 0.2; done; {SAID}
    """
    try:
        warned = run(grid, script, stdin=STUDY.encode())
        grid.out(f"kill -9 {grid.pid('n2', 'jobd')}", user=None, node="n2")
        grid.out("cd moves/kept; until [ $(wc -l <starts) = 2 -o -s code ]; do sleep 0.05; done", timeout_s=60)
    finally:
        said = grid.out(f"cd moves/kept; touch end; timeout 30 sh -c 'until [ -s code ]; do sleep 0.05; done'; {SAID}")
    assert grid.out("cd moves/kept; echo $(cat code starts)") == "0 begins input begins input\n", said
    assert re.search(r"another program change /\S+/study.db", warned)
    assert re.search(r"starts anew on its files as they are.*/study.db", said), said


@pytest.mark.integrity
@pytest.mark.soak
@pytest.mark.parametrize("where", ["--node n2", "--nodes 2"])
def test_a_job_whose_checkpoint_was_deleted_by_hand_ends_instead_of_beginning_anew(grid, where):
    script = f"""
        job=$(xos sub --keep 1h {where} -- sh -c 'echo once >>log; sleep 1000'); ln -sfn $PWD ../kept; echo $job
        until [ -s log ] && xos ps | grep -q "$job.*running"; do sleep 0.05; done; rm /xos/demo/checkpoints-alice/*.image
    """
    job = run(grid, script).strip()
    node = grid.row(job)["node"]
    grid.out(f"kill -9 {grid.pid(node, 'jobd')}", user=None, node=node)
    assert "is gone" in grid.out(f"xos wait {job} 2>&1 || true", timeout_s=100)
    assert grid.out("cat moves/kept/log") == "once\n"


def test_a_detached_job_that_cannot_be_saved_says_so_in_its_log_and_its_page(grid):
    script = r"""
        program='import socket, time; door = socket.socket(1); door.connect("/run/xos/app/door.sock"); time.sleep(1000)'
        job=$(xos sub --keep 1s -- python3 -c "$program")
        until xos logs $job 2>&1 | grep 'cannot be saved'; do sleep 0.2; done; xos stat $job | grep ^notice
    """
    logged, shown = run(grid, script).splitlines()
    assert "cannot be saved: talks to" in logged
    assert shown.endswith(logged.removeprefix("xos: "))


@pytest.mark.soak
@pytest.mark.parametrize("command", ["run -n", "sub"])
def test_a_kept_job_is_saved_at_its_time_limit_and_a_restart_has_the_whole_limit_again(grid, command):
    """It needs more than one limit and less than two."""
    script = rf"""
        go() {{ if [ {command[:3]} = sub ]; then xos wait $("$@"); else "$@"; fi; }}
        program='echo $XOS_JOB >job; for i in $(seq 26); do echo $i >>log; sleep 1; done'
        go xos {command} --keep 1h --time 22s -- sh -c "$program" 2>said || echo $?
        go $(grep -o "xos restart $(cat job)" said) >&2; seq 26 | cmp - log
    """
    assert run(grid, script) == "143\n"


@pytest.mark.soak
def test_a_move_does_not_start_the_interval_anew(grid):
    job = grid.out("xos sub --node n2 --keep 20s -- sleep 1000").strip()
    began_at = until(lambda: (grid.row(job) or {}).get("started_at"), "it runs")
    until(lambda: time.time() > began_at + 15, "most of the interval has passed")
    grid.out(f"xos migrate {job}")
    (row,) = until(lambda: json.loads(grid.out("xos checkpoint --json")), "a checkpoint")
    assert row["made_at"] < began_at + 32


def test_two_saves_of_one_job_wait_for_each_other(grid):
    script = r"""
        xos sub --node n2 -- sh -c 'echo $XOS_JOB >job; sleep 1000' >/dev/null; job=$(job_of)
        xos checkpoint $job >one & xos checkpoint $job >other; wait $!
        xos checkpoint | grep -c -f one -f other
    """
    assert run(grid, script) == "2\n"


def test_a_job_whose_user_names_no_time_is_saved_as_often_as_its_vo_says(grid):
    assert grid.out("xos vo keep 1s").startswith("jobs with --checkpoint-every are saved every 1")
    try:
        job = grid.out("xos sub --keep -- sleep 1000").strip()
        until(lambda: job in grid.out("xos checkpoint"), "a checkpoint, long before the node would make one")
    finally:
        assert "as their machine chooses" in grid.out("xos vo keep auto")


def test_a_program_moves_saves_and_restarts_its_jobs_by_saga(grid):
    program = """
import json, os, time
from xtreemos import saga, xosaga
from xtreemos.jobs import Jobs
job = saga.job.Service("xos://demo").run_job("sh count")
while not os.path.exists("job") or not os.path.getsize("job"):
    time.sleep(0.05)
def node():
    return next(row["node"] for row in json.load(os.popen("xos ps --json")) if row["job"] == open("job").read().strip())
before = node()
job.migrate()
assert node() != before
saved = job.checkpoint()
job.cancel()
open("../go", "w").close()
Jobs().wait([xosaga.restart(saved)])
"""
    said = run(grid, f"cat >program.py; {COUNTER} {grid.python} program.py; echo $(cat log)", stdin=program.encode())
    assert said == "0 1 2 3 4 5\n"


@pytest.mark.integrity
def test_a_migrated_or_restored_job_has_exactly_its_own_tmp_and_leaves_that_of_other_jobs(grid):
    script = r"""
        t=/tmp/${PWD##*/}; after() { echo "until [ -e $1 ]; do sleep 0.05; done"; }
        xos sub --node n2 -- sh -c "mkdir $t; echo A >$t/old; echo \$XOS_JOB >job; $(after go)
            echo more >>$t/old; mv $t/old $t/new; touch renamed; $(after end); echo \$(ls $t; cat $t/*)" >/dev/null
        job=$(job_of); saved=$(xos checkpoint $job)
        xos run -n --node n1 -- sh -c "mkdir $t; echo B >$t/old"
        xos migrate $job n1 >&2; touch go; eval "$(after renamed)"
        xos run -n --into $job -- ls $t
        xos migrate $job n2 >&2; touch end; xos wait $job; xos logs $job
        again=$(xos restart --node n1 $saved); xos wait $again; xos logs $again
        xos run -n --node n1 -- sh -c "ls $t; cat $t/*"
    """
    assert run(grid, script).splitlines() == ["new", "new A more", "new A more", "old", "B"]
    copies = "find /var/lib/xtreemos/node/scratch/*/private -mindepth 1 -maxdepth 1"
    until(lambda: grid.out(copies, user=None) == "", "the private copies are deleted")


@pytest.mark.integrity
def test_a_job_is_saved_with_the_large_temporary_files_that_it_may_need_and_without_a_neighbours(grid):
    script = r"""
        t=/tmp/${PWD##*/}; fill="head -c 17M /dev/zero"; after() { echo "until [ -e $1 ]; do sleep 0.05; done"; }
        trap 'xos run -n --node n2 -- sh -c "rm -r $t.*"; xos fs quota checkpoints-alice --bytes none >&2' EXIT
        xos run -n --node n2 -- sh -c "$fill >$t.staged"
        xos sub --node n2 -- sh -c "$fill >$t.first; sleep 1; echo \$XOS_JOB >job; $(after written)
            ($fill; $fill) >$t.closed; cat $t.read/a; touch used; $(after go); echo \$(ls -d $t.* $t.read/* | sed 's/.*[.]//')" >/dev/null
        job=$(job_of)
        xos run -n --node n2 -- sh -c "fallocate -l 1100M $t.big; $fill >$t.later; mkdir $t.read; echo a >$t.read/a; $fill >$t.read/b"
        touch written; eval "$(after used)"; saved=$(xos checkpoint $job)
        xos fs quota checkpoints-alice --bytes 1M >&2; xos checkpoint $job 2>&1 | grep -o "largest temporary file is $t.closed (34 MiB)" >&2
        xos fs quota checkpoints-alice --bytes none >&2
        xos migrate $job n1 >&2; touch go; xos wait $job
        again=$(xos restart --node n1 $saved); xos wait $again
        xos logs $job 2>&1; xos logs $again 2>&1
    """
    said = run(grid, script)
    migrated, restored = "closed first later read read/a read/b staged\n", "closed first read read/a read/b staged\n"
    assert (said.count(migrated), said.count(restored)) == (1, 1), said
    assert set(re.findall(r"(\w+) without /tmp/\S+\.big \(1100 MiB\)", said)) == {"saved", "migrates", "resumes"}, said


@pytest.mark.integrity
def test_files_in_tmp_and_in_memory_arrive_with_their_times_attributes_links_holes_and_modes(grid):
    script = r"""
        cat >odd.py; t=/tmp/${PWD##*/}; show="python3 odd.py show $t /dev/shm/odd; ls -Ub $t"
        trap 'xos run -n --node n2 -- sh -c "chmod -R u+rwX $t; rm -r $t"' EXIT
        xos sub --node n2 -- sh -ec "trap 'echo failed >job' EXIT; python3 odd.py make $t /dev/shm/odd; ($show) >before
            echo \$XOS_JOB >job; until [ -e go ]; do sleep 0.05; done; $show" >/dev/null
        job=$(job_of); saved=$(xos checkpoint $job); xos migrate $job n1 >&2; touch go
        xos wait $job; xos logs $job | diff before - >&2
        again=$(xos restart --node n1 $saved); xos wait $again; xos logs $again | diff before - >&2; cat before
    """
    assert run(grid, script, stdin=(ROOT / "tests/kits/oddfiles.py").read_bytes()).count("'secret' 0o100000 2") == 2


def test_a_full_volume_refuses_a_checkpoint_by_its_sizes_and_fails_no_write_of_the_job(grid):
    script = r"""
        head -c 2000000 /dev/zero >data
        xos sub -- sh -ec 'echo $XOS_JOB >job; until [ -e go ]; do sleep 0.05; done; echo new >data; sleep 1000' >/dev/null
        job=$(job_of); saved=$(xos checkpoint $job)
        trap 'xos fs quota checkpoints-alice --bytes none >&2' EXIT; xos fs quota checkpoints-alice --bytes 1M >&2
        xos checkpoint $job 2>&1 || touch go
        until xos logs $job 2>&1 | grep -o 'is full'; do sleep 0.2; done; until grep -a new data; do sleep 0.05; done
        xos kill $job; xos wait $job 2>/dev/null || xos wait $(xos restart --node n2 $saved) 2>&1 || true
    """
    said = run(grid, script)
    assert re.search(
        r"needs \d+ MiB, and volume checkpoints-alice can spare only 0 MiB.*is full\nnew\n.*--force", said, re.DOTALL
    ), said


@pytest.fixture
def disk_below_usr(grid):
    """An ext4 disk on n2, below a directory that jobs get by a recursive bind, as they get /opt."""
    script = "set -e; mount -t tmpfs site /usr/src; cd /usr/src; mkdir disk; mkfs.ext4 -q image 4M; mount -o loop image disk"
    grid.out(script, user=None, node="n2")
    yield
    grid.out("umount --lazy /usr/src", user=None, node="n2")


@pytest.mark.usefixtures("disk_below_usr")
def test_a_job_is_saved_beside_a_mounted_disk_and_goes_on_where_init_is_another_build(grid):
    script = r"""
        program='ls /usr/src/disk; echo $XOS_JOB >job; until [ -e go ]; do sleep 0.05; done; hostname'
        xos sub --node n2 -- sh -c "$program" >/dev/null; job=$(job_of)
        first=$(xos checkpoint $job); xos migrate $job n1 >&2; second=$(xos checkpoint $job); touch go; xos wait $job
        for saved in $first $second; do again=$(xos restart --node n1 $saved); xos wait $again; xos logs $again 2>&1 | grep -v 'resumes from'; done
    """
    with rebuilt(grid, "n1"):
        assert run(grid, script) == "lost+found\nn1\n" * 2


KEPT_SERVER = """
import http.server, os
secret = os.urandom(8).hex()
print(secret, file=open("starts", "a"), flush=True)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/exit":
            os._exit(3)
        self.send_response(200), self.end_headers(), self.wfile.write(secret.encode())
    def log_message(self, *_): pass
http.server.HTTPServer(("", 8000), Handler).serve_forever()
"""


@pytest.mark.integrity
def test_a_kept_service_is_restored_after_a_loss_and_starts_anew_after_an_exit(grid):
    def secret():
        return until(lambda: grid.sh("xos run -n --node n1 curl -sf kept:8000").stdout, "the service answers", 60).decode()

    submit = "xos sub --name kept --port 8000 --standby --keep 2s --check true --node n2 python3 server.py"
    job, folder = run(grid, f"cat >server.py; {submit}; pwd", stdin=KEPT_SERVER.encode()).split()
    first = secret()
    holder = 'import socket; c = socket.create_connection(("kept", 8000)); open("held", "w").close(); c.recv(1)'
    grid.out(f"cd {folder}; xos sub --node n1 python3 -c '{holder}'; until [ -e held ]; do sleep 0.05; done")
    since_at = time.time()  # the server is saved while it waits for a client that will be gone
    until(lambda: any(row["made_at"] > since_at + 2 for row in json.loads(grid.out("xos checkpoint --json"))), "a checkpoint")
    grid.out(f"kill -9 {grid.pid('n2', 'jobd')}", user=None, node="n2")
    until(lambda: grid.row(job)["restarts"] == 1, "the loss is noticed")
    assert secret() == first
    grid.sh("xos run -n --node n1 curl -s kept:8000/exit")
    until(lambda: grid.row(job)["restarts"] == 2, "the exit is noticed")
    assert [first, secret()] == grid.out(f"cat {folder}/starts").split()
    grid.out(f"xos kill {job}; xos wait {job}; xos services --remove kept")
