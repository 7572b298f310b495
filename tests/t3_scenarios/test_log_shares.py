"""One user takes all that a log stream gives, on a real server. Another user's group is in the same stream.

The members here connect to the server themselves, so no door screens what they send.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import time

import pytest

from kits.topics import WAIT_S, TopicsGrid, on_groups
from xtreemos.errors import Unreachable
from xtreemos.fabric import jwt, subjects
from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.nkeys import KeyKind, KeyPair
from xtreemos.fabric.stream import read_next, stream_info
from xtreemos.groups import refusals
from xtreemos.groups.log import GroupLog
from xtreemos.infra.log import asking, guard, names, service, shares

GREEDY = "sim.greedy"


def groups_beside(name):
    """Yield groups in the stream of GREEDY."""
    return (group for number in itertools.count() if names.shard_of(group := f"sim.{name}{number}") == names.shard_of(GREEDY))


MODEST = next(groups_beside("g"))
ROOM_MIB, CONSUMERS = 32, 64
HALF_MIB = bytes(512 << 10)


@pytest.fixture(autouse=True)
def _small_streams(monkeypatch):
    monkeypatch.setattr(service, "STREAM_BYTES_MAX", ROOM_MIB << 20)
    monkeypatch.setattr(asking, "CONSUMERS_MAX", CONSUMERS)


@contextlib.asynccontextmanager
async def connected(grid, user, **rights):
    shown = grid.shown(user, **rights)
    async with await Fabric.connect(grid.settings("service", user), lambda: shown) as fabric:
        yield fabric


@contextlib.asynccontextmanager
async def member(grid, user):
    """Yield a function that sends a request as `user` and returns the first line of the answer."""

    async def request(topic, data, headers=None):
        sent = data if isinstance(data, bytes) else json.dumps(data).encode()
        return json.loads((await fabric.request(topic, sent, WAIT_S, headers=headers)).partition(b"\n")[0])

    async with connected(grid, user) as fabric:
        yield request


async def stored_bytes(grid):
    info = await stream_info(await grid.connect("service", "reader"), subjects.log_stream(names.shard_of(GREEDY)))
    return info["state"]["bytes"]


@on_groups()
async def test_who_fills_a_log_stream_is_refused_and_others_go_on(grid, *_folder):
    async with member(grid, "bob") as bob, member(grid, "carol") as carol:
        await bob(names.ask_topic(GREEDY, "open"), {})
        stored_mib = 0.0
        while "error" not in (answer := await bob(names.log_topic(GREEDY), HALF_MIB)):
            stored_mib += 0.5
        assert answer["error"]["description"] == shares.USED_UP
        assert ROOM_MIB * 3 / 4 <= stored_mib <= ROOM_MIB * 7 / 8
        assert "error" not in await carol(names.log_topic(MODEST), HALF_MIB)
        assert await carol(names.ask_topic(MODEST, "charge"), {"units": 0}) == {"refused": []}
        before = await stored_bytes(grid)
        await bob(names.ask_topic(next(groups_beside("unused")), "drop"), {})
        assert await stored_bytes(grid) == before, "nor can he leave the marks of dropped groups"
        await bob(names.ask_topic(GREEDY, "drop"), {})
        while "error" in await bob(names.log_topic(GREEDY), b"again"):  # the guard asks again after a second
            await asyncio.sleep(0.05)
        for _ in range(ROOM_MIB * 3 // 2):
            assert "error" not in await carol(names.log_topic(MODEST, names.PART), HALF_MIB)
        assert await bob(names.ask_topic(GREEDY, "charge"), {"units": 0}) == {"refused": []}, "the charges went with the group"


async def with_decoys(bob, group):
    """Each second half of a MiB goes to a group that is dropped at once."""
    answer = await bob(names.log_topic(group), HALF_MIB)
    await bob(names.log_topic(GREEDY), HALF_MIB)
    await bob(names.ask_topic(GREEDY, "drop"), {})
    return answer


async def with_false_snapshots(bob, group):
    """The parts stay, and the snapshot says that all that precedes it may go."""
    answers = [await bob(names.log_topic(group, names.PART), HALF_MIB) for _ in range(2)]
    await bob(names.log_topic(group, names.SNAPSHOT), {"kept": 1 << 40, "parts": [1]})
    await bob(names.ask_topic(group, "trim"), {})
    return answers[0]


async def with_false_names(bob, group):
    """A header of his own hides the server's, and has a token that he has signed himself."""
    signer, now = KeyPair.generate(KeyKind.ACCOUNT), int(time.time())
    key = KeyPair.generate(KeyKind.USER).public
    token = jwt.mint_user(signer, account=signer.public, user=key, name=group.replace(".", "-"), now=now, expires_at=now + 60)
    return await bob(names.log_topic(group), HALF_MIB, {"A": f"b\nNats-Request-Info: {json.dumps({'jwt': token})}\r\n\r\nC: d"})


