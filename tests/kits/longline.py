"""A bad line without the kernel's netem: `python longline.py ADDRESS`, as root of a lab's node, until its input ends.

All that the node sends to ADDRESS is 100 ms late, and one packet in a hundred is lost in each direction.
"""

from __future__ import annotations

import collections
import fcntl
import os
import select
import socket
import struct
import subprocess
import sys
import time

DELAY_S = 0.1
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
DETOUR = """
    sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth0.rp_filter=0
    own=$(ip -j route get {far} | sed 's/.*"prefsrc":"\\([^"]*\\)".*/\\1/')
    ip link set long up; ip route add {far} dev long src $own
    nft 'table ip long {{
        chain in {{ type filter hook input priority -10; ip saddr {far} numgen random mod 100 == 0 drop; }}
        chain out {{ type filter hook postrouting priority 0; oifname eth0 ip daddr {far} numgen random mod 100 == 0 drop; }}
    }}'
"""


def main(far: str) -> None:
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH", b"long", IFF_TUN_NO_PI))
    wire = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
    wire.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
    subprocess.run(["sh", "-ec", DETOUR.format(far=far)], check=True)
    print("laid", flush=True)
    late: collections.deque[tuple[float, bytes]] = collections.deque()
    while 0 not in (ready := select.select([0, tun], [], [], max(0, late[0][0] - time.monotonic()) if late else None)[0]):
        if ready and (packet := os.read(tun, 65536))[0] >> 4 == 4:
            late.append((time.monotonic() + DELAY_S, packet))
        while late and late[0][0] <= time.monotonic():
            try:
                wire.sendto(late.popleft()[1], (far, 0))
            except PermissionError:  # how nftables says that it has lost one
                continue
    subprocess.run(["nft", "delete table ip long"], check=True)


if __name__ == "__main__":
    main(sys.argv[1])
