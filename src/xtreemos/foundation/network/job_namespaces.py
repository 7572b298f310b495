"""The network namespaces of jobs: a pool of prepared ones, each tied to the node by a pair of virtual interfaces.

A job's network sees its gateway and, if the node's policy allows, the network behind the node (masqueraded). It never sees another
job's network, whatever VO that job belongs to, nor the node itself except the ports that policy lists, nor the ports of nodes
anywhere. xosd relays connections to services and between one user's programs.

Making a network costs some 30 ms in other programs, so the pool is filled in advance (`fill`, in a background thread of the
caller), and `take` costs nothing. Up to `kept` used networks are reused: a job has no right to change its network, and when the
container has ended, none of its processes, sockets or abstract names is left there. Even so, a network is reused only for jobs of
the same *owner*, which the caller defines as a VO, so that any trace of a former job reaches nobody else. Running jobs keep their
networks when xosd restarts.

Addresses: the first one of the jobs' range (`foundation/network/address_ranges.py`) is the gateway on every pair, and job number i (from 2) has
the i-th, each with a host route. So there is no shared segment on which jobs could meet. Everything lives in the network namespace
of the caller. The packet filter that enforces all this is in `foundation/network/job_firewall.py`. This module knows no jobs and no VO.

The node's end of a pair has no address, only a local route for the gateway. The owner's programs list the machine's addresses and
offer them to their peers, and Open MPI hangs on one that recurs. Each end knows the other's hardware address from the start,
because with `arp_ignore` an interface answers only for addresses of its own, which neither the node's end nor that of a part has.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import threading
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from xtreemos.errors import XosError
from xtreemos.foundation.network.address_ranges import DEFAULTS, OWN_NUMBERS, PREFIX, TUNNEL_INDEX, Ranges
from xtreemos.foundation.paths import NODE_PORTS

SERVICE_PORT = NODE_PORTS[0]
"""Connections to services, and between the jobs and logins of one user, come to this port of the gateway."""
CLOSED_TABLE = "xtreemos_closed"
EARLIER_TABLE = "xtreemos_earlier"
TUN_MTU = 65500  # a packet costs its carrier the same, whatever its size
TUN_QUEUE = 64  # packets
VXLAN_PORT = NODE_PORTS[0]  # of UDP
VXLAN_MTU = 1450
_GATEWAY_HARDWARE = "02:78:6a:00:00:01"  # a locally administered address
# Jobs have IPv6 on loopback only. With a link-local address they could reach the node whenever its packet filter is missing.
_NO_IPV6 = "f=/proc/sys/net/ipv6/conf/default/disable_ipv6; [ ! -e $f ] || echo 1 > $f"


class NetworkFailed(XosError):
    """A job's network could not be made or removed; the text has the tool's own words."""

    fault = "environment"
    code = "job-network"


@dataclass(frozen=True, slots=True)
class JobNet:
    """One prepared network: `path` goes into `SandboxSpec.netns`, `address` is the job's, `interface` the node's end."""

    path: str
    address: str
    interface: str
    number: int


def run_tool(command: Sequence[str], text: str = "") -> None:
    """Run a network tool with `text` as its input. Raises NetworkFailed."""
    try:
        result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    except OSError as error:
        raise NetworkFailed(f"{command[0]}: {error.strerror}", "see `xos doctor`") from error
    if result.returncode:
        raise NetworkFailed(f"{command[0]}: {result.stderr.strip()[:300]}", "see `xos doctor`")


def number_at(path: str) -> int:
    """Return the number of the job network at this path."""
    return int(Path(path).name.removeprefix(PREFIX))


def _know_gateway(gateway: str) -> str:
    return f"neigh replace {gateway} lladdr {_GATEWAY_HARDWARE} dev eth0 nud permanent"


def add_tun(path: str, name: str, ranges: Ranges, index: int) -> None:
    """Give a job's network a lasting tun device with the address of part `index`, and move its other address to loopback, where no program takes it for one to tell others.

    The network must not serve another job afterwards. Raises NetworkFailed.
    """
    own, gateway, address = ranges.job_address(number_at(path)), ranges.gateway, ranges.part_address(index)
    length = ranges.parts.partition("/")[2]
    lines = [
        f"addr add {own}/32 dev lo", f"addr del {own}/32 dev eth0", f"route replace {gateway} dev eth0 scope link src {own}",
        f"route replace default via {gateway} dev eth0 src {own}", f"tuntap add {name} mode tun", f"addr add {address}/{length} dev {name}",
        f"link set {name} addrgenmode none mtu {TUN_MTU} txqueuelen {TUN_QUEUE}", f"link set {name} up",
        _know_gateway(gateway),  # an interface forgets its neighbours with its last address
    ]  # fmt: skip
    run_in(path, "ip", lines)


def add_earlier(path: str, own: str, earlier: Sequence[str]) -> None:
    """Give a job's network the IPv4 addresses that the job had before its restore. Repeatable; raises NetworkFailed.

    They lie on loopback, where no program takes them for one to tell others. They may be other jobs' by now, so a packet that leaves
    the network gets the address `own`, or is dropped if it cannot be translated. The network must not serve another job afterwards.
    """
    leaving = f'oifname "eth0" ip saddr {{ {", ".join(earlier)} }}'
    rules = f"""table ip {EARLIER_TABLE} {{}}
