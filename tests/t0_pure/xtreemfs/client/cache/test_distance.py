"""How listings and reads ahead follow the round trip."""

import asyncio
import socket
from types import SimpleNamespace
from unittest.mock import Mock

from xtreemos.fabric.rpcsockets import shortest_trip_s
from xtreemos.xtreemfs.client.cache.batching import Batching
from xtreemos.xtreemfs.client.cache.frontier import FEW, FLYING_MAX, Frontier
from xtreemos.xtreemfs.client.data.file import Planner, widest_window
from xtreemos.xtreemfs.client.operations import prefetch

MIB = 1 << 20


def wave(frontier):
    guesses = []
    while (guess := frontier.take()) is not None:
        frontier.begin()
        guesses.append(guess)
    return guesses


def test_a_tree_of_88_folders_is_listed_in_four_round_trips():
    frontier, sizes = Frontier(), []
    frontier.enter(0.05, range(8))
    while guesses := wave(frontier):
        sizes.append(len(guesses))
        for guess in guesses:
            frontier.end(14)
            frontier.descend(guess, range(10))
        frontier.enter(0.05, ())
    assert sizes == [8, 32, 32, 16]


def test_many_subfolders_are_listed_only_as_siblings_and_while_guesses_pay():
    frontier = Frontier()
    frontier.enter(0.05, range(FEW + 1))
    assert not wave(frontier)
    frontier.enter(0.05, (), range(500))
    assert len(wave(frontier)) == FLYING_MAX
    for _ in range(FLYING_MAX):
        frontier.end(100)
    assert not wave(frontier)


def test_a_window_is_wider_at_a_distance_unless_the_readers_are_slow():
    assert [widest_window(trip_s, 0) // MIB for trip_s in (0, 0.01, 0.05, 1)] == [8, 8, 25, 32]
    assert widest_window(0.05, 48 * MIB) == 8 * MIB


def test_a_reader_that_stops_early_has_not_fetched_the_widest_window():
    planner, step = Planner(), MIB // 8
    blocks = [len(planner.on_read(offset, step, 999 * MIB, 32 * MIB)) for offset in range(0, 32 * MIB, step)]
    assert sum(blocks[:8]) <= 10
    assert planner.window_bytes == 32 * MIB


def test_batches_of_larger_files_waste_no_more_bytes():
    batching = Batching()
    batching.note_batch(66, 33 * MIB)
    assert not batching.note_miss(1, 1, is_far=True)


def test_a_platform_without_the_socket_option_is_near(monkeypatch):
    monkeypatch.delattr(socket, "TCP_INFO")
    with socket.socket() as sock:
        assert shortest_trip_s(sock) == 0


def test_a_stalled_listing_holds_up_no_other_user_and_ends(monkeypatch):
    monkeypatch.setattr(prefetch, "WAIT_S", 0.0)
    monkeypatch.setattr(prefetch.Prefetch, "_may_list", lambda *_: True)

    async def list_as_two_users():
        lister, session = prefetch.Prefetch(Mock(), lambda *_: asyncio.Event().wait()), Mock(link=Mock(trip_s=0.05))
        async with asyncio.timeout(10):
            return await asyncio.gather(*(lister.list_now(session, 1, SimpleNamespace(uid=uid)) for uid in (1000, 1001)))

    assert asyncio.run(list_as_two_users()) == [True, False]


def test_only_large_scattered_reads_of_a_distant_file_of_moderate_size_fetch_around():
    def fetched(offsets, trip_s=0.05, size=10 * MIB, length=MIB):
        planner, blocks = Planner(), []
        for offset in offsets:
            planner.on_read(offset * MIB, length, size)
            blocks += planner.around(offset * MIB, length, size, lambda: trip_s)
        return blocks

    assert fetched([6, 9, 5]) == [6, 4, 5, 7, 9, 8]
    assert fetched([0, 1, 2]) == fetched([6], trip_s=0.001) == fetched([6], size=99 * MIB) == fetched([6], length=4096) == []
