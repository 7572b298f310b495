"""A laptop sleeps for 13 hours. The time of day jumps on all machines, so its certificate, token and ordinary tickets have really ended.

The sleep also lasts 90 s of real time, so that the nodes close its connections, and would have ended an ordinary orphan.
"""

import hashlib
import json
import os
import time

import pytest

from kits import years
from kits.grid import PROMPT, own_lab, until
from kits.laptop import added
from xtreemos.node.jobs.orphans import ORPHAN_S

pytestmark = [pytest.mark.soak(case="laptop-night"), pytest.mark.timeout(900)]
NIGHT_S = 13 * 3600
NODES = ("n1", "n2")
LINES = 1_500_000


@pytest.fixture(scope="module")
def lab():
    with own_lab(f"t5-{os.getpid()}-night", "--nodes", "2", "--core", "1") as grid, added(grid) as laptop:
        years.switch_off(grid, *reversed(NODES))
        for node in NODES:
            years.switch_on(grid, node, 0, jumps=True)
        years.let_jump(laptop.file("/etc"))
        laptop.login()
        until(lambda: laptop.sh("xos run --node n2 --cwd home -- touch up").returncode == 0, "the grid is up", 120)
        yield grid, laptop


def programs_on(grid, node):
    return grid.out("ps -eo comm=", user=None, node=node).split()


def test_a_terminal_a_mount_a_program_and_the_login_outlive_13_hours_and_a_new_address(lab):
    grid, laptop = lab
    before = json.loads(laptop.out("xos whoami --json"))
    shell, batch, editor = laptop.terminal(), laptop.terminal(), laptop.terminal()
    shell.begin("exec sh", options="--cwd home")
    shell.sendline("kept=yesterday; echo set-$kept")
    shell.expect_exact("set-yesterday")
    laptop.out("mkdir grid && xos fs mount grid")
    editor.do("exec 7>grid/draft; echo evening >&7")  # an open file would not survive a new sftp-server
    work = f"exec 3>log; echo early >&3; tail -f /dev/null; seq {LINES} && echo late >&3 && echo night >result && sync log result && exec tac"
    batch.sendline(f"xos run -T --node n2 --cwd home -- sh -c '{work}' >numbers")
    until(lambda: "tail" in programs_on(grid, "n2"), "the program runs")

    laptop.sleep()
    etcs = [laptop.file("/etc"), *(grid.file(node, "/etc") for node in NODES)]
    years.jump(etcs, [grid.file("n1", f"/proc/{grid.pid('n1', 'nats-server')}")], NIGHT_S)
    assert all(int(grid.out("date +%s", user=None, node=node)) > before["expires_at"] for node in NODES)
    grid.out("kill $(pgrep -x tail)", user=None, node="n2")
    until(lambda: "tac" in programs_on(grid, "n2"), "the program has written 10 MB of output, and its files, on its own")
    time.sleep(ORPHAN_S + 10)  # the node has noticed by now, since it has buffered that output
    laptop.new_address()
    laptop.wake()

    shell.sendline("echo $kept $(cat result log)")
    shell.expect_exact("yesterday night early late")
    assert editor.do("echo morning >&7; exec 7>&-; cat grid/draft grid/result").split() == ["evening", "morning", "night"]
    batch.sendeof()
    batch.expect_exact(PROMPT)
    assert batch.code() == 0
    numbers = "".join(f"{number + 1}\n" for number in range(LINES)).encode()
    assert laptop.out("sha256sum numbers").split()[0] == hashlib.sha256(numbers).hexdigest()
    after = json.loads(laptop.out("xos whoami --json"))
    assert (after["sid"], after["ends_at"]) == (before["sid"], before["ends_at"])
    assert after["expires_at"] >= before["expires_at"] + NIGHT_S
    assert [row["detail"]["sid"] for row in grid.audit("n1", "cda.renew_lapsed")] == [before["sid"]]
    laptop.out("xos wait $(xos sub --cwd home -- true) && xos fs umount grid")
    laptop.restore()


def test_the_jobs_of_a_login_on_a_node_outlive_their_tickets_and_certificates(lab):
    grid, laptop = lab
    laptop.out("xos logout")  # no lasting ticket of the laptop is left
    work = "exec 3>$1; flock 3; echo early >&3; tail -f /dev/null; echo late >&3 && sync $1 && cp $1 $1.copy"
    grid.home("n1", "work").write_text(work)
    grid.out("(r -n -- sh work plain; echo $? >/tmp/code) &>/tmp/said &")
    parent = grid.out("xos sub --node n1 -- sh -c 'xos run --node n2 -- sh work child && xos run -- true'").strip()
    until(lambda: programs_on(grid, "n2").count("tail") == 2, "both programs run")
    until(grid.file("n2", "/run/xtreemos/fs/demo/awaited/alice").exists, "the mount knows of them")
    grid.lab("cut", "n2")
    etcs = [laptop.file("/etc"), *(grid.file(node, "/etc") for node in NODES)]
    ahead_s = int(grid.out("date +%s", user=None)) - int(time.time())
    years.jump(etcs, [grid.file("n1", f"/proc/{grid.pid('n1', 'nats-server')}")], ahead_s + NIGHT_S)
    grid.out("kill $(pgrep -x tail)", user=None, node="n2")
    time.sleep(ORPHAN_S + 10)  # the length of the outage
    grid.lab("heal", "n2")
    code = grid.file("n1", "/tmp/code")
    assert until(lambda: code.exists() and code.read_text(), "the job ends", 120) == "0\n", grid.out("cat /tmp/said")
    assert grid.out(f"xos wait {parent} && cat plain.copy child.copy", timeout_s=120) == "early\nlate\n" * 2
    until(lambda: grid.sh("xos run --node n2 -- true").returncode == 0, "n2 has accepted the jump of the grid's time", 120)
    laptop.login()


def test_a_terminal_is_told_when_its_node_is_really_gone(lab):
    grid, laptop = lab
    shell = laptop.terminal()
    shell.begin("exec sh", options="--cwd home --lost-after 30")
    grid.lab("kill", "n2")
    shell.sendline("true")
    shell.expect_exact("node n2 is gone: the grid answers", timeout=180)
    shell.expect_exact(PROMPT)
    assert shell.code() == 75
