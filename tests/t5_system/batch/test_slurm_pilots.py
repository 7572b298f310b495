"""`xos join --slurm` on Debian's Slurm, whose compute nodes have no way out."""

import json
import os
import time

import pytest

from kits.grid import Shell, own_lab, until
from kits.slurm import FOLDER, NODE, OPTIONS, Cluster

pytestmark = pytest.mark.timeout(600)
PILOT_S = 180
SUB = f"xos sub --node {NODE}"


@pytest.fixture(scope="module")
def hpc():
    with own_lab(f"pilots-{os.getpid()}", *OPTIONS, "--with", "gpus", timeout_s=240) as grid:
        yield Cluster(grid)


def traces(hpc):
    """Return the files and processes of pilots on the compute nodes."""
    script = "find /tmp /var/tmp -mindepth 1 -maxdepth 1 -user me; pgrep -u me -af 'xtreemo[s][.]'; true"
    return "".join(hpc.out(script, node=node) for node in ("c1", "c2"))


@pytest.mark.guard
def test_bad_options_are_refused_and_spend_no_token(hpc):
    token = hpc.token()
    for options, said in [
        ("-p none", "nvalid partition"),
        ("-N2", "several machines"),
        ("-t 3-0", "never start"),
        ("-a 1-3", "-a"),
    ]:
        done = hpc.grid.sh(f"xos join --slurm - -- {options}", node="login", user=None, stdin=token)
        assert done.returncode
        assert said in done.stderr.decode()
    assert not hpc.queue()
    assert "go after `--`" in hpc.out("xos join --slurm - -p batch 2>&1; true")
    hpc.out("PATH=$(xos batch path):$PATH xos join --slurm - && xos leave --user", stdin=token)


@pytest.mark.story
def test_a_pilot_shows_no_secret_while_it_is_pending_and_then_runs_jobs_in_the_home(hpc):
    grid = hpc.grid
    with hpc.joined("--pilots 1 -- -c4 --begin now+1hour"):
        job = grid.out(f"echo here >asked; {SUB} -- cp asked answered").strip()
        (pilot,) = until(hpc.queue, "the job makes the login node submit a pilot")
        token = json.loads(hpc.out(f"cat {FOLDER}/pilots/*/order.json"))["token"]
        stored = hpc.out("cat /root/slurm/hash.*/job.*/* | tr -cd '[:print:]'; scontrol show job; ps -eww -o args", user="root")
        assert all(text in stored for text in ("xtreemos.node.slurm.pilot", "PATH=", f"JobId={pilot}", "slurmctld"))
        assert token not in stored
        assert hpc.out(f"stat -c %a {FOLDER}") == "700\n"
        hpc.out(f"scontrol update job={pilot} StartTime=now", user="root")
        assert grid.out(f"xos wait {job} && cat answered", timeout_s=PILOT_S) == "here\n"
        done = grid.sh(f"xos run --node {NODE} -- sh -c 'tr a-z A-Z; exit 3'", stdin=b"piped")
        assert (done.returncode, done.stdout) == (3, b"PIPED")
        assert hpc.queue() == [pilot]


@pytest.mark.soak(case="slurm-pilots")
@pytest.mark.parametrize("level", ["", "--no-sandbox"])
def test_a_pilot_reads_its_setup_file_and_lends_only_the_gpu_that_slurm_has_allotted(hpc, level):
    grid = hpc.grid
    hpc.out("rm -f ~/was-read; echo 'echo $CUDA_VISIBLE_DEVICES >~/was-read' >~/setup.sh")
    with hpc.joined(f"{level} --pilots 1 --setup ~/setup.sh -- -c2 -w c1 --gres=gpu:1 --mem-per-gpu=1G --export=NONE"):
        other = hpc.out("sbatch --parsable -w c1 --gres=gpu:1 -o /dev/null --wrap 'sleep 600'")
        try:
            assert "2 cores, 1 GPU and 1G" in hpc.out("xos status --user")
            look = "printenv CUDA_VISIBLE_DEVICES" if level else "sh -c 'echo /dev/nvidia[0-9]'"
            seen = "1\n" if level else "/dev/nvidia0\n"  # NVML lists /dev/nvidia0 second
            assert grid.out(f"xos run --node {NODE} --gpus 1 -- {look}", timeout_s=PILOT_S) == seen
            assert hpc.out("cat ~/was-read") == "1\n"
            assert grid.out(f"job=$({SUB} --gpus 1 --memory 1G -- {look}); xos wait $job >&2; xos logs $job") == seen
            assert grid.sh(f"xos run --node {NODE} --gpus 2 -- true").returncode
        finally:
            hpc.out(f"scancel {other}")


