"""On four nodes, three of them core, for `make soak`: trees of jobs go on through the death of each daemon, of a core node and of their driver's node; drivers never fill a grid."""

from __future__ import annotations

import json
import os
import time

import pytest

from kits.grid import own_lab, until

BACK_S = 120.0
SLOTS = 3

LOOP = """
n=0
until [ -e end ]; do
    n=$((n + 1))
    xos run -n --node n2 -- sh -c "sleep 0.2; echo run $n >>log" || echo "run $n: $?" >>failed
    job=$(xos sub -n --node n2 -- sh -c "sleep 0.2; echo sub $n >>log") && xos wait $job || echo "sub $n: $?" >>failed
done
echo $n >last
"""
DRIVER = """
mkdir -p begun; touch begun/$XOS_NODE
xos sub -n --node n3 -- sh child.sh sub >/dev/null
xos sub -n --node n3 -- xos run -n --node n3 -- sh child.sh deep >/dev/null
xos run -n --node n3 -- sh child.sh run && xos wait
"""
CHILD = """
exec 9>/tmp/lock-$(basename $PWD)-$1
flock -n 9 || echo $1 >>twice
echo $1 >>starts
until [ -e end ]; do sleep 0.2; done
"""
EVIDENCE = """
exec 2>&1
tail starts twice out code failed; xos nodes; xos ps -a | tail -n 20
for job in $(xos ps -a | awk '/driver.sh|child.sh/ {print $1}' | tail -n 10); do echo "== $job"; timeout 10 xos logs $job | tail -n 5; done
"""

