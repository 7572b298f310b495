"""An outage only pauses work: all kinds of job run through it, and their results equal those of an undisturbed run."""

from __future__ import annotations

import contextlib
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kits import years
from kits.grid import own_lab, until
from kits.outages import SETTLE_S, unharmed
from kits.sites import site_lab

pytestmark = [pytest.mark.integrity, pytest.mark.waits, pytest.mark.timeout(1200)]
OUTAGE_S = 35
"""Longer than every lease, and than the timeouts of programs outside jobs."""
LONG_OUTAGE_S = 130
NIGHT_S = 13 * 3600
NODES = ("n1", "n2", "n3")


def lab_of_three(*options):
    return own_lab(f"t5-{os.getpid()}-outages", "--nodes", "3", "--core", "1", *options, timeout_s=SETTLE_S)


def outage(grid, begin, end, *nodes, lasts_s=LONG_OUTAGE_S):
    for node in nodes:
        grid.lab(begin, node)
    time.sleep(lasts_s)
    for node in nodes:
        grid.lab(end, node)


def reboot_while_a_user_lists_and_kills(grid):
    """The killed jobs are of the kinds that would start again."""
    login = {"node": "n3", "timeout_s": SETTLE_S}
    doomed = [grid.out(f"xos sub -n --node n3 {how} -- sleep 574", **login).strip() for how in ("--retry", "--always")]

    def sleepers():
        return grid.sh("pgrep -fx 'sleep 574'", user=None, node="n3").stdout.split()

    until(lambda: len(sleepers()) == len(doomed), "both run", SETTLE_S)
    grid.lab("kill", "n1")
    with ThreadPoolExecutor() as pool:
        pool.submit(time.sleep, OUTAGE_S)
        table, rows, queue = pool.map(lambda command: grid.sh(f"xos {command}", **login), ("ps", "ps --json", "batch squeue"))
        assert (table.returncode, rows.returncode, rows.stdout, queue.returncode) == (75, 75, b"", 1)
        assert b"waits for" in table.stdout
        assert all(b"n2" in done.stdout and b"incomplete" in done.stderr for done in (table, queue))
        grid.out(f"xos kill {' '.join(doomed)}", **login)
        until(lambda: not sleepers(), "both have ended")
    grid.lab("start", "n1")
    assert [grid.sh(f"xos wait {job}", **login).returncode for job in doomed] == [137, 137]


@pytest.mark.story
def test_a_reboot_of_the_core_node_and_a_cut_of_the_jobs_node_change_no_result():
    with lab_of_three() as grid, unharmed(grid, "story") as jobs:
        reboot_while_a_user_lists_and_kills(grid)
        jobs.wait_working()
        grid.lab("cut", "n2")
        grid.sh(f"for job in ~/story/*; do timeout {OUTAGE_S} ls -lR $job & done; sleep {OUTAGE_S}", node="n3", timeout_s=SETTLE_S)
        grid.lab("heal", "n2")


@pytest.mark.soak(case="outages")
def test_a_reboot_of_a_sites_head_and_a_cut_between_sites_change_no_result():
    with site_lab("outages", nodes=6, sites=2) as grid:
        grid.out("xos fs home bob --site s2")
        for user in ("alice", "bob"):  # a home at the core nodes' site, and one at the jobs' site
            with unharmed(grid, user, node="n4", login="n6", user=user) as jobs:
                outage(grid, "kill", "start", "n2")
                jobs.wait_working()
                outage(grid, "cut", "heal", "n1", "n3", "n5")


@pytest.mark.soak(case="outages")
def test_a_failover_and_a_lost_quorum_of_three_core_nodes_change_no_result():
    lab = own_lab(f"t5-{os.getpid()}-outages", "--nodes", "5", "--core", "3", timeout_s=SETTLE_S)
    with lab as grid, unharmed(grid, "cores", node="n4", login="n5") as jobs:
        outage(grid, "kill", "start", "n1", lasts_s=OUTAGE_S)
        jobs.wait_working()
        outage(grid, "cut", "heal", "n2", "n3")


