"""Snapshots as people use them: in their homes, by commands, on several machines."""

from __future__ import annotations

import json
import re
import sys

import pytest


@pytest.fixture
def home(grid):
    grid.out("mkdir -p ~/snap/d; echo first > ~/snap/d/thesis; sync ~/snap/d/thesis")
    yield "home-alice"
    grid.out("rm -rf ~/snap; for one in $(ls ~/.snapshots 2>/dev/null); do xos fs snapshot home-alice $one --remove; done")


@pytest.mark.story
@pytest.mark.integrity
def test_what_was_removed_and_spoiled_is_in_the_snapshot_on_each_machine_and_can_be_brought_back(grid, home):
    assert "is at /xos/demo/home-alice/.snapshots/before" in grid.out(f"xos fs snapshot {home} before")
    grid.out("echo spoiled > ~/snap/d/thesis; echo new > ~/snap/new")
    for node in ("n1", "n2"):
        assert grid.out("cat ~/.snapshots/before/snap/d/thesis; ls ~/.snapshots/before/snap", node=node) == "first\nd\n"
    assert ".snapshots" not in grid.out("ls -a ~; find ~ -maxdepth 1", node="n2")
    found = json.loads(grid.out(f"xos fs snapshots {home} --json", node="n2"))
    assert [row["name"] for row in found["snapshots"] if not row["nightly"]] == ["before"]
    assert found["nights"] == 7
    table = grid.out(f"xos fs snapshots {home}")
    assert "just now" in table
    counted = re.search(r"(\d+) snapshots? in .snapshots; what they keep counts for no quota", grid.out("xos fs stat ~"))
    assert int(counted[1]) >= len(found["snapshots"])  # a nightly snapshot may have come since
    said = grid.out("xos fs restore ~/snap/d/thesis; cat ~/snap/d/thesis ~/snap/d/thesis.replaced-*")
    assert said.endswith("first\nspoiled\n")
    assert "as it was in snapshot before" in said
    grid.out("rm -r ~/snap/d; xos fs restore ~/snap/d --from before", node="n2")
    assert grid.out("cat ~/snap/d/thesis") == "first\n"
    done = grid.sh("rm -rf ~/.snapshots/before; touch ~/.snapshots/before/x")
    assert b"Read-only file system" in done.stderr
    grid.out(f"xos fs snapshot {home} before --remove")


@pytest.mark.guard
def test_only_the_owner_makes_them_and_others_see_what_the_modes_allow(grid, home):
    grid.out(f"chmod 755 ~; chmod 700 ~/snap/d; xos fs snapshot {home} mine")
    try:
        done = grid.sh(f"cd /; xos fs snapshot {home}", user="bob")
        assert (done.returncode, done.stderr.decode().count("\n")) == (77, 1)
        assert b"bob does not own home-alice" in done.stderr
        look = "cd /xos/demo/home-alice/.snapshots/mine/snap && ls && ls d"
        done = grid.sh(look, user="bob", node="n2")
        assert done.stdout == b"d\n"
        assert b"Permission denied" in done.stderr
        grid.out("chmod 700 ~")
        assert b"Permission denied" in grid.sh(look, user="bob", node="n2").stderr
    finally:
        grid.out(f"chmod 700 ~; xos fs snapshot {home} mine --remove")


def test_root_of_a_node_has_one_made_for_a_job_s_user(grid, home):
    program = """
import asyncio, sys
from pathlib import Path
from xtreemos.xtreemfs.snapshots import take_snapshot
made = asyncio.run(take_snapshot(Path("/run/xtreemos/fs/demo/users.sock"), "home-alice", "frozen", uid=int(sys.argv[1])))
print(made.name, made.unheard)
"""
    uid = grid.out("id -u").strip()
    assert grid.out(f"cd /; {sys.executable} - {uid}", user=None, stdin=program.encode()) == "frozen 0\n"
    assert grid.out("cat ~/.snapshots/frozen/snap/d/thesis") == "first\n"
