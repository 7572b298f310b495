"""Owners set the address ranges of jobs, call their network private, and close the port of vxlan."""

import json
import os

import pytest

from kits.grid import Grid, own_lab, until
from kits.parts import with_parts

SETTINGS = {"part_addresses": "172.21.0.0/24", "service_addresses": "172.22.0.0/16", "private_networks": ["10.78.0.0/16"]}
CLOSE = "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; }; add rule inet own in udp dport 7600 drop'"


def as_owner(grid: Grid, node: str, script: str) -> str:
    return grid.out(script, user=None, node=node, timeout_s=200)


def write_settings(grid: Grid, node: str, **settings: object) -> None:
    change = f"import json; p = '/var/lib/xtreemos/node/node.json'; t = json.dumps(json.load(open(p)) | {settings!r}); open(p, 'w').write(t)"
    grid.out("python3 -", stdin=change.encode(), user=None, node=node)


def doctors_row(grid: Grid, node: str, name: str) -> dict[str, str]:
    return next(row for row in json.loads(grid.sh("xos doctor --json", user=None, node=node).stdout) if row["name"] == name)


@pytest.fixture(scope="module")
def two():
    """n1's owner has chosen the jobs' range; n2 has a neighbour in the default one."""
    with own_lab(f"t5-{os.getpid()}-addresses", "--nodes", "2", "--core", "1") as grid:
        write_settings(grid, "n1", **SETTINGS, job_addresses="172.20.0.0/22")
        write_settings(grid, "n2", **SETTINGS)
        as_owner(
            grid, "n2", "xos down; ip link add lan type veth; ip address add 10.244.0.7/24 dev lan; ip link set lan up; xos up"
        )
        as_owner(grid, "n1", "xos down; xos up")
        until(lambda: grid.sh("xos run --nodes 2 -- true").returncode == 0, "both nodes are back", 100)
        yield grid


@pytest.mark.soak(case="slow-tests")
def test_jobs_parts_and_services_have_the_addresses_that_the_owners_allow(two):
    gateways = [two.out(f"xos run --node {node} -- ip route show default").split()[2] for node in ("n1", "n2")]
    assert gateways == ["172.20.0.1", "10.247.0.1"]
    assert "10.24" not in as_owner(two, "n1", "nft list ruleset; ip xfrm policy; ip route")
    job = two.out("xos sub --node n2 --name page --port 8080 -- python3 -m http.server 8080").strip()
    fetch = "xos run --node n1 -- bash -c 'exec 3<>/dev/tcp/page/8080 && echo -e \"GET / HTTP/1.0\\n\" >&3 && grep -q 200 <&3 && getent hosts page'"
    until(lambda: two.sh(fetch).stdout.startswith(b"172.22."), "the service answers")
    two.out(f"xos kill {job}")


@pytest.mark.soak(case="slow-tests")
def test_parts_fall_back_to_tls_while_vxlan_is_closed(two):
    def device() -> str:
        return two.out(f"xos run -n --into {job} -- ip -o route get 172.21.0.2").split()[2]

    as_owner(two, "n2", CLOSE)
    begin = "ln -sfn $PWD ../ring; (xos run -n --nodes 2 --each -- python3 program.py >out; echo $? >code) &>/dev/null </dev/null & ghost=$!"
    (job,) = with_parts(two, f"{begin}; wait_for up0 up1; cat up0")
    assert device() == "xg0"
    assert doctors_row(two, "n2", "vxlan")["mend"] == "nft insert rule inet own in udp dport 7600 accept"
    as_owner(two, "n2", "nft delete table inet own")
    until(lambda: device() == "xv0", "vxlan is used")
    as_owner(two, "n2", CLOSE)
    until(lambda: device() == "xg0", "TLS is used again")
    ended = two.out("cd moves/ring; touch end; until [ -s code ]; do sleep 0.05; done; echo $(cat code) $(sort out)", timeout_s=100)
    assert ended.strip() == "0 p0:whole p1:whole"


@pytest.mark.soak
def test_a_job_does_not_move_to_other_service_addresses_and_a_changed_range_waits_for_xos_down(two):
    write_settings(two, "n2", service_addresses="")
    assert b"still uses its former service_addresses" in two.sh("xos up 2>&1", user=None, node="n2").stdout
    left = as_owner(two, "n2", "xos down >/dev/null; nft list ruleset; ip xfrm policy; ip -o link; xos up >/dev/null")
    assert not any(word in left for word in ("xtreemos", "block", "xj"))
    two.wait_takes_jobs("n2")
    job = two.out("xos sub --node n1 -- sleep 1000").strip()
    until(lambda: two.row(job)["state"] == "running", "it runs")
    refused = two.sh(f"xos migrate {job} n2")
    assert (refused.returncode, b'"service_addresses" are 10.246.0.0/16, not 172.22.0.0/16' in refused.stderr) == (75, True), (
        refused
    )