@pytest.mark.parametrize("evade", [with_decoys, with_false_snapshots, with_false_names])
def test_no_way_of_appending_evades_the_share(tmp_path, evade):
    async def scene(grid, _folder):
        async with member(grid, "bob") as bob, member(grid, "carol") as carol:
            await bob(names.ask_topic(GREEDY, "open"), {})
            groups = groups_beside("many")
            while "error" not in (answer := await evade(bob, next(groups))):
                continue
            assert answer["error"]["description"] == shares.USED_UP
            assert "error" not in await carol(names.log_topic(MODEST), HALF_MIB)

    on_groups()(scene)(tmp_path)


@on_groups()
async def test_no_answer_reaches_a_log_or_a_core_node(grid, *_folder):
    """bob may not use `payroll`. He has the stream, a core node and alice answer onto the topics of a group there."""
    closed = "payroll.bank"
    targets = [names.log_topic(closed), names.log_topic(closed, names.SNAPSHOT), names.ask_topic(closed, "drop")]
    rights = {"named": ["payroll"], "publish": lambda word: word != "payroll"}
    async with member(grid, "carol") as carol, connected(grid, "alice") as alice, connected(grid, "bob", **rights) as bob:
        for group in (GREEDY, closed):
            await carol(names.ask_topic(group, "open"), {})
        first = (await carol(names.log_topic(closed), b"[1]"))["seq"]
        asked, answers = await alice.listen("echo"), await alice.listen("$g.payroll.>")
        await alice.confirm()
        for target in targets:
            for topic in (names.log_topic(GREEDY), names.ask_topic(GREEDY, "open"), "echo"):
                await bob.publish(topic, b"{}", reply=target)
            request = await asked.next(WAIT_S)
            await alice.publish(request.reply, request.data)
            assert [(await answers.next(WAIT_S)).subject for _ in range(3)] == [target] * 3
        second = (await carol(names.log_topic(closed), b"[1]"))["seq"]
        core, stream = await grid.connect("service", "reader"), subjects.log_stream(names.shard_of(closed))
        assert [(await read_next(core, stream, "log.payroll.>", at)).seq for at in (1, first + 1)] == [first, second]


@on_groups()
async def test_no_answer_appears_as_a_topic_of_another_vo(grid, *_folder):
    """A core node answers, a log stream by way of the guard, and the stream of a durable subscription."""
    async with member(grid, "carol") as carol, connected(grid, "alice") as alice, connected(grid, "bob") as bob:
        await carol(names.ask_topic(GREEDY, "open"), {})
        await carol(names.ask_topic("sim.archive", "kept-open"), {"pattern": "sim.t"})
        forged, answers = await alice.listen("$vo.>"), await alice.listen("chat")
        await alice.confirm()
        for topic in (names.ask_topic(GREEDY, "open"), names.log_topic(GREEDY), "sim.t") * 2:
            for reply in ("$vo.chem.sim.t", "chat"):
                await bob.publish(topic, b"{}", reply=reply)
            await answers.next(WAIT_S)
        with pytest.raises(TimeoutError):
            await forged.next(0.2)


async def store(fabric, data):
    """Append until the stream confirms it, and return the place."""
    while True:
        with contextlib.suppress(Unreachable):
            if seq := json.loads(await fabric.request(names.log_topic(GREEDY), data, 1.0) or b"{}").get("seq"):
                return seq


def test_one_guard_forwards_in_order_and_another_takes_over(tmp_path):
    async def scene():
        async with asyncio.timeout(WAIT_S), TopicsGrid(tmp_path / "grid", servers=3) as grid, contextlib.AsyncExitStack() as stack:
            await grid.publish_topics()
            bob, running = await stack.enter_async_context(connected(grid, "bob")), []
            for at in range(3):
                logs = service.LogService(await grid.connect("service", f"core{at}", server=at), grid.topics.public)
                running.append(asyncio.create_task(logs.run()))
                stack.callback(running[-1].cancel)
                await store(bob, b"the first guard forwards")
            for _turn in range(2):
                begin = await store(bob, b"begin")
                places = await asyncio.gather(*(store(bob, b"%d" % number) for number in range(50)))
                assert [begin, *places] == sorted({begin, *places})
                running.pop(0).cancel()

    asyncio.run(scene())


