"""The packet filter of a node's job networks, and how it survives a reload of the owner's firewall.

The rules are nftables tables, which `flush ruleset` removes at any time. Two mechanisms deal with that:

- `JobRules` receives the kernel's netlink notifications, so it knows without running a program whether the tables must be loaded again.
- Until then, and while xosd is dead, the network fails closed. XFRM policies (ip-xfrm(8)), which are no part of nftables, block every
  packet from a job's address that lacks a mark. Only our rules set that mark.

The mark is set by a table of its own. A released version, which knows nothing of the policies, replaces only the filter's table; so its
jobs keep their network when an owner goes back to it.

The tables do not have nftables' `owner` flag. With that flag, a ruleset that the owner saved by `nft list ruleset` could not be loaded
while the node runs, and the machine would lose its own firewall.
"""

from __future__ import annotations

import errno
import logging
import socket
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path

from xtreemos.foundation.jobnet import PREFIX, SERVICE_PORT, SERVICES, SUBNET, VXLAN_PORT, NetworkFailed, run_tool
from xtreemos.foundation.paths import NODE_PORTS

log = logging.getLogger(__name__)

TABLE = "xtreemos_jobs"
MARKS_TABLE = f"{TABLE}_marks"
CHAINS = {TABLE: ("input", "forward", "output", "services", "leaving"), MARKS_TABLE: ("input", "prerouting", "forward")}
SOURCES = (SUBNET, "10.245.0.0/24")  # a job's own address, and the second address of a part of a parallel job
MARK = 0x20  # outside the masks of kube-proxy, Calico, Tailscale and CNI's portmap
FORWARDING = Path("/proc/sys/net/ipv4/ip_forward")

# The kernel checks the `fwd` policy after routing, and the owner may route by marks: a packet that has a mark already keeps it and passes.
BLOCK_UNMARKED = "".join(
    f"xfrm policy update src {source} dir {direction} mark 0 mask {mask:#x} action block\n"
    for source in SOURCES
    for direction, mask in (("in", MARK), ("fwd", 0xFFFFFFFF))
)
"""Input for `ip -batch`."""
_DELETE_MARKS = f"table inet {MARKS_TABLE} {{}}\ndelete table inet {MARKS_TABLE}\n"

# (protocol, multicast group), from linux/netlink.h, nfnetlink.h, xfrm.h and rtnetlink.h
_NFTABLES, _XFRM_POLICY, _IPV4_NETCONF = (12, 7), (6, 4), (0, 24)
_NFT_NEWGEN = 0x0A0F  # ends the notifications of one transaction
_XFRM_REMOVALS = (0x14, 0x1D)  # XFRM_MSG_DELPOLICY, XFRM_MSG_FLUSHPOLICY
_HEADER = struct.Struct("=IH10x")  # struct nlmsghdr: length and type
_DATAGRAM_BYTES_MAX = 1 << 16


def ruleset(*, outgoing: bool, node_ports: Sequence[int] = (), private: Sequence[str] = ()) -> str:
    """Return the nftables rules of all job networks of a node; vxlan is taken from the `private` networks only. Pure; replaces what an earlier life left."""
    strangers = f"udp dport {VXLAN_PORT} ip saddr != {{ {', '.join(private)} }} drop" if private else ""
    listed = ", ".join(map(str, node_ports))
    allowed = f'iifname "{PREFIX}*" tcp dport {{ {listed} }} accept' if node_ports else ""
    leave = "accept" if outgoing else "reject with icmpx admin-prohibited"
    from_jobs = f"ip saddr {{ {', '.join(SOURCES)} }}"
    return f"""
table inet {TABLE} {{}}
delete table inet {TABLE}
table inet {TABLE} {{
  chain input {{
    type filter hook input priority -5; policy accept;
    iifname "{PREFIX}*" ct state established,related accept
    iifname "{PREFIX}*" icmp type echo-request accept
    iifname "{PREFIX}*" ct status dnat tcp dport {SERVICE_PORT} accept
    {allowed}
    {strangers}
    iifname "{PREFIX}*" reject with icmpx admin-prohibited
  }}
  chain forward {{
    type filter hook forward priority -5; policy accept;
    iifname "{PREFIX}*" oifname "{PREFIX}*" drop
    iifname "{PREFIX}*" ip saddr != {SUBNET} drop
    iifname "{PREFIX}*" meta nfproto ipv6 drop
    iifname "{PREFIX}*" tcp dport {NODE_PORTS[0]}-{NODE_PORTS[-1]} reject with tcp reset
    iifname "{PREFIX}*" udp dport {VXLAN_PORT} drop
    iifname "{PREFIX}*" {leave}
    oifname "{PREFIX}*" ct state established,related accept
    oifname "{PREFIX}*" drop
  }}
  chain output {{
    type filter hook output priority -5; policy accept;
    oifname "{PREFIX}*" ct state established,related accept
    oifname "{PREFIX}*" drop
  }}
  chain services {{
    type nat hook prerouting priority -100; policy accept;
    iifname "{PREFIX}*" ip daddr {SERVICES} meta l4proto tcp redirect to :{SERVICE_PORT}
  }}
  chain leaving {{
    type nat hook postrouting priority 100; policy accept;
    ip saddr {SUBNET} oifname != "{PREFIX}*" masquerade
  }}
}}
{_DELETE_MARKS}
table inet {MARKS_TABLE} {{
  chain input {{
    type filter hook input priority 1000; policy accept;
    {from_jobs} meta mark set meta mark | {MARK:#x}
  }}
  chain prerouting {{
    type filter hook prerouting priority 1000; policy accept;
    {from_jobs} meta mark 0 meta mark set {MARK:#x}
  }}
  chain forward {{
    type filter hook forward priority -1000; policy accept;
    {from_jobs} meta mark {MARK:#x} meta mark set 0
  }}
}}
"""


