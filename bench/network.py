"""The network between the parts of a job, beside one TLS stream, WireGuard's user-space program and vxlan: `python bench/network.py`.

The same program measures all, between the same two machines of a lab, in turns. Further cases time the start of a job, and LAMMPS.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import os
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TypeVar

from entry import QUICK
from packages import install_packages
from peers.slurm import Slurm
from results import Results, recording
from shell import inside
from xtreemos.lab import lab

T = TypeVar("T")
CASES = ("trips", "starts", "lammps", "small-lammps")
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
for _ in range(5000):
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
    print(sorted(trips)[2500] * 1e6, count / (time.perf_counter() - began))
"""
TUNNELS = """
ip link add vx type vxlan id 9 dstport 4789 local {own} remote {far} dev eth0; ip addr add 10.9.1.{n}/24 dev vx; ip link set vx up
wireguard-go wg{n} >/dev/null 2>&1; ip addr add 10.9.2.{n}/24 dev wg{n}; ip link set wg{n} up
wg set wg{n} listen-port 51820 private-key <(echo {key}) peer {peer} allowed-ips 10.9.2.0/24 endpoint {far}:51820
"""
BETWEEN_NODES = {"one TLS stream": f"{OTHER} tls", "wireguard-go": "10.9.2.2", "vxlan, not encrypted": "10.9.1.2"}
BOTH_PROBES = "$XOS_RSH -n p1 python3 probe.py serve p1 & python3 probe.py ask p1; wait"
AWAIT_VXLAN = "until ip route | grep -q xv0 && $XOS_RSH -n p1 ip route | grep -q xv0; do sleep 0.5; done"
TIMED = "a=$EPOCHREALTIME; {}; echo $a $EPOCHREALTIME"
ENCRYPTED, PRIVATE = "parts, encrypted", "parts, `--private-network`"
JOBS = {ENCRYPTED: "node==n1 or node==n2", PRIVATE: "cluster==hall", "parts, by a relay": "node==n3 or node==n4"}
# The nodes of a lab share their cores, so each would bind its rank to the same one.
MPIRUN = "mpirun.openmpi -n 2 --bind-to none --mca pml ob1 --mca btl tcp,self --mca mpi_yield_when_idle 0"
LAMMPS = "lmp -in in.melt -log none"
MELT = """
units lj
lattice fcc 0.8442
region box block 0 {cells} 0 {cells} 0 {cells}
create_box 1 box
create_atoms 1 box
mass 1 1.0
velocity all create 1.44 87287 loop geom
pair_style lj/cut 2.5
pair_coeff 1 1 1.0 1.0 2.5
neighbor 0.3 bin
neigh_modify delay 0 every 20 check no
fix 1 all nve
run {steps}
"""


