"""Shares of the processors as ratios of CPU time on one core, so that the machine's load does not matter."""

import os

from kits.grid import until

SPIN = f"taskset -c {min(os.sched_getaffinity(0))} sh -c 'echo ready; while :; do :; done'"
MEASURED_US = 700_000


def share_of_first(read_us):
    """Return the first counter's part of the CPU time that all counters gain."""
    before = read_us()

    def gained():
        gains = [now - then for now, then in zip(read_us(), before, strict=True)]
        return gains if sum(gains) > MEASURED_US else None

    gains = until(gained, "enough CPU time")
    return gains[0] / sum(gains)
