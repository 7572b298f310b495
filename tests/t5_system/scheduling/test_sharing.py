"""How users and the owner share the processors and memory of a node. Shares are ratios of CPU time on one core, so load does not matter."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from kits.cputime import SPIN, share_of_first
from kits.grid import until

JOBS = "/sys/fs/cgroup/xtreemos-n2"


def as_root(grid, script):
    return subprocess.run(grid.inside("n2", "sh", "-ec", script), capture_output=True, text=True, check=True).stdout


def begin(grid, user, command, *, count=1, options=""):
    """Submit jobs to n2, and return their ids when each has printed `ready`."""
    jobs = grid.out(f"for _ in $(seq {count}); do xos sub --node n2 {options} -- {command}; done", user=user).split()
    for job in jobs:
        until(lambda job=job: b"ready" in grid.sh(f"xos logs {job}", user=user).stdout, f"the start of {job}")
    return jobs


def used_us(grid, *users):
    files = " ".join(f"{JOBS}/vo=demo/user={user}/cpu.stat" for user in users)
    return [int(word) for word in as_root(grid, f"sed -n 's/^usage_usec //p' {files}").split()]


@pytest.fixture
def both(grid):
    yield grid
    for user in ("alice", "bob"):
        grid.kill_all(user)


@pytest.mark.story
def test_one_process_beside_six_jobs_of_another_user_gets_half_a_core_and_stays_counted(both):
    begin(both, "alice", SPIN, count=6)
    (job,) = begin(both, "bob", SPIN)
    assert 0.35 < share_of_first(lambda: used_us(both, "bob", "alice")) < 0.65  # a seventh without groups
    before = used_us(both, "bob")
    both.kill_all("bob")
    until(lambda: job not in as_root(both, f"ls {JOBS}/vo=demo/user=bob"), "the removal of the job's group")
    assert used_us(both, "bob") >= before


def test_the_owners_program_comes_before_a_guests(both):
    """A lab's machine is a container, so its jobs have a low weight. `tests/t6_vm` has the case of a real machine."""
    begin(both, "alice", SPIN)
    pid = as_root(both, f"{SPIN} >/dev/null 2>&1 & echo $!").strip()
    try:
        owners_us = lambda: int(as_root(both, f"cat /proc/{pid}/schedstat").split()[0]) // 1000  # noqa: E731
        assert share_of_first(lambda: [owners_us(), *used_us(both, "alice")]) > 0.65
    finally:
        as_root(both, f"kill {pid}")


@contextlib.contextmanager
def memory_for_jobs(grid, limit):
    file = as_root(grid, f"ls {JOBS}/memory.max /run/cgroup1/memory/xtreemos-n2/memory.limit_in_bytes 2>&- || true").strip()
    before = int(as_root(grid, f"cat {file}"))
    assert before < os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE")
    as_root(grid, f"echo {limit} >{file}")
    try:
        yield
    finally:
        as_root(grid, f"echo {before} >{file}")


def test_when_memory_runs_out_the_user_above_his_booking_is_killed_and_told_why(both):
    """The modest user has the largest process, and it is his allocation that reaches the limit."""
    grow = "import signal as s; s.pthread_sigmask(s.SIG_BLOCK, [10]); a = b'x' * (150 << 20); print('ready', flush=True); s.sigwait([10]); b = b'x' * (250 << 20)"
    hold = (
        "import os; r, w = os.pipe(); "  # the children end with their parent, and the parent with its first child
        "[os.fork() or (b'x' * (60 << 20), os.close(w), print('ready', flush=True), os.read(r, 1), os._exit(0)) for _ in range(6)]; os.wait()"
    )
    with memory_for_jobs(both, "700M"):
        (modest,) = begin(both, "bob", f'python3 -c "{grow}"', options="--memory 500M")
        (greedy,) = begin(both, "alice", f'python3 -c "{hold}"')
        until(lambda: both.out(f"xos logs {greedy}").count("ready") == 6, "six processes")
        group = f"$(grep -lx $(pgrep -nu alice.demo -f 'os[.]fork') {JOBS}/vo=demo/user=alice/*/cgroup.procs)"  # it may be a spare
        scores = f"for pid in $(cat {group}); do cat /proc/$pid/oom_score_adj; done"
        until(lambda: set(as_root(both, scores).split()) == {"1000"}, "the greedy user's scores")
        assert both.sh(f"xos kill -USR1 {modest}; xos wait {modest}", user="bob").returncode == 0
        done = both.sh(f"xos wait {greedy}")
    assert done.returncode == 137
    assert b"node out of memory" in done.stderr


