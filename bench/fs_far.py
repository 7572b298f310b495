"""`python bench/fs_far.py`: everyday work on a client that is 50 ms from its servers, on XtreemFS and on NFS.

The files are made beside the servers, so the client has none of them cached. Each round has new servers and a new client.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shlex
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from packages import install_packages, python_with
from peers.filesystems import CLIENT, SERVER, Ours
from peers.nfs import Nfs
from results import OUT, recording
from xtreemos.lab import slowlink

LOAD = [sys.executable, "-I", str(Path(__file__).with_name("fs_far_load.py"))]


class FarOurs(Ours):
    """A lab of two sites. The volume is on n1, and the client is n2."""

    def prepare(self, _work: Path, delay_ms: int, numpy: str) -> None:
        """Bring the lab up and make the files."""
        Ours.users.add(self.name)
        shape = ["--nodes", "2", "--core", "1", "--sites", "2", "--site-delay", str(delay_ms)]
        subprocess.run([self.xos, "lab", "up", "--name", self.lab, *shape], check=True, stdout=subprocess.DEVNULL)
        self.mounted = Path(json.loads(self.run(["xos", "fs", "mkvol", "far", *self.options, "--json"]))["path"])
        self.run([*LOAD, str(self.mounted), "--make", numpy, "--leases"])
        self.node = "n2"


class FarNfs(Nfs):
    """The lab's delay line holds each packet of the client for a whole round trip."""

    def prepare(self, work: Path, delay_ms: int, numpy: str) -> None:
        """Start server and client, make the files in the export, and delay the cable."""
        self.open(work)
        self.server.call([*LOAD, str(work / "export"), "--make", numpy])
        ways = json.dumps({"slow": {SERVER: [2 * delay_ms, 0]}})
        line = f"echo {shlex.quote(ways)} | nice -n -10 {shlex.join([sys.executable, '-I', slowlink.__file__])}"
        self.client.spawn(["sh", "-c", line], work / "slowlink.log")
        self.client.wait_can(["ip", "link", "set", "slow", "txqueuelen", "20000", "up"])
        address = json.loads(self.server.call(["ip", "-j", "link", "show", "cable"]))[0]["address"]
        detour = f"""
            sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.cable.rp_filter=0
            nft 'table netdev slow {{ chain late {{ type filter hook ingress device slow priority 0; fwd to cable; }}; }}'
            ip neighbour add {SERVER} lladdr {address} dev slow
            ip route add {SERVER} dev slow src {CLIENT}
        """
        self.client.call(["sh", "-ec", detour])


CONTENDERS = {"xtreemfs": FarOurs, "nfs": FarNfs}


def measure(name: str, delay_ms: int, numpy: str) -> tuple[str, dict[str, float]]:
    """Return a contender's title, and the seconds of each workload."""
    with tempfile.TemporaryDirectory(prefix="work-", dir=OUT) as work, contextlib.closing(CONTENDERS[name]()) as contender:
        contender.prepare(Path(work) / name, delay_ms, numpy)
        return contender.name, json.loads(contender.run([*LOAD, str(contender.mounted)]))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", action="append", choices=list(CONTENDERS))
    parser.add_argument("--delay", type=int, default=25, metavar="MS", help="in each direction")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if os.geteuid() != 0:
        print("bench: needs root, for the network namespaces of the peers", file=sys.stderr)
        return 77
    install_packages()
    numpy = str(next(Path(python_with("numpy")).parents[1].glob("lib/*/site-packages")))
    names = options.only or CONTENDERS
    # NFS waits for two minutes and hardly computes, so all its rounds run side by side, and beside ours.
    with recording(options) as results, ThreadPoolExecutor(options.rounds) as pool:
        waiting = [pool.submit(measure, "nfs", options.delay, numpy) for _ in range(options.rounds) if "nfs" in names]
        ours = [measure("xtreemfs", options.delay, numpy) for _ in range(options.rounds) if "xtreemfs" in names]
        for title, seconds in [*ours, *(future.result() for future in waiting)]:
            for workload, took_s in seconds.items():
                results.add("far", workload, title, "s", took_s)
    return 0


if __name__ == "__main__":
    sys.exit(main())
