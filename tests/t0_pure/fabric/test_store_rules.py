"""Which stores count as damaged, and which replica is the odd one."""

from __future__ import annotations

import asyncio
import json
import shutil
import struct

import pytest
from msgspec.structs import replace

from xtreemos.fabric.natsserver import ServerConfig, TlsFiles, write_config
from xtreemos.fabric.store import blocks, damage, deletion, gate, highwayhash, ledger, replicas, rules
from xtreemos.fabric.store.replicas import Replica, StreamId

TTL = b"NATS/1.0\r\nNats-TTL: 1s\r\n\r\n"
LOG = StreamId("A", "JOBLOG")


def test_the_hash_has_the_values_of_its_reference_implementation():
    key = bytes(range(32))
    found = [int.from_bytes(highwayhash.digest(key, bytes(range(size))), "little") for size in (0, 1, 2)]
    assert found == [0x907A56DE22C26E53, 0x7EAB43AAC7CDDD78, 0xB8D0569AB0B53D62]


class Stream:
    """Writes the files of a lone server's stream."""

    def __init__(self, tmp_path, name="KV_vo", kind="streams"):
        self.store, self.name = tmp_path / "alone", name
        self.folder = self.store / "jetstream/A" / kind / name
        (self.folder / "msgs").mkdir(parents=True)
        self.create("first")

    def create(self, when):
        settings = json.dumps({"Created": when}).encode()
        (self.folder / "meta.inf").write_bytes(settings)
        (self.folder / "meta.sum").write_text(blocks.checksum(self.name, settings).hex())

    def path(self, index):
        return self.folder / f"msgs/{index}.blk"

    def write(self, index, *rows):
        """Rows are (sequence, subject), or with headers as a third."""
        data = b""
        for seq, subject, *headers in rows:
            place, head = struct.pack("<QQ", seq, 1), b"".join(headers)
            body = subject + (struct.pack("<I", len(head)) + head if head else b"") + b"value"
            data += struct.pack("<I", 30 + len(body) | bool(head) << 31) + place + struct.pack("<H", len(subject)) + body
            data += blocks.checksum(f"{self.name}-{index}", place + subject + head + b"value")
        self.path(index).write_bytes(data)

    def found(self, **how):
        return gate.describe(gate.check(self.store, is_thorough=True, **how))


@pytest.fixture
def bucket(tmp_path):
    one = Stream(tmp_path)
    one.write(1, (1, b"a"), (2, b"b"), (3, b"c", TTL))
    one.write(2, (4, b"a"), (5, b"d"))
    assert not one.found()
    return one


def test_every_flipped_bit_and_every_truncation_of_a_surveyed_block_is_found(bucket):
    whole = bucket.path(2).read_bytes()
    for at in range(len(whole)):
        for damaged in (whole[:at], whole[:at] + bytes([whole[at] ^ 1 << at % 8]) + whole[at + 1 :]):
            bucket.path(2).write_bytes(damaged)
            assert bucket.found(), at
    bucket.path(2).write_bytes(whole)
    assert not bucket.found()


def test_no_torn_tail_is_damage(bucket):
    synced, before = bucket.path(2).stat().st_size, ledger.load(bucket.store)
    bucket.write(2, (4, b"a"), (5, b"d"), (6, b"e"), (7, b"f"))
    whole = bucket.path(2).read_bytes()
    for at in range(synced, len(whole)):
        for torn in (whole[:at], whole[:at].ljust(len(whole), b"\0")):
            ledger.save(bucket.store, before)
            bucket.path(2).write_bytes(torn)
            assert not bucket.found(), at


def test_a_missing_block_is_damage_only_if_it_had_a_key_that_must_be_there(bucket):
    bucket.path(1).unlink()
    assert "1 keys are missing" in bucket.found()
    bucket.write(3, (6, b"b"))
    assert not bucket.found(), "a has a later revision, c has expired, and b is rewritten"


def test_a_key_may_be_gone_with_its_marker_while_no_survey_ran(bucket):
    bucket.path(1).unlink()
    bucket.write(3, (7, b"d"))
    assert not bucket.found(), "message 6 may have deleted b"