@pytest.mark.soak(case="outages")
def test_a_submission_outwaits_a_lost_quorum_and_runs_once():
    with (
        own_lab(f"t5-{os.getpid()}-quorum", "--nodes", "3", "--core", "3", timeout_s=SETTLE_S) as grid,
        ThreadPoolExecutor() as pool,
    ):
        grid.out("xos wait $(xos sub -n -- true)", timeout_s=SETTLE_S)
        for node in ("n2", "n3"):
            grid.lab("cut", node)
        until(lambda: b"only n1 of 3" in grid.sh("xos status 2>&1", user=None).stdout, "the quorum is lost", SETTLE_S)
        submitting = pool.submit(grid.out, "cd /; xos sub -n --cwd home -- sh -c 'echo ran >>runs'", timeout_s=SETTLE_S)
        time.sleep(OUTAGE_S)
        for node in ("n2", "n3"):
            grid.lab("heal", node)
        assert grid.out(f"xos wait {submitting.result().strip()} && cat ~/runs", timeout_s=SETTLE_S) == "ran\n"


@pytest.mark.soak(case="outages")
def test_a_full_state_disk_of_the_core_node_changes_no_result():
    with lab_of_three("--with", "small-disk") as grid, unharmed(grid, "full"):
        assert b"No space left" in grid.sh("dd if=/dev/zero of=/var/lib/xtreemos/others bs=64k", user=None).stderr
        time.sleep(LONG_OUTAGE_S)
        grid.out("rm /var/lib/xtreemos/others", user=None)


@pytest.mark.soak(case="outages")
def test_an_overloaded_core_node_changes_no_result():
    """The node gets the processor only for moments, and its connections stay open."""
    with lab_of_three() as grid, unharmed(grid, "overload"):
        for stall_s in (3, 8, 12, 17, 5, 25, 9, 40):
            outage(grid, "freeze", "thaw", "n1", lasts_s=stall_s)


@contextlib.contextmanager
def stopped(grid, node, daemon):
    pid = grid.pid(node, daemon)
    assert pid
    grid.out(f"kill -STOP {pid}", user=None, node=node)
    yield
    grid.out(f"kill -CONT {pid}", user=None, node=node)


@pytest.mark.soak(case="outages")
def test_a_stopped_daemon_is_named_and_uses_none_of_the_time_limit():
    with lab_of_three() as grid:
        job = grid.out("xos sub -n --node n2 --time 25s -- sh -c 'until [ -e ~/go ]; do date >~/tick; sleep 1; done'").strip()
        grid.out("until [ -e ~/tick ]; do sleep 0.2; done")
        with stopped(grid, "n2", "mount.demo"):
            until(lambda: grid.row(job).get("paused_s", 0) > 30, "the job outlives its limit", SETTLE_S)
            assert grid.row(job)["reason"] == "waits for the mount process of node n2"
        grid.out(f"touch ~/go; xos wait {job}", timeout_s=SETTLE_S)
        job = grid.out("xos sub -n --node n2 -- sleep 1000").strip()
        until(lambda: grid.row(job)["state"] == "running", "the job runs", SETTLE_S)
        with stopped(grid, "n2", "jobd"):
            until(lambda: "jobd of node n2 does not answer" in grid.row(job)["reason"], "the row names jobd", SETTLE_S)
            assert "n2" not in grid.out("for i in 1 2 3 4; do xos run -n -- printenv XOS_NODE & done; wait")
            grid.out(f"xos kill -9 {job}")
        assert grid.sh(f"xos wait {job}", timeout_s=SETTLE_S).returncode == 137
        grid.wait_takes_jobs("n2")


@pytest.mark.soak(case="outages")
def test_an_outage_of_13_hours_changes_no_result():
    """The time of day jumps while the core node is off, so certificates, tokens, tickets and capabilities really expire."""
    with lab_of_three() as grid:
        years.switch_off(grid, *reversed(NODES))
        for node in NODES:
            years.switch_on(grid, node, 0, jumps=True)
        until(lambda: grid.sh("xos run --node n2 -- touch up", node="n3").returncode == 0, "the grid is up", SETTLE_S)
        with unharmed(grid, "night"):
            grid.lab("kill", "n1")
            years.jump([grid.file(node, "/etc") for node in NODES[1:]], [], NIGHT_S)
            time.sleep(LONG_OUTAGE_S)
            years.switch_on(grid, "n1", NIGHT_S)
