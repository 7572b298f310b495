"""The disk under the only server of the fabric is full for a while: programs run on, all others hear why they wait, and all heals by itself."""

from __future__ import annotations

import re
import subprocess

import pytest

from kits.grid import WAIT_S, until

FOLDER = "/var/lib/xtreemos/node/fabric"
SMALL_BYTES = 24 << 20
SERVER = "pid=$(python3 -c 'import json; print(json.load(open(\"/run/xtreemos/pids.json\"))[\"nats-server\"][\"pid\"])')"
TO_SMALL = f"""set -e; {SERVER}; kill -STOP $pid
mkdir -p /run/small; mount -t tmpfs -o size={SMALL_BYTES} tmpfs /run/small
cp -a {FOLDER}/. /run/small; mount --move /run/small {FOLDER}; kill -KILL $pid"""
BACK = f"""set -e; {SERVER}; kill -STOP $pid
rm -f {FOLDER}/others {FOLDER}/nats.conf; cp -a {FOLDER} /run/back; umount -l {FOLDER}
rm -rf {FOLDER}/alone; cp -a /run/back/. {FOLDER}; rm -rf /run/back; kill -KILL $pid"""
IS_FULL = rf"the disk of the message service on n1 is full: \d+ MB free at {FOLDER}; log-ins and new detached jobs wait"


@pytest.fixture
def small(grid):
    """The fabric's folder on a disk of 24 MiB. The server is killed while it stands still: nothing is written to the one that it leaves."""
    grid.out(TO_SMALL, user=None)
    yield
    grid.out(BACK, user=None)
    until(lambda: not grid.sh("xos wait $(xos sub -- true)").returncode, "the grid is as it was")


@pytest.fixture
def running(grid):
    """A program that runs all the time, until the file `go` is there."""
    grid.home("n2", "go").unlink(missing_ok=True)
    script = "xos run --node n2 -- sh -c 'echo runs; until test -e go; do sleep 0.1; done; echo went on'"
    program = subprocess.Popen(grid.inside("n1", "sh", "-c", script, user="alice"), env=grid.env, stdout=subprocess.PIPE, text=True)
    assert program.stdout.readline() == "runs\n"
    yield program
    grid.home("n2", "go").touch()
    program.communicate(timeout=WAIT_S)


def test_a_full_disk_under_the_fabric_is_told_and_heals_by_itself(grid, small, running):
    grid.sh(f"dd if=/dev/zero of={FOLDER}/others bs=64k", user=None)
    for node in ("n1", "n2"):
        until(lambda node=node: re.search(IS_FULL, grid.out("xos status", node=node)), f"{node} tells of the disk")
    # Some small ones may still fit. A group is written down by the VO's own service, as a log-in is.
    for refused, then in (("xos sub -- true", "; see `xos ps` before you submit again"), ("xos vo group alice later", "")):
        said = until(lambda refused=refused: (done := grid.sh(refused)).returncode == 69 and done.stderr.decode(), f"{refused} is refused")
        assert re.fullmatch(rf"xos: {IS_FULL}{then}\n", said)
    assert grid.out("r -- echo a new one") == "a new one\n"

    grid.out(f"rm {FOLDER}/others", user=None)
    until(lambda: not grid.sh("xos wait $(xos sub -- true)").returncode, "detached jobs run again")
    until(lambda: "disk of the message service" not in grid.out("xos status"), "there is nothing to tell")
    most = re.search(r"max_file: (\d+)", grid.file("n1", f"{FOLDER}/nats.conf").read_text())
    assert int(most[1]) < SMALL_BYTES
    grid.home("n2", "go").touch()
    assert running.communicate(timeout=WAIT_S)[0] == "went on\n"
    assert running.returncode == 0