CORES = "sed -n 's/^Cpus_allowed_list:.//p' /proc/self/status"
TELLS_CORES = f'sh -c "echo ready; while :; do {CORES}; sleep 0.1; done"'


def cores_of(grid, job):
    return until(lambda: grid.out(f"xos logs --stdout {job}").split()[1:], f"the cores of {job}")[-1]


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two cores")
@pytest.mark.soak(case="slow-tests")
def test_booked_cores_are_a_jobs_own_also_after_a_restart_of_the_daemon_and_further_jobs_wait(both):
    all_cores = os.sched_getaffinity(0)
    (first,) = begin(both, "alice", TELLS_CORES, options="--cpus 1")
    try:
        as_root(both, "xos up --overbook 1")  # this restarts xosd
        rest = f"--cpus {len(all_cores) - 1} -- python3 -c 'import os; print(*os.sched_getaffinity(0))'"
        others = until(lambda: both.sh(f"xos run --node n2 {rest}").stdout, "n2 takes jobs").split()
        assert sorted(map(int, [cores_of(both, first), *others])) == sorted(all_cores)
        waiting = both.out(f"xos sub --node n2 --cpus {len(all_cores)} -- true").strip()
        until(lambda: f"has booked 1 of its {len(all_cores)} cores" in both.out(f"xos stat {waiting}"), "the reason")
        assert both.sh(f"xos kill -9 {first}; xos wait {waiting}").returncode == 0
        whole = f"xos run --node n2 --cpus {len(all_cores)} --"
        assert both.out(f"{whole} yes | {whole} head -1") == "y\n"
    finally:
        as_root(both, "xos up --overbook 16")
        both.wait_takes_jobs("n2")


def test_the_owners_memory_limit_bounds_bookings_and_use(grid):
    def lend(size, is_lent):
        as_root(grid, f"xos up --memory {size}")
        until(lambda: is_lent(grid.sh("xos run --node n2 --memory 600M -- true")), f"n2 lends {size}")

    assert "no size of at least 128M" in as_root(grid, "! xos up --memory 4000 2>&1")
    try:
        lend("512M", lambda done: b"has 512M of memory" in done.stderr)
        assert grid.sh("xos run --node n2 --memory 512M -- true").stderr == b""
        assert b"node out of memory" in grid.sh("""xos run --node n2 -- python3 -c 'b"x" * (700 << 20)'""").stderr
    finally:
        lend("auto", lambda done: done.returncode == 0)


def test_a_bad_overbooking_factor_is_refused(grid):
    assert "is not between 1 and 1000" in as_root(grid, "! xos up --overbook 0.5 2>&1")


def test_a_foreground_job_waits_for_its_turn_and_starts_before_the_queue_of_a_heavier_user(both):
    """One of the jobs fits into the memory of n2. Bob's share outweighs whatever earlier tests have used."""
    size = json.loads(both.out("xos nodes --json --where node==n2"))[0]["ledger"]["capacity"]["memory_bytes"]
    options = f"--node n2 --memory {size * 6 // 10 >> 20}M"
    both.out("xos vo share bob 10000")
    try:
        first, second = both.out(f"for _ in 1 2; do xos sub {options} -- sleep 600; done").split()
        until(lambda: "running" in both.out(f"xos ps {first}"), "the start of the first job")
        with ThreadPoolExecutor(1) as pool:
            run = pool.submit(both.sh, f"xos run {options} -- echo ran", user="bob")
            try:
                until(lambda: "it is the turn of bob" in both.out("xos ps", user="bob"), "bob's place in the order")
                assert "turn of bob, and alice is number 2" in both.out(f"xos ps --why {second}")
            finally:
                both.out(f"xos kill -9 {first}")
            assert run.result().stdout == b"ran\n"
        until(lambda: "running" in both.out(f"xos ps {second}"), "the start of the second job")
    finally:
        both.out("xos vo share bob default")


