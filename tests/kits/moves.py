"""For tests of programs that move: scripts of a grid user, each in a folder of its own."""

from __future__ import annotations

from kits.grid import Grid

PRELUDE = r"""
set -e
mkdir -p moves && cd $(mktemp -dp moves)
job_of() { until [ -s job ]; do sleep 0.05; done; cat job; }  # the program writes its name when it is ready
"""


def run(grid: Grid, script: str, **how) -> str:
    """Run a script that must succeed in each of its commands; return what it printed."""
    return grid.out(PRELUDE + script, timeout_s=int(__import__("os").environ.get("TT",100)), **how)
