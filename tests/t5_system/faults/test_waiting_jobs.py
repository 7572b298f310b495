"""A job whose file servers are stopped: its status, its time limit, its end, and the verdict when its data is lost."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import time

import pytest

from kits.grid import own_lab, until

pytestmark = [pytest.mark.integrity, pytest.mark.waits, pytest.mark.timeout(400)]
NODES = ("n1", "n2")
PAUSE = "tail -f /dev/null"
"""A job stays in this command until `go_on`."""


@pytest.fixture(scope="module")
def lab():
    with own_lab(f"t5-{os.getpid()}-waiting", "--nodes", "2", "--core", "1") as grid:
        yield grid


@contextlib.contextmanager
def stopped(lab, service, *nodes):
    for node in nodes:
        lab.out(f"kill -STOP {lab.pid(node, service)}", user=None, node=node)
    try:
        yield
    finally:
        for node in nodes:
            if pid := lab.pid(node, service):
                lab.out(f"kill -CONT {pid}", user=None, node=node)


def pausing(lab, count=1):
    return until(lambda: len(pids := lab.sh("pgrep -x tail", user=None, node="n2").stdout.split()) == count and pids, "jobs pause")


def go_on(lab, count=1):
    """End the pauses. A shell would report SIGTERM on stderr, which the node later writes to the home."""
    lab.out(f"kill -PIPE {b' '.join(pausing(lab, count)).decode()}", user=None, node="n2")


def waiting(lab):
    return {row["job"]: row["waits_for"] for row in json.loads(lab.out("xos ps --json")) if row.get("waits_for")}


def late_writer(name):
    """Return a command whose last write is still in the mount's memory when it exits."""
    return f"sh -c 'exec 3>{name}; echo first >&3; sync {name}; {PAUSE}; echo last >&3'"


def test_a_waiting_job_names_its_server_keeps_its_time_and_fails_no_health_check(lab):
    limit_s = 20
    beats = "while :; do echo >>beats; sync beats; touch /tmp/beat; sleep 0.5; done"
    service = lab.out(f"xos sub --node n2 --always --check 'rm /tmp/beat' --check-every 4s -- sh -c '{beats}'").strip()
    job = lab.out(f"xos sub --node n2 --time {limit_s}s -- sh -c '{PAUSE}; echo done >timed; sync timed'").strip()
    pausing(lab)
    over_s = time.monotonic() + limit_s + 2
    with stopped(lab, "osd.demo", *NODES):
        go_on(lab)
        until(lambda: "waits for the storage server on n" in lab.out("xos ps"), "the listing names the server")
        time.sleep(max(0, over_s - time.monotonic()))
    assert lab.out(f"xos wait {job} && cat timed") == "done\n"
    assert lab.row(service)["restarts"] == 0
    lab.sh(f"xos kill -9 {service}; xos wait {service}")


@pytest.mark.soak(case="slow-tests")
def test_a_parent_and_an_idle_part_keep_their_time_but_a_sibling_task_does_not(lab):
    writes = f"{PAUSE}; echo >$XOS_JOB; sync $XOS_JOB"
    lab.out(f"echo '{writes}' >writes; echo 'xos run --node n2 -- sh writes && xos run -- true' >parent")
    parent = lab.out("xos sub --node n1 --time 25s -- sh parent").strip()
    idles = "case $XOS_NODE in n2) sh writes; touch written;; *) until [ -e written ]; do sleep 1; done; esac"
    parallel = lab.out(f"xos sub --nodes 2 --each --time 25s -- sh -c '{idles}'").strip()
    tasks = lab.out("xos sub --node n2 --count 2 --time 27s -- sh -c '[ $XOS_INDEX = 0 ] || sleep 500; sh writes'").split()
    pausing(lab, 3)
    with stopped(lab, "osd.demo", *NODES):
        go_on(lab, 3)
        until(lambda: waiting(lab).get(parent, "").startswith("the storage server"), "the parent names its child's server")
        until(lambda: lab.sh("pgrep -xf 'sleep 500'", user=None, node="n2").returncode, "the sibling reaches its limit", 60)
    lab.out(f"xos wait {parent} {parallel} {tasks[0]}")


