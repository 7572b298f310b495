"""Jobs with a stand-in GPU are saved and restored. The tests run in their order: the first one makes both nodes offer checkpoints."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from pathlib import Path
from subprocess import PIPE

import pytest

from kits.grid import own_lab, until
from xtreemos.lab.gpus import FOLDER

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(Path("/proc/driver/nvidia").exists(), reason="the stand-ins would be real"),
    pytest.mark.story,
    pytest.mark.timeout(400),
]
BACK_S = 150
TRAINING = """\
import ctypes, hashlib, os, signal, sys, threading, time
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR2})
cuda, weights, size = ctypes.CDLL("libcuda.so.1"), ctypes.c_uint64(), ctypes.c_size_t(32 << 15)
def call(name, *arguments):
    assert getattr(cuda, name)(*arguments) == 0, name
call("cuInit", 0)
call("cuMemAlloc_v2", ctypes.byref(weights), size)
if "managed" in sys.argv:
    call("cuMemAllocManaged", ctypes.byref(ctypes.c_void_p()), size, 1)
if "fork" in sys.argv and not os.fork():
    time.sleep(1000)
with open(os.environ["XOS_JOB"] + ".own", "a") as own:
    print("began", file=own, flush=True)
    os.fsync(own)
signal.signal(signal.SIGUSR1, lambda *_: None)
threading.Thread(target=lambda: signal.sigwait({signal.SIGUSR2}) and os._exit(3), daemon=True).start()
print("began", flush=True)
expected = bytes(32)
while not os.path.exists(os.environ["XOS_JOB"] + ".stop"):
    seen = ctypes.create_string_buffer(size.value)
    call("cuMemcpyDtoH_v2", seen, weights, size)
    assert seen.raw == expected * (1 << 15), "the card's memory is damaged"
    expected = hashlib.sha256(expected).digest()
    call("cuMemcpyHtoD_v2", weights, expected * (1 << 15), size)
    time.sleep(0.05)
print("intact on", os.uname().nodename, *(name for name in os.listdir("/dev") if name[6:].isdigit()))
"""


@pytest.fixture(scope="module")
def lab():
    with own_lab(f"t5-{os.getpid()}-cuda", "--nodes", "2", "--core", "1", "--with", "gpus") as made:
        made.home("n1", "train.py").write_text(TRAINING)
        yield made


@pytest.fixture
def grid(lab):
    yield lab
    lab.kill_all()


@contextlib.contextmanager
def fault(grid, node, word):
    grid.file(node, f"{FOLDER}/faults").write_text(word)
    try:
        yield
    finally:
        grid.file(node, f"{FOLDER}/faults").write_text("")


def self_test(grid, node):
    done = grid.sh("xos doctor --gpu-checkpoints --json", user=None, node=node, timeout_s=BACK_S)
    return done.returncode, json.loads(done.stdout)


def offering(grid):
    return {row["node"] for row in json.loads(grid.out("xos nodes --json")) if row.get("gpu_checkpoints")}


def train(grid, options="--gpus 1 --checkpoint-every 1h", words=""):
    job = grid.out(f"cd; xos sub {options} -- python3 train.py {words}").strip()
    until(lambda: b"began" in grid.sh(f"xos logs {job}").stdout, "the training has begun")
    return job


def finish(grid, job):
    """Return the job's output, which has one line for each beginning."""
    return grid.out(f"touch ~/{job}.stop; xos wait {job} && xos logs {job}", timeout_s=BACK_S).splitlines()


def refusal(grid, command):
    done = grid.sh(command, timeout_s=BACK_S)
    assert done.returncode
    return done.stderr.decode()


def wait_copying(grid, node):
    until(lambda: not grid.sh("pgrep -f '^cuda-checkpoint --action checkpoint'", user=None, node=node).returncode, "a checkpoint")


def wait_saved(grid, job):
    until(lambda: grid.row(job).get("checkpoint_at"), "the job has a checkpoint")


@pytest.mark.guard
def test_a_node_offers_checkpoints_only_after_its_self_test(grid):
    assert b"acts as --retry" in grid.sh("xos run --cwd home --gpus 1 --checkpoint-every 1h -- true").stderr
    waiting = grid.out("xos sub --cwd home --gpus 1 --checkpoint-every 1s --on gpu_checkpoints -- sleep 1000").strip()
    assert "only root" in refusal(grid, "xos doctor --gpu-checkpoints")
    with fault(grid, "n1", "silent"):
        code, rows = self_test(grid, "n1")
    assert (code, {row["name"] for row in rows if row["state"] == "fail"}) == (1, {"compare"})
    assert self_test(grid, "n2")[0] == 0
    until(lambda: offering(grid) == {"n2"}, "only n2 offers checkpoints")
    wait_saved(grid, waiting)
    grid.out(f"xos kill -9 {waiting}; xos wait {waiting}; true")
    assert self_test(grid, "n1")[0] == 0
    until(lambda: offering(grid) == {"n1", "n2"}, "both nodes offer checkpoints")
    assert b"the self-test has passed" in grid.sh("xos doctor --json", user=None, node="n1").stdout


