"""Each program that a node took or refused is in its audit, as the page for administrators of a VO says."""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")


def decisions(grid, node, program, *words):
    """What `xos vo audit` of a node says of a program, oldest first."""
    rows = json.loads(grid.out(f"xos vo audit demo --json -n 1000 --what program {' '.join(words)}", user=None, node=node))
    return [row for row in rows if row["detail"].get("program") == program]


def test_programs_in_the_foreground_detached_ones_and_arrays_are_in_the_audit_without_their_arguments(grid):
    grid.out("cp /bin/true ./told-a; cp /bin/true ./told-b; cp /bin/true ./told-c; xos run --node n2 -- ./told-a --password=hunter2")
    grid.out("xos wait $(xos sub --node n2 -- ./told-b); xos wait $(xos sub --node n2 --count 60 -- ./told-c); rm told-?")
    [run] = until(lambda: decisions(grid, "n2", "told-a"), "the program is in the audit")
    [sub] = until(lambda: decisions(grid, "n2", "told-b"), "the detached one, too")
    [array] = until(lambda: decisions(grid, "n2", "told-c"), "and the array")
    assert [(row["who"], row["what"], row["allowed"], row["vo"]) for row in (run, sub, array)] == [
        ("user alice@demo", f"program.{kind}", True, "demo") for kind in ("run", "sub", "array")
    ]
    assert array["detail"]["tasks"] == 60
    text = grid.out("xos vo audit demo -n 3; grep -r hunter2 /var/lib/xtreemos/node/vo || echo none", user=None, node="n2")
    assert "told-c (60 tasks)" in text
    assert text.endswith("none\n")
    assert not decisions(grid, "n2", "told-a", "--who bob")


@pytest.mark.guard
def test_a_refused_program_is_in_the_audit_with_the_reason_also_after_the_daemon_was_killed(grid):
    policy = grid.file("n2", "/var/lib/xtreemos/node/policy.cedar")
    policy.write_text('@why("no games here") forbid(principal == User::"alice", action, resource);\n')
    try:
        assert grid.sh("r -- nethack").returncode == 77
    finally:
        policy.unlink()
    [row] = until(lambda: decisions(grid, "n2", "nethack"), "the refusal is in the audit")
    assert not row["allowed"]
    assert "no games here" in row["why"]
    pid = grid.pid("n2", "xosd")
    grid.out(f"kill -9 {pid}", user=None, node="n2")
    until(lambda: grid.pid("n2", "xosd") not in (0, pid), "xosd is back")
    assert grid.out("r -- echo fine") == "fine\n"
    assert decisions(grid, "n2", "nethack") == [row]
    until(lambda: decisions(grid, "n2", "echo"), "and it goes on")


@pytest.mark.story
def test_an_administrator_reads_and_verifies_the_audit_of_all_machines(grid):
    grid.out("cp /bin/true ./told-d; xos run --node n1 -- ./told-d; xos run --node n2 -- ./told-d; rm told-d")

    def nodes(words=""):
        rows = json.loads(grid.out(f"xos vo audit --json -n 1000 --since 1h --who alice --what program {words}"))
        return {row["node"] for row in rows if row["detail"]["program"] == "told-d"}

    until(lambda: nodes() == {"n1", "n2"}, "both machines have written their entries")
    assert nodes("--node n2") == {"n2"}
    verified = json.loads(grid.out("xos vo audit demo --verify --json"))
    assert [(row["node"], "the chain is whole" in row["verified"]) for row in verified] == [("n1", True), ("n2", True)]
    assert "audit.search" in grid.out("xos vo audit demo --what audit --since 1h", user=None, node="n2"), "the owner sees who has read"


def test_a_member_does_not_read_the_audit(grid):
    done = grid.sh("xos vo audit demo", user="bob")
    assert (done.returncode, done.stdout) == (77, b"")
    assert grid.sh("xos vo audit demo -n -5", user=None).returncode == 2
