"""Nodes without root, under ordinary accounts inside a lab's machines."""

import json
import os
import sys
from pathlib import Path

import pytest

import run_tutorial
from kits.grid import Shell, own_lab, until
from kits.rootless import NO_NAMESPACES, Lender

ROOT = Path(__file__).parents[3]
PAGE = "docs/run/other-nodes.md"
OWN, LEFT = "sleep 7001", "sleep 7002"
ESCAPE = f'trap "" HUP; (setsid {LEFT} <&- >&- 2>&- &); until pgrep -xf "{LEFT}" >/dev/null; do :; done'
pytestmark = [pytest.mark.timeout(400), pytest.mark.story]


@pytest.fixture(scope="module")
def lab():
    with own_lab(f"t5-{os.getpid()}-rootless", "--nodes", "1", "--core", "1", "--laptop") as grid:
        yield grid


def need_namespaces(lab):
    if lab.sh("unshare -Urmpf --mount-proc true", node="laptop", user=None).returncode:
        pytest.skip("this kernel gives ordinary users no user namespaces")


@pytest.fixture(scope="module", params=["plain", pytest.param("namespace", marks=pytest.mark.soak(case="rootless"))])
def lender(lab, request):
    """A node whose account also runs a program of its own. The plain one shares its machine with a full node."""
    if not (is_plain := request.param == "plain"):
        need_namespaces(lab)
    one = Lender(lab, "n1", 61001) if is_plain else Lender(lab, "laptop", 61002)
    one.out(f"setsid -f {OWN} <&- >&- 2>&-")
    with one.joined("--no-sandbox" * is_plain) as said:
        assert ("plain processes" in said) == is_plain
        yield one
    only_the_job_ends(one)
    one.out(f"test ! -e {one.folder}")


def only_the_job_ends(lender):
    until(lambda: not lender.processes(LEFT), "the job's processes end")
    assert len(lender.processes(OWN)) == 1


def begin(lender, options=""):
    job = lender.use(f"sub {options} -- sh -c '{ESCAPE}; {LEFT}'").split()[-1]
    until(lambda: len(lender.processes(LEFT)) == 2, "the job runs")
    until(lambda: lender.grid.row(job).get("state") == "running", "its start is recorded")
    return job


def test_the_page_can_be_followed_word_for_word(lab):
    need_namespaces(lab)
    _lab_up, *typed = run_tutorial.commands(run_tutorial.section((ROOT / PAGE).read_text(), "A machine without root"))
    assert run_tutorial.follow(run_tutorial.Reader(lab.name), typed, PAGE)


def test_pipes_arrays_and_logs_work(lender):
    assert lender.use("echo a | run -- sh -c 'cat >/dev/stderr; exit 3'; echo $?") == "a\n3\n"
    assert lender.use(f"j=$(echo b | xos sub --node {lender.node} -- cat); xos wait $j; xos logs $j") == "b\n"
    assert lender.use("xos wait $(sub --count 3 -o out.%a -- printenv XOS_INDEX); run -- sh -c 'cat ~/out.?'") == "0\n1\n2\n"


@pytest.mark.parametrize("end", ["exit 0", "kill -9 $$", "kill -9 0", "kill -9 -1", "kill -9 $PPID"])
def test_the_lenders_programs_outlive_a_job_that_ends_itself(lender, end):
    assert "began" in lender.use(f"run -- sh -c '{ESCAPE}; echo began; {end}'; true")
    only_the_job_ends(lender)


def test_no_job_or_ticket_of_another_member_reaches_a_node_without_root(lab, lender):
    said = lab.out(f"cd; exec 2>&1; xos run --node {lender.node} -- true; xos sub --node {lender.node} -- true; true", user="bob")
    assert said.count("personal node of alice") == 2
    assert lab.sh("cd; xos run --on rootless -- true", user="bob").returncode
    assert lender.node in lab.out("xos nodes")
    assert lender.node not in lab.out("xos nodes", user="bob")
    lender.use("run -- true")
    assert [user for user in ("alice", "bob") if lender.out(f"find {lender.folder} -name '{user}*'")] == ["alice"]


def test_the_lenders_programs_outlive_a_killed_job_and_a_killed_jobd(lender):
    lender.use(f"xos kill -9 {begin(lender)}")
    only_the_job_ends(lender)
    job = begin(lender)
    lender.out(f"kill -9 {lender.pid('jobd')}")
    only_the_job_ends(lender)
    lender.use(f"! xos wait {job}")
    assert "went down" in until(lambda: lender.grid.row(job).get("exit"), "its end is recorded")["reason"]


@pytest.mark.soak(case="rootless")
def test_the_lenders_programs_outlive_time_limits_and_killed_keepers(lender):
    lender.use(f"run --time 1s -- sh -c '{ESCAPE}; {LEFT}'; true")
    only_the_job_ends(lender)
    lender.use(f"xos wait $(sub --count 2 --time 1s -- sh -c '{ESCAPE}; {LEFT}'); true")
    only_the_job_ends(lender)
    for process in ("keeper", "pid"):
        lender.out(f"kill -9 $(cat {lender.folder}/node/jobs/{begin(lender)}.1/{process})")
        only_the_job_ends(lender)


@pytest.mark.soak(case="rootless")
def test_a_terminal_stops_interrupts_and_hangs_up(lab, lender):
    shell = Shell(lab)
    shell.sendline(f"cd; xos run --node {lender.node} -- {LEFT}")
    until(lambda: lender.processes(LEFT))
    shell.sendcontrol("z")
    shell.expect("Stopped")
    shell.sendline("kill -INT %1; fg")
    only_the_job_ends(lender)
    shell.end()
    shell = Shell(lab)
    shell.sendline(f"cd; xos run --node {lender.node} -- {LEFT}")
    until(lambda: lender.processes(LEFT))
    shell.end()
    only_the_job_ends(lender)


