"""The CPU time of the job manager's pass over 10,000 waiting jobs on 1,000 busy nodes: `python bench/long_queue.py`.

Fifty users submit jobs of ten sizes, from one core to half of the grid, each with its own time limit. The passes are those of
the next 200 events. `instruments/replaygrid.py` says which parts are real.
"""

from __future__ import annotations

import itertools
import random
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from instruments.replaygrid import Grid, Job

NODES, CORES, USERS, JOBS, PASSES = 1000, 32, 50, 10_000, 200
SIZES = (1, 4, 16, *(CORES * nodes for nodes in (1, 2, 4, 8, 32, 128, NODES // 2)))


def main() -> None:
    draw, grid, numbers = random.Random(1), Grid(NODES, CORES), itertools.count(1)
    grid.advance(100.0)
    while (missing := JOBS - grid.machine.statistics()["queued"]) > 0:
        for number in itertools.islice(numbers, max(missing, 100)):
            limit_s = float(draw.randrange(600, 86400))
            grid.submit(Job(number, 100.0, limit_s * draw.random(), draw.choice(SIZES), limit_s, f"u{draw.randrange(USERS)}"))
        grid.settle()
    before = len(grid.passes_s)
    list(itertools.islice(grid.steps(()), PASSES))
    passes_ms = sorted(1e3 * seconds for seconds in grid.passes_s[before:])
    print(
        f"a pass: median {statistics.median(passes_ms):.0f} ms, mean {statistics.fmean(passes_ms):.0f} ms, longest {passes_ms[-1]:.0f} ms"
    )


if __name__ == "__main__":
    main()
