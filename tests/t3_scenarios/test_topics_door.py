"""The door to topics on real servers: who hears whom, any client of NATS, a reader that never reads, servers and doors that die or freeze."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import time
from pathlib import Path

import nats
import pytest

from kits.nats import free_ports
from kits.topics import TopicsGrid, program
from xtreemos import topics
from xtreemos.errors import PermissionRefused
from xtreemos.fabric import jwt
from xtreemos.fabric.connection import Credentials, Fabric
from xtreemos.fabric.errors import Unreachable
from xtreemos.fabric.nkeys import KeyKind, KeyPair
from xtreemos.infra.door import LINKS_EACH_MAX

WAIT_S = 30.0


def on_grid(servers=1):
    """Run an asynchronous test with a fabric and the path of a door that nobody has opened yet."""

    def decorate(scene):
        @functools.wraps(scene)
        def test(tmp_path):
            async def run():
                async with asyncio.timeout(3 * WAIT_S), TopicsGrid(tmp_path / "grid", servers=servers) as grid:
                    await grid.publish_topics()
                    await scene(grid, tmp_path / "door.sock")

            topics.use_door(str(tmp_path / "door.sock"))
            try:
                asyncio.run(run())
            finally:
                topics.use_door("")

        del test.__wrapped__  # pytest would look for fixtures named like the scene's arguments
        return test

    return decorate


async def heard(topic):
    async with asyncio.timeout(WAIT_S):
        return (await anext(topic)).value


# ---- rights


@pytest.mark.log_warnings("the fabric refused")
@on_grid()
async def test_neither_topics_nor_the_fabric_of_the_vo_hear_each_other(grid, path):
    """Every role against every family of subjects: accounts are apart, whatever a token of one of them allows."""
    assert not path.exists(), "no door is needed"
    shown = grid.shown()
    member = await Fabric.connect(grid.settings("service", "x"), lambda: shown)
    try:
        service = await grid.connect("service")
        inside, outside = await service.listen(">"), await member.listen("sim.>")
        for subject in ("cda.user.alice.whoami", "jobs.submit.alice.j1", "node.n1.run", "nodes.query", "beat.n1", "kv.pub.x", "_INBOX.core.n1.1"):
            await member.publish(subject, b"forged")
        for role in ("admin", "member", "node", "service"):
            fabric = await grid.connect(role, "n2")
            await fabric.publish("sim.t", b"forged")
        await service.publish("sim.last", b"")
        await member.publish("sim.last", b"")
        assert (await outside.next(WAIT_S)).subject == "sim.last"
        while (message := await inside.next(WAIT_S)).subject != "sim.last":
            assert message.subject == "sim.t", "only the VO's own role service may say that there"
    finally:
        await member.close()


@on_grid()
async def test_vos_do_not_hear_each_other(grid, path):
    """Not even those who may use every topic of theirs, nor with a token of one VO that names the other's account."""
    assert not path.exists()
    other = KeyPair.generate(KeyKind.ACCOUNT)
    await grid.publish_topics(account=other)
    ours, theirs = grid.shown(), grid.shown("mallory", account=other)
    async with (
        await Fabric.connect(grid.settings("service", "a"), lambda: ours) as here,
        await Fabric.connect(grid.settings("service", "b"), lambda: theirs) as there,
    ):
        heard_here, heard_there = await here.listen(">"), await there.listen(">")
        for one in (here, there):
            await one.publish("sim.t", one.settings.name.encode())
        assert [(await heard.next(WAIT_S)).data for heard in (heard_here, heard_there)] == [b"a", b"b"]
    now = int(time.time())
    forged = jwt.sign_claims(
        {"sub": theirs.key.public, "name": "mallory", "iat": now, "nats": {"type": "user", "version": 2, "issuer_account": grid.topics.public}}, other
    )
    with pytest.raises(Unreachable, match="Authorization Violation"):
        await Fabric.connect(grid.settings("service", "c"), lambda: Credentials(forged, theirs.key), wait_s=3)


