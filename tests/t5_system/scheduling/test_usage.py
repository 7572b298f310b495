"""`xos usage` with real jobs. A lab may be shared, so the tests compare the figures before and after their own jobs."""

from __future__ import annotations

import csv
import json
import os
import time

import pytest

from kits.grid import USER, own_lab, until

BURN = "python3 -Sc 'import time\nwhile time.process_time() < 0.5: pass'"
"""Uses half a second of CPU time, however busy the machine is."""


def on_n2(grid):
    """Return bob's figures as the owner of n2 sees them, in seconds. This also makes the node read its counters and report."""
    rows = json.loads(grid.out("xos usage --here --json", user=None, node="n2"))["rows"]
    return seconds(next((row for row in rows if row["user"] == "bob@demo"), {}))


def seconds(row):
    return {name: 3600 * row.get(f"{name}_hours", 0) for name in ("core", "booked_core", "booked_memory_gib", "memory_gib")}


def in_vo(grid, words="", user="bob"):
    return json.loads(grid.out(f"xos usage --json {words}", user=user))


def test_usage_counts_every_kind_of_job_once_and_shows_each_caller_their_part(grid):
    grid.out("xos run --node n1 -- true")
    before = on_n2(grid)
    grid.out(f"r -- {BURN}; xos wait $(xos sub --node n2 --count 2 -- {BURN})", user="bob")
    job = grid.out("xos sub --node n2 --cpus 0.5 --memory 128M -- sleep 1000", user="bob").strip()
    try:
        until(lambda: on_n2(grid)["booked_core"] > before["booked_core"] + 0.1, "the running job is charged")
        grid.out(f"r -- {BURN}", user="bob")
        daemon = until(lambda: grid.pid("n2", "xosd"), "the daemon runs")
        grid.out(f"kill -9 {daemon}", user=None, node="n2")
        until(lambda: grid.pid("n2", "xosd") not in (0, daemon), "the next daemon runs")
        until(lambda: not grid.sh("r -- true", user="bob").returncode, "the next daemon takes jobs")
    finally:
        grid.sh(f"xos kill -9 {job}; xos wait {job}", user="bob")
    [ended] = [row["exit"] for row in json.loads(grid.out(f"xos ps --json {job}", user="bob"))]
    after = on_n2(grid)
    used = {name: after[name] - before[name] for name in after}
    assert 2.0 <= used["core"] < 3.4, "four jobs have used half a second each, and none counts twice"
    assert used["booked_core"] >= 0.5 * (ended["ended_at"] - ended["started_at"]) - 0.1
    assert abs(used["booked_memory_gib"] - used["booked_core"] / 4) < 0.01

    def reported():
        return seconds(next((row for row in in_vo(grid, "--by node")["rows"] if row["node"] == "n2"), {}))

    until(lambda: reported()["booked_core"] >= after["booked_core"], "the core node has the totals of n2")
    grid.out("xos usage --here", user=None, node="n1")
    until(lambda: {USER, "bob"} <= {row["user"] for row in in_vo(grid, user=USER)["rows"] if row["core_hours"]}, "n1 has reported")
    own = in_vo(grid)
    assert [row["user"] for row in own["rows"]] == ["bob"]
    assert own["total"]["core_hours"] > own["rows"][0]["core_hours"]
    assert "needs root" in grid.sh("xos usage --here", user="bob").stderr.decode()

    grid.out("head -c 100000 /dev/zero > usage.bin", user="bob")
    try:
        until(lambda: in_vo(grid)["rows"][0]["stored_bytes"] >= 100_000, "the file counts")
        assert [row["user"] for row in csv.DictReader(grid.out("xos usage --month --csv", user="bob").splitlines())] == ["bob"]
    finally:
        grid.out("rm usage.bin", user="bob")


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_usage_is_right_after_an_outage_of_the_daemon_a_partition_and_a_power_cut():
    def in_core():
        found = in_vo(grid, "--by node")
        return seconds(next((row for row in found["rows"] if row["node"] == "n2"), {})), found["gaps"]

    with own_lab(f"t5-{os.getpid()}-usage", "--nodes", "2", "--core", "1") as grid:
        script = f"until test -e go; do sleep 0.1; done; {BURN}; touch done"
        job = grid.out("cd; cat > script; xos sub --node n2 --cpus 1 -- sh script", user="bob", stdin=script.encode()).strip()
        until(lambda: on_n2(grid)["booked_core"] > 0, "the job runs")
        supervisor, daemon = grid.pid("n2", "supervise"), grid.pid("n2", "xosd")
        assert 0 not in (supervisor, daemon)
        grid.out(f"kill -STOP {supervisor}; kill -9 {daemon}", user=None, node="n2")
        grid.out("cd; touch go; until test -e done; do sleep 0.1; done", user="bob")
        assert b"last reading" in grid.sh("xos usage --here", user=None, node="n2").stderr, "the owner needs no daemon"
        grid.out(f"kill -CONT {supervisor}", user=None, node="n2")
        grid.out(f"xos wait {job}", user="bob")
        [ended] = [row["exit"] for row in json.loads(grid.out(f"xos ps --json {job}", user="bob"))]
        first = on_n2(grid)
        assert first["booked_core"] == pytest.approx(ended["ended_at"] - ended["started_at"], abs=2), "the outage is not charged"
        assert first["core"] >= 0.5

        hold = "python3 -c 'import time; held = b\"x\" * (64 << 20); time.sleep(1000)'"
        grid.out(f"xos sub --node n2 --cpus 1 -- {hold}", user="bob")
        until(lambda: on_n2(grid)["memory_gib"] > first["memory_gib"] + 0.1, "memory in use is sampled")
        grid.lab("cut", "n2")
        until(lambda: [gap["reason"] for gap in in_core()[1]] == ["silent"], "n2 is named", timeout_s=150)
        last = on_n2(grid)
        assert last["booked_core"] > in_core()[0]["booked_core"] + 60, "the owner needs no core node"
        read_at = time.time()
        grid.lab("kill", "n2")
        lost_s = time.time() - read_at
        grid.lab("heal", "n2")
        grid.lab("start", "n2")
        until(lambda: in_core()[0]["booked_core"] >= last["booked_core"] and not in_core()[1], "n2 reports", timeout_s=150)
        assert in_core()[0]["booked_core"] <= last["booked_core"] + lost_s + 1
        assert on_n2(grid)["core"] == pytest.approx(last["core"], abs=0.1), "the new boot counts nothing again"
