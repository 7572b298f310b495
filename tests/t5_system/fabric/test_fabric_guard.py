"""Members and nodes cannot have the answers of a real nats-server delivered to subjects on which they may not publish."""

import asyncio
import base64
import json

import pytest

from kits.nats import NatsGrid, grid_of, running
from xtreemos.errors import PermissionRefused
from xtreemos.fabric import guard, subjects
from xtreemos.fabric.errors import ApiError, Unreachable
from xtreemos.fabric.fairqueue import Bound
from xtreemos.fabric.kv import ensure_bucket, open_bucket
from xtreemos.fabric.stream import append, ensure_stream, read_ack, stream_info

pytestmark = [pytest.mark.log_warnings(r"the fabric refused"), pytest.mark.guard]

WAIT_S = 60
RECORD = "$KV.vo.record"
SUBMIT, INFO, GET = "jobs.submit.alice.j1", "$JS.API.STREAM.INFO.KV_pub", "$JS.API.STREAM.MSG.GET.KV_pub"
REQUESTS = [("member", SUBMIT), ("node", INFO), ("node", GET)]


async def _furnish(grid):
    grid.service = await grid.connect("service", "n1")
    grid.member = await grid.connect("member", "alice")
    grid.node = await grid.connect("node", "n7")
    grid.records, grid.pub = await ensure_bucket(grid.service, "vo"), await ensure_bucket(grid.service, "pub")
    await grid.pub.put("key", b"value")
    await ensure_stream(grid.service, {"name": subjects.SUBMIT_STREAM, "subjects": [subjects.SUBMIT_FILTER], "max_msg_size": 1000})


async def _prepare(grid):
    await grid.set_guard(True)
    await _furnish(grid)
    await guard.serve(grid.service)


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with grid_of(tmp_path_factory, _prepare) as world:
        yield world


@pytest.fixture
def run(world):
    return running(world, 2 * WAIT_S)


async def _work(grid):
    """Submit and read as honest clients do. Earlier requests have taken the same path."""
    await append(grid.member, SUBMIT, b"job", timeout_s=WAIT_S)
    assert (await (await open_bucket(grid.node, "pub", follow=True)).get("key")).value == b"value"


async def _arrives(grid, target, sending):
    """Tell whether `sending` causes a message on `target`."""
    heard = await grid.service.listen(target)
    await grid.service.confirm()
    await sending
    await _work(grid)
    await grid.service.confirm()
    await heard.close()
    return heard.has_waiting


@pytest.mark.parametrize("target", [RECORD, "kv.pub.key", "$JS.API.STREAM.PURGE.KV_vo", "node.n8.jobs", "guard.jobs.submit.bob.j1"])
@pytest.mark.parametrize(("role", "subject"), REQUESTS)
def test_the_server_answers_into_inboxes_only(run, role, subject, target):
    async def claim(grid):
        await grid.records.put("record", b"whole")
        sending = getattr(grid, role).publish(subject, b"{}", reply=target, headers={"Nats-Msg-Id": "a"})
        assert not await _arrives(grid, target, sending)
        assert (await grid.records.get("record")).value == b"whole"

    run(claim)


@pytest.mark.parametrize(("role", "subject"), [*REQUESTS, ("member", "nodes.query")])
def test_the_server_sends_no_trace_to_a_forbidden_subject(run, role, subject):
    async def claim(grid):
        headers = {"Nats-Msg-Id": "a", "Nats-Trace-Dest": RECORD}
        assert not await _arrives(grid, RECORD, getattr(grid, role).publish(subject, b"{}", reply="_INBOX.x", headers=headers))

    run(claim)


@pytest.mark.parametrize(("role", "subject"), REQUESTS)
def test_a_request_in_the_same_packet_as_the_login_is_guarded_too(run, role, subject):
    """The server decides once for each packet whether its client has mappings."""

    async def send(grid):
        port, credentials = grid.servers[0].config.client_port, grid.credentials(role, "alice")
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=grid.context)
        nonce = json.loads((await reader.readline()).removeprefix(b"INFO"))["nonce"]
        signature = base64.b64encode(credentials.key.sign(nonce.encode())).decode()
        login = json.dumps({"jwt": credentials.token, "sig": signature, "verbose": False})
        writer.write(f"CONNECT {login}\r\nPUB {subject} {RECORD} 2\r\n{{}}\r\nPING\r\n".encode())
        await reader.readuntil(b"PONG")
        writer.transport.abort()

    async def claim(grid):
        assert not await _arrives(grid, RECORD, send(grid))

    run(claim)


