"""A program that prints NVIDIA's cards as JSON, or with `--use` how busy they are.

It is a process of its own because NVML can hang, and keeps a replaced driver loaded.
"""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path
from typing import Any

import pynvml


def _optional(ask: Any, handle: object, default: Any) -> Any:
    try:
        return ask(handle)
    except pynvml.NVMLError as error:
        if error.value not in (pynvml.NVML_ERROR_NOT_SUPPORTED, pynvml.NVML_ERROR_FUNCTION_NOT_FOUND):
            raise
        return default


def _card(handle: object) -> dict[str, object]:
    pci = _optional(pynvml.nvmlDeviceGetPciInfo, handle, None)
    memory = _optional(pynvml.nvmlDeviceGetMemoryInfo, handle, None)  # a card that shares the machine's memory does not say
    return {
        "uuid": pynvml.nvmlDeviceGetUUID(handle),
        "model": pynvml.nvmlDeviceGetName(handle),
        "memory_bytes": memory.total if memory else 0,
        "used_bytes": memory.used if memory else None,
        "minor": pynvml.nvmlDeviceGetMinorNumber(handle),  # the N of /dev/nvidiaN, which need not be the index
        "slot": f"{pci.domain:04x}:{pci.bus:02x}:{pci.device:02x}.0" if pci else "",
        "has_display": bool(_optional(pynvml.nvmlDeviceGetDisplayActive, handle, 0)),
    }


def main() -> None:
    """Print a `probe.Nvml`. A card that cannot be used is named in `trouble`, and the others are still listed."""
    cards, trouble = [], ""
    try:
        pynvml.nvmlInit()
        driver, count = pynvml.nvmlSystemGetDriverVersion(), pynvml.nvmlDeviceGetCount()
    except pynvml.NVMLError as error:
        sys.exit(str(error))
    for index in range(count):
        try:
            handle = pynvml.nvmlDeviceGetHandleByIndex(index)
            if _optional(pynvml.nvmlDeviceGetMigMode, handle, [0])[0]:
                trouble = f"NVIDIA's card {index} is in MIG mode, in which jobs cannot use it"
            else:
                cards.append(_card(handle))
        except pynvml.NVMLError as error:
            trouble = f"NVIDIA's card {index} does not answer: {error}"
    mapped = (line.split(None, 5)[-1] for line in Path("/proc/self/maps").read_text().splitlines())
    library = next((path for path in mapped if "/libnvidia-ml.so" in path), "")
    json.dump({"driver": driver, "library": library, "cards": cards, "trouble": trouble}, sys.stdout)


def _reading(uuid: str) -> dict[str, float]:
    """Return a `gpu_use.Reading`. A figure that the card does not support, or fails to give, is left out."""
    found = {}
    with contextlib.suppress(pynvml.NVMLError):
        percent = pynvml.nvmlDeviceGetUtilizationRates(pynvml.nvmlDeviceGetHandleByUUID(uuid)).gpu
        if percent <= 100:
            found["busy"] = percent / 100
    with contextlib.suppress(pynvml.NVMLError):
        memory = pynvml.nvmlDeviceGetMemoryInfo(pynvml.nvmlDeviceGetHandleByUUID(uuid))
        if memory.used <= memory.total:
            found |= {"memory_bytes": memory.used, "capacity_bytes": memory.total}
    return found


def report_use() -> None:
    """Answer each line of UUIDs with a line of their readings, until the input ends."""
    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError as error:
        sys.exit(str(error))
    for line in sys.stdin:
        sys.stdout.write(json.dumps({uuid: _reading(uuid) for uuid in line.split()}) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    if sys.argv[1:] == ["--use"]:
        report_use()
    else:
        main()