pytestmark = [pytest.mark.soak(case="tree-faults"), pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def four():
    """Alice is logged in on n1, where her home is."""
    with own_lab(f"trees{os.getpid()}", "--nodes", "4", "--core", "3", timeout_s=400) as grid:
        yield grid


@pytest.fixture
def folder(four):
    name = four.out("mktemp -dp .").strip()
    for file, text in (("loop.sh", LOOP), ("driver.sh", DRIVER), ("child.sh", CHILD)):
        four.out(f"cat >{name}/{file}", stdin=text.encode())
    yield name
    print(four.sh(f"cd {name}; {EVIDENCE}", timeout_s=BACK_S).stdout.decode())  # pytest shows it if the test has failed
    four.kill_all()


def lines(grid, path):
    return grid.sh(f"cat {path}", timeout_s=BACK_S).stdout.decode().splitlines()


def goes_on(grid, folder, what):
    before, began_s = len(lines(grid, f"{folder}/log")), time.monotonic()
    until(lambda: len(lines(grid, f"{folder}/log")) >= before + 4, f"children start after {what}", BACK_S)
    print(f"{what}: four more children after {time.monotonic() - began_s:.1f} s")


def ends_with_each_child_once(grid, folder, job):
    grid.out(f"touch {folder}/end; xos wait {job}", timeout_s=BACK_S)
    assert not lines(grid, f"{folder}/failed"), grid.sh(f"xos logs {job}")
    [last] = lines(grid, f"{folder}/last")
    assert lines(grid, f"{folder}/log") == [f"{kind} {n + 1}" for n in range(int(last)) for kind in ("run", "sub")]


def start_again(grid, node):
    grid.lab("start", node)
    until(lambda: node in grid.sh("xos nodes").stdout.decode(), "the node is back", BACK_S)


def test_a_driver_goes_on_while_each_daemon_dies_in_turn(four, folder):
    """But for jobd, whose death is that of its jobs: see below."""
    job = four.out(f"cd {folder}; xos sub --node n4 -- sh loop.sh").strip()
    goes_on(four, folder, "its start")
    for node in ("n4", "n2", "n1"):
        for service in json.loads(four.file(node, "/run/xtreemos/pids.json").read_text()).keys() - {"jobd", "supervise"}:
            four.out(f"kill -9 {four.pid(node, service)}", user=None, node=node)
            goes_on(four, folder, f"{service} of {node}")
    ends_with_each_child_once(four, folder, job)


def test_a_driver_that_waits_goes_on_when_the_agent_of_its_nodes_jobs_dies(four, folder):
    job = four.out(
        f"cd {folder}; xos sub --node n4 -- sh -c 'xos wait $(xos sub -n --node n3 -- sh child.sh one) && xos run -n -- echo second'"
    ).strip()
    until(lambda: lines(four, f"{folder}/starts"), "the child runs")
    for pid in four.out("pgrep -f 'agent[.]jobsagent'", user=None, node="n4").split():
        four.out(f"kill -9 {pid}", user=None, node="n4")
    assert four.out(f"touch {folder}/end; xos wait {job} && xos logs {job}") == "second\n"


def test_a_driver_goes_on_and_another_begins_while_a_core_node_is_dead(four, folder):
    job = four.out(f"cd {folder}; xos sub --node n4 -- sh loop.sh").strip()
    goes_on(four, folder, "its start")
    four.lab("kill", "n3")
    try:
        assert (
            four.out(
                "job=$(xos sub --node n4 -- xos run -n --node n2 -- hostname); xos wait $job && xos logs --stdout $job",
                timeout_s=BACK_S,
            )
            == "n2\n"
        )
        goes_on(four, folder, "a core node")
        ends_with_each_child_once(four, folder, job)
    finally:
        start_again(four, "n3")


@pytest.mark.parametrize(("fault", "how"), [("kill", "sub"), ("cut", "sub"), ("jobd", "sub"), ("kill", "run")])
def test_a_driver_that_starts_again_has_no_child_twice_and_leaves_no_orphan(four, folder, fault, how):
    words = "-n --retry --on 'node==n4 or node==n3' -- sh driver.sh"
    start = f"xos wait $(xos sub {words})" if how == "sub" else f"xos run {words}"
    four.out("xos pause", user=None, node="n3")  # so the driver begins on n4
    four.out(
        f"cd {folder}; sed -i '1a until [ -e go ]; do sleep 0.1; done' driver.sh; ({start}; echo $? >code) </dev/null >out 2>&1 &"
    )
    until(lambda: "driver.sh" in four.out("xos ps | grep running || true"), "the driver runs")
    four.out("xos pause --end", user=None, node="n3")
    four.out(f"touch {folder}/go")
    until(lambda: len(lines(four, f"{folder}/starts")) == 3, "its children run")
    first = {row["job"] for row in json.loads(four.out("xos ps --json")) if row["ancestors"]}
    hit_s = time.monotonic()
    if fault == "jobd":
        four.out(f"kill -9 {four.pid('n4', 'jobd')}", user=None, node="n4")
    else:
        four.lab(fault, "n4")
    try:
        until(lambda: len(lines(four, f"{folder}/starts")) == 6, "the children of the next attempt run", BACK_S)
        print(f"{fault} under {how}: the next children run after {time.monotonic() - hit_s:.1f} s")
        assert len(first) == 4
        assert not first & {row["job"] for row in json.loads(four.out("xos ps --json"))}
        four.out(f"cd {folder}; touch end; until [ -s code ]; do sleep 0.1; done")
        assert (lines(four, f"{folder}/code"), lines(four, f"{folder}/twice")) == (["0"], [])
    finally:
        if fault == "cut":
            four.lab("heal", "n4")
        elif fault == "kill":
            start_again(four, "n4")
        until(lambda: "n4" in four.out("xos nodes"), "the node is back", BACK_S)


@pytest.mark.parametrize("how", ["run", "sub", "mixed"])
def test_many_more_drivers_than_slots_come_to_an_end(four, folder, how):
    settings = four.file("n4", "/var/lib/xtreemos/node/node.json")
    if json.loads(settings.read_text()).get("slots") != SLOTS:
        settings.write_text(json.dumps(json.loads(settings.read_text()) | {"slots": SLOTS}))
        four.out("xos up --restart", user=None, node="n4")
    until(lambda: [row["free"] for row in json.loads(four.out("xos nodes --json --where node==n4"))] == [SLOTS], "it has few slots")
    script = """
    [ $1 = 0 ] && exec echo leaf >>log
    case $2$1 in run* | mixed[13]) xos run -n --node n4 -- sh down.sh $(($1 - 1)) $2 ;; *) xos wait $(xos sub -n --node n4 -- sh down.sh $(($1 - 1)) $2) ;; esac
    """
    four.out(f"cat >{folder}/down.sh", stdin=script.encode())
    four.out(f"cd {folder}; for _ in $(seq 20); do sh down.sh 3 {how} & done; wait", timeout_s=300)
    assert lines(four, f"{folder}/log") == ["leaf"] * 20
