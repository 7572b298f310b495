"""The owner of node n2 reloads the machine's firewall while the node runs."""

import json
import subprocess

import pytest

from kits.grid import until

HAS_RULES = "nft list chain inet xtreemos_jobs input | grep -q reject && grep -q 1 /proc/sys/net/ipv4/conf/default/forwarding"


def as_owner(grid, script):
    return grid.sh(script, user=None, node="n2")


def test_the_rules_come_back_after_a_reload(grid):
    saved = "(echo flush ruleset; nft list ruleset) > /tmp/saved.nft && nft -f /tmp/saved.nft"
    for reload in ("nft flush ruleset", "sysctl net.ipv4.ip_forward=1 net.ipv4.ip_forward=0", saved):
        assert as_owner(grid, reload).returncode == 0
        until(lambda: as_owner(grid, HAS_RULES).returncode == 0, f"the rules are back after {reload}")


@pytest.mark.guard
def test_no_job_starts_while_the_rules_cannot_be_loaded(grid):
    grid.out("r -- true; r -- true")  # leaves a waiting sandbox, which has its network already
    with subprocess.Popen(grid.inside("n2", "nft", "-i"), env=grid.env, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as holder:
        holder.stdin.write(b"flush ruleset; add table inet xtreemos_jobs { flags owner; }\n")  # nobody else can change this table
        holder.stdin.flush()
        until(lambda: b"rules for jobs cannot be loaded" in as_owner(grid, "xos status").stdout, "xos status reports the rules")
        refused = grid.sh("r -- echo started")
        doctor = as_owner(grid, "xos doctor --json")
    until(lambda: as_owner(grid, HAS_RULES).returncode == 0, "the rules are back")
    until(lambda: b"rules for jobs cannot be loaded" not in as_owner(grid, "xos status").stdout, "xosd has finished the load")
    assert (refused.returncode, refused.stdout) == (75, b"")
    assert b"cannot load the firewall rules" in refused.stderr
    assert {row["name"]: row["state"] for row in json.loads(doctor.stdout)}["jobs' rules"] == "fail"
    assert grid.out("r -- echo started") == "started\n"


def test_an_owner_closes_the_local_networks_with_one_option(grid):
    neighbour = json.loads(grid.out("xos status --json", node="n1"))["address"]
    knock = f"r -- bash -c '</dev/tcp/{neighbour}/9'"  # nothing listens there
    assert b"Connection refused" in grid.sh(knock).stderr
    try:
        assert as_owner(grid, "xos up --local-networks closed").returncode == 0
        until(lambda: b"No route to host" in grid.sh(knock).stderr, "n2 takes jobs again, which do not reach its neighbour")
        assert grid.out("cd; r -- sh -c 'echo kept > file'; cat file") == "kept\n"
    finally:
        assert as_owner(grid, "xos up --local-networks open").returncode == 0
    until(lambda: b"Connection refused" in grid.sh(knock).stderr, "jobs reach the neighbour again")
