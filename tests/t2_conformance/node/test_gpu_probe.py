"""Finding cards in a made-up /sys and /dev, and the driver's files. NVML itself is asked in `t5_system/test_gpus.py`."""

from __future__ import annotations

import json
import os
import stat

import pytest

from xtreemos.foundation.gpus import Device
from xtreemos.node.gpus import driver, lending, probe


def add_card(root, number, slot, kernel_driver, files):
    device = root / "sys/devices" / slot
    for name, text in files.items():
        (device / name).parent.mkdir(parents=True, exist_ok=True)
        (device / name).write_text(f"{text}\n")
    (device / "driver").symlink_to(f"../drivers/{kernel_driver}")
    (node := root / f"sys/class/drm/renderD{number}").mkdir(parents=True)
    (node / "device").symlink_to(device)
    (root / "dev/dri").mkdir(parents=True, exist_ok=True)
    os.mknod(root / f"dev/dri/renderD{number}", stat.S_IFCHR, os.makedev(226, number))


def tool(folder, name, script):
    (folder / name).write_text(f"#!/bin/sh\n{script}\n")
    (folder / name).chmod(0o755)


@pytest.mark.root
def test_cards_of_amd_and_intel_are_found_and_one_with_a_display_is_kept(tmp_path):
    add_card(tmp_path, 128, "0000:00:02.0", "i915", {"vendor": "0x8086", "drm/card0/card0-DP-1/status": "connected"})
    add_card(tmp_path, 129, "0000:03:00.0", "amdgpu", {"vendor": "0x1002", "unique_id": "9f", "mem_info_vram_total": 64 << 30})
    os.mknod(tmp_path / "dev/kfd", stat.S_IFCHR, os.makedev(238, 0))
    intel, amd = cards = probe.find_cards(tmp_path).cards
    assert (intel.uuid, amd.uuid, amd.memory_bytes) == ("intel-0000:00:02.0", "amd-9f", 64 << 30)
    assert [lending.lent(cards, choice) for choice in ("auto", "all", "none", intel.uuid)] == [[amd], [intel, amd], [], [intel]]
    assert probe.devices_of([amd], tmp_path) == (Device("/dev/dri/renderD129", 226, 129), Device("/dev/kfd", 238, 0))
    assert probe.devices_of([intel], tmp_path) == (Device("/dev/dri/renderD128", 226, 128),)


@pytest.mark.skipif(os.path.exists("/proc/driver/nvidia"), reason="NVML works here")
def test_no_nvidia_card_is_lent_without_nvml(tmp_path):
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev/nvidiactl").touch()
    found = probe.find_cards(tmp_path)
    assert found.cards == ()
    assert found.nvml.trouble.startswith("NVML: ")


@pytest.mark.log_warnings("nvidia-ctk: exit code 1")
@pytest.mark.parametrize("source", ["toolkit", "file", "yaml"])
def test_the_driver_is_what_cdi_names_wherever_that_lies(tmp_path, monkeypatch, source):
    for name in ("libcuda.so.550.1", "libcuda.so.535.2", "libEGL.so.1.1.0", "nvidia-smi"):
        (tmp_path / name).touch()
    (tmp_path / "libcuda.so.1").symlink_to("libcuda.so.550.1")
    mounts = [{"hostPath": str(path)} for path in sorted(tmp_path.iterdir())]
    cdi = json.dumps({"kind": "nvidia.com/gpu", "containerEdits": {"mounts": mounts}})
    rows = "".join(f"    - hostPath: {one['hostPath']}\n" for one in mounts)
    in_yaml = f"---\ncdiVersion: 0.5.0\nkind: nvidia.com/gpu\ncontainerEdits:\n  mounts:\n{rows}"
    name, text = {"toolkit": ("json", "broken"), "file": ("json", cdi), "yaml": ("yaml", in_yaml)}[source]
    (tmp_path / f"nvidia.{name}").write_text(text)
    tool(tmp_path, "nvidia-ctk", f"echo '{cdi}'" if source == "toolkit" else "exit 1")
    monkeypatch.setattr(driver, "PROGRAMS", str(tmp_path))
    shown = driver.find_driver(probe.Nvml("550.1", "/nowhere/libnvidia-ml.so.550.1", [object()]), [tmp_path])
    assert {bind.target.removeprefix("/run/xos/driver/"): os.path.basename(bind.source) for bind in shown} == {
        "lib/libcuda.so.1": "libcuda.so.550.1",
        "lib/libcuda.so.550.1": "libcuda.so.550.1",
        "bin/nvidia-smi": "nvidia-smi",
    }
