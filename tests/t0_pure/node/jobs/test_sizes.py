"""Bounds on a small machine, and on one with 512 threads and 2 TB."""

import pytest

from xtreemos.node.jobs.sizes import Sizes

SMALL, LARGE = Sizes(2, 2 << 30, 15_000), Sizes(512, 2 << 40, 1 << 22)


@pytest.mark.parametrize("cpus", [1, 64, 128, 512, None])
def test_each_rank_can_start_the_threads_that_the_node_suggests(cpus):
    assert LARGE.threads_max(cpus) > (cpus or 512) ** 2


def test_a_fork_bomb_leaves_the_machine_most_of_its_threads():
    assert [SMALL.threads_max(), LARGE.threads_max(0.5), Sizes(512, 2 << 40, 32768).threads_max()] == [4096, 4096, 8192]


def test_shared_memory_follows_the_job_or_else_the_machine():
    assert [LARGE.tmp_bytes(500 << 30), LARGE.tmp_bytes(None), SMALL.tmp_bytes(None)] == [500 << 30, 1 << 40, 2 << 30]