delete table ip {EARLIER_TABLE}
table ip {EARLIER_TABLE} {{
  chain untracked_in {{
    type filter hook prerouting priority -300; policy accept;
    iifname != "eth0" notrack
  }}
  chain untracked_out {{
    type filter hook output priority -300; policy accept;
    oifname != "eth0" notrack
  }}
  chain translated {{
    type nat hook postrouting priority 100; policy accept;
    {leaving} snat to {own}
  }}
  chain untranslated {{
    type filter hook postrouting priority 200; policy accept;
    {leaving} drop
  }}
}}
"""
    run_tool(["nsenter", f"--net={path}", "nft", "-f", "-"], rules)
    run_in(path, "ip", [f"addr replace {address}/32 dev lo" for address in earlier])


def confine_sources(path: str, network: str) -> None:
    """Let no packet with a source address in `network` pass from a job to its machine. Raises NetworkFailed.

    While the owner reloads the firewall, the machine's XFRM policies block only the configured ranges. A wide parallel job has
    further addresses, which the machine must not block, because the owner may use them.
    """
    rules = f"""table inet xtreemos_sources {{
  chain output {{
    type filter hook output priority 0; policy accept;
    oifname "eth0" ip saddr {network} drop
  }}
}}
"""
    run_tool(["nsenter", f"--net={path}", "nft", "-f", "-"], rules)


def add_vxlan(path: str, name: str, hardware: str, number: int, local: str, interface: str) -> None:
    """Give a job's network a vxlan device whose UDP socket is the node's. It sends only where it is told to. Raises NetworkFailed."""
    size, way = ("", f"dev {interface}") if interface else (f"mtu {VXLAN_MTU}", "")
    run_tool(f"ip link add {name} netns {path} address {hardware} {size} type vxlan id {number} dstport {VXLAN_PORT} local {local} {way} nolearning".split())
    run_in(path, "ip", [f"link set {name} addrgenmode none", f"link set {name} up"])


def close_way_out(path: str, ranges: Ranges) -> None:
    """Let only the TCP connections that xosd relays leave a job's network. Repeatable; raises NetworkFailed.

    The filter lies in that network itself, where the job has no right to change it. So it outlasts xosd and a reload of the owner's
    firewall, and it also stops connections that exist already. The gateway is an address of the machine, at which the owner's NAT
    rules may lead anywhere.
    """
    rules = f"""table inet {CLOSED_TABLE} {{}}
