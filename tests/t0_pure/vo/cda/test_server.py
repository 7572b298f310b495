"""The CDA's decisions on a dict-backed registry: life of members, sessions and nodes, and races between two CDAs."""

from __future__ import annotations

import asyncio
import json

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519

from kits.vo import NOBODY, ROOT, World, proven
from xtreemos.errors import TryLater, UsageError, XosError
from xtreemos.fabric import jwt
from xtreemos.fabric.caller import Caller
from xtreemos.foundation.query import BadQuery
from xtreemos.vo.audit.audit_log import verify_file
from xtreemos.vo.cda.core.context import add_node_issue
from xtreemos.vo.cda.server import BadParams
from xtreemos.vo.cda.settings import oldest_release
from xtreemos.vo.errors import (
    AlreadyThere,
    BadPassword,
    BadPolicy,
    BadToken,
    LoginRefused,
    NoSuchMember,
    NotAllowed,
    Replayed,
    Revoked,
    TooManyAttempts,
)
from xtreemos.vo.model import CREDENTIAL_S_MAX, ISSUES_MAX, NODE_CREDENTIAL_S, NODE_ISSUES_MAX, SESSION_S_MAX, Issue, Revocation
from xtreemos.vo.pki import ssh, tokens
from xtreemos.vo.pki.credentials import SessionKeys
from xtreemos.vo.pki.revocation import RevocationSet
from xtreemos.vo.pki.x509 import attested_in, verify_x509
from xtreemos.xtreemfs.directory.interface import State
from xtreemos.xtreemfs.directory.xosd_client import applied


@pytest.fixture
def world(tmp_path):
    world = World(tmp_path)
    yield world
    world.passwords.close()
    world.audit.close()


def run(coroutine):
    return asyncio.run(coroutine)


def revoked_set(world):
    found = RevocationSet()
    for key, entry in world.pub.items.items():
        if key.startswith("revoked."):
            found.apply(key, Revocation.from_bytes(entry.value))
    return found


def test_an_invited_user_logs_in_and_all_three_credentials_name_one_session(world):
    async def scene():
        await world.member()
        return await world.login()

    got = run(scene())
    user, _ = verify_x509(got.x509, world.trust, got.issued_at)
    over_ssh, _ = ssh.verify_ssh_user(got.ssh, world.trust, got.issued_at)
    claims = jwt.decode(got.nats)
    assert (user.kind, user.name, user.vo, user.sid) == ("user", "alice", "demo", got.sid)
    assert user == over_ssh
    assert claims.tag("sid") == got.sid
    assert claims.issuer == world.trust.document.nats_roles["member"]
    assert claims.expires_at == got.expires_at == got.issued_at + CREDENTIAL_S_MAX
    assert len({user.serial, over_ssh.serial}) == 1


def test_an_administrators_session_is_signed_by_the_admin_role_and_can_be_narrowed(world):
    async def scene():
        await world.member(roles=("admin", "member"))
        return await world.login(), await world.login(roles=["member"])

    full, narrow = run(scene())
    roles = world.trust.document.nats_roles
    assert jwt.decode(full.nats).issuer == roles["admin"]
    assert jwt.decode(narrow.nats).issuer == roles["member"]
    assert world.caller(narrow).roles == {"member"}


def test_a_session_cannot_take_roles_that_the_user_does_not_have(world):
    async def scene():
        await world.member()
        with pytest.raises(NotAllowed):
            await world.login(roles=["admin", "member"])

    run(scene())


def test_wrong_password_and_unknown_user_get_the_same_answer(world):
    async def scene():
        await world.member()
        answers = []
        for user, password in (("alice", "wrong horse"), ("mallory", "correct horse")):
            with pytest.raises(LoginRefused) as caught:
                await world.login(user, password)
            answers.append(caught.value.to_wire())
        return answers

    known, unknown = run(scene())
    assert known == unknown


def test_an_unknown_user_costs_one_hash_as_a_known_one_does(world):
    async def scene():
        await world.member()
        counted = []
        verify = world.passwords._verify
        world.passwords._verify = lambda stored, password: counted.append(stored) or verify(stored, password)
        for user in ("alice", "mallory"):
            with pytest.raises(LoginRefused):
                await world.login(user, "wrong horse")
        return counted

    counted = run(scene())
    assert len(counted) == 2
    assert counted[0].split("$")[:4] == counted[1].split("$")[:4]  # the same parameters


def test_guessing_is_slowed_for_a_user_and_for_an_address(world):
    async def scene():
        await world.member()
        for _ in range(10):
            with pytest.raises(LoginRefused):
                await world.login(password="wrong horse")
        with pytest.raises(TooManyAttempts, match="too many failed"):
            await world.login()
        world.clock.now += 2
        return await world.login()

    assert run(scene()).name == "alice"


def test_a_renewal_needs_no_password_and_keeps_the_session(world):
    async def scene():
        await world.member()
        first = await world.login()
        world.clock.now += 6 * 3600
        return first, await renew(world, first)

    first, second = run(scene())
    assert (second.sid, second.ends_at) == (first.sid, first.ends_at)
    assert second.expires_at == first.expires_at + 6 * 3600
    assert second.serial != first.serial


