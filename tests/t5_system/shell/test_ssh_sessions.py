"""An ssh session serves as a login node: it submits jobs, and its background processes outlive the connection."""

from __future__ import annotations

import json
import os
import shlex
import subprocess

import pexpect
import pytest

from kits.grid import WAIT_S, until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")

SSH = "ssh -F /tmp/t5-sessions-$USER"
SERVER = "import socket; s = socket.create_server(('127.0.0.1', 8126))\nwhile 1: s.accept()[0].sendall(b'editor')"


@pytest.fixture
def ssh(grid):
    """Return the command line that runs a script on n2."""
    for user in ("alice", "bob"):
        grid.out("xos ssh-config > /tmp/t5-sessions-$USER", user=user)
    return lambda script: f"{SSH} n2 {shlex.quote(script)}"


def wait_ended(grid, job):
    until(lambda: grid.row(job).get("state") in (None, "exited"), f"the end of {job}")


@pytest.mark.guard
def test_only_its_user_reaches_a_server_that_a_session_has_left(grid, ssh):
    done = grid.sh(ssh(f'nohup python3 -c "{SERVER}" >/dev/null 2>&1 & echo $XOS_JOB $!; exit 3'))
    job, pid = done.stdout.decode().split()
    tunnel = f"{SSH} -W localhost:8126 n2 </dev/null"
    try:
        assert (done.returncode, done.stderr, grid.row(job)["state"]) == (3, b"", "running")
        until(lambda: grid.sh(tunnel).stdout == b"editor", "the server")
        assert b"open failed" in grid.sh(tunnel, user="bob").stderr
        assert grid.sh(ssh("pgrep python3"), user="bob").returncode == 1
        assert grid.out(ssh("pgrep python3")) == f"{pid}\n"
        later = grid.out(ssh(f"kill {pid}; nohup sleep 1000 >/dev/null 2>&1 & echo $XOS_JOB")).strip()
        until(lambda: "later-sessions" in grid.row(job)["reason"], "the first job has no process left")
        assert grid.out(ssh("pgrep -c sleep")) == "1\n"
        grid.out(f"xos kill {later}")
        wait_ended(grid, job)
    finally:
        grid.sh(f"xos kill {job}")


def test_a_session_leaves_no_background_process_beyond_a_cap_and_says_so(grid, ssh):
    def leave(seconds):
        return grid.sh(ssh(f"nohup sleep {seconds} >/dev/null 2>&1 & echo $XOS_JOB"), user="bob")

    grid.out("xos vo cap bob --jobs 1")
    first = leave(1001).stdout.decode().strip()
    try:
        second = leave(1002)
        assert second.returncode
        assert b"background processes were ended: the cap of bob is 1 job" in second.stderr
        assert grid.out(ssh("ps -C sleep -o args="), user="bob") == "sleep 1001\n"
        beside = grid.sh(
            f"coproc {{ {ssh('echo up; read end')}; }}; read up <&${{COPROC[0]}}; {ssh('true')} </dev/null", user="bob"
        )
        assert (beside.returncode != 0, b"have reached a cap" in beside.stderr) == (True, True)
    finally:
        grid.sh(f"xos kill {first}", user="bob")
        grid.out("xos vo cap bob --jobs none")


def test_a_later_session_survives_the_kill_of_the_session_that_it_has_joined(grid, ssh):
    first, later = (grid.out(ssh(f"nohup sleep {seconds} >/dev/null 2>&1 & echo $XOS_JOB")).strip() for seconds in (1001, 1002))
    try:
        grid.out(f"xos kill -9 {first}")
        until(lambda: "later-sessions" in grid.row(first).get("reason", ""), "the first job has no process left")
        grid.out(f"xos kill -9 {first}")
        assert grid.out(ssh("ps -C sleep -o args=")) == "sleep 1002\n"
    finally:
        grid.sh(f"xos kill {later}")
    wait_ended(grid, first)


