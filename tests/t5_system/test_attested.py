"""Site, owner and labels of machines, as administrators and members use them."""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import until
from xtreemos.node.vo.runtime import load_credential

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")


def certified(grid, node):
    return load_credential(grid.file(node, "/var/lib/xtreemos/node/vo/demo")).attested


@pytest.fixture
def n2_at_s2(grid):
    """The lab's n2, which is of site s1 and owner org1, is at another site and has another owner and a label."""
    said = grid.out("xos vo resource set n2 --site s2 --owner uni-b --label audited")
    assert said == "n2 has site s2, owner uni-b, labels audited\n"
    until(lambda: certified(grid, "n2").site == "s2", "n2 has renewed its certificate")
    yield
    grid.out("xos vo resource set n2 --site s1 --owner org1 --no-labels")
    until(lambda: certified(grid, "n2").site == "s1", "n2 has renewed its certificate")


def test_a_change_reaches_the_certificate_and_ends_no_job(grid, request):
    listed = json.loads(grid.out("xos vo resource list --json"))
    assert [(row["site"], row["owner"], row["labels"]) for row in listed] == [("s1", "org1", [])] * 2
    job = grid.out(
        "rm -f attested-*; xos sub --node n2 -- sh -c 'touch attested-runs; until [ -e attested-go ]; do sleep 0.1; done'"
    ).strip()
    until(grid.home("n1", "attested-runs").exists, "the job runs")
    request.getfixturevalue("n2_at_s2")
    assert "site=s2  owner=uni-b  labels=audited" in grid.out("xos vo resource list")
    grid.out(f"touch attested-go; xos wait {job} && rm attested-*")