@on_grid()
async def test_closed_topics_are_closed_both_ways_and_say_so(grid, path):
    async def vouch(_uid, _refused):
        return "bob", grid.shown("bob", named=["payroll"], publish=lambda word: word != "payroll", listen=lambda word: word != "payroll")

    async with grid.door(path, vouch), grid.door(path.with_name("staff.sock")):
        with pytest.raises(PermissionError, match=r"do not let you publish to payroll\.may"):
            await topics.publish("payroll.may", 1)
        with pytest.raises(PermissionError, match="do not let you listen to payroll"):
            await heard(topics.topic("payroll.>"))
        async with topics.topic(">") as everything:
            topics.use_door(str(path.with_name("staff.sock")))
            reader, writer = await program(path.with_name("staff.sock"))
            writer.write(b"PUB payroll.may 1\r\n1\r\nPUB chat 1\r\n2\r\nPING\r\n")
            while b"PONG" not in await reader.readline():
                pass
            assert await heard(everything) == 2, "of closed topics not even a pattern tells"
            writer.close()


@on_grid()
async def test_no_answer_is_put_on_a_topic_that_is_closed_to_the_asker(grid, path):
    """alice may use all topics, and answers every request. Her answers would carry bob's words where he may not publish."""

    async def vouch(_uid, _refused):
        return "bob", grid.shown("bob", named=["payroll"], publish=lambda word: word != "payroll")

    closed = ["payroll.may", "$vo.other.sim", "$g.payroll.to.ab.1", "$g.sim.log.0.rec.sim.x"]
    async with grid.door(path.with_name("bob.sock"), vouch), grid.door(path), topics.topic(">") as everything:
        reader, writer = await program(path.with_name("bob.sock"))
        traced = "NATS/1.0\r\nNats-Trace-Dest: payroll.may\r\n\r\n"
        writer.write(b'CONNECT {"verbose":false,"headers":true}\r\n')
        writer.writelines(f"PUB echo {reply} 1\r\nx\r\nHPUB echo {reply} 12 12\r\nNATS/1.0\r\n\r\n\r\n".encode() for reply in closed)
        writer.write(f"HPUB echo {len(traced)} {len(traced)}\r\n{traced}\r\n".encode())
        writer.write(b"PUB echo _INBOX.bob.1 0\r\n\r\nPUB echo chat.bob 0\r\n\r\nPING\r\n")
        said = [line for line in (await reader.readuntil(b"PONG")).decode().splitlines() if line.startswith("-ERR")]
        names = [*(reply for reply in closed for _form in range(2)), "Nats-Trace-Dest"]
        assert said == [f"-ERR 'Permissions Violation for Publish with Reply of \"_R_.refused.{name}\"'" for name in names]
        assert [(await anext(everything)).reply for _ in range(2)] == ["_INBOX.bob.1", "chat.bob"]
        writer.write(b"PUB echo\r payroll.may 12\nx\r\n")
        assert b"a line that begins a message cannot be read" in await reader.read()
        writer.close()


@on_grid()
async def test_a_program_gets_no_reply_subject_on_a_restricted_topic_from_a_request_on_another(grid, path):
    """bob connects to the server himself, so no door screens what he sends. alice may publish everywhere."""
    rules = {"named": ["payroll"], "is_open": lambda word: word != "payroll"}

    async def vouch(_uid, _refused):
        return "alice", grid.shown(**rules)

    shown = grid.shown("bob", publish=rules["is_open"], **rules)
    async with (
        grid.door(path, vouch),
        topics.topic(">") as everything,
        await Fabric.connect(grid.settings("service", "bob"), lambda: shown) as bob,
    ):
        replies = {"payroll.may": "", "$g.payroll.to.ab.1": "", "chat.bob": "chat.bob", "_INBOX.bob": "_INBOX.bob"}
        for reply, seen in replies.items():
            for headers in (None, {"A": "b"}):
                await bob.publish("echo", b"1000", reply=reply, headers=headers)
                assert ((message := await anext(everything)).reply, message.value) == (seen, 1000)
        reader, writer = await program(path)
        writer.write(b"PUB echo payroll.may 0\r\n\r\nPUB payroll.ask payroll.may 0\r\n\r\nPING\r\n")
        assert (await reader.readuntil(b"PONG")).count(b"-ERR 'Permissions Violation") == 1
        assert ((message := await anext(everything)).topic, message.reply) == ("payroll.ask", "payroll.may")
        writer.close()


