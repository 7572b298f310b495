"""What is easily typed by mistake is not read as something else, and a node whose owner's file refuses everybody says so."""

from __future__ import annotations

import os

import pytest

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")


def refusal(grid, command):
    done = grid.sh(command)
    assert done.returncode
    return done.stderr.decode()


def test_who_asks_for_somebodys_groups_does_not_take_them_away(grid):
    said = grid.out("for words in 'bob class' bob 'bob --none' bob; do xos vo group $words; done")
    assert said.splitlines() == ["bob is in class", "bob is in class", "bob is in no group", "bob is in no group"]
    assert "has no user carol" in refusal(grid, "xos vo group carol")
    assert "'my group' is not a valid name of a group" in refusal(grid, "xos vo group bob 'my group'")
    assert "--none goes with no group" in refusal(grid, "xos vo group bob class --none")


def test_a_mistyped_vo_is_named(grid):
    assert "not logged in to VO phisics, but to demo" in refusal(grid, "xos vo invite dave@phisics")


def test_a_volume_that_is_wider_than_there_are_servers_says_so(grid):
    done = grid.sh("xos fs mkvol t5-wide --width 9; xos fs rmvol t5-wide --yes --force")
    assert done.stderr.decode().splitlines() == [
        "xos: there are 2 object servers, not 9: new files are striped over fewer until there are more",
        "xos: its files have 1 copy: 2 of that width take 18 object servers",
    ]


def test_an_owner_reads_that_his_policy_refuses_everybody(grid):
    policy = grid.file("n2", "/var/lib/xtreemos/node/policy.cedar")
    try:
        policy.write_text("permit (oops")
        assert "nobody may do anything here: policy.cedar cannot be used" in grid.out("xos status", user=None, node="n2")
        assert "policy.cedar cannot be used" in grid.sh("xos doctor --json", user=None, node="n2").stdout.decode()
        for rules, quoted in (
            ("forbid (principal, action, resource) when { context.mallory };", "mallory"),
            ("forbid (principal, action, resource) when { 4611686018427387904 * 4 > 0 };", "4611686018427387904"),
        ):
            policy.write_text(rules)
            seen = grid.out("xos run --node n2 -- true 2>&1; xos vo audit -n 5")
            seen += grid.out("setpriv --reuid 65534 xos status --json", user=None, node="n2")
            assert ("the owner's rules have an error" in seen, "policy.cedar" in seen, quoted in seen) == (True, True, False)
            assert quoted in grid.out("xos status", user=None, node="n2")
    finally:
        policy.unlink()
    assert "policy.cedar" not in grid.out("xos status", user=None, node="n2")


def test_mistakes_in_the_owners_files_are_named_and_the_node_goes_on(grid):
    tags, settings = (grid.file("n2", f"/var/lib/xtreemos/node/{name}") for name in ("tags", "node.json"))
    before = settings.read_bytes()
    try:
        tags.write_bytes(b"t5-lab, big # B\xfcro 2\r\nB\xfcro\r\n")
        settings.write_bytes(b"\n," + before)
        said = grid.out("xos status", user=None, node="n2")
        assert "node/tags:2: " in said
        assert "node.json cannot be used: line 2: " in said
        assert grid.out("xos run --on tags==t5-lab -- hostname").strip() == "n2"
    finally:
        settings.write_bytes(before)
        tags.unlink()
    said = refusal(grid, """echo 'forbid (principal == User::"bob@demo", action, resource);' | xos vo policy --set -""")
    assert 'standard input cannot be used: line 1: User::"bob@demo" never matches' in said