@pytest.mark.soak(case="rootless")
def test_a_job_outlives_a_restart_and_is_retried_after_a_stop(lender):
    job = begin(lender, "--retry 3")
    before = lender.processes(LEFT)
    lender.out("xos up --user --restart")
    assert lender.processes(LEFT) == before
    for stop, said in (("", "was ended, and runs again"), ("kill -9 {}; ", "are lost")):
        assert said in lender.out(stop.format(lender.pid("supervise")) + "xos down --user")
        only_the_job_ends(lender)
        lender.out("xos up --user")
        until(lambda: len(lender.processes(LEFT)) == 2, "the job is retried", 90)
    lender.use(f"xos kill -9 {job}")
    only_the_job_ends(lender)


@pytest.mark.soak(case="rootless")
def test_jobs_that_need_root_and_bad_commands_are_refused(lender):
    for options in ("--memory 1G", "--cpus 1", "--keep 1m", "--gpus 1", "--nodes 2"):
        assert "began" not in lender.use(f"! run {options} -- echo began")
    assert "here already" in lender.out("! xos join --user -", stdin=lender.token())
    assert "does not go with --user" in lender.out("! xos up --user --storage 1G")
    assert "ordinary account" in lender.grid.out("! xos join --user token 2>&1", user=None)
    assert "not for a personal node" in lender.out(
        "! xos join --user -", stdin=lender.grid.out("xos vo resource invite").split()[-1].encode()
    )


@pytest.mark.soak(case="rootless")
def test_two_users_share_a_full_nodes_machine_at_the_levels_that_they_find(lab):
    need_namespaces(lab)
    lab.out("install -m 0 /dev/null /run/closed; mount --bind /run/closed /dev/fuse", user=None)
    closed, no_fuse = Lender(lab, "n1", 61003), Lender(lab, "n1", 61004, "bob")
    with closed.joined(before=NO_NAMESPACES) as first, no_fuse.joined("--unenforced-limits") as second:
        assert "user namespaces are closed" in first
        assert "/dev/fuse: Permission denied" in second
        assert "/dev/fuse: Permission denied" in no_fuse.out("xos doctor")
        assert "is in memory" in no_fuse.out("xos doctor --user")
        assert closed.use("run -- pwd") == f"{closed.home}/xos-home\n"
        assert no_fuse.use("run --cpus 1 --memory 1G -- sh -c 'echo a >f; ls /home'") == "bob.demo\n"
        assert no_fuse.out("cat xos-home/f") == "a\n"
        assert "lacks the grid home" in no_fuse.use("! xos run --on 'node!=n1' -- true")
    lab.out("umount /dev/fuse; xos status", user=None)


@pytest.mark.soak(case="rootless")
@pytest.mark.parametrize("options", ["--no-sandbox", ""])
def test_the_output_of_jobs_outlives_the_node(lab, options):
    need_namespaces(lab)
    one = Lender(lab, "laptop", 61006)
    assert "--user" in one.out("! xos join -", stdin=one.token())
    with one.joined(options):
        job = one.use("sub -- sh -c 'echo kept; whoami; true'").split()[-1]
        assert one.out("xos status; ! xos down").count("--user") == 2
        one.use(f"xos wait {job}")
    if options:
        assert one.out(f"cat xos-output/{job}.1.stdout") == "kept\n"
    else:
        assert one.use(f"xos logs {job}") == "kept\nalice\n"


@pytest.mark.soak(case="rootless")
def test_a_node_that_was_removed_ends_its_jobs_and_says_what_to_do(lab):
    one = Lender(lab, "laptop", 61007)
    with one.joined():
        begin(one)
        one.use(f"xos vo personal remove {one.node}")
        until(lambda: not one.processes(LEFT), "the job ends")
        until(lambda: "xos leave --user" in one.out("xos status --user"), "the node knows")
        assert "taken out" in one.out("xos down --user; ! xos up --user", timeout_s=120)


FOREGROUND = """
import os, sys, time
from xtreemos.node.rootless import life, settings
from xtreemos.node.rootless_config import Rootless
paths, wanted = settings.own_paths(), Rootless(attributes={"group": "g"}, ends_at=int(time.time()) + 900)
life.enrol(paths, input(), label="u61005", address="127.0.0.1", wanted=wanted)
if not os.fork():
    with life.foreground(paths) as supervisor:
        print(os.getpid(), flush=True)
        os.closerange(0, 3)
        supervisor.wait()
"""


@pytest.mark.soak(case="rootless")
def test_a_node_in_the_foreground_starts_child_jobs_and_ends_with_its_caller(lab):
    need_namespaces(lab)
    one = Lender(lab, "laptop", 61005)
    caller = int(one.out(f"{sys.executable} -c '{FOREGROUND}'", stdin=one.token()))
    assert [row["node"] for row in json.loads(one.use("xos nodes --json")) if row.get("group") == "g"] == [one.node]
    assert one.use("xos run --on rootless==namespace --node u61005_alice -- xos run -- echo child") == "child\n"
    begin(one)
    one.out(f"kill -9 {caller}")
    until(lambda: not one.processes(f"{LEFT}|[^ ]*python .*(supervise|xosd).*"), "the node ends")
    one.out("xos leave --user")
