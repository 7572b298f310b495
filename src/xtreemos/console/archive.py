"""Writes a ZIP archive as a stream. After a failure the stream lacks the central directory, without which it is no archive."""

from __future__ import annotations

import asyncio
import io
import time
import zipfile
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final
from urllib.parse import quote

from xtreemos.console.files.trees import Member
from xtreemos.errors import UsageError

_FIRST_AT: Final = 315532800
_LAST_AT: Final = 4354819198
"""The format has dates from 1980 to 2107."""


class _Unsent(io.RawIOBase):
    """A stream without `seek`, to which `zipfile` writes each size after its data."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []

    def write(self, data: Any) -> int:
        self._pieces.append(bytes(data))
        return len(data)

    def take(self) -> bytes:
        pieces, self._pieces = self._pieces, []
        return b"".join(pieces)


def _portable(name: bytes) -> str:
    """Names in an archive are Unicode, and Windows takes a backslash for a separator."""
    text = name.decode(errors="replace")
    return text if text.encode() == name and "\\" not in text else quote(name)


def _header(member: Member, depth: int) -> zipfile.ZipInfo:
    name = "/".join(map(_portable, member.place.names[depth:])) + "/" * (member.kind == "folder")
    header = zipfile.ZipInfo(name, time.gmtime(min(max(member.status.st_mtime, _FIRST_AT), _LAST_AT))[:6])
    header.external_attr = (member.status.st_mode & 0o170777) << 16
    header.file_size = member.status.st_size if member.kind == "file" else 0  # decides on ZIP64
    header.compress_type = zipfile.ZIP_DEFLATED  # some readers cannot find the end of streamed data that is only stored
    header._compresslevel = 1  # type: ignore[attr-defined]  # noqa: SLF001  # public only from Python 3.13 on
    return header


async def write(
    members: Sequence[Member], read: Callable[[Member, int], Awaitable[bytes]], send: Callable[[bytes], Awaitable[None]]
) -> None:
    """Send an archive whose paths start in the first member's folder. `read` returns a piece of a file from an offset on."""
    headers = [_header(member, len(members[0].place.names) - 1) for member in members]
    if len({header.filename for header in headers}) < len(headers):
        raise UsageError("two files would have the same name in the archive", "use tar in a terminal")
    with zipfile.ZipFile(unsent := _Unsent(), "w") as archive:
        for member, header in zip(members, headers, strict=True):
            offset, size = 0, header.file_size
            with archive.open(header, "w") as entry:
                entry.write(member.link)
                while offset < size:
                    offset += await asyncio.to_thread(entry.write, await read(member, offset))
                    await send(unsent.take())
            await send(unsent.take())
    await send(unsent.take())