def test_a_renewal_with_the_password_prolongs_the_session_and_brings_new_roles(world):
    async def scene():
        await world.member()
        first = await world.login()
        world.clock.now += 6 * 86400 + 43200
        caller = Caller("user", vo="demo", name="alice", sid=first.sid, roles=frozenset(first.roles))
        asked = await world.cda.call("challenge", caller, {"purpose": "renew"})
        params = proven(SessionKeys.fresh(), world.vo, asked)
        with pytest.raises(LoginRefused):
            await world.cda.call("renew", caller, {**params, "password": "wrong horse"})
        await world.cda.call("set_roles", ROOT, {"user": "alice", "roles": ["admin", "member"]})
        second = world.credentials(await world.cda.call("renew", caller, {**params, "password": "correct horse"}))
        return first, second, world.clock.now

    first, second, now = run(scene())
    assert (second.sid, second.ends_at, second.roles) == (first.sid, now + SESSION_S_MAX, ("admin", "member"))


async def renew_params(world, credentials):
    caller = world.caller(credentials)
    asked = await world.cda.call("challenge", caller, {"purpose": "renew"})
    return caller, proven(SessionKeys.fresh(), world.vo, asked)


async def renew(world, credentials, cda=None):
    caller, params = await renew_params(world, credentials)
    return world.credentials(await (cda or world.cda).call("renew", caller, params))


def test_a_session_ends_after_its_maximum_however_often_renewed(world):
    async def scene():
        await world.member()
        got = await world.login()
        start = world.clock.now
        while world.clock.now < start + SESSION_S_MAX - 6 * 3600:
            world.clock.now += 6 * 3600
            got = await renew(world, got)
        assert got.expires_at == got.ends_at == start + SESSION_S_MAX
        world.clock.now = start + SESSION_S_MAX
        caller = Caller("user", vo="demo", name="alice", sid=got.sid)
        with pytest.raises(Revoked):
            await world.cda.call("challenge", caller, {"purpose": "renew"})

    run(scene())


def test_a_renewal_challenge_works_once_even_at_two_cdas(world):
    async def scene():
        await world.member()
        got = await world.login()
        caller, params = await renew_params(world, got)
        both = [cda.call("renew", caller, params) for cda in (world.cda, world.another_cda())]
        return await asyncio.gather(*both, return_exceptions=True)

    results = run(scene())
    assert sorted(isinstance(result, Replayed) for result in results) == [False, True]


def test_a_login_message_sent_twice_opens_one_session_even_at_two_cdas(world):
    async def scene():
        await world.member()
        params = await world.login_params()
        both = [cda.call("login", NOBODY, params) for cda in (world.cda, world.another_cda())]
        return await asyncio.gather(*both, return_exceptions=True)

    results = run(scene())
    assert sorted(isinstance(result, Replayed) for result in results) == [False, True]


def test_after_logout_nothing_of_the_session_works(world):
    async def scene():
        await world.member()
        got = await world.login()
        caller = world.caller(got)
        _, params = await renew_params(world, got)
        await world.cda.call("logout", caller, {})
        for method, args in (("renew", params), ("whoami", {}), ("challenge", {"purpose": "renew"})):
            with pytest.raises(Revoked):
                await world.cda.call(method, caller, args)
        return got, caller

    got, caller = run(scene())
    revoked = revoked_set(world)
    assert revoked.covers(caller, got.issued_at)
    assert not revoked.is_job_revoked(caller, got.issued_at), "detached jobs go on"
    assert jwt.decode(got.nats).subject in world.account.revoked
    [record] = revoked.records()
    assert record.serials == (got.serial,)


def test_groups_are_set_by_administrators_told_to_everybody_and_end_no_session(world):
    async def scene():
        await world.member()
        first = await world.login()
        answer = await world.cda.call("set_groups", ROOT, {"user": "alice", "groups": ["students", "staff", "staff"]})
        for caller, params in ((world.caller(first), {"user": "alice", "groups": ["root"]}), (ROOT, {"user": "bob", "groups": []}),
                               (ROOT, {"user": "alice", "groups": ["No Name"]}), (ROOT, {"user": "alice", "groups": [f"g{n}" for n in range(65)]})):  # fmt: skip
            with pytest.raises(XosError):
                await world.cda.call("set_groups", caller, params)
        return first, answer, (await world.cda.call("members", ROOT, {}))["members"], await world.registry.public_users.get("alice")

    first, answer, members, public = run(scene())
    assert answer["groups"] == members[0]["groups"] == list(public.record.groups) == ["staff", "students"]
    assert not revoked_set(world).covers(world.caller(first), first.issued_at)


def test_a_change_of_groups_keeps_the_other_groups_and_a_simultaneous_change(world, monkeypatch):
    users = world.cda.desk.registry.users
    write = users.replace

    def change(**params):
        return world.cda.call("change_groups", ROOT, {"user": "alice", **params})

    async def write_after_another_change(*args):
        monkeypatch.setattr(users, "replace", write)
        await change(add=["gpu"])
        return await write(*args)

    async def scene():
        await world.member()
        await world.cda.call("set_groups", ROOT, {"user": "alice", "groups": ["ml", "students"]})
        monkeypatch.setattr(users, "replace", write_after_another_change)
        answer = await change(add=["staff"], remove=["students", "absent"])
        for params in (
            {"add": ["a"], "remove": ["a"]},
            {"add": ["alice"]},
            {"add": ["No Name"]},
            {"add": [f"g{n}" for n in range(62)]},
            {"user": "bob", "add": ["a"]},
        ):
            with pytest.raises(XosError):
                await change(**params)
        return answer, await world.registry.public_users.get("alice")

    answer, public = run(scene())
    assert answer["groups"] == list(public.record.groups) == ["gpu", "ml", "staff"]


