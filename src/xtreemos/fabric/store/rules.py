"""Decides whether a stream or a Raft log has lost something since its last survey. Pure.

Each rule must hold for every healthy store, however old the ledger is: after a power cut, an expiry, a purge and a compaction.
`README.md` says what the server may do to its files.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from xtreemos.fabric.store.blocks import Record
from xtreemos.fabric.store.ledger import Block, Log

MARKER_SEEN_S: Final = 240.0
"""A deleted or expired key leaves a marker for at least 300 s (`kv.MARKER_S`), so surveys that are closer than this miss none."""
REGISTRY: Final = ("KV_vo", "KV_pub")
JOBS: Final = ("JOBLOG", "JOBSUB")
DURABLE_TOPICS: Final = ("KV_kept", "KEPT_")


def restored_with(damaged: str, present: Iterable[str]) -> set[str]:
    """Return a damaged stream, and those that hold its sequences or whose sequences it holds: they must come from one backup.

    The job log counts submissions, and its epochs are revisions of the registry. `KV_kept` has the subscribers' positions.
    """
    groups = {REGISTRY: REGISTRY + JOBS, JOBS: JOBS, DURABLE_TOPICS: DURABLE_TOPICS}
    prefixes = next((group for own, group in groups.items() if damaged.startswith(own)), ())
    return {damaged, *(name for name in present if name.startswith(prefixes))}


class Keys(NamedTuple):
    """A bucket's files: the newest record of each key, and the sequences since the last survey that still have a record."""

    newest: dict[bytes, Record]
    recent: set[int]
    was_rolled_up: bool


def keys_in(records: Iterable[Record], since_seq: int) -> Keys:
    """Summarize the records of a bucket, which come in the order of their sequences."""
    newest, recent, was_rolled_up = dict[bytes, Record](), set[int](), False
    for record in records:
        if record.is_message:
            newest[record.subject] = record
            if record.seq > since_seq:
                recent.add(record.seq)
                was_rolled_up |= b"nats-rollup" in record.headers.lower()
    return Keys(newest, recent, was_rolled_up)


def lost_keys(before: Log, last_seq: int, keys: Keys) -> int:
    """Return how many keys are certainly lost, or back at an older revision. Each write that has left no record may have deleted one."""
    if last_seq < before.last_seq or keys.was_rolled_up:  # another rule judges a shorter stream; a rollup deletes many keys
        return 0
    missing = sum(key not in keys.newest or keys.newest[key].seq < seq for key, seq in before.keys.items())
    return max(0, missing - (last_seq - before.last_seq - len(keys.recent)))


def lasting_keys(before: Log, last_seq: int, keys: Keys, changed_at: float) -> dict[bytes, int]:
    """Return the keys for the ledger. A record that stays in its block after its key's marker has gone must not be among them."""
    known, since_seq = before.keys, before.last_seq
    if keys.was_rolled_up:
        return {}
    if changed_at - before.surveyed_at > MARKER_SEEN_S:
        unseen = next((seq for seq in range(last_seq, since_seq, -1) if seq not in keys.recent), 0)
        if unseen:
            known, since_seq = {}, unseen
    return {
        key: record.seq
        for key, record in keys.newest.items()
        if (record.seq > since_seq or known.get(key) == record.seq) and not _expires(record.headers.lower())
    }


def _expires(headers: bytes) -> bool:
    return b"nats-ttl" in headers or b"nats-marker" in headers


def is_synced(index: int, blocks: Mapping[int, Block], kept_seq: int | None) -> bool:
    """Tell whether a block was complete on the disk before any power cut. `kept_seq` is None if the server syncs each write."""
    return any(other > index and (kept_seq is None or 0 < block.first_seq <= kept_seq) for other, block in blocks.items())


def holes(before: Log, blocks: Mapping[int, Block]) -> Iterator[int]:
    """Of a log that loses messages only at its beginning: yield the blocks after which sequences are missing that were there."""
    for (index, block), (_next, following) in itertools.pairwise(sorted(row for row in blocks.items() if row[1].first_seq)):
        if any(block.last_seq < old.last_seq < following.first_seq for old in before.blocks.values() if old.first_seq):
            yield index


def changed_files(before: Log, now: Log) -> Iterator[str]:
    """Yield the files that are missing or different."""
    for index, old in before.blocks.items():
        if (block := now.blocks.get(index)) is None or (block.size, block.crc) != (old.size, old.crc):
            yield f"msgs/{index}.blk"
    yield from (name for name, crc in before.others.items() if now.others.get(name) != crc)


def may_lack_keys(before: Mapping[str, Log], now: Mapping[str, Log]) -> bool:
    """Tell whether a replica of the registry has lost or shortened an early block. The server does that too, so this is no proof."""
    return any(
        now[name].blocks.get(index, Block()).size < block.size
        for name, old in before.items()
        if name.endswith(REGISTRY) and name in now and now[name].created == old.created
        for index, block in old.blocks.items()
        if index < max(old.blocks)
    )


def first_entry(log: Log) -> int:
    """Return the index with which a Raft log begins, or would begin."""
    return min((block.first_seq for block in log.blocks.values() if block.first_seq), default=log.last_seq + 1)
