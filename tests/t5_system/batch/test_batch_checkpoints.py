"""Batch scripts that survive their node: by an `#XOS` line, or by their user's default."""

from __future__ import annotations

import hashlib
import os

import pytest

from kits.grid import own_lab, until
from kits.moves import CORKED

pytestmark = [pytest.mark.soak(case="batch-checkpoints"), pytest.mark.timeout(600)]
BACK_S = 180
STEP = """\
import hashlib, os, sys, time
state = os.path.join(os.environ["TMPDIR"], "state")
digest = open(state).read()
for turn in range(1000):
    digest = hashlib.sha256(f"{digest}{sys.argv[1]}".encode()).hexdigest()
    if (sys.argv[1], turn) == ("2", 500):
        open("waiting", "w").close()
        while not os.path.exists("go"):
            time.sleep(0.2)
open(state, "w").write(digest)
print("step", sys.argv[1], flush=True)
"""
SCRIPT = """\
#!/bin/bash
#SBATCH --job-name=chain --exclude=n1 --time=30 --output=logs/%j/out
#XOS --checkpoint-every 5s
echo began >> starts
last="-N1 -n1 -r$((SLURM_NNODES - 1))"
srun $last sh -c "printf seed > $SLURM_TMPDIR/state"
for step in 1 2 3; do srun $last python3 step.py $step; done
srun $last cp $TMPDIR/state result
echo "job $SLURM_JOB_ID"
"""


@pytest.fixture(scope="module")
def lab():
    with own_lab(f"t5-{os.getpid()}-batch", "--nodes", "3", "--core", "1", timeout_s=300) as grid:
        yield grid


def slurm(lab, folder, script, **how):
    return lab.out(f"export PATH=$(xos batch path):$PATH; mkdir -p ~/{folder}; cd ~/{folder}\n{script}", **how)


def row_of(lab, number):
    """The row of `xos ps` for a job's number."""
    return lab.row(lab.out(f"xos ps {number} | awk 'NR == 2 {{print $1}}'").strip())


def wait_saved(lab, job, times):
    """Wait for so many new checkpoints; the first may have begun before this call."""
    seen = set()
    stamp = f"stat -c %y /xos/demo/checkpoints-alice/{job}.image"
    until(lambda: seen.add(lab.sh(stamp).stdout) or len(seen - {b""}) > times, "new checkpoints", BACK_S)


@pytest.mark.integrity
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_script_with_steps_survives_a_power_cut_and_its_dependent_job_gets_the_exact_result(lab, nodes):
    """A job on one node goes on elsewhere. One on both nodes needs the lost one back."""
    slurm(lab, "story", f"rm -rf ./*; cat > step.py <<'E'\n{STEP}E\ncat > job.sh <<'E'\n{SCRIPT}E")
    number = slurm(lab, "story", f"sbatch --parsable -N{nodes} job.sh").strip()
    second = slurm(lab, "story", f"sbatch --parsable -d afterok:{number} -o second.out --wrap 'cat result'").strip()
    until(lab.home("n1", "story/waiting").exists, "the second step is half done", BACK_S)
    row = row_of(lab, number)
    wait_saved(lab, row["job"] if nodes == 1 else "*", 2 * nodes**2)
    lab.lab("kill", row["node"])
    if nodes == 2:
        lab.lab("start", row["node"])
    lab.home("n1", "story/go").touch()
    lab.out(f"xos wait {second}", timeout_s=BACK_S)
    if nodes == 1:
        lab.lab("start", row["node"])
    digest = "seed"
    for step in sorted("123" * 1000):
        digest = hashlib.sha256(f"{digest}{step}".encode()).hexdigest()
    assert slurm(lab, "story", "cat second.out") == digest
    assert slurm(lab, "story", f"grep -hv '^xos: ' starts logs/{number}/out") == f"began\nstep 1\nstep 2\nstep 3\njob {number}\n"
    assert slurm(lab, "story", f"grep -c '^xos: the job resumes from the checkpoint' logs/{number}/out") == "1\n"
    state, node = slurm(lab, "story", f"sacct -nPX -j {number} -o State,NodeList").strip().split("|")
    assert state == "COMPLETED"
    assert nodes == 2 or node == {"n2": "n3", "n3": "n2"}[row["node"]]
    lab.wait_takes_jobs(row["node"], BACK_S)


def test_a_requeued_script_begins_anew_although_it_has_a_checkpoint(lab):
    body = 'echo run ${SLURM_RESTART_COUNT:-0} >> runs; [ -z "$SLURM_RESTART_COUNT" ] || exit 0; while :; do sleep 0.2; done'
    number = slurm(lab, "anew", f"printf '#!/bin/sh\\n#XOS --checkpoint-every 2s\\n%s\\n' '{body}' | sbatch --parsable").strip()
    wait_saved(lab, row_of(lab, number)["job"], 1)
    assert slurm(lab, "anew", f"scontrol requeue {number}; xos wait {number}; cat runs", timeout_s=BACK_S) == "run 0\nrun 1\n"


