"""Which files are lost with some object servers."""

import pytest

from xtreemos.xtreemfs.model import Layout, OsdRecord, Replica
from xtreemos.xtreemfs.mrc.repair.lost import is_lost_with
from xtreemos.xtreemfs.mrc.repair.wanted import Fleet

STATES = {"n1": "online", "up": "online", "full": "full", "dead": "online", "off": "away"}
FLEET = Fleet({node: OsdRecord(node=node, address="", state=state) for node, state in STATES.items()}, silent={"dead"})


@pytest.mark.parametrize(
    ("replicas", "is_lost"),
    [
        ("n1", True),
        ("n1 up", False),
        ("n1 full", False),
        ("n1 dead", True),
        ("n1 off", True),
        ("n1 removed", True),
        ("dead removed", False),
        ("n1+up full+dead", True),
    ],
)
def test_only_a_whole_replica_that_can_be_read_saves_a_file(replicas, is_lost):
    layout = Layout(version=1, object_bytes=1 << 20, replicas=tuple(Replica(tuple(one.split("+"))) for one in replicas.split()))
    assert is_lost_with({"n1"}, layout, FLEET) == is_lost
