"""The worst days of a running program: its services are killed, its network is cut, its node loses power. Nothing hangs, nothing is lost in silence.

These tests hurt the grid, so they come last; each puts right what it broke.
"""

from __future__ import annotations

import hashlib
import json
import random
import re
import subprocess
import time

import pytest

from kits.grid import NOTE, Shell, until

MIB = 1 << 20
FLOW_BYTES = 48 * MIB
NUMBERS = "n=0; until [ -e numbers.end ]; do echo $((n += 1)); sleep 0.01; done; echo $n >numbers.end"
LOST_WAIT_S = 60.0  # the shortest --lost-after is 30 s


def kill_xosd(grid, node):
    """SIGKILL; wait for its successor to serve."""
    before = grid.pid(node, "xosd")
    grid.sh(f"kill -9 {before}", user=None, node=node)
    return lambda: until(
        lambda: grid.pid(node, "xosd") not in (0, before) and not grid.sh("xos nodes").stderr,
        f"xosd of {node} is back",
        30,
    )


class Flow:
    """Feeds numbered lines at a steady pace until `check`, which sees that they come back exactly."""

    def __init__(self, grid):
        script = f"""({NUMBERS}) | xos run --node n2 -- sh -c "tee /dev/stderr" 2> errors.txt > numbers.txt; echo ${{PIPESTATUS[@]}}"""
        words = grid.inside("n1", "bash", "-c", script, user="alice")
        self.grid = grid
        self.process = subprocess.Popen(words, env=grid.env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        self.out = grid.home("n1", "numbers.txt")
        until(lambda: self.out.exists() and self.lines() > 20, "numbers flow")

    def lines(self):
        return self.out.read_bytes().count(b"\n")

    def check(self):
        count = self.lines()
        until(lambda: self.lines() > count + 20, "numbers flow after the fault")
        end = self.grid.home("n1", "numbers.end")
        end.touch()
        assert self.process.communicate(timeout=60)[0].split() == [b"0", b"0"]
        wanted = "".join(f"{number}\n" for number in range(1, int(end.read_text()) + 1))
        assert self.out.read_text() == wanted
        assert NOTE.sub(b"", self.grid.home("n1", "errors.txt").read_bytes()).decode().replace("\r", "") == wanted


@pytest.fixture
def numbers(grid):
    grid.sh("rm -f numbers.txt numbers.end errors.txt")
    one = Flow(grid)
    yield one
    if one.process.poll() is None:
        one.process.kill()
        one.process.wait()
        grid.kill_all()


@pytest.mark.integrity
def test_killed_daemons_of_both_nodes_leave_terminals_and_pipes_untouched(grid, numbers, own_shell):
    """xosd is killed on the node of the program and on the core node; jobd keeps the job, the agent finds it again."""
    own_shell.begin('stty -echo; while read line; do echo "got $line"; done; exit 5')
    own_shell.send("one\n")
    own_shell.expect_exact("got one\r\n")
    job = next(row["job"] for row in grid.ps() if row["tty"] and row["state"] == "running")
    back = [kill_xosd(grid, "n2"), kill_xosd(grid, "n1")]
    for wait in back:
        wait()
    own_shell.send("two\n")
    own_shell.expect_exact("got two\r\n", timeout=20)
    assert until(lambda: grid.row(job), "the job is known again")["state"] == "running"
    own_shell.send("\x04")
    said = own_shell.answer()
    assert own_shell.code() == 5, said
    numbers.check()


@pytest.mark.soak
def test_bulk_data_is_byte_exact_over_killed_daemons(grid):
    data = random.Random(1).randbytes(FLOW_BYTES)  # in a repeated pattern, a block could take the place of another
    digest = hashlib.sha256(data).hexdigest()
    path = grid.home("n1", "bulk")
    path.write_bytes(data)
    path.chmod(0o644)
    words = grid.inside(
        "n1",
        "bash",
        "-c",
        "cat bulk | xos run --node n2 -- cat | (head -c 1000000; echo started >&2; while [ -e bulk ]; do sleep 0.05; done; cat) | sha256sum",
        user="alice",
    )
    with subprocess.Popen(words, env=grid.env, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stderr.readline() == b"started\n"
        wait_back = kill_xosd(grid, "n2")
        grid.out("mv bulk bulk.read")  # the reader has waited, so most of the data is still to come
        wait_back()
        out, said = process.communicate(timeout=90)
    grid.out("rm bulk.read")
    assert out.split()[0].decode() == digest, said


@pytest.mark.integrity
def test_a_short_network_cut_is_healed_byte_exact_and_said(grid, numbers, own_shell):
    own_shell.begin('stty -echo; while read line; do echo "got $line"; done; exit 5')
    own_shell.send("one\n")
    own_shell.expect_exact("got one\r\n")
    grid.lab("cut", "n2")
    try:
        own_shell.send("two\n")
        own_shell.expect_exact("no contact with node n2; waiting")
        assert "got two" not in own_shell.before
    finally:
        grid.lab("heal", "n2")
    own_shell.expect_exact("node n2 is back")
    own_shell.expect_exact("got two\r\n", timeout=30)
    own_shell.send("\x04")
    said = own_shell.answer()
    assert own_shell.code() == 5, said
    numbers.check()


@pytest.mark.soak
def test_a_frozen_node_goes_on_when_it_is_thawed(grid, own_shell):
    own_shell.begin('stty -echo; while read line; do echo "got $line"; done; exit 5')
    grid.lab("freeze", "n2")
    try:
        own_shell.send("typed while frozen\n")
        time.sleep(1.5)
    finally:
        grid.lab("thaw", "n2")
    own_shell.expect_exact("got typed while frozen\r\n", timeout=30)
    own_shell.send("\x04")
    said = own_shell.answer()
    assert own_shell.code() == 5, said


@pytest.mark.integrity
def test_a_piped_program_calls_its_killed_agent_back_and_goes_on(grid):
    script = "xos run --node n2 -- sh -c 'echo READY; cat; exit 3' | cat; echo ${PIPESTATUS[0]}"
    with subprocess.Popen(grid.inside("n1", "bash", "-c", script, user="bob"), env=grid.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        assert process.stdout.readline() == b"READY\n"
        grid.out("pkill -KILL -u bob -f '[a]em.agent --grid'", user=None)
        assert process.communicate(b"more\n", timeout=60)[0] == b"more\n3\n"


def test_a_killed_jobd_ends_programs_with_a_word_and_75_and_retried_ones_start_again(grid):
    """jobd is the parent of what runs: its programs die with it, and only `--retry` starts them again, once."""
    grid.sh("rm -rf retried")
    grid.out("mkdir retried")
    twice = "mkdir retried/{0} 2>/dev/null && {{ echo READY; exec sleep 300; }}; echo $XOS_NODE; exit {1}"
    plain = _begin(grid, "xos run --node n2 -- sh -c 'echo READY; exec sleep 300'")
    retried = _begin(grid, f"xos run --node n2 --retry 1 -- sh -c '{twice.format('run', 7)}'")
    unread = _begin(grid, "xos run --node n2 -- sh -c 'echo READY; head -c 200000 /dev/zero'")
    until(lambda: re.search("exit 0 .*head -c 200000", grid.out("xos ps -a")), "the job whose output nobody reads has exited")
    given_up, again = (
        grid.out(f"xos sub --node n2 {retry} -- sh -c '{twice.format(name, code)}'").strip()
        for name, retry, code in (("lost", "", 8), ("sub", "--retry 1", 9))
    )
    until(lambda: {"lost", "sub"} <= set(grid.out("ls retried").split()), "the detached jobs run")
    grid.sh(f"kill -9 {grid.pid('n2', 'jobd')}", user=None, node="n2")
    out, said = plain.communicate(timeout=60)
    said = NOTE.sub(b"", said)
    assert (plain.returncode, out, said.count(b"\n"), b"jobd died" in said) == (75, b"", 1, True), said
    _out, said = unread.communicate(timeout=60)
    assert (unread.returncode, b"its last output was lost" in said) == (75, True), said
    out, said = retried.communicate(timeout=60)
    assert (retried.returncode, out) == (7, b"n2\n"), said
    assert said.endswith(b"xos: started again on node n2\n"), "the node is up, so none of its files is away"
    done = grid.sh(f"xos wait {given_up}")
    assert (done.returncode, done.stderr) == (75, f"xos: job {given_up}: node n2 went down while it ran\n".encode()), done
    assert (grid.sh(f"xos wait {again}").returncode, grid.out(f"xos logs {again}")) == (9, "n2\n")
    assert grid.out("ls retried; rm -r retried").split() == ["lost", "run", "sub"]


HERE = "test $XOS_NODE = n1 || sleep 300"


@pytest.fixture
def busy_n1(grid):
    """So many programs sleep on n1 that new ones go to n2."""
    grid.out("xos sub --node n1 --count 16 -- sleep 300")
    until(lambda: grid.out("xos run -- hostname") == "n2\n", "n2 is the better node", 30)
    yield
    grid.kill_all()


@pytest.fixture
def single_copies(grid):
    """A volume of alice whose files have one copy each, some of them on n2."""
    write = "xos run --node n2 -- sh -c 'cd /xos/demo/single; rm -f *; for n in 1 2 3 4 5 6 7 8; do echo $n >$n; done; sync *'"
    grid.out("xos fs mkvol single --copies 1")
    try:
        # After the faults of earlier tests, new files avoid n2's object server for a while.
        until(lambda: '"single/' in grid.out(f"{write}; xos fs lost n2 --json"), "some files are on n2 alone", 120)
        yield
    finally:
        grid.out("xos fs rmvol single --force --yes")  # the new mount of n2 may not have a session yet


@pytest.mark.story
@pytest.mark.timeout(300)
def test_a_dead_node_ends_programs_with_75_and_retried_ones_start_elsewhere(grid, busy_n1, single_copies):
    """Power cut of n2 under eight programs at once: with and without terminal, input and retries."""
    terminal, retried = Shell(grid), Shell(grid)
    try:
        of_bob = until(lambda: _begin_on_n2(grid, "bob"), "a program of bob runs on n2")
        before = terminal.settings()
        terminal.begin("stty raw -echo; sleep 300")
        retried.sendline(f"xos run --retry -- sh -c 'stty size; echo RUN=$XOS_NODE; {HERE}; tty; exit 9'")
        retried.expect_exact("RUN=n2\r\n")
        piped = _begin(grid, "XOS_LOST_AFTER=30 xos run --node n2 -- sh -c 'echo READY; sleep 300'")
        plenty = _begin(grid, f"head -c 3000000 /dev/zero | xos run --lost-after 30 --retry 2 -- sh -c 'head -c 2500000 | wc -c; {HERE}'")
        little = _begin(
            grid,
            f"(echo input; sleep 0.1; echo more) | xos run --retry 2 -- sh -c 'read x; echo $XOS_NODE $x; {HERE}; cat; exit 6'",
        )
        detached = grid.out(f"xos sub --retry 2 -- sh -c '{HERE}; echo $XOS_NODE'").strip()
        until(lambda: grid.row(detached).get("node") == "n2", "the detached job runs on n2")
        bound = _begin(grid, "xos run --lost-after 30 --node n2 --retry 1 -- sh -c 'echo READY; sleep 300'")
        resumed = _begin(grid, f"cd; xos run --retry -- sh -c 'cat step 2>/dev/null && exec rm step; echo $XOS_NODE >step; sync step; echo; {HERE}'")
        grid.lab("kill", "n2")
        try:
            _check_after_death(terminal, piped, plenty)
            retried.expect_exact("30 100\r\nRUN=n1\r\n", timeout=LOST_WAIT_S)
            retried.expect_exact("/dev/pts/")
            retried.answer()
            assert retried.code() == 9
            out, said = little.communicate(timeout=LOST_WAIT_S)
            assert (little.returncode, out) == (6, b"n1 input\nmore\n"), said
            _check_told_of_files(grid, alice=said, bob=of_bob.communicate(timeout=LOST_WAIT_S)[1])
            out, said = resumed.communicate(timeout=LOST_WAIT_S)
            assert (resumed.returncode, out) == (0, b"n2\n"), f"what the lost attempt had synced in its home: {said}"
            out, said = bound.communicate(timeout=LOST_WAIT_S)
            assert (bound.returncode, out, b"no other node can take it" in said) == (75, b"", True), said
            done = grid.sh("xos run --node n2 -- true", timeout_s=LOST_WAIT_S)
            said = done.stderr.decode().splitlines()  # that it is waited for, if it is, and the outcome
            assert (done.returncode in (69, 75), len(said) <= 2, "n2" in said[-1]) == (True, True, True), done
            assert grid.out("xos run -- hostname") == "n1\n"
            assert grid.sh(f"xos wait {detached}", timeout_s=90).returncode == 0
            assert grid.out(f"xos logs {detached}") == "n1\n"
        finally:
            grid.lab("start", "n2")
            until(lambda: len(json.loads(grid.out("xos nodes --json"))) == 2, "n2 is back", 60)
        assert "while it ran job" in terminal.answer(LOST_WAIT_S)
        assert (terminal.code(), terminal.settings()) == (75, before)
        assert grid.out("xos run --node n2 -- hostname") == "n2\n"
        assert [row for row in grid.ps() if row["node"] == "n2" and row["state"] == "running"] == []
    finally:
        terminal.end()
        retried.end()


def _begin_on_n2(grid, user):
    """Start a retried program that may run anywhere. Return it if it runs on n2; on n1 it ends at once."""
    process = _begin(grid, f"xos run --retry -- sh -c 'echo $XOS_NODE; {HERE}'", lines=0, user=user)
    if process.stdout.readline() == b"n2\n":
        return process
    process.communicate(timeout=60)
    return None


def _check_after_death(terminal, piped, plenty):
    terminal.expect("no contact with node n2; waiting up to 1 h", timeout=LOST_WAIT_S)
    for process, word in ((piped, b"no contact with node n2 for 30 s"), (plenty, b"standard input is used up")):
        _, said = process.communicate(timeout=LOST_WAIT_S)
        assert (process.returncode, word in said) == (75, True), said


def _check_told_of_files(grid, **said):
    """Each user hears of files whose only copy is on n2 if, and only if, their own volumes have some."""
    owners = {row["name"]: row["owner"] for row in json.loads(grid.out("xos fs volumes --json"))}
    affected = {owners[name.partition("/")[0]] for name in json.loads(grid.out("xos fs lost n2 --json"))["names"]}
    assert "alice" in affected
    for user, text in said.items():
        note = rb"; [\d,]+ files? in your volumes, whose only copy is on n2, .*" if user in affected else b""
        assert re.search(rb"started again on node n1" + note + rb"\n", text), (user, text)


def _begin(grid, command, lines=1, user="alice"):
    """Start a command without a terminal; return it when its program has printed so many lines."""
    process = subprocess.Popen(grid.inside("n1", "bash", "-o", "pipefail", "-c", command, user=user), env=grid.env,
                               stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE)  # fmt: skip
    for _ in range(lines):
        assert process.stdout.readline()
    return process
