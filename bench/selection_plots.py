"""Draws the result of `selection.py` in the given folder. It runs in a venv of its own, which has matplotlib."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure


def growth(result: dict[str, Any], cost: Any, state: Any) -> None:
    sizes = result["sizes"]
    nodes = [one["nodes"] for one in sizes]
    for name in ("50 common nodes", "50 rare nodes", "all nodes with a rare tag"):
        cost.plot(nodes, [one["queries"][name]["waves_max"] for one in sizes], "o-", label=name)
    cost.plot(nodes, [1] * len(nodes), "k--", label="central table")
    cost.set(xscale="log", xlabel="nodes", ylabel="round trips, worst of 100 searches", ylim=(0, 8), title="Cost of a search")
    state.plot(nodes, [one["known"] for one in sizes], "o-", label="a head, median")
    state.plot(nodes, [one["known_max"] for one in sizes], "o-", label="a head, most")
    state.plot(nodes, [one["sites"] for one in sizes], "k--", label="central table")
    state.set(xscale="log", yscale="log", xlabel="nodes", ylabel="sites known", title="Routing state")
    cost.legend()
    state.legend()


def failure(result: dict[str, Any], start: Any, loss: Any) -> None:
    start.plot([rounds for rounds, _share in result["curve"]], [100 * share for _rounds, share in result["curve"]], "o-")
    start.set(xlabel="rounds of gossip", ylabel="searches that find all rare nodes, %", title="All sites start at once")
    names = list(result["sizes"][0]["queries"])
    for at, (phase, rows) in enumerate(result["phases"].items()):
        bars = loss.barh(
            [row + (at - 1) * 0.28 for row in range(len(names))], [rows[name]["waves"] for name in names], 0.28, label=phase
        )
        loss.bar_label(bars, fontsize=7, padding=2)
    loss.set(yticks=range(len(names)), yticklabels=names, xlabel="round trips, median", title="Half of the sites die at once")
    loss.invert_yaxis()
    loss.legend()


def main(folder: Path) -> None:
    result = json.loads((folder / "result.json").read_text(encoding="utf-8"))
    for draw in (growth, failure):
        figure = Figure(figsize=(10, 3.8), layout="constrained")
        draw(result, *figure.subplots(1, 2))
        figure.savefig(folder / f"selection-{draw.__name__}.png", dpi=100)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
