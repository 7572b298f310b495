"""Wildcard listeners beside the readers of durable subscriptions and logs, on real servers."""

from __future__ import annotations

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from kits.topics import WAIT_S, on_groups
from xtreemos import durable, oss, topics
from xtreemos.fabric import subjects
from xtreemos.node.vo.applications import are_others_upgraded

pytestmark = pytest.mark.integrity

# As in a SUB line: a pattern, and perhaps a queue group. Each matches the subjects on which readers receive.
WILDCARDS = (">", "*.>", "*.*.to.>", "$g.>", "$g.*.to.*.*", "> workers")
END = "$g.end.to.0.0"
"""Matches all of them."""


def listener(path, wildcard):
    link = topics.Link(str(path))
    link.sock.sendall(f"SUB {wildcard} 1\r\n".encode())
    link.confirm()
    return link


def store_and_read(word):
    """Have a durable subscription and a log deliver; return the topics that the subscription's reader gets."""
    with durable.topic(f"{word}.>", "all", timeout_s=WAIT_S) as heard:
        durable.publish_now(f"{word}.a", "secret")
        durable.publish_now(f"{word}.b.c", "secret")
        with oss.transaction():
            oss.space(f"{word}.space")["x"].value = "secret"
        return [one.topic for one in itertools.islice(heard, 2)]


def heard_until_end(link):
    topics.publish_now(END, "")
    while not any(one.topic == END for one in link.messages):
        link.read()
    return list(link.messages)


@pytest.mark.parametrize("servers", [1, 3])
def test_a_durable_reader_gets_the_published_topic_whoever_else_listens(tmp_path, servers):
    def run(doors):
        for door, wildcard in itertools.product(doors, (*WILDCARDS, "w.>")):
            link = listener(door, wildcard)
            try:
                assert store_and_read("w") == ["w.a", "w.b.c"], wildcard
            finally:
                link.close()

    @on_groups(servers=servers)
    async def scene(grid, folder):
        async with grid.door(folder / "last.sock", server=servers - 1):
            await asyncio.to_thread(run, [folder / "topics.sock", folder / "last.sock"])

    scene(tmp_path)


@on_groups()
async def test_a_wildcard_listener_gets_each_message_once_and_no_delivery_to_a_reader(grid, folder):
    def run():
        for pattern in (">", "*.>"):
            with topics.topic(pattern, timeout_s=WAIT_S) as heard:
                store_and_read("w")
                topics.publish_now("kept.w.a", "an ordinary topic")
                assert [one.topic for one in itertools.islice(heard, 3)] == ["w.a", "w.b.c", "kept.w.a"]
                topics.publish_now("w2.end", "")
                assert next(heard).topic == "w2.end"

    await asyncio.to_thread(run)


@pytest.mark.guard
@on_groups()
async def test_no_wildcard_hears_the_stored_messages_of_a_closed_topic(grid, folder):
    closed = ["pay", *(f"{number:x>64}" for number in range(23))]  # the longest token that rules can cause

    async def bob(_uid, _refused):
        def may(word):
            return word not in closed

        return "bob", grid.shown("bob", named=closed, publish=may, listen=may, is_open=may)

    def run():
        for wildcard in WILDCARDS:
            link = listener(folder / "bob.sock", wildcard)
            try:
                store_and_read("pay")
                with durable.topic("pay", "bare", timeout_s=WAIT_S) as heard:
                    durable.publish_now("pay", "secret")
                    next(heard)
                assert [one.topic for one in heard_until_end(link)] == [END], wildcard
            finally:
                link.close()

    async with grid.door(folder / "bob.sock", bob):
        await asyncio.to_thread(run)


async def without_kept_and_log(grid, _uid, _refused):
    return "bob", grid.shown("bob", named=["kept", "log"], listen=lambda word: word not in ("kept", "log"))


@on_groups(vouch=without_kept_and_log)
async def test_rules_that_close_the_words_kept_and_log_stop_no_reader(grid, folder):
    assert await asyncio.to_thread(store_and_read, "w") == ["w.a", "w.b.c"]


@pytest.mark.parametrize("has_old_accounts", [True, False])
def test_readers_are_served_while_a_core_node_runs_release_0_4(tmp_path, monkeypatch, has_old_accounts):
    if has_old_accounts:  # that node has published them last
        monkeypatch.setattr(subjects, "log_exports", without_direct(subjects.log_exports))
        monkeypatch.setattr(subjects, "log_imports", without_direct(subjects.log_imports))

    @on_groups(are_cores_upgraded=False)
    async def scene(_grid, _folder):
        assert await asyncio.to_thread(store_and_read, "w") == ["w.a", "w.b.c"]

    scene(tmp_path)


@pytest.mark.parametrize(("release", "expected"), [("", False), ("0.4", False), ("0.5", True)])
def test_the_other_core_nodes_releases_decide_where_consumers_deliver(release, expected):
    cores = [SimpleNamespace(name=name, release=one) for name, one in (("n1", ""), ("n2", "0.5"), ("n3", release))]
    assert are_others_upgraded("n1", cores) is expected


def without_direct(rows_of):
    return lambda *given: [row for row in rows_of(*given) if not row["subject"].startswith("$g.")]
