"""A mount follows the directory's word on where a volume is."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from xtreemos.xtreemfs.client.session.connection import Link
from xtreemos.xtreemfs.client.session.handover import Handover
from xtreemos.xtreemfs.model import Move, VolumeRecord

BEFORE = VolumeRecord(name="vol", id=1, mrc="n1", owner="alice")
MOVED = replace(BEFORE, mrc="a1", site="a", move=Move(2, "a", "a1"))


@pytest.mark.parametrize("restored", [[{"vol": BEFORE}], [{}, {"vol": BEFORE}]])
def test_a_directory_that_is_restored_from_before_a_move_takes_the_mount_back(restored):
    session = MagicMock(mrc="n1", link=SimpleNamespace(moved={}, _redirected=None))
    session.link.redirect = lambda *words: Link.redirect(session.link, *words)
    session.holder.uses.return_value = ()
    core = MagicMock(sessions={"n1": session}, inodes=[])
    core.directory.state.volumes = {"vol": BEFORE}
    Handover(core, MagicMock())
    (hear,) = core.directory.on_change.call_args.args
    hear(SimpleNamespace(volumes={"vol": MOVED}))
    assert session.link.moved == {1: "a1"}
    for volumes in restored:
        hear(SimpleNamespace(volumes=volumes))
    assert session.link.moved == {}
