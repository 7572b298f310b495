"""What repair removes from the target of a copy that has failed."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from xtreemos.xtreemfs.mrc.repair.copier import Busy, Copier


@pytest.mark.parametrize("was_ordered", [False, True])
def test_only_a_copy_that_was_ordered_is_discarded(was_ordered):
    """A metadata server that has been replaced does not know the replica that its successor has made there."""

    async def rounds(copy, *_how):
        copy.was_ordered = was_ordered
        raise Busy

    copier, file = MagicMock(_rounds=rounds, _readable=lambda _file: [MagicMock()]), MagicMock()
    copier._transfers = MagicMock(discard=AsyncMock(), throttle=MagicMock(wait=AsyncMock()))
    file.inode.size = file.inode.blocks = 1
    with pytest.raises(Busy):
        asyncio.run(Copier._copy(copier, file, MagicMock(), MagicMock(), 0))
    assert copier._transfers.discard.called == was_ordered
