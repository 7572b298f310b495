"""The files by which a server's folder records damage: the note of a store that is held back, and the stores that are set aside.

A store is set aside in `damaged/TIME/`, with its note in `found.txt`, and stays there until the operator deletes that folder.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from xtreemos.foundation.util.atomic_files import sync_path, write_atomically

ASIDE: Final = "damaged"
NOTE: Final = "found.txt"


@contextlib.contextmanager
def locked(store: Path) -> Iterator[None]:
    """Keep other surveys, and `set_aside` by other processes, away from a store and its ledger."""
    descriptor = os.open(store.parent, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def hold(store: Path, why: str) -> None:
    """Note that no server may start on this replica. The note is in the store, so it moves away with the store. Raises OSError."""
    write_atomically(store / NOTE, f"{why}\n".encode())


def why_held(store: Path) -> str:
    """Return the damage for which a replica is held back; "" if it is not."""
    try:
        return (store / NOTE).read_text(errors="replace").strip() or "its note is empty"
    except FileNotFoundError:
        return ""


def set_aside(store: Path, parts: Sequence[Path], why: str) -> Path:
    """Move the whole store, or the folders of some accounts, to a new folder, and return that folder. Raises OSError."""
    folder = store.parent / ASIDE / time.strftime("%Y-%m-%dT%H%M%SZ", time.gmtime())
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomically(folder / NOTE, f"{why}\n".encode())
    for part in parts:
        part.rename(folder / part.name)
        sync_path(folder)
        sync_path(part.parent)
    store.mkdir(mode=0o700, exist_ok=True)
    return folder


def newest_aside(folder: Path) -> Path | None:
    """Return the folder of the latest damage in a server's folder; None if there is none."""
    return max((note.parent for note in (folder / ASIDE).glob(f"*/{NOTE}")), default=None)


def unrestored_accounts(folder: Path) -> set[str]:
    """Return the accounts whose streams a lone server has set aside, and which no store has again."""
    aside = {path.parent.name for path in (folder / ASIDE).glob("*/*/streams")}
    stores = [folder / "alone", *folder.glob("cluster*/")]  # the grid may have grown since
    return {account for account in aside if not any((store / f"jetstream/{account}/streams/KV_vo").exists() for store in stores)}