def test_a_group_and_a_user_of_one_vo_never_share_a_name(world):
    async def scene():
        await world.member()
        await world.cda.call("set_groups", ROOT, {"user": "alice", "groups": ["students"]})
        for method, params in (("set_groups", {"user": "alice", "groups": ["alice"]}), ("invite", {"user": "students"})):
            with pytest.raises(AlreadyThere):
                await world.cda.call(method, ROOT, params)
        return await world.registry.public_users.get("alice")

    assert run(scene()).record.groups == ("students",)


def test_a_suspended_user_cannot_log_in_and_every_session_is_void_and_restoring_does_not_revive_them(world):
    async def scene():
        await world.member()
        first, second = await world.login(), await world.login()
        world.clock.now += 5
        await world.cda.call("suspend", ROOT, {"user": "alice"})
        with pytest.raises(LoginRefused, match="suspended"):
            await world.login()
        with pytest.raises(LoginRefused, match="wrong"):
            await world.login(password="wrong horse")
        await world.cda.call("restore", ROOT, {"user": "alice"})
        return first, second, await world.login()

    first, second, third = run(scene())
    revoked = revoked_set(world)
    assert [revoked.covers(world.caller(item), item.issued_at) for item in (first, second, third)] == [True, True, False]
    revoked.prune(world.clock.now + 29 * 86400)
    assert revoked.is_job_revoked(world.caller(first), first.issued_at), "a ticket of a detached job is good for 30 days"
    assert world.account.revoked == {jwt.decode(item.nats).subject for item in (first, second)}


def test_a_credential_issued_by_a_cda_that_read_an_old_record_is_void_while_and_after_the_user_is_suspended(world):
    """Reads from the fabric may be old for a moment; a suspension must not depend on them."""

    async def scene():
        await world.member()
        old = await world.registry.users.get("alice")
        await world.cda.call("suspend", ROOT, {"user": "alice"})
        world.clock.now += 60

        async def stale(_name):
            return old

        fresh, world.registry.users.get = world.registry.users.get, stale
        got = await world.login()
        world.registry.users.get = fresh
        during = revoked_set(world).covers(world.caller(got), got.issued_at)
        world.clock.now += 60
        await world.cda.call("restore", ROOT, {"user": "alice"})
        after = revoked_set(world).covers(world.caller(got), got.issued_at)
        new = await world.login()
        return during, after, revoked_set(world).covers(world.caller(new), new.issued_at)

    assert run(scene()) == (True, True, False)


def test_what_is_issued_between_two_revocations_of_one_second_is_void(world):
    async def scene():
        await world.member()
        await world.cda.call("set_roles", ROOT, {"user": "alice", "roles": ["admin", "member"]})
        for _time in range(2):
            await world.cda.call("suspend", ROOT, {"user": "alice"})
            await world.cda.call("restore", ROOT, {"user": "alice"})
            got = await world.login()
            assert not revoked_set(world).covers(world.caller(got), got.issued_at)
        await world.cda.call("set_roles", ROOT, {"user": "alice", "roles": ["member"]})
        return revoked_set(world).covers(world.caller(got), got.issued_at)

    assert run(scene())


def is_void_in(revocations, token):
    """Judge a token as a NATS server does."""
    claims = jwt.decode(token)
    return revocations.get(claims.subject, 0) >= claims.issued_at


@pytest.mark.parametrize("method", ["logout", "revoke_session", "suspend"])
@pytest.mark.parametrize("cause", ["restored in this second", "clock behind"])
def test_the_fabric_refuses_tokens_that_are_dated_after_their_revocation(world, cause, method):
    async def scene():
        await world.member()
        if cause == "restored in this second":
            await world.cda.call("suspend", ROOT, {"user": "alice"})
            await world.cda.call("restore", ROOT, {"user": "alice"})
        got = await world.login()
        caller = world.caller(got)
        topics = await world.cda.call("topics", caller, {"key": jwt.decode(got.nats).subject})
        if cause == "clock behind":
            world.clock.now -= 30
        assert got.issued_at > world.clock.now
        calls = {"logout": (caller, {}), "revoke_session": (ROOT, {"sid": got.sid}), "suspend": (ROOT, {"user": "alice"})}
        await world.cda.call(method, *calls[method])
        return got.nats, topics["token"]

    login, topics = run(scene())
    assert is_void_in(json.loads(world.account.published[-1])["revocations"], login)
    assert is_void_in(world.account.topics[1], topics)


@pytest.mark.parametrize("round_", range(20))
def test_suspension_during_a_login_never_leaves_a_live_session(world, round_):
    """The race of the notes: whichever comes first, afterwards the session is void or the log-in was refused."""

    async def scene():
        await world.member()
        params = await world.login_params()

        async def late_suspend():
            for _ in range(round_):
                await asyncio.sleep(0)
            await world.another_cda().call("suspend", ROOT, {"user": "alice"})

        answer, _ = await asyncio.gather(world.cda.call("login", NOBODY, params), late_suspend(), return_exceptions=True)
        return answer

    answer = run(scene())
    if isinstance(answer, XosError):
        return
    got = world.credentials(answer)
    assert revoked_set(world).covers(world.caller(got), got.issued_at)
    assert jwt.decode(got.nats).subject in world.account.revoked


def test_concurrent_revocations_at_two_cdas_both_reach_the_nats_account(world):
    async def scene():
        await world.member()
        sessions = [await world.login() for _ in range(6)]
        cdas = [world.cda, world.another_cda()]
        await asyncio.gather(*(cdas[i % 2].call("logout", world.caller(item), {}) for i, item in enumerate(sessions)))
        return sessions

    sessions = run(scene())
    assert world.account.revoked == {jwt.decode(item.nats).subject for item in sessions}


