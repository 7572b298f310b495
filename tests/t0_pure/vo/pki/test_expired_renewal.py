"""What a login can do after its certificate has ended: renew it, and leave a ticket for its programs' files."""

from asyncio import run

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kits.vo import NOBODY, ROOT, START, World, issued_to, proven
from xtreemos.vo.client.cda_client import Issued, OwnCda
from xtreemos.vo.errors import BadCredential, Replayed, Revoked
from xtreemos.vo.model import AWAY_TICKET_S, SESSION_S_MAX, Revocation, Session
from xtreemos.vo.pki import expired_renewal
from xtreemos.vo.pki.credentials import SessionKeys
from xtreemos.vo.pki.revocation import RevocationSet, nats_revocations, sid_key
from xtreemos.vo.registry.store import RecordTable
from xtreemos.xtreemfs.auth.ticket import Ticket, chain_judge, sign_ticket, verify_ticket
from xtreemos.xtreemfs.errors import TicketRefused

NIGHT_S = 13 * 3600


@pytest.fixture
def world(tmp_path):
    world = World(tmp_path)
    yield world
    world.passwords.close()
    world.audit.close()


def client(world, caller=NOBODY):
    return OwnCda(world.trust, lambda method, params: world.cda.call(method, caller, params))


def job_below(world, login):
    keys, roles, end = SessionKeys.fresh(), ("member", "job:jaaaaaaaaaaaa"), START + 3600
    session = Session(sid=login.credentials.sid, user="alice", created_at=START, ends_at=end, expires_at=end, roles=roles)
    return Issued(keys, world.cda.desk.issuer.issue_user(session, keys.public(), serial=7, now=START), world.trust)


async def logged_in(world):
    await world.member()
    return await client(world).login("alice", "correct horse")


def test_a_lapsed_login_is_renewed_without_being_prolonged_also_if_an_answer_is_lost(world):
    async def scene():
        old = await logged_in(world)
        world.clock.now += NIGHT_S
        await client(world).renew_lapsed(old)
        return old.credentials, (await client(world).renew_lapsed(old)).credentials

    old, new = run(scene())
    assert (world.caller(new).sid, new.ends_at) == (old.sid, old.ends_at)
    assert world.audited()[-1]["detail"].items() >= {"subject": "alice", "sid": old.sid}.items()


@pytest.mark.parametrize("end", ["logout", "revoked", "suspended", "restored", "end date", "seven days"])
def test_a_lapsed_login_is_not_renewed_after_logout_revocation_suspension_or_an_end(world, end):
    async def scene():
        old, root = await logged_in(world), client(world, ROOT)
        if end == "logout":
            await client(world, world.caller(old.credentials)).call("logout")
        if end == "end date":
            await root.call("set_end_date", {"user": "alice", "until": int(world.clock.now) + 3600})
        world.clock.now += SESSION_S_MAX if end == "seven days" else NIGHT_S
        if end == "revoked":
            await root.call("revoke_session", {"sid": old.credentials.sid})
        if end in ("suspended", "restored"):
            await root.call("suspend", {"user": "alice"})
        if end == "restored":
            await root.call("restore", {"user": "alice"})
        with pytest.raises(Revoked):
            await client(world).renew_lapsed(old)

    run(scene())


def test_only_the_latest_keys_of_the_login_itself_renew_it(world):
    async def scene():
        old = await logged_in(world)
        world.clock.now += NIGHT_S
        of_job = job_below(world, old)
        for other, why in ((Issued(SessionKeys.fresh(), old.credentials, old.trust), "changed after"), (of_job, "a job cannot")):
            with pytest.raises(BadCredential, match=why):
                await client(world).renew_lapsed(other)
        new = await client(world).renew_lapsed(old)
        await client(world, world.caller(new.credentials)).renew()
        with pytest.raises(Revoked, match="with other keys"):
            await client(world).renew_lapsed(old)

    run(scene())


def test_a_lapsed_proof_works_once_and_for_its_own_new_keys(world):
    async def scene():
        old, keys = await logged_in(world), SessionKeys.fresh()
        world.clock.now += NIGHT_S
        first = expired_renewal.sign(expired_renewal.FOR_CHALLENGE, old.credentials.x509, old.keys.x509)
        asked = await client(world).call("challenge", {"purpose": "renew", "lapsed": first})
        proof = expired_renewal.sign(
            expired_renewal.for_renewal(asked["challenge"], keys.public()), old.credentials.x509, old.keys.x509
        )
        for other_keys, shown in ((SessionKeys.fresh(), proof), (keys, first)):
            with pytest.raises(BadCredential, match="another request"):
                await client(world).call("renew_lapsed", proven(other_keys, world.vo, asked) | {"lapsed": shown})
        params = proven(keys, world.vo, asked) | {"lapsed": proof}
        await client(world).call("renew_lapsed", params)
        with pytest.raises(Replayed):
            await client(world).call("renew_lapsed", params)

    run(scene())


SOMEBODY = issued_to("alice")


@given(st.binary(max_size=100))
def test_other_bytes_are_no_proof_and_no_certificate(data):
    for record in (data, expired_renewal.sign(b"", [data], SOMEBODY.keys.x509)):
        with pytest.raises(BadCredential):
            expired_renewal.signer(record, b"", SOMEBODY.trust, START)


def test_a_lasting_ticket_is_a_logins_for_25_hours_and_ends_with_the_logout(world):
    revoked = RevocationSet()

    def verify(signer, after_s, *, signed_s=0, life_s=AWAY_TICKET_S):
        ticket = Ticket("demo", "alice", "n2", START + signed_s, START + signed_s + life_s)
        record, judge = sign_ticket(ticket, signer.credentials.x509, signer.keys.x509), chain_judge(lambda: world.trust, revoked)
        revoked.prune(START + after_s)
        return verify_ticket(record, vo="demo", node="n2", now_s=START + after_s, verify_chain=judge)

    async def scene():
        login = await logged_in(world)
        assert verify(login, NIGHT_S).expires_at == START + AWAY_TICKET_S
        with pytest.raises(TicketRefused, match="expired"):
            verify(login, AWAY_TICKET_S)
        of_job = job_below(world, login)
        for signer, how in ((login, {"life_s": AWAY_TICKET_S + 1}), (login, {"signed_s": NIGHT_S}), (of_job, {})):
            with pytest.raises(BadCredential, match="expired"):
                verify(signer, NIGHT_S, **how)
        await client(world, world.caller(login.credentials)).call("logout")
        revoked.apply(sid_key(login.credentials.sid), *await world.registry.revoked.all())
        with pytest.raises(Revoked):
            verify(login, 12 * 3600 + AWAY_TICKET_S - 2, signed_s=12 * 3600 - 1)

    run(scene())


def test_the_fabric_lists_the_key_of_a_logout_only_until_that_key_expires(world):
    async def scene():
        made = (await logged_in(world)).credentials
        await client(world, world.caller(made)).call("logout")
        records = await world.registry.revoked.all()
        return [len(nats_revocations(records, at)) for at in (made.expires_at - 1, made.expires_at)]

    assert run(scene()) == [1, 0]


def test_a_second_revocation_does_not_shorten_the_life_of_the_record(world, monkeypatch):
    lives_s = []

    async def replace(_shelf, _name, _held, _new, ttl_s):
        lives_s.append(ttl_s)

    monkeypatch.setattr(RecordTable, "replace", replace)
    for life_s in (AWAY_TICKET_S, 60):
        run(world.registry.revoke(sid_key("a" * 32), Revocation(at=START, until=START + life_s), START))
    assert lives_s == [AWAY_TICKET_S]
