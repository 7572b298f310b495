"""Simulates a million nodes in thousands of sites by the product's overlay code, beside a central table.

Prints the figures, and writes them and two plots to build/bench/selection/. It fails if a goal is missed. Counts depend only on
the seed. A wave is one round trip on open connections; see `instruments/selection.py` for what is left out.
"""

from __future__ import annotations

import argparse
import collections
import json
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import msgspec

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from instruments.selection import ALL, Simulation  # noqa: E402
from packages import python_with  # noqa: E402
from report import table  # noqa: E402

OUT = ROOT / "build" / "bench" / "selection"
ROUNDS = 30
"""A head makes so many quick rounds after its start."""
REPAIR_ROUNDS = 15
HINT_ROUNDS = 12
"""The worst case for hints: nearly all sites fill up at once. Room is sought so many rounds later."""
ASKERS = 100
SEAL_BYTES = 650
"""The certificate and the signature of an entry, which the simulation leaves out."""
COMMON, RARE, TAG = "cpus>=8 and memory>=16G", "cpus>=64 and gpus>=8", "tag==rare"
QUERIES = {
    "50 common nodes": (COMMON, 50),
    "50 rare nodes": (RARE, 50),
    "50 very rare nodes": (f"{RARE} and arch==aarch64", 50),
    "all rare nodes": (RARE, ALL),
    "all nodes with 4 GPUs": ("gpus==4", ALL),
    "one node with a rare tag": (TAG, 1),
    "all nodes with a rare tag": (TAG, ALL),
}
Row = dict[str, Any]


def measure(simulation: Simulation, where: str, count: int, askers: int = ASKERS) -> Row:
    """Search from random sites. Delivery is the share of searches that find `count` nodes, or all that the other live sites have."""
    began_s = time.process_time()
    truth = simulation.truth(where)
    table_ms = (time.process_time() - began_s) * 1000
    waves, calls, delivered, with_room = [], [], 0, 0
    for _ in range(askers):
        asker = simulation.any_site()
        outcome = simulation.find(asker, where, count)
        waves.append(outcome.waves)
        calls.append(outcome.calls)
        delivered += sum(outcome.nodes.values()) >= min(count, sum(truth.values()) - truth.get(asker, 0))
        with_room += any(simulation.sites[name].has_room for name in outcome.nodes)
    costs = {"waves": statistics.median_high(waves), "waves_max": max(waves), "calls": statistics.median_high(calls)}
    return {"sites": len(truth), **costs, "delivery": delivered / askers, "room": with_room / askers, "table_ms": table_ms}


def measure_all(simulation: Simulation) -> dict[str, Row]:
    return {name: measure(simulation, *query) for name, query in QUERIES.items()}


def state(simulation: Simulation) -> Row:
    """Count what one head stores and sends, and what a central table would store."""
    sites = simulation.sites.values()
    known = [{entry.site for one in site.peer.tables.values() for entry in one.entries()[1:]} for site in sites]
    held = [[entry for one in site.peer.tables.values() for entry in one.entries()] for site in sites]
    return {
        "sites": len(sites),
        "nodes": sum(count for site in sites for _facts, count in site.machines),
        "rows": sum(len(site.machines) for site in sites),
        "known": statistics.median_high(map(len, known)),
        "known_max": max(map(len, known)),
        "known_by_max": max(collections.Counter(name for names in known for name in names).values()),
        "tables_kb": statistics.median_high(len(msgspec.msgpack.encode(one)) + SEAL_BYTES * len(one) for one in held) // 1000,
    }


def formed(site_count: int, seed: int) -> tuple[Simulation, list[tuple[int, float]]]:
    """Form an overlay, and give 8 sites a tag. Also return the delivery by rounds of gossip."""
    simulation, curve = Simulation(site_count, seed), []
    for done in range(2, ROUNDS + 1, 2):
        simulation.gossip(2)
        curve.append((done, measure(simulation, RARE, ALL, askers=20)["delivery"]))
    for name in simulation.rng.sample(list(simulation.sites), 8):
        simulation.tag(name, "rare")
    return simulation, curve


