"""Copies a node's audit logs of a VO to syslog, if the owner has set `audit_syslog`.

The files are followed, because several daemons write them, and no decision may wait for a slow syslog. A cursor for each log is
stored after its entries were sent. So a restart or an outage of syslog loses no entry that the logs still have, and may repeat some.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import logging
import socket
from pathlib import Path
from typing import BinaryIO, Final, Never

import msgspec

from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.vo import audit
from xtreemos.vo.audit import program_log
from xtreemos.vo.audit.audit_log import END_BYTES, parts_of

log = logging.getLogger(__name__)

CURSORS: Final = "syslog-cursors.json"
LOOK_S: Final = 1.0
SEND_S: Final = 2.0
ENTRIES_MAX: Final = 200
"""Of one log in each LOOK_S. journald drops a service's messages beyond 10,000 in 30 s."""
MESSAGE_BYTES_MAX: Final = 8000
"""The default limit of rsyslog is a little higher."""
_HEAD: Final = b"<86>xtreemos-audit: "  # the facility authpriv, with the level info


class Cursor(msgspec.Struct, frozen=True):
    """How many bytes of a file were sent. Files are renamed when they are full, so the digest of the `first` line identifies one."""

    first: str
    sent_bytes: int = 0


def _first_of(file: BinaryIO) -> str:
    return hashlib.sha256(file.readline(END_BYTES)).hexdigest()


def _parts(path: Path) -> list[Path]:
    """Return the files of a log, the oldest first."""
    if path.name == program_log.FILE:
        return [one for one in (path.with_name(program_log.OLDER), path) if one.exists()]
    return parts_of(path)


def _unsent(path: Path, cursor: Cursor | None) -> tuple[Cursor, list[bytes]] | None:
    """Return the next whole lines of a log, and the cursor before them. A log without a cursor begins at its current file."""
    found = None
    for part in reversed(_parts(path)):
        with part.open("rb") as file:
            start = Cursor(_first_of(file))
            is_known = cursor is not None and cursor.first == start.first
            if cursor is not None and is_known and 0 <= cursor.sent_bytes <= file.seek(0, 2):  # a restored file may be shorter
                start = cursor
            file.seek(start.sent_bytes)
            if lines := [line for line in itertools.islice(file, ENTRIES_MAX) if line.endswith(b"\n")]:
                found = start, lines
        if is_known or cursor is None:
            break
    return found


class Forwarder:
    """Sends the entries of one VO to the datagram socket `address`."""

    def __init__(self, paths: NodePaths, vo: str, address: str) -> None:
        self._paths = paths
        self._vo = vo
        self._address = address
        self._file = audit.audit_path(paths, vo).with_name(CURSORS)
        self._cursors = self._load()
        self._stored = dict(self._cursors)

    def _load(self) -> dict[str, Cursor]:
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=dict[str, Cursor])
        except FileNotFoundError:
            return {}
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
            log.warning("%s is unreadable, so syslog gets some audit entries again: %s", self._file, error)
            return {}

    def send_new(self) -> None:
        """Send up to ENTRIES_MAX entries of each log. Blocks. Raises OSError; the next call then continues with the failed entry."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as line:
            line.settimeout(SEND_S)
            line.connect(self._address)
            files = audit.files_of(self._paths, self._vo)
            for path in {one.with_name(program_log.FILE) if one.name == program_log.OLDER else one for one in files}:
                self._send_log(line, path)
        if self._cursors != self._stored:
            write_atomically(self._file, msgspec.json.encode(self._cursors))
            self._stored = dict(self._cursors)

    def _send_log(self, line: socket.socket, path: Path) -> None:
        name = str(path.relative_to(self._paths.private))
        if (unsent := _unsent(path, self._cursors.get(name))) is None:
            return
        cursor, entries = unsent
        self._cursors[name] = cursor
        for entry in entries:
            line.send((_HEAD + name.encode() + b" " + entry.rstrip())[:MESSAGE_BYTES_MAX])
            self._cursors[name] = cursor = Cursor(cursor.first, cursor.sent_bytes + len(entry))


async def forward_for_ever(paths: NodePaths, vo: str, address: str) -> Never:
    """Send new entries every LOOK_S. The log has the beginning of each outage."""
    forwarder, has_failed = Forwarder(paths, vo, address), False
    while True:
        try:
            await asyncio.to_thread(forwarder.send_new)
            has_failed = False
        except OSError as error:
            if not has_failed:
                log.warning("VO %s: audit entries cannot be sent to %s now, and wait: %s", vo, address, error)
            has_failed = True
        await asyncio.sleep(LOOK_S)
