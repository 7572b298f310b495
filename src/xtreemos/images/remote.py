"""A user's images as a machine without a node reaches them: through a far end (`transfer`)."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from xtreemos.foundation.paths import GRID_FILES
from xtreemos.images import far
from xtreemos.images.model import LOCAL_PATHS, volume_of
from xtreemos.images.store import Store
from xtreemos.images.volume import Volume
from xtreemos.transfer import blocking, launch
from xtreemos.transfer.errors import FarEndMisbehaves, FarFailed

IDLE_S: Final = 3600
"""The far end holds the store's locks while this machine reads its own disk, or a registry."""
_PROJECT_TOPS: Final = ("/root", "/srv", "/mnt", "/media", "/data", "/work", "/workspace", "/scratch")
_NUMBERS: Final = {name: number for number, name in errno.errorcode.items()}
_T = TypeVar("_T")


def project_links() -> dict[str, str]:
    """Return the links by which a job in this machine's capture finds its copied folder under the folder's local path."""
    home = Path.home().resolve().parts
    own = ["/" + "/".join(home[1:3])] if home[1:2] in (("home",), ("var",)) and home[2:3] not in ((), ("lib",)) else []
    return {top: LOCAL_PATHS + top for top in (*own, *_PROJECT_TOPS)}


@contextlib.contextmanager
def store_of(user: str, vo: str) -> Iterator[Store]:
    """Yield the store of the user who is logged in."""
    folder = GRID_FILES / vo / volume_of(user)
    with blocking.started(launch.start(far.MODULES, vo=vo, paths=[str(folder)], idle_s=IDLE_S)) as link:
        yield Store(folder, files=FarVolume(folder, link))


@contextlib.contextmanager
def _as_local() -> Iterator[None]:
    try:
        yield
    except FarFailed as error:
        if (number := _NUMBERS.get(error.errno_name)) is None:
            raise
        raise OSError(number, os.strerror(number)) from error
    except msgspec.ValidationError as error:
        raise FarEndMisbehaves("the far end has sent a malformed answer about images") from error


class FarVolume(Volume):
    """Has a far end carry out each method. No answer names a local file."""

    def __init__(self, folder: Path, link: blocking.BlockingFarEnd) -> None:
        super().__init__(folder)
        self._link = link

    def _call(self, kind: type[_T], method: str, *args: Any) -> _T:
        with _as_local():
            answer = self._link.call("images.call", folder=str(self.folder), method=method, args=args)
            return msgspec.convert(answer.head.get("value"), kind)

    def exists(self) -> bool:
        return self._call(bool, "exists")

    def space(self) -> tuple[int, int]:
        return self._call(tuple[int, int], "space")

    def pinned(self) -> list[str]:
        return self._call(list[str], "pinned")

    def lock(self, name: str, operation: int) -> int:
        return self._call(int, "lock", name, operation)

    def unlock(self, handle: int) -> None:
        self._call(object, "unlock", handle)

    def link(self, kind: str, name: str) -> tuple[str, float]:
        return self._call(tuple[str, float], "link", kind, name)

    def put_link(self, kind: str, name: str, target: str) -> None:
        self._call(object, "put_link", kind, name, target)

    def times(self, kind: str) -> dict[str, float]:
        return self._call(dict[str, float], "times", kind)

    def unlink(self, kind: str, name: str) -> None:
        self._call(object, "unlink", kind, name)

    def read(self, kind: str, name: str, bytes_max: int) -> bytes:
        data = bytearray()
        with _as_local():
            for part in self._link.parts("images.read", folder=str(self.folder), args=(kind, name, bytes_max)):
                data += part.data
                if len(data) > bytes_max:
                    raise FarEndMisbehaves("the far end has sent more of an image than was asked for")
        return bytes(data)

    def put(self, kind: str, name: str, data: bytes) -> None:
        """The packs of an interrupted capture are not sent again."""
        with contextlib.suppress(FarFailed):  # it is missing or damaged
            there = self._link.call("images.hash", folder=str(self.folder), args=(kind, name, len(data) + 1))
            if there.head.get("value") == hashlib.sha256(data).hexdigest():
                return
        for at in range(0, len(data), far.CHUNK_BYTES):
            self._link.send("images.chunk", data[at : at + far.CHUNK_BYTES])
        self._call(object, "put", kind, name)
