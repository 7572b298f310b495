"""What a start of `true` costs its node in CPU time, beside the released version: `python bench/start_cpu.py`.

Each version has a lab; they take turns. All that the node's cgroup uses counts, also for sandboxes that are prepared for later.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import subprocess
from pathlib import Path

from xtreemos.lab import groups

ROOT = Path(__file__).resolve().parents[1]
RELEASED = "8ca72deb"
STARTS = 100


def used_ms(name: str) -> float:
    """Return the CPU time of a lab's node n2 so far."""
    words = (groups.lab_group(groups.trees()[0], name) / "n2/cpu.stat").read_text().split()
    return int(words[words.index("usage_usec") + 1]) / 1000


def lab(checkout: Path, name: str, command: str, *words: str) -> None:
    """Run one `xos lab` command of that version."""
    subprocess.run([checkout / ".venv/bin/xos", "lab", command, "--name", name, *words], check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)


def start_ms(checkout: Path, name: str) -> float:
    """Start programs one after the other; return what each has cost."""
    before = used_ms(name)
    lab(checkout, name, "exec", "n1", "--user", "alice", "--", "bash", "-ec", f"for n in $(seq {STARTS}); do xos run --node n2 -- true; done")
    return (used_ms(name) - before) / STARTS


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    released = Path(subprocess.run([ROOT / "tools/released.sh", RELEASED], check=True, stdout=subprocess.PIPE, text=True).stdout.strip())
    labs = {f"cpu{os.getpid()}-ours": ROOT, f"cpu{os.getpid()}-released": released}
    with contextlib.ExitStack() as stack:
        for name, checkout in labs.items():
            stack.callback(lab, checkout, name, "down")
            lab(checkout, name, "up", "--nodes", "2", "--core", "1")
        samples = [[start_ms(checkout, name) for name, checkout in labs.items()] for _ in range(1 + rounds)][1:]
    ours, theirs = map(statistics.median, zip(*samples, strict=True))
    print(f"| XtreemOS | released | Ratio |\n|---|---|---|\n| {ours:.1f} ms | {theirs:.1f} ms | {ours / theirs:.2f} |")


if __name__ == "__main__":
    main()
