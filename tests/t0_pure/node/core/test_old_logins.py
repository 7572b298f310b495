"""No login from before a restore of the registry is valid afterwards, whether or not the backup knows it."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from types import SimpleNamespace

import pytest

from kits.vo import START, World, issued_to
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.manager.signed import sign_submission
from xtreemos.fabric import jwt
from xtreemos.fabric.caller import OUTLIVES, Caller
from xtreemos.node.core import old_logins
from xtreemos.node.membership.revocations import Revocations
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.errors import Revoked
from xtreemos.vo.model import Revocation
from xtreemos.vo.pki.revocation import ALL_LOGINS, RevocationSet, is_revocation


def known(world) -> RevocationSet:
    found = RevocationSet()
    for key in filter(is_revocation, world.pub.items):
        found.apply(key, Revocation.from_bytes(world.pub.items[key].value))
    return found


async def restored(world):
    """Return a login that the backup contains, and one that began later. Logins are still barred."""
    await world.member()
    older = await world.login()
    backup = dict(world.vo_bucket.items), dict(world.pub.items)
    world.clock.now += 100
    newer = await world.login()
    world.vo_bucket.items, world.pub.items = backup
    await old_logins.bar(world.pub, int(world.clock()))
    return older, newer


def test_logins_from_before_a_restore_are_void_but_detached_jobs_nodes_and_new_logins_are_not(tmp_path):
    async def claim():
        world = World(tmp_path)
        older, newer = await restored(world)
        assert known(world).covers(world.caller(newer), newer.issued_at + 3600), "the old core node may still issue logins"
        await old_logins.admit_new(world.pub, int(world.clock()))
        with pytest.raises(Revoked):
            await world.cda.call("whoami", world.caller(older), {})
        fresh, revoked = await world.login(), known(world)
        assert [revoked.covers(world.caller(one), one.issued_at) for one in (older, newer, fresh)] == [True, True, False]
        assert await world.cda.call("whoami", world.caller(fresh), {})
        assert not revoked.is_job_revoked(world.caller(older), older.issued_at)
        assert not revoked.covers(dataclasses.replace(world.caller(older), roles=frozenset({OUTLIVES})), older.issued_at)
        assert not revoked.covers(Caller("node", name="n2", sid="b" * 32), older.issued_at)
        await old_logins.admit_new(world.pub, int(world.clock()) + 50)  # as at each start of a core node
        assert not known(world).covers(world.caller(fresh), fresh.issued_at)
        world.audit.close()

    asyncio.run(claim())


def test_the_fabric_is_told_of_the_key_of_each_old_login(tmp_path):
    async def claim():
        world = World(tmp_path)
        older, newer = await restored(world)
        await old_logins.admit_new(world.pub, int(world.clock()))
        assert await old_logins.end_known(world.cda.desk) == 1
        for one in (newer, await world.login()):
            await old_logins.revoke_token(world.cda.desk, one.nats, await world.registry.logins_ended_at())
        assert world.account.revoked == {jwt.decode(one.nats).subject for one in (older, newer)}
        world.audit.close()

    asyncio.run(claim())


def test_a_login_from_before_a_restore_submits_no_job(tmp_path):
    issued = issued_to("alice")
    runtime = VoRuntime(node="n1", entry=SimpleNamespace(vo="demo"), folder=tmp_path, issued=issued, fabric=None, secrets=None)
    runtime.revoked.apply(ALL_LOGINS, Revocation(at=START + 10, until=START + 9999))
    spec = JobSpec(job="j" + "a" * 12, vo="demo", user="alice", argv=["true"], detached=True, submitted_at=START + 5)
    record = sign_submission(spec, issued.credentials.x509, issued.keys.x509)
    with contextlib.closing(runtime.audit):
        assert runtime._verify_new(record, START + 5), "it was stored before the restore"
        with pytest.raises(Revoked, match="older than the restore"):
            runtime._verify_new(record, START + 12)


def test_only_the_connections_of_old_logins_are_closed(tmp_path):
    issued = issued_to("alice")
    runtime = VoRuntime(node="n1", entry=SimpleNamespace(vo="demo"), folder=tmp_path, issued=issued, fabric=None, secrets=None)
    runtime.admission.clock, closed = lambda: START + 20, []
    peer = SimpleNamespace(caller=runtime.admission.x509(issued.credentials.x509), close=lambda: closed.append(True))
    node, ssh = SimpleNamespace(peers=lambda: [peer]), SimpleNamespace(connections={})
    acting = Revocations(node, jobs=None, availability=None, core=None, ssh=ssh, seats=None)
    with contextlib.closing(runtime.audit):
        for at in (START - 1, START):
            runtime.revoked.apply(ALL_LOGINS, record := Revocation(at=at, until=START + 9999))
            asyncio.run(acting.revoked(runtime, ALL_LOGINS, record))
            assert bool(closed) == (at == START)