@pytest.mark.parametrize("rivals", [2, 8])
def test_a_one_time_invitation_is_accepted_once_by_racing_cdas(world, rivals):
    async def scene():
        made = await world.cda.call("invite", ROOT, {"user": "alice"})
        token = tokens.parse_token(made["token"])
        params = [{"id": token.id, "secret": token.secret, "password": f"password {n}"} for n in range(rivals)]
        return await asyncio.gather(*(world.another_cda().call("accept", NOBODY, item) for item in params), return_exceptions=True)

    results = run(scene())
    assert sum(isinstance(result, dict) for result in results) == 1
    assert sum(isinstance(result, BadToken) for result in results) == rivals - 1


async def accept(world, made, password):
    token = tokens.parse_token(made["token"])
    return await world.cda.call("accept", NOBODY, {"id": token.id, "secret": token.secret, "password": password})


def test_of_several_invitations_only_the_last_one_is_good_and_only_once(world):
    async def scene():
        first = await world.cda.call("invite", ROOT, {"user": "alice"})
        with pytest.raises(AlreadyThere):
            await world.cda.call("invite", ROOT, {"user": "alice"})
        second = await world.cda.call("invite", ROOT, {"user": "alice", "again": True})
        assert not second["active"]
        with pytest.raises(BadToken):
            await accept(world, first, "other horse")
        await accept(world, second, "correct horse")
        for used in (first, second):
            with pytest.raises(BadToken):
                await accept(world, used, "other horse")

    run(scene())


def test_a_member_who_is_invited_again_works_on_until_the_token_sets_a_new_password(world):
    async def scene():
        await world.member()
        got = await world.login()
        made = await world.cda.call("invite", ROOT, {"user": "alice", "again": True})
        assert made["active"]
        assert not revoked_set(world).covers(world.caller(got), got.issued_at)
        await world.login()
        assert (await accept(world, made, "another horse"))["ended"] == 2
        with pytest.raises(LoginRefused):
            await world.login()
        return got

    got = run(scene())
    assert revoked_set(world).covers(world.caller(got), got.issued_at)


@pytest.mark.parametrize("method", ["suspend", "remove"])
def test_an_invitation_from_before_does_not_let_a_stopped_member_in(world, method):
    async def scene():
        await world.member()
        made = await world.cda.call("invite", ROOT, {"user": "alice", "again": True})
        await world.cda.call(method, ROOT, {"user": "alice"})
        with pytest.raises(BadToken):
            await accept(world, made, "another horse")
        if method == "suspend":
            await world.cda.call("restore", ROOT, {"user": "alice"})
            with pytest.raises(BadToken):
                await accept(world, made, "another horse")

    run(scene())


def test_a_suspended_member_is_back_by_a_new_invitation_and_not_with_the_old_password(world):
    async def scene():
        await world.member()
        got = await world.login()
        await world.cda.call("suspend", ROOT, {"user": "alice"})
        made = await world.cda.call("invite", ROOT, {"user": "alice", "again": True})
        with pytest.raises(LoginRefused):
            await world.login()
        world.clock.now += 1
        await accept(world, made, "correct horse")
        return got, await world.login()

    old, new = run(scene())
    assert revoked_set(world).covers(world.caller(old), old.issued_at)
    assert not revoked_set(world).covers(world.caller(new), new.issued_at)


def test_a_removed_name_is_never_given_to_another_person(world):
    async def scene():
        await world.member()
        await world.cda.call("remove", ROOT, {"user": "alice"})
        for again in (False, True):
            with pytest.raises(AlreadyThere):
                await world.cda.call("invite", ROOT, {"user": "alice", "again": again})
        with pytest.raises(NoSuchMember):
            await world.cda.call("restore", ROOT, {"user": "alice"})
        return await world.cda.call("members", ROOT, {})

    assert run(scene()) == {"members": []}


def test_a_demoted_administrators_certificate_no_longer_administers(world):
    async def scene():
        await world.member(roles=("admin", "member"))
        await world.member("bob")
        caller = world.caller(await world.login())
        await world.cda.call("suspend", caller, {"user": "bob"})
        await world.cda.call("set_roles", ROOT, {"user": "alice", "roles": ["member"]})
        with pytest.raises(NotAllowed):
            await world.cda.call("restore", caller, {"user": "bob"})

    run(scene())


def test_members_cannot_administer_and_strangers_cannot_ask(world):
    async def scene():
        await world.member()
        member = world.caller(await world.login())
        strangers = [NOBODY, Caller("user", vo="other", name="alice", roles=frozenset({"admin"})), Caller("local", uid=1000)]
        for caller in (member, *strangers):
            for method, params in (
                ("invite", {"user": "eve"}),
                ("suspend", {"user": "alice"}),
                ("resource_invite", {}),
                ("revoke_join_tokens", {}),
                ("tokens", {}),
                ("revoke_token", {"id": "0" * 16}),
            ):
                with pytest.raises(NotAllowed):
                    await world.cda.call(method, caller, params)

    run(scene())


def test_changing_the_password_ends_other_sessions_only(world):
    async def scene():
        await world.member()
        mine, other = await world.login(), await world.login()
        with pytest.raises(BadPassword):
            await world.cda.call("set_password", world.caller(mine), {"old": "correct horse", "new": "short"})
        with pytest.raises(LoginRefused):
            await world.cda.call("set_password", world.caller(mine), {"old": "wrong horse", "new": "battery staple"})
        await world.cda.call("set_password", world.caller(mine), {"old": "correct horse", "new": "battery staple"})
        await world.cda.call("whoami", world.caller(mine), {})
        with pytest.raises(Revoked):
            await world.cda.call("whoami", world.caller(other), {})
        with pytest.raises(LoginRefused):
            await world.login()
        return await world.login(password="battery staple")

    assert run(scene()).name == "alice"