@on_grid()
async def test_a_token_with_as_many_long_words_as_rules_can_name_is_taken(grid, path):
    async def vouch(_uid, _refused):
        return "bob", grid.shown("bob", named=[f"{number:064}" for number in range(24)], publish=lambda word: not word, listen=lambda word: not word)

    async with grid.door(path, vouch), topics.topic("sim.t") as topic:
        await topics.publish("sim.t", 1)
        assert await heard(topic) == 1


@on_grid()
async def test_a_token_that_says_nothing_allows_nothing(grid, path):
    async def vouch(_uid, _refused):
        return "bob", grid.shown("bob", publish=lambda _word: False, listen=lambda _word: False)

    async with grid.door(path, vouch):
        with pytest.raises(PermissionError):
            await topics.publish("chat", 1)
        with pytest.raises(PermissionError):
            await heard(topics.topic("chat"))


@on_grid()
async def test_who_is_no_member_is_told_so_and_not_let_in(grid, path):
    async def vouch(_uid, _refused):
        raise PermissionRefused("you are no member", "log in")

    async with grid.door(path, vouch):
        with pytest.raises(PermissionError, match="you are no member; log in"):
            await topics.publish("chat", 1)
        with pytest.raises(PermissionError):
            await heard(topics.topic("chat"))


@on_grid()
async def test_when_tokens_become_void_who_still_may_goes_on_with_a_new_one(grid, path):
    members, held = {"alice"}, {}

    async def vouch(_uid, refused):
        if "alice" not in members:
            raise PermissionRefused("alice is no active member")
        if "alice" not in held or held["alice"].token == refused:
            held["alice"] = grid.shown()
        return "alice", held["alice"]

    async with grid.door(path, vouch), topics.topic("chat") as chat:
        await grid.publish_topics(int(time.time()))
        while not chat.breaks:
            await asyncio.sleep(0.01)
        await topics.publish("chat", "still here")
        assert await heard(chat) == "still here"
        members.clear()
        await grid.publish_topics(int(time.time()) + 1)
        with pytest.raises(PermissionError, match="no active member"):
            await heard(chat)


# ---- clients


async def doubled(message):
    await message.respond(message.data * 2)


