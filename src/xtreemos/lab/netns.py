"""The network of a lab: a switch namespace with one bridge per site that routes between them, and a cable to every node.

The switch is a network namespace that a process of the lab holds, connected to nothing outside: the host's own network and its
list of named namespaces stay as they are. A node's
cable is a veth pair whose switch end bears the node's name. A cut node's frames are dropped silently at its port, both ways,
as on a broken path: no link goes down, no connection is refused. Everything here is done with ip(8) and nft(8).
Packets that are to be late or lost take a detour from the sender's port through a tap, which `slowlink.py` serves.

Knows interfaces; must not know processes or mounts of nodes (except the pid whose network namespace gets the cable's end).
"""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace

from xtreemos.lab import groups, linux, slowlink, store
from xtreemos.lab.launch import is_alive, launch
from xtreemos.lab.model import PRIVATE_ADDRESS, Lab, LabError, Node, Running

SWITCH = "switch"
_LINKS = "links"  # the control group of `slowlink.py`
_PREFIX = 24
_SMALL_MTU = 1400
_BATCH = ["ip", "-batch", "-"]
_DROP_RULES = """
table bridge lab {
  set cut { type ifname; }
  chain from_node { type filter hook prerouting priority -300; policy accept; iifname @cut drop; }
  chain to_node { type filter hook postrouting priority 300; policy accept; oifname @cut drop; }
}
"""

_ROUTER = "192.168.1.1"
_ROUTING = """
table ip router {
  chain input { type filter hook input priority 0; policy drop; }
  chain forward { type filter hook forward priority 0; policy drop; iifname lan accept; ct state established,related accept; }
  chain leaving { type nat hook postrouting priority 100; oifname eth0 masquerade %s; }
}
"""
_BAR_FORWARDING = """
table inet firewall {
  chain forward { type filter hook forward priority 0; policy drop; ct state established,related accept; }
}
"""


def make_switch(lab: Lab) -> Running:
    """Make the switch namespace with a bridge per site and return the process that holds it."""
    groups.make(lab.name, SWITCH)
    switch = launch(lab.name, SWITCH, linux.CLONE_NEWNET | linux.CLONE_NEWPID, lambda: None)
    held = replace(lab, switch=switch)
    lines = ["link set lo up"]
    for site in range(1, lab.sites + 1):
        gateway = f"10.78.{site}.1"
        lines += [
            f"link add s{site} address {_card(gateway)} type bridge",
            f"addr add {gateway}/{_PREFIX} dev s{site}",
            f"link set s{site} up",
        ]
    _in_switch(held, _BATCH, "\n".join(lines))
    _in_switch(held, ["nft", "-f", "-"], _DROP_RULES)
    _in_switch(held, ["sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"])
    return switch


def plug_in(lab: Lab, node: Node, pid: int) -> None:
    """Lay the cable from the switch to the network namespace of process `pid` and bring the node's network up."""
    own = f"/proc/{pid}/ns/net"
    outer = _make_router(pid) if lab.has_router(node) else own
    _in_switch(lab, _BATCH, "\n".join([
        f"link add {node.name} type veth peer name eth0 address {_card(node.address)} netns {outer}",
        f"link set {node.name} master s{node.site}",
        f"link set {node.name} up",
    ]))  # fmt: skip
    _bring_up(outer, node.address, f"10.78.{node.site}.1")
    if outer != own:
        cable = f"link add lan type veth peer name eth0 netns {own}\naddr add {_ROUTER}/{_PREFIX} dev lan\nlink set lan up"
        _run(["nsenter", f"--net={outer}", *_BATCH], cable)
        _run(["nsenter", f"--net={outer}", "nft", "-f", "-"], _ROUTING % ("" if node.index % 2 else "fully-random"))
        _run(["nsenter", f"--net={outer}", "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"])
        _bring_up(own, PRIVATE_ADDRESS, _ROUTER)
    if "second-interface" in lab.unkind:
        _add_second_interface(own, node)
    if "small-mtu" in lab.unkind:
        _narrow_link(lab, own, node)


