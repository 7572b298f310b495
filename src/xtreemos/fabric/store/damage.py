"""The files by which a server's folder records damage: the note of a store that is held back, and the stores that are set aside.

A store is set aside in `damaged/TIME/`, with its note in `found.txt`, and stays there until the operator deletes that folder.
A stream that awaits its restore has the empty mark `lost/ACCOUNT/NAME` in its store. An empty file also takes the place of the stream's
folder, so that the server cannot create an empty stream of that name.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from xtreemos.foundation.util.atomic_files import sync_path, write_atomically

ASIDE: Final = "damaged"
NOTE: Final = "found.txt"
LOST: Final = "lost"
LONE_STORE: Final = "alone"
WAITING: Final = ".waiting"
"""The gate waits while a store has this file. xosd removes it when the other servers have elected their leaders."""
LEDGER_LINE: Final = "# The stores in this folder have ledgers."
"""The first line of a server's configuration. Releases that keep no ledger begin the file with the server's name."""


@contextlib.contextmanager
def locked(store: Path) -> Iterator[None]:
    """Keep other surveys, and `set_aside` by other processes, away from a store and its ledger."""
    descriptor = os.open(store.parent, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def drop_outdated_ledgers(config_file: Path) -> None:
    """Delete the ledgers if a release that keeps none has run the server last: it deletes streams unannounced. Raises OSError."""
    if config_file.exists() and config_file.read_bytes().startswith(b"server_name:"):
        for path in config_file.parent.glob("*.ledger"):
            path.unlink(missing_ok=True)
        sync_path(config_file.parent)


def hold(store: Path, why: str) -> None:
    """Note that no server may start on this replica. The note is in the store, so it moves away with the store. Raises OSError."""
    write_atomically(store / NOTE, f"{why}\n".encode())


def why_held(store: Path) -> str:
    """Return the damage for which a replica is held back; "" if it is not."""
    try:
        return (store / NOTE).read_text(errors="replace").strip() or "its note is empty"
    except FileNotFoundError:
        return ""


def set_aside(store: Path, parts: Mapping[str, Path], why: str) -> Path:
    """Move the whole store, or the folders of some streams, to these names in a new folder, and return that folder. Raises OSError."""
    folder = store.parent / ASIDE / time.strftime("%Y-%m-%dT%H%M%SZ", time.gmtime())
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomically(folder / NOTE, f"{why}\n".encode())
    for name, part in parts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        part.rename(folder / name)
        sync_path((folder / name).parent)
        sync_path(part.parent)
    store.mkdir(mode=0o700, exist_ok=True)
    return folder


def newest_aside(folder: Path) -> Path | None:
    """Return the folder of the latest damage in a server's folder; None if there is none."""
    return max((note.parent for note in (folder / ASIDE).glob(f"*/{NOTE}")), default=None)


def lost_streams(folder: Path, account: str = "*") -> set[str]:
    """Return the names of the streams that await their restore in a server's folder, by default of all accounts."""
    return {mark.name for mark in _marks(folder, account)}


def _marks(folder: Path, account: str) -> list[Path]:
    return list(folder.glob(f"*/{LOST}/{account}/[!.]*"))  # of all stores, since the grid may have grown


def _place_of(mark: Path) -> Path:
    return mark.parents[2] / "jetstream" / mark.parent.name / "streams" / mark.name


def mark_lost(store: Path, account: str, names: Iterable[str]) -> None:
    """Note that these streams await their restore. Raises OSError."""
    for name in names:
        (store / LOST / account).mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(store / LOST / account / name, b"")
        sync_path(store / LOST)
        sync_path(store)


def reserve_lost(folder: Path, account: str = "*") -> None:
    """Keep a lone server from creating the streams that await their restore. Raises OSError."""
    for mark in _marks(folder, account):
        if mark.parents[2].name == LONE_STORE and not (place := _place_of(mark)).exists():
            place.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            place.touch()


@contextlib.contextmanager
def restoring(folder: Path, account: str = "*") -> Iterator[Collection[str]]:
    """Let the server create the lost streams, and give their names. The marks go only if the block succeeds. Raises OSError."""
    marks = _marks(folder, account)
    try:
        for place in filter(Path.is_file, map(_place_of, marks)):
            place.unlink()
        yield {mark.name for mark in marks}
        for mark in marks:
            mark.unlink(missing_ok=True)
            sync_path(mark.parent)
    finally:
        reserve_lost(folder, account)
