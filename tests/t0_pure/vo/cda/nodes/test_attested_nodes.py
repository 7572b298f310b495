"""Site, owner and labels of nodes: who gives them, and how they reach the registry and the certificate."""

from __future__ import annotations

import asyncio
import dataclasses

import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519

from kits.vo import NOBODY, ROOT, World, proven
from xtreemos.errors import UsageError
from xtreemos.fabric.caller import JOB_ROLE
from xtreemos.foundation.attributes import UnknownAttribute
from xtreemos.foundation.query import BadQuery
from xtreemos.foundation.values.attested_attributes import Attested
from xtreemos.vo.errors import NoSuchMember, NotAllowed
from xtreemos.vo.pki.credentials import SessionKeys
from xtreemos.vo.pki.x509 import attested_in

GIVEN = {"site": "s1", "owner": "uni-a", "labels": ["gpu", "audited"]}
AT_S1 = Attested(site="s1", owner="uni-a", labels=("audited", "gpu"))


@pytest.fixture
def world(tmp_path):
    world = World(tmp_path)
    yield world
    world.passwords.close()
    world.audit.close()


async def join(world, given, owner=None):
    token = (await world.cda.call("resource_invite", ROOT, {"attested": given}))["token"]
    return world.credentials(await world.cda.call("join_node", NOBODY, await world.join_params(token=token, owner=owner)))


async def renew(world, credentials):
    caller = world.caller(credentials)
    asked = await world.cda.call("challenge", caller, {"purpose": "renew-node"})
    return world.credentials(await world.cda.call("renew_node", caller, proven(SessionKeys.fresh(), "demo", asked)))


async def published(world):
    return (await world.registry.public_nodes.get("n1")).record


def test_the_invitation_gives_the_values_and_a_change_reaches_the_registry_and_the_next_certificate(world):
    async def main():
        first = await join(world, GIVEN)
        before = await published(world)
        assert attested_in(first.x509[0]) == before.attested == AT_S1
        answer = await world.cda.call("attest_node", ROOT, {"node": "n1", "site": "s2", "labels": []})
        assert answer == {"node": "n1", "site": "s2", "owner": "uni-a", "labels": ()}
        after = await published(world)
        assert (after.attested, after.ssh_host_key) == (Attested(site="s2", owner="uni-a"), before.ssh_host_key)
        assert await world.registry.revoked.all() == [], "a revocation would end the node's jobs"
        assert attested_in((await renew(world, first)).x509[0]) == after.attested

    asyncio.run(main())
    [line] = [row for row in world.audited() if row["what"] == "cda.attest_node"]
    assert line["detail"] == {"subject": "n1", "site": "s2", "labels": "[]"}


def test_only_an_administrator_changes_site_owner_or_labels(world):
    async def main():
        node = world.caller(await join(world, GIVEN))
        await world.member("alice", roles=("member", "admin"))
        await world.member("bob")
        for caller in (node, world.caller(await world.login("bob")), NOBODY):
            with pytest.raises(NotAllowed):
                await world.cda.call("attest_node", caller, {"node": "n1", "site": "s2"})
        admin = world.caller(await world.login("alice"))
        with pytest.raises(UsageError, match="cannot be a site"):
            await world.cda.call("attest_node", admin, {"node": "n1", "site": "s 2"})
        with pytest.raises(NoSuchMember):
            await world.cda.call("attest_node", admin, {"node": "n7", "site": "s2"})
        assert (await published(world)).attested == AT_S1
        await world.cda.call("attest_node", admin, {"node": "n1", "site": "s2"})
        assert (await published(world)).attested.site == "s2"

    asyncio.run(main())


def test_a_machine_that_joins_again_keeps_its_values_and_a_namesake_inherits_none(world):
    async def main():
        owner = ed25519.Ed25519PrivateKey.generate()
        await join(world, GIVEN, owner)
        assert attested_in((await join(world, {}, owner)).x509[0]) == AT_S1
        assert attested_in((await join(world, {"site": "s3"}, owner)).x509[0]) == Attested(site="s3")
        assert (await world.cda.call("remove_node", ROOT, {"node": "n1"}))["attested"] == Attested(site="s3").row()
        assert attested_in((await join(world, {})).x509[0]) == (await published(world)).attested == Attested()

    asyncio.run(main())


def test_a_slow_renewal_does_not_bring_back_the_values_from_before_a_change(world, monkeypatch):
    async def main():
        first = await join(world, GIVEN)
        change = world.registry.public_nodes.change

        async def after_the_administrator(name, decide):
            monkeypatch.setattr(world.registry.public_nodes, "change", change)
            await world.cda.call("attest_node", ROOT, {"node": "n1", "site": "s2"})
            return await change(name, decide)

        monkeypatch.setattr(world.registry.public_nodes, "change", after_the_administrator)
        await renew(world, first)
        assert (await published(world)).attested.site == "s2"

    asyncio.run(main())


def test_a_standing_on_is_its_users_own_in_every_log_in_and_no_job_changes_it(world):
    async def main():
        await world.member("alice")
        await world.member("bob")
        first, second, bob = [world.caller(await world.login(user)) for user in ("alice", "alice", "bob")]
        job = dataclasses.replace(first, roles=frozenset({"member", f"{JOB_ROLE}jaaaaaaaaaaaa"}))
        await world.cda.call("set_standing_on", first, {"where": " site==s1 "})
        for caller, where, error in ((job, "", NotAllowed), (first, "sight==s1", UnknownAttribute), (first, "a) or (b", BadQuery)):
            with pytest.raises(error):
                await world.cda.call("set_standing_on", caller, {"where": where})
        return [(await world.cda.call("standing_on", caller, {}))["where"] for caller in (second, job, bob)]

    assert asyncio.run(main()) == ["site==s1", "site==s1", ""]
