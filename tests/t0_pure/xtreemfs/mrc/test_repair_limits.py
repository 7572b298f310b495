"""The bound on the bytes that repair takes from an object server."""

from __future__ import annotations

import pytest

from xtreemos.xtreemfs.model import OBJECT_BYTES, Layout, Replica
from xtreemos.xtreemfs.mrc.repair.transfers import column_limit
from xtreemos.xtreemfs.protocol.repair import PIECE_BYTES, STEP_BYTES


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("size", [0, 100, 10 << 30, (1 << 40) + 1])
def test_the_limit_of_a_column_admits_the_whole_stored_file_and_little_more(size, is_encrypted):
    layout = Layout(1, OBJECT_BYTES, (Replica(("n1",)),), is_encrypted)
    limit = column_limit(layout, size)
    assert 0 <= limit - layout.column_bytes(size, 0) <= STEP_BYTES + PIECE_BYTES
    assert limit % PIECE_BYTES == 0
