"""Finds this machine's cards and their device files. NVIDIA's are told by NVML, all others by their render nodes in sysfs."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.foundation.gpus import CARDS_MAX, NVIDIA, Card, Device

ROOT: Final = Path("/")
ASK_S: Final = 120.0
"""NVML initialises each card that is not kept initialised, which can take half a minute on a server with eight."""
SLOW_S: Final = 5.0
"""A driver that keeps its cards initialised answers much sooner."""
PERSISTENCE: Final = "keep the cards initialised: systemctl enable --now nvidia-persistenced"
PROGRAMS: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
CHECKPOINT_TOOL: Final = "cuda-checkpoint"
UVM: Final = "nvidia-uvm"
_SHARED: Final = {NVIDIA: ("nvidiactl", "nvidia-modeset", UVM, "nvidia-uvm-tools"), "amd": ("kfd",)}
"""The device files that programs need beside those of their cards."""
_VENDORS: Final = {"0x10de": NVIDIA, "0x1002": "amd", "0x8086": "intel"}
_TOPOLOGY: Final = "sys/class/kfd/kfd/topology"
_SIGNS: Final = ("dev/nvidiactl", "proc/driver/nvidia/version")


class _NvmlCard(msgspec.Struct, frozen=True):
    uuid: str
    model: str
    memory_bytes: int
    minor: int
    slot: str
    has_display: bool
    used_bytes: int | None = None


class Nvml(msgspec.Struct, frozen=True):
    """What `nvml.py` prints. `library`: the path of NVML itself."""

    driver: str = ""
    library: str = ""
    cards: list[_NvmlCard] = []
    trouble: str = ""


@dataclass(frozen=True, slots=True)
class Inventory:
    """The cards of a machine, and the time that NVML took to list them."""

    cards: tuple[Card, ...] = ()
    nvml: Nvml = Nvml()  # noqa: RUF009  # frozen
    nvml_s: float = 0.0

    @property
    def is_slow(self) -> bool:
        return self.nvml_s > SLOW_S


@contextlib.contextmanager
def announced() -> Iterator[None]:
    """Tell the user of a command what it waits for, if the block lasts longer than SLOW_S."""
    line = f"xos: waiting for NVIDIA's driver, which may need {ASK_S:g} s to initialise the GPUs"
    timer = threading.Timer(SLOW_S, lambda: print(line, file=sys.stderr, flush=True))
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def run_tool(argv: Sequence[str]) -> tuple[bytes, str]:
    """Return the output of a program of the driver, and why it has failed, or "". One that hangs in the kernel is not waited for."""
    try:
        child = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, cwd="/")
    except OSError as error:
        return b"", str(error)
    try:
        out, err = child.communicate(timeout=ASK_S)
    except subprocess.TimeoutExpired:
        child.kill()
        return b"", f"no answer within {ASK_S:g} s"
    last = err.decode(errors="replace").strip().rpartition("\n")[2][:200]
    return (b"", last or f"exit code {child.returncode}") if child.returncode else (out, "")


def ask_nvml() -> Nvml:
    """Return NVIDIA's cards. As root, NVML also makes their device files."""
    out, trouble = run_tool([sys.executable, "-P", str(Path(__file__).with_name("nvml.py"))])
    try:
        return Nvml(trouble=f"NVML: {trouble}") if trouble else msgspec.json.decode(out, type=Nvml)
    except msgspec.DecodeError as error:
        return Nvml(trouble=f"NVML: {error}")


def sysfs_text(path: Path) -> str:
    """Return the words of a driver's file, or "" if the file cannot be read."""
    try:
        return " ".join(path.read_text(errors="replace").split())
    except OSError:
        return ""  # each driver has only some of these files, and a card that is being reset refuses them


def sysfs_number(path: Path) -> int | None:
    """Return the number in a driver's file; None if the file has none, or a negative one."""
    return int(text) if (text := sysfs_text(path)).isdecimal() else None


def _render_nodes(root: Path) -> list[Path]:
    return sorted((root / "sys/class/drm").glob("renderD*"))


def _properties(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value in re.findall(r"(\w+) (\d+)", sysfs_text(path))}


def _amd_topology(root: Path) -> dict[str, int]:
    """Return the memory in bytes of each card or partition that ROCm can use, by the name of its render node."""
    found = {}
    for node in (root / _TOPOLOGY / "nodes").glob("*"):
        if minor := _properties(node / "properties").get("drm_render_minor"):
            banks = map(_properties, node.glob("mem_banks/*/properties"))
            found[f"renderD{minor}"] = sum(bank.get("size_in_bytes", 0) for bank in banks)
    return found


