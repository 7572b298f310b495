"""Parts of parallel jobs move between the two nodes of the shared grid, with their connections to each other."""

from __future__ import annotations

import pytest

from kits.grid import until
from kits.parts import with_parts


@pytest.fixture(autouse=True)
def _nothing_left(grid):
    yield
    grid.kill_all()
    until(lambda: len(grid.out("xos ps").splitlines()) == 1, "no part is left")


def test_parts_move_one_by_one_and_at_once_and_no_byte_between_them_is_lost_or_repeated(grid):
    script = """
        ring 2; listed "p0 on n1, p1 on n2"
        xos migrate --part 1 $job n1 >&2; listed "p0 on n1, p1 on n1"
        xos migrate $job n2 >&2; listed "p0 on n2, p1 on n1"
        xos migrate $job n1 >&2 & one=$!
        xos migrate --part 1 $job n2 >&2; wait $one; listed "p0 on n1, p1 on n2"
        finish
    """
    assert with_parts(grid, script) == ["p0:whole p1:whole"]


def test_after_a_restore_that_fails_the_parts_talk_on(grid):
    for node, text in (("n2", "long enough"), ("n1", "other")):
        grid.out(f"echo {text} >/var/cache/parts-differs", user=None, node=node)
    script = """
        ring 2 'exec 3</var/cache/parts-differs;'
        xos migrate --part 1 $job n1 2>&1 | grep -o 'runs on where it is\\|has bad size'
        xos migrate --part 2 $job 2>&1 | grep -o 'has a part p2'; listed "p0 on n1, p1 on n2"; finish
    """
    assert with_parts(grid, script) == ["runs on where it is", "has bad size", "has a part p2", "p0:whole p1:whole"]


def test_a_part_stays_while_only_its_kernel_has_a_connection_and_gets_the_last_bytes_of_one_that_has_ended(grid):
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
        begin 2; wait_for job connected; job=$(cat job)
        listed "p0 on n1, p1 on n2; p0 cannot move: has a connection that is not accepted yet, or closed with bytes on their way, to part p1"
        xos migrate $job 2>&1 | grep -o 'not accepted yet'
        touch accept; wait_for accepted sent
        while where | grep -q p1; do sleep 0.05; done
        xos migrate $job n2 >&2; finish
    """
    assert with_parts(grid, script, program) == ["not accepted yet", "True"]
