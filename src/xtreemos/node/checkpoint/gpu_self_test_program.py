"""The program that the self-test saves and restores. It runs in a sandbox, in its home, and needs only the standard library.

It fills memory of its card and keeps only a checksum, reads that memory back, and allocates managed memory. Each step begins when the
file STEP.asked exists, and is reported in the file STEP, which is empty or has the reason of a failure.
"""

from __future__ import annotations

import ctypes
import hashlib
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

SIZE_BYTES = 16 << 20
ATTACH_GLOBAL = 1
POLL_S = 0.05


class Probe:
    """A context on the sandbox's only card."""

    def __init__(self) -> None:
        self._pointer = ctypes.c_uint64()
        self._digest = b""

    def _call(self, name: str, *arguments: object) -> None:
        if code := getattr(ctypes.CDLL("libcuda.so.1"), name)(*arguments):
            raise OSError(f"{name} has returned the CUDA error {code}")

    def fill(self) -> None:
        device, context, data = ctypes.c_int(), ctypes.c_void_p(), os.urandom(SIZE_BYTES)
        self._call("cuInit", 0)
        self._call("cuDeviceGet", ctypes.byref(device), 0)
        self._call("cuDevicePrimaryCtxRetain", ctypes.byref(context), device)
        self._call("cuCtxSetCurrent", context)
        self._call("cuMemAlloc_v2", ctypes.byref(self._pointer), ctypes.c_size_t(SIZE_BYTES))
        self._call("cuMemcpyHtoD_v2", self._pointer, data, ctypes.c_size_t(SIZE_BYTES))
        self._digest = hashlib.sha256(data).digest()

    def read(self) -> None:
        data = ctypes.create_string_buffer(SIZE_BYTES)
        self._call("cuMemcpyDtoH_v2", data, self._pointer, ctypes.c_size_t(SIZE_BYTES))
        if hashlib.sha256(data.raw).digest() != self._digest:
            raise OSError("the card's memory differs from what the program has written")

    def manage(self) -> None:
        self._call("cuMemAllocManaged", ctypes.byref(ctypes.c_uint64()), ctypes.c_size_t(1), ATTACH_GLOBAL)


def _run_when_asked(step: Callable[[], None]) -> None:
    while not Path(f"{step.__name__}.asked").exists():
        time.sleep(POLL_S)
    try:
        step()
    except (OSError, AttributeError) as error:
        Path("new").write_text(str(error))
    else:
        Path("new").write_text("")
    Path("new").rename(step.__name__)


if __name__ == "__main__":
    probe = Probe()
    for one in probe.fill, probe.read, probe.manage:
        _run_when_asked(one)
    threading.Event().wait()