def test_a_task_of_an_array_that_the_node_kills_for_memory_is_told_why_and_its_neighbour_is_not(both):
    task = 'if [ $XOS_INDEX = 1 ]; then python3 -c "b\\"x\\" * (600 << 20)"; s=$?; touch /tmp/$0; exit $s; fi; until rm /tmp/$0; do sleep 0.1; done 2>&-'
    with memory_for_jobs(both, "300M"):
        array = both.out(f"xos sub --node n2 --count 2 -- sh -c '{task}' killed-$$").split()[0][:-3]
        assert both.sh(f"xos wait {array}").returncode
    ends = [row["exit"] for row in json.loads(both.out(f"xos ps --json {array}"))]
    assert {(end["code"], end.get("reason")) for end in ends} == {(0, None), (137, "node out of memory")}


@pytest.mark.integrity
@pytest.mark.timeout(300)
def test_a_preempted_job_goes_on_without_a_repeated_line_and_one_with_a_lock_is_spared(both):
    """Two of the jobs fit into the memory of n2. The one with the lock is the older one, so it is usually asked for first.

    While the victim waits, its large inputs are overwritten, removed and extended.
    """
    size = json.loads(both.out("xos nodes --json --where node==n2"))[0]["ledger"]["capacity"]["memory_bytes"]
    folder, sub = both.out("mktemp -dp $PWD").strip(), f"xos sub --on node==n2 --memory {size * 4 // 10 >> 20}M"
    count = "exec 3>lines; i=0; until [ -e stop ]; do i=$((i+1)); t=$(date +%N); echo $i $t; echo $i $t >&3; sleep 0.2; done"
    shared = "/xos/demo/t5-inputs/in"
    count = f"exec 4<own 5<{shared} 6<growing; {count}; for fd in 4 5 6; do tail -n 1 <&$fd; done >ends"
    both.out(f"xos fs mkvol t5-inputs && seq 300000 >{shared} && chmod -R a+rX /xos/demo/t5-inputs", user="bob")
    both.out(f"cd {folder}; seq 300000 | tee own >growing")
    both.sh("xos run --node n2 -- find /tmp /var/tmp -type f -size +1M -delete")  # of earlier tests; they would exempt the job
    assert both.out("xos vo preempt") == "no job is preempted\n"
    with ThreadPoolExecutor(1) as pool:
        try:
            both.out("xos vo share bob 10000 && xos vo preempt 1s")
            locking = both.out(f"cd {folder}; {sub} --keep 1h -- flock lock sleep 600").strip()
            victim = both.out(f"cd {folder}; {sub} --keep 1h -- sh -c '{count}'").strip()
            followed = pool.submit(both.sh, f"xos logs -f --stdout {victim}", timeout_s=240)
            until(lambda: both.row(victim)["state"] == "running", "the start of the victim")
            newcomer = both.out(f"{sub} -- sleep 600", user="bob").strip()
            until(lambda: "preempted on n2 for bob" in both.row(victim)["reason"], "the preemption", 150)
            assert "will resume from its checkpoint" in both.out(f"xos why {victim}")
            until(lambda: "jobs of alice, who was far above" in both.out(f"xos why {newcomer}", user="bob"), "bob's start")
            so_far = both.out(f"xos logs --stdout {victim}")
            assert "-inputs-" in both.out("ls ~/.snapshots")
            both.out(f"cd {folder}; tr 0 1 <own >new; touch -r own new; cp -p new own; echo more >>growing")
            both.out(f"rm {shared}; xos kill {newcomer}", user="bob")
            until(lambda: len(both.out(f"cat {folder}/lines")) > len(so_far) + 30, "the restore")
            assert b"remove it when that job has ended" in both.sh(f"xos checkpoint --remove {victim}").stderr
            both.out(f"touch {folder}/stop; xos wait {victim}")
        finally:
            both.out("xos vo share bob default; xos vo preempt off")
            both.kill_all()
            both.out("xos fs rmvol t5-inputs --force --yes", user="bob")
    assert both.out(f"cat {folder}/ends").split() == ["300000", "300000", "more"]
    until(lambda: b"-inputs-" not in both.sh("ls ~/.snapshots").stdout, "the removal of the snapshot")
    lines = both.out(f"cat {folder}/lines")
    assert followed.result().stdout.decode() == both.out(f"xos logs --stdout {victim}") == lines
    assert so_far
    assert lines.startswith(so_far)
    assert [int(word) for word in lines.split()[::2]] == list(range(1, lines.count("\n") + 1))
    assert both.row(locking)["attempt"] == 1


