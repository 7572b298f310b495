"""Core nodes are lost with their disks, one after the other, and other machines take their places."""

from __future__ import annotations

import contextlib
import os
import shutil

import pytest

from kits.grid import LABS, Shell, own_lab, until

pytestmark = [pytest.mark.waits, pytest.mark.timeout(500), pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")]


@pytest.fixture
def four():
    with own_lab(f"t5-{os.getpid()}-lost", "--nodes", "4", timeout_s=240) as one:
        yield one


def lose(grid, node):
    """Cut the power and take the disk away."""
    grid.lab("kill", node)
    state = LABS / grid.name / "nodes" / node / "state"
    shutil.rmtree(state / "node")
    (state / "grid.json").unlink()


def replace(grid, lost, by):
    """Do as the page for operators says."""
    token = grid.out(f"cd /; xos vo resource remove {lost} >&2; xos vo resource invite --core", node="n4").split()[-1]
    done = grid.out(f"xos join --core {token} --yes", user=None, node=by, timeout_s=200)
    assert done == f"node {by} is a core node of VO demo\n"


def test_a_grid_outlives_all_its_first_core_nodes_if_each_is_replaced(four):
    four.out("xos vo group alice kept; for v in v1 v2 v3 v4 v5; do xos fs mkvol $v; done")
    volume = next(row.split()[0] for row in four.out("xos fs volumes").splitlines() if " n3 " in row)
    four.out(f"echo bytes > /xos/demo/{volume}/f; sync /xos/demo/{volume}/f")

    four.out(f"cd /xos/demo/{volume}; echo before > open; sync open .")
    with contextlib.closing(Shell(four, node="n2")) as shell:
        shell.do(f"cd /xos/demo/{volume}; exec 3<> open")
        lose(four, "n3")
        said = shell.do("cat <&3 && echo after >&3 && sync open && mv open renamed && cat renamed", 120)
        assert said.split() == ["before", "before", "after"], "a program goes on with its open file while the node is off"
    four.lab("start", "n3")  # which founds a grid of its own, as the unit at boot does
    replace(four, "n3", by="n3")
    assert four.pid("n3", "nats-server")
    assert four.out(f"cat /xos/demo/{volume}/f", node="n4") == "bytes\n", "another core node has its names"  # n1 has them cached
    until(lambda: "standby.demo" in four.out("cat /run/xtreemos/pids.json", user=None, node="n3"), "it keeps copies of the others' names")

    four.lab("kill", "n2")
    replace(four, "n2", by="n4")
    four.lab("start", "n2")  # with its disk, after all: nobody may count on it as on a fourth
    conf = "/var/lib/xtreemos/node/fabric/nats.conf"
    until(lambda: "jetstream" not in four.file("n2", conf).read_text(), "its server has no vote")
    assert "n2 " not in four.out("for i in 1 2 3 4 5; do xos nodes; done", node="n4"), "it serves a VO that it is no resource of"
    four.lab("kill", "n2")

    lose(four, "n1")  # the founder: of the first three, only a name is left
    assert "n4  " in four.out("cd /; xos vo resource list", node="n4")
    assert "kept" in four.out("cd /; xos vo members --json", node="n4")
    four.out("cd /; xos vo group alice later", node="n3")