@pytest.mark.parametrize(
    ("role", "subject"),
    [
        *((role, f"direct.{subject}") for role, subject in REQUESTS),
        ("member", "jobs.submit.bob.j1"),
        ("member", "guard.jobs.submit.bob.j1"),
        ("member", GET),
        ("node", SUBMIT),
        ("node", "guard.$JS.API.STREAM.MSG.GET.KV_vo"),
    ],
)
def test_the_guard_gives_nobody_a_further_subject(run, role, subject):
    async def claim(grid):
        with pytest.raises(PermissionRefused):
            await getattr(grid, role).request(subject, b"{}", WAIT_S)

    run(claim)


@pytest.mark.parametrize(
    "sent",
    [
        b"PUB nodes.odd.a\vSID 1\r\nx",
        b"HPUB nodes.odd.a\fSID 12 13\r\nNATS/1.0\r\n\r\nx",
        b"PUB nodes.odd.a _INBOX.a\vb 1\r\nx",
        b"HPUB nodes.odd.a 1 2\r\n?x",
        b"HPUB nodes.odd.a 14 15\r\nNATS/1.0 \xff\r\n\r\nx",
    ],
    ids=["subject", "subject-with-headers", "reply", "short-headers", "bad-status"],
)
def test_a_malformed_message_reaches_only_the_subscription_of_its_subject(run, sent):
    async def claim(grid):
        own, other = await grid.service.listen("nodes.odd.*"), await grid.service.listen("kv.pub.odd")
        await grid.service.confirm()
        [sid] = other.sids.values()
        await grid.node._link._send_command(sent.replace(b"SID", b"%d" % sid) + b"\r\n")
        await grid.node.publish("nodes.odd.b", b"next")
        first = await own.next()
        await own.close()
        await other.close()
        assert not other.has_waiting
        assert first.data == b"x"

    run(claim)


def test_a_streams_refusal_reaches_the_member(run):
    async def claim(grid):
        with pytest.raises(ApiError, match="exceeds"):
            await append(grid.member, SUBMIT, bytes(2000), timeout_s=WAIT_S)

    run(claim)


def test_the_guard_is_switched_on_and_off_under_connected_clients(tmp_path):
    async def switch(grid, is_on):
        links = {one: one.state.links for one in (grid.member, grid.node)}
        await grid.set_guard(is_on)
        for fabric, before in links.items():
            async for state in fabric.states():
                if state.links > before:
                    break

    async def main():
        async with asyncio.timeout(2 * WAIT_S), NatsGrid(tmp_path) as grid:
            await _furnish(grid)
            await switch(grid, True)
            assert (await grid.pub.get("key")).value == b"value", "a core node needs no guard"
            await guard.serve(grid.service)
            assert not await _arrives(grid, RECORD, grid.node.publish(INFO, b"", reply=RECORD))
            await switch(grid, False)
            await _work(grid)

    asyncio.run(main())


@pytest.mark.parametrize(("role", "subject"), REQUESTS[:2])
def test_a_request_in_the_middle_of_a_switch_may_be_repeated(tmp_path, monkeypatch, role, subject):
    """A server applies the mappings first, and disconnects the clients with the old permissions a moment later."""
    monkeypatch.setattr("xtreemos.fabric.connection.SWITCH_S", WAIT_S)
    permissions = subjects.permissions

    async def main():
        async with asyncio.timeout(2 * WAIT_S), NatsGrid(tmp_path) as grid:
            with monkeypatch.context() as patched:
                patched.setattr(subjects, "permissions", lambda role, **_: permissions(role))
                await grid.set_guard(True)
            client = await grid.connect(role, "alice")
            asking = asyncio.create_task(client.request(subject, b"{}", WAIT_S))
            for _ in range(2):  # the first round trip begins before the request
                await client.confirm()
            await grid.set_guard(True)
            with pytest.raises(Unreachable):
                await asking

    asyncio.run(main())


def test_a_guard_that_lost_its_link_drops_the_waiting_submissions(tmp_path, monkeypatch):
    """After a long freeze, the stream would not know them as duplicates any more."""
    monkeypatch.setattr(guard, "SUBMISSIONS_AT_ONCE", 1)
    monkeypatch.setattr(guard, "TRY_S", WAIT_S)

    async def main():
        async with asyncio.timeout(2 * WAIT_S), NatsGrid(tmp_path) as grid:
            await grid.set_guard(True)
            core, other, member = await grid.connect(), await grid.connect("service", "n2"), await grid.connect("member", "alice")
            forwarded = await other.listen(SUBMIT)
            await other.confirm()
            await guard.serve(core)
            for data in (b"first", b"waiting"):
                await member.publish(SUBMIT, data, reply="_INBOX.x", headers={"Nats-Msg-Id": "a"})
            await member.confirm()
            await core.confirm()
            assert (await forwarded.next()).data == b"first"
            core.drop_link("frozen")
            await core.wait_connected(WAIT_S)
            await member.publish(SUBMIT, b"new", reply="_INBOX.x", headers={"Nats-Msg-Id": "b"})
            assert (await forwarded.next()).data == b"new"

    asyncio.run(main())


