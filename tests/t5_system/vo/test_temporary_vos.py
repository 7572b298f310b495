"""Temporary VOs as their programs and members use them, and the network of an isolated VO."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys

import pytest

from kits.grid import own_lab, until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")

PROGRAM = """
import json, os, sys
from xtreemos import xosaga
with xosaga.temporary_vo(**json.loads(sys.argv[1])) as vo:
    (vo.path / "input").write_text("from alice")
    if os.fork() == 0:
        sys.stdin.read()
        os._exit(0)
    print(os.getpid(), vo.full_name, flush=True)
    sys.stdin.read()
"""
IN_JOB = """
import os, sys
sys.path.append("/run/xos/app")
from xtreemos import xosaga
from xtreemos.errors import XosError
with xosaga.temporary_vo(isolated=True, name="t5-job") as vo:
    vo.run(["sh", "-c", "echo $XOS_NODE > node"], check=True)
    print((vo.path / "node").read_text().strip())
with xosaga.temporary_vo(name="t5-job"):
    try:
        xosaga.temporary_vo(["nobody-here"]).__enter__()
    except XosError as error:
        print(error.code, flush=True)
    os._exit(0)
"""
LISTEN = "import socket; s = socket.create_server(('', 0)); print(s.getsockname()[1], flush=True); input()"
PROBE = """
import socket, sys
for _line in sys.stdin:
    with socket.socket() as sock:
        sock.settimeout(10)
        print("closed" if sock.connect_ex((sys.argv[1], int(sys.argv[2]))) else "open", flush=True)
"""


@contextlib.contextmanager
def started(grid, node, user, *argv):
    words = grid.inside(node, *argv, user=user)
    with subprocess.Popen(words, env=grid.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as process:
        yield process


@contextlib.contextmanager
def program(grid, user="alice", node="n1", **arguments):
    """A program that holds a temporary VO, and has forked a child that outlives it; yields its pid and the VO's full name."""
    grid.out("xos whoami", user=user, node=node)
    with started(grid, node, user, sys.executable, "-c", PROGRAM, json.dumps(arguments)) as process:
        yield process.stdout.readline().split()


@pytest.fixture
def outside(grid):
    """The address and port of a server on the machine n1, which is outside for the jobs of n2."""
    address = next(row["addresses"][0] for row in json.loads(grid.out("xos vo resource list --json")) if row["node"] == "n1")
    with started(grid, "n1", None, sys.executable, "-c", LISTEN) as server:
        yield address, server.stdout.readline().strip()
        server.stdin.write("\n")


def probe(grid, outside, options=""):
    return grid.out(f"cd /tmp; echo | r {options} -- python3 -c '{PROBE}' {' '.join(outside)}").strip()


def is_gone(grid, name):
    listed = grid.out("xos vo temporary --json; xos fs volumes --json")
    return f'"{name}"' not in listed


def has_ended(grid, *jobs):
    return all(row["state"] == "ended" for row in grid.ps() if row["job"] in jobs)


def test_members_work_in_an_isolated_vo_that_is_gone_when_its_program_is_killed(grid, outside):
    with program(grid, members=["bob@demo"], on="node==n2", isolated=True, name="t5-lab") as (pid, _full_name):
        script = "cat input; echo; echo $XOS_NODE; ls -A /xos/demo ~; umask 077; echo from bob > output"
        seen = grid.out(f"xos run --within t5-lab -- sh -c '{script}'", user="bob").split("\n")
        assert [line for line in seen if line and not line.endswith(":")] == ["from alice", "n2", "t5-lab"]
        assert grid.out("cat /xos/demo/t5-lab/output") == "from bob\n"
        assert (probe(grid, outside), probe(grid, outside, "--within t5-lab")) == ("open", "closed")
        assert b"cannot use volume home-bob" in grid.sh("xos run --within t5-lab --files home:ro -- true", user="bob").stderr
        child = "xos sub -- sh -c 'ls /xos/demo > child; exec sleep 600'"
        running = grid.out(f"xos run --within t5-lab -- {child}", user="bob").strip()
        queued = grid.out("xos sub --within t5-lab --begin 1h -- true", user="bob").strip()
        until(lambda: grid.sh("cat /xos/demo/t5-lab/child").stdout == b"t5-lab\n", "the child runs")
        with started(grid, "n1", "bob", "bash", "-c", "xos run --within t5-lab -- sh -c 'echo up; exec sleep 600' 2>&1") as job:
            assert job.stdout.readline() == "up\n"
            grid.out(f"kill -9 {pid}")
            assert "temporary VO t5-lab has ended" in job.communicate(timeout=30)[0]
        until(lambda: is_gone(grid, "t5-lab") and has_ended(grid, running, queued), "all of it is gone")
    for ended in (queued, running):
        assert "temporary VO t5-lab has ended" in grid.out(f"xos stat {ended}", user="bob")


