"""Reads the files of a store, finds damage, and returns the next ledger. The functions block, and change nothing in the store.

While the server runs, it may remove a file between two reads, so only a survey of a stopped server is proof of damage.
"""

from __future__ import annotations

import errno
import itertools
import json
import os
import re
import time
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from xtreemos.fabric.store import blocks, damage, rules
from xtreemos.fabric.store.ledger import Block, Ledger, Log

HASH_BYTES_MAX: Final = 32 << 20
"""Of each log, a thorough survey verifies so many bytes that no survey has seen. It takes the CRC of the rest on trust."""
QUICK_HASH_BYTES_MAX: Final = 2 << 20
RAFT_FOLDER: Final = "_js_"
UNBROKEN_STREAMS: Final = ("JOBLOG",)
"""These lose messages only at their beginning."""
DELETED_PREFIX: Final = "KEPT_"
"""Such streams are deleted in everyday use, and the server begins with their `meta.inf`."""
_DISK_ERRORS: Final = (errno.EIO, errno.EBADMSG)
_STATE_MAGIC: Final = b"\x2a\x01"


class Finding(NamedTuple):
    """Damage in the `folder` of a log, which is `ACCOUNT/streams/NAME` or `ACCOUNT/_js_/GROUP`."""

    folder: str
    text: str

    @property
    def account(self) -> str:
        return self.folder.partition("/")[0]

    @property
    def name(self) -> str:
        return self.folder.rpartition("/")[2]

    def __str__(self) -> str:
        return f"{self.name}: {self.text}"


def survey(store: Path, before: Ledger, ends: Mapping[str, int], *, is_thorough: bool) -> tuple[Ledger, list[Finding]]:
    """Return the next ledger, in which a damaged log keeps its row, and the damage. Only a thorough survey reads unchanged blocks again.

    `ends` has sequences that a lone server's streams are known to have reached.
    """
    root, logs, found = store / "jetstream", dict[str, Log](), list[Finding]()
    snapshots: dict[str, int] = {}
    groups = sorted(root.glob(f"*/{RAFT_FOLDER}/[!.]*/"))
    for folder in (*groups, *sorted(root.glob("*/streams/[!.]*/"))):
        name = str(folder.relative_to(root))
        reader = _LogReader(folder, before.logs.get(name, Log()), is_thorough=is_thorough, is_clustered=bool(groups))
        try:
            logs[name] = (
                reader.read_raft(snapshots)
                if folder.parent.name == RAFT_FOLDER
                else reader.read_stream(snapshots.get(name, 0), ends.get(name, 0))
            )
        except OSError as error:  # most often the running server has removed a file
            reader.damage = [f"a file cannot be read: {error.strerror}"] if error.errno in _DISK_ERRORS else []
            logs[name] = reader.before
        found += [Finding(name, text) for text in reader.damage[:1]]
    if store.name == damage.LONE_STORE and root.exists():  # a member of a cluster copies a missing stream
        found += [Finding(name, "its folder is missing") for name in before.logs if not (root / name).exists()]  # see `deletion`
    if before.is_sealed and not found:
        found = list(_changed_since_seal(before, logs))
    return Ledger(logs | {one.folder: before.logs.get(one.folder, Log()) for one in found}), found


def _changed_since_seal(before: Ledger, logs: dict[str, Log]) -> Iterator[Finding]:
    for name, old in before.logs.items():
        if name in logs and logs[name].created in (old.created, ""):
            yield from (
                Finding(name, f"{file} has changed while the node was down") for file in rules.changed_files(old, logs[name])
            )


def _last_seq_in(snapshot: bytes) -> int:
    """Return the stream's last sequence by a Raft snapshot; 0 if it has another format. Source: server/store.go, `DecodeStreamState`."""
    state = snapshot[20 + int.from_bytes(snapshot[16:20], "little") :]
    numbers = re.findall(rb"[\x80-\xff]*[\x00-\x7f]", state[2:42])  # messages, bytes, first and last sequence
    if not state.startswith(_STATE_MAGIC) or len(numbers) < 4:
        return 0
    return sum((byte & 0x7F) << 7 * place for place, byte in enumerate(numbers[3]))


