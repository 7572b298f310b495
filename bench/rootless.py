"""The time of `xos run -- true` on nodes without root, beside a full node on another machine."""

from __future__ import annotations

import os
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from kits.grid import own_lab
from kits.rootless import Lender

ROUNDS = 41


def main() -> None:
    with own_lab(f"bench-{os.getpid()}-rootless", "--nodes", "2", "--core", "1", "--laptop") as lab:
        boxed, plain = Lender(lab, "laptop", 61001), Lender(lab, "laptop", 61002)
        nodes = {"full node": "n2", "user namespace": boxed.node, "plain processes": plain.node}
        one_round = "".join(f"time xos run --node {node} -- true || exit; " for node in nodes.values())
        with boxed.joined(), plain.joined("--no-sandbox"):
            times_s = [float(word) for word in boxed.use("TIMEFORMAT=%R; " + one_round * ROUNDS).split()]
    medians_s = [statistics.median(times_s[at :: len(nodes)]) for at in range(len(nodes))]
    for name, median_s in zip(nodes, medians_s, strict=True):
        print(f"{name}: {median_s * 1000:.0f} ms, {median_s / medians_s[0]:.1f} times a full node, load {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
