"""Reads how busy the booked cards are, and adds that to their jobs' usage histories and exit records.

NVIDIA's cards are read by one child process (`nvml.py --use`), which lives while such a card is booked, so that NVML starts only
once. AMD's are read from sysfs in a thread. A driver that fails or hangs makes its cards unknown, and holds nothing else up.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from xtreemos.aem import gpu_use
from xtreemos.aem.gpu_use import GpuUse, Reading
from xtreemos.aem.status import ExitRecord
from xtreemos.aem.usage_samples import UsageHistory
from xtreemos.foundation.gpus import Card
from xtreemos.node.component import Component
from xtreemos.node.gpus.probe import ASK_S, sysfs_number, sysfs_text
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import RunningAttempt

log = logging.getLogger(__name__)

EVERY_S: Final = 2.0
FRESH_S: Final = 5.0
"""An answer that takes longer is dropped, because its card may have gone to another job."""
AGAIN_S: Final = 60.0
"""The pause after a child has failed."""
_OF_NVML: Final = "GPU-"

Readings = Mapping[str, Reading]


class NvmlReader:
    """The child process that asks NVML. A child that does not answer within `answer_s` is killed."""

    def __init__(self, answer_s: float = ASK_S, again_s: float = AGAIN_S) -> None:
        self._answer_s = answer_s
        self._again_s = again_s
        self._child: asyncio.subprocess.Process | None = None
        self._trouble = ""

    @property
    def is_running(self) -> bool:
        """Whether there is a child."""
        return self._child is not None

    async def read(self, uuids: Sequence[str]) -> Readings:
        """Return the readings of these cards, or after a pause none. Without cards, end the child. Call it once at a time."""
        if not uuids:
            await self._end()
            return {}
        try:
            async with asyncio.timeout(self._answer_s):
                found = await self._ask(uuids)
        except (OSError, ValueError, msgspec.DecodeError) as error:
            trouble = "no answer" if isinstance(error, TimeoutError) else str(error)
            if trouble != self._trouble:
                log.warning("the use of the GPUs is unknown: NVML: %s", trouble)
            self._trouble = trouble
            await self._end()
            await asyncio.sleep(self._again_s)
            return {}
        self._trouble = ""
        return found

    async def _ask(self, uuids: Sequence[str]) -> Readings:
        if self._child is None:
            argv, pipe = (sys.executable, "-P", str(Path(__file__).with_name("nvml.py")), "--use"), asyncio.subprocess.PIPE
            self._child = await asyncio.create_subprocess_exec(*argv, stdin=pipe, stdout=pipe, stderr=pipe, cwd="/")
        child = self._child
        assert child.stdin is not None
        assert child.stdout is not None
        assert child.stderr is not None
        child.stdin.write(" ".join(uuids).encode() + b"\n")
        if line := await child.stdout.readline():
            return msgspec.json.decode(line, type=dict[str, Reading])
        said = (await child.stderr.read()).decode(errors="replace").strip().rpartition("\n")[2][:200]
        raise OSError(said or f"exit code {await child.wait()}")

    async def _end(self) -> None:
        """Wait until the child is gone, so that processes which hang in the kernel do not pile up."""
        if self._child is not None:
            self.kill()
            await self._child.communicate()
            self._child = None

    def kill(self) -> None:
        """Kill the child without waiting for it."""
        if self._child is not None:
            with contextlib.suppress(ProcessLookupError):  # it has failed by itself
                self._child.kill()


def read_amd(card: Card, root: Path = Path("/")) -> Reading:
    """Read a card of the driver amdgpu. It blocks."""
    device = root / "sys/class/drm" / Path(card.files[0]).name / "device"
    if sysfs_text(device / "current_compute_partition") not in ("", "SPX"):  # the files cover the partitions of other jobs, too
        return Reading()
    # Asking a sleeping card would wake it, or fail.
    percent = 0 if sysfs_text(device / "power/runtime_status") == "suspended" else sysfs_number(device / "gpu_busy_percent")
    busy = percent / 100 if percent is not None and percent <= 100 else None
    return Reading(busy, sysfs_number(device / "mem_info_vram_used"), sysfs_number(device / "mem_info_vram_total"))


class CardReader:
    """Asks the drivers side by side. A driver is not asked again until it has answered."""

    def __init__(self, nvml: NvmlReader, fresh_s: float = FRESH_S) -> None:
        self._nvml = nvml
        self._fresh_s = fresh_s
        self._pending: dict[str, asyncio.Task[Readings]] = {}

    async def read(self, tasks: asyncio.TaskGroup, uuids: Sequence[str], cards: Sequence[Card]) -> Readings:
        """Return the readings that arrive within `fresh_s`. Slower questions go on in `tasks`. `cards`: those of the machine."""
        amd = [card for card in cards if card.driver == "amdgpu" and card.uuid in uuids]
        questions: dict[str, Callable[[], Coroutine[Any, Any, Readings]]] = {
            "nvidia": lambda: self._nvml.read([uuid for uuid in uuids if uuid.startswith(_OF_NVML)])
        }
        if amd:
            questions["amd"] = lambda: asyncio.to_thread(lambda: {card.uuid: read_amd(card) for card in amd})
        self._pending = {name: task for name, task in self._pending.items() if not task.done()}
        asked = {name: tasks.create_task(ask()) for name, ask in questions.items() if name not in self._pending}
        self._pending |= asked
        done = (await asyncio.wait(asked.values(), timeout=self._fresh_s))[0] if asked else ()
        return {uuid: reading for task in done for uuid, reading in task.result().items()}


class CardSampler(JobHook, Component):
    """Sleeps while no card is booked. `history_of` returns an attempt's history, and has it saved (`Samples.to_change`)."""

    def __init__(self, jobs: LocalJobs, history_of: Callable[[RunningAttempt], UsageHistory]) -> None:
        self._jobs = jobs
        self._history_of = history_of
        self._nvml = NvmlReader()
        self._reader = CardReader(self._nvml)
        self._cards: dict[str, Card] = {}  # a job keeps a card that its owner no longer lends
        self._wake = asyncio.Event()

    async def before_start(self, running: RunningAttempt) -> None:
        if running.gpus:
            self._wake.set()

    async def run(self) -> None:
        await self._jobs.wait_life()
        async with asyncio.TaskGroup() as tasks:
            while True:
                sampled_s = time.monotonic()
                while self._holders() or self._nvml.is_running:  # a round without cards ends the child
                    await asyncio.sleep(EVERY_S)
                    sampled_s = await self._sample(tasks, sampled_s)
                self._wake.clear()
                await self._wake.wait()

    def close(self) -> None:
        self._nvml.kill()

    def _holders(self) -> list[RunningAttempt]:
        return [one for one in self._jobs.live.values() if one.gpus and one.exit is None]

    async def _sample(self, tasks: asyncio.TaskGroup, before_s: float) -> float:
        """Take one reading of each booked card, and return when that was."""
        holders = [one for one in self._holders() if one.state in ("running", "stopped")]
        lent = {card.uuid: card for card in self._jobs.ledger.lent_cards()}
        self._cards = lent | self._cards | lent  # in the machine's order, by which jobs number their cards
        found = await self._reader.read(tasks, [uuid for one in holders for uuid in one.cards], list(self._cards.values()))
        now_s = time.monotonic()
        for running in holders:
            if running.exit is None:
                history = self._history_of(running)
                own = [uuid for uuid in (*self._cards, *running.cards) if uuid in running.cards]
                history.add_readings({uuid: found.get(uuid, Reading()) for uuid in own}, now_s - before_s)
                running.uses_gpus(history.gpu_use())
        return now_s

    async def review(self, running: RunningAttempt, record: ExitRecord) -> ExitRecord:
        if not running.gpus:
            return record
        use = running.gpu_use or (self._history_of(running).gpu_use() if running.detached else None)  # that of an earlier daemon
        return record | {gpu_use.FIELD: msgspec.to_builtins((use or GpuUse(running.gpus)).ended())}