def test_a_vo_for_a_job_is_closed_to_others_obeys_its_rules_and_ends_with_that_job(grid):
    job = grid.out("xos sub --cwd home -- sleep 600", user="bob").strip()
    rules = 'forbid (principal, action, resource) when { context.program == "id" };'
    try:
        grid.out(f"cd; echo '{rules}' | xos vo create t5-own --for {job} --rules /dev/stdin", user="bob")
        assert (
            grid.out("cd; xos run --within t5-own -- sh -c 'echo text > /xos/demo/t5-own/a; ls -d ~'", user="bob")
            == "/home/bob.demo\n"
        )
        assert b"within t5-own, the VO refuses run" in grid.sh("cd; xos run --within t5-own -- id", user="bob").stderr
        assert b"alice is no member" in grid.sh("xos run --within t5-own -- true").stderr
        assert b"not permitted" in grid.sh("chmod 777 /xos/demo/t5-own/a /xos/demo/t5-own", user="bob").stderr
        assert b"Permission denied" in grid.sh("cat /xos/demo/t5-own/a").stderr
        assert b"belongs to a temporary VO" in grid.sh("xos fs rmvol t5-own --force --yes", user="bob").stderr
    finally:
        grid.out(f"xos kill -9 {job}", user="bob")
    until(lambda: is_gone(grid, "t5-own"), "it ends with its job")


def test_an_isolated_temporary_vo_shares_no_topics_or_services_with_its_parent(grid):
    def python(options, code):
        return grid.sh(f"cd /tmp; xos run {options} -- python3 -c '{code}'")

    def fetch(options, name):
        return python(options, f'import urllib.request as u; u.urlopen("http://{name}:8000")')

    within, serve = "--within t5-net", "--port 8000 --share vo -- python3 -m http.server 8000"
    with program(grid, "bob", members=["alice"], isolated=True, name="t5-net"):
        jobs = grid.out(f"cd; xos sub --name t5-outer {serve}; xos sub {within} --name t5-inner {serve}", user="bob").split()
        try:
            knock = 'import socket; socket.socket(socket.AF_UNIX).connect("/run/xos/app/door.sock")'
            assert (python("", knock).returncode, python(within, knock).returncode) == (0, 1)
            assert b"has no topics" in grid.sh(f"xos run {within} -- python3 /run/xos/app/xtreemos/topics.py pub t5.a 1").stderr
            until(lambda: fetch("", "t5-outer").returncode == fetch(within, "t5-inner").returncode == 0, "each reaches its own")
            assert (fetch(within, "t5-outer").returncode, fetch("", "t5-inner").returncode) == (1, 1)
        finally:
            grid.out(f"xos kill -9 {' '.join(jobs)}; xos services --remove t5-outer; xos services --remove t5-inner", user="bob")