def test_the_end_of_a_job_waits_for_its_data_unless_the_job_is_killed(lab):
    kept, killed = (lab.out(f"xos sub --node n2 -- {late_writer(name)}").strip() for name in ("kept", "killed"))
    lab.out(f"(r -- {late_writer('front')} & echo $! >/tmp/ghost; wait $!; echo $? >/tmp/code) </dev/null >/dev/null 2>&1 &")
    lab.out("xos whoami", node="n2")
    pausing(lab, 3)
    with stopped(lab, "osd.demo", *NODES):
        go_on(lab, 3)
        until(lambda: len(waiting(lab)) == 3, "the ends wait")
        (front,) = waiting(lab).keys() - {kept, killed}
        assert lab.sh(f"cd /; timeout 3 xos wait {front}", node="n2").returncode == 124, "another login waits, too"
        assert lab.sh(f"kill $(cat /tmp/ghost); xos kill {killed}; xos wait {killed}").returncode == 143
        assert until(lambda: lab.sh("cat /tmp/code").stdout, "`xos run` ends") == b"143\n"
        assert list(waiting(lab)) == [kept]
    assert lab.out(f"xos wait {kept} && cat kept") == "first\nlast\n"


def test_a_job_whose_data_is_lost_with_its_node_is_no_success_and_is_retried(lab):
    plain = lab.out(f"xos sub --node n2 -- {late_writer('plain')}").strip()
    retried = lab.out(f"xos sub --on node==n2 --retry -- {late_writer('retried')}").strip()
    pausing(lab, 2)
    with stopped(lab, "osd.demo", *NODES):
        go_on(lab, 2)
        until(lambda: len(waiting(lab)) == 2, "the ends wait")
        down = lab.sh("xos down", user=None, node="n2", timeout_s=120)
        lab.lab("kill", "n2")
        lab.lab("start", "n2")
    assert b"warning: 10 written bytes" in down.stderr
    assert lab.sh(f"xos wait {plain}").returncode == 75
    assert "was shut down in a planned departure (the node's fault)" in lab.out(f"xos stat {plain}")
    go_on(lab)
    assert lab.out(f"xos wait {retried} && cat retried") == "first\nlast\n"


def test_a_file_of_another_node_replaces_a_file_while_one_of_its_replicas_is_away(lab):
    """The rename syncs the file, and strikes out the silent replica if the user may write the file."""
    folder = "/xos/demo/renames"

    def replicas(name):
        return len(json.loads(lab.out(f"xos fs stat --json {folder}/{name}"))["layout"]["replicas"])

    lab.out("xos fs mkvol renames --mode 0777")
    lab.out(f"cd {folder}; umask 022; for name in a b old-a old-b; do echo $name >$name; done; sync * .", node="n2")
    until(lambda: replicas("a") == replicas("b") == 2, "two replicas")
    with stopped(lab, "osd.demo", "n2"):
        assert lab.out(f"cd {folder}; mv a old-a && cat old-a") == "a\n"
        assert replicas("old-a") == 1
        assert lab.out(f"cd {folder}; mv -f b old-b && cat old-b", user="bob") == "b\n"


def test_the_only_manager_stays_in_office_and_a_submission_waits_while_the_fabric_stands_still(lab):
    log, server = lab.file("n1", "/var/log/xtreemos/xosd.log"), lab.pid("n1", "nats-server")
    first = lab.out("job=$(xos sub -n -- true); xos wait $job; echo $job").strip()
    seen = len(log.read_text())
    lab.out(f"kill -STOP {server}", user=None)
    try:
        words = lab.inside("n1", "xos", "sub", "-n", "--after", first, "--", "true", user="alice")
        submitting = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        notice = submitting.stderr.readline()
    finally:
        lab.out(f"kill -CONT {server}", user=None)
    job, _warnings = submitting.communicate()
    assert "; waiting up to" in notice
    lab.out(f"xos wait {job}")
    until(lambda: "lease.jobs was renewed" in log.read_text()[seen:], "the lease resumes")
    assert "no longer leads" not in log.read_text()[seen:]
