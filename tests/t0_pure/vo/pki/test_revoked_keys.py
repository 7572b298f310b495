"""No list of revoked keys outgrows its value, and no key is lost."""

from __future__ import annotations

import asyncio
from unittest.mock import MagicMock

import pytest

from kits.vo import ROOT, START, World, issued_to
from xtreemos.fabric import jwt
from xtreemos.fabric.kv import VALUE_BYTES_MAX
from xtreemos.node.vo.account import RevokedClients, VoAccount
from xtreemos.vo.model import Issue
from xtreemos.vo.pki.authority_keys import found_grid
from xtreemos.vo.pki.revocation import LISTED_MAX, RECORD_KEYS_MAX, USED_MAX, AccountList, nats_revocations, sid_key, subject_key
from xtreemos.vo.registry.store import AccountState

END = START + 3600


def key(number: int) -> str:
    return f"U{number:055}"


def issues(numbers, expires_at=END) -> tuple[Issue, ...]:
    return tuple(Issue(serial=number, nats_key=key(number), expires_at=expires_at) for number in numbers)


def void(count: int) -> dict[str, int]:
    return dict.fromkeys(map(key, range(count)), END)


@pytest.fixture
def world(tmp_path):
    made = World(tmp_path)
    yield made
    made.audit.close()


def test_used_keys_come_first_and_leave_room_for_the_latest_revocations():
    listed, revoked = AccountList(), void(10_000)
    assert listed.select(void(LISTED_MAX), START) == void(LISTED_MAX)
    for number in range(USED_MAX + 5):
        listed.note_use(key(number), END)
    expected = [*range(5, USED_MAX + 5), *range(10_000 - LISTED_MAX + USED_MAX, 10_000)]
    assert sorted(listed.select(revoked, START)) == [key(number) for number in expected]
    assert (listed.used_percent(START), listed.used_percent(END), listed.select({}, END)) == (100, 0, {})


def test_a_full_account_fits_into_one_value(world):
    account = VoAccount(lambda: world.trust, found_grid("grid", START), MagicMock(), 1)
    token = account.mint(void(LISTED_MAX), START, guarded=True)
    assert len(AccountState(jwt=token, revocations=void(LISTED_MAX), version=1).to_bytes()) < 0.95 * VALUE_BYTES_MAX


def test_a_connected_client_is_found_when_a_burst_of_revocations_omits_its_key():
    listed, due, shown = AccountList(), asyncio.Event(), issued_to("alice")
    clients, far = RevokedClients(MagicMock(), (), listed, due), 1 << 40
    asyncio.run(clients._hear(shown.credentials.nats))
    revoked = {shown.keys.nats.public: far} | dict.fromkeys(void(LISTED_MAX), far)
    assert shown.keys.nats.public not in listed.select(revoked, START)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("time.time", lambda: START)
        clients.update(revoked)
    assert due.is_set()
    assert shown.keys.nats.public in listed.select(revoked, START)
    due.clear()
    clients.update({shown.keys.nats.public: far})
    assert due.is_set(), "when the others have expired, an omitted key must be published before the watch ends"


def test_records_stay_small_for_a_name_that_is_used_again_and_for_a_login_with_many_jobs(world):
    async def scene():
        desk = world.cda.desk
        for _repeat in range(2):
            await desk.revoke(sid_key("a" * 32), issues(range(1000, 2000)), "root")
        assert len(await world.registry.revoked.names()) == 4
        await desk.revoke(subject_key("node", "n1"), issues([0], START + 100), "root")
        for number in range(1, 300):
            await desk.revoke(subject_key("node", "n1"), issues([number]), "root")
        return await world.registry.revoked.all()

    records, numbers = asyncio.run(scene()), {*range(300), *range(1000, 2000)}
    assert max(len(one.nats_keys) for one in records) == RECORD_KEYS_MAX
    assert {serial for one in records for serial in one.serials} == numbers
    assert nats_revocations(records, START).keys() == set(map(key, numbers))
    assert nats_revocations(records, START + 3000).keys() == set(map(key, numbers - {0}))


def test_a_revocation_reads_no_earlier_ones_again_and_is_listed_at_any_fill(world):
    async def scene():
        await world.member()
        made = jwt.decode((await world.login()).nats)
        for number in range(LISTED_MAX + 500):
            await world.cda.desk.revoke(subject_key("node", f"r{number}"), issues([number]), "root")
        await world.cda.desk.publish_account()
        world.clock.now += 1
        before = world.pub.reads
        await world.cda.call("suspend", ROOT, {"user": "alice"})
        assert world.pub.reads - before < 50
        assert len(world.account.revoked) == LISTED_MAX
        assert made.subject in world.account.revoked

    asyncio.run(scene())


def test_a_slow_core_node_does_not_replace_the_account_by_an_older_list(world, monkeypatch):
    async def scene():
        slow, other = world.cda.desk, world.another_cda().desk
        listed_keys = slow._listed_keys

        async def overtaken():
            found = await listed_keys()
            monkeypatch.undo()
            await other.revoke(subject_key("node", "n2"), issues([2]), "root")
            await other.publish_account()
            return found

        await slow.revoke(subject_key("node", "n1"), issues([1]), "root")
        monkeypatch.setattr(slow, "_listed_keys", overtaken)
        await slow.publish_account()

    asyncio.run(scene())
    assert world.account.revoked == {key(1), key(2)}
