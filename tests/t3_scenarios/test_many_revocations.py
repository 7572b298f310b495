"""Revocation on real servers, with more revoked keys than one account, one message or one value of the registry can hold."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import time
from types import SimpleNamespace

import msgspec
import pytest

from kits import vo
from kits.nats import NatsGrid
from xtreemos.fabric import subjects
from xtreemos.fabric.caller import OUTLIVES, Caller
from xtreemos.fabric.connection import REFUSED, Fabric
from xtreemos.fabric.kv import ensure_bucket
from xtreemos.fabric.link import Credentials
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.node.core import service
from xtreemos.node.sites import head
from xtreemos.node.vo.account import VoAccount
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.model import SKEW_S, Revocation
from xtreemos.vo.pki.authority_keys import found_grid, found_vo
from xtreemos.vo.pki.credentials import SessionKeys
from xtreemos.vo.pki.revocation import ALL_LOGINS, sid_key
from xtreemos.vo.pki.site_keys import SiteKeys
from xtreemos.vo.registry.store import Registry

pytestmark = [pytest.mark.log_warnings("the fabric refused"), pytest.mark.timeout(200)]

KEYS = 12_000
WAIT_S = 50.0
"""Less than the interval at which the servers' connections are listed."""


async def connect(stack, grid, shown: Credentials) -> Fabric:
    settings = dataclasses.replace(grid.settings("member", "client"), ping_s=WAIT_S)  # a busy machine must not end a link
    fabric = await Fabric.connect(settings, lambda: shown, wait_s=None)
    stack.push_async_callback(fabric.close)
    return fabric


async def wait_refused(*fabrics: Fabric) -> None:
    """Wait until each was refused on an attempt to connect."""
    async with asyncio.timeout(WAIT_S):
        for fabric in fabrics:
            async for state in fabric.states():
                if REFUSED in state.reason:
                    break


async def admitted(stack, grid, shown: Credentials) -> Fabric:
    fabric = await connect(stack, grid, shown)
    await fabric.wait_connected(WAIT_S)
    return fabric


def runtime_with(trust, public: dict[str, bytes], **more) -> SimpleNamespace:
    runtime = SimpleNamespace(vo="demo", issued=SimpleNamespace(trust=trust), public=public, watchers=set(), **more)
    runtime.revocation_records = functools.partial(VoRuntime.revocation_records, runtime)
    return runtime


async def log_in(world, user: str) -> tuple[Caller, Credentials, Credentials]:
    """Return the caller, and its credentials for the VO's account and for topics."""
    keys = SessionKeys.fresh()
    asked = await world.cda.call("challenge", vo.NOBODY, {"purpose": "login", "subject": user})
    params = vo.proven(keys, "demo", asked) | {"user": user, "password": "correct horse"}
    made = world.credentials(await world.cda.call("login", vo.NOBODY, params))
    topics = await world.cda.call("topics", caller := world.caller(made), {"key": keys.nats.public})
    return caller, Credentials(made.nats, keys.nats), Credentials(topics["token"], keys.nats)


