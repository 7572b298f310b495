"""Runs blocking work on the mounted volumes. A mount that hangs holds up neither other pages nor the console's exit."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, TypeVar

from xtreemos.errors import NotFound, PermissionRefused, TryLater, Unreachable, UsageError, XosError

THREADS_MAX: Final = 16
CALL_S: Final = 30.0
TREE_S: Final = 600.0
"""For work on a whole folder."""
_NO_ANSWER: Final = "the grid's files do not answer"
_ERRORS: Final[dict[int | None, tuple[type[XosError], str]]] = {
    errno.ENOENT: (NotFound, "there is no such file or folder"),
    errno.ENOTDIR: (NotFound, "there is no such folder"),
    errno.EACCES: (PermissionRefused, "you have no permission for that; ask the owner"),
    errno.EPERM: (PermissionRefused, "only the owner may do that"),
    errno.ELOOP: (PermissionRefused, "the path leads through a symbolic link; open that link first"),
    errno.EROFS: (PermissionRefused, "this is read-only"),
    errno.EEXIST: (XosError, "that name is taken; choose another one"),
    errno.EXDEV: (UsageError, "that is another volume; use mv in a terminal"),
    errno.EDQUOT: (XosError, "the quota is used up; delete files, or ask for more"),
    errno.EAGAIN: (TryLater, "another program has locked the file; try again"),
    errno.ETIMEDOUT: (Unreachable, _NO_ANSWER),
    errno.ENOTCONN: (Unreachable, _NO_ANSWER),
}
T = TypeVar("T")


class Mount:
    """Bounded daemon threads. An executor would wait for its threads at exit."""

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(THREADS_MAX)

    async def run(self, work: Callable[[], T], timeout_s: float = CALL_S) -> T:
        """Return the result of `work`, or raise its OSError as an XosError. Work that has begun outlives a timeout."""
        loop, result = asyncio.get_running_loop(), Future[T]()
        result.set_running_or_notify_cancel()

        def in_thread() -> None:
            try:
                result.set_result(work())
            except Exception as error:  # noqa: BLE001  # the caller gets it
                result.set_exception(error)
            with contextlib.suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(self._free.release)

        try:
            async with asyncio.timeout(timeout_s):
                await self._free.acquire()
                threading.Thread(target=in_thread, name="files", daemon=True).start()
                return await asyncio.wrap_future(result)
        except TimeoutError:
            raise Unreachable(_NO_ANSWER, "a change may be made all the same; see `xos fs osds`") from None
        except OSError as error:
            kind, message = _ERRORS.get(error.errno, (XosError, str(error.strerror or error)))
            raise kind(message) from error
