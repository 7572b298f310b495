"""Signals sent to the ghost reach the program on the other node, and those of its terminal the program's group, with and without a far terminal."""

from __future__ import annotations

import re

import pytest

from kits.grid import until

CATCHER = """
import os, signal, sys, time
names = ["TERM", "INT", "HUP", "USR1", "USR2", "WINCH", "CONT"]
child = os.fork()
who = "parent" if child else "child"
for name in names:
    signal.signal(getattr(signal, "SIG" + name), lambda number, _: os.write(1, f"{who} {signal.Signals(number).name}\\n".encode()))
os.write(1, f"{who} ready\\n".encode())
while True:
    time.sleep(0.05)  # Python would not handle a signal that comes just before a pause() until the next one
"""
GHOST = "^sh -c .*"


def state(grid, job):
    return grid.row(job).get("state")


def tree(grid, mark):
    """States of the processes on n2 whose command line has `mark`, by the kernel."""
    text = grid.sh(f"ps -eo stat=,args= | grep '[{mark[0]}]{mark[1:]}'", user=None, node="n2").stdout.decode()
    return [line.split()[0][0] for line in text.splitlines() if "init" not in line]


class Caught:
    """What CATCHER writes into a file, or onto the terminal of a shell."""

    def __init__(self, shell, options):
        grid = shell.grid
        grid.home("n2", "catcher.py").write_text(CATCHER)
        grid.home("n1", "caught").unlink(missing_ok=True)
        self.file = grid.home("n1", "caught") if options else None
        self.shell, self.seen = shell, ""
        if options:
            shell.do(f"r {options} -- python3 -u catcher.py > caught < /dev/null &")
        else:
            shell.sendline("r -- python3 -u catcher.py &")  # who waits for the prompt may read past what the program says
        self.wait("parent ready", "child ready")

    def wait(self, *lines):
        def has_all():
            if self.file:
                self.seen = self.file.read_text() if self.file.exists() else ""
            else:
                self.shell.expect(r"(parent|child) (\w+)\r")
                self.seen += self.shell.match[0]
            return all(line in self.seen for line in lines)

        until(has_all, str(lines))


@pytest.mark.story
@pytest.mark.parametrize("options", ["", "-T"], ids=["terminal", "pipes"])
def test_a_signal_reaches_the_program_alone_and_with_all_its_tree(grid, shell, options):
    caught = Caught(shell, options)
    for name in ("TERM", "INT", "HUP", "USR1", "USR2", "WINCH"):
        shell.sendline(f"kill -{name} %1")
        caught.wait(f"parent SIG{name}")
    shell.sendline("kill -CONT %1")  # a shell continues whole groups
    caught.wait("parent SIGCONT", "child SIGCONT")
    assert re.findall(r"child (\w+)", caught.seen) == ["ready", "SIGCONT"]
    job = next(row["job"] for row in grid.ps() if row["command"].endswith("catcher.py") and row["state"] == "running")
    grid.out(f"xos kill --all -s USR1 {job}")
    caught.wait("child SIGUSR1")
    shell.sendline("kill -KILL %1; wait %1; echo rc''=$?")
    shell.expect_exact("rc=137")
    until(lambda: not tree(grid, "catcher.py"), "the whole tree is gone")
    shell.do("")


def test_a_typed_key_reaches_the_whole_group_also_without_a_far_terminal(grid, shell):
    grid.home("n2", "catcher.py").write_text(CATCHER)
    shell.sendline("r -T -- python3 -u catcher.py")
    for key, word in (("", "ready"), ("\x03", "SIGINT")):
        shell.send(key)
        assert {shell.expect([f"parent {word}\r", f"child {word}\r"]) for _ in range(2)} == {0, 1}
    shell.send("\x1c")  # nobody catches that
    assert "Quit" in shell.answer()
    until(lambda: not tree(grid, "catcher.py"))


def test_a_pool_of_workers_survives_the_signal_at_which_its_program_saves(grid):
    program = (
        "import multiprocessing as m, os, signal, time\n"
        "saved = []\n"
        "signal.signal(signal.SIGUSR1, lambda *_: saved.append(os.write(1, b'saved\\n')))\n"
        "def work(n): return n * n\n"
        "if __name__ == '__main__':\n"
        "    with m.Pool(2) as pool:\n"
        "        os.write(1, b'ready\\n')\n"
        "        while not saved: time.sleep(0.05)\n"
        "        print(pool.map(work, range(3)))\n"
    )
    grid.home("n2", "pool.py").write_text(program)
    done = grid.out("r -- python3 pool.py > out & until grep -q ready out; do sleep 0.05; done; kill -USR1 $!; wait $!; cat out")
    assert done == "ready\nsaved\n[0, 1, 4]\n"