def test_a_suspension_and_an_early_logout_hold_among_12000_revoked_keys(tmp_path, monkeypatch):
    monkeypatch.setattr(vo, "founded", lambda name: found_vo(name, int(time.time()) - 1000))
    world = vo.World(tmp_path, clock=vo.Clock(time.time()))

    async def scene(stack, grid):
        fabric, system = await grid.connect(), await grid.system_account()
        pub = await ensure_bucket(fabric, subjects.PUBLIC_BUCKET, copies=1)
        secrets = msgspec.structs.replace(found_grid("grid", 0), signing_seed=grid.operator.seed)
        world.registry = Registry(await ensure_bucket(fabric, subjects.VO_BUCKET, copies=1), pub)
        world.cda = world.another_cda(account=VoAccount(lambda: world.trust, secrets, system, 1))
        for user in ("alice", "bob"):
            await world.member(user)
        early, alice, bob = await log_in(world, "alice"), await log_in(world, "alice"), await log_in(world, "bob")
        second = await log_in(world, "alice")
        for caller, _own, _topics in (early, second):
            await world.cda.call("logout", caller, {})
        world.clock.now += 1
        now = int(world.clock())
        many = Revocation(at=now, until=now + 3600, nats_keys=tuple(f"U{number:055}" for number in range(KEYS)))
        await world.registry.revoke(sid_key("f" * 32), many, now)
        await world.cda.desk.publish_account()
        omitted, bystander = await admitted(stack, grid, early[1]), await admitted(stack, grid, alice[1])

        public, synced = {entry.key: entry.value for entry in await pub.entries()}, asyncio.Event()
        synced.set()
        runtime = runtime_with(world.trust, public, synced=synced, is_out=False, wait_cda=lambda: asyncio.sleep(0, world.cda))
        stack.push_async_callback(cancel_all, [asyncio.create_task(service._disconnect_revoked(runtime, system))])
        await wait_refused(omitted)
        await wait_refused(await connect(stack, grid, second[2]))

        suspended = [await admitted(stack, grid, shown) for shown in bob[1:]]
        world.clock.now += 1
        await world.cda.call("suspend", vo.ROOT, {"user": "bob"})
        await wait_refused(*suspended, await connect(stack, grid, early[1]))
        await bystander.confirm()
        assert bystander.state.links == 1
        await admitted(stack, grid, (await log_in(world, "alice"))[2])

    async def run():
        async with NatsGrid(tmp_path / "nats") as grid, contextlib.AsyncExitStack() as stack:
            stack.callback(world.audit.close)
            await scene(stack, grid)

    asyncio.run(run())


@pytest.mark.parametrize("cause", ["many keys", "restore"])
def test_a_site_disconnects_a_revoked_login_that_its_account_does_not_list(tmp_path, cause):
    now, trust = int(time.time()), vo.issued_to("alice").trust
    if cause == "restore":
        records = {ALL_LOGINS: Revocation(at=now - 10, until=now + 3600)}
    else:
        records = {
            sid_key("a" * 32): Revocation(at=now - 10, until=now + 3600, serials=(1,)),
            sid_key("b" * 32): Revocation(at=now, until=now + 3600, serials=tuple(range(10, KEYS))),
        }
    runtime = runtime_with(trust, {key: record.to_bytes() for key, record in records.items()}, rules="", users={})

    async def scene(stack, grid):
        keys, pushed = SiteKeys.generate("1", now), asyncio.Event()
        keys = msgspec.structs.replace(keys, grid=msgspec.structs.replace(keys.grid, signing_seed=grid.operator.seed))

        async def once(_step, work):
            await work()
            pushed.set()

        def token(serial, issued_at, roles=()):
            caller = Caller("user", "demo", "alice", serial=serial, roles=frozenset(roles))
            return keys.for_client(
                caller, trust.document.nats_roles, inbox_secret=b"x", now=issued_at - SKEW_S, expires_at=now + 3600
            )

        own = SimpleNamespace(_runtime=runtime, _patiently=once, keys_at=0)
        pushing = asyncio.create_task(head.Head._push_for_ever(own, await grid.system_account(), keys))
        stack.push_async_callback(cancel_all, [pushing])
        await asyncio.wait_for(pushed.wait(), WAIT_S)
        others = [await admitted(stack, grid, shown) for shown in (token(2, now - 9), token(3, now - 10, [OUTLIVES]))]
        await wait_refused(await connect(stack, grid, token(1, now - 10)))
        for fabric in others:
            await fabric.confirm()
            assert fabric.state.links == 1

    async def run():
        async with NatsGrid(tmp_path) as grid, contextlib.AsyncExitStack() as stack:
            await scene(stack, grid)

    asyncio.run(run())
