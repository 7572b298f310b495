"""A rented machine joins as a transient node, vanishes under a job, and returns."""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import own_lab, until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")


@pytest.fixture
def lab():
    with own_lab(f"t5rent{os.getpid()}", "--nodes", "2") as lab:
        yield lab


def kinds(lab):
    return [line.split()[:2] for line in lab.out("xos vo node list").splitlines()]


@pytest.mark.story
@pytest.mark.timeout(480)
def test_a_transient_node_vanishes_without_a_loss_or_an_alarm_and_is_removed(lab):
    token = json.loads(lab.out("xos vo node invite --transient --remove-after 30s --json"))["token"]
    join = {"script": "xos join --yes --no-trial -", "node": "n2", "user": None, "stdin": token.encode(), "timeout_s": 180}
    lab.out("xos fs drain && xos leave --yes demo", node="n2", user=None, timeout_s=180)
    assert "it is a transient node" in lab.out(**join)
    assert kinds(lab) == [["n1", "core"], ["n2", "transient"]]
    lab.wait_takes_jobs("n2")
    job = lab.out("xos sub --node n2 -- sh -c 'echo 42 > new; sync new; mv new result; sync .; exec sleep 1000'").strip()
    until(lab.home("n1", "result").exists, "the job has written its result")
    assert lab.pid("n2", "osd.demo") == 0

    def nodes_area():
        return json.loads(lab.sh("xos health --json").stdout)["areas"]["nodes"]

    lab.lab("kill", "n2")
    until(lambda: "transient nodes that are away: 1" in nodes_area()["summary"], "n2 is missed")
    listed = lab.sh("xos ps && xos usage")
    assert (listed.returncode, b"n2" in listed.stderr) == (0, False), listed
    assert lab.sh("xos vo audit").returncode == 0
    assert lab.home("n1", "result").read_text() == "42\n"

    until(lambda: kinds(lab) == [["n1", "core"]], "n2 is removed", 180)
    assert b"node n2 was taken out of the VO" in lab.sh(f"xos wait {job}").stderr

    def status():
        done = lab.sh("xos status", node="n2", user=None)
        return (done.stdout + done.stderr).decode()

    lab.lab("start", "n2")
    until(lambda: "which happens after a silence of 30 s" in status(), "n2 knows of its removal", 120)
    lab.out(**join)
    lab.wait_takes_jobs("n2")
