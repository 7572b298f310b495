"""Slurm pilots for a login on n2, the head of site s2."""

import os

import pytest

from kits.grid import own_lab
from kits.sites import wait_on_fabric
from kits.slurm import NODE, Cluster

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]


def test_foreground_and_detached_jobs_of_a_site_each_get_a_pilot():
    options = ("--core", "1", "--nodes", "2", "--sites", "2", "--heads", "1", "--with", "slurm")
    with own_lab(f"t5-{os.getpid()}-site-pilots", *options, timeout_s=300) as grid:
        wait_on_fabric(grid, "n2", "s2")
        job = f"--node {NODE} -- hostname"
        for script in (f"xos run {job}", f"job=$(xos sub {job}) && xos wait $job && xos logs $job"):
            with Cluster(grid).joined("--pilots 1 -- -c2 -w c1"):
                assert grid.out(f"cd; {script}", node="n2", timeout_s=120).startswith("hpc-slurm")
