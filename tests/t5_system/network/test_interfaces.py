"""Which address a node takes as the kernel's interfaces and routes change, in a bare network namespace."""

import subprocess
import sys

import pytest

SCRIPT = """
import subprocess, sys
from xtreemos.node.address.moving import look
from xtreemos.node.config import NodeConfig
config = NodeConfig(name="n1", address="192.0.2.2")
for change in sys.argv[1:]:
    subprocess.run(["sh", "-ec", change], check=True)
    config, _doubt = look(config, elsewhere=True)
    print(config.address)
"""
MACHINE = """mount -t sysfs sysfs /sys; ip link add br0 up type bridge; ip link add ib0 up type veth peer name wlan0; ip link set wlan0 up
ip addr add 192.0.2.2/24 dev br0; ip addr add 198.51.100.2/24 dev ib0; ip route add default via 192.0.2.1"""
STEPS = {
    MACHINE: "192.0.2.2",
    "ip addr flush dev br0": "192.0.2.2",
    "ip addr add 192.0.2.3/24 dev br0": "192.0.2.3",
    "ip addr flush dev br0; ip addr add 203.0.113.2/24 dev wlan0; ip route add default via 203.0.113.1": "203.0.113.2",
    "ip addr add 192.0.2.2/24 dev br0": "192.0.2.2",
}


@pytest.mark.root
def test_a_node_on_a_bridge_avoids_its_storage_network_and_returns_to_its_address():
    said = subprocess.check_output(["unshare", "--net", "--mount", sys.executable, "-c", SCRIPT, *STEPS], text=True)
    assert said.split() == list(STEPS.values())