@pytest.mark.soak(case="slurm-pilots")
def test_a_terminal_the_home_and_an_array_work_with_few_calls_to_the_controller(hpc):
    grid = hpc.grid
    assert grid.sh("timeout 2 bash -c '</dev/tcp/10.78.1.11/7601'", node="c1", user=None).returncode
    with hpc.joined("--pilots 1 --idle 20s -- -c4"):
        calls, began_s = hpc.calls(), time.monotonic()
        shell = Shell(grid)
        shell.sendline(f"echo here >note; xos run --node {NODE} -- sh -c 'tty; cat note; read x; echo $x >note'")
        shell.expect(r"Slurm job \d+ is pending")
        shell.expect(r"/dev/\S+\s+here", timeout=PILOT_S)
        assert {line[0].isdigit() for line in traces(hpc).splitlines()} == {True, False}, "both searches find something"
        shell.do("there")
        shell.end()
        assert grid.out("cat note") == "there\n"
        array = grid.out(f"{SUB} --count 100 -- printenv XOS_INDEX").replace("\n", " ")
        grid.out(f"xos wait {array}", timeout_s=PILOT_S)
        assert grid.sh(f"xos run --node {NODE} -- no-such-program").returncode == 127
        assert grid.sh(f"xos wait $({SUB} -- no-such-program)").returncode == 127
        assert [line.split()[0] for line in grid.out("xos nodes").splitlines() if "hpc" in line] == [NODE]
        assert "hpc" not in grid.out("xos nodes", user="bob")
        until(lambda: not hpc.queue(), "the idle pilot ends", PILOT_S)
        commands = 3 + (time.monotonic() - began_s) // 60
        print("calls to the controller:", calls := hpc.calls() - calls)
        assert 0 < calls <= 3 * commands  # a command also asks for the federation and the partitions
        assert [line.split()[-1] for line in grid.out(f"xos logs {array}").splitlines()] == [str(one) for one in range(100)]
        assert "through 10.78.1.211" in hpc.out(f"cat {FOLDER}/*.log")
        assert not traces(hpc)


@pytest.mark.soak(case="slurm-pilots")
def test_a_pending_pilot_is_found_again_by_a_restarted_login_node(hpc):
    grid = hpc.grid
    with hpc.joined("--idle 10s -- --begin now+1hour"):
        job = grid.out(f"{SUB} -- true").strip()
        (pilot,) = until(hpc.queue)
        pending = f"Slurm job {pilot} is pending (BeginTime)"
        until(lambda: pending in grid.row(job)["reason"], pending)
        hpc.out("kill -9 $(ps -u me -o pid=)", user="root")
        until(lambda: pending not in grid.row(job)["reason"], "the login node is missed")
        hpc.out("xos up --user")
        until(lambda: pending in grid.row(job)["reason"], pending)
        assert hpc.queue() == [pilot]
        assert "pilots pending or running: 1" in hpc.out("xos status --user")
        grid.out(f"xos kill {job}")
        until(lambda: not hpc.queue(), "the needless pilot is cancelled")


