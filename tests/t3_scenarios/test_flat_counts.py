"""An event costs a node as many messages among 200 nodes as among 20. Stand-ins on a real nats-server; see `kits.standins`.

One VO grows from the first size to the second. Each test leaves all its nodes running.
"""

import asyncio
import contextlib
import itertools

import pytest

from kits.standins import CORE, standins, until
from xtreemos.fabric import kv, snapshot, stream
from xtreemos.node.files import directory, heartbeats

CHANGES = "kv.pub.>"
PAGES = "cda.node.*.snapshot"
SINGLE_READS = "$JS.API.STREAM.MSG.GET.KV_pub"
pytestmark = pytest.mark.timeout(600)
numbers = itertools.count(1)


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with asyncio.Runner() as runner, pytest.MonkeyPatch.context() as patch:
        for module, name in (
            (kv, "PAGE_S"),
            (kv, "POLL_S"),
            (stream, "TRY_S"),
            (stream, "HEARTBEATS_MISSED_MAX"),
            (heartbeats, "ASK_S"),
        ):
            patch.setattr(module, name, 600)  # a stalled machine must not add retries to the counts
        patch.setattr(heartbeats, "BATCH_S", 0.01)
        patch.setattr(directory, "OSD_QUIET_S", 0)  # each beat is one that a small VO writes
        stack = contextlib.AsyncExitStack()
        try:
            yield runner, runner.run(stack.enter_async_context(standins(tmp_path_factory.mktemp("flat"), 1)))
        finally:
            runner.run(stack.aclose())


@pytest.fixture(scope="module", params=[20, 200])
def run(world, request):
    """Return a function that runs `claim(grid)` in the VO of this size."""
    runner, grid = world
    runner.run(grid.grow(request.param))
    return lambda claim: runner.run(claim(grid))


def test_a_heartbeat_is_one_message_to_the_core_node_and_listings_show_it_everywhere(run):
    async def claim(grid):
        server, mount, free = await grid.core.view(), await grid.nodes["s1"].view(), next(numbers) << 32
        async with grid.counting() as counts:
            for node in grid.nodes.values():
                await node.beat(free_bytes=free)
            await until(lambda: all(server.state.osds[name].free_bytes == free for name in grid.nodes))
        assert counts.sent("cda.node.*.heartbeat") == dict.fromkeys(grid.nodes, 1)
        assert counts.received("cda.node.*.heartbeat") == {CORE: len(grid.nodes)}
        assert not counts.received(CHANGES) + counts.sent("tls.>")
        async with grid.counting() as counts:
            assert (await mount.current()).osds == server.state.osds != mount.state.osds
        assert counts.sent("cda.node.*.heartbeats") == {"s1": 1}

    run(claim)


def test_a_new_state_of_an_object_server_reaches_each_node_once(run):
    async def claim(grid):
        boot = f"boot-{next(numbers)}"
        async with grid.counting() as counts:
            await grid.nodes["s2"].beat(boot=boot)
            await until(lambda: all(boot.encode() in node.runtime.public["osd.s2"] for node in grid.nodes.values()))
            await grid.nodes["s2"].beat()
        assert counts.received(CHANGES) == dict.fromkeys(grid.nodes.keys() - {CORE}, 1)
        assert not counts.sent(PAGES) + counts.sent(SINGLE_READS)

    run(claim)


def test_a_node_starts_with_two_reads_and_fetches_only_the_changes_after_a_cut(run):
    async def claim(grid):
        truth = grid.core.runtime.public
        await grid.nodes["s3"].stop()
        await grid.pub.put("note.old", b"1")
        await until(lambda: "note.old" in truth)
        async with grid.counting() as counts:
            node = await grid.start("s3", round_trip_s=0)
            await node.beat()
        assert (counts.sent(PAGES), counts.sent(SINGLE_READS), counts.received(CHANGES)) == ({"s3": 1}, {"s3": 1}, {})
        assert node.runtime.public == truth
        node.line.cut()
        await grid.pub.put("note.new", b"%d" % next(numbers))
        await grid.pub.delete("note.old")
        await until(lambda: "note.old" not in truth)
        async with grid.counting() as counts:
            node.line.mend()
            await until(lambda: node.runtime.public == truth)
        assert (counts.sent(PAGES), counts.sent(SINGLE_READS)) == ({"s3": 1}, {"s3": 1})
        assert counts.received_bytes(PAGES)["s3"] < 150

    run(claim)


def test_a_far_node_joins_while_a_record_is_rewritten_after_each_of_its_pages(run, monkeypatch):
    async def claim(grid):
        await grid.nodes["s4"].stop()
        truth, request, keys = grid.core.runtime.public, kv.Fabric.request, itertools.cycle(list(grid.nodes))
        monkeypatch.setattr(snapshot, "PAGE_BYTES", sum(map(len, truth.values())) // 3)

        async def request_and_rewrite(fabric, subject, *arguments, **more):
            answer = await request(fabric, subject, *arguments, **more)
            if subject == "cda.node.s4.snapshot":
                await grid.pub.put(key := f"node.{next(keys)}", truth[key])
                await grid.pub.put("note.new", b"%d" % next(numbers))
            return answer

        monkeypatch.setattr(kv.Fabric, "request", request_and_rewrite)
        async with grid.counting() as counts:
            far = await grid.start("s4", round_trip_s=0.05)
        assert far.runtime.public == {entry.key: entry.value for entry in await grid.pub.entries()}
        assert 4 <= counts.sent(PAGES)["s4"] <= 6
        assert counts.sent(SINGLE_READS)["s4"] <= 3
        await far.stop()
        monkeypatch.undo()
        await grid.start("s4")

    run(claim)
