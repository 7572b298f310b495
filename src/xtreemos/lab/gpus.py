"""`xos lab up --with gpus`: each machine gets two stand-ins for NVIDIA cards, with which nothing can be computed.

The device files have NVIDIA's numbers and no driver, so opening one gives ENXIO where it is allowed and EPERM where it is filtered.
As on a real machine, NVML's order is not that of the files, and /dev/nvidia-uvm is missing until nvidia-modprobe has made it.
`stand_in_cuda.c` lets a program store memory on a card, and lets `cuda-checkpoint` move that memory.
"""

from __future__ import annotations

import json
import os
import stat
import subprocess
import sys
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from xtreemos.lab import linux
from xtreemos.lab.model import LabError

MAJOR: Final = 195
VERSION: Final = "580.65.06"
FOLDER: Final = Path("/var/lib/stand-in-gpus")
LIBRARIES: Final = ("libnvidia-ml.so", "libcuda.so")
TOOL: Final = "cuda-checkpoint"
BUILT: Final = {
    "libnvidia-ml.so": ("stand_in_nvml.c", "-shared", "-fPIC", "-Wl,-soname,libnvidia-ml.so.1"),
    "libcuda.so": ("stand_in_cuda.c", "-shared", "-fPIC", "-pthread", "-Wl,-soname,libcuda.so.1"),
    TOOL: ("stand_in_cuda.c", "-DTOOL"),
}
"""The files that `build` makes, each with its source and the compiler's options."""
_CARDS: Final = ((1, 81920, "Stand-in Large"), (0, 24564, "Stand-in Small"))
"""Rows of (the N of /dev/nvidiaN, MiB, model), in NVML's order."""
_MODPROBE: Final = "#!/bin/sh\nexec mknod -m 666 /dev/nvidia-uvm c 1 5\n"
"""These are the numbers of /dev/zero, which a process can map."""


def build(folder: Path) -> None:
    """Compile the stand-ins into a machine's folder on the host. Raises LabError."""
    if any(line.split()[:1] == [str(MAJOR)] for line in Path("/proc/devices").read_text().splitlines()):
        raise LabError("NVIDIA's driver is loaded, so the stand-ins would be real cards", "leave out --with gpus")
    for name, (source, *options) in BUILT.items():
        files = [f'-DCARDS="{FOLDER}/cards"', f'-DFAULTS="{FOLDER}/faults"']
        words = ["cc", *options, *files, "-o", str(folder / name), str(Path(__file__).with_name(source))]
        try:
            subprocess.run(words, check=True, capture_output=True)
        except (OSError, subprocess.CalledProcessError) as error:
            raise LabError(f"the stand-in for {name} cannot be compiled: {error}", "install gcc") from error


def overlay_dev() -> None:
    """Give the machine a /dev that it can add to. Call it before anything is mounted below /dev."""
    linux.mount("tmpfs", "/run", "tmpfs", data="mode=0700")
    for part in ("upper", "work"):
        os.mkdir(f"/run/{part}", 0o755)
    linux.mount("overlay", "/dev", "overlay", data="lowerdir=/dev,upperdir=/run/upper,workdir=/run/work")
    linux.detach("/run")


def install(node: str, built: Mapping[str, bytes]) -> None:
    """Put the cards and their driver into the machine that this process is in. `built`: the files of `build`."""
    for name, minor in (("nvidiactl", 255), *((f"nvidia{card[0]}", card[0]) for card in _CARDS)):
        os.mknod(f"/dev/{name}", stat.S_IFCHR, os.makedev(MAJOR, minor))
        os.chmod(f"/dev/{name}", 0o666)  # noqa: S103  # as NVIDIA's driver does
    FOLDER.mkdir()
    rows = (f"GPU-{uuid.uuid5(uuid.NAMESPACE_DNS, f'{node}.{minor}')} {minor} {size} 0 {model}" for minor, size, model in _CARDS)
    (FOLDER / "cards").write_text("\n".join([VERSION, *rows]) + "\n")
    (FOLDER / "faults").touch()
    for name in LIBRARIES:
        (FOLDER / f"{name}.{VERSION}").write_bytes(built[name])
        (FOLDER / f"{name}.1").symlink_to(f"{name}.{VERSION}")
    mounts = [{"hostPath": f"{FOLDER}/{name}.{VERSION}", "containerPath": f"{FOLDER}/{name}.{VERSION}"} for name in LIBRARIES]
    Path("/etc/cdi").mkdir(exist_ok=True)
    Path("/etc/cdi/nvidia.json").write_text(
        json.dumps({"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "containerEdits": {"mounts": mounts}})
    )
    Path("/etc/ld.so.conf.d/stand-in-gpus.conf").write_text(f"{FOLDER}\n")
    subprocess.run(["/sbin/ldconfig", "-X"], check=True, capture_output=True)
    linux.mount("tmpfs", "/usr/local/sbin", "tmpfs", data="mode=0755")
    for name, data in {"nvidia-modprobe": _MODPROBE.encode(), TOOL: built[TOOL]}.items():
        Path("/usr/local/sbin", name).write_bytes(data)
        Path("/usr/local/sbin", name).chmod(0o755)
    cards, quiet = [sys.executable, "-IS", str(Path(__file__).with_name("stand_in_cards.py")), str(FOLDER)], subprocess.DEVNULL
    subprocess.run(["setsid", "--fork", *cards], stdin=quiet, stdout=quiet, stderr=quiet, cwd="/", check=True)
