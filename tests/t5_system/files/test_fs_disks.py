"""`--disks`, `xos fs health` and `xos fs repair-limit` in a lab, as members and administrators type them."""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")
VOLUME = "/xos/demo/placed"


def job(grid, node, script):
    return grid.sh(f"xos run --node {node} -- sh -c '{script}'")


def places(grid, pattern):
    """Return the machines that hold the files, as a mount is told."""
    script = f'import glob, os; print(*(os.getxattr(path, \\"xtreemfs.copies\\").decode() for path in glob.glob(\\"{pattern}\\")))'
    return set(job(grid, "n1", f'python3 -c "{script}"').stdout.decode().split())


@pytest.fixture
def volume(grid):
    grid.out("xos vo resource set n2 --site s2")
    until(lambda: grid.sh("xos fs mkvol placed --disks site==s2 --json").returncode == 0, "the volume is made")
    until(lambda: json.loads(grid.out("xos fs disks placed --json"))["nodes"] == ["n2"], "the site is known")
    yield
    grid.out("xos fs rmvol placed --force --yes; xos vo resource set n2 --site s1")


@pytest.mark.story
@pytest.mark.usefixtures("volume")
def test_files_follow_the_disks_of_their_volume_and_the_attested_site_of_a_machine(grid):
    write = f"cd {VOLUME}; mkdir -p d; for i in $(seq 30); do echo $i > d/$0$i || exit 1; done; sync d"
    assert job(grid, "n1", write.replace("$0", "a")).returncode == 0
    assert places(grid, f"{VOLUME}/d/*") == {"n2"}
    grid.out("xos fs snapshot placed before")
    assert job(grid, "n1", f"rm {VOLUME}/d/a1").returncode == 0

    assert grid.out("xos fs disks placed core") == "volume placed may be stored on machines with core: n1\n"
    assert job(grid, "n1", write.replace("$0", "b")).returncode == 0
    assert places(grid, f"{VOLUME}/d/b*") == {"n1"}
    until(lambda: places(grid, f"{VOLUME}/.snapshots/before/d/*") == {"n1"}, "files and snapshots have moved")
    assert job(grid, "n2", f"cat {VOLUME}/.snapshots/before/d/a1").stdout == b"1\n"

    done = grid.sh("xos fs disks placed site==s3")
    assert b"no machine with site==s3 is up and has room" in done.stderr
    assert b"No space left on device" in job(grid, "n1", f"echo x > {VOLUME}/d/refused").stderr
    done = grid.sh("xos fs health --paths")
    assert done.returncode == 1
    assert b"60 files have a replica outside the disks of the volume" in done.stdout
    assert b"placed/.snapshots/before/d/a1: a replica is outside the disks of its volume" in done.stdout

    grid.out("xos fs snapshot placed before --remove; xos vo resource set n2 --site s3")
    until(lambda: places(grid, f"{VOLUME}/d/*") == {"n2"}, "the files have moved to the machine that now matches")
    until(
        lambda: json.loads(grid.sh("xos fs health --json", user=None).stdout)["files"]["outside"] == 0, "root sees no file outside"
    )


def test_an_administrator_sets_the_disks_of_homes_and_the_bandwidth_of_repair(grid):
    try:
        assert "machines with site==s1" in grid.out("xos fs disks --homes site==s1")
        until(lambda: "site==s1 (the VO's default): n1, n2" in grid.out("xos fs disks home-alice"), "the default applies")
        assert "50" in grid.out("xos fs repair-limit 50M")
    finally:
        grid.out("xos fs disks --homes any; xos fs repair-limit none")


@pytest.mark.soak
@pytest.mark.usefixtures("volume")
@pytest.mark.parametrize("files", ["", "--files placed:rw"])
def test_a_job_in_a_volume_with_disks_is_restarted_and_its_checkpoints_have_nothing_in_the_clear(grid, files):
    said = grid.out(f"""set -e; cd {VOLUME}
        job=$(xos sub {files} --node n2 -- sh -c 'echo MEDICAL1 >rec; until [ -e go ]; do sleep 0.1; done; cat rec; echo MEDICAL2 >rec')
        until [ -s rec ]; do sleep 0.1; done
        saved=$(xos checkpoint $job); touch go; xos wait $job
        again=$(xos restart $saved); xos wait $again; xos logs $again; cat .replaced-*/rec
        cat ../checkpoints-alice*/moments/*/*.notes | grep -qs sealed
        grep -rl MEDICAL ../checkpoints-alice* || xos checkpoint --remove $saved""")
    assert said == "MEDICAL1\nMEDICAL2\n"