def remove_policies() -> None:
    """Stop blocking the jobs' addresses, when the node is down and no job is left."""
    try:
        for source in SOURCES:  # `ip xfrm policy delete` cannot name a policy whose mark is 0
            run_tool(f"ip xfrm policy deleteall src {source} action block priority 0".split())
        run_tool(["nft", "-f", "-"], _DELETE_MARKS)
    except NetworkFailed as error:
        log.debug("this kernel has no XFRM policies to remove: %s", error)


def _subscribe(protocol: int, group: int) -> socket.socket:
    listener = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
    try:
        listener.bind((0, 1 << (group - 1)))
    except OSError:
        listener.close()
        raise
    return listener


def _notifications(listener: socket.socket) -> Iterator[tuple[int | None, bytes]]:
    """Yield type and body of the waiting notifications. The type is None where the kernel had to drop some."""
    while True:
        try:
            data = listener.recv(_DATAGRAM_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            yield None, b""
            continue
        offset = 0
        while offset + _HEADER.size <= len(data):
            length, kind = _HEADER.unpack_from(data, offset)
            yield kind, data[offset + _HEADER.size : offset + length]
            offset += max((length + 3) & ~3, _HEADER.size)


class JobRules:
    """The tables, the XFRM policies and IP forwarding in the caller's network namespace. One thread at a time may use it."""

    def __init__(self, *, outgoing: bool, node_ports: Sequence[int] = (), private: Sequence[str] = ()) -> None:
        """The arguments are those of `ruleset`."""
        self._ruleset = ruleset(outgoing=outgoing, node_ports=node_ports, private=private)
        self._outgoing = outgoing
        self._listeners: dict[tuple[int, int], socket.socket] = {}
        self._is_stale = True

    def descriptors(self) -> list[int]:
        """Return the descriptors that become readable when the answer of `is_stale` may have changed."""
        return [listener.fileno() for listener in self._listeners.values()]

    def is_stale(self) -> bool:
        """Tell whether anything was changed since `load` was last called. This costs three system calls."""
        removals = [kind for kind, _ in self._received(_XFRM_POLICY) if kind is None or kind in _XFRM_REMOVALS]
        stopped = bool(list(self._received(_IPV4_NETCONF))) and self._lacks_forwarding()
        self._is_stale |= self._count_transactions() > 0 or bool(removals) or stopped
        return self._is_stale

    def load(self) -> None:
        """Replace the tables in one transaction, then set the policies and switch forwarding on. Raises NetworkFailed."""
        self.is_stale()  # consumes the notifications of earlier changes
        self._is_stale = False
        try:
            self._listen(_NFTABLES)
            self._listen(_IPV4_NETCONF)
            run_tool(["nft", "-f", "-"], self._ruleset)
            self._is_stale = self._count_transactions() > 1  # one of them is ours
            self._block_unmarked()
            if self._lacks_forwarding():
                FORWARDING.write_text("1")
        except OSError as error:
            raise NetworkFailed(f"{error.filename or 'netlink'}: {error.strerror}", "see `xos doctor`") from error

    def close(self) -> None:
        """Stop listening. The rules stay, since jobs run on."""
        while self._listeners:
            self._listeners.popitem()[1].close()

    def _block_unmarked(self) -> None:
        try:
            self._listen(_XFRM_POLICY)
            run_tool(["ip", "-batch", "-"], BLOCK_UNMARKED)
        except (NetworkFailed, OSError) as error:
            log.warning("no XFRM policies, so a reload of the firewall leaves jobs unfiltered for a moment: %s", error)

    def _listen(self, channel: tuple[int, int]) -> None:
        if channel not in self._listeners:
            self._listeners[channel] = _subscribe(*channel)

    def _received(self, channel: tuple[int, int]) -> Iterator[tuple[int | None, bytes]]:
        return _notifications(self._listeners[channel]) if channel in self._listeners else iter(())

    def _lacks_forwarding(self) -> bool:
        return self._outgoing and FORWARDING.read_text().strip() == "0"

    def _count_transactions(self) -> int:
        """Count the transactions that have changed our tables since the last call. Lost notifications count as several."""
        count, is_counted = 0, False
        for kind, body in self._received(_NFTABLES):
            if kind is None:
                count += 2
            elif kind == _NFT_NEWGEN:
                is_counted = False
            elif not is_counted and any(table.encode() + b"\0" in body for table in CHAINS):
                count, is_counted = count + 1, True
        return count
