"""Gets the pieces that jobs read: from memory, from the cache, or from the image's volume.

A program that gets an error for a mapped page dies of SIGBUS. So a read waits for a volume that does not answer, and fails only if
the piece is certainly wrong or gone.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import time
from collections import Counter, OrderedDict, defaultdict
from typing import Final

from xtreemos.images.catalog import Place
from xtreemos.images.errors import BadImage
from xtreemos.images.model import VO_VOLUME
from xtreemos.images.packs import unpack
from xtreemos.images.store import PACKS
from xtreemos.node.images import volumes
from xtreemos.node.images.cache import BLOCK_BYTES, Cache
from xtreemos.node.images.slots import Slot, Slots
from xtreemos.xtreemfs.fuse.errors import FuseError

log = logging.getLogger(__name__)

MEMORY_BYTES: Final = 16 << 20
AGAIN_S: Final = (0.1, 2.0)
RETRY_GAP_S: Final = 0.005
"""Between two retries of one user, whose waiting reads must leave the process time for other users."""
PREFETCHES_PER_USER: Final = 8
REFUSED_S: Final = 120.0
"""How long a volume may be absent, unreadable or closed to the user before that counts as final: a mount restarts, and a ticket may be late."""
_GONE: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})


class Pieces:
    """The pieces of all slots of one mount."""

    def __init__(self, slots: Slots, cache: Cache) -> None:
        self._slots = slots
        self._cache = cache
        self._recent = OrderedDict[tuple[int, bytes, int], bytes]()
        """The kernel reads a piece in several requests. By slot, hash and size."""
        self._recent_bytes = 0
        self._loading: dict[tuple[int, bytes, int], asyncio.Task[bytes]] = {}
        self._wanted = Counter[asyncio.Task[bytes]]()
        """How many reads wait for each load. A prefetch counts as one."""
        self._prefetching = Counter[int]()
        self._retrying = defaultdict[int, asyncio.Lock](asyncio.Lock)

    async def get(self, slot: Slot, key: bytes, place: Place, size: int) -> bytes:
        """Return a piece. Raises FuseError(EIO). The fetch is cancelled with the last read that waits for it."""
        name = slot.record.number, key, size
        if name in self._recent:
            return self._recent[name]
        task = self._loading.get(name) or self._begin(slot, key, place, size)
        self._wanted[task] += 1
        try:
            return await asyncio.shield(task)
        finally:
            if not task.done():
                self._wanted[task] -= 1
                if not self._wanted[task]:
                    del self._loading[name]  # a further read begins anew
                    task.cancel()

    def prefetch(self, slot: Slot, key: bytes, place: Place, size: int) -> None:
        """Begin to fetch a piece that a job will probably read, unless its user has too many such fetches."""
        name, uid = (slot.record.number, key, size), slot.record.uid
        if name not in self._recent and name not in self._loading and self._prefetching[uid] < PREFETCHES_PER_USER:
            task = self._begin(slot, key, place, size)
            self._wanted[task] += 1
            self._prefetching[uid] += 1
            task.add_done_callback(lambda _done: self._prefetching.subtract([uid]))

    def _begin(self, slot: Slot, key: bytes, place: Place, size: int) -> asyncio.Task[bytes]:
        name = slot.record.number, key, size
        task = self._loading[name] = asyncio.create_task(self._load(slot, key, place, size))
        task.add_done_callback(lambda done: self._loaded(name, done))
        return task

    def _loaded(self, name: tuple[int, bytes, int], task: asyncio.Task[bytes]) -> None:
        del self._wanted[task]
        if self._loading.get(name) is task:
            del self._loading[name]
        if task.cancelled() or task.exception() is not None:
            return
        self._recent[name] = task.result()
        self._recent_bytes += name[2] + BLOCK_BYTES
        while self._recent_bytes > MEMORY_BYTES:
            self._recent_bytes -= len(self._recent.popitem(last=False)[1]) + BLOCK_BYTES

    async def _load(self, slot: Slot, key: bytes, place: Place, size: int) -> bytes:
        volume = f"{slot.record.image.volume}.{slot.record.volume_inode}"
        if (piece := await asyncio.to_thread(self._cache.get, volume, key, size)) is not None:
            return piece
        try:
            piece = await self._fetch_patiently(slot, key, place, size)
        except (BadImage, OSError) as error:
            log.warning("image %s of uid %d: pack %s: %s", slot.record.image.name, slot.record.uid, place.pack.hex()[:12], error)
            raise FuseError(errno.EIO) from error
        await asyncio.to_thread(self._cache.put, volume, key, piece)
        return piece

    async def _fetch_patiently(self, slot: Slot, key: bytes, place: Place, size: int) -> bytes:
        loop, pause_s, unrefused_s = asyncio.get_running_loop(), AGAIN_S[0], time.monotonic()
        while True:
            try:
                return await loop.run_in_executor(self._slots.threads[slot.record.uid], self._fetch, slot, key, place, size)
            except OSError as error:
                if isinstance(error, volumes.VolumeAbsent | PermissionError) or error.errno == errno.EIO:
                    is_final = time.monotonic() - unrefused_s > REFUSED_S
                else:
                    is_final, unrefused_s = error.errno in _GONE, time.monotonic()
                if is_final or slot.record.number not in self._slots.by_number:
                    raise
                if pause_s == AGAIN_S[0]:
                    log.info("volume %s does not answer (%s); waiting", slot.record.image.volume, error.strerror)
            await asyncio.sleep(pause_s)
            async with self._retrying[slot.record.uid]:
                await asyncio.sleep(RETRY_GAP_S)
            pause_s = min(2 * pause_s, AGAIN_S[1])

    def _fetch(self, slot: Slot, key: bytes, place: Place, size: int) -> bytes:
        try:
            packed = self._read(slot.record.image.volume, slot.record.uid, place)
        except FileNotFoundError:
            if not slot.catalog.config.is_capture:
                raise
            packed = self._read(VO_VOLUME, slot.record.uid, place)
        return unpack(packed, key, size)

    def _read(self, volume: str, uid: int, place: Place) -> bytes:
        with volumes.opened(self._slots.volumes / volume, uid, PACKS, place.pack.hex()) as (fd, _volume):
            return volumes.read(fd, place.offset, place.length)
