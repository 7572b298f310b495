"""Jobs start jobs on the shared grid, within their own limits and rights; a shell runs beside a job."""

from __future__ import annotations

import json
import re

import pytest

from kits.grid import until
from kits.moves import run


@pytest.fixture(autouse=True)
def _nothing_left(grid):
    yield
    grid.kill_all()


def tree(grid, job):
    """Return the rows of a job and its living descendants by their commands' last words."""
    return {row["command"].split()[-1]: row for row in json.loads(grid.out(f"xos ps --tree --json {job}"))}


@pytest.mark.story
@pytest.mark.integrity
def test_bytes_exit_codes_and_signals_go_through_three_generations(grid):
    down = "r -- xos run --node n1 -- xos run --node n2 --"
    said = run(
        grid,
        f"""
        seq 200000 | {down} sh -c 'cat; hostname' | tail -2
        {down} sh -c 'exit 7' || echo $?
        {down} sh -c 'kill -9 $$' || echo $?
        {down} sh -c 'trap "echo heard; exit 0" USR1; echo $XOS_JOB >job; while :; do sleep 0.05; done' </dev/null &
        job_of >/dev/null; kill -USR1 $!; wait $!
        """,
    )
    assert said.split() == ["200000", "n2", "7", "137", "heard"]


def test_a_detached_make_goes_on_after_its_user_has_logged_out(grid):
    makefile = "all: a b c\n\tcat a b c\na b c:\n\txos run --node n1 -- sh -c 'echo $@ on $$XOS_NODE >$@'\n"
    driver = (
        "until [ -e go ]; do sleep 0.05; done; make -s -j3; job=$(echo typed | xos sub -- cat); xos wait; xos logs $job; xos whoami"
    )
    job = grid.out(
        f"set -e; rm -rf made; mkdir made; cd made; cat >Makefile; xos sub --node n2 -- sh -c '{driver}'",
        stdin=makefile.encode(),
        user="bob",
    ).strip()
    grid.out("xos logout", user="bob")
    lines = grid.out(f"touch made/go; xos wait {job} && xos logs {job}", user="bob").splitlines()  # a new log-in
    assert lines[:4] == ["a on n1", "b on n1", "c on n1", "typed"]
    assert re.fullmatch(rf"bob@demo .* roles member  in job {job}  release [0-9.]+", lines[4])


def test_a_tree_is_listed_and_killed_whole_and_orphans_go_to_who_adopts(grid):
    grid.out("cat >middle.sh", stdin=b"xos sub -n -- sleep 1001; xos run -n -- sleep 1002")
    top = grid.out("xos sub --adopt -- sh -c 'xos sub -n -- sh middle.sh; xos wait; echo all ended' top").strip()
    other = grid.out("xos sub -- sleep 1003").strip()
    until(lambda: [row["state"] for row in tree(grid, top).values()] == ["running"] * 4, "the tree is there")
    rows = tree(grid, top)
    middle = rows["middle.sh"]["job"]
    assert {name: row["parent"] for name, row in rows.items()} == {"top": None, "middle.sh": top, "1001": middle, "1002": middle}
    assert rows["1002"]["ancestors"] == [top, middle]
    assert re.search(r"M sh -c .*\n.*M  \\_ sh middle.sh.*\n.*M      \\_ sleep 100[12]\n", grid.out(f"xos ps --tree {top}"))
    grid.out(f"xos kill -9 {middle}")
    until(
        lambda: {name: row["parent"] for name, row in tree(grid, top).items()} == {"top": None, "1001": top},
        "the orphan is adopted",
    )
    assert grid.sh(f"xos kill --tree {top}; xos wait {rows['1001']['job']}").returncode == 143
    assert [row["job"] for row in json.loads(grid.out(f"xos wait {top}; xos ps --json"))] == [other]
    assert b"no job of yours lives" in grid.sh(f"xos kill --tree {top}").stderr


def test_a_job_has_neither_its_users_other_jobs_nor_their_commands(grid):
    other = grid.out("xos sub -- sleep 1000").strip()
    tries = [
        f"kill {other}",
        f"kill --tree {other}",
        f"wait {other}",
        f"logs {other}",
        f"sub --again {other}",
        f"run --into {other} -- true",
    ]
    tries += [f"attach {other}", "ssh-config", "checkpoint", "--grid /etc ps", "vo members"]
    done = grid.sh(
        "r -- sh -s", stdin="".join(f"xos {words} </dev/null; echo $?\n" for words in tries).encode() + b"xos ps -a --json"
    )
    assert done.stdout.split() == b"1 1 1 1 1 77 77 77 77 2 69 []".split(), done
    assert re.search(rb"needs the Python of XtreemOS|not logged in", done.stderr.splitlines()[-2])  # by where the checkout lies
    assert b"some of your jobs are hidden here" in done.stderr.splitlines()[-1]
    until(lambda: grid.row(other)["state"] == "running", "the other job runs")


