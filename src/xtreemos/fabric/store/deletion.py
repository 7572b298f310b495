"""Announces the deletion of a lone server's streams to its ledger. A stream that vanishes unannounced counts as lost."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from pathlib import Path

from xtreemos.fabric.store import damage, ledger

log = logging.getLogger(__name__)


@contextlib.asynccontextmanager
async def announced(folder: Path, account: str, stream: str = "") -> AsyncIterator[None]:
    """Surround the deletion of a stream, or of all streams of an account. `folder` is that of this machine's server."""
    await asyncio.to_thread(forget, folder, account, stream)
    try:
        yield
    finally:
        await asyncio.to_thread(forget, folder, account, stream)  # a survey may have noted the stream again


def forget(folder: Path, account: str, stream: str = "") -> None:
    """Take a stream, or all streams of an account, out of the ledger. Blocks."""
    store = folder / damage.LONE_STORE
    if not ledger.path_of(store).exists():
        return
    with damage.locked(store):
        known = ledger.load(store)
        logs = {
            name: row
            for name, row in known.logs.items()
            if not (name == f"{account}/streams/{stream}" if stream else name.startswith(f"{account}/"))
        }
        try:
            ledger.save(store, ledger.Ledger(logs, known.is_sealed))
        except OSError as error:  # a deletion may be what frees a full disk
            log.warning("the ledger of %s is begun anew: %s", store, error)
            ledger.path_of(store).unlink()
