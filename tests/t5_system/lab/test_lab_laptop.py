"""The lab's laptop is a machine like those that people sit at, and the lab can make its life hard."""

from __future__ import annotations

import json
import shlex

import pytest

from xtreemos.foundation.paths import RPC_PORT

CALL = f"""
import socket, sys, time
began = time.monotonic()
try:
    print(socket.create_connection(("10.78.1.11", {RPC_PORT}), float(sys.argv[1])).getsockname()[0], time.monotonic() - began)
except TimeoutError:
    print("silence 0")
"""


def call(laptop, timeout_s: float = 30.0) -> tuple[str, float]:
    """Return the address from which n1 was reached, and the round trip."""
    address, took_s = laptop.out(f"python -c {shlex.quote(CALL)} {timeout_s}").split()
    return address, float(took_s)


@pytest.mark.story
def test_a_local_account_without_root_or_node_runs_programs_in_the_grid(laptop):
    assert laptop.out("id -un; pwd; test -w /dev/fuse && test ! -w /etc && ls /var/lib/xtreemos").split() == ["me", "/home/me"]
    assert "/home/alice" in laptop.terminal().do("xos run --cwd home -- pwd")


def test_packets_are_delayed_and_lost_also_after_sleep_and_a_new_address(laptop):
    laptop.delay(round_trip_ms=200)
    before, round_trip_s = call(laptop)
    assert round_trip_s >= 0.2
    laptop.offline()
    assert call(laptop, 0.4)[0] == "silence"
    laptop.sleep()
    assert json.loads(laptop.grid.lab("list", "--json"))[-1].items() >= {"name": "laptop", "cut": True, "frozen": True}.items()
    address = laptop.new_address()
    laptop.wake()
    after, round_trip_s = call(laptop)
    assert before != after == address
    assert round_trip_s >= 0.2
    laptop.loss(100)
    assert call(laptop, 0.4)[0] == "silence"
    laptop.restore()
    assert call(laptop)[0] == address