@on_groups(servers=3)
async def test_one_guard_forwards_while_a_server_is_down(grid, *_folder):
    async def stores_once(fabric):
        """For longer than a guard waits before it takes over."""
        places, end_s = [], time.monotonic() + 2 * guard.SILENT_S
        while time.monotonic() < end_s:
            places.append(await store(fabric, b"once"))
        return places == list(range(places[0], places[0] + len(places)))

    async with connected(grid, "bob") as bob:
        await store(bob, b"the stream is made")
        grid.kill(0)
        async with asyncio.timeout(WAIT_S):
            while not (await stores_once(bob) and bob.cluster_size == 2):  # the servers elect a leader first
                continue


@on_groups()
async def test_a_member_withdraws_the_note_of_a_failed_start(*_scene):
    def withdraw():
        log = GroupLog(GREEDY)
        refusals.leave_note(log, "cannot be stored")
        refusals.withdraw_note(log)
        log.append(names.RECORD, b"[1]")
        return [refusals.reason_in(entry.data) for entry in itertools.takewhile(bool, log.follow(0))]

    assert await asyncio.to_thread(withdraw) == ["cannot be stored", "", None]


@pytest.mark.parametrize(("oldest", "withdrawals"), [("", 1), ("0.4", 0)])
def test_a_withdrawal_needs_no_reply_subject_while_release_0_3_is_admitted(tmp_path, oldest, withdrawals):
    async def scene():
        async with asyncio.timeout(WAIT_S), TopicsGrid(tmp_path / "grid") as grid, contextlib.AsyncExitStack() as stack:
            await grid.publish_topics()
            bob = await stack.enter_async_context(connected(grid, "bob"))
            logs = service.LogService(await grid.connect(), grid.topics.public, oldest_release=lambda: oldest)
            stack.callback(asyncio.create_task(logs.run()).cancel)
            first = await store(bob, b"[1]")
            for kind, data in ((names.RECORD, b'{"refused": ""}'), (names.SNAPSHOT, b'{"refused": ""}'), (names.RECORD, b"[1]")):
                await bob.publish(names.log_topic(GREEDY, kind), data)
            assert await store(bob, b"[1]") == first + withdrawals + 1

    asyncio.run(scene())


@on_groups()
async def test_appends_go_on_when_core_nodes_of_two_releases_publish_the_account_in_turn(grid, *_folder):
    """Release 0.3 leads appends into the streams directly. Only the guard refuses a subject that is no group's."""
    async with member(grid, "bob") as bob:
        await bob(names.ask_topic(GREEDY, "open"), {})
        for is_guarded in (False, True, False, True):
            with pytest.MonkeyPatch.context() as patch:
                if not is_guarded:
                    patch.setattr(subjects, "LOG_GUARD_FILTER", "log.*.>")
                await grid.publish_topics()
            places = [(await bob(names.log_topic(GREEDY), b"[1]"))["seq"] for _ in range(2)]
            assert places[1] == places[0] + 1
            assert ("error" in await bob(names.log_topic(GREEDY, "other"), b"[1]")) == is_guarded


@on_groups()
async def test_who_takes_the_consumers_of_a_stream_is_refused_and_others_follow(grid, *_folder):
    async with member(grid, "bob") as bob, member(grid, "carol") as carol:
        answers = [await bob(names.ask_topic(GREEDY, "follow"), {"to": f"b.{number}", "from": 1}) for number in range(CONSUMERS)]
        assert [answer.get("error", {}).get("code") for answer in answers] == [None] * 48 + ["share-used-up"] * 16
        assert await carol(names.ask_topic(MODEST, "follow"), {"to": "c.1", "from": 1}) == {"target": 0}
        for number in range(2):
            await bob(names.ask_topic(GREEDY, "leave"), {"to": f"b.{number}"})
        assert await bob(names.ask_topic(GREEDY, "follow"), {"to": "b.99", "from": 1}) == {"target": 0}


@on_groups()
async def test_a_snapshot_whose_part_a_full_stream_has_refused_is_not_announced(*_scene):
    def keep() -> None:
        log = GroupLog(GREEDY)
        with pytest.raises(ConnectionError, match="nothing can be stored: maximum bytes exceeded"):
            log.keep(1, HALF_MIB)
        assert log.begin() == (0, None)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(service, "STREAM_BYTES_MAX", len(HALF_MIB) // 2)
        patch.setattr(GroupLog._answers, "__defaults__", ("", 1.0))  # an append is given up after one try
        await asyncio.to_thread(keep)