def test_a_training_migrates_to_a_card_of_its_own_kind(grid):
    """The job takes any card, and the target would choose its small one. The second move fails after the original has ended."""
    small = train(grid, "--node n2 --gpus 1")
    job = train(grid, "--node n2 --gpus 1 --checkpoint-every 1h")
    assert "--checkpoint-every" in refusal(grid, f"xos migrate {small} n1")
    grid.out(f"xos migrate {job} n1", timeout_s=BACK_S)
    assert grid.row(job)["node"] == "n1"
    grid.out(f"xos kill -9 {small}")
    with fault(grid, "n2", "restore"):
        grid.out(f"xos migrate {job} n2", timeout_s=BACK_S)
        until(lambda: grid.row(job)["attempt"] > 3, "the failed restore is followed by another attempt", BACK_S)
    (began, intact) = finish(grid, job)
    assert (began, intact.split()[::3]) == ("began", ["intact", "nvidia1"])


def test_what_the_driver_cannot_save_is_refused_and_runs_on(grid):
    jobs = {words: train(grid, words=words) for words in ("managed", "fork")}
    assert "uses managed memory" in refusal(grid, f"xos checkpoint {jobs['managed']}")
    assert "`spawn` or `forkserver`" in refusal(grid, f"xos checkpoint {jobs['fork']}")
    grid.out(f"xos kill -9 {jobs['fork']}")
    assert finish(grid, jobs["managed"])[1].startswith("intact")
    assert b"several GPUs cannot be checkpointed" in grid.sh("xos run --cwd home --gpus 2 --checkpoint-every 1h -- true").stderr


def test_a_failed_lock_costs_nothing_and_a_failed_checkpoint_a_retry(grid):
    job = train(grid, "--node n2 --gpus 1 --checkpoint-every 2s")
    wait_saved(grid, job)
    with fault(grid, "n2", "lock"):
        assert "has failed at `lock`" in refusal(grid, f"xos checkpoint {job}")
    assert grid.row(job)["attempt"] == 1
    with fault(grid, "n2", "checkpoint"):
        until(lambda: (grid.sh(f"xos checkpoint {job}"), grid.row(job))[1]["attempt"] > 1, "the job is retried", BACK_S)
    assert finish(grid, job) == ["began", "intact on n2 nvidia0"]


def test_a_programs_own_exit_during_a_checkpoint_stands(grid):
    job = train(grid, "--node n2 --gpus 1 --checkpoint-every 2s")
    with fault(grid, "n2", "checkpoint-waits"):
        wait_copying(grid, "n2")
        grid.out(f"xos kill -USR2 {job}")
        assert grid.sh(f"xos wait {job}").returncode == 3
    assert grid.home("n1", f"{job}.own").read_text() == "began\n"


def test_a_restored_foreground_job_still_gets_its_input(grid):
    """The end of an evicted attempt closes its input, as the end of a job does."""
    program = """import ctypes, os; ctypes.CDLL("libcuda.so.1").cuInit(0); open("reads", "w").close(); print(input())"""
    typing = "until [ -e typed ]; do sleep 0.1; done; echo hello"
    script = f"cd; ({typing}) | xos run --node n2 --gpus 1 --checkpoint-every 2s -- python3 -c '{program}'"
    with subprocess.Popen(grid.inside("n1", "bash", "-c", script, user="alice"), env=grid.env, stdout=PIPE, stderr=PIPE) as run:
        until(grid.home("n1", "reads").exists, "the program reads")
        with fault(grid, "n2", "checkpoint"):
            assert any(b"a checkpoint of its GPU has failed" in line for line in run.stderr)
        grid.home("n1", "typed").touch()
        assert run.communicate(timeout=BACK_S)[0] == b"hello\n"


def test_a_training_outlives_the_death_of_xosd_during_a_checkpoint_and_a_power_cut(grid):
    """The cards of n1 are taken at first, so the jobs start on n2."""
    other = train(grid, "--node n1 --gpus 2")
    unsaved = train(grid, "--gpus 1:model==large --checkpoint-every 2s --lost-after 30s", "managed")
    job = train(grid, "--gpus 1 --checkpoint-every 2s --lost-after 30s")
    grid.out(f"xos kill -9 {other}")
    wait_saved(grid, job)
    with fault(grid, "n2", "checkpoint-waits"):
        wait_copying(grid, "n2")
        grid.out(f"xos kill --all-processes -USR1 {job}")
        grid.out(f"kill -9 {grid.pid('n2', 'xosd')}", user=None, node="n2")
    before = until(lambda: grid.row(job).get("checkpoint_at"), "xosd is back")
    until(lambda: (grid.row(job).get("checkpoint_at") or 0) > before, "the job is saved again")
    assert grid.row(job)["attempt"] == 1
    grid.lab("kill", "n2")
    assert finish(grid, job)[-1] == "intact on n1 nvidia0"
    assert b"the job resumes from the checkpoint" in grid.sh(f"xos logs {job}").stderr
    assert finish(grid, unsaved)[-1] == "intact on n1 nvidia1"
    assert grid.home("n1", f"{unsaved}.own").read_text() == "began\n" * 2, "a job that was never saved keeps its own files"