def test_the_job_log_may_lose_its_beginning_but_not_its_middle(tmp_path):
    log = Stream(tmp_path, "JOBLOG")
    for index in (1, 2, 3):
        log.write(index, (index, b"log"))
    assert not log.found()
    log.path(2).unlink()
    assert "are missing" in log.found()
    log.path(1).unlink()
    assert not log.found()


def test_a_purge_that_a_crash_has_interrupted_is_no_damage(tmp_path):
    log = Stream(tmp_path, "JOBSUB")
    log.write(1, (1, b"job"))
    assert not log.found()
    (log.folder / "msgs").rename(log.folder / "__msgs__")
    assert not log.found()


def test_a_raft_log_must_begin_where_its_snapshot_ends(tmp_path):
    log = Stream(tmp_path, "_meta_", "_js_")
    log.write(1, (1, b""), (2, b""))
    log.write(2, (3, b""), (4, b""))
    assert not log.found()
    log.path(1).unlink()
    assert "the entries 1 to 2 are in no snapshot" in log.found()
    (log.folder / "snapshots").mkdir()
    (log.folder / "snapshots/snap.1.2").write_bytes(b"state" + blocks.checksum("_meta_", b"state"))
    assert not log.found()


def test_a_restored_stream_and_a_damaged_ledger_are_no_damage(bucket):
    bucket.path(2).unlink()
    bucket.create("later")
    assert not bucket.found()
    ledger.path_of(bucket.store).write_bytes(ledger.path_of(bucket.store).read_bytes()[:-1])
    assert not bucket.found()


@pytest.mark.parametrize("has_crashed", [False, True])
@pytest.mark.parametrize("first", ["xosd", "gate"])
@pytest.mark.parametrize("was_rolled_back", [False, True])
def test_a_topic_that_an_earlier_release_has_deleted_is_no_damage(tmp_path, monkeypatch, has_crashed, first, was_rolled_back):
    config = ServerConfig("n1", tmp_path, TlsFiles(tmp_path, tmp_path, tmp_path), "operator", "system", {})
    write_config(config)
    topics = [Stream(tmp_path, name) for name in ("KEPT_a", "KEPT_b")]
    assert not topics[0].found(seals=not has_crashed)
    if was_rolled_back:
        config.config_file.write_text(config.config_file.read_text().replace(f"{damage.LEDGER_LINE}\n", ""))
    shutil.rmtree(topics[0].folder)
    if first == "xosd":
        write_config(config)
    monkeypatch.setattr(gate.os, "execv", lambda *_words: None)
    gate.main("start", "nats-server", "-c", str(config.config_file))
    assert damage.lost_streams(tmp_path) == (set() if was_rolled_back else {"KEPT_a", "KEPT_b"})


def test_any_change_after_the_seal_is_damage(bucket):
    assert not bucket.found(seals=True)
    bucket.write(1, (2, b"b"))
    assert "while the node was down" in bucket.found()


ALL = {"KV_vo", "KV_pub", "JOBLOG", "JOBSUB", "KV_kept", "KEPT_a", "KEPT_b", "LOG1", "LOG10"}


@pytest.mark.parametrize(
    ("name", "others"),
    [("LOG1", ""), ("JOBSUB", "JOBLOG"), ("KEPT_a", "KEPT_b KV_kept"), ("KV_pub", "KV_vo JOBLOG JOBSUB")],
)
def test_a_lone_server_sets_aside_only_the_streams_that_depend_on_the_damaged_one(tmp_path, name, others):
    streams, lost = {one: Stream(tmp_path, one) for one in ALL}, {name, *others.split()}
    store = streams[name].store
    (other := store / f"jetstream/B/streams/{name}").mkdir(parents=True)
    streams[name].write(1, (1, b"a"))
    assert gate.admit(store)
    streams[name].path(1).unlink()
    assert gate.admit(store)
    assert other.is_dir()
    assert damage.lost_streams(tmp_path, "A") == lost == {one for one in ALL if not streams[one].folder.is_dir()}
    assert {path.name for path in damage.newest_aside(tmp_path).glob("A/streams/*")} == lost


