"""The bound on a terminal's output, on a real pty."""

from __future__ import annotations

import asyncio
import os

from xtreemos.console import terminals


def test_a_browser_that_acknowledges_without_reading_gets_no_more_output(monkeypatch):
    monkeypatch.setattr(terminals, "WINDOW_BYTES", 4)

    async def scenario():
        master, slave = os.openpty()
        terminal = terminals.Terminal(master, lambda: None)
        with open(slave, "wb", buffering=0) as shell, terminal.viewed() as viewer:
            assert await viewer.get() == b""
            shell.write(b"abcd" * 100)
            assert await viewer.get() == b"abcd"
            for _ in range(50):
                terminal.acknowledge(1000)
                await asyncio.sleep(0)
            assert viewer.qsize() == 1
            await viewer.get()
            terminal.acknowledge(4)
            assert await viewer.get() == b"abcd"
            terminal.hang_up()

    asyncio.run(asyncio.wait_for(scenario(), 30))