def said(words: list[str], text: str = "") -> str:
    """Return what a command prints."""
    return subprocess.run(words, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def prepare(name: str) -> None:
    """Put the program into the home, make n1 and n2 a cluster, and join them by the other tunnels."""
    token = json.loads(said(inside(name, "n1", "xos cluster join hall --json", user=False)))["token"]
    said(inside(name, "n2", "xos cluster join hall -", user=False), token)
    certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=probe -keyout probe.key -out probe.crt 2>/dev/null"
    said(inside(name, "n1", f"cat >probe.py; {certificate}"), PROBE)
    keys = [said(["wg", "genkey"]) for _ in range(2)]
    for n, (own, far) in enumerate(((ONE, OTHER), (OTHER, ONE)), 1):
        script = TUNNELS.format(n=n, own=own, far=far, key=keys[n - 1], peer=said(["wg", "pubkey"], keys[2 - n]))
        said(inside(name, f"n{n}", script, user=False))


def in_a_job(way: str, script: str) -> str:
    """Return the command that runs a script in the first of two parts. It fails if vxlan is wanted and not used."""
    return f"xos run --nodes 2 --on '{JOBS[way]}' -- sh -ec '{AWAIT_VXLAN if way == PRIVATE else ':'}; {script}'"


def measure(name: str, way: str) -> list[float]:
    """Return microseconds there and back, and MiB a second."""
    if way in JOBS:
        return list(map(float, said(inside(name, "n1", in_a_job(way, BOTH_PROBES))).split()))
    with subprocess.Popen(inside(name, "n2", f"python3 probe.py serve {BETWEEN_NODES[way]}")):
        return list(map(float, said(inside(name, "n1", f"python3 probe.py ask {BETWEEN_NODES[way]}")).split()))


@contextlib.contextmanager
def network_for(name: str, way: str) -> Iterator[None]:
    """During the block, n1 and n2 have a private network if the way asks for one."""
    nodes = ("n1", "n2") if way == PRIVATE else ()
    for node in nodes:
        said(inside(name, node, "xos cluster join hall --private-network", user=False))
    yield
    for node in nodes:
        said(inside(name, node, "xos cluster join hall --no-private-network", user=False))


def in_turns(name: str, ways: Sequence[str], rounds: int, run: Callable[[str, str], T]) -> list[dict[str, T]]:
    """Return the result of each way in each round."""

    def once(way: str) -> T:
        with network_for(name, way):
            return run(name, way)

    return [{way: once(way) for way in ways} for _ in range(rounds)]


def trips(name: str, options: argparse.Namespace, results: Results) -> None:
    """Measure the round trip and the throughput of each way."""
    for one in in_turns(name, [*JOBS, *BETWEEN_NODES], options.rounds, measure):
        for way, (trip_us, rate) in one.items():
            results.add("network", "round trip", way, "s", trip_us / 1e6)
            results.add("network", "throughput", way, "MiB/s", rate)


def starts(name: str, options: argparse.Namespace, results: Results) -> None:
    """Measure how long `true` takes as a job of four parts, of which two are behind routers, and by Slurm with four daemons on one machine."""

    def seconds(words: list[str]) -> float:
        began, ended = map(float, said(words).split())
        return ended - began

    with tempfile.TemporaryDirectory() as work, contextlib.closing(Slurm(tuned=True, nodes=4)) as slurm:
        slurm.open(Path(work), QUICK)
        assert slurm.box is not None
        ways = {
            "xos run --nodes 4 --each": inside(name, "n1", TIMED.format("xos run --nodes 4 --each -- true")),
            "srun -N4": slurm.box.inside(["env", f"SLURM_CONF={work}/slurm.conf", "bash", "-ec", TIMED.format("srun -N4 true")]),
        }
        for _round in range(5 * options.rounds):
            for way, words in ways.items():
                results.add("network", "`true` in four parts, from start to exit", way, "s", seconds(words))


def melt(name: str, way: str) -> float:
    """Return the seconds of LAMMPS's own timer, which leaves out the start. Over plain TCP both ranks run on n1, outside any job."""
    script = in_a_job(way, f"{MPIRUN} -N 1 {LAMMPS}") if way in JOBS else f"{MPIRUN} --oversubscribe {LAMMPS}"
    return float(re.findall(r"Loop time of (\S+) on 2 procs", said(inside(name, "n1", script)))[-1])


def lammps(name: str, options: argparse.Namespace, results: Results, *, cells: int = 20, steps: int = 200) -> None:
    """Measure two ranks of LAMMPS for a Lennard-Jones liquid. With fewer cells, latency counts more."""
    said(inside(name, "n1", "cat >in.melt"), MELT.format(cells=cells, steps=steps // 50 if options.quick else steps))
    for one in in_turns(name, [ENCRYPTED, PRIVATE, "plain TCP"], options.rounds, melt):
        for way, took_s in one.items():
            results.add("network", f"LAMMPS, {4 * cells**3:,} atoms", way, "s", took_s)


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--quick", action="store_true", help="only a few steps of LAMMPS: a test of the benchmark")
    args, name = parser.parse_args(), f"network{os.getpid()}"
    cases = dict(zip(CASES, (trips, starts, lammps, functools.partial(lammps, cells=10, steps=1500)), strict=True))
    install_packages()
    if any("lammps" in case for case in args.only):
        install_packages("lammps")
    with recording(args) as results, contextlib.ExitStack() as stack:
        stack.callback(lab.down, name)
        lab.up(name, nodes=4, sites=1, core=1, unkind=("routers",), say=lambda _line: None)
        if args.only != ["starts"]:
            prepare(name)
        for case in args.only:
            cases[case](name, args, results)


if __name__ == "__main__":
    main()
