"""Blocks that a mount keeps for readers go when nobody uses any."""

from __future__ import annotations

import asyncio
from unittest import mock

from kits.virtualtime import run_virtual
from xtreemos.xtreemfs.client.data.limits import AGE_S, AHEAD_IDLE_S, Limits


class File:
    def __init__(self, limits: Limits) -> None:
        self.limits = limits

    def forget_block(self, index: int) -> None:
        self.limits.gone(self, index)


def test_blocks_stay_while_some_are_used_and_go_afterwards():
    async def work():
        limits = Limits(mock.Mock(), mock.Mock(), mock.Mock())
        file, running = File(limits), asyncio.create_task(limits.run())
        for index in range(3):
            limits.arrived(file, index, 100)
            await asyncio.sleep(AHEAD_IDLE_S - AGE_S)
        assert limits.ahead_bytes == 300
        await asyncio.sleep(2 * AGE_S)
        assert limits.ahead_bytes == 0
        running.cancel()

    run_virtual(work())
