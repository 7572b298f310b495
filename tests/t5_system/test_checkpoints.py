"""Checkpoints on the shared grid: `xos checkpoint`, `xos restart`, and `--keep` when a node loses its programs. Memory and files go back together."""

from __future__ import annotations

import json
import time

import pytest

from kits.grid import until
from kits.moves import run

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


def test_an_image_is_its_users_alone_and_encrypted_and_one_that_was_changed_is_refused(grid):
    saved = run(
        grid,
        r"""
        r -n -- sh -c 'secret=$(echo sesame | rev); echo $XOS_JOB >job; sleep 1000' >/dev/null 2>&1 &
        xos checkpoint $(job_of); kill -9 $!; xos wait $(cat job) >/dev/null 2>&1 || true
        """,
    ).strip()
    image = f"/xos/demo/checkpoints-alice/{saved}.image"
    assert grid.sh(f"grep -c -e emases -e XOS_JOB {image}").stdout == b"0\n"
    assert b"Permission denied" in grid.sh(f"cat {image}", user="bob").stderr
    assert b"you have no checkpoint" in grid.sh(f"xos restart {saved}", user="bob").stderr
    grid.out(f"printf changed | dd of={image} bs=1 seek=100000 conv=notrunc status=none")
    refused = grid.sh(f"xos restart {saved}")
    assert (refused.returncode, b"is damaged" in refused.stderr) == (1, True), refused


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
    assert "it goes on as it was" in said
    assert "at the checkpoint; what was written since is in" in said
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


def test_two_saves_of_one_job_wait_for_each_other(grid):
    script = r"""
        xos sub --node n2 -- sh -c 'echo $XOS_JOB >job; sleep 1000' >/dev/null; job=$(job_of)
        xos checkpoint $job >one & xos checkpoint $job >other; wait $!
        xos checkpoint | grep -c -f one -f other
    """
    assert run(grid, script) == "2\n"


def test_a_job_whose_user_names_no_time_is_saved_as_often_as_its_vo_says(grid):
    assert grid.out("xos vo keep 1s").startswith("jobs with --keep are saved every 1")
    try:
        job = grid.out("xos sub --keep -- sleep 1000").strip()
        until(lambda: job in grid.out("xos checkpoint"), "a checkpoint, long before the node would make one")
        grid.out(f"xos kill {job}")
    finally:
        assert "as their machine chooses" in grid.out("xos vo keep auto")
    until(lambda: job not in grid.out("xos checkpoint"), "its checkpoint has gone with it")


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
