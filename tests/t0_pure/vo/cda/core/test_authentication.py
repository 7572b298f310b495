"""Tickets, second factors, robots' tokens and the rescue of a VO, on a dict-backed registry."""

from __future__ import annotations

import asyncio

import argon2
import pytest

from kits.vo import NOBODY, ROOT, World, proven
from xtreemos.errors import UsageError
from xtreemos.node.vo.rescue import rescue
from xtreemos.vo.cda.core import authentication, totp
from xtreemos.vo.errors import (
    AlreadyThere,
    BadToken,
    CodeNeeded,
    FactorNeeded,
    LoginRefused,
    NoSuchMember,
    NotAllowed,
    Replayed,
    Revoked,
    TooManyAttempts,
)
from xtreemos.vo.pki import tokens
from xtreemos.vo.pki.credentials import SessionKeys

PASSWORD, SECRET = "correct horse", b"12345678901234567890"
run = asyncio.run


@pytest.fixture
def world(tmp_path):
    world = World(tmp_path)
    run(world.member("alice"))
    yield world
    world.passwords.close()
    world.audit.close()


def call(world, method, caller=ROOT, **params):
    return run(world.cda.call(method, caller, params))


def user(world, name="alice"):
    return run(world.registry.users.get(name)).record


def prolong(world, session, password):
    caller = world.caller(session)
    params = proven(SessionKeys.fresh(), world.vo, call(world, "challenge", caller, purpose="renew"))
    return world.credentials(call(world, "renew", caller, password=password, **params))


def accept(world, invitation, password=PASSWORD):
    token = tokens.parse_token(invitation["token"])
    call(world, "accept", NOBODY, id=token.id, secret=token.secret, password=password)


def test_a_ticket_works_once_for_one_member_and_a_minute(world):
    run(world.member("bob"))
    first, second, third = (run(authentication.make_ticket(world.cda.desk, user(world))) for _ in range(3))
    with pytest.raises(Replayed, match="another account"):
        run(world.login("bob", first))
    session = run(world.login("alice", first))
    with pytest.raises(Replayed, match="used before"):
        run(world.login("alice", first, cda=world.another_cda()))
    with pytest.raises(Replayed, match="used before"):
        prolong(world, session, first)
    world.clock.now += authentication.TICKET_S - 1
    assert prolong(world, session, second).ends_at > session.ends_at
    with pytest.raises(LoginRefused):
        run(world.login("alice", third[:-8] + "AAAAAAAA"))
    world.clock.now += 1
    with pytest.raises(Replayed, match="expired"):
        run(world.login("alice", third))
    assert [row["what"] for row in world.audited() if not row["allowed"]] == ["cda.login"] * 2 + ["cda.renew"] + ["cda.login"] * 2


def test_a_ticket_does_not_outlive_a_suspension_or_a_new_password(world):
    first, second = (run(authentication.make_ticket(world.cda.desk, user(world))) for _ in range(2))
    call(world, "suspend", user="alice")
    with pytest.raises(LoginRefused, match="suspended"):
        run(world.login("alice", first))
    accept(world, call(world, "invite", user="alice", again=True))
    with pytest.raises(Replayed):
        run(world.login("alice", second))


def next_code(world):
    world.clock.now += totp.STEP_S
    return totp.generator(SECRET).generate(world.clock.now).decode()


def enrolled(world):
    session = run(world.login())
    call(world, "set_totp", world.caller(session), password=PASSWORD, secret=SECRET, code=next_code(world))
    return session


def require(world, whose):
    call(world, "set_settings", oldest_release="0.6")
    call(world, "set_settings", second_factor=whose)


def first_factor(world, **changes):
    params = {"user": "alice", "password": PASSWORD, "secret": SECRET, "code": next_code(world)}
    return call(world, "first_totp", NOBODY, **params | changes)


@pytest.mark.parametrize("whose", ["admins", "all"])
def test_a_required_factor_is_set_up_before_the_next_session(world, token, whose):
    session = run(world.login())
    require(world, whose)
    if whose == "admins":
        prolong(world, session, PASSWORD)
        call(world, "set_roles", user="alice", roles=["admin", "member"])
    with pytest.raises(FactorNeeded):
        run(world.login(roles=["member"]))
    with pytest.raises(FactorNeeded):
        prolong(world, session, PASSWORD)
    assert prolong(world, session, "").ends_at == session.ends_at
    run(world.login("ci", token["token"]))
    made = first_factor(world)
    assert made["ended"] == 1
    run(world.login(password=made["ticket"]))
    run(world.login(password=f"{PASSWORD} {next_code(world)}"))


