"""Whichever step of `cuda-checkpoint` fails, and whenever xosd dies, a process runs on intact or is reported as damaged."""

import asyncio
import contextlib
import itertools
import mmap
import os
from types import SimpleNamespace

import pytest

from xtreemos.foundation.jobd.model import NotSaved
from xtreemos.node.gpus import suspension
from xtreemos.node.gpus.suspension import Suspension

PIDS = (11, 12)
STEPS = {
    "lock": ("running", "locked"),
    "checkpoint": ("locked", "checkpointed"),
    "restore": ("checkpointed", "locked"),
    "unlock": ("locked", "running"),
}
CALLS = 14


class Died(BaseException):
    pass


class Driver:
    """NVIDIA's states. The call of number `at` fails or times out, or its caller dies, as `faults` says."""

    def __init__(self, at=-1, faults=()):
        self.states, self.damaged, self.maps = dict.fromkeys(PIDS, "running"), set(), []
        self.at, self.faults, self.count = at, faults, 0

    async def execute(self, params):
        words, faults = params["argv"], self.faults if self.count == self.at else ()
        self.count += 1
        pid, action = int(words[words.index("--pid") + 1]), words[2] if words[1] == "--action" else ""
        if "fails" in faults or "hangs" in faults:
            self.damaged |= {pid} if action in ("checkpoint", "restore") else set()
        elif action:
            assert self.states[pid] == STEPS[action][0]
            assert not (action == "unlock" and self.damaged)
            self.states[pid] = STEPS[action][1]
            self.maps += words[6:] if action == "restore" else []
        if "dies" in faults:
            raise Died
        return {"code": None if "hangs" in faults else int("fails" in faults), "output": self.states[pid] + "\n"}


@pytest.fixture(autouse=True)
def _same_numbers_inside(monkeypatch):
    monkeypatch.setattr(suspension, "pid_inside", lambda pid: pid)
    monkeypatch.setattr(suspension, "is_exiting", lambda _pid: False)


async def goes_on(folder, driver, uuid="GPU-a"):
    """Suspend and resume as xosd does, and tell whether the job may continue."""
    state = Suspension(folder, driver.execute, lambda: PIDS)
    with contextlib.suppress(NotSaved, Died):
        await state.lock("GPU-a", PIDS)
        await state.checkpoint()
    while (folder / suspension.FILE).exists():
        try:
            await state.restore(uuid)
            await state.unlock()
        except Died:
            state = Suspension(folder, driver.execute, lambda: PIDS)
        except NotSaved:
            return False
    return True


@pytest.mark.parametrize(("at", "faults"), list(itertools.product(range(CALLS), ("fails", "hangs", "dies", "fails dies"))))
def test_a_job_never_continues_damaged_or_locked(tmp_path, at, faults):
    driver = Driver(at, faults.split())
    if asyncio.run(goes_on(tmp_path, driver)):
        assert (set(driver.states.values()), driver.damaged) == ({"running"}, set())
    else:
        assert faults != "dies"
        assert at >= 2 * len(PIDS), "a failed lock must cost no work"


@pytest.mark.parametrize(("uuid", "maps"), [("GPU-a", []), ("GPU-b", ["GPU-a=GPU-b"] * 2)])
def test_only_another_card_is_mapped(tmp_path, uuid, maps):
    driver = Driver()
    assert asyncio.run(goes_on(tmp_path, driver, uuid))
    assert (driver.maps, driver.count) == (maps, CALLS)


def test_a_process_that_ends_during_its_checkpoint_leaves_the_others_running(tmp_path):
    driver, living = Driver(5, ["fails"]), list(PIDS)
    state = Suspension(tmp_path, driver.execute, lambda: living)

    async def save():
        await state.lock("GPU-a", PIDS)
        with pytest.raises(NotSaved):
            await state.checkpoint()
        driver.damaged.remove(living.pop())
        await state.restore("GPU-a")
        return await state.unlock()

    assert (asyncio.run(save()), driver.states[PIDS[0]]) == (False, "running")


@pytest.mark.parametrize("slow_call", range(3 * len(PIDS) - 1))
def test_a_save_that_takes_too_long_begins_no_further_step_and_costs_no_work(tmp_path, monkeypatch, slow_call):
    driver = Driver()
    monkeypatch.setattr(suspension, "time", SimpleNamespace(monotonic=lambda: 601.0 * (driver.count > slow_call)))
    state = Suspension(tmp_path, driver.execute, lambda: PIDS)

    async def save():
        await state.lock("GPU-a", PIDS)
        await state.checkpoint()

    with pytest.raises(NotSaved, match="more than 600 s"):
        asyncio.run(save())
    assert driver.count == slow_call + 1
    if (tmp_path / suspension.FILE).exists():
        asyncio.run(state.restore("GPU-a"))
        asyncio.run(state.unlock())
    assert (set(driver.states.values()), driver.damaged) == ({"running"}, set())


def test_the_name_of_a_mapped_file_is_not_taken_for_a_line_of_the_memory_map(tmp_path):
    path = tmp_path / "x\rzz-zz y /dev/nvidia-uvm"
    path.parent.mkdir(parents=True)
    path.write_bytes(b"x")
    with path.open("rb") as file, mmap.mmap(file.fileno(), 1, prot=mmap.PROT_READ):
        assert suspension.unified_bytes([os.getpid()]) == 0


@pytest.mark.parametrize("record", [b"", b'{"uuid": "a=b,c", "pids": [11]}', b'{"uuid": "a", "pids": ["--help"]}'])
def test_a_forged_record_reaches_no_command_line(tmp_path, record):
    (tmp_path / suspension.FILE).write_bytes(record)
    with pytest.raises(NotSaved, match="cannot be read"):
        asyncio.run(Suspension(tmp_path, None, lambda: PIDS).restore("GPU-b"))