@pytest.mark.parametrize(
    ("minutes", "end"),
    [
        (1, ""),
        (60, "scontrol update job=$(squeue -h -o %i) TimeLimit=1"),
        (60, "scancel -u me"),
        (60, "kill -9 $(ps -u me -o pid=)"),
    ],
    ids=["own-limit", "slurms-limit", "cancelled", "sigkill"],
)
@pytest.mark.soak(case="slurm-pilots")
def test_a_pilot_that_ends_loses_no_job(hpc, minutes, end):
    grid = hpc.grid
    with hpc.joined(f"--pilots 1 -- -c4 -w c1 -t {minutes}"):
        long = grid.out(f"rm -f ran.*; {SUB} --time 2h -- true").strip()
        if not end:  # the tasks begin late in the pilot's life
            grid.out(f"xos run --node {NODE} -- true", timeout_s=PILOT_S)
            until(lambda: json.loads(grid.out("xos nodes --json --where 'time_left<20'")), "little time is left")
        task = "echo >>ran.$XOS_INDEX; [ $(wc -l <ran.$XOS_INDEX) = 2 ] || sleep 1000"
        array = grid.out(f"{SUB} --count 3 -- sh -c '{task}'").replace("\n", " ")
        until(lambda: grid.sh("cat ran.*").stdout == b"\n" * 3, "the tasks run", PILOT_S)
        hpc.out(end, user="root", node="c1")
        grid.out(f"xos wait {array}", timeout_s=2 * PILOT_S)
        assert grid.out("cat ran.*") == "\n" * 6
        assert "started again: its pilot ended" in grid.out(f"xos ps {array}")
        assert "has pilots for jobs of at most" in grid.row(long)["reason"]


@pytest.mark.soak(case="slurm-pilots")
def test_jobs_get_sigterm_at_the_limit_and_their_last_words_are_kept(hpc):
    grid, program = hpc.grid, """sh -c 'trap "echo saved; exit 0" TERM; sleep 500 & wait'"""
    with hpc.joined("--pilots 1 -- -c4 -t 2"):
        job = grid.out(f"{SUB} -- {program}").strip()
        done = grid.sh(f"xos run --node {NODE} -- {program}", timeout_s=2 * PILOT_S)
        assert (done.returncode, done.stdout) == (124, b"saved\n"), done.stderr
        assert b"time limit" in done.stderr
        hpc.out("scontrol update partition=batch state=down", user="root")
        try:
            until(lambda: grid.row(job)["state"] == "queued", "the job waits again", PILOT_S)
            assert grid.out(f"xos logs {job}") == "saved\n"
        finally:
            hpc.out("scontrol update partition=batch state=up", user="root")


@pytest.mark.soak(case="slurm-pilots")
def test_a_job_that_does_not_name_the_cluster_needs_a_time_and_never_runs_twice(hpc):
    grid = hpc.grid
    with hpc.joined("--pilots 1 -- -c4"):
        for command in ("sub", "run"):
            done = grid.sh(f"xos {command} --node {NODE} --keep -- true")
            assert done.returncode
            assert b"checkpoints" in done.stderr
        assert b"only jobs with --time" in grid.sh("xos run --on 'node!=n1' -- true").stderr
        untimed = grid.out("xos sub --on 'node!=n1' -- true").strip()
        timed = grid.out("xos sub --on 'node!=n1' --time 10m -- sh -c 'echo >>once; sleep 500'").strip()
        until(lambda: grid.sh("cat once").stdout, "the job runs", PILOT_S)
        until(lambda: grid.row(timed)["state"] == "running", "the manager knows it")
        head, row = grid.out(f"xos ps {timed}").splitlines()[:2]
        assert head.index("STATE") == row.index("running")
        hpc.out("scancel -u me")
        assert grid.sh(f"xos wait {timed}", timeout_s=PILOT_S).returncode
        assert grid.out("cat once") == "\n"
        assert "only jobs with --time" in grid.row(untimed)["reason"]


@pytest.mark.soak(case="slurm-pilots")
def test_a_compute_node_with_a_way_out_uses_no_gateway(hpc):
    hpc.out("nft delete table ip cluster", user="root", node="c2")
    with hpc.joined("-- -w c2"):
        hpc.grid.out(f"xos run --node {NODE} --cpus 1 --memory 2G -- true", timeout_s=PILOT_S)
        assert "reached directly" in hpc.out(f"cat {FOLDER}/*.log")


@pytest.mark.soak(case="slurm-pilots")
def test_without_a_sandbox_the_output_outlives_the_pilot_on_the_cluster(hpc):
    with hpc.joined("--no-sandbox --idle 10s"):
        job = hpc.grid.out(f"{SUB} -- seq 100000").strip()
        hpc.grid.out(f"xos wait {job}", timeout_s=PILOT_S)
        until(lambda: not hpc.queue(), "the idle pilot ends", PILOT_S)
        assert hpc.grid.out(f"xos logs {job}") == hpc.out(f"cat ~/xos-output/{job}.*") == hpc.out("seq 100000")
