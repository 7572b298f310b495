"""One member's greedy job harms no other job, no owner and no daemon. The node is small, so that the loads spare the lab's host."""

from __future__ import annotations

import json
import os
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kits import neighbours
from kits.grid import own_lab, until

pytestmark = [pytest.mark.soak(case="neighbours"), pytest.mark.timeout(400)]

PROGRAM = f"python3 -c {shlex.quote(Path(neighbours.__file__).read_text())}"
CAROL = "export XOS_AGENT_DIR=/tmp/t5-carol; cd /tmp;"
STATE = "/var/lib/xtreemos"
NODE_THREADS = 1200
LENT_MIB, BOOKED_MIB, USED_MIB = 700, 450, 390
KEEPS = f"""
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
held = b"x" * (int(sys.argv[1]) << 20)
print("holds", flush=True)
while not signal.sigtimedwait([signal.SIGUSR1], 0.01):
    b"x" * (1 << 20)
more = b"x" * (({USED_MIB} - int(sys.argv[1])) << 20)
"""
"""Holds some memory, keeps the kernel allocating, and grows to nearly its booking at SIGUSR1."""


@pytest.fixture(scope="module")
def lab():
    """Node n2 serves the VOs demo and chem, and has little memory, disk and threads."""
    with own_lab(f"t5-{os.getpid()}-neighbours", "--nodes", "2", "--core", "1", "--with", "small-disk", timeout_s=240) as grid:
        invite = json.loads(grid.out("xos vo create chem --admin carol --json", user=None))["invite"]
        accept = f"echo $p | xos vo accept --password-stdin {invite}; echo $p | xos login --password-stdin carol@chem"
        grid.out(f"{CAROL} mkdir -m 700 $XOS_AGENT_DIR; p=correct-horse-5; {accept}", user=None)
        token = json.loads(grid.out(f"{CAROL} xos vo resource invite --json", user=None))["token"]
        as_owner(grid, f"xos join {token} --yes")
        as_owner(grid, f"echo {NODE_THREADS} >$(ls /run/cgroup1/pids/pids.max /sys/fs/cgroup/pids.max 2>&-)")
        as_owner(grid, f"xos up --memory {LENT_MIB}M")
        grid.wait_takes_jobs("n2")
        until(
            lambda: not grid.sh(f"{CAROL} xos run -n --node n2 --cwd home -- touch x", user=None).returncode, "n2 serves chem", 120
        )
        yield grid


@pytest.fixture
def node(lab):
    """The lab, whose daemons must outlive the test."""
    before = daemons(lab)
    yield lab
    for user in ("alice", "bob"):
        lab.kill_all(user)
    assert daemons(lab) == before


@pytest.fixture(scope="module")
def alone_s(lab):
    return min(booked_bystander(lab, 0) for _ in range(2))


def as_owner(grid, script):
    return grid.out(script, user=None, node="n2")


def daemons(grid):
    tables = {node: json.loads(grid.file(node, "/run/xtreemos/pids.json").read_text()) for node in ("n1", "n2")}
    return {(node, name): row["pid"] for node, table in tables.items() for name, row in table.items()}


def took_s(output):
    assert "z" * 100_000 in output
    return float(output.split()[-1])


def detached(grid, options, *, prefix="", user=None):
    """Run a detached job on n2 that must succeed, and return its output."""
    script = f"{prefix} job=$(xos sub -n --node n2 --cwd home {options}) && xos wait $job >&2 && xos logs --stdout $job"
    return grid.out(script, user=user, timeout_s=120)


def booked_bystander(grid, used_mib):
    return took_s(detached(grid, f"--cpus 1 --memory {BOOKED_MIB}M -- {PROGRAM} bystander {used_mib}", user="alice"))


def begin(grid, user, words):
    """Submit a job to n2, and return its id when it holds what it can get, or has been killed for that."""
    job = grid.out(f"xos sub -n --node n2 --cwd home {words}", user=user).strip()
    spool = f"{STATE}/node/jobs/{job}.1"
    is_there = f"grep -qs holds {spool}/spool/stderr || head -c 9 {spool}/spool/stdout | grep -q holds || test -e {spool}/exit.json"
    until(lambda: not grid.sh(is_there, user=None, node="n2").returncode, f"{job} holds its load", 180)
    return job


def keeper(grid, first_mib):
    return begin(grid, "alice", f"--retry 1 --memory {BOOKED_MIB}M -- python3 -c {shlex.quote(KEEPS)} {first_mib}")


def finish(grid, job):
    grid.out(f"xos kill -USR1 {job} && xos wait {job}")
    assert grid.row(job)["attempt"] == 1


@pytest.mark.parametrize("load", neighbours.LOADS)
def test_a_greedy_job_harms_no_bystander(node, alone_s, load, capsys):
    greedy = begin(node, "bob", f"-- {PROGRAM} {load}")
    with ThreadPoolExecutor() as pool:
        same_vo = pool.submit(booked_bystander, node, 0)
        other_vo = pool.submit(detached, node, f"--memory 100M -- {PROGRAM} bystander 0", prefix=CAROL)
        owner = pool.submit(as_owner, node, f"mkdir -p {STATE}/owner && cd {STATE}/owner && {PROGRAM} bystander 0")
        assert min(same_vo.result(), took_s(other_vo.result()), took_s(owner.result())) > 0
    slowdown = booked_bystander(node, 0) / alone_s
    state = node.out(
        f"xos ps {greedy} | tail -n 1; xos kill -9 {greedy} >&2; xos wait {greedy} >&2; true", user="bob", timeout_s=120
    )
    with capsys.disabled():
        print(f"\n{load}: a bystander with a booked core took {slowdown:.2f} times as long; state of the load: {state.split()[2]}")