@on_grid(servers=3)
async def test_a_client_of_nats_works_unchanged(grid, path):
    """By way of 127.0.0.1, which a job has for itself: nats-py knows no Unix sockets."""
    async with grid.door(path):
        (port,) = free_ports(1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(topics, "JOB_DOOR", str(path))
            serving = asyncio.create_task(topics.serve_tcp(port))
            client = await nats.connect(f"nats://127.0.0.1:{port}", user="somebody", password="else", reconnect_time_wait=0.01)
        answering, listening = await client.subscribe("ask.>", cb=doubled), await client.subscribe("sim.*")
        await client.publish("sim.heat", b"21.5", headers={"Unit": "C"})
        message = await listening.next_msg(WAIT_S)
        assert (message.subject, message.data, message.headers) == ("sim.heat", b"21.5", {"Unit": "C"})
        assert (await client.request("ask.double", b"ab", timeout=WAIT_S)).data == b"abab"
        assert len(client._server_pool) == 1, "it was told of no other server"
        await answering.unsubscribe()
        await client.close()
        serving.cancel()


@on_grid()
async def test_lines_typed_by_hand_are_enough(grid, path):
    async with grid.door(path):
        reader, writer = await program(path)
        writer.write(b"SUB chat 1\r\nPUB chat 2\r\nhi\r\n")
        assert (await reader.readline()).startswith(b"INFO ")
        assert [await reader.readline() for _ in range(2)] == [b"MSG chat 1 2\r\n", b"hi\r\n"]
        writer.close()
        reader, writer = await program(path)
        writer.write(b"CONNECT nonsense\r\n")
        assert b"-ERR 'CONNECT is not followed by a JSON object; send: CONNECT {}'" in await reader.read()
        writer.close()


# ---- limits and failures


@on_grid()
async def test_a_reader_that_never_reads_is_cut_and_harms_nobody(grid, path):
    async with grid.door(path):
        reader, stuck = await program(path)
        stuck.write(b"CONNECT {}\r\nSUB big 1\r\nPING\r\n")
        while b"PONG" not in await reader.readline():
            pass
        stuck.transport.pause_reading()
        block, count = b"x" * 65536, 1000  # twice what a server keeps for one client
        async with topics.topic("big") as good:
            for _ in range(count // 50):
                await topics.publish("big", *[block] * 50)
            for _ in range(count):
                async with asyncio.timeout(WAIT_S):
                    assert len((await anext(good)).data) == len(block)
            assert not good.breaks
        stuck.transport.resume_reading()
        async with asyncio.timeout(WAIT_S):
            got = 0
            with contextlib.suppress(ConnectionError):
                while data := await reader.read(1 << 20):
                    got += len(data)
        assert got < count * len(block)
        stuck.close()


@on_grid()
async def test_a_user_has_so_many_programs_at_the_door_and_no_more(grid, path):
    async with grid.door(path):
        taken = [await program(path) for _ in range(LINKS_EACH_MAX)]
        reader, writer = await program(path)
        async with asyncio.timeout(WAIT_S):
            assert f"-ERR '{LINKS_EACH_MAX} of your programs".encode() in await reader.read()
        for _reader, one in (*taken, (reader, writer)):
            one.close()
        await topics.publish("chat", "there is room again")


@on_grid(servers=3)
async def test_programs_leave_a_server_that_freezes_or_dies(grid, path):
    async with grid.door(path) as keeper, topics.topic("chat") as chat:
        for number in (signal.SIGSTOP, signal.SIGKILL):
            used = next(at for at, one in enumerate(grid.servers) if one.config.url == keeper._fabric.state.server)
            breaks = chat.breaks
            grid.kill(used, number)
            while chat.breaks == breaks:
                await asyncio.sleep(0.01)
            await topics.publish("chat", number.name)
            assert await heard(chat) == number.name
            grid.kill(used, signal.SIGCONT)
            if number == signal.SIGKILL:
                await grid.servers[used].wait()


def doors():
    """Processes of this test that are doors."""

    def read(path):
        try:
            return Path(path).read_bytes()
        except (FileNotFoundError, ProcessLookupError):
            return b""  # the thread or the process has just ended

    children = [int(pid) for task in os.listdir("/proc/self/task") for pid in read(f"/proc/self/task/{task}/children").split()]
    return [pid for pid in children if b"xtreemos.infra.door" in read(f"/proc/{pid}/cmdline")]


@pytest.mark.log_warnings("the door to topics ended at once")
@on_grid()
async def test_a_door_that_dies_is_followed_by_another(grid, path):
    async with grid.door(path):
        assert not doors(), "nobody has come"
        async with topics.topic("chat") as chat:
            (door,) = doors()
            os.kill(door, signal.SIGKILL)
            while not chat.breaks:
                await asyncio.sleep(0.01)
            await topics.publish("chat", "on")
            assert await heard(chat) == "on"


@on_grid()
async def test_without_servers_a_program_is_told_so_and_not_left_waiting(grid, path):
    async with grid.door(path):
        await topics.publish("chat", 1)
        grid.kill(0)
        await grid.servers[0].wait()
        reader, writer = await program(path)
        async with asyncio.timeout(WAIT_S):
            assert b"-ERR 'the fabric cannot be reached; try again'" in await reader.read()
        writer.close()



@pytest.mark.log_warnings("the fabric refused")
@on_grid()
async def test_when_the_session_itself_is_void_programs_are_told_so_at_once(grid, path):
    async with grid.door(path) as keeper:
        await topics.publish("chat", 1)
        key = keeper._fabric._credentials().key.public
        await (await grid.system_account()).push_account(grid.account_jwt({key: int(time.time()) + 1}))
        while keeper._fabric.state.connected or "Violation" not in keeper._fabric.state.reason:
            await asyncio.sleep(0.01)
        with pytest.raises(PermissionError, match="log in again"):
            await heard(topics.topic("chat"))