class _LogReader:
    """One survey of one folder. `damage` collects what is wrong."""

    def __init__(self, folder: Path, before: Log, *, is_thorough: bool, is_clustered: bool) -> None:
        self.before = before
        self.damage: list[str] = []
        self._folder = folder
        self._is_thorough = is_thorough
        self._is_clustered = is_clustered
        self._is_stream = folder.parent.name != RAFT_FOLDER
        self._hash_bytes_left = HASH_BYTES_MAX if is_thorough else QUICK_HASH_BYTES_MAX
        self._tracks_keys = folder.name.startswith("KV_") and not is_clustered  # a replica may lose keys that it then replays
        self._records: list[blocks.Record] = []
        self._settings: dict[str, object] = {}
        self._changed_at = 0.0

    def read_stream(self, snapshot_seq: int, reported_seq: int) -> Log:
        """`snapshot_seq` is the last sequence by the stream's Raft snapshot, and `reported_seq` the last that a lone server has reported."""
        now = self._read()
        before = self.before
        if not now.created:
            return now
        if now.last_seq < (had_seq := max(before.kept_seq, reported_seq)) and not self._is_being_emptied(now):
            self.damage.append(f"it ends at message {now.last_seq}, but had {had_seq}")
        if self._folder.name in UNBROKEN_STREAMS:
            self.damage += [f"messages after msgs/{index}.blk are missing" for index in rules.holes(before, now.blocks)]
        keys = rules.keys_in(self._records, before.last_seq)
        if count := rules.lost_keys(before, now.last_seq, keys):
            self.damage.append(f"at least {count} keys are missing or outdated")
        return msgspec.structs.replace(
            now,
            kept_seq=min(snapshot_seq, now.last_seq) if self._is_clustered else now.last_seq,
            keys=rules.lasting_keys(before, now.last_seq, keys, self._changed_at),
        )

    def _is_being_emptied(self, now: Log) -> bool:
        """Tell whether the server has stopped within a purge, before the tombstone with the last sequence was in its place."""
        newest = max(now.blocks, default=0)
        has_begun_block = newest > max(self.before.blocks, default=0) and not now.blocks[newest].size
        return has_begun_block or any(self._folder.glob("__*msgs__"))

    def read_raft(self, snapshots: dict[str, int]) -> Log:
        """Add the last sequence by this group's snapshot to `snapshots`, under the folder of the group's stream."""
        now, covered = self._read(), 0
        names = [name for name in now.others if name.startswith("snapshots/")]
        for index, name in sorted((int(name.rpartition(".")[2]), name) for name in names):
            data, owner = (self._folder / name).read_bytes(), self._settings.get("metadata")
            if blocks.checksum(self._folder.name, data[: -blocks.CHECKSUM_BYTES]) != data[-blocks.CHECKSUM_BYTES :]:
                self.damage.append(f"{name} has a wrong checksum")
            elif isinstance(owner, dict) and owner.get("type") == "stream":
                snapshots[f"{owner.get('account')}/streams/{owner.get('stream')}"] = _last_seq_in(data)
            covered = index
        if rules.first_entry(now) > covered + 1:
            self.damage.append(f"the entries {covered + 1} to {rules.first_entry(now) - 1} are in no snapshot and not in the log")
        return now

    def _read(self) -> Log:
        surveyed_at = time.time()
        created = self._read_settings()
        if not created:
            return Log()
        if created != self.before.created:
            self.before = Log()
        found, torn = dict[int, Block](), list[int]()
        for index in sorted(int(path.stem) for path in self._folder.glob("msgs/*.blk") if path.stem.isdigit()):
            found[index], is_whole = self._read_block(index)
            torn += [] if is_whole else [index]
        kept_seq = self.before.kept_seq if self._is_clustered and self._is_stream else None
        self.damage += [
            f"msgs/{one}.blk is unreadable from byte {found[one].size} on" for one in torn if rules.is_synced(one, found, kept_seq)
        ]
        if (messages := self._folder / "msgs").exists():
            self._changed_at = max(self._changed_at, messages.stat().st_mtime)
        paths = [*self._folder.glob("meta.*"), *self._folder.glob("*.idx"), *self._folder.glob("snapshots/snap.*.*[0-9]")]
        others = {str(path.relative_to(self._folder)): zlib.crc32(path.read_bytes()) for path in paths}
        return Log(created=created, surveyed_at=surveyed_at, blocks=found, others=others)

    def _read_settings(self) -> str:
        """Return when the log was created; "" if that is not known, as while the server creates or deletes it."""
        settings, stored = self._folder / "meta.inf", self._folder / "meta.sum"
        is_missing = not (settings.exists() and stored.exists())
        if (
            not is_missing
            and blocks.checksum(self._folder.name, data := settings.read_bytes()).hex().encode() == stored.read_bytes()
        ):
            self._settings = json.loads(data)
            return str(self._settings["Created"])
        if is_missing and (
            self._folder.name.startswith(DELETED_PREFIX) or not self.before.created or not any(self._folder.glob("msgs/*.blk"))
        ):
            return ""
        if not self._is_clustered:  # a member of a cluster writes both files anew
            self.damage.append("meta.inf or meta.sum is missing or wrong")
        return self.before.created

    def _read_block(self, index: int) -> tuple[Block, bool]:
        """Return the intact beginning of a block, which is on the disk then, and whether that is the whole file."""
        known, name = self.before.blocks.get(index, Block()), f"{self._folder.name}-{index}"
        with (self._folder / f"msgs/{index}.blk").open("rb") as file:
            status = os.fstat(file.fileno())
            self._changed_at = max(self._changed_at, status.st_mtime)
            is_unchanged = (status.st_size, status.st_mtime_ns) == (known.size, known.modified_ns)
            if is_unchanged and not self._is_thorough and not self._tracks_keys:
                return known, True
            data = file.read()
            if not is_unchanged:
                os.fsync(file.fileno())
        was_rewritten = len(data) < known.size or zlib.crc32(memoryview(data)[: known.size]) != known.crc
        start = Block() if was_rewritten else known
        size, first_seq, last_seq = start.size, start.first_seq, start.last_seq
        for record in blocks.records(data, size):
            self._hash_bytes_left -= record.end - record.start
            if (was_rewritten or self._hash_bytes_left > 0) and not blocks.is_intact(name, data, record):
                break
            size, last_seq = record.end, max(last_seq, record.seq)
            first_seq = first_seq or (record.seq if record.is_message else 0)
        if size < len(data) and not blocks.may_be_torn(name, data, size):
            self.damage.append(f"msgs/{index}.blk has a wrong checksum at byte {size}")
        if self._tracks_keys:
            self._records += itertools.takewhile(lambda record: record.end <= size, blocks.records(data))
        return Block(size, zlib.crc32(memoryview(data)[:size]), first_seq, last_seq, status.st_mtime_ns), size == len(data)
