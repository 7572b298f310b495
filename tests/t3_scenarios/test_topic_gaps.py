"""Who listens to a topic is told where messages may be missing."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from kits.fakedoor import FakeDoor
from kits.grid import until
from kits.topics import on_groups
from xtreemos import topics


@pytest.fixture
def door(tmp_path):
    with FakeDoor().open(tmp_path / "door") as one:
        topics._publisher._forget()  # its link may be to another test's door
        yield one
        topics._publisher._forget()


class Told(Exception):
    """Ends an iteration from within."""


def test_the_gap_is_told_at_its_place_however_late_the_program_reads(door):
    seen = []
    with topics.topic("sim.>", on_gap=lambda: seen.append("gap")) as heard:
        topics.publish_now("sim.a", 1, 2, 3)
        until(lambda: len(heard._reader._messages) == 3, "they wait for the program")
        door.cut()
        until(lambda: heard.breaks, "it is back")
        topics.publish_now("sim.a", 4)
        for _ in range(4):
            value = next(heard).value
            seen.append(value)
    assert seen == [1, 2, 3, "gap", 4]


def test_it_is_told_though_no_message_follows_and_the_filter_fits_none(door):
    def tell():
        raise Told

    with topics.topic("*.a", where="value>20", on_gap=tell) as heard:
        door.cut()
        with pytest.raises(Told):
            next(heard)
        topics.publish_now("sim.a", 21)
        assert next(heard).value == 21


@on_groups()
async def test_a_slow_reader_is_told_after_the_last_message_that_it_gets(grid, folder):
    def tell():
        raise Told

    def run():
        seen = []
        with mock.patch.object(topics, "WAITING_MAX", 2), topics.topic("big", on_gap=tell) as heard:
            for first in range(0, 1000, 50):  # twice what a server keeps for one client
                topics.publish_now("big", *(b"%65536d" % number for number in range(first, first + 50)))
            with pytest.raises(Told):
                seen.extend(int(message.data) for message in heard)
            topics.publish_now("big", "again")
            assert next(heard).text == "again"
        assert seen == list(range(len(seen)))
        assert len(seen) < 1000

    await asyncio.to_thread(run)