@pytest.mark.guard
def test_the_door_of_jobs_is_not_for_other_processes_whatever_their_environment_says(grid):
    job = grid.out("xos sub --node n1 -- sleep 1000").strip()
    knock = "import socket; s = socket.socket(1, socket.SOCK_SEQPACKET); s.connect('/run/xtreemos/app/demo/ghost.sock'); print(s.recv(99), list(s.recv(9)))"
    assert grid.out(f'XOS_JOB={job} python3 -c "{knock}"') == f"b'Lxos: this process is in no job of VO demo' [{ord('X')}, 77]\n"


def test_a_child_has_its_parents_limits_at_most(grid):
    said = run(
        grid,
        """
        r --memory 100M -- xos run --memory 1G -- python3 -c 'bytearray(200 << 20)' 2>&1 || true
        xos run --on 'node==n1' -- xos run --node n2 -- true 2>&1 || true
        """,
    ).splitlines()
    assert said[0].endswith("gets no more than that has: --memory 100M")
    assert said[1].endswith("memory limit")
    assert "node==n1" in said[2]


@pytest.mark.guard
def test_three_generations_pass_the_checks_of_the_limits_that_they_inherit(grid):
    limits = "--time 10m --cpus 1 --memory 200M --on 'cpus>=1 or gpus'"
    grid.out(
        "cat >detached.sh", stdin=b"job=$(xos sub -n --time 1h -- xos run -n --on memory -- echo deep); xos wait; xos logs $job"
    )
    assert grid.out(f"xos run -n {limits} -- sh detached.sh") == "deep\n"
    assert grid.out(f"job=$(xos sub -n {limits} -- xos run -n -- sh detached.sh); xos wait $job; xos logs $job") == "deep\n"


def test_each_task_of_an_array_is_the_parent_of_its_own_children(grid):
    jobs = grid.out("xos sub --count 2 --node n2 -- sh -c 'xos sub -n -- sleep 100$XOS_INDEX >/dev/null; xos ps --json'").split()
    for index, job in enumerate(jobs):
        [row] = json.loads(grid.out(f"xos wait {job} && xos logs {job}"))
        assert (row["command"], row["parent"]) == (f"sleep 100{index}", job)


def test_a_driver_moves_between_its_commands_and_is_refused_during_one(grid):
    said = run(
        grid,
        """
        driver='xos sub -n -- sleep 1000 >child; echo $XOS_JOB >job; until [ -e go ]; do sleep 0.05; done; xos run -n -- sh -c "touch runs; sleep 1000"'
        xos sub --retry --node n2 -- sh -c "$driver" >/dev/null
        job=$(job_of); xos migrate $job n1 >/dev/null
        touch go; until [ -e runs ]; do sleep 0.05; done
        xos migrate $job n2 2>&1 || xos ps --tree $job | grep -c '_ '
        """,
    )
    assert re.fullmatch(r"xos: job \w+ is not moved, and runs on where it is: .*waits for a command of xos.*\n2\n", said)


def test_a_shell_beside_a_job_sees_its_processes_network_and_folder_and_ends_with_it(grid, own_shell):
    shell = own_shell
    job = run(
        grid,
        "echo secret >page; xos sub --node n2 -- sh -c 'echo $XOS_JOB >job; exec python3 -m http.server 8123' >/dev/null; job_of",
    ).strip()
    refused = grid.sh(f"xos run --into {job} -- true", user="bob")
    assert (refused.returncode, b"no job" in refused.stderr) == (1, True)
    assert grid.out(
        f"xos run --into {job} -- sh -c 'sleep 1000 >/dev/null 2>&1 & grep -E \"NoNewPrivs|Seccomp:|CapEff\" /proc/self/status'"
    ).split()[1::2] == ["0" * 16, "1", "2"]
    shell.sendline(f"xos run --into {job} -- env PS1='far''> ' bash --norc --noediting -i 2>&1")
    shell.expect_exact("far> ")
    shell.sendline(
        "until (: </dev/tcp/127.0.0.1/8123) 2>/dev/null; do sleep 0.05; done; echo $(cat page) $(pgrep -c python3) $(pgrep -c sleep) $(tty)"
    )
    shell.expect_exact("secret 1 0 /dev/pts/0")
    shell.sendline("cat\nround")
    shell.expect(r"round\s.*round")
    shell.sendcontrol("z")
    shell.expect("Stopped +cat")
    grid.out(f"xos kill {job}")
    shell.expect_exact("xos-t5> ")
    assert grid.sh(f"xos wait {job}").returncode == 143
