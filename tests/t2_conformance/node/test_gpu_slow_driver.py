"""A driver that takes long to list its cards delays neither xosd nor the jobs that do not depend on its answer."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from xtreemos.foundation.gpus import Card
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.gpus import doctor, probe, service
from xtreemos.node.jobs.hooks import Start

CARD = Card("amd-1", "amd", 0, "amdgpu", "MI100", ("null",))
NEVER_S = 20.0


@pytest.mark.log_warnings("card 1 is in MIG mode")
def test_xosd_and_jobs_start_while_the_driver_is_asked(monkeypatch, tmp_path):
    asked, answers = threading.Semaphore(0), threading.Semaphore(0)

    def find_cards():
        asked.release()
        answers.acquire(timeout=2 * NEVER_S)
        return probe.Inventory((CARD,), probe.Nvml(trouble="card 1 is in MIG mode"))

    monkeypatch.setattr(probe, "find_cards", find_cards)
    monkeypatch.setattr(probe, "fingerprint", lambda: "unchanged")
    monkeypatch.setattr(service, "usable_settings", lambda _paths: SimpleNamespace(gpus="all"))
    for name in ("STARTUP_S", "LOOK_S", "AGAIN_S"):
        monkeypatch.setattr(service, name, 0.0)
    gpus = service.Gpus("n1", NodePaths(tmp_path), SimpleNamespace(follow_cards=lambda _cards: None))

    async def start(*cards):
        one = Start(SimpleNamespace(image=None), SimpleNamespace(cards=cards), uid=1, folder=tmp_path)
        await asyncio.wait_for(gpus.prepare(one), NEVER_S)
        return one.env

    async def story():
        await asyncio.wait_for(gpus.startup(), NEVER_S)
        running = asyncio.create_task(gpus.run())
        try:
            assert await asyncio.to_thread(asked.acquire, timeout=NEVER_S)
            assert (await start(), gpus.lent_uuids()) == ({}, None)
            answers.release()
            assert await asyncio.to_thread(asked.acquire, timeout=NEVER_S)  # the retry for the other card
            assert (await start(CARD.uuid), gpus.lent_uuids()) == ({"XOS_GPUS": CARD.uuid}, [CARD.uuid])
        finally:
            running.cancel()
            answers.release()

    asyncio.run(story())


@pytest.mark.parametrize("trouble", ["", "NVML: no answer within 120 s"])
def test_the_doctor_says_that_it_waits_and_recommends_persistence(monkeypatch, tmp_path, trouble):
    said, has_said, find_cards = [], threading.Event(), probe.find_cards

    def ask_nvml():
        assert has_said.wait(NEVER_S)
        return probe.Nvml(trouble=trouble)

    (tmp_path / "dev").mkdir()
    (tmp_path / "dev/nvidiactl").touch()
    monkeypatch.setattr(probe, "SLOW_S", 0.0)
    monkeypatch.setattr(probe, "ask_nvml", ask_nvml)
    monkeypatch.setattr(probe, "find_cards", lambda: find_cards(tmp_path))
    monkeypatch.setattr("sys.stderr", SimpleNamespace(write=said.append, flush=has_said.set))
    first, *_others = doctor.examine("auto")
    assert "waiting for NVIDIA's driver" in said[0]
    assert "nvidia-persistenced" in first.mend


def test_the_doctor_is_silent_about_a_quick_driver(monkeypatch, capsys):
    monkeypatch.setattr(probe, "find_cards", lambda: probe.Inventory(nvml_s=0.3))
    assert (doctor.examine("auto"), capsys.readouterr().err) == ([], "")
