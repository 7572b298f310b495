"""Who chooses nodes by what they are, and slips: the answer says what there is."""

from __future__ import annotations

import os

import pytest

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")


@pytest.mark.parametrize("command", ["run --on '{}' -- touch never", "sub --on '{}' -- touch never", "nodes --where '{}'"])
@pytest.mark.parametrize(
    ("where", "said"),
    [
        ("memroy>=1G", "no node has an attribute 'memroy'; did you mean memory? there are arch, busy, checkpoints, clock_off, "),
        ("not free<1G", "did you mean disk_free or memory_free?"),
        ("memory>=30", "memory>=30 means 30 bytes; write the unit: memory>=30G"),
    ],
)
def test_what_no_node_can_match_by_a_slip_is_refused_at_once_and_nothing_waits_for_it(grid, command, where, said):
    done = grid.sh(f"xos {command.format(where)}")
    assert (done.returncode, done.stdout) == (2, b"")
    assert done.stderr.count(b"\n") == 1
    assert said in done.stderr.decode()
    assert "touch never" not in grid.out("xos ps -a --json")


@pytest.mark.story
def test_what_no_node_is_is_said_with_what_they_are(grid):
    done = grid.sh("xos run --on 'arch==sparc' -- true; xos run --node n9 -- true")
    assert done.returncode == 75
    first, second = done.stderr.decode().splitlines()
    assert first.startswith("xos: no node matches 'arch==sparc'; they have arch ")
    assert second == "xos: no node n9 answers; there are n1, n2"


def test_a_named_node_that_does_not_match_is_not_said_to_be_away(grid):
    done = grid.sh("r -- true && r --on 'cpus>9999' -- true")
    assert (done.returncode, done.stderr.decode().partition("; it has cpus ")[0]) == (75, "xos: node n2 does not match 'cpus>9999'")


def test_other_words_for_the_same_machine_are_understood(grid):
    assert grid.out("xos run --on 'node==N2 and (arch==amd64 or arch==arm64)' -- hostname") == "n2\n"
