"""Reading the use of cards, from the stand-in for NVML through its real Python binding, and from a made-up /sys."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest

from xtreemos.aem.gpu_use import Reading
from xtreemos.foundation.gpus import Card
from xtreemos.lab import gpus as stand_ins
from xtreemos.node.gpus.utilization import CardReader, NvmlReader, read_amd

M = 1 << 20
AMD = Card("amd-9f", "amd", 64 * M, "amdgpu", "MI210", ("dri/renderD999",))


@pytest.fixture
def use(tmp_path, monkeypatch):
    """Return the file from which the stand-in takes its answers."""
    (tmp_path / "cards").write_text("580.1\n" + "".join(f"GPU-{n} {n} 1000 0 A100\n" for n in range(3)))
    source = Path(stand_ins.__file__).with_name("stand_in_nvml.c")
    subprocess.run(
        ["cc", "-shared", "-fPIC", f'-DCARDS="{tmp_path}/cards"', "-o", tmp_path / "libnvidia-ml.so.1", source], check=True
    )
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    return tmp_path / "cards-use"


def test_one_child_answers_while_cards_are_booked_and_leaves_out_what_nvml_refuses(use):
    async def story():
        nvml = NvmlReader()
        assert (await nvml.read([]), nvml.is_running) == ({}, False)
        use.write_text("GPU-0 90 600\nGPU-1 -3 5\nGPU-2 -15 -15\n")
        assert await nvml.read(["GPU-0", "GPU-1", "GPU-2", "GPU-gone"]) == {
            "GPU-0": Reading(0.9, 600 * M, 1000 * M),
            "GPU-1": Reading(None, 5 * M, 1000 * M),
            "GPU-2": Reading(),
            "GPU-gone": Reading(),
        }
        use.with_name("cards").unlink()  # NVML could not be initialised a second time
        use.write_text("GPU-0 0 -3\n")
        assert await nvml.read(["GPU-0"]) == {"GPU-0": Reading(0.0)}
        assert (await nvml.read([]), nvml.is_running) == ({}, False)

    asyncio.run(story())


@pytest.mark.log_warnings("the use of the GPUs is unknown: NVML: Driver Not Loaded")
def test_nvml_is_tried_again_after_it_has_failed_to_start(use):
    async def story():
        nvml, cards = NvmlReader(again_s=0), use.with_name("cards")
        away = cards.rename(use.with_name("away"))
        assert await nvml.read(["GPU-0"]) == {}
        away.rename(cards)
        assert (await nvml.read(["GPU-0"]))["GPU-0"].busy == 0
        await nvml.read([])

    asyncio.run(story())


@pytest.mark.log_warnings("the use of the GPUs is unknown: NVML: no answer")
def test_a_hanging_nvml_holds_up_no_other_card_and_is_killed(use):
    async def story():
        nvml = NvmlReader(answer_s=2, again_s=0)
        reader = CardReader(nvml, fresh_s=0.5)
        use.write_text("GPU-0 -1 0\n")
        async with asyncio.TaskGroup() as tasks:
            for _ in range(2):
                assert await reader.read(tasks, ["GPU-0", AMD.uuid], [AMD]) == {AMD.uuid: Reading()}
        assert not nvml.is_running

    asyncio.run(story())


@pytest.mark.parametrize(
    ("files", "reading"),
    [
        ({"gpu_busy_percent": 75, "current_compute_partition": "SPX"}, Reading(0.75, 3, 8)),
        ({}, Reading(None, 3, 8)),
        ({"gpu_busy_percent": 65535}, Reading(None, 3, 8)),
        ({"power/runtime_status": "suspended"}, Reading(0.0, 3, 8)),
        ({"gpu_busy_percent": 75, "current_compute_partition": "CPX"}, Reading()),
    ],
)
def test_a_whole_card_of_amd_is_read_from_sysfs(tmp_path, files, reading):
    device = tmp_path / "sys/class/drm/renderD999/device"
    (device / "power").mkdir(parents=True)
    for name, value in {"mem_info_vram_used": 3, "mem_info_vram_total": 8, **files}.items():
        (device / name).write_text(f"{value}\n")
    assert read_amd(AMD, tmp_path) == reading