def test_a_user_may_revoke_the_own_session_and_not_anothers(world):
    async def scene():
        await world.member()
        await world.member("bob")
        alice, bob = await world.login(), await world.login("bob")
        with pytest.raises(NoSuchMember):
            await world.cda.call("revoke_session", world.caller(alice), {"sid": bob.sid})
        await world.cda.call("revoke_session", world.caller(bob), {"sid": bob.sid})
        await world.cda.call("revoke_session", ROOT, {"sid": alice.sid})
        return alice, bob

    for got in run(scene()):
        assert revoked_set(world).is_revoked(got.sid, got.name, got.issued_at)
        assert revoked_set(world).is_job_revoked(world.caller(got), got.issued_at), (
            "who has stolen its keys could go on for 30 days"
        )


def test_a_node_joins_by_token_and_consent_once(world):
    async def scene():
        params = await world.join_params()
        rivals = [cda.call("join_node", NOBODY, params) for cda in (world.cda, world.another_cda())]
        return await asyncio.gather(*rivals, return_exceptions=True), await world.cda.call("node_list", ROOT, {})

    results, listed = run(scene())
    [answer] = [result for result in results if isinstance(result, dict)]
    [refused] = [result for result in results if not isinstance(result, dict)]
    assert isinstance(refused, BadToken | AlreadyThere)
    got = world.credentials(answer)
    node, _ = verify_x509(got.x509, world.trust, got.issued_at)
    assert (node.kind, node.name, node.roles) == ("node", "n1", {"node"})
    host = ssh.parse(ssh.key_blob(got.ssh))
    assert (host.kind, host.principals) == ("host", ("n1", "n1.demo"))
    assert host.ca in [ssh.key_blob(line) for line in world.trust.document.ssh_host_ca]
    assert [item["node"] for item in listed["nodes"]] == ["n1"]


def test_a_core_token_needs_the_owners_consent_to_core(world):
    async def scene():
        with pytest.raises(NotAllowed):
            await world.cda.call("join_node", NOBODY, await world.join_params(core=True, consent_core=False))
        params = await world.join_params(core=True)
        got = world.credentials(await world.cda.call("join_node", NOBODY, params))
        keys = await world.cda.call("issuing_keys", world.caller(got), {})
        plain = world.credentials(await world.cda.call("join_node", NOBODY, await world.join_params("n2")))
        with pytest.raises(NotAllowed):
            await world.cda.call("issuing_keys", world.caller(plain), {})
        return keys

    assert run(scene())["secrets"] == world.secrets.to_bytes()


def test_a_fourth_core_node_is_refused_until_a_lost_one_is_taken_out(world):
    async def scene():
        for name in ("n1", "n2", "n3"):
            await world.cda.call("join_node", NOBODY, await world.join_params(name, core=True))
        fourth = await world.join_params("n4", core=True)
        with pytest.raises(NotAllowed, match="three core nodes: n1, n2, n3"):
            await world.cda.call("join_node", NOBODY, fourth)
        await world.cda.call("remove_node", ROOT, {"node": "n2"})
        await world.cda.call("join_node", NOBODY, fourth)

    run(scene())


def test_a_node_that_is_refused_a_place_in_the_fabric_stays_what_it_was_and_the_token_good(world):
    refusals = [TryLater("core node n4 does not answer")]

    async def place(_node, _facts):
        if refusals:
            raise refusals.pop()
        return {}

    async def scene():
        cda, owner = world.another_cda(node_extra=place), ed25519.Ed25519PrivateKey.generate()
        plain = world.credentials(await world.cda.call("join_node", NOBODY, await world.join_params(owner=owner)))
        params = await world.join_params(core=True, owner=owner)
        with pytest.raises(TryLater):
            await cda.call("join_node", NOBODY, params)
        assert not revoked_set(world).covers(world.caller(plain), plain.issued_at)
        assert (await cda.call("join_node", NOBODY, params))["core"]

    run(scene())


def test_a_core_node_is_not_taken_out_by_mistake_while_another_one_is_silent(world):
    async def scene():
        for name in ("n1", "n2", "n3"):
            await world.cda.call("join_node", NOBODY, await world.join_params(name, core=True))
        world.account.silent = ["n2"]
        with pytest.raises(NotAllowed, match="core node n2 does not answer, so the grid needs n3"):
            await world.cda.call("remove_node", ROOT, {"node": "n3"})
        await world.cda.call("remove_node", ROOT, {"node": "n3", "force": True})

    run(scene())


def test_the_only_core_node_is_not_removed_by_mistake(world):
    async def scene():
        await world.cda.call("join_node", NOBODY, await world.join_params("n1", core=True))
        await world.cda.call("join_node", NOBODY, await world.join_params("n2"))
        with pytest.raises(NotAllowed, match="n1 is the only core node"):
            await world.cda.call("remove_node", ROOT, {"node": "n1"})

    run(scene())


def test_a_core_node_does_not_become_a_plain_one_by_joining_again_with_an_ordinary_token(world):
    async def scene():
        owner = ed25519.Ed25519PrivateKey.generate()
        await world.cda.call("join_node", NOBODY, await world.join_params(core=True, owner=owner))
        with pytest.raises(NotAllowed, match="core node"):
            await world.cda.call("join_node", NOBODY, await world.join_params(owner=owner, consent_core=True))
        await world.cda.call("join_node", NOBODY, await world.join_params(core=True, owner=owner))

    run(scene())