def test_only_the_password_of_a_member_without_a_factor_sets_up_the_first_one(world):
    with pytest.raises(NotAllowed):
        first_factor(world)
    require(world, "all")
    for wrong in ({"password": "wrong horse"}, {"code": "x"}, {"user": "eve"}):
        with pytest.raises(LoginRefused):
            first_factor(world, **wrong)
    with pytest.raises(UsageError):
        first_factor(world, secret=b"")
    first_factor(world)
    with pytest.raises(CodeNeeded):
        first_factor(world)


def test_a_required_factor_cannot_be_removed_or_reset_away(world):
    alice = world.caller(enrolled(world))
    require(world, "all")
    with pytest.raises(NotAllowed, match="requires a second factor"):
        call(world, "set_totp", alice, password=f"{PASSWORD} {next_code(world)}")
    with pytest.raises(NotAllowed, match="not an administrator"):
        call(world, "set_settings", alice, second_factor="")
    accept(world, call(world, "invite", user="alice", again=True))
    with pytest.raises(FactorNeeded):
        run(world.login())
    require(world, "")
    run(world.login())


def test_a_factor_is_required_only_where_all_core_nodes_obey(world):
    with pytest.raises(UsageError, match="admits earlier ones"):
        call(world, "set_settings", second_factor="all")
    require(world, "all")
    for older in ("0.5", ""):
        with pytest.raises(NotAllowed, match="no second factor"):
            call(world, "set_settings", oldest_release=older)


def test_codes_are_those_of_rfc_6238():
    assert totp.attempt(totp.Factor(secret=SECRET), "005924", 1234567890).failures == 0


def test_a_password_alone_opens_and_prolongs_nothing_once_there_is_a_second_factor(world):
    other, session = run(world.login()), enrolled(world)
    assert run(world.registry.is_session_revoked(other.sid))
    with pytest.raises(CodeNeeded):
        run(world.login())
    with pytest.raises(CodeNeeded):
        prolong(world, session, PASSWORD)
    with pytest.raises(CodeNeeded):
        call(world, "set_totp", world.caller(session), password=PASSWORD)
    with pytest.raises(CodeNeeded):
        run(authentication.prove_password(world.cda.desk, NOBODY, "alice", PASSWORD))
    with pytest.raises(argon2.exceptions.InvalidHashError):  # this is what a core node of an earlier version tries
        argon2.PasswordHasher().verify(user(world).password, PASSWORD)
    call(world, "set_password", world.caller(session), old=PASSWORD, new="ends in 123456")
    with pytest.raises(CodeNeeded):
        run(world.login("alice", "ends in 123456"))
    call(world, "set_totp", world.caller(session), password=f"ends in 123456 {next_code(world)}")
    assert run(world.login("alice", "ends in 123456")).name == "alice"


def test_a_code_works_once_and_only_with_the_password(world):
    enrolled(world)
    code = next_code(world)
    with pytest.raises(LoginRefused, match="password is wrong"):
        run(world.login("alice", f"wrong {code}"))
    assert run(world.login("alice", f"{PASSWORD} {code}")).name == "alice"
    with pytest.raises(LoginRefused, match="used before"):
        run(world.login("alice", f"{PASSWORD} {code}", cda=world.another_cda()))


def test_guessed_codes_are_slowed_down_on_all_core_nodes_and_audited(world):
    enrolled(world)
    right = next_code(world)
    for guess in range(totp.FREE_FAILURES):
        with pytest.raises(LoginRefused, match="code is wrong"):
            run(world.login("alice", f"{PASSWORD} {guess:06}", cda=world.another_cda()))
    with pytest.raises(TooManyAttempts):
        run(world.login("alice", f"{PASSWORD} {right}"))
    assert sum("one-time code" in row["why"] for row in world.audited()) == totp.FREE_FAILURES + 1
    assert run(world.login("alice", f"{PASSWORD} {next_code(world)}")).name == "alice"


def test_a_second_factor_is_set_only_with_the_password_and_a_right_code(world):
    caller = world.caller(run(world.login()))
    for password, code in (("wrong", next_code(world)), (PASSWORD, "000000")):
        with pytest.raises(LoginRefused):
            call(world, "set_totp", caller, password=password, secret=SECRET, code=code)
    assert run(world.login()).name == "alice"


@pytest.mark.parametrize("name", ["alice", "newcomer"])
def test_root_of_a_core_node_gives_a_vo_an_administrator_again(world, name):
    enrolled(world)
    call(world, "suspend", user="alice")
    accept(world, run(rescue(world.cda, ROOT, name)), "a new password")
    assert "admin" in run(world.login(name, "a new password")).roles