@pytest.mark.soak(case="slow-tests")
def test_tmux_outlives_a_broken_connection_and_a_restart_of_xosd(grid, ssh):
    argv = grid.inside("n1", "bash", "-c", f"exec {SSH} -t n2 tmux new -A -s work", user="alice")
    with pexpect.spawn(argv[0], argv[1:], env={**grid.env, "TERM": "xterm"}, timeout=WAIT_S) as first:
        first.expect(r"\$")
        first.sendline("x=kept; echo job=$XOS_JOB.")
        first.expect(r"job=(j\w+)\.")
        job = first.match[1].decode()
    try:
        until(lambda: "tmux" in grid.row(job).get("reason", ""), "the job lingers")
        grid.sh(f"kill -9 {grid.pid('n2', 'xosd')}", user=None, node="n2")
        until(lambda: grid.sh(ssh("pgrep tmux")).returncode == 0, "ssh is offered again")
        with pexpect.spawn(argv[0], argv[1:], env={**grid.env, "TERM": "xterm"}, timeout=WAIT_S) as second:
            second.expect("job=")
            second.sendline("srun echo $x-here")
            second.expect("kept-here")
            second.sendline("exit")
            second.expect(pexpect.EOF)
        wait_ended(grid, job)
    finally:
        grid.sh(f"xos kill {job}")


def test_a_terminal_delivers_all_output_and_then_blocks_no_background_process(grid, ssh):
    script = "rm -f /tmp/t5-go; (until rm /tmp/t5-go 2>&-; do sleep 0.1; done; seq 500000) & seq 200000; exit 5"
    done = grid.sh(f"{SSH} -tt n2 {shlex.quote(script)}")
    *numbers, notice = done.stdout.decode().splitlines()
    grid.out(ssh("touch /tmp/t5-go"))
    assert (done.returncode, len(numbers), "continue as job" in notice) == (5, 200000, True)
    wait_ended(grid, notice.split()[-1])


