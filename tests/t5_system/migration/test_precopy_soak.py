"""For `make soak`: a program that checks its memory makes XOS_MOVES moves. During further moves, a node loses its power.

The program is also restored so many times from layers, each time after a power cut or the death of xosd.
"""

from __future__ import annotations

import json
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kits.grid import Grid, own_lab, until
from kits.moves import expect_protection, layers_of, start_churn, wait_checked

MOVES = int(os.environ.get("XOS_MOVES", "4"))
SEED = int(os.environ.get("XOS_SIM_FIRST", "0"))
CUT_EVERY = min(10, MOVES // 2)
BACK_S = 180.0
OTHER = {"n2": "n3", "n3": "n2"}

pytestmark = pytest.mark.soak(case="precopy")


def settled(grid: Grid, job: str) -> str:
    """Return the node on which the job runs and has checked its memory."""

    def find() -> str:
        row, said = grid.row(job), grid.sh(f"timeout 20 xos logs {job}").stdout.decode()
        assert "FAILED" not in said, said
        return row["node"] if row.get("state") == "running" and said.endswith(f"{row['node']}\n") else ""

    return until(find, "the job runs", BACK_S)


def cut_during_move(grid: Grid, job: str, victim: str, after_s: float) -> None:
    until(lambda: job in grid.out("xos checkpoint"), "a checkpoint", BACK_S)
    with ThreadPoolExecutor() as pool:
        moving = pool.submit(grid.sh, f"xos migrate {job}", timeout_s=BACK_S)
        time.sleep(after_s)  # the moment of the fault
        grid.lab("kill", victim)
        print(f"{victim} was cut after {after_s:.2f} s: {moving.result().stdout or moving.result().stderr!r}")
    grid.lab("start", victim)
    grid.wait_takes_jobs(victim, BACK_S)


@pytest.mark.timeout(600 + 60 * MOVES)
def test_no_word_is_wrong_after_many_moves_and_power_cuts():
    chance = random.Random(SEED)
    with own_lab(f"precopy{os.getpid()}", "--nodes", "3", "--core", "1", timeout_s=300) as grid:
        job = start_churn(grid, "--keep 30s --on 'node!=n1'")
        node = settled(grid, job)
        for count in range(1, MOVES + 1):
            node, began_s = OTHER[node], time.monotonic()
            with expect_protection(grid, OTHER[node]):
                done = grid.sh(f"xos migrate --json {job} {node}", timeout_s=BACK_S)
                took_s = time.monotonic() - began_s
                assert done.returncode == 0, done
                assert json.loads(done.stdout)["precopied_bytes"], done
            print(count, json.loads(done.stdout))
            wait_checked(grid, job, node)
            if count % CUT_EVERY == 0:
                cut_during_move(grid, job, OTHER[node] if count // CUT_EVERY % 2 else node, chance.uniform(0, 0.7 * took_s))
                node = settled(grid, job)


def wait_chain(grid: Grid, job: str, length: int) -> None:
    seen: set[str] = set()
    until(lambda: seen.update(layers_of(grid, job)) or len(seen) >= length, f"{length} layers", BACK_S + 10 * length)


def end_by_fault(grid: Grid, job: str, node: str, *, cuts_power: bool) -> None:
    """The job is killed before its node is back, so that the checkpoint stays as the fault has left it."""
    if cuts_power:
        grid.lab("kill", node)
        grid.sh(f"timeout 5 xos kill -9 {job}")
        grid.lab("start", node)
    else:
        grid.out(f"kill -9 {grid.pid(node, 'xosd')}", user=None, node=node)
        grid.sh(f"timeout 5 xos kill -9 {job}")
    grid.wait_takes_jobs(node, BACK_S)
    grid.sh(f"xos kill -9 {job}; xos wait {job}", timeout_s=BACK_S)


@pytest.mark.timeout(600 + 150 * MOVES)
def test_no_word_is_wrong_after_restores_from_long_chains_that_power_cuts_have_ended():
    chance = random.Random(SEED)
    with own_lab(f"layers{os.getpid()}", "--nodes", "3", "--core", "1", timeout_s=300) as grid:
        job = start_churn(grid, "--keep 1s --on 'node!=n1'", size_mib=256)
        node = settled(grid, job)
        for count in range(1, MOVES + 1):
            wait_chain(grid, job, chance.randint(4, 16))
            time.sleep(chance.uniform(0, 2))  # the moment of the fault
            print(count, node, sorted(size >> 20 for size in layers_of(grid, job).values()))
            end_by_fault(grid, job, node, cuts_power=count % 4 == 2)
            saved, node = job, OTHER[node]
            job = grid.out(f"xos restart {saved} --node {node}").strip()
            wait_checked(grid, job, node)
            grid.out(f"xos checkpoint --remove {saved} && test ! -e /xos/demo/checkpoints-alice/{saved}.layers")
