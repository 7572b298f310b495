"""The disk of a node is full for a while: its processes come back on it all the same, it says why it takes nothing, and all heals by itself."""

from __future__ import annotations

import pytest

from kits.grid import until

STATE = "/var/lib/xtreemos"
TO_SMALL = f"""set -e; xos down; mkdir -p /run/small; mount -t tmpfs -o size=80m tmpfs /run/small
cp -a {STATE}/. /run/small; mount --move /run/small {STATE}; xos up"""
KILL = "kill -9 $(python3 -c 'import json; print(json.load(open(\"/run/xtreemos/pids.json\"))[\"{}\"][\"pid\"])')"
SERVICES = ("userdb", "xosd", "osd.demo", "mount.demo", "jobd")


@pytest.fixture
def small(grid):
    """All that n2 keeps is on a disk of 80 MiB."""
    grid.out(TO_SMALL, user=None, node="n2")
    yield
    grid.out(f"xos down; umount {STATE}; xos up", user=None, node="n2")
    until(lambda: not grid.sh("r -- true").returncode, "n2 takes programs")


def test_a_node_outlives_a_full_disk_and_goes_on_by_itself(grid, small):
    grid.sh(f"dd if=/dev/zero of={STATE}/others bs=4k", user=None, node="n2")
    before = {name: grid.pid("n2", name) for name in SERVICES}
    for name in SERVICES:
        grid.out(KILL.format(name), user=None, node="n2")
    until(lambda: all(grid.pid("n2", name) not in (0, before[name]) for name in SERVICES), "all are started again")
    up = grid.sh("xos up", user=None, node="n2", timeout_s=90)
    full = f"the disk of {STATE} is full: 0 MB are free; make room there; the node then recovers automatically"
    assert (up.returncode, up.stderr.decode()) == (0, f"xos: {full}\n")
    assert grid.out("xos status", node="n2").splitlines()[1] == full

    job = grid.out("xos sub --node n2 -- hostname").strip()
    grid.out(f"rm {STATE}/others", user=None, node="n2")
    assert grid.out(f"xos wait {job}; xos logs {job}") == "n2\n"
    assert "is full" not in grid.out("xos status", node="n2")

    grid.out("xos down", user=None, node="n2")  # a daemon could free blocks at any moment, for example those of a spare sandbox
    refused = grid.sh(f"cat /dev/zero >>{STATE}/others 2>&-; xos up --tmp 1G", user=None, node="n2")
    assert refused.stderr.decode() == f"xos: the disk is full: {STATE}/node/node.json cannot be written; make room there, then try again\n"


@pytest.mark.integrity
def test_a_job_whose_output_does_not_fit_on_the_disk_is_no_success(grid, small):
    job = grid.out("xos sub --node n2 -- head -c 100M /dev/zero").strip()
    assert grid.sh(f"xos wait {job}").returncode == 75
    assert "has filled your share of the node's disk" in grid.out(f"xos stat {job} | tr -d '\\0'")
    assert "is full" not in grid.out("xos status", node="n2")

    job = grid.out("xos sub --node n2 -- sh -c 'sleep 777; head -c 32K /dev/zero; sleep 778; true'").strip()
    until(lambda: not grid.sh("pgrep -xf 'sleep 777'", user=None, node="n2").returncode, "the program runs")
    grid.out(f"cat /dev/zero >{STATE}/others 2>&-; pkill -xf 'sleep 777'", user=None, node="n2")
    until(lambda: not grid.sh("pkill -xf 'sleep 778'", user=None, node="n2").returncode, "the program has written")
    grid.out(f"mount -o remount,size=400M {STATE}", user=None, node="n2")
    assert grid.sh(f"xos wait {job}").returncode == 75
    assert "output was lost: No space left on device (the node's fault)" in grid.out(f"xos stat {job} | tr -d '\\0'")
