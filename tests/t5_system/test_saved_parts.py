"""All parts of a parallel job are saved at one moment, and go on from there together: connections and files."""

from __future__ import annotations

import pytest

from kits.grid import until
from kits.parts import RING, with_parts


@pytest.fixture(autouse=True)
def _nothing_left(grid):
    yield
    grid.kill_all()
    until(lambda: len(grid.out("xos ps").splitlines()) == 1, "no part is left")
    grid.out("for one in $(xos checkpoint | awk 'NR>1 {print $1}'); do xos checkpoint --remove $one; done")


def test_parts_that_were_saved_while_they_talked_go_on_without_losing_or_repeating_a_byte(grid):
    script = """
        ring 2; saved=$(xos checkpoint $job)
        xos restart $saved 2>&1 | grep -o "still runs"
        finish
        xos checkpoint | grep -c -e $saved -e $(cat up1)
        xos restart $saved </dev/null >out 2>err; echo $(sort out) $(grep -c "goes on as it was" err)
        rm /xos/demo/checkpoints-alice/$saved.image
        xos checkpoint 2>err | grep $saved || grep -o "$saved is incomplete" err | cut -d' ' -f3
        xos checkpoint --remove $saved; ls /xos/demo/checkpoints-alice | grep $saved || echo gone
    """
    assert with_parts(grid, script) == ["still runs", "p0:whole p1:whole", "1", "p0:whole p1:whole 1", "incomplete", "gone"]


def test_files_that_several_parts_change_go_back_to_the_moment_also_after_a_move(grid):
    program = r"""
        turn() { echo $1 >>log; mv last.* last.$1; cat count >count.new; echo $1 >>count.new; mv count.new count; }
        [ $# = 0 ] || { turn $1; exit; }
        there() { $XOS_RSH -n p1 "cd $PWD; sh program.py $1"; }
        touch last.0 count; turn 1; there 2; echo $XOS_JOB >job
        until [ -e go ]; do sleep 0.05; done
        echo $(cat log count) last.*
        there 3; turn 4; echo >half
        until [ -e end ]; do sleep 0.05; done
        there 5; turn 6
        echo $(cat log count) last.*
    """
    script = """
        xos run -n --nodes 2 -- sh program.py >out 2>err & ghost=$!
        wait_for job; job=$(cat job); saved=$(xos checkpoint $job)
        touch go; wait_for half
        xos migrate --part 1 $job n1 >&2
        touch end; wait $ghost; cat out
        xos restart $saved </dev/null
    """
    assert with_parts(grid, script, program) == ["1 2 1 2 last.2", "1 2 3 4 5 6 1 2 3 4 5 6 last.6"] * 2


def test_if_one_part_cannot_be_saved_none_is_and_all_go_on(grid):
    corked = """
import os, socket
UDP_CORK = 1  # CRIU refuses it, when the other part stands still already
(kept := socket.socket(type=socket.SOCK_DGRAM)).setsockopt(socket.IPPROTO_UDP, UDP_CORK, int(os.environ["XOS_PART"]))
"""
    script = """
        ring 2
        xos checkpoint $job 2>&1 | grep -o 'runs on where it is: part p1'
        xos checkpoint 2>&1 | grep -e $job -e $(cat up1) -e incomplete || echo none; finish
    """
    assert with_parts(grid, script, corked + RING) == ["runs on where it is: part p1", "none", "p0:whole p1:whole"]
