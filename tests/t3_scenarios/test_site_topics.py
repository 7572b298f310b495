"""Topics of a site on two real fabrics: an outage of the core in mid-stream, and the tokens that the site's servers accept."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
import time

import msgspec
import pytest

from kits.topics import TopicsGrid
from xtreemos import topics
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.connection import REFUSED, Fabric
from xtreemos.infra.proxy_launcher import ProxyLauncher, SiteWay
from xtreemos.vo.model import Revocation
from xtreemos.vo.pki.site_keys import SiteKeys, TopicTerms

TERMS = TopicTerms(frozenset({"payroll"}), "first")
ALICE = Caller("user", "demo", "alice", serial=7)
WAIT_S = 30.0


class Site:
    """A fabric with the account that a head pushes."""

    def __init__(self, grid: TopicsGrid) -> None:
        keys = SiteKeys.generate("1", int(time.time()))
        self.grid = grid
        self.keys = msgspec.structs.replace(keys, grid=msgspec.structs.replace(keys.grid, signing_seed=grid.operator.seed))

    async def push(self, terms=TERMS, revocations=()):
        void = self.keys.void_keys(revocations, now := int(time.time()), {})
        await (await self.grid.system_account()).push_account(self.keys.topics_account_token(terms, void, now))

    def token(self, terms=TERMS):
        return self.keys.for_topics(ALICE, "alice", terms, now=int(time.time()) - 60, expires_at=int(time.time()) + 3600)


@contextlib.asynccontextmanager
async def door_at(site: Site, core: TopicsGrid, path):
    async def at_core(_uid, _refused):
        return "alice", core.shown(named=TERMS.named)

    async def at_site(_uid, _refused):
        return "alice", site.token()

    way = SiteWay("lyon", await site.grid.connect(), at_site)
    task = asyncio.create_task(
        ProxyLauncher(path, await core.connect(), core.tls.ca.read_text(), at_core, vo="demo", mode=0o600, site=way).run()
    )
    await asyncio.sleep(0)  # it binds the socket in its first step
    topics.use_door(str(path))
    try:
        yield
    finally:
        topics._publisher._forget()
        topics.use_door("")
        task.cancel()
        await asyncio.wait([task])


def test_a_stream_within_the_site_loses_and_repeats_nothing_while_the_core_freezes_and_returns(tmp_path):
    async def scene(core):
        gaps, numbers = [], itertools.count()
        async with topics.topic("sim.>", on_gap=lambda: gaps.append(1), timeout_s=WAIT_S) as reader:

            async def exchange():
                await topics.publish("sim.t", number := next(numbers))
                assert (await anext(reader)).value == number

            await exchange()
            core.kill(0, signal.SIGSTOP)
            try:
                async with topics.topic("sim.>", where="value>0", timeout_s=WAIT_S) as late:  # before the outage is noticed
                    await exchange()
                    assert (await anext(late)).value == 1
                with pytest.raises(ConnectionError, match="needs a core node"):
                    await topics.publish("payroll.may", 1)
                await exchange()
            finally:
                core.kill(0, signal.SIGCONT)
            while not gaps:
                await exchange()
            shown = core.shown("bob")
            async with await Fabric.connect(core.settings("service", "far"), lambda: shown) as far:
                await far.publish("sim.far", b"far")
                assert (await anext(reader)).text == "far"
            await exchange()

    async def run():
        async with asyncio.timeout(3 * WAIT_S), TopicsGrid(tmp_path / "core") as core, TopicsGrid(tmp_path / "site") as grid:
            await core.publish_topics()
            await (site := Site(grid)).push()
            async with door_at(site, core, tmp_path / "door.sock"):
                await scene(core)

    asyncio.run(run())


@pytest.mark.log_warnings("the fabric refused")
def test_a_sites_token_opens_no_restricted_topic_and_ends_with_its_terms_or_its_certificate(tmp_path):
    async def wait_refused(fabric):
        async for state in fabric.states():
            if REFUSED in state.reason:
                return

    async def run():
        async with asyncio.timeout(WAIT_S), TopicsGrid(tmp_path) as grid:
            await (site := Site(grid)).push()
            first, later = site.token(), TERMS._replace(digest="second")
            async with await Fabric.connect(grid.settings("service", "a"), lambda: first) as fabric:
                heard = await fabric.listen(">")
                for subject in ("payroll.may", "payroll", "$g.sim.x", "$vo.chem.sim", "_INBOX.a", "sim"):
                    await fabric.publish(subject, b"")
                assert (await heard.next(WAIT_S)).subject == "sim"
                await site.push(later)
                await wait_refused(fabric)
            async with await Fabric.connect(grid.settings("service", "b"), lambda: site.token(later)) as fabric:
                now = int(time.time())
                await site.push(later, [Revocation(at=now, until=now + 3600, serials=(ALICE.serial,))])
                await wait_refused(fabric)

    asyncio.run(run())
