"""Parallel jobs that move and are saved, on three nodes with vxlan between two of them. XOS_PART_ROUNDS is the number of rounds."""

from __future__ import annotations

import json
import os
import random

import pytest

from kits.grid import Grid, Shell, until
from kits.parts import RING, with_parts

ROUNDS = int(os.environ.get("XOS_PART_ROUNDS", "2"))
pytestmark = [pytest.mark.soak(case="parts"), pytest.mark.timeout(300 + 60 * ROUNDS)]

WHOLE = "p0:whole p1:whole p2:whole"
MPI = """
import os, time
from mpi4py import MPI
world, turn, is_over = MPI.COMM_WORLD, 0, False
while not is_over:
    turn += 1
    assert world.allreduce(turn) == world.size * turn
    is_over = world.bcast(os.path.exists("end"))
    if turn == 3 and not world.rank:
        print(os.environ["XOS_JOB"], file=open("job", "w"))
    time.sleep(0.02)
assert turn > 3, "it began anew, and found the file `end`"
names = world.gather(MPI.Get_processor_name())
names and print(*names)
"""


@pytest.fixture(scope="module")
def three():
    grid = Grid(f"t5-{os.getpid()}-parts")
    try:
        grid.lab("up", "--nodes", "3", "--core", "1")
        for node in ("n1", "n2"):
            path = grid.file(node, "/var/lib/xtreemos/node/node.json")
            path.write_text(json.dumps(json.loads(path.read_text()) | {"private_networks": ["10.78.0.0/16"]}))
            grid.out("xos up --restart", user=None, node=node, timeout_s=200)
        until(lambda: grid.sh("xos run --nodes 3 -- true").returncode == 0, "all are back", 100)
        yield grid
    finally:
        grid.lab("down")


@pytest.fixture(autouse=True)
def _nothing_left(three):
    yield
    three.kill_all()
    until(lambda: len(three.out("xos ps").splitlines()) == 1, "no part is left")


def begin(grid: Grid, words: str, program: str, ready: str) -> str:
    """Start a job that outlasts this call, in the folder moves/now; return the first of the files `ready`, which it writes."""
    script = f"ln -sfn $PWD ../now; (xos run -n {words} >out 2>err && echo 0 >code || echo $? >code) &>/dev/null </dev/null & ghost=$!; wait_for {ready}"
    return with_parts(grid, f"{script}; cat {ready.split(maxsplit=1)[0]}", program)[0]


def finish(grid: Grid) -> str:
    return grid.out("cd moves/now; touch end; until [ -s code ]; do sleep 0.05; done; echo $(cat code) $(sort out); [ $(cat code) = 0 ] || cat err", timeout_s=200).strip()


def restart(grid: Grid, saved: str) -> str:
    return " ".join(sorted(grid.out(f"xos restart {saved} </dev/null", timeout_s=200).splitlines()))


def places(grid: Grid, job: str) -> dict[int, str]:
    return {row["part"]: row["node"] for row in grid.ps() if row.get("part_of") == job and not row["exit"]}


def test_all_parts_move_at_once_and_are_saved_again_and_again(three):
    job, dice, saved = begin(three, "--nodes 3 --each -- python3 program.py", RING, "up0 up1 up2"), random.Random(1), []
    assert "xv0" in three.out(f"xos run -n --into {job} -- ip route get 10.245.0.2")
    for _ in range(ROUNDS):
        goals = {part: dice.choice(sorted({"n1", "n2", "n3"} - {node})) for part, node in places(three, job).items()}
        three.out("".join(f"xos migrate --part {part} {job} {node} & " for part, node in goals.items()) + "wait")
        assert places(three, job) == goals
        saved.append(three.out(f"xos checkpoint {job}").strip())
    assert finish(three) == f"0 {WHOLE}"
    for one in dice.sample(saved, min(ROUNDS, 5)):
        assert restart(three, one) == WHOLE


@pytest.mark.parametrize("node", ["n2", "n3"])
def test_the_job_goes_on_when_a_daemon_dies_while_a_part_stands_still(three, node):
    job = begin(three, "--nodes 3 --each -- python3 program.py", "large = b'x' * (200 << 20)" + RING, "up0 up1 up2")
    part = three.out("cat moves/now/up1")
    three.out(f"xos migrate --part 1 {job} n3 &>/dev/null </dev/null &")
    until(three.file("n2", f"/var/lib/xtreemos/node/jobs/{part}.1/dump.log").exists, "it is being saved")
    three.out(f"kill -9 {three.pid(node, 'xosd')}", user=None, node=node)
    assert finish(three) == f"0 {WHOLE}"


def test_an_mpi_job_leaves_a_paused_machine_for_a_free_one_and_is_restarted(three):
    job = begin(three, "--nodes 2 -- mpirun -N 1 /usr/bin/python3 program.py", MPI, "job")
    before, saved = places(three, job), three.out(f"xos checkpoint {job}").strip()
    [free] = {"n1", "n2", "n3"} - set(before.values())
    try:
        assert f"of alice has moved to {free}" in three.out("xos pause", user=None, node=before[1])
    finally:
        three.out("xos pause --end", user=None, node=before[1])
    assert finish(three) == "0 p0 p1"
    assert restart(three, saved) == "p0 p1"


