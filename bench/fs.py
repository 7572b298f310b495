"""XtreemFS beside the local file system, NFS, sshfs, GlusterFS and MooseFS: `python bench/fs.py`.

Every contender is set up for this run only in network namespaces joined by a cable (ours: nodes of a lab), put through the same load (`fsload.py`)
in turns, and removed. The exit code is 1 if a contender or a load has failed.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import report
from daemons import Costs
from packages import install_packages
from peers.filesystems import (
    FileSystem,
    Gluster,
    GlusterReplica,
    GlusterTls,
    LocalDisk,
    Moose,
    MooseSynced,
    Ours,
    OursCopied,
    OursEncrypted,
    OursRemote,
    OursRemoteEncrypted,
    OursStriped,
    OursSync,
    Sshfs,
)
from peers.nfs import Nfs
from results import OUT, Results, recording

GIVEN_BACK_S = 2.5
"""A virtual machine gives free memory back to its host every two seconds (free page reporting), and to get it again takes longer than to read it full from
the disk. A run that begins at once still has what the one before freed."""
CONTENDERS: dict[str, Callable[[], FileSystem]] = {
    "local": LocalDisk,
    "xtreemfs": Ours,
    "xtreemfs-copies": OursCopied,
    "xtreemfs-sync": OursSync,
    "xtreemfs-remote": OursRemote,
    "xtreemfs-encrypted": OursEncrypted,
    "xtreemfs-remote-encrypted": OursRemoteEncrypted,
    "xtreemfs-striped": OursStriped,
    "nfs": Nfs,
    "sshfs": Sshfs,
    "gluster": Gluster,
    "gluster-replica": GlusterReplica,
    "gluster-tls": GlusterTls,
    "moose": Moose,
    "moose-synced": MooseSynced,
}


def main() -> int:
    """Entry point."""
    options = parse()
    if os.geteuid() != 0:
        print("bench: needs root, for the network namespaces of the peers", file=sys.stderr)
        return 77
    install_packages()
    costs: dict[FileSystem, Costs] = {}
    problems: list[str] = []
    with recording(options) as results, contextlib.ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=f"work-{os.getpid()}-", dir=OUT)))
        for name in options.only or CONTENDERS:
            contender = stack.enter_context(contextlib.closing(CONTENDERS[name]()))
            try:
                contender.open(work / name)
            except (RuntimeError, OSError, subprocess.SubprocessError) as error:
                problems.append(f"{contender.name} could not be set up: {error}")
                continue
            print(contender.facts())
            costs[contender] = Costs()
        contenders = list(costs)
        for turn in range(options.rounds):
            for contender in contenders[turn:] + contenders[:turn]:
                problems += measure(contender, options, results, costs[contender])
    rows = [
        [contender.name, name, str(count), f"{mib:,.0f}", f"{cpu_s:,.1f}"]
        for contender, cost in costs.items()
        for name, count, mib, cpu_s in cost.rows()
    ]
    print(report.table(["contender", "daemon", "processes", "MiB at the end", "CPU seconds of all loads"], rows))
    print(*problems, sep="\n", file=sys.stderr)
    return 1 if problems else 0


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the sizes of `fsload.py`")
    parser.add_argument("--quick", action="store_const", dest="scale", const=0.1, help="a tenth of the sizes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", action="extend", nargs="+", choices=list(CONTENDERS))
    parser.add_argument("--group", action="extend", nargs="+", choices=FileSystem.groups)
    return parser.parse_args()


def measure(contender: FileSystem, options: argparse.Namespace, results: Results, cost: Costs) -> list[str]:
    """One turn of one contender: every group in a fresh folder; reads once warm (just written) and once cold. Return the failures."""
    folder, problems = contender.fresh_folder(), []
    for group in (group for group in options.group or FileSystem.groups if group in contender.groups):
        print(f"bench: {time.strftime('%H:%M:%S')} {contender.name}: {group}", file=sys.stderr, flush=True)
        try:
            rates = load(contender, folder, group, options.scale, cost)
            if group == "read":
                contender.forget_caches()
                rates |= {f"{name}, cold": rate for name, rate in load(contender, folder, group, options.scale, cost).items()}
        except (RuntimeError, subprocess.SubprocessError, ValueError) as error:
            problems.append(f"{contender.name}: {group} failed: {str(error)[-300:]}")
            continue
        for phase, rate in rates.items():
            unit = "runs/min" if group == "programs" else "MiB/s" if "MiB" in phase else "ops/s"
            results.add("files", phase, contender.name, unit, rate)
    contender.remove_folder(folder)
    return problems


def load(contender: FileSystem, folder: str, group: str, scale: float, cost: Costs) -> dict[str, float]:
    """Run one group of loads; what its daemons used meanwhile goes to `cost`."""
    if group in {"read", "write"}:
        os.sync()  # what the one before has left
        time.sleep(GIVEN_BACK_S)
    before = contender.daemons()
    rates = contender.load(folder, group, scale)
    cost.add(before, contender.daemons())
    return rates


if __name__ == "__main__":
    sys.exit(main())