@pytest.mark.parametrize("load", ["shm", "tmp", "small-processes"])
@pytest.mark.parametrize("order", ["booking is used", "booking is used later", "booking comes later"])
def test_a_job_within_its_booking_is_not_killed_for_the_memory_of_another_member(node, load, order):
    if order == "booking comes later":
        begin(node, "bob", f"-- {PROGRAM} {load}")
        booked_bystander(node, USED_MIB)
    else:
        booked = keeper(node, USED_MIB if order == "booking is used" else 1)
        begin(node, "bob", f"-- {PROGRAM} {load}")
        finish(node, booked)


def test_a_job_whose_files_in_memory_are_in_the_way_of_a_booking_is_told_why_it_was_killed(node):
    greedy = begin(node, "bob", f"-- {PROGRAM} shm")
    booked = keeper(node, 1)
    done = node.sh(f"xos wait {greedy}", user="bob")
    assert (done.returncode, b"node out of memory" in done.stderr) == (137, True)
    finish(node, booked)


def test_a_flood_of_output_stops_at_its_share_and_xos_kill_frees_the_space(node):
    greedy = begin(node, "bob", f"-- {PROGRAM} output")
    assert 4 << 20 < node.file("n2", f"{STATE}/node/jobs/{greedy}.1/spool/stdout").stat().st_size < 64 << 20
    assert "share of the node's disk; the rest is dropped" in node.out(f"xos logs --stdout {greedy} | tail -n 1", user="bob")
    node.out(f"xos kill {greedy}", user="bob")
    until(lambda: not node.file("n2", f"{STATE}/node/jobs/{greedy}.1").exists(), "the removal of the output", 90)


def test_the_output_of_ended_jobs_is_bounded_and_a_cut_one_is_no_success(node):
    modest = node.out("xos sub -n --node n2 -- head -c 1M /dev/zero").strip()
    flood = "xos wait $(xos sub -n --node n2 -- head -c 600M /dev/zero)"
    for _ in range(3):
        done = node.sh(flood, user="bob", timeout_s=120)
        assert (done.returncode != 0, b"output was lost" in done.stderr) == (True, True)
    until(lambda: int(as_owner(node, f"du -sm {STATE}/node/jobs").split()[0]) <= 64, "the sweep", 200)
    assert "full" not in node.out("xos fs health; echo x >beside-a-flood; sync beside-a-flood")
    assert node.file("n2", f"{STATE}/node/jobs/{modest}.1/spool/stdout").stat().st_size == 1 << 20


def test_a_full_disk_ends_no_daemon_and_no_job(node):
    booked = keeper(node, 1)
    assert b"No space left" in node.sh(f"dd if=/dev/zero of={STATE}/others bs=64k", user=None, node="n2").stderr
    try:
        waiting = node.out("xos sub -n --node n2 -- true").strip()
        invite = json.loads(node.out("xos vo invite dave --json"))["invite"]
        accept = f"XOS_AGENT_DIR=$(mktemp -d) xos vo accept --password-stdin {invite}"
        node.out(f"echo correct-horse-5 | {accept}", user=None)
        node.sh(f"timeout 15 xos wait {waiting}")  # several heartbeats pass
    finally:
        as_owner(node, f"rm {STATE}/others")
    node.out(f"xos wait {waiting}", timeout_s=120)
    until(lambda: not node.sh("id dave.demo", user=None, node="n2").returncode, "the new member's account")
    finish(node, booked)


def test_a_job_beside_a_large_booking_has_its_score_from_the_start(node):
    booked = keeper(node, 1)
    found = node.out("for run in 1 2 3 4; do xos run -n --node n2 -- cat /proc/self/oom_score_adj; done", user="bob")
    assert min(map(int, found.split())) >= 1000 * BOOKED_MIB / LENT_MIB
    finish(node, booked)


@pytest.mark.parametrize("fill", ["dd if=/dev/zero of=blocks bs=64k", "seq 9000 | xargs touch"])
def test_a_full_run_directory_ends_no_daemon_and_stops_no_job(node, fill):
    writer = begin(node, "alice", "--retry 1 -- sh -c 'rm -f end; echo holds; until test -e end; do date >>ticks; sleep 1; done'")
    as_owner(node, "mount -o remount,size=32m,nr_inodes=8000 /run; mkdir /run/others")
    try:
        assert b"No space left" in node.sh(f"cd /run/others; {fill}", user=None, node="n2").stderr
        ticks = "xos run -n --node n1 --cwd home -- sh -c 'wc -l <ticks'"
        before = int(node.out(ticks))
        node.sh("xos ssh-config >/tmp/ssh; ssh -F /tmp/ssh n2 true; xos run -n --node n2 --memory 50M -- true")
        until(lambda: int(node.out(ticks)) > before + 25, "writes after the job's lease was renewed", 90)
    finally:
        as_owner(node, "rm -r /run/others")
    node.out(f"xos run -n --node n1 --cwd home -- touch end && xos wait {writer}")
    assert node.row(writer)["attempt"] == 1