@pytest.mark.parametrize(("size", "room"), [(1, 512), (1_000_000, 16)])
def test_a_members_flood_is_refused_and_another_member_has_the_next_turn(tmp_path, monkeypatch, size, room):
    """The test plays the stream, and so decides when the guard's only worker goes on."""
    monkeypatch.setattr(guard, "SUBMISSIONS_AT_ONCE", 1)
    monkeypatch.setattr(guard, "TRY_S", WAIT_S)

    async def main():
        async with asyncio.timeout(2 * WAIT_S), NatsGrid(tmp_path) as grid:
            await grid.set_guard(True)
            core, store = await grid.connect(), await grid.connect("service", "n2")
            alice, bob = await grid.connect("member", "alice"), await grid.connect("member", "bob")
            forwarded, answers = await store.listen(subjects.SUBMIT_FILTER), await alice.listen(f"{alice.settings.inbox}.flood")
            await store.confirm()
            await guard.serve(core)
            for number in range(1 + room + 3):
                await alice.publish(SUBMIT, bytes(size), reply=answers.subject, headers={"Nats-Msg-Id": f"a{number}"})
                await alice.confirm()
                await core.confirm()
            await bob.publish("jobs.submit.bob.j1", b"job", reply="_INBOX.x", headers={"Nats-Msg-Id": "b"})
            await bob.confirm()
            await core.confirm()
            senders = []
            for _ in range(1 + room + 1):
                senders.append(subjects.part((message := await forwarded.next()).subject, 2))
                await store.publish(message.reply, b'{"seq": 1}')
            assert senders.index("bob") == 2, "behind the one that is being stored, and one more"
            for _ in range(3):
                with pytest.raises(Unreachable, match="too many submissions") as refused:
                    read_ack(await answers.next(), SUBMIT, None)
                assert not refused.value.definite, "another guard may have stored it"

    asyncio.run(main())


def test_a_flood_of_questions_is_bounded_and_others_take_turns(run):
    async def claim(grid):
        heard, bob = await grid.service.listen(subjects.QUESTIONS_FILTER), await grid.connect("member", "bob")
        await grid.service.confirm()
        for member, name in [(grid.member, "alice")] * 20 + [(bob, "bob")]:
            await member.publish(subjects.question(name, "list"), bytes(1_000_000))
            await member.confirm()
            await grid.service.confirm()
        await heard.close()
        senders = []
        while heard.has_waiting:
            senders.append(subjects.part((await heard.next()).subject, 2))
        assert senders == ["alice", "bob", *["alice"] * 15]

    run(claim)


@pytest.mark.integrity
def test_bursts_beyond_the_guards_bounds_succeed_by_retries(tmp_path, monkeypatch):
    for name in ("SUBMISSIONS_EACH", "READS_EACH"):
        monkeypatch.setattr(guard, name, Bound(8, 1 << 20))

    async def main():
        async with asyncio.timeout(2 * WAIT_S), NatsGrid(tmp_path) as grid:
            await _prepare(grid)
            stored = await asyncio.gather(*(append(grid.member, SUBMIT, b"job", timeout_s=WAIT_S) for _ in range(100)))
            assert sorted(stored) == list(range(1, 101))
            read = await asyncio.gather(*(stream_info(grid.node, "KV_pub", timeout_s=WAIT_S) for _ in range(50)))
            assert {info["state"]["messages"] for info in read} == {1}

    asyncio.run(main())


@pytest.mark.integrity
def test_three_guards_store_a_submission_once_although_a_fourth_hangs(tmp_path):
    async def main():
        async with asyncio.timeout(4 * WAIT_S), NatsGrid(tmp_path, servers=3) as grid:
            await grid.set_guard(True)
            cores = [await grid.connect("service", f"n{at}", server=at) for at in range(3)]
            config = {"name": subjects.SUBMIT_STREAM, "subjects": [subjects.SUBMIT_FILTER]}
            await ensure_stream(cores[0], config, copies=3, timeout_s=WAIT_S)
            await cores[0].listen("guard.>", queue=subjects.CDA_QUEUE)
            for core in cores:
                await guard.serve(core)
            member = await grid.connect("member", "alice")
            assert [await append(member, SUBMIT, b"job", timeout_s=WAIT_S) for _ in range(20)] == list(range(1, 21))
            assert (await stream_info(cores[0], subjects.SUBMIT_STREAM))["state"]["messages"] == 20

    asyncio.run(main())
