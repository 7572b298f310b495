"""Stores objects, one after the other, and has a warm worker read each; prints the seconds: `handover.py xos|ray COUNT`."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable

OBJECT_BYTES = 64 << 10


def time_handovers(hand_over: Callable[[bytes], bytes], count: int) -> float:
    """Seconds for `count` objects. `hand_over` returns the first bytes of what the worker has read."""
    objects = [os.urandom(OBJECT_BYTES) for _ in range(count + 1)]
    hand_over(objects.pop())
    began = time.perf_counter()
    for data in objects:
        assert hand_over(data) == data[:8]
    return time.perf_counter() - began


def xos(count: int) -> float:
    """A shared object, and a worker on another machine."""
    from xtreemos import oss
    from xtreemos.futures import Grid

    def read(start: bytes) -> bytes:
        held = oss.space("bench.handover")["object"]
        while not (data := held.data).startswith(start):  # its copy is a moment behind
            time.sleep(0.0002)
        return data[:8]

    @oss.atomic
    def store(data: bytes) -> None:
        oss.space("bench.handover")["object"].data = data

    def hand_over(data: bytes) -> bytes:
        store(data)
        return grid.submit(read, data[:8]).result()

    with Grid(1, where="node==n3") as grid:
        took = time_handovers(hand_over, count)
    oss.remove("bench.handover")
    return took


def ray(count: int) -> float:
    """Ray's object store, and a task on this machine."""
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    import ray  # type: ignore[import-not-found]  # installed for this only

    ray.init(
        num_cpus=1,
        include_dashboard=False,
        log_to_driver=False,
        object_store_memory=200 << 20,
        _node_ip_address="127.0.0.1",
        _temp_dir="/run/ray",
    )
    read = ray.remote(lambda data: data[:8])
    took = time_handovers(lambda data: ray.get(read.remote(ray.put(data))), count)
    ray.shutdown()
    return took


if __name__ == "__main__":
    print({"xos": xos, "ray": ray}[sys.argv[1]](int(sys.argv[2])))
