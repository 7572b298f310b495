"""`xos lab up --with gpus`: each machine gets two stand-ins for NVIDIA cards, with which nothing can be computed.

The device files have NVIDIA's numbers and no driver, so opening one gives ENXIO where it is allowed and EPERM where it is filtered.
As on a real machine, NVML's order is not that of the files, and /dev/nvidia-uvm is missing until nvidia-modprobe has made it.
"""

from __future__ import annotations

import json
import os
import stat
import subprocess
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from xtreemos.lab import linux
from xtreemos.lab.model import LabError

MAJOR: Final = 195
VERSION: Final = "550.54.15"
FOLDER: Final = Path("/var/lib/stand-in-gpus")
LIBRARIES: Final = ("libnvidia-ml.so", "libcuda.so")
_CARDS: Final = ((1, 81920, "Stand-in Large"), (0, 24564, "Stand-in Small"))
"""Rows of (the N of /dev/nvidiaN, MiB, model), in NVML's order."""
_MODPROBE: Final = f"#!/bin/sh\nexec mknod -m 666 /dev/nvidia-uvm c {MAJOR} 200\n"


def build(folder: Path) -> None:
    """Compile the libraries into a machine's folder on the host. Raises LabError."""
    if any(line.split()[:1] == [str(MAJOR)] for line in Path("/proc/devices").read_text().splitlines()):
        raise LabError("NVIDIA's driver is loaded, so the stand-ins would be real cards", "leave out --with gpus")
    source = Path(__file__).with_name("stand_in_nvml.c")
    for name in LIBRARIES:
        words = [
            "cc",
            "-shared",
            "-fPIC",
            f'-DCARDS="{FOLDER}/cards"',
            f"-Wl,-soname,{name}.1",
            "-o",
            str(folder / name),
            str(source),
        ]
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
    for name, data in built.items():
        (FOLDER / f"{name}.{VERSION}").write_bytes(data)
        (FOLDER / f"{name}.1").symlink_to(f"{name}.{VERSION}")
    mounts = [{"hostPath": f"{FOLDER}/{name}.{VERSION}", "containerPath": f"{FOLDER}/{name}.{VERSION}"} for name in built]
    Path("/etc/cdi").mkdir(exist_ok=True)
    Path("/etc/cdi/nvidia.json").write_text(
        json.dumps({"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "containerEdits": {"mounts": mounts}})
    )
    Path("/etc/ld.so.conf.d/stand-in-gpus.conf").write_text(f"{FOLDER}\n")
    subprocess.run(["/sbin/ldconfig", "-X"], check=True, capture_output=True)
    linux.mount("tmpfs", "/usr/local/sbin", "tmpfs", data="mode=0755")
    helper = Path("/usr/local/sbin/nvidia-modprobe")
    helper.write_text(_MODPROBE)
    helper.chmod(0o755)
