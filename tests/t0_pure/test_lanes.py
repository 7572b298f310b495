"""The order in which the workers of `make test` take files."""

from __future__ import annotations

from kits.lanes import next_group

QUEUE = ["t0-pure", "t3-mounts", "t3-servers", "t4-simulation", "t5-shared", "waits-years", "t5-shells"]


def taken(*, for_scenarios: bool) -> list[str]:
    """Return the order in which a single worker empties the queue."""
    queue, order = list(QUEUE), []
    while queue:
        order.append(next_group(queue, for_scenarios=for_scenarios))
        queue.remove(order[-1])
    return order


def test_a_worker_takes_the_files_of_its_lane_and_then_those_of_the_other():
    computing, waiting = ["t5-shared", "t0-pure", "t4-simulation", "t5-shells"], ["waits-years", "t3-mounts", "t3-servers"]
    assert taken(for_scenarios=False) == computing + waiting
    assert taken(for_scenarios=True) == waiting + computing
