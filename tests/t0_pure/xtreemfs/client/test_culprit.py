"""Which server is named for a call that does not itself wait at an OSD."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from xtreemos.xtreemfs.client.outages import Outage, Outages


@pytest.mark.parametrize(
    ("mrc_silent_s", "osds_silent_s", "named"),
    [
        (1, {"n1": 0, "n2": 20, "n3": 9000}, ("osd", "n2")),
        (20, {"n1": 20}, ("mrc", "n1")),
        (1, {"n1": 0}, ("other", "n1")),
    ],
)
def test_a_metadata_server_that_answers_is_not_blamed(mrc_silent_s, osds_silent_s, named):
    state = SimpleNamespace(volume_by_id=lambda _id: SimpleNamespace(mrc="n1"))
    core = SimpleNamespace(
        directory=SimpleNamespace(state=state, on_change=lambda _callback: None),
        session_at=lambda _mrc: SimpleNamespace(link=SimpleNamespace(peer=object(), silent_s=mrc_silent_s)),
        osds=SimpleNamespace(links=lambda: {node: SimpleNamespace(silent_s=silent_s) for node, silent_s in osds_silent_s.items()}),
    )
    assert Outages(core).culprit(Outage("mrc", "n1"), 1) == named
