"""The network between the parts of a job, beside one TLS stream, WireGuard's user-space program and vxlan: `python bench/network.py`.

The same program measures all, between the same two machines of a lab, in turns.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import subprocess
import tempfile
from pathlib import Path

from entry import QUICK
from packages import install_packages
from peers.slurm import Slurm
from shell import inside
from xtreemos.lab import lab

ONE, OTHER = "10.78.1.11", "10.78.1.12"
PROBE = """
import socket, ssl, sys, time
role, host, is_tls = sys.argv[1], sys.argv[2], sys.argv[3:]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if role == "serve" else ssl.PROTOCOL_TLS_CLIENT)
if role == "serve":
    line = socket.create_server((host, 5201)).accept()[0]
    is_tls and context.load_cert_chain("probe.crt", "probe.key")
else:
    while (line := socket.socket()).connect_ex((host, 5201)):
        time.sleep(0.01)
    context.check_hostname = False
    is_tls and context.load_verify_locations("probe.crt")
line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
line = context.wrap_socket(line, server_side=role == "serve") if is_tls else line
piece, count, trips = bytearray(1 << 20), 300, []
for _ in range(1000):
    began = time.perf_counter()
    line.sendall(line.recv(1)) if role == "serve" else (line.sendall(b"x"), line.recv(1))
    trips.append(time.perf_counter() - began)
began, left = time.perf_counter(), count * len(piece)
if role == "serve":
    while left:
        left -= line.recv_into(piece)
    line.sendall(b"x")
else:
    for _ in range(count):
        line.sendall(piece)
    line.recv(1)
    print(sorted(trips)[500] * 1e6, count / (time.perf_counter() - began))
"""
TUNNELS = """
ip link add vx type vxlan id 9 dstport 4789 local {own} remote {far} dev eth0; ip addr add 10.9.1.{n}/24 dev vx; ip link set vx up
wireguard-go wg{n} >/dev/null 2>&1; ip addr add 10.9.2.{n}/24 dev wg{n}; ip link set wg{n} up
wg set wg{n} listen-port 51820 private-key <(echo {key}) peer {peer} allowed-ips 10.9.2.0/24 endpoint {far}:51820
"""
BETWEEN_NODES = {"one TLS stream": f"{OTHER} tls", "wireguard-go": "10.9.2.2", "vxlan, not encrypted": "10.9.1.2"}
IN_A_JOB = "xos run --nodes 2 --on '{}' -- sh -c '$XOS_RSH -n p1 python3 probe.py serve p1 & python3 probe.py ask p1; wait'"
TIMED = "a=$EPOCHREALTIME; {}; echo $a $EPOCHREALTIME"
JOBS = {"parts of a job": "node==n1 or node==n2", "the same by a relay": "node==n2 or node==n3"}


def said(words: list[str], text: str = "") -> str:
    """Return what a command prints."""
    return subprocess.run(words, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def prepare(name: str) -> None:
    """Put the program into the home, and join n1 and n2 by the other tunnels."""
    certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=probe -keyout probe.key -out probe.crt 2>/dev/null"
    said(inside(name, "n1", f"cat >probe.py; {certificate}"), PROBE)
    keys = [said(["wg", "genkey"]) for _ in range(2)]
    for n, (own, far) in enumerate(((ONE, OTHER), (OTHER, ONE)), 1):
        script = TUNNELS.format(n=n, own=own, far=far, key=keys[n - 1], peer=said(["wg", "pubkey"], keys[2 - n]))
        said(inside(name, f"n{n}", script, user=False))


def measure(name: str, way: str) -> list[float]:
    """Return microseconds there and back, and MiB a second."""
    if way in JOBS:
        return list(map(float, said(inside(name, "n1", IN_A_JOB.format(JOBS[way]))).split()))
    with subprocess.Popen(inside(name, "n2", f"python3 probe.py serve {BETWEEN_NODES[way]}")):
        return list(map(float, said(inside(name, "n1", f"python3 probe.py ask {BETWEEN_NODES[way]}")).split()))


def starts(name: str, stack: contextlib.ExitStack) -> None:
    """Print how long `true` takes as a job of four parts, of which two are behind routers, and by Slurm with four daemons on one machine."""
    slurm = stack.enter_context(contextlib.closing(Slurm(tuned=True, nodes=4)))
    work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    slurm.open(work, QUICK)
    assert slurm.box is not None
    ways = {
        "xos run --nodes 4 --each": inside(name, "n1", TIMED.format("xos run --nodes 4 --each -- true")),
        "srun -N4": slurm.box.inside(["env", f"SLURM_CONF={work}/slurm.conf", "bash", "-ec", TIMED.format("srun -N4 true")]),
    }
    rounds = [{way: said(words).split() for way, words in ways.items()} for _ in range(15)]
    print("\n| Four parts | Start to exit |\n|---|---|")
    for way in ways:
        print(f"| `{way}` | {statistics.median(float(one[way][1]) - float(one[way][0]) for one in rounds):.3f} s |")


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    rounds, name = parser.parse_args().rounds, f"network{os.getpid()}"
    install_packages()
    with contextlib.ExitStack() as stack:
        stack.callback(lab.down, name)
        lab.up(name, nodes=4, sites=1, core=1, unkind=("routers",), say=lambda _line: None)
        prepare(name)
        results = [{way: measure(name, way) for way in (*JOBS, *BETWEEN_NODES)} for _ in range(rounds)]
        print("| Way | There and back | MiB/s |\n|---|---|---|")
        for way in results[0]:
            trip_us, rate = (statistics.median(one[way][at] for one in results) for at in range(2))
            print(f"| {way} | {trip_us:.0f} us | {rate:.0f} |")
        starts(name, stack)


if __name__ == "__main__":
    main()
