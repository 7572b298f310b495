"""The second half of `make bench`: XtreemFS beside the local file system, NFS, sshfs, GlusterFS and MooseFS, in one run over the same kind of cable.

Every contender is set up for this run only in network namespaces joined by a cable (ours: nodes of a lab), put through the same load (`fsload.py`)
in turns, and removed. Prints a table of rates, which also goes to build/bench/files.md; raw figures go to build/bench/fs.json. `--quick` uses small sizes.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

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

ROOT = Path(__file__).resolve().parents[1]
OUT = ROOT / "build" / "bench"
LOAD_S = 1200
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
    """Measure, print, save. Exit code 1 if ours could not be measured."""
    options = parse()
    if os.geteuid() != 0:
        print("bench: needs root, for the network namespaces of the peers", file=sys.stderr)
        return 77
    scale = 0.1 if options.quick else 1.0
    install_packages()
    OUT.mkdir(parents=True, exist_ok=True)
    work = Path(tempfile.mkdtemp(prefix=f"work-{os.getpid()}-", dir=OUT))
    load_before = os.getloadavg()[0]
    found: dict[str, dict[str, list[float]]] = {}
    costs: dict[str, Costs] = {}
    problems: list[str] = []
    contenders: list[FileSystem] = []
    try:
        for name in options.only or CONTENDERS:
            contender = CONTENDERS[name]()
            try:
                contender.open(work / name)
            except (
                RuntimeError,
                OSError,
                subprocess.SubprocessError,
            ) as error:  # a peer that cannot be set up is told and left out
                problems.append(f"{contender.name} could not be set up: {error}")
                contender.close()
                continue
            contenders.append(contender)
        for turn in range(options.rounds):
            for contender in contenders[turn:] + contenders[:turn]:
                measure(contender, scale, options.group or FileSystem.groups, found, costs, problems)
        facts = [contender.facts() for contender in contenders]
    finally:
        for contender in reversed(contenders):
            contender.close()
        shutil.rmtree(work, ignore_errors=True)
    text = page(found, costs, facts, problems, (load_before, os.getloadavg()[0]), quick=options.quick)
    print(text)
    (OUT / "fs.json").write_text(json.dumps(found, indent=1))
    (OUT / "files.md").write_text(text + "\n", encoding="utf-8")
    return 0 if any(name.startswith("XtreemFS") for name in found) else 1


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a tenth of the sizes")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--only", action="append", choices=list(CONTENDERS))
    parser.add_argument("--group", action="append", choices=FileSystem.groups)
    return parser.parse_args()


def measure(
    contender: FileSystem,
    scale: float,
    groups: list[str] | tuple[str, ...],
    found: dict[str, dict[str, list[float]]],
    costs: dict[str, Costs],
    problems: list[str],
) -> None:
    """One turn of one contender: every group in a fresh folder; reads once warm (just written) and once cold."""
    rows = found.setdefault(contender.name, {})
    cost = costs.setdefault(contender.name, Costs())
    folder = contender.fresh_folder()
    for group in (group for group in groups if group in contender.groups):
        print(f"bench: {contender.name}: {group}", file=sys.stderr, flush=True)
        began = time.monotonic()
        try:
            take(rows, load(contender, folder, group, scale, cost))
            if group == "read":
                contender.forget_caches()
                take(rows, {f"{name}, cold": rate for name, rate in load(contender, folder, group, scale, cost).items()})
        except (RuntimeError, subprocess.SubprocessError, ValueError) as error:
            problems.append(f"{contender.name}: {group} failed after {time.monotonic() - began:.0f} s: {str(error)[-300:]}")
    contender.remove_folder(folder)


def load(contender: FileSystem, folder: str, group: str, scale: float, cost: Costs) -> dict[str, float]:
    """Run one group of loads; what its daemons used meanwhile goes to `cost`."""
    if group in {"read", "write"}:
        os.sync()  # what the one before has left
        time.sleep(GIVEN_BACK_S)
    before = contender.daemons()
    rates = contender.load(folder, group, scale, LOAD_S)
    cost.add(before, contender.daemons())
    return rates


def take(rows: dict[str, list[float]], rates: dict[str, float]) -> None:
    for name, rate in rates.items():
        rows.setdefault(name, []).append(rate)


def page(
    found: dict[str, dict[str, list[float]]],
    costs: dict[str, Costs],
    facts: list[str],
    problems: list[str],
    loads: tuple[float, float],
    *,
    quick: bool,
) -> str:
    """The page's text: one row a phase, one column a contender; the best of the networked ones in bold."""
    commit = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=False
    ).stdout.strip()
    names = list(found)
    phases = list(dict.fromkeys(phase for rows in found.values() for phase in rows))
    lines = [f"Measured {datetime.now(UTC):%Y-%m-%d %H:%M} UTC at commit {commit}{' (quick run)' if quick else ''}.", ""]
    lines += [f"- {os.cpu_count()} cores, kernel {platform.release()}, load {loads[0]:.1f} before, {loads[1]:.1f} after"]
    lines += [f"- {fact}" for fact in facts]
    lines += ["", "Operations (or MiB, or runs a minute) per second, medians; more is better.", ""]
    lines += ["| phase | " + " | ".join(names) + " |", "|---|" + "---:|" * len(names)]
    for phase in phases:
        medians = [statistics.median(found[name][phase]) if found[name].get(phase) else None for name in names]
        best = max((value for name, value in zip(names, medians, strict=True) if value and name != "local"), default=None)
        cells = ["" if value is None else f"**{value:,.0f}**" if value == best else f"{value:,.0f}" for value in medians]
        lines.append(f"| {phase} | " + " | ".join(cells) + " |")
    lines += ["", "What the daemons took: memory after the last load, CPU seconds (user and system) while all loads ran."]
    lines += ["", "| contender | daemon | processes | MiB | CPU s |", "|---|---|---:|---:|---:|"]
    lines += [
        f"| {contender} | {name} | {count} | {mib:,.0f} | {cpu_s:,.1f} |"
        for contender, cost in costs.items()
        for name, count, mib, cpu_s in cost.rows()
    ]
    lines += ["", *(f"- {problem}" for problem in problems)]
    return "\n".join(lines).rstrip() + "\n"


if __name__ == "__main__":
    sys.exit(main())
