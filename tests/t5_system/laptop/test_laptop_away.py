"""A machine that is no node sleeps, moves and has bad networks. `test_laptop_night.py` lets credentials end, too."""

import json
import time

import pytest

from kits.grid import PROMPT, until

AWAY, BACK = "the connection to node n2 is away; waiting", "xos: connected again"
ECHO = "while read line; do echo got-$line; done"


def is_live(grid, job):
    return any(row["job"] == job and row["state"] == "running" for row in json.loads(grid.out("xos ps --json")))


@pytest.mark.story
def test_a_terminal_outlives_sleep_and_a_new_address_and_can_be_left_meanwhile(grid, laptop):
    stays, leaves, piped = laptop.terminal(), laptop.terminal(), laptop.terminal()
    stays.begin(ECHO, options="--cwd home")
    left, given_up = leaves.begin(ECHO, options="--cwd home"), piped.begin("exec sleep 600", options="--cwd home -T")
    laptop.offline()
    laptop.new_address()
    for terminal in (stays, leaves, piped):
        terminal.expect_exact(AWAY)
    stays.sendline("meanwhile")
    for terminal, told in ((leaves, f"xos attach {left}"), (piped, "will be ended")):
        terminal.sendintr()
        terminal.expect_exact(told)
        terminal.expect_exact(PROMPT)
    refused = laptop.sh("xos whoami && xos run --cwd home -- true")
    assert (refused.returncode, b"alice" in refused.stdout, b"no network connection" in refused.stderr) == (69, True, True)

    laptop.sleep()
    laptop.new_address()
    laptop.wake()
    stays.expect_exact(BACK)
    stays.expect_exact("got-meanwhile")
    leaves.sendline(f"xos attach {left}")
    leaves.sendline("again")
    leaves.expect_exact("got-again")
    for terminal in (stays, leaves):
        terminal.sendeof()
        terminal.expect_exact(PROMPT)
        assert terminal.code() == 0
    until(lambda: not is_live(grid, given_up), "the program that was given up has ended")


@pytest.mark.soak(case="laptop-away")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("round_trip_ms", "loss"), [(800, 0), (800, 10), (0, 25)])
def test_login_and_commands_work_on_a_bad_network(laptop, round_trip_ms, loss):
    laptop.out("xos logout")
    laptop.delay(round_trip_ms=round_trip_ms)
    laptop.loss(loss)
    laptop.login()
    assert laptop.out("echo in | xos run --cwd home -- cat", timeout_s=120).strip() == "in"
    job = laptop.out("xos sub --cwd home -- echo out", timeout_s=120).strip()
    assert job in laptop.out(f"xos wait {job} >/dev/null && xos ps -a", timeout_s=120)
    assert laptop.out(f"xos logs {job}", timeout_s=120).strip() == "out"


@pytest.mark.soak(case="laptop-away")
@pytest.mark.timeout(600)
def test_a_job_with_retry_is_fenced_beside_one_that_waits(grid, laptop):
    waits = laptop.terminal().begin(ECHO, options="--cwd home")
    fenced = laptop.terminal().begin(ECHO, options="--cwd home --retry 1")
    laptop.sleep()
    until(lambda: not is_live(grid, fenced), "it is fenced", 20)
    assert is_live(grid, waits)
    laptop.wake()
    laptop.out("xos logout")


def wait_silent(laptop):
    def is_silent():
        before = laptop.traffic_bytes()
        time.sleep(12)  # the length of the measurement: every open connection would send something
        return laptop.traffic_bytes() - before < 200  # less than two probes, and room for ARP

    until(is_silent, "the laptop is silent", 180)


@pytest.mark.soak(case="laptop-away")
@pytest.mark.timeout(600)
def test_an_idle_client_is_silent_wakes_for_a_command_and_honours_a_revocation(grid, laptop):
    laptop.out("xos run --cwd home -- true")
    wait_silent(laptop)
    laptop.out("xos run --cwd home -- true && xos ps")
    sid = json.loads(laptop.out("xos whoami --json"))["sid"]
    wait_silent(laptop)
    grid.out(f"xos vo revoke {sid}")
    for command in ("run --cwd home -- true", "ps", "sub --cwd home -- true"):
        refused = laptop.sh(f"xos {command}")
        assert (refused.returncode, b"xos login" in refused.stderr) == (77, True), refused
    laptop.sh("xos logout")


@pytest.mark.soak(case="laptop-away")
@pytest.mark.timeout(600)
def test_commands_end_when_given_up_revoked_or_logged_out(grid, laptop):
    shell = laptop.terminal()
    shell.do("mkdir -p ending; cd ending")
    shell.begin(ECHO, options="--cwd copy")
    laptop.offline()
    laptop.new_address()
    shell.expect_exact(AWAY)
    shell.sendintr()
    assert "xos copies --fetch" in shell.answer(10)
    laptop.online()
    shell.begin(ECHO, options="--cwd copy")
    laptop.out("xos logout")
    assert "did not come back" not in shell.answer(60)

    laptop.login()
    laptop.out("xos copies --forget ending --force")
    sid = json.loads(laptop.out("xos whoami --json"))["sid"]
    shell.sendline("xos wait $(xos sub --cwd home --label ending -- sleep 600)")
    until(lambda: "running" in laptop.out("xos ps --label ending"), "the job runs")
    laptop.sleep()
    grid.out(f"xos vo revoke {sid}")
    laptop.new_address()
    laptop.wake()
    assert "xos login" in shell.answer(60)
    laptop.sh("xos logout")