def weak_cases(simulation: Simulation) -> Row:
    """Measure the searches that the overlay cannot route."""
    sites = list(simulation.sites.values())
    for site in simulation.rng.sample(sites, 8):
        site.machines[0][0]["os"] = "rare"
    simulation.leave_room(0.01)
    simulation.gossip(HINT_ROUNDS)
    found = {"unrouted": measure(simulation, "os==rare", 1, askers=20), "full": measure(simulation, "", 1)}
    for site in sites:
        site.has_room = True
    return found


def simulate(site_count: int, seed: int) -> Row:
    sizes = []
    for count in (site_count // 64, site_count // 16, site_count // 4, site_count):
        print(f"bench: {count} sites", file=sys.stderr, flush=True)
        simulation, curve = formed(count, seed)
        sizes.append(state(simulation) | {"queries": measure_all(simulation)})
    weak, phases = weak_cases(simulation), {"all sites up": sizes[-1]["queries"]}
    simulation.kill(0.5)
    phases["half dead"] = measure_all(simulation)
    simulation.gossip(REPAIR_ROUNDS)
    phases[f"{REPAIR_ROUNDS} rounds later"] = measure_all(simulation)
    return {"sizes": sizes, "curve": curve, "phases": phases, "weak": weak, "cpu_s": time.process_time()}


def goals(result: Row) -> list[list[str]]:
    """Judge by the worst search, not by the median."""
    up, dead = result["phases"]["all sites up"], result["phases"]["half dead"]
    limits = {name: 6 if "tag" in name else 3 for name in up if "tag" in name or name.startswith("50")}
    rows = [
        (
            f"{name} in at most {limit} round trips",
            up[name]["waves_max"],
            up[name]["waves_max"] <= limit and up[name]["delivery"] == 1,
        )
        for name, limit in limits.items()
    ]
    delivery = min(one["delivery"] for one in dead.values())
    rows.append(("full delivery with half of the sites dead", f"{delivery:.0%}", delivery == 1))
    room = result["weak"]["full"]["room"]
    rows.append(("95% of searches find room that 1% of the sites have", f"{room:.0%}", room >= 0.95))
    return [[goal, str(worst), "met" if is_met else "MISSED"] for goal, worst, is_met in rows]


def page(result: Row) -> str:
    columns = [name for name in result["sizes"][0] if name != "queries"]
    parts = [table(columns, [[str(one[name]) for name in columns] for one in result["sizes"]])]
    cells = ("{sites}", "{waves} / {waves_max}", "{calls}", "{delivery:.0%}", "1 round trip, {table_ms:.0f} ms")
    for phase, rows in (result["phases"] | {"not routed": {"one node with a rare os": result["weak"]["unrouted"]}}).items():
        head = [phase, "sites that match", "round trips, median / most", "calls", "delivery", "central table"]
        parts.append(table(head, [[name, *(cell.format(**one) for cell in cells)] for name, one in rows.items()]))
    parts.append(
        f"If 1% of the sites have room, {result['weak']['full']['room']:.0%} of searches find it; a central table always does."
    )
    parts += [table(["goal", "worst", ""], goals(result)), f"{result['cpu_s']:.0f} CPU seconds."]
    return "\n\n".join(parts)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sites", type=int, default=3840, help="at least 512")
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    if args.sites < 512:
        parser.error("--sites must be at least 512")
    result = simulate(args.sites, args.seed)
    OUT.mkdir(parents=True, exist_ok=True)
    (OUT / "result.json").write_text(json.dumps(result, indent=1), encoding="utf-8")
    (OUT / "result.md").write_text(page(result) + "\n", encoding="utf-8")
    print(page(result), flush=True)
    subprocess.run([python_with("matplotlib"), ROOT / "bench" / "selection_plots.py", OUT], check=True, timeout=300)
    return int(any(row[-1] != "met" for row in goals(result)))


if __name__ == "__main__":
    sys.exit(main())
