"""Rules that administrators of a VO write count on all its machines, for programs and for volumes, as soon as they are written; an owner's on his own."""

from __future__ import annotations

import os

import pytest

from kits.grid import until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")

RULES = """
@id("volumes") @why("ask for one") forbid (principal, action == Action::"mkvol", resource);
@id("naps") @why("no sleeping") forbid (principal, action == Action::"run", resource) when { context.program == "sleep" };
"""


@pytest.mark.guard
def test_what_the_rules_of_the_vo_forbid_is_refused_on_every_node_until_they_end(grid):
    def said(command: str) -> str:
        return grid.sh(command).stderr.decode()

    grid.out(f"cat > t5.cedar <<'END'{RULES}END\nxos vo policy --set t5.cedar")
    try:
        for node in ("n1", "n2"):
            until(lambda node=node: "the VO refuses run" in said(f"xos run --node {node} -- sleep 0"), f"{node} knows the rules")
        for start in ("xos run --", "xos batch slurm srun -n2"):
            assert "naps: no sleeping (program 'sleep')" in said(f"{start} sleep 0")
        assert grid.out("xos run --node n2 -- echo fine") == "fine\n"
        assert "the VO refuses mkvol on n1: volumes: ask for one" in said("xos fs mkvol t5-ruled")
    finally:
        grid.out("xos vo policy --set /dev/null; rm t5.cedar")
    until(lambda: not grid.sh("xos run --node n2 -- sleep 0").returncode, "n2 knows that they have ended")


@pytest.mark.guard
def test_whom_the_owner_of_a_machine_bans_has_no_files_there_until_the_ban_is_lifted(grid):
    policy, reads = "/var/lib/xtreemos/node/policy.cedar", "cat /xos/demo/home-bob/t5-banned"
    grid.out("echo text > t5-banned", user="bob", node="n2")
    grid.out(f"""echo 'forbid (principal == User::"bob", action, resource);' > {policy}""", user=None, node="n2")
    try:
        until(lambda: b"Permission denied" in grid.sh(f"cd /; {reads}", user="bob", node="n2").stderr, "bob is shut out")
        assert grid.out(reads, user="bob") == "text\n", "not on other machines"
    finally:
        grid.out(f"rm {policy}", user=None, node="n2")
    until(lambda: grid.sh(f"cd /; {reads}", user="bob", node="n2").stdout == b"text\n", "he is let in again")
    grid.out("rm t5-banned; xos logout", user="bob", node="n2")  # other tests end his last session