def test_a_default_restores_a_saved_script_and_no_other(lab):
    """All three lose their node. One has no default, and one cannot be saved, because it is connected to the node's agent."""
    loop = "echo began >> $SLURM_JOB_NAME; until [ -e go ]; do sleep 0.2; done"
    bodies = {"plain": loop, "saved": loop, "unsaved": f"xos run -n --node n1 -- sleep 600 & {loop}"}
    numbers = {}
    try:
        for name, body in bodies.items():
            numbers[name] = slurm(lab, "default", f"sbatch --parsable -J {name} -w n3 --wrap '{body}'").strip()
            assert "(you)" in lab.out("xos vo defaults --mine --checkpoint-every 3s")
        said = slurm(lab, "default", "sbatch --parsable -H -G1 -p gpu --wrap true 2>&1 >id; scancel $(cat id)").splitlines()
        assert [line.split()[1] for line in said][-1] == "ignored:"
        assert "sbatch: the job runs without the default checkpoints: a job with a GPU is saved only with the line" in "".join(said)
    finally:
        lab.out("xos vo defaults --mine --checkpoint-every none")
    until(lambda: b"cannot be saved" in lab.sh(f"xos logs {numbers['unsaved']}").stderr, "the job says so", BACK_S)
    wait_saved(lab, row_of(lab, numbers["saved"])["job"], 2)
    lab.lab("kill", "n3")
    lab.lab("start", "n3")
    slurm(lab, "default", f"touch go; xos wait {' '.join(numbers.values())} || true", timeout_s=BACK_S)
    states = [slurm(lab, "default", f"sacct -nPX -j {number} -o State").strip() for number in numbers.values()]
    assert [state == "COMPLETED" for state in states] == [False, True, False], states
    assert slurm(lab, "default", "cat saved") == "began\n"
    assert "before the job was saved" in lab.out(f"xos stat {numbers['unsaved']}")
    told = slurm(lab, "default", f"cat slurm-{numbers['unsaved']}.out")
    assert (told.count("cannot be saved"), told.count("cannot restore the job: its node has failed before")) == (1, 1), told
    lab.wait_takes_jobs("n3", BACK_S)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_job_that_starts_again_after_a_power_cut_says_so_in_the_file_that_it_has_truncated(lab, nodes):
    body = "echo began; touch began; until [ -e go ]; do sleep 0.2; done; echo ended"
    number = slurm(lab, "again", f"rm -f ./*; sbatch --parsable --requeue -x n1 -N{nodes} -e err --wrap '{body}'").strip()
    until(lab.home("n1", "again/began").exists, "the job runs")
    lab.lab("kill", node := row_of(lab, number)["node"])
    lab.home("n1", "again/go").touch()
    lab.lab("start", node)
    assert slurm(lab, "again", f"xos wait {number}; cat slurm-{number}.out", timeout_s=BACK_S) == "began\nended\n"
    assert slurm(lab, "again", "cat err").count("xos: the job starts again from its beginning") == 1
    lab.wait_takes_jobs(node, BACK_S)


def test_a_default_covers_several_nodes_and_takes_nothing_from_such_a_job(lab):
    """The first run cannot be saved until `free` exists. The requeued one must not continue from its checkpoint."""
    body = (
        'echo run ${SLURM_RESTART_COUNT:-0} | tee -a runs; [ -n "$SLURM_RESTART_COUNT" ] || srun -N1 -n1 -r1 python3 corked.py; '
        "until [ -e end ]; do sleep 0.2; done; echo ended"
    )
    slurm(lab, "parts", f"cat > corked.py <<'E'\n{CORKED}E")
    try:
        lab.out("xos vo defaults --mine --checkpoint-every 2s")
        number = slurm(lab, "parts", f"sbatch --parsable -N2 -o out --wrap '{body}'").strip()
        said = slurm(lab, "parts", "printf '#!/bin/sh\\n#XOS --drop-connections\\ntrue\\n' | sbatch -W -N2 -o /dev/null 2>&1")
        assert "runs without the default checkpoints" in said
    finally:
        lab.out("xos vo defaults --mine --checkpoint-every none")
    out = lab.home("n1", "parts/out")
    until(lambda: out.exists() and "cannot be saved" in out.read_text(), "the file has the warning", BACK_S)
    assert "CheckpointReason=p1:" in slurm(lab, "parts", f"scontrol show job {number}")
    lab.home("n1", "parts/free").touch()
    until(lambda: "is being saved again" in out.read_text(), "the file has the end of the warning", BACK_S)
    assert "CheckpointAge=00:" in slurm(lab, "parts", f"scontrol show job {number}")
    slurm(lab, "parts", f"scontrol requeue {number}")
    until(lambda: lab.home("n1", "parts/runs").read_text() == "run 0\nrun 1\n", "the job begins anew", BACK_S)
    until(lambda: "saved    checkpoint" in lab.out(f"xos stat {number}"), "it is saved", BACK_S)
    slurm(lab, "parts", f"scancel {number}; xos wait {number} || true", timeout_s=BACK_S)
    assert "resume from it with `xos restart" in out.read_text()
    slurm(lab, "parts", f"xos restart {number}")
    until(lambda: "resumes from the checkpoint" in out.read_text(), "the file has the restore", BACK_S)
    assert slurm(lab, "parts", f"touch end; xos wait {number}; grep -v '^xos: ' out", timeout_s=BACK_S) == "run 1\nended\n"


def test_a_default_lets_a_job_run_whose_volume_for_checkpoints_cannot_be_written(lab):
    lab.out("xos fs mkvol checkpoints-bob; chmod 500 /xos/demo/checkpoints-bob", user="bob")
    script = """export PATH=$(xos batch path):$PATH; xos vo defaults --mine --checkpoint-every 1h >/dev/null
        for nodes in 1 2; do sbatch -Q -W --requeue -N$nodes -o out --wrap 'sleep 2; echo ran'; cat out; done"""
    said = lab.out(script, user="bob", timeout_s=BACK_S)
    assert (said.count("ran\n"), said.count("cannot be saved")) == (2, 2), said
