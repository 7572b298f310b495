"""The agent ends a temporary VO as soon as its program has ended."""

from __future__ import annotations

import asyncio

from xtreemos.aem.agent import temporary


def test_a_program_that_ends_during_a_renewal_ends_its_vo(monkeypatch):
    monkeypatch.setattr(temporary, "RENEW_S", 0.0)
    asked = []

    async def hold():
        program = asyncio.get_running_loop().create_future()

        async def ask_cda(method, _params):
            asked.append(method)
            if not program.done():
                program.set_result(None)

        await temporary.Holder(None, None, ask_cda, None)._hold("lab.1", program)

    asyncio.run(hold())
    assert asked == ["renew_temporary_vo", "end_temporary_vo"]
