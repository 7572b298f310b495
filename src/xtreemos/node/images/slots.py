"""The images that are open on a node. Each has a slot: a directory of the mount, for one user.

A slot's checked catalog lies on the node's disk, with a record beside it. The next process reads both, and so gives every file the
inode number that the kernel knows.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import mmap
import os
import secrets
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.errors import PermissionRefused, TryLater
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.images.catalog import CATALOG_BYTES_MAX, Catalog
from xtreemos.images.errors import BadImage, ImageUnknown
from xtreemos.images.layout import Layout, layout_of
from xtreemos.images.model import ImageRef
from xtreemos.images.store import CATALOGS
from xtreemos.node.images import volumes
from xtreemos.node.images.service import Places

log = logging.getLogger(__name__)

IDLE_MAX: Final = 32
SLOTS_PER_USER: Final = 128
"""A slot costs a descriptor, a mapping and a root directory, however small its catalog is."""
FRESH_S: Final = 60.0
"""A slot that was asked for this recently stays, since xosd may not have listed its job as a user yet."""
THREADS_PER_USER: Final = 4


class Record(msgspec.Struct, frozen=True):
    """What is stored of a slot. `name` is its directory in the mount, and is never used again, not even by a later mount."""

    number: int
    name: str
    uid: int
    image: ImageRef
    volume_inode: int
    file: tuple[int, int]
    """Inode and time of the catalog in the volume. An image that was added again may have other packs."""


@dataclass(slots=True, eq=False)
class Slot:
    """An open image."""

    record: Record
    catalog: Catalog
    layout: Layout
    used_s: float = 0.0


class Slots:
    """The slots of one mount. `volumes`: the directory of the VO's volumes. `make_room(bytes)` frees disk space; it blocks."""

    def __init__(self, places: Places, volumes: Path, make_room: Callable[[int], None], *, is_resumed: bool) -> None:
        self._folder = places.state / "slots"
        self._roots = places.roots
        self._make_room = make_room
        self.volumes = volumes
        self.by_number: dict[int, Slot] = {}
        self.threads = defaultdict[int, ThreadPoolExecutor](lambda: ThreadPoolExecutor(THREADS_PER_USER, "volume"))
        """By uid, so that a volume that does not answer delays only its user."""
        self._loading = defaultdict[int, asyncio.Lock](asyncio.Lock)
        self._opening: set[asyncio.Task[Slot]] = set()
        if not is_resumed:
            for folder in (self._folder, self._roots):
                shutil.rmtree(folder, ignore_errors=True)
        self._folder.mkdir(parents=True, exist_ok=True)
        numbers = {int(path.stem) for kind in ("json", "catalog") for path in self._folder.glob(f"*.{kind}")}
        self.by_number |= {number: slot for number in numbers if (slot := self._resumed(number)) is not None}
        self._last = max(numbers, default=0)  # the newest slot is never closed, so no number is used twice

    def _resumed(self, number: int) -> Slot | None:
        """Return a slot of the previous process; None if its files are damaged. Its jobs then get ESTALE, and later ones a new slot."""
        try:
            record = msgspec.json.decode((self._folder / f"{number}.json").read_bytes(), type=Record)
            catalog = self._catalog(number)
            if (record.number, record.image.digest) != (number, catalog.digest()):
                raise BadImage("its catalog does not have the recorded digest")  # one warning for all damage
        except (OSError, ValueError, BadImage) as error:
            log.warning("slot %d is damaged, and is closed: %s", number, error)
            return None
        return Slot(record, catalog, layout_of(catalog))

    @property
    def size_bytes(self) -> int:
        """The disk space of the catalogs."""
        return sum(slot.catalog.size_bytes for slot in self.by_number.values())

    def named(self, name: bytes) -> Slot | None:
        """Return the slot that has this directory."""
        return next((slot for slot in self.by_number.values() if slot.record.name.encode() == name), None)

    async def open(self, uid: int, image: ImageRef, size_bytes_max: int) -> Slot:
        """Return a user's slot for an image, after checking that the user may read the image now.

        All catalogs together stay within `size_bytes_max`.

        Raises:
            ImageUnknown, BadImage, PermissionRefused, TryLater.
        """
        try:
            slot = await self._open_in_turn(uid, image, size_bytes_max)
        except (FileNotFoundError, NotADirectoryError) as error:
            raise ImageUnknown(f"image {image.name} was removed from volume {image.volume}", "add it again") from error
        except PermissionError as error:
            raise PermissionRefused(f"you may not read image {image.name} in volume {image.volume}") from error
        except OSError as error:
            if error.errno == errno.ELOOP:
                raise BadImage(f"the catalog of image {image.name} is a symbolic link") from error
            raise TryLater(f"image {image.name} cannot be opened here: {error.strerror}", "try again later") from error
        slot.used_s = time.monotonic()
        return slot

    async def _open_in_turn(self, uid: int, image: ImageRef, size_bytes_max: int) -> Slot:
        """Open one image of a user at a time.

        A cancellation cannot stop the threads, so work that has begun is finished and keeps the turn. Otherwise a user could have
        several catalogs in memory, and leave catalogs on the disk that belong to no slot.
        """

        def ended(task: asyncio.Task[Slot]) -> None:
            self._opening.discard(task)
            self._loading[uid].release()
            if not task.cancelled() and (error := task.exception()) is not None:
                log.info("image %s of uid %d is not opened: %s", image.name, uid, error)

        await self._loading[uid].acquire()
        self._opening.add(task := asyncio.create_task(self._open(uid, image, size_bytes_max)))
        task.add_done_callback(ended)
        return await asyncio.shield(task)

    async def _open(self, uid: int, image: ImageRef, size_bytes_max: int) -> Slot:
        known = [slot for slot in self.by_number.values() if (slot.record.uid, slot.record.image.digest) == (uid, image.digest)]
        found = await asyncio.get_running_loop().run_in_executor(self.threads[uid], self._look, uid, image, known)
        if isinstance(found, Slot) and found.record.number in self.by_number:
            return found
        if isinstance(found, Slot):  # it was closed meanwhile
            return await self._open(uid, image, size_bytes_max)
        volume_inode, file, data = found
        if self.size_bytes + len(data) > size_bytes_max:
            raise TryLater(f"the node's cache has no room for the catalog of image {image.name}", "try again later")
        if sum(slot.record.uid == uid for slot in self.by_number.values()) >= SLOTS_PER_USER:
            raise TryLater(f"you have {SLOTS_PER_USER} images open on the node", "try again later")
        self._last += 1
        record = Record(self._last, f"{self._last}-{secrets.token_hex(4)}", uid, image, volume_inode, file)
        slot = self.by_number[record.number] = await asyncio.to_thread(self._stored, record, data)
        return slot

    def _look(self, uid: int, image: ImageRef, known: list[Slot]) -> Slot | tuple[int, tuple[int, int], bytes]:
        """Return the known slot that has the image's present catalog; else what `Record` needs, and the checked catalog."""
        with volumes.opened(self.volumes / image.volume, uid, CATALOGS, image.digest) as (fd, volume_inode):
            status = os.fstat(fd)
            file = status.st_ino, status.st_mtime_ns
            for slot in known:
                if (slot.record.volume_inode, slot.record.file, slot.record.image.arch) == (volume_inode, file, image.arch):
                    return slot
            if status.st_size > CATALOG_BYTES_MAX:
                raise BadImage(f"the catalog of image {image.name} is larger than {CATALOG_BYTES_MAX >> 20} MiB")
            data = volumes.read(fd, 0, status.st_size)
        catalog = Catalog(data)
        if (catalog.digest(), catalog.config.arch) != (image.digest, image.arch):
            raise BadImage(f"the catalog of image {image.name} does not have its digest", "add the image again")
        catalog.check()
        layout_of(catalog)
        return volume_inode, file, data

    def _stored(self, record: Record, data: bytes) -> Slot:
        try:
            self._write(record, data)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            self._make_room(2 * len(data) + (1 << 20))
            self._write(record, data)
        catalog = self._catalog(record.number)
        return Slot(record, catalog, layout_of(catalog))

    def _write(self, record: Record, data: bytes) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        write_atomically(self._folder / f"{record.number}.catalog", data)
        write_atomically(self._folder / f"{record.number}.json", msgspec.json.encode(record))

    def _catalog(self, number: int) -> Catalog:
        with (self._folder / f"{number}.catalog").open("rb") as file:
            return Catalog(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))

    def close_idle(self, in_use: Collection[str], size_bytes_max: int) -> None:
        """Close the longest unused slots while more than IDLE_MAX have no job, or all catalogs together are too large."""
        newest, now_s = max(self.by_number, default=0), time.monotonic()
        idle = [slot for slot in self.by_number.values() if slot.record.name not in in_use and slot.record.number != newest]
        idle = sorted((slot for slot in idle if not slot.used_s or now_s - slot.used_s > FRESH_S), key=lambda slot: -slot.used_s)
        while idle and (len(idle) > IDLE_MAX or self.size_bytes > size_bytes_max):
            record = idle.pop().record
            del self.by_number[record.number]
            for kind in ("json", "catalog"):
                (self._folder / f"{record.number}.{kind}").unlink(missing_ok=True)
            shutil.rmtree(self._roots / record.name, ignore_errors=True)