def _add_second_interface(network: str, node: Node) -> None:
    """Add eth1, which stands for a storage network: no user reaches its address."""
    address = node.address.replace("10.78.", "10.79.", 1)
    lines = ["link add eth1 up type veth peer name storage", "link set storage up", f"addr add {address}/{_PREFIX} dev eth1"]
    _run(["nsenter", f"--net={network}", *_BATCH], "\n".join(lines))


def _narrow_link(lab: Lab, network: str, node: Node) -> None:
    """Lower the MTU at the node's end only, so that larger packets vanish without an ICMP error."""
    _run(["nsenter", f"--net={network}", *_BATCH], f"link set eth0 mtu {_SMALL_MTU}")
    _in_switch(lab, _BATCH, f"link set s{node.site} gso_max_segs 1")  # a veth passes unsegmented packets of any size


def _bring_up(network: str, address: str, gateway: str) -> None:
    lines = ["link set lo up", f"addr add {address}/{_PREFIX} dev eth0", "link set eth0 up", f"route add default via {gateway}"]
    _run(["nsenter", f"--net={network}", *_BATCH], "\n".join(lines))


def _make_router(pid: int) -> str:
    """Return the path of a new network, which is held by a mount in the machine of process `pid`, and goes with its power."""
    _run(["nsenter", f"--mount=/proc/{pid}/ns/mnt", f"--pid=/proc/{pid}/ns/pid", "sh", "-c", "touch /run/router && unshare --net=/run/router true"])
    return f"/proc/{pid}/root/run/router"


def bar_forwarding(pid: int) -> None:
    """Let the machine of process `pid` have a firewall that routes nothing for anybody, as Docker's and ufw's do."""
    _run(["nsenter", f"--net=/proc/{pid}/ns/net", "nft", "-f", "-"], _BAR_FORWARDING)


def _card(address: str) -> str:
    """Return the Ethernet address that goes with an IPv4 address.

    Neighbours remember it for half a minute, so it must outlive power cuts. The kernel's own choice does not: a new cable gets a
    random one, and a bridge takes the lowest of its cables, which changes with them.
    """
    return "02:00:" + ":".join(f"{int(part):02x}" for part in address.split("."))


def link_down(lab: Lab, node: Node) -> None:
    """Take the node's link down at once, so that nothing its dying processes say gets out."""
    if _port_exists(lab, node):
        _in_switch(lab, ["ip", "link", "set", node.name, "down"])


def unplug(lab: Lab, node: Node) -> None:
    """Remove the node's cable, if it is still there (the kernel also removes it, some time after the node's namespace)."""
    if _port_exists(lab, node):
        try:
            _in_switch(lab, ["ip", "link", "delete", node.name])
        except LabError:
            if _port_exists(lab, node):
                raise


def _port_exists(lab: Lab, node: Node) -> bool:
    return node.name in _in_switch(lab, ["ip", "-o", "link", "show"]).replace("@", " ").split()


def cut(lab: Lab, node: Node) -> None:
    """Drop every frame from and to the node, silently. Cutting twice is no error."""
    _in_switch(lab, ["nft", "add", "element", "bridge", "lab", "cut", _ports(node)])


def heal(lab: Lab, node: Node) -> None:
    """Let the node's frames pass again."""
    if node.name in cut_nodes(lab):
        _in_switch(lab, ["nft", "delete", "element", "bridge", "lab", "cut", _ports(node)])


def cut_nodes(lab: Lab) -> set[str]:
    """Names of the ports that are cut off now."""
    text = _in_switch(lab, ["nft", "list", "set", "bridge", "lab", "cut"])
    _, found, elements = text.partition("elements = {")
    return {word.strip().strip('"') for word in elements.partition("}")[0].split(",")} if found else set()


