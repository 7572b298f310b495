"""Whether this software can read what the node keeps: asked by `xos up` before it changes anything, and by whoever finds no daemon.

Each file's own reader refuses a newer format as well. This is so that the owner hears it at once, and that an older version which was installed
by mistake ends nothing that runs.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import lmdb
import msgspec

import xtreemos.foundation.pinning  # noqa: F401  # first: it refuses a process of release 0.4 or older
from xtreemos.errors import NotFound, UsageError
from xtreemos.foundation.identity import accounts
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util import databases, formats
from xtreemos.node.config import load_node
from xtreemos.node.jobs import attempt_store
from xtreemos.node.usage import store as usage_store
from xtreemos.vo.records.grid_file import load_grid
from xtreemos.xtreemfs.mrc.errors import StoreBroken
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.store.database import Snapshot, check_format
from xtreemos.xtreemfs.osd.model import FORMAT as DISK_FORMAT
from xtreemos.xtreemfs.osd.model import NAME_FILE, DiskName

_NOT_OURS_TO_TELL = (NotFound, UsageError, StoreBroken, OSError, msgspec.MsgspecError, sqlite3.Error, lmdb.Error, *databases.ERRORS)


def refuse_newer(paths: NodePaths) -> None:
    """Raise NewerFormat for the first file that a newer version has written. What is damaged, or not for us to read, is for its reader to tell."""
    for look in _looks(paths):
        with contextlib.suppress(*_NOT_OURS_TO_TELL):
            look()


def _looks(paths: NodePaths) -> Iterator[Callable[[], object]]:
    """Return a look at each file; none changes it, or disturbs who has it open."""
    yield partial(load_node, paths)
    yield partial(load_grid, paths.dir)
    yield partial(_look_at_json, paths.private / "reservations.json")
    yield partial(_look_at_database, paths.private / "jobs.sqlite", attempt_store.VERSION_QUERY, attempt_store.SCHEMA_VERSION)
    yield partial(_look_at_database, paths.private / "accounts.sqlite", accounts.FORMAT_QUERY, accounts.FORMAT)
    yield partial(_look_at_database, paths.private / usage_store.FILE, usage_store.FORMAT_QUERY, usage_store.FORMAT)
    for path in sorted([*paths.private.glob("vo/*/head-consent.json"), *paths.private.glob("vo/*/site/head.secret")]):
        yield partial(_look_at_json, path)
    for folder in sorted(
        found for at in ("*", "*/site-*") for kind in ("mrc", "standby/*") for found in paths.private.glob(f"fs/{at}/{kind}")
    ):
        yield partial(_look_at_names, folder)
    for path in sorted(paths.private.glob(f"fs/*/osd/{NAME_FILE}")):
        yield partial(_look_at_disk, path)


def _look_at_database(path: Path, query: str, known: int) -> None:
    databases.check_header(path)
    with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as db:
        for (held,) in db.execute(query):
            formats.refuse_newer(path, int(held), known)


def _look_at_json(path: Path) -> None:
    formats.from_json(path, path.read_bytes(), msgspec.defstruct("Anything", []))


def _look_at_names(folder: Path) -> None:
    with contextlib.closing(Snapshot(folder)) as store:
        check_format(folder, store.get(schema.FORMAT_KEY))


def _look_at_disk(path: Path) -> None:
    formats.from_json(path, path.read_bytes(), DiskName, DISK_FORMAT)