def test_a_rescue_gives_the_role_to_neither_the_old_password_nor_its_sessions(world):
    old = run(world.login("alice"))
    invitation = run(rescue(world.cda, ROOT, "alice"))
    steps = [(row["what"], row["detail"]["subject"]) for row in world.audited()[-3:]]
    assert steps == [("vo.rescue", "alice"), ("cda.invite", "alice"), ("cda.set_roles", "alice")]
    with pytest.raises(LoginRefused):
        run(world.login("alice"))
    assert run(world.registry.is_session_revoked(old.sid))
    accept(world, invitation, "a new password")
    assert "admin" in run(world.login("alice", "a new password")).roles


@pytest.fixture
def token(world):
    call(world, "add_robot", user="ci")
    return call(world, "add_robot_token", user="ci", life_s=7200, session_s=3600)


def test_a_robots_token_gives_a_short_session_of_that_robot_and_never_the_role_admin(world, token):
    call(world, "add_robot", user="cron")
    with pytest.raises(NotAllowed, match="robots cannot be administrators"):  # it would count as the last one
        call(world, "set_roles", user="ci", roles=["admin", "member"])
    session = run(world.login("ci", token["token"]))
    assert (session.roles, session.expires_at, session.ends_at) == (("member",), world.clock.now + 3600, world.clock.now + 3600)
    with pytest.raises(NotAllowed):
        run(world.login("ci", token["token"], roles=["admin"]))
    for name, text in (
        ("cron", token["token"]),
        ("alice", token["token"]),
        ("ci", token["token"][:-64] + "0" * 64),
        ("ci", "!robot"),
    ):
        with pytest.raises(LoginRefused):
            run(world.login(name, text))
    with pytest.raises(LoginRefused, match="does not log in with a password"):
        call(world, "set_totp", world.caller(session), password=token["token"])
    world.clock.now += 3500
    session = prolong(world, session, token["token"])
    world.clock.now += 3500
    session = prolong(world, session, token["token"])
    assert (session.roles, session.ends_at) == (("member",), token["expires_at"])
    world.clock.now += 200
    with pytest.raises(BadToken, match="expired"):
        run(world.login("ci", token["token"]))
    stored = b"".join(entry.value for entry in world.vo_bucket.items.values()) + world.audit.path.read_bytes()
    assert token["token"][-64:].encode() not in stored
    assert bytes.fromhex(token["token"][-64:]) not in stored


@pytest.mark.parametrize("keep_running", [False, True])
def test_revoking_a_robots_token_ends_its_sessions_and_jobs(world, token, keep_running):
    session, other = run(world.login("ci", token["token"])), call(world, "add_robot_token", user="ci")
    call(world, "revoke_robot_token", user="ci", id=token["id"], keep_running=keep_running)
    assert run(world.registry.is_session_revoked(session.sid)) != keep_running
    assert run(world.registry.is_revoked("f" * 32, "ci", session.issued_at)) != keep_running
    with pytest.raises(LoginRefused):
        run(world.login("ci", token["token"]))
    again = run(world.login("ci", other["token"]))
    assert not run(world.registry.is_revoked(again.sid, "ci", again.issued_at))
    assert [one["id"] for one in call(world, "robots")["robots"][0]["tokens"]] == [other["id"]]


def test_a_log_in_does_not_survive_a_concurrent_revocation_of_its_token(world, token, monkeypatch):
    prove = authentication.prove

    async def prove_then_revoke(*args):
        proof = await prove(*args)
        await world.cda.call("revoke_robot_token", ROOT, {"user": "ci", "id": token["id"]})
        return proof

    monkeypatch.setattr(authentication, "prove", prove_then_revoke)
    with pytest.raises(Revoked):
        run(world.login("ci", token["token"]))


def test_revoking_a_token_does_not_lift_a_suspension(world, token):
    call(world, "suspend", user="ci")
    call(world, "revoke_robot_token", user="ci", id=token["id"])
    assert run(world.registry.is_revoked("f" * 32, "ci", int(world.clock.now) + 1000))


def test_tokens_are_only_for_robots_and_for_a_limited_time(world, token):
    with pytest.raises(AlreadyThere):
        call(world, "add_robot", user="alice")
    with pytest.raises(NoSuchMember):
        call(world, "add_robot_token", user="alice")
    with pytest.raises(UsageError, match="366 days"):
        call(world, "add_robot_token", user="ci", life_s=400 * 86400)