def test_parts_of_a_detached_job_and_added_ones_move_and_a_job_is_saved_without_those_that_have_ended(three):
    script = r"""
        detached=$(xos sub --nodes 2 -- sh -c 'echo $XOS_JOB >job; until [ -e end ]; do sleep 0.05; done; $XOS_RSH -n p1 hostname; cat $XOS_HOSTFILE')
        job=$(job_of)
        xos run -n --into $job --part -- sh -c 'echo $XOS_JOB >added; until [ -e go ]; do sleep 0.05; done; $XOS_RSH -n p0 hostname' & ghost=$!
        wait_for added; xos migrate --part 0 $detached >&2; xos migrate --part 2 $job >&2
        xos checkpoint $job 2>&1 | grep -o 'p2: was added'
        touch go; wait $ghost
        saved=$(xos checkpoint $detached)
        touch end; xos wait $detached; echo $(xos logs $detached); echo $(xos restart $saved </dev/null)
        test $(cat job) = $job  # a start from nothing would write its own name
    """
    assert with_parts(three, script) == ["p2: was added", "p0", "p1 p0 p1", "p1 p0 p1"]


def test_a_shell_with_a_remote_shell_in_another_part_moves_and_is_restarted_in_a_terminal(three):
    shell = Shell(three)
    try:
        shell.sendline("xos run --nodes 2 -- sh -c 'echo JOB=$XOS_JOB; $XOS_RSH p1 \"while read word; do echo heard \\$word; done\"'")
        shell.expect(r"JOB=(j\w{12})")
        job = shell.match[1]
        for word, command in (("one", f"migrate {job}"), ("two", f"migrate --part 1 {job}"), ("three", f"checkpoint {job}")):
            shell.sendline(word)
            shell.expect_exact(f"heard {word}")
            said = three.out(f"xos {command}").strip()
        shell.sendcontrol("d")
        shell.answer()
        shell.sendline(f"xos restart {said}")
        shell.expect_exact("resumes from the checkpoint")
        shell.sendline("four")
        shell.expect_exact("heard four")
        assert "JOB=" not in shell.before, "it began anew"
    finally:
        shell.end()


def test_a_pipeline_over_parts_is_saved_with_all_its_pipes_and_sockets_full(three):
    program = r"""
        seq 3000000 | $XOS_RSH p1 "cd $PWD; head -c 1M >begin; echo $XOS_JOB >job; until [ -e go ]; do sleep 0.05; done; cat begin -" | md5sum
    """
    script = """
        xos run -n --nodes 2 -- sh program.py >out 2>err & ghost=$!
        wait_for job; job=$(cat job); saved=$(xos checkpoint $job)
        xos checkpoint $job $job 2>&1 | grep -o 'only the parts'
        touch go; wait $ghost; seq 3000000 | md5sum | cmp - out && echo same
        xos restart $saved </dev/null | cmp - out && echo same
        test $(cat job) = $job  # a start from nothing would write its own name
    """
    assert with_parts(three, script, program) == ["only the parts", "same", "same"]


def test_a_part_stays_while_only_its_kernel_has_a_connection_and_gets_the_last_bytes_of_one_that_has_ended(three):
    program = """
import os, socket, time
def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.05)
if os.environ["XOS_PART"] == "0":
    server = socket.create_server(("", 5000))
    print(os.environ["XOS_JOB"], file=open("job", "w"))
    wait_for("accept")
    line = server.accept()[0]
    print(file=open("accepted", "w"))
    wait_for("end")
    print(len(line.makefile("rb").read()) == int(open("sent").read()))
else:
    while (line := socket.socket()).connect_ex(("p0", 5000)):
        time.sleep(0.05)
    print(file=open("connected", "w"))
    wait_for("accepted")
    print(line.send(bytes(50 << 20), socket.MSG_DONTWAIT), file=open("sent", "w"))
"""
    script = """
        begin 2 '' --on='node!=n3'; wait_for job connected; job=$(cat job)
        listed "p0 on n1, p1 on n2; p0 cannot move: has a connection that is not accepted yet, or closed with bytes on their way, to part p1"
        xos migrate $job 2>&1 | grep -o 'not accepted yet'
        touch accept; wait_for accepted sent
        while where | grep -q p1; do sleep 0.05; done
        xos migrate $job n2 >&2; finish
    """
    assert with_parts(three, script, program) == ["not accepted yet", "True"]


def test_a_machine_that_leaves_hands_its_part_over(three):
    """The last one: the grid has two nodes afterwards."""
    job = begin(three, "--nodes 3 --each -- python3 program.py", RING, "up0 up1 up2")
    three.out("xos leave --drain", user=None, node="n3", timeout_s=200)
    assert "n3" not in places(three, job).values()
    assert finish(three) == f"0 {WHOLE}"
