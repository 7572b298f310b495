"""A lab whose sites have heads. Nodes go round the sites in turn: s1 is the core's site, and the first node of each other site is its head."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator

from kits.grid import Grid, own_lab, until

SETTLE_S = 90.0


def site_lab(name: str, *, nodes: int, sites: int, heads: int = 1, delay_ms: int = 0):
    """Return the context of a lab with one core node. `delay_ms` is added between sites, in each direction."""
    options = f"--core 1 --nodes {nodes} --sites {sites} --heads {heads} --site-delay {delay_ms}".split()
    return own_lab(f"t5-{os.getpid()}-{name}", *options, timeout_s=300.0 + 10 * nodes)


def vo_status(grid: Grid, node: str) -> dict:
    """Return the VO's row of `xos status` on a node; it is empty while xosd restarts."""
    printed = grid.sh("xos status --json", node=node, user=None).stdout
    return next(iter(json.loads(printed)["vos"]), {}) if printed.strip() else {}


def wait_on_fabric(grid: Grid, node: str, site: str) -> None:
    """Wait until a node uses the fabric of a site, and has read the registry there."""

    def is_there() -> bool:
        row = vo_status(grid, node)
        return row.get("site") == site and row["connected"] and row["nodes"] > 0 and not row["site_trouble"]

    until(is_there, f"{node} on the fabric of {site}", SETTLE_S)


@contextlib.contextmanager
def core_cut_off(grid: Grid, *heads: str) -> Iterator[None]:
    """Drop all packets of n1. Afterwards wait until `heads` reach it again."""
    grid.lab("cut", "n1")
    try:
        yield
    finally:
        grid.lab("heal", "n1")
        until(lambda: all(vo_status(grid, head).get("core_cut_s") == 0 for head in heads), "the heads reach the core", SETTLE_S)


def submit(grid: Grid, node: str, words: str) -> str:
    """Submit a job that needs no home, from a login on `node`; return its id."""
    return grid.out(f"cd /; xos sub --files none {words}", node=node).strip()


def wait_running(grid: Grid, node: str, job: str) -> None:
    """Wait until a login on `node` lists a job as running."""

    def is_running() -> bool:
        return any(row["job"] == job and row["state"] == "running" for row in json.loads(grid.out("xos ps --json", node=node)))

    until(is_running, f"{job} runs", SETTLE_S)
