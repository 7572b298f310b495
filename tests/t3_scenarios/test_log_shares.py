"""One user takes all that a log stream gives, on a real server with real doors. Another user's group is in the same stream."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json

import pytest

from kits.topics import on_groups, program
from xtreemos.groups.bus import lines_of
from xtreemos.groups.log import GroupLog
from xtreemos.infra.log import asking, names, service, shares

GREEDY = "sim.greedy"
MODEST = next(group for number in itertools.count() if names.shard_of(group := f"sim.g{number}") == names.shard_of(GREEDY))
ROOM_MIB, CONSUMERS = 32, 64
HALF_MIB = bytes(512 << 10)


@pytest.fixture(autouse=True)
def _small_streams(monkeypatch):
    monkeypatch.setattr(service, "STREAM_BYTES_MAX", ROOM_MIB << 20)
    monkeypatch.setattr(asking, "CONSUMERS_MAX", CONSUMERS)


@contextlib.asynccontextmanager
async def member(grid, folder, user):
    """Yield a function that sends a request as `user` and returns the first line of the answer."""

    async def vouch(_uid, _refused):
        return user, grid.shown(user)

    async def request(topic, data):
        writer.write(lines_of(topic, data if isinstance(data, bytes) else json.dumps(data).encode(), f"_INBOX.{user}"))
        while not (line := await reader.readline()).startswith(b"MSG"):
            assert line.startswith((b"INFO", b"PING")), line
            writer.write(b"PONG\r\n")
        return json.loads((await reader.readexactly(int(line.split()[-1]) + 2)).partition(b"\n")[0])

    async with grid.door(folder / f"{user}.sock", vouch):
        reader, writer = await program(folder / f"{user}.sock")
        writer.write(f"SUB _INBOX.{user} 1\r\n".encode())
        with contextlib.closing(writer):
            yield request


@on_groups()
async def test_who_fills_a_log_stream_is_refused_and_others_go_on(grid, folder):
    async with member(grid, folder, "bob") as bob, member(grid, folder, "carol") as carol:
        await bob(names.ask_topic(GREEDY, "open"), {})
        stored_mib = 0.0
        while "error" not in (answer := await bob(names.log_topic(GREEDY), HALF_MIB)):
            stored_mib += 0.5
        assert answer["error"]["description"] == shares.USED_UP
        assert ROOM_MIB * 3 / 4 <= stored_mib <= ROOM_MIB * 7 / 8
        assert "error" not in await carol(names.log_topic(MODEST), HALF_MIB)
        assert await carol(names.ask_topic(MODEST, "charge"), {"units": 0}) == {"refused": []}
        await bob(names.ask_topic(GREEDY, "drop"), {})
        while "error" in await bob(names.log_topic(GREEDY), b"again"):  # the door asks again after a second
            await asyncio.sleep(0.05)
        for _ in range(ROOM_MIB * 3 // 2):
            assert "error" not in await carol(names.log_topic(MODEST, names.PART), HALF_MIB)
        assert await bob(names.ask_topic(GREEDY, "charge"), {"units": 0}) == {"refused": []}, "the charges went with the group"


@on_groups()
async def test_who_takes_the_consumers_of_a_stream_is_refused_and_others_follow(grid, folder):
    async with member(grid, folder, "bob") as bob, member(grid, folder, "carol") as carol:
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
