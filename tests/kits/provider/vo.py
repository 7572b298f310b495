"""A VO in memory whose members log in through a provider."""

from __future__ import annotations

import asyncio

from kits.vo import NOBODY
from xtreemos.vo.oidc.model import CHECK_S


class Vo:
    """Calls the CDA of a `kits.vo.World`, and lets its time pass."""

    def __init__(self, world):
        self.world = world

    def call(self, method, caller=NOBODY, **params):
        return asyncio.run(self.world.cda.call(method, caller, params))

    def finish(self, **params):
        """Finish a flow, and return the new session."""
        answer = self.call("finish_login", **params)
        return asyncio.run(self.world.login(answer["user"], answer["ticket"]))

    def pass_time(self, seconds, cdas=()):
        """Make one pass of checks after this time, as if the core nodes had been down meanwhile."""

        async def work():
            await asyncio.gather(*(cda.providers.checks.check_due() for cda in (self.world.cda, *cdas)))

        self.world.clock.now += seconds
        asyncio.run(work())

    def run_for(self, seconds):
        for _ in range(seconds // CHECK_S):
            self.pass_time(CHECK_S)

    def alive(self, session):
        """Whether the session, and whether its detached jobs, are still valid."""
        registry = self.world.registry
        jobs = not asyncio.run(registry.is_revoked("f" * 32, session.name, session.issued_at))
        return not asyncio.run(registry.is_session_revoked(session.sid)), jobs

    def refusals(self):
        return [row["why"] for row in self.world.audited() if not row["allowed"]]