def test_stop_and_continue_reach_the_whole_group(grid, shell):
    job = shell.begin("sleep 1234 & sleep 1234", end="&", options="-T")
    until(lambda: tree(grid, "sleep 1234") == ["S", "S", "S"])
    for _ in range(2):
        shell.do("kill -STOP %1")
        until(lambda: tree(grid, "sleep 1234") == ["T", "T", "T"], "all are stopped")
        until(lambda: state(grid, job) == "stopped")
        shell.do("kill -CONT %1")
        until(lambda: tree(grid, "sleep 1234") == ["S", "S", "S"], "all run again")
        until(lambda: state(grid, job) == "running")
    shell.do("kill -9 %1; wait %1")
    assert shell.code() == 137
    until(lambda: not tree(grid, "sleep 1234"))


def test_sigkill_of_the_ghost_kills_the_program(grid, shell):
    shell.begin("sleep 1235 & sleep 1235")
    grid.out(f"pkill -KILL -f '{GHOST}sleep 1235'")
    assert "Killed" in shell.answer()
    assert shell.code() == 137
    until(lambda: not tree(grid, "sleep 1235"))


def test_local_tools_know_the_ghost_by_the_program_s_name_and_words(shell):
    shell.do("xos run --node n2 -- /bin/sleep 1239 &")
    until(lambda: shell.do("ps -o comm=,args= $!").split() == ["sleep", "/bin/sleep", "1239"], "the ghost is called so")
    shell.do("pgrep -x sleep | grep -x $! && pkill -fx '/bin/sleep 1239'; wait $!")
    assert shell.code() == 143


def test_a_program_that_stops_itself_stops_its_ghost(shell):
    shell.sendline("r -- sh -c 'kill -STOP $$; echo went on; exit 5'")
    assert "Stopped" in shell.answer()
    assert "went on" in shell.do("fg")
    assert shell.code() == 5


def test_ignored_signals_stay_ignored(shell):
    assert "HUP ignored" in shell.do("(trap '' HUP; xos run --node n2 -- sh -c 'kill -HUP $$; echo HUP ignored')")


def test_a_hung_up_terminal_ends_the_program(grid, own_shell):
    own_shell.begin("sleep 1236")
    own_shell.end()
    until(lambda: not tree(grid, "sleep 1236"))


def test_a_nohup_program_outlives_its_terminal(grid, own_shell):
    own_shell.do("nohup xos run --node n2 -- sh -c 'echo JOB; sleep 1237; sleep 1237' > nohup.txt 2>&1 < /dev/null &")
    said = grid.home("n1", "nohup.txt")
    until(lambda: said.exists() and "JOB" in said.read_text())
    own_shell.end()
    assert tree(grid, "sleep 1237")
    grid.kill_all()
    until(lambda: not tree(grid, "sleep 1237"))


def test_renice_of_the_ghost_reaches_the_program(grid, shell):
    shell.begin("sleep 1238", end="&")
    shell.do("renice -n 19 $! > /dev/null")

    def nices():
        text = grid.sh("ps -eo ni=,args= | grep '[s]leep 1238'", user=None, node="n2").stdout.decode()
        return [line.split()[0] for line in text.splitlines() if "/init" not in line]

    until(lambda: nices() == ["19", "19"], "both processes are nice")
    shell.do("kill -9 %1; wait %1")


def test_xos_kill_sends_any_signal_by_job(grid, shell):
    job = shell.begin('trap "echo got it" USR1; echo READY; while :; do read line; done')  # no vfork, in which nothing stops
    shell.expect_exact("READY\r\n")
    assert grid.sh(f"xos kill -USR1 {job}").returncode == 0
    shell.expect_exact("got it\r\n")
    assert grid.sh(f"xos kill -s STOP {job}").returncode == 0
    shell.expect_exact("Stopped")
    shell.expect_exact("xos-t5> ")
    assert grid.sh(f"xos kill -CONT {job}; xos kill {job}").returncode == 0
    until(lambda: state(grid, job) in (None, "exited"))
    shell.do("wait")
    shell.do("")


def test_xos_kill_says_if_a_job_runs_on_but_keeps_no_script_waiting(grid, shell):
    job = grid.out("xos sub --node n2 -- sh -c 'trap \"\" TERM; echo ready; exec sleep 1240'").strip()
    until(lambda: grid.sh(f"xos logs {job}").stdout == b"ready\n")
    assert grid.sh(f"xos kill {job}").stderr == b""
    assert shell.do(f"xos kill {job}") == f"xos: job {job} still runs; to end it: xos kill -9 {job}\n"
    assert shell.do(f"xos kill -9 {job}") == ""
    assert grid.sh(f"xos wait {job}").returncode == 137