def _is_accelerator(device: Path, driver: str) -> bool:
    """Sysfs has no flag for integrated graphics. Intel's have a fixed PCI address, and AMD's report a northbridge voltage."""
    if driver in ("i915", "xe"):
        return not device.name.startswith("0000:00:02.")
    return driver == "amdgpu" and "vddnb" not in map(sysfs_text, device.glob("hwmon/*/in1_label"))


def _card_of(node: Path, topology: Mapping[str, int]) -> Card | None:
    """Return None for an unused partition: an MI300 has seven further render nodes, whether or not it is split."""
    device, files = (node / "device").resolve(), (f"dri/{node.name}",)
    if device.name.startswith("amdgpu_xcp"):
        if node.name not in topology:
            return None
        return Card(f"amd-{device.name}", "amd", topology[node.name], "amdgpu", "amd partition", files)
    vendor, size = _VENDORS.get(sysfs_text(device / "vendor"), "other"), sysfs_text(device / "mem_info_vram_total")
    driver = (device / "driver").resolve().name
    return Card(
        uuid=f"{vendor}-{sysfs_text(device / 'unique_id') or device.name}",
        vendor=vendor,
        memory_bytes=topology.get(node.name) or (int(size) if size.isdecimal() else 0),
        driver=driver,
        model=sysfs_text(device / "product_name") or f"{vendor} {sysfs_text(device / 'device')}".strip(),
        files=files,
        has_display=any(sysfs_text(status) == "connected" for status in device.glob("drm/card*/card*-*/status")),
        is_accelerator=_is_accelerator(device, driver),
        numa=sysfs_number(device / "numa_node"),
    )


def find_cards(root: Path = ROOT) -> Inventory:
    """Look at the machine. It blocks for up to ASK_S where NVIDIA's driver is loaded."""
    began_s = time.monotonic()
    nvml = ask_nvml() if any((root / sign).exists() for sign in _SIGNS) else Nvml()
    nvml_s = time.monotonic() - began_s
    nodes = {(node / "device").resolve().name: node for node in _render_nodes(root) if (root / "dev/dri" / node.name).exists()}
    cards, topology = [], _amd_topology(root)
    for one in sorted(nvml.cards, key=lambda one: one.slot):  # as CUDA numbers them in a job
        files = (f"nvidia{one.minor}", *([f"dri/{nodes[one.slot].name}"] if one.slot in nodes else []))
        numa = sysfs_number(root / "sys/bus/pci/devices" / one.slot / "numa_node")
        cards.append(Card(one.uuid, NVIDIA, one.memory_bytes, nvml.driver, one.model, files, one.has_display, numa=numa))
    cards += [card for node in nodes.values() if (card := _card_of(node, topology)) and card.driver != NVIDIA]
    return Inventory(tuple(cards[:CARDS_MAX]), nvml, nvml_s)


def fingerprint(root: Path = ROOT) -> object:
    """Return a value that changes when a card or NVIDIA's driver does. It is quick, and wakes no card."""
    nodes = [node.name for node in _render_nodes(root)], sysfs_text(root / _TOPOLOGY / "generation_id")
    if not any((root / sign).exists() for sign in _SIGNS):
        return nodes
    libraries = root / "etc/ld.so.cache"
    changed_ns = libraries.stat().st_mtime_ns if libraries.exists() else 0
    return (
        nodes,
        sorted(root.glob("dev/nvidia[0-9]*")),
        sysfs_text(root / _SIGNS[1]),
        changed_ns,
        shutil.which(CHECKPOINT_TOOL, path=PROGRAMS),
    )


def load_uvm(root: Path = ROOT) -> str:
    """Have NVIDIA's helper make /dev/nvidia-uvm, and return why that has failed, or "".

    CUDA does this by itself at its first use after a boot. A job cannot, because it may not run set-uid programs.
    """
    if (root / "dev" / UVM).exists():
        return ""
    helper = shutil.which("nvidia-modprobe", path=PROGRAMS)
    trouble = run_tool([helper, "-u", "-c=0"])[1] if helper else "it is not installed"
    return trouble and f"/dev/{UVM} is missing, and nvidia-modprobe cannot make it: {trouble}"


def devices_of(cards: Iterable[Card], root: Path = ROOT) -> tuple[Device, ...]:
    """Return the device files by which a job uses these cards, with their present numbers. Raises OSError if a card's file is gone."""
    names = set()
    for card in cards:
        names |= {*card.files, *(name for name in _SHARED.get(card.vendor, ()) if (root / "dev" / name).exists())}
    found = ((name, (root / "dev" / name).stat()) for name in sorted(names))
    return tuple(
        Device(f"/dev/{name}", os.major(status.st_rdev), os.minor(status.st_rdev))
        for name, status in found
        if stat.S_ISCHR(status.st_mode)
    )
