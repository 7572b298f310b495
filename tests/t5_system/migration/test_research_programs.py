"""Researchers' programs are migrated, lose their node in a power cut, and give the results of undisturbed runs."""

import os

import pytest

from instruments.movable.research import WORKLOADS
from kits.grid import ROOT, own_lab
from kits.survival import SURVIVES, Trial

pytestmark = pytest.mark.integrity

AT_ONCE = 8
NODES = ("n1", "n2", "n3")


@pytest.fixture(scope="module")
def lab():
    with own_lab(f"t5-{os.getpid()}-research", "--nodes", "3", "--core", "1", timeout_s=300) as grid:
        for node in NODES:
            grid.out("xos balance stay", user=None, node=node)
        yield grid


def assert_survive(trial, workloads):
    assert trial.outcomes(workloads) == {one.name: SURVIVES for one in workloads}


@pytest.mark.story
@pytest.mark.timeout(600)
def test_pools_and_a_server_survive_a_migration_and_a_power_cut(lab):
    assert_survive(Trial(lab, interval_s=5), [one for one in WORKLOADS if one.is_usual])


@pytest.mark.soak(case="research-programs")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, len(WORKLOADS), AT_ONCE))
def test_research_programs_survive_a_migration_and_a_power_cut(lab, first):
    for node in NODES:
        lab.out(f"mountpoint -q /opt || mount --bind {ROOT}/build/research /opt", user=None, node=node)
    assert_survive(Trial(lab, interval_s=40), WORKLOADS[first : first + AT_ONCE])