@pytest.mark.parametrize("isolated", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_checkpoints_end_with_their_temporary_vo(grid, isolated):
    def volumes():
        return {row["name"] for row in json.loads(grid.out("xos fs volumes --json")) if row["name"].startswith("checkpoints-")}

    with program(grid, members=["bob"], isolated=isolated, name="t5-saved"):
        job = grid.out("cd; xos sub --within t5-saved -- sh -c 'echo up; exec sleep 600'", user="bob").strip()
        until(lambda: "up" in grid.sh(f"xos logs {job}", user="bob").stdout.decode(), "the job runs")
        before, saved = volumes(), grid.out(f"xos checkpoint {job}", user="bob").strip()
        (made,) = volumes() - before
        assert saved in grid.out("xos checkpoint", user="bob")
        again = grid.out(f"xos kill -9 {job}; xos wait {job} >&2; xos restart {saved}", user="bob").strip()
        until(lambda: any((row["job"], row["state"]) == (again, "running") for row in grid.ps()), "it is restored")
    until(lambda: made not in volumes() and has_ended(grid, again), "the volume of checkpoints is removed")
    assert saved not in grid.out("xos checkpoint", user="bob")


@pytest.mark.story
@pytest.mark.parametrize("how", ["xos run {}", "job=$(xos sub {}); xos wait $job >&2; xos logs $job"], ids=["run", "sub"])
def test_a_job_creates_a_temporary_vo_that_ends_with_it(grid, how):
    assert grid.out("cd; " + how.format(f"--on node==n2 -- python3 -c '{IN_JOB}'"), user="bob") == "n2\nno-such-member\n"
    until(lambda: is_gone(grid, "t5-job"), "it ends with the job", 60)


def test_a_temporary_vo_ends_with_a_killed_program_whose_job_goes_on(grid):
    killed = "from xtreemos import xosaga\nwith xosaga.temporary_vo(name='t5-killed'): __import__('os').kill(__import__('os').getpid(), 9)"
    script = "cd; cat >t5-killed.py; xos sub --env PYTHONPATH=/run/xos/app -- sh -c 'python3 t5-killed.py; echo code $?; sleep 600'"
    job = grid.out(script, user="bob", stdin=killed.encode()).strip()
    try:
        until(lambda: b"code 137" in grid.sh(f"xos logs {job}", user="bob").stdout, "the program is killed")
        until(lambda: is_gone(grid, "t5-killed"), "its VO ends")
    finally:
        grid.out(f"xos kill -9 {job}", user="bob")


@pytest.mark.soak
def test_a_foreground_job_renews_the_lease_of_its_temporary_vo_and_stays_on_its_node(grid):
    script = "cd; xos run --node n2 -- sh -c '(xos job-vo t5-held 2>&1 &) | head -1; read x && sleep 45; ls -d /xos/demo/t5-held'"
    with started(grid, "n1", "bob", "bash", "-c", script) as job:
        made = json.loads(job.stdout.readline())
        assert b"waits for a command of xos" in grid.sh(f"xos checkpoint {made['job']}", user="bob").stderr
        assert job.communicate("\n")[0] == "/xos/demo/t5-held\n"
    until(lambda: is_gone(grid, "t5-held"), "it ends before its lease would", 15)


def test_only_an_administrator_creates_the_volume_of_images(grid):
    assert b"only an administrator" in grid.sh("xos fs mkvol images", user="bob").stderr


@pytest.mark.soak
def test_a_vo_whose_agent_is_killed_ends_by_its_lease(grid):
    with program(grid, "bob", name="t5-lease"):
        job = grid.out("xos sub --within t5-lease --cwd home -- sleep 600", user="bob").strip()
        agent = grid.out("pgrep -u bob -f '[a]em.agent --grid'", user=None).split()[0]
        grid.out(f"kill -9 {agent}", user=None)
        until(lambda: is_gone(grid, "t5-lease") and has_ended(grid, job), "the lease runs out", 90)


@pytest.mark.soak
def test_a_vo_ends_when_its_programs_machine_dies_and_a_node_that_missed_the_end_kills_its_job():
    def sleeps():
        return b"sleep" in lab.sh("ps -e", user=None, node="n3").stdout

    with own_lab(f"t5-{os.getpid()}-temporary", "--nodes", "3", "--core", "1") as lab, program(lab, "bob", "n2", name="t5-dies"):
        lab.out("xos sub --within t5-dies --node n3 --cwd home --always -- sleep 600", user="bob", node="n2")
        until(sleeps, "the job runs")
        lab.lab("kill", "n2")
        xosd = lab.pid("n3", "xosd")
        lab.out(f"kill -STOP {xosd}", user=None, node="n3")
        until(lambda: is_gone(lab, "t5-dies"), "the lease runs out", 90)
        lab.out(f"kill -9 {xosd}", user=None, node="n3")
        until(lambda: not sleeps() and all(row["state"] == "ended" for row in lab.ps()), "the job ends for good")


def test_isolation_closes_the_network_of_running_and_new_jobs(grid, outside):
    with started(
        grid, "n1", "alice", "bash", "-c", f"cd /tmp; xos run --node n2 -- python3 -c '{PROBE}' {' '.join(outside)}"
    ) as job:

        def again():
            job.stdin.write("\n")
            return job.stdout.readline().strip()

        assert again() == "open"
        forward = "xos ssh-config > /tmp/t5-ssh; ssh -F /tmp/t5-ssh -o BatchMode=yes -o ExitOnForwardFailure=yes -R 4000:localhost:4000 n2 true"
        grid.out(forward)
        try:
            grid.out("xos vo isolate on")
            until(lambda: again() == "closed", "the running job is closed")
            assert probe(grid, outside) == "closed"
            assert b"forwarding failed" in grid.sh(forward).stderr
            parts = "xos run --nodes 2 --cwd home -- sh -c '$XOS_RSH p1 hostname'"
            assert grid.out(parts) == "p1\n"
            service = "xos sub --name t5-closed --port 8000 --cwd home --share"
            assert b"is isolated" in grid.sh(f"{service} world -- true").stderr
            server = grid.out(f"{service} vo -- python3 -m http.server 8000").strip()
            connect = "cd /tmp; r -- python3 -c 'import urllib.request as u; u.urlopen(\"http://t5-closed:8000\")'"
            until(lambda: grid.sh(connect).returncode == 0, "services inside the VO are reached")
            grid.out(f"xos kill -9 {server}; xos services --remove t5-closed")
        finally:
            grid.out("xos vo isolate off")
    until(lambda: probe(grid, outside) == "open", "new jobs are open again")