@pytest.mark.integrity
@pytest.mark.timeout(400)
@pytest.mark.soak(case="slow-tests")
def test_a_checkpointed_job_fills_a_gap_leaves_it_and_goes_on_without_a_repeated_line(both):
    size = json.loads(both.out("xos nodes --json --where node==n2"))[0]["ledger"]["capacity"]["memory_bytes"]
    folder = both.out("mktemp -dp $PWD").strip()
    count = "exec 3>>lines; i=0; until [ -e stop ]; do i=$((i+1)); echo $i >&3; sleep 0.2; done"

    def sub(tenths, words, user="alice"):
        return both.out(f"xos sub --on node==n2 --memory {size * tenths // 10 >> 20}M {words}", user=user).strip()

    both.sh("xos run --node n2 -- find /tmp /var/tmp -type f -size +1M -delete")  # of earlier tests; they would exempt the job
    try:
        both.out("xos vo preempt 1h")
        first, large = sub(3, "--time 1h -- sleep 600"), sub(9, "-- true", "bob")
        filler = sub(3, f"--checkpoint-every 20s -- sh -c 'cd {folder}; sh -c \"$0\"' '{count}'")
        until(lambda: len(both.sh(f"cat {folder}/lines").stdout) > 20, "the job runs in the gap")
        both.out(f"xos kill {first}")
        assert both.sh(f"xos wait {large}", user="bob", timeout_s=200).returncode == 0
        so_far = both.out(f"cat {folder}/lines")
        until(lambda: len(both.out(f"cat {folder}/lines")) > len(so_far) + 30, "the restore", 120)
        both.out(f"touch {folder}/stop; xos wait {filler}")
    finally:
        both.out("xos vo preempt off")
    assert "preempted for bob" in both.row(filler)["before"][0]["what"]
    lines = both.out(f"cat {folder}/lines").split()
    assert lines == [str(number) for number in range(1, len(lines) + 1)]


@pytest.mark.story
def test_a_cap_keeps_detached_and_foreground_jobs_waiting_on_an_idle_grid(both):
    alone = "sh -c 'mkdir capped && sleep 0.3 && rmdir capped'"
    assert b"not an administrator" in both.sh("xos vo cap bob --jobs 9", user="bob").stderr
    try:
        both.out("xos vo cap bob --jobs 1 --cpus 1")
        until(lambda: b"the job alone counts as 2" in both.sh("xos run --nodes 2 -- true", user="bob").stderr, "the cap")
        until(lambda: both.sh("xos wait $(xos sub --cpus 2 -- true)", user="bob").returncode, "the cap at the manager")
        first, second = both.out(f"xos sub -- sleep 600; xos sub -- {alone}", user="bob").split()
        with ThreadPoolExecutor(3) as pool:
            runs = [pool.submit(both.sh, f"xos run -- {alone}", user="bob") for _ in range(3)]
            try:
                until(lambda: both.out("xos ps", user="bob").count("the cap of bob is 1 core at once") == 4, "the reasons")
            finally:
                both.out(f"xos kill -9 {first}", user="bob")
            assert [run.result().returncode for run in runs] == [0, 0, 0]
        both.out(f"xos wait {second}", user="bob")
        children = f"xos run -- {alone} & xos run -- {alone} && wait $! && xos wait $(xos sub -- {alone})"
        both.out(f"xos run -- sh -c {shlex.quote(children)}", user="bob")  # the parent fills the cap
    finally:
        both.out("xos vo cap bob --jobs none --cpus none")