def test_a_name_can_be_joined_again_only_by_the_same_owner_and_the_old_credentials_die(world):
    async def scene():
        owner = ed25519.Ed25519PrivateKey.generate()
        first = world.credentials(await world.cda.call("join_node", NOBODY, await world.join_params(owner=owner)))
        with pytest.raises(AlreadyThere):
            await world.cda.call("join_node", NOBODY, await world.join_params())
        second = world.credentials(await world.cda.call("join_node", NOBODY, await world.join_params(owner=owner)))
        return first, second

    first, second = run(scene())
    revoked = revoked_set(world)
    assert revoked.covers(world.caller(first), first.issued_at)
    assert not revoked.covers(world.caller(second), second.issued_at)


def test_many_changes_of_attested_values_do_not_stall_a_nodes_renewal(world):
    async def scene():
        caller = world.caller(world.credentials(await world.cda.call("join_node", NOBODY, await world.join_params())))
        for number in range(ISSUES_MAX + 1):
            await world.cda.call("attest_node", ROOT, {"node": "n1", "site": f"s{number}"})
            asked = await world.cda.call("challenge", caller, {"purpose": "renew-node"})
            renewed = world.credentials(await world.cda.call("renew_node", caller, proven(SessionKeys.fresh(), "demo", asked)))
        return attested_in(renewed.x509[0]).site

    assert run(scene()) == f"s{ISSUES_MAX}"
    full = tuple(Issue(serial=serial, nats_key="", expires_at=NODE_CREDENTIAL_S) for serial in range(NODE_ISSUES_MAX))
    with pytest.raises(TooManyAttempts, match="256 certificates within 30 days"):
        add_node_issue(full, full[0], NODE_CREDENTIAL_S // 2 - 1)
    assert len(add_node_issue(full, full[0], NODE_CREDENTIAL_S // 2)) == NODE_ISSUES_MAX + 1


def test_a_node_renews_and_after_removal_does_not(world):
    async def scene():
        got = world.credentials(await world.cda.call("join_node", NOBODY, await world.join_params()))
        caller = world.caller(got)
        asked = await world.cda.call("challenge", caller, {"purpose": "renew-node"})
        renewed = world.credentials(await world.cda.call("renew_node", caller, proven(SessionKeys.fresh(), "demo", asked)))
        with pytest.raises(NotAllowed):
            await world.cda.call("remove_node", Caller("node", vo="demo", name="n2"), {"node": "n1"})
        await world.cda.call("remove_node", caller, {"node": "n1"})
        with pytest.raises(Revoked):
            await world.cda.call("challenge", caller, {"purpose": "renew-node"})
        return got, renewed

    for got in run(scene()):
        assert revoked_set(world).covers(world.caller(got), got.issued_at)
        assert jwt.decode(got.nats).subject in world.account.revoked


def test_a_renewal_in_the_second_of_an_earlier_revocation_is_valid(world):
    async def scene():
        await world.member()
        await world.cda.call("suspend", ROOT, {"user": "alice"})
        await world.cda.call("restore", ROOT, {"user": "alice"})
        await world.cda.call("join_node", NOBODY, await world.join_params())
        await world.cda.call("remove_node", ROOT, {"node": "n1"})
        node = world.caller(world.credentials(await world.cda.call("join_node", NOBODY, await world.join_params())))
        asked = await world.cda.call("challenge", node, {"purpose": "renew-node"})
        of_node = world.credentials(await world.cda.call("renew_node", node, proven(SessionKeys.fresh(), "demo", asked)))
        return await renew(world, await world.login()), of_node

    renewed = run(scene())
    assert [revoked_set(world).covers(world.caller(got), got.issued_at) for got in renewed] == [False, False]


def test_a_machine_that_joins_in_the_second_of_its_removal_is_in(world):
    async def scene():
        await world.cda.call("join_node", NOBODY, await world.join_params())
        await world.cda.call("remove_node", ROOT, {"node": "n1"})
        return world.credentials(await world.cda.call("join_node", NOBODY, await world.join_params()))

    got = run(scene())
    assert not revoked_set(world).covers(world.caller(got), got.issued_at)


def test_with_a_node_its_file_servers_go_and_the_volumes_that_were_there_are_named(world):
    def record(**fields):
        return msgspec.json.encode(fields)

    async def scene():
        for node in ("n1", "n2"):
            await world.cda.call("join_node", NOBODY, await world.join_params(node))
            for kind in ("mrc", "osd"):
                await world.pub.put(f"{kind}.{node}", record(node=node, address="192.0.2.9:7610", keys=[]))
        for name, mrc, removed in (("v", "n2", False), ("home-alice", "n2", False), ("old", "n2", True), ("w", "n1", False)):
            await world.pub.put(f"volume.{name}", record(name=name, id=1, mrc=mrc, owner="alice", removed=removed))
        return await world.cda.call("remove_node", ROOT, {"node": "n2"})

    assert run(scene()) == {"node": "n2", "core": False, "volumes": ["home-alice", "v"]}
    left = {key for key in world.pub.items if not key.startswith("revoked.")}
    assert left == {"node.n1", "former.n2", "mrc.n1", "osd.n1", "volume.v", "volume.home-alice", "volume.old", "volume.w"}


def test_administrators_write_the_rules_of_the_vo_and_everybody_reads_them(world):
    text = '@id("staff") forbid (principal, action == Action::"mkvol", resource) unless { principal in Group::"staff" };'

    async def scene():
        await world.member()
        alice = world.caller(await world.login())
        assert await world.cda.call("rules", alice, {}) == {"text": ""}
        with pytest.raises(NotAllowed):
            await world.cda.call("set_rules", alice, {"text": text})
        await world.cda.call("set_rules", ROOT, {"text": text})
        with pytest.raises(BadPolicy):
            await world.cda.call("set_rules", ROOT, {"text": "forbid everything"})
        with pytest.raises(BadPolicy, match='write User::"alice"'):
            await world.cda.call("set_rules", ROOT, {"text": 'forbid (principal == User::"alice@demo", action, resource);'})
        return await world.cda.call("rules", alice, {})

    assert run(scene()) == {"text": text}
    assert applied(State(), "rules.vo", world.pub.items["rules.vo"].value).rules == text


def test_administrators_set_the_disks_of_homes_and_the_bandwidth_of_repair(world):
    async def scene():
        await world.member()
        alice = world.caller(await world.login())
        with pytest.raises(NotAllowed):
            await world.cda.call("set_storage", alice, {"home_disks": "core"})
        with pytest.raises(BadQuery, match="cannot be chosen by 'tags'"):
            await world.cda.call("set_storage", ROOT, {"home_disks": "tags==mine"})
        await world.cda.call("set_storage", ROOT, {"home_disks": " site==s1 "})
        await world.cda.call("set_storage", ROOT, {"repair_bytes_s": 1000})
        return await world.cda.call("storage", alice, {})

    assert asyncio.run(scene()) == {
        "home_disks": "site==s1",
        "encrypt_homes": False,
        "repair_bytes_s": 1000,
        "member_bytes": 0,
        "member_quotas": {},
    }


def test_administrators_set_when_jobs_are_lost_and_how_often_they_are_saved(world):
    async def scene():
        await world.member()
        alice = world.caller(await world.login())
        assert await world.cda.call("settings", alice, {}) == {
            "lost_after_s": None,
            "keep_s": None,
            "catalogue": "",
            "preempt_s": None,
            "oldest_release": "",
            "has_no_older_nodes": False,
            "half_life_s": None,
            "second_factor": "",
            "chain_s": None,
        }
        with pytest.raises(NotAllowed):
            await world.cda.call("set_settings", alice, {"lost_after_s": 900.0})
        with pytest.raises(NotAllowed):
            await world.cda.call("set_settings", ROOT, {"lost_after_s": 1.0})
        await world.cda.call("set_settings", ROOT, {"lost_after_s": 900.0})
        with pytest.raises(NotAllowed):
            await world.cda.call("set_settings", ROOT, {"keep_s": 0.0})
        with pytest.raises(NotAllowed):
            await world.cda.call("set_settings", alice, {"preempt_s": 300.0})
        with pytest.raises(NotAllowed, match="before a preemption"):
            await world.cda.call("set_settings", ROOT, {"preempt_s": 0.0})
        await world.cda.call("set_settings", ROOT, {"keep_s": 60.0})
        return await world.cda.call("settings", alice, {})

    assert run(scene()) == {
        "lost_after_s": 900.0,
        "keep_s": 60.0,
        "catalogue": "",
        "preempt_s": None,
        "oldest_release": "",
        "has_no_older_nodes": False,
        "half_life_s": None,
        "second_factor": "",
        "chain_s": None,
    }


def test_administrators_set_shares_of_members_and_groups_and_the_audit_has_them(world):
    async def scene():
        await world.member()
        alice = world.caller(await world.login())
        with pytest.raises(NotAllowed):
            await world.cda.call("set_share", alice, {"holder": "alice", "share": 9})
        for share in (0, -1, float("nan"), float("inf"), "2"):
            with pytest.raises(BadParams):
                await world.cda.call("set_share", ROOT, {"holder": "alice", "share": share})
        for share in (2, None):
            with pytest.raises(NoSuchMember):
                await world.cda.call("set_share", ROOT, {"holder": "staff", "share": share})
        await world.cda.call("set_groups", ROOT, {"user": "alice", "groups": ["staff"]})
        await world.cda.call("set_share", ROOT, {"holder": "staff", "share": 3})
        await world.cda.call("set_share", ROOT, {"holder": "alice", "share": 0.5})
        assert await world.cda.call("shares", alice, {}) == {"shares": {"staff": 3.0, "alice": 0.5}}
        await world.cda.call("set_groups", ROOT, {"user": "alice", "groups": []})
        return await world.cda.call("set_share", ROOT, {"holder": "staff", "share": None})

    assert run(scene()) == {"shares": {"alice": 0.5}}
    noted = [
        (one["detail"]["subject"], one["detail"]["set"])
        for one in world.audited()
        if one["what"] == "cda.set_share" and one["allowed"]
    ]
    assert noted == [("staff", "3"), ("alice", "0.5"), ("staff", "default")]


def test_only_administrators_set_caps_and_the_half_life_and_only_where_all_nodes_obey_them(world):
    async def cap(holder, caller=ROOT, **params):
        rows = (await world.cda.call("set_cap", caller, {"holder": holder, **params}))["caps"]
        return [tuple(row.values()) for row in rows]

    async def scene():
        await world.member()
        alice = world.caller(await world.login())
        for method, params in (("set_cap", {"holder": "alice", "jobs": 9}), ("set_settings", {"half_life_s": 7200.0})):
            with pytest.raises(UsageError, match=r"need release 0\.5"):
                await world.cda.call(method, ROOT, params)
        await world.cda.desk.registry.settings.put("vo", oldest_release.OF_NEW_VO)
        for method, params in (("set_cap", {"holder": "alice", "jobs": None}), ("set_settings", {"half_life_s": 7200.0})):
            with pytest.raises(NotAllowed):
                await world.cda.call(method, alice, params)
        for bad in (-1, 1.5, "2", 1 << 40):
            with pytest.raises(BadParams):
                await cap("alice", cores=bad)
        for bad in (0.0, float("nan"), 1e9):
            with pytest.raises(BadParams):
                await world.cda.call("set_settings", ROOT, {"half_life_s": bad})
        for holder, each in (("staff", False), ("alice", True), ("", False)):
            with pytest.raises(NoSuchMember):
                await cap(holder, each=each, jobs=1)
        assert (await world.cda.call("set_settings", ROOT, {"half_life_s": 7200.0}))["half_life_s"] == 7200
        await cap("alice", cores=8)
        await cap("", each=True, gpus=0)
        assert await cap("alice", jobs=2) == [("", True, None, 0, None), ("alice", False, 8, None, 2)]
        assert len((await world.cda.call("caps", alice, {}))["caps"]) == 2
        with pytest.raises(NotAllowed, match="ignore the VO's caps"):
            await world.cda.call("set_settings", ROOT, {"oldest_release": "0.4"})
        await cap("", each=True, gpus=None)
        return await cap("alice", cores=None, jobs=None)

    assert run(scene()) == []
    noted = [one["detail"] for one in world.audited() if one["what"] == "cda.set_cap" and one["allowed"]]
    assert (noted[0]["subject"], noted[0]["set"]) == ("alice", "each=False cores=8")


def test_every_decision_is_in_the_audit_without_secrets(world):
    async def scene():
        await world.member()
        got = await world.login()
        with pytest.raises(LoginRefused):
            await world.login(password="wrong horse")
        await world.cda.call("logout", world.caller(got), {})

    run(scene())
    lines = world.audited()
    assert [(line["what"], line["allowed"]) for line in lines] == [
        ("cda.invite", True),
        ("cda.accept", True),
        ("cda.login", True),
        ("cda.login", False),
        ("cda.logout", True),
    ]
    text = world.audit.path.read_text()
    assert "horse" not in text
    assert "xos1." not in text
    assert verify_file(world.audit.path)[0] == len(lines)


def test_the_trust_answer_can_be_checked_by_the_fingerprint_in_a_token(world):
    from xtreemos.vo.records.document import open_document

    async def scene():
        made = await world.cda.call("invite", ROOT, {"user": "alice"})
        return tokens.parse_token(made["token"]), await world.cda.call("trust", NOBODY, {})

    token, answer = run(scene())
    assert open_document(answer["document"], root_sha256=token.ca, vo=token.vo).vo == "demo"
    assert token.endpoints == ("192.0.2.1:7601",)


def test_stored_records_keep_no_secret_of_a_token(world):
    async def scene():
        made = await world.cda.call("invite", ROOT, {"user": "alice"})
        return tokens.parse_token(made["token"])

    token = run(scene())
    assert all(token.secret not in entry.value for entry in world.vo_bucket.items.values())
    assert all(b"argon2" not in entry.value for entry in world.pub.items.values())


def test_parameters_of_the_wrong_shape_are_refused_not_crashed_on(world):
    async def scene():
        for params in (None, [], "x", {"user": 5}, {"user": "alice", "extra": 1}, {"user": "a" * 10_000}):
            with pytest.raises(XosError):
                await world.cda.call("invite", ROOT, params)

    run(scene())
    assert len(world.audited()) == 6


def test_a_client_renewing_in_a_loop_is_told_to_wait(world):
    async def scene():
        await world.member()
        got = await world.login()
        for _ in range(31):
            got = await renew(world, got)
        with pytest.raises(TooManyAttempts):
            await renew(world, got)

    run(scene())
    assert msgspec.msgpack.decode(next(e.value for k, e in world.vo_bucket.items.items() if k.startswith("session.")))


def test_the_list_of_nodes_can_be_asked_for_some_of_them(world):
    async def listed(**params):
        return [row["node"] for row in (await world.cda.call("node_list", ROOT, params))["nodes"]]

    async def scene():
        await world.cda.call("join_node", NOBODY, await world.join_params())
        [node] = await listed()
        assert (await listed(nodes=[node, "gone"]), await listed(nodes=[]), await listed(core=True)) == ([node], [], [])
        for names in (["*"], [node] * 65):
            with pytest.raises(XosError) as refusal:
                await listed(nodes=names)
            assert refusal.value.fault == "caller"

    run(scene())


def test_the_reply_guard_outlives_an_interrupted_switch_and_later_accounts(world, monkeypatch):
    async def killed(_jwt):
        raise asyncio.CancelledError

    async def scene():
        desk, published = world.cda.desk, world.account.published
        with monkeypatch.context() as patched:
            patched.setattr(world.account, "publish", killed)
            with pytest.raises(asyncio.CancelledError):
                await desk.set_guard(is_on=True)
        published.clear()
        for is_on in (None, None, True):
            await desk.set_guard(is_on=is_on)
        monkeypatch.setattr("xtreemos.vo.cda.core.context.ACCOUNT_FORM", 99)
        await desk.publish_account()
        await desk.set_guard(is_on=False)
        assert ['"guarded": true' in one for one in published] == [True, True, False]

    run(scene())


def test_the_nats_account_of_an_earlier_release_is_replaced_once(world, monkeypatch):
    async def scene():
        desk = world.cda.desk
        with monkeypatch.context() as earlier:
            earlier.setattr("xtreemos.vo.cda.core.context.ACCOUNT_FORM", 2)
            await desk.publish_account()
        before = len(world.account.published)
        await desk.upgrade_account()
        await desk.upgrade_account()
        assert len(world.account.published) == before + 1

    run(scene())