@pytest.mark.parametrize(("gone", "lost"), [("LOG1", {"LOG1"}), ("KEPT_a", {"KEPT_a", "KEPT_b", "KV_kept"}), ("", ALL)])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_vanished_stream_or_account_is_lost_unless_it_was_deleted(tmp_path, gone, lost, is_deleted):
    streams, store = {one: Stream(tmp_path, one) for one in ALL}, tmp_path / "alone"
    assert gate.admit(store)

    async def remove():
        async with deletion.announced(tmp_path, "A" if is_deleted else "B", gone):
            shutil.rmtree(streams[gone].folder if gone else store / "jetstream/A")
            assert bool(gate.check(store, is_thorough=False)) != is_deleted

    asyncio.run(remove())
    assert gate.admit(store)
    assert damage.lost_streams(tmp_path) == (set() if is_deleted else lost)


def test_a_store_that_was_moved_away_as_a_whole_begins_empty(bucket):
    shutil.rmtree(bucket.store)
    assert gate.admit(bucket.store)
    assert not damage.lost_streams(bucket.store.parent)


def test_the_loss_of_writes_that_the_server_has_reported_since_the_last_survey_is_found(bucket):
    ledger.save_ends(bucket.store, {"A/streams/KV_vo": 6})
    assert gate.admit(bucket.store)
    assert damage.lost_streams(bucket.store.parent) == {"KV_vo"}
    assert not ledger.load_ends(bucket.store)


@pytest.mark.parametrize(("index", "is_suspect"), [(1, True), (2, False)])
def test_a_replica_of_the_registry_without_an_early_block_is_suspect(bucket, index, is_suspect):
    before = ledger.load(bucket.store).logs
    now = {name: replace(row, blocks={3 - index: row.blocks[3 - index]}) for name, row in before.items()}
    assert rules.may_lack_keys(before, now) == is_suspect


def compared(*looks):
    """Each look has the numbers of messages on n1, n2 and n3. Return the verdict of n1."""
    comparison = replicas.Comparison()
    for number, counts in enumerate(looks):
        comparison.note("n1", {LOG: {f"n{at}": Replica(99, count) for at, count in enumerate(counts, 1)}}, number * 4.0)
    return "short" if comparison.short else "different" if comparison.different else ""


def test_only_a_replica_that_lastingly_lacks_what_two_others_have_is_replaced():
    assert compared(*[(5, 9, 9)] * 4) == "short"
    assert compared(*[(5, 9, 9)] * 3, (5, 5, 5)) == ""
    assert compared(*[(count - 1, count, count) for count in range(20, 10, -1)]) == "", "the leader deletes first"
    assert [compared(*[counts] * 4) for counts in ((9, 5, 5), (5, 9), (5, 7, 9))] == ["different"] * 3


def test_a_store_is_given_up_only_beside_two_whole_ones():
    def may(n2, n3, healthy=("n2", "n3")):
        return replicas.can_do_without(healthy, [{LOG: {"n2": Replica(9, 9)}}, {LOG: {"n2": n2, **n3}}])

    whole = Replica(9, 9)
    assert may(whole, {"n3": whole})
    assert not may(whole, {"n1": whole})
    assert not may(whole, {"n3": whole}, ["n2"])
    assert not may(whole, {"n3": Replica(4, 4)})
    assert not may(whole, {"n3": Replica(9, 5)})
    assert not may(Replica(101, 50), {"n3": Replica(100, 90)}), "replicas that cannot be compared do not agree"


def test_each_busy_stream_must_have_agreed_when_it_was_last_comparable():
    def may(*looks):
        streams = (LOG, StreamId("A", "KV_vo"))
        return replicas.can_do_without(
            ("n2", "n3"),
            [{}, *({one: {"n2": Replica(9, 9), "n3": n3} for one, n3 in zip(streams, look, strict=True)} for look in looks)],
        )

    same, ahead, short = Replica(9, 9), Replica(10, 10), Replica(9, 5)
    assert may((same, ahead), (ahead, same))
    assert not may((same, ahead), (same, ahead))
    assert not may((same, ahead), (short, ahead), (ahead, same))