def readdress(node: Node) -> None:
    """Replace the address of a running machine by the one in its record. Its connections are not told, as on a real machine."""
    assert node.init is not None
    network = f"/proc/{node.init.pid}/ns/net"
    _run(["nsenter", f"--net={network}", "ip", "-4", "addr", "flush", "dev", "eth0"])
    _run(["nsenter", f"--net={network}", "ip", "link", "set", "eth0", "address", _card(node.address)])
    _bring_up(network, node.address, f"10.78.{node.site}.1")


def _tap(node: Node) -> str:
    return f"{node.name}-slow"


def _ports(node: Node) -> str:
    return f'{{ "{node.name}", "{_tap(node)}" }}'


def shape(lab: Lab) -> None:
    """Give the links the delay and loss that the record names, and no other. Packets that are being delayed now are lost."""
    _in_switch(lab, ["nft", "-f", "-"], "table netdev slow\ndelete table netdev slow\n")
    groups.kill_and_remove(lab.name, _LINKS)
    ways: dict[Node, dict[str, tuple[int, float]]] = {}
    for link in lab.links:
        one, other = lab.node(link.one), lab.node(link.other)
        if is_alive(one.init) and is_alive(other.init):
            for source, target in ((one, other), (other, one)):
                ways.setdefault(source, {})[target.address] = (link.delay_ms, link.loss_percent)
    if not ways:
        return
    _start_slowlink(lab, json.dumps({_tap(source): targets for source, targets in ways.items()}))
    ports, chains = [], []
    for source, targets in ways.items():
        tap = _tap(source)
        ports += [
            f"link set {tap} txqueuelen 20000 master s{source.site}",
            f"link set {tap} type bridge_slave learning off flood off mcast_flood off",  # frames only come in by this port
            f"link set {tap} up",
        ]
        hook = f'type filter hook ingress device "{source.name}" priority 0'
        chains.append(f'chain {source.name} {{ {hook}; ip daddr {{ {", ".join(targets)} }} fwd to "{tap}"; }}')
    _in_switch(lab, _BATCH, "\n".join(ports))
    _in_switch(lab, ["nft", "-f", "-"], "\n".join(["table netdev slow {", *chains, "}\n"]))


def _start_slowlink(lab: Lab, settings: str) -> None:
    groups.make(lab.name, _LINKS)
    group = groups.lab_group(groups.trees()[0], lab.name) / _LINKS / groups.SYSTEM
    log = store.lab_dir(lab.name) / "links.log"
    script = 'cd / && echo 0 > "$0/cgroup.procs" && exec setsid --fork nice -n -10 "$1" -I "$2" 2> "$3"'
    said = _in_switch(lab, ["sh", "-c", script, str(group), sys.executable, slowlink.__file__, str(log)], settings)
    if said.strip() != slowlink.READY:
        reason = "".join(log.read_text().splitlines()[-1:])
        raise LabError(f"the lab cannot delay or drop packets: {reason}", "it needs /dev/net/tun: modprobe tun")


def _in_switch(lab: Lab, argv: list[str], text: str = "") -> str:
    if lab.switch is None or not is_alive(lab.switch):
        raise LabError(f"the network of lab {lab.name} is gone", f"`xos lab down --name {lab.name}` clears up")
    return _run(["nsenter", f"--net=/proc/{lab.switch.pid}/ns/net", *argv], text)


def _run(argv: list[str], text: str = "") -> str:
    """Run a network tool and return its output; raise LabError with the first line it complained with."""
    try:
        done = subprocess.run(argv, input=text, capture_output=True, text=True, check=False)
    except FileNotFoundError as missing:
        raise LabError(f"{argv[0]} is not installed", "install iproute2, nftables and util-linux") from missing
    if done.returncode:
        said = (done.stderr.strip() or done.stdout.strip() or "no reason given").splitlines()[0]
        raise LabError(f"the lab's network refused `{' '.join(argv[-6:])}`: {said}")
    return done.stdout
