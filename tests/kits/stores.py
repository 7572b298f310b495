"""Damages the files of a stopped nats-server."""

from __future__ import annotations

import shutil
from pathlib import Path

from xtreemos.fabric.store import blocks


def stream_folder(store: Path, name: str) -> Path:
    (folder,) = store.glob(f"jetstream/*/streams/{name}")
    return folder


def blocks_of(folder: Path) -> list[Path]:
    """Return the block files of a stream or Raft log that hold anything, the oldest first."""
    return sorted((path for path in folder.glob("msgs/*.blk") if path.stat().st_size), key=lambda path: int(path.stem))


def flip(path: Path, at: int | None = None) -> None:
    """Flip one bit, by default in the middle of the file."""
    data = bytearray(path.read_bytes())
    data[len(data) // 2 if at is None else at] ^= 1
    path.write_bytes(data)


def flip_record(folder: Path, subject_end: str) -> None:
    """Flip one bit in the payload of the newest record whose subject ends so."""
    rows = [(path, one) for path in blocks_of(folder) for one in blocks.records(path.read_bytes())]
    path, record = [row for row in rows if row[1].subject.endswith(subject_end.encode())][-1]
    flip(path, record.end - blocks.CHECKSUM_BYTES - 1)


def truncate(path: Path) -> None:
    """Cut the second half of a block off between two records, where no checksum shows it."""
    data = path.read_bytes()
    path.write_bytes(data[: next(one.start for one in blocks.records(data) if one.end > len(data) // 2)])


def put_back(copy: Path, place: Path) -> None:
    shutil.rmtree(place)
    shutil.copytree(copy, place)