delete table inet {CLOSED_TABLE}
table inet {CLOSED_TABLE} {{
  chain output {{
    type filter hook output priority 0; policy accept;
    oifname != "eth0" accept
    ip daddr {{ {ranges.jobs}, {ranges.services} }} ip daddr != {ranges.gateway} meta l4proto tcp accept
    meta l4proto tcp reject with tcp reset
    reject with icmpx admin-prohibited
  }}
}}
"""
    run_tool(["nsenter", f"--net={path}", "nft", "-f", "-"], rules)


def run_in(path: str, program: str, lines: Sequence[str]) -> None:
    """Give `ip` or `bridge` commands in a job's network. Raises NetworkFailed."""
    run_tool(["nsenter", f"--net={path}", program, "-batch", "-"], "\n".join(lines))


class JobNetPool:
    """Networks ready for jobs. Safe to use from several threads; `fill` may take long, `take` does so only when empty."""

    def __init__(self, netns_dir: Path, *, size: int = 4, kept: int | None = None, ranges: Ranges = DEFAULTS, node: str = "") -> None:
        """`size` are made ahead; up to `kept` (if not given: `size`) of those that jobs gave back wait for the next ones."""
        self._dir = netns_dir
        self._ranges = ranges
        self._size = size
        self._kept = size if kept is None else kept
        self._fresh: deque[JobNet] = deque()  # nobody's yet
        self._waiting: deque[tuple[str, JobNet]] = deque()  # (owner, network given back), oldest first
        self._used: set[int] = set()
        self._leaving: set[int] = set()  # being destroyed
        self._node = node
        self._next = 0  # an index of `Ranges.number_for`
        self._lock = threading.Lock()

    def open(self, keep: Sequence[str] = ()) -> None:
        """Remove what an earlier life left, but for the paths in `keep` (of running jobs).

        Call once, before anything else.
        """
        self._dir.mkdir(parents=True, exist_ok=True, mode=0o711)
        self.destroy_all(keep)

    def fill(self, owner: str = "") -> int:
        """Make networks until `size` are ready for `owner` ("": for anybody); return how many were made."""
        made = 0
        while self.ready_count(owner) < self._size:
            self._fresh.append(self._make())
            made += 1
        return made

    def take(self, owner: str) -> JobNet:
        """Return a network for one job: one that the owner's jobs used, else a fresh one; makes one now if none is ready."""
        with self._lock:
            for index in range(len(self._waiting) - 1, -1, -1):  # the latest: the others may then go when room is needed
                if self._waiting[index][0] == owner:
                    net = self._waiting[index][1]
                    del self._waiting[index]
                    return net
            if self._fresh:
                return self._fresh.popleft()
        return self._make()

    def give_back(self, net: JobNet, owner: str) -> None:
        """Take back the network of an owner's job whose processes are all gone; a second time means nothing.

        Twice in the pool it would be given to two jobs at once. Without an owner ("") it serves nobody again.
        """
        if (surplus := self.take_back(net, owner)) is not None:
            self.remove(surplus)

    def take_back(self, net: JobNet, owner: str) -> JobNet | None:
        """Do the part of `give_back` that runs no program; return the network that the caller has to `remove`, if any."""
        with self._lock:
            if net.number not in self._used or net.number in self._leaving or self._is_ready(net):
                return None
            leaving = net
            if owner:
                self._waiting.append((owner, net))
                if len(self._fresh) + len(self._waiting) <= self._kept:
                    return None
                leaving = self._waiting.popleft()[1]
            self._leaving.add(leaving.number)
        return leaving

    def remove(self, leaving: JobNet) -> None:
        """Destroy a network that `take_back` has returned. Raises NetworkFailed."""
        self._destroy(leaving.interface, Path(leaving.path))
        with self._lock:
            self._used.discard(leaving.number)
            self._leaving.discard(leaving.number)

    def _is_ready(self, net: JobNet) -> bool:
        return net in self._fresh or any(net == waiting for _owner, waiting in self._waiting)

    def ready_count(self, owner: str = "") -> int:
        """Return how many networks wait for a job of `owner` ("": of anybody)."""
        with self._lock:
            return len(self._fresh) + sum(1 for one, _net in self._waiting if one == owner)

    def find(self, path: str) -> JobNet:
        """Return the network at `path` as a value, for `give_back` after another life took it."""
        number = number_at(path)
        return JobNet(path, self._ranges.job_address(number), f"{PREFIX}{number}", number)

    def destroy_all(self, keep: Sequence[str] = ()) -> None:
        """Remove every network of ours in this name space but those in `keep`; jobs in a removed one lose theirs."""
        self._fresh.clear()
        self._waiting.clear()
        kept = {self.find(path) for path in keep}
        interfaces = {net.interface for net in kept}
        for interface in _interfaces():
            if interface.startswith(PREFIX) and interface not in interfaces:
                _delete(interface)
        for path in self._dir.glob(f"{PREFIX}*"):
            if path.name not in interfaces:
                _unpin(path)
        with self._lock:
            self._used = {net.number for net in kept}

    def _number(self) -> int:
        """Take the node's own numbers in turn, and others only when all of those are in use."""
        with self._lock:
            own = ((self._next + step) % OWN_NUMBERS for step in range(OWN_NUMBERS))
            for index in itertools.chain(own, range(OWN_NUMBERS, self._ranges.last_job_number)):
                number = self._ranges.number_for(self._node, index)
                if number not in self._used and number != self._ranges.number_for(self._node, TUNNEL_INDEX):
                    self._next = index + 1
                    self._used.add(number)
                    return number
        raise NetworkFailed("all job networks of this node are in use", "wait until jobs end")

    def _make(self) -> JobNet:
        number = self._number()
        address, gateway = self._ranges.job_address(number), self._ranges.gateway
        interface, hardware = f"{PREFIX}{number}", (b"\x02" + os.urandom(5)).hex(":")  # programs derive unique ids from it
        path = self._dir / interface
        try:
            _make_mount_point(path)
            run_tool(["unshare", f"--net={path}", "sh", "-c", _NO_IPV6])
            outside = f"link add {interface} address {_GATEWAY_HARDWARE} type veth peer name eth0 address {hardware} netns {path}\n"
            outside += f"link set {interface} up\nneigh replace {address} lladdr {hardware} dev {interface} nud permanent\n"
            outside += f"route append local {gateway}/32 dev {interface} table local\nroute add {address}/32 dev {interface} src {gateway}\n"
            run_tool(["ip", "-batch", "-"], outside)
            inside = f"link set lo up\naddr add {address}/32 dev eth0\nlink set eth0 up\n"
            inside += f"route add {gateway}/32 dev eth0 scope link\nroute add default via {gateway}\n{_know_gateway(gateway)}\n"
            run_tool(["nsenter", f"--net={path}", "ip", "-batch", "-"], inside)
        except NetworkFailed:
            self._destroy(interface, path)
            with self._lock:
                self._used.discard(number)
            raise
        return JobNet(str(path), address, interface, number)

    def _destroy(self, interface: str, path: Path) -> None:
        _delete(interface)
        _unpin(path)


def _make_mount_point(path: Path) -> None:
    try:
        path.touch(mode=0o600)
    except OSError as error:
        raise NetworkFailed(f"{path} cannot be created: {error.strerror}", "tell the node's owner") from error


def _delete(interface: str) -> None:
    """An interface also goes by itself, a moment after the last reference to its job's network."""
    try:
        if interface in _interfaces():
            run_tool(["ip", "link", "del", interface])
    except NetworkFailed:
        if interface in _interfaces():
            raise


def _interfaces() -> list[str]:
    """Names of the interfaces of this thread's network name space (/sys may show another one's)."""
    lines = Path("/proc/thread-self/net/dev").read_text().splitlines()[2:]
    return [line.split(":")[0].strip() for line in lines]


def _unpin(path: Path) -> None:
    if path.exists():
        subprocess.run(["umount", "-l", str(path)], capture_output=True, check=False)  # not mounted after a reboot: fine
        path.unlink()
