"""Runs the event loop of a process that lives as long as its node or its session."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import logging
import resource
import sys
import time
from collections.abc import Coroutine
from typing import Any, Final, TypeVar

from xtreemos.errors import XosError
from xtreemos.foundation import pinning, platform

try:
    from uvloop import run as _run_loop
except ModuleNotFoundError:  # a client
    _run_loop = asyncio.run  # type: ignore[assignment]  # both take a coroutine

T = TypeVar("T")

YOUNG_MAX = 10_000  # objects that outlived the call that made them, before the collector looks which are garbage
ROUNDS = 20  # looks at the young before one at the next older ones
LARGE_BYTES: Final = 8 << 20
SPARE_BYTES: Final = 32 << 20
LOOK_S = 10.0  # between two looks at the processor time of a server
IDLE_SHARE = 0.02  # of a processor; the timers of an unused server take less
IDLE_LOOKS = 5
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # malloc.h
_OPEN_MAX = 10240  # macOS reports no hard limit, but may refuse more than this


def take_descriptors() -> None:
    """Let this process have as many descriptors as it may: each connection and each open file takes one."""
    _soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (_OPEN_MAX if hard == resource.RLIM_INFINITY else hard, hard))


def tune_collector() -> None:
    """Let the garbage collector run rarely, and skip all that exists now. Call this after the imports.

    A full collection walks every object of every module, which takes longer than most requests, and what requests leave behind is
    freed without it but for a little.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_MAX, ROUNDS, ROUNDS)


def run_daemon(main: Coroutine[Any, Any, T]) -> T:
    """Run `main` to its end; return what it returns. All that the process needs is imported by now.

    Freed blocks up to LARGE_BYTES are used again, SPARE_BYTES of them at most: glibc would give them back, and the kernel clear each anew
    (of 1 MiB: 0.6 ms instead of 0.1).
    """
    if platform.HAS_LINUX_CALLS and hasattr(libc := ctypes.CDLL(None), "mallopt"):
        libc.mallopt(_M_MMAP_THRESHOLD, LARGE_BYTES)
        libc.mallopt(_M_TRIM_THRESHOLD, SPARE_BYTES)
    pinning.pin_release()
    tune_collector()
    return _run_loop(main)


async def trim_when_idle() -> None:
    """Give freed memory back to the system after each idle minute, for ever. By itself glibc returns only the end of its heap."""
    idle_looks, used_s = 0, time.process_time()
    while True:
        await asyncio.sleep(LOOK_S)
        before_s, used_s = used_s, time.process_time()
        idle_looks = idle_looks + 1 if used_s - before_s < IDLE_SHARE * LOOK_S else 0
        if idle_looks >= IDLE_LOOKS:
            idle_looks = 0
            _trim()


def _trim() -> None:
    if platform.HAS_LINUX_CALLS and hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)


async def _serve(main: Coroutine[Any, Any, None]) -> None:
    trimming = asyncio.create_task(trim_when_idle())
    try:
        await main
    finally:
        trimming.cancel()
        await asyncio.wait([trimming])


def run_server(name: str, main: Coroutine[Any, Any, None], level: int = logging.INFO) -> int:
    """Run a server process to its end, its log on standard error under `name`; return its exit code. What it cannot do is one line."""
    logging.basicConfig(level=level, format=f"%(asctime)s {name} %(levelname)s %(message)s", stream=sys.stderr)
    take_descriptors()
    try:
        run_daemon(_serve(main))
    except XosError as error:
        sys.stderr.write(f"{error.line()}\n")
        return error.exit_code
    return 0