def test_a_command_under_nohup_outlives_its_client(grid, ssh):
    argv = grid.inside("n1", "bash", "-c", "exec " + ssh("nohup sh -c 'echo $XOS_JOB; exec sleep 1000'"), user="alice")
    with subprocess.Popen(argv, env=grid.env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as session:
        job = session.stdout.readline().strip()
        session.terminate()
    until(lambda: grid.sh(ssh("pkill sleep")).returncode == 0, "the next session sees the command")
    wait_ended(grid, job)


@pytest.mark.guard
def test_a_session_submits_jobs_that_survive_the_logout_and_has_only_a_jobs_rights(grid, ssh):
    def out(command):
        return grid.out(command, user="bob").strip()

    other = out("xos sub --on node==n1 -- sleep 1000")
    try:
        waiting = "until rm t5-go 2>&-; do sleep 0.2; done; echo survived"
        number = out(ssh(f"sbatch --parsable -o t5-session.out --wrap '{waiting}'"))
        out(ssh("nohup sleep 1234 >/dev/null 2>&1 &"))
        assert grid.sh(ssh("xos ssh-config"), user="bob").returncode == 77
        assert b"no job" in grid.sh(ssh(f"xos kill {other}"), user="bob").stderr
        assert out(ssh("pgrep -c sleep")) == "1"
        out("xos logout")  # the next command logs in again
        until(lambda: grid.sh("pgrep -fx 'sleep 1234'", user=None, node="n2").returncode == 1, "the end of the session")
        assert out(ssh("squeue -h -o %i; touch t5-go")) == number
        until(lambda: out("cat t5-session.out") == "survived", "the job's output")
    finally:
        grid.sh(f"xos kill {other}; rm -f t5-session.out", user="bob")


def test_a_session_lists_reads_and_cancels_the_jobs_of_a_login_and_singletons_wait_for_them(grid, ssh):
    sbatch = "sbatch --parsable -J t5-one -o /dev/null"
    number = grid.out(f"xos batch {sbatch} --wrap 'sleep 1000'").strip()
    ended = grid.out(
        "xos attr set --node n1 --for 5m t5=far >&2; j=$(xos sub --on attr.alice.t5==far -- echo written) && xos wait $j && echo $j"
    ).strip()
    try:
        twins = f"{sbatch} -d singleton --wrap 'sleep 1000' & " * 2
        assert grid.out(ssh(f"xos logs {ended}; {{ {twins} wait; }} >/dev/null")) == "written\n"
        until(lambda: grid.out(ssh(f"squeue -h -j {number} -o %t")) == "R\n", "the first job runs")
        listed = grid.out(ssh(f"squeue -h -n t5-one -o %r; scancel {number}"))
        assert sorted(listed.split()) == ["Dependency", "Dependency", "None"]
        until(lambda: sorted(grid.out("xos batch squeue -h -n t5-one -o %t").split()) == ["PD", "R"], "one twin runs")
    finally:
        grid.sh("xos batch scancel -n t5-one")


@pytest.mark.guard
def test_a_session_says_that_confined_jobs_are_hidden_and_can_neither_read_nor_cancel_them(grid, ssh):
    grid.out("xos batch sbatch -J t5-away -o /dev/null -x n2 --wrap 'sleep 1000'")
    job = grid.out("xos sub --node n1 -- echo secret").strip()
    try:
        script = f"squeue -h -n t5-away; scancel -n t5-away; echo $?; xos logs {job}; echo $?; xos ps --json | grep -c t5-away"
        done = grid.sh(ssh(script))
        assert (done.stdout.split(), done.stderr.count(b"a session on n2 does not see")) == ([b"1", b"1", b"0"], 4), done
        assert grid.out("xos batch squeue -h -n t5-away -o %j") == "t5-away\n"
    finally:
        grid.sh("xos batch scancel -n t5-away")


def test_a_job_sees_itself_and_says_that_it_does_not_see_the_other_jobs(grid):
    other = grid.out("xos sub --begin 1h -- true").strip()
    try:
        job = grid.out("xos sub -- sh -c 'xos ps --json; xos ps --json --view; xos kill $XOS_JOB; sleep 1000'").strip()
        assert grid.sh(f"xos wait {job}").returncode == 143
        done = grid.sh(f"xos logs {job}")
    finally:
        grid.sh(f"xos kill {other}")
    plain, view = map(json.loads, done.stdout.split(b"\n", 1))
    assert (plain, [row["job"] for row in view["jobs"]], list(view["hidden"])) == ([], [job], ["live"])
    assert b"a job sees only itself" in done.stderr


def test_a_small_terminal_of_the_console_submits_a_larger_job(grid):
    script = "sbatch -Q -W --mem=600M -o /dev/null --wrap 'python3 -c \"bytearray(400 << 20)\"'"
    done = grid.sh(f"xos run --memory 200M --env=XOS_INTERACTIVE=1 -- bash -c {shlex.quote(script)}")
    assert (done.returncode, done.stderr) == (0, b"")


def test_a_session_names_mail_as_ignored_and_runs_the_script(grid, ssh):
    done = grid.sh(ssh("sbatch -W --mail-type=END -o /dev/null --wrap true && squeue -u bob@demo"), user="bob")
    assert done.returncode == 0, done.stderr
    assert b"ignored: --mail-type (a job or an ssh session" in done.stderr


def test_a_session_repeats_its_own_job_in_place_and_refuses_that_of_a_log_in(grid, ssh):
    submit = "sbatch --parsable -W -a 1-2 -o /dev/null --wrap '[ $SLURM_ARRAY_TASK_ID = 1 -o -e ~/t5-mended ]'"
    other = grid.out(f"xos batch {submit} || true").strip()
    done = grid.sh(ssh(f"xos sub --again {other}"))
    assert (done.returncode != 0, done.stdout, b"xos login" in done.stderr) == (True, b"", True)
    grid.out(ssh(f"own=$({submit}); touch ~/t5-mended; xos sub --again $own && xos wait $own"))
    grid.out(f"xos sub --again {other} && xos wait {other} && rm ~/t5-mended")
