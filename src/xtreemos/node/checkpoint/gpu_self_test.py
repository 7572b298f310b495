"""`xos doctor --gpu-checkpoints`: saves and restores a small CUDA program in a trial sandbox, by the steps that a job would take.

A node offers checkpoints of GPU jobs only if this has passed for every kind of card that it lends (`node/gpus/self_test_results.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import os
import shutil
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from xtreemos.errors import Unreachable, XosError
from xtreemos.fabric import rpc
from xtreemos.foundation.criu import bundle, fitness
from xtreemos.foundation.gpus import NVIDIA, Card, cuda_variables, indexes
from xtreemos.foundation.jobd import sandbox
from xtreemos.foundation.linux.proctree import pids_below
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.checks import Check, ok
from xtreemos.names import LAST_GRID_UID
from xtreemos.node import trial
from xtreemos.node.gpus import probe, self_test_results, suspension
from xtreemos.node.gpus.suspension import Suspension

DRIVER_LEAST: Final = 580
"""The first driver that restores a process on another card."""
STEP_S: Final = 300.0
_PERSISTENCE: Final = "the driver may need its persistence mode: nvidia-smi -pm 1"
_COST: Final = "this node checkpoints no job with a GPU"


class _Test:
    """One run, from a card to a card of the same kind. Each step returns what it has seen, or raises XosError or OSError."""

    def __init__(self, jobd: trial.TrialJobd, source: Card, target: Card) -> None:
        self._jobd = jobd
        self._source, self._target = source, target
        self._job, self._init, self._card = "", 0, source
        self._images = jobd.folder / "images"
        self.managed_bytes = 0

    def _pids(self) -> list[int]:
        return list(pids_below(self._init))

    def _suspension(self) -> Suspension:
        return Suspension(self._jobd.folder, lambda more: self._jobd.peer.call("exec", {"job": self._job, **more}), self._pids)

    async def _create(self, method: str, job: str, card: Card, **more: Any) -> None:
        python, prefix = os.path.realpath(sys.executable), os.path.realpath(sys.base_prefix)
        program = Path(__file__).with_name("gpu_self_test_program.py").read_text()
        spec = sandbox.with_devices(self._jobd.sandbox(job, (python, "-ISc", program)), probe.devices_of([card]))
        spec = dataclasses.replace(spec, env=(*spec.env, *cuda_variables(indexes(1)).items()))
        if not f"{prefix}/".startswith(tuple(f"{folder}/" for folder in spec.system.folders)):
            spec = dataclasses.replace(spec, work=(sandbox.Bind(prefix, writable=False),))
        place = self._jobd.write_bundle(job, spec)
        if more:
            bundle.write_restore_config(place, self._images, drop_connections=False)
        self._card = card
        await self._jobd.peer.call(method, {"job": job, "bundle": str(place), **more})
        self._job, self._init = job, next(row["pid"] for row in await self._jobd.peer.call("list") if row["job"] == job)

    async def _ask(self, step: str) -> None:
        home = self._jobd.home
        (home / f"{step}.asked").touch()
        while not (home / step).exists():
            if not self._pids():
                raise OSError("the program has ended")
            await asyncio.sleep(trial.POLL_S)
        if failure := (home / step).read_text():
            raise OSError(failure)

    async def start(self) -> str:
        await self._create("start", "gpu.1", self._source)
        await self._ask("fill")
        return f"a program in a sandbox has filled memory of {self._source.uuid}"

    async def lock(self) -> str:
        if not (pids := suspension.users_of_cards(self._pids())):
            raise OSError("the program has no device file of the card open")
        await self._suspension().lock(self._card.uuid, pids)
        return "its CUDA calls are blocked"

    async def checkpoint(self) -> str:
        await self._suspension().checkpoint()
        if suspension.users_of_cards(self._pids()):
            raise OSError("the program still has a device file of the card open")
        return "it has released the card"

    async def save(self) -> str:
        """The first save ends the program, as a migration does. After the second one, it continues in place."""
        is_first = not self._images.exists()
        (images := self._images if is_first else self._images.with_name("second")).mkdir()
        call = self._jobd.peer.open("hold", {"job": self._job, "images": str(images), "uid": LAST_GRID_UID})
        with contextlib.closing(call):
            await call.receive()
            if is_first:
                call.send_event({"type": "leave", "to": {"node": "trial"}})
                await call.result()
        return "CRIU has saved the program"

    async def restore(self) -> str:
        await self._create("restore", "gpu.2", self._target, restore={"images": str(self._images), "uid": LAST_GRID_UID})
        await self._jobd.peer.call("go", {"job": self._job})
        return "CRIU has restored it in another sandbox"

    async def move(self) -> str:
        await self._suspension().restore(self._target.uuid, always_maps=True)
        if self._target == self._source:
            return "its state is back; no second card of this kind is free to test a move"
        return f"its state is on {self._target.uuid}"

    async def resume(self) -> str:
        await self._suspension().restore(self._target.uuid)
        return "its state is back on its card"

    async def unlock(self) -> str:
        await self._suspension().unlock()
        return "its CUDA calls run again"

    async def compare(self) -> str:
        await self._ask("read")
        return "the card's memory is unchanged"

    async def managed(self) -> str:
        """A checkpoint would ruin a process with managed memory, so the node must be able to recognise such a process."""
        before = suspension.unified_bytes(self._pids())
        await self._ask("manage")
        self.managed_bytes = suspension.unified_bytes(self._pids())
        if self.managed_bytes <= before:
            raise OSError(f"managed memory does not show in the program's mappings, which have {before} bytes of /dev/{probe.UVM}")
        return f"managed memory is recognised: mappings of {self.managed_bytes} bytes in place of {before}"


async def _run(source: Card, target: Card, jobd: trial.TrialJobd) -> tuple[list[Check], int | None]:
    test, rows = _Test(jobd, source, target), []
    saving = test.lock, test.checkpoint, test.save
    migration, checkpoint = (*saving, test.restore, test.move, test.unlock), (*saving, test.resume, test.unlock)
    for step in test.start, *migration, *checkpoint, test.compare, test.managed:
        began_s = time.monotonic()
        try:
            async with asyncio.timeout(STEP_S):
                rows.append(ok(step.__name__, f"{await step()} ({time.monotonic() - began_s:.1f} s)"))
        except (XosError, OSError) as error:
            why = f"it has not finished within {STEP_S:g} s" if isinstance(error, TimeoutError) else str(error)
            return [*rows, Check(step.__name__, "fail", why, _COST, _PERSISTENCE * (step in (test.move, test.resume)))], None
    return rows, test.managed_bytes


def _lacking(card: Card) -> Check | None:
    """Return the row for a requirement that this machine does not meet."""
    if card.vendor != NVIDIA or not card.files[0].startswith("nvidia"):
        return Check(
            "card", "fail", "only cards with NVIDIA's driver can be saved", _COST, "lend only those: xos up --gpus UUID,..."
        )
    if int(card.driver.partition(".")[0]) < DRIVER_LEAST:
        return Check(
            "driver", "fail", f"version {card.driver} is too old", _COST, f"install NVIDIA's driver {DRIVER_LEAST} or later"
        )
    if shutil.which(probe.CHECKPOINT_TOOL, path=probe.PROGRAMS) is None:
        mend = f"copy it from https://github.com/NVIDIA/{probe.CHECKPOINT_TOOL} to /usr/local/bin"
        return Check("tool", "fail", f"{probe.CHECKPOINT_TOOL} is not installed", _COST, mend)
    if trouble := fitness.trouble() or probe.load_uvm():
        return Check("machine", "fail", trouble, _COST, "see `xos doctor`")
    return None


def _test_kind(paths: NodePaths, cards: Sequence[Card]) -> list[Check]:
    """A card that a job has booked is left alone, because the test could take the memory that the job needs."""
    busy = asyncio.run(_booked(paths))
    if not (free := [card for card in cards if card.uuid not in busy]):
        return [
            Check(
                "card",
                "fail",
                "jobs have booked all cards of this kind",
                "nothing was tested; any earlier result still holds",
                "xos pause, and try again later",
            )
        ]
    if lacking := _lacking(free[0]):
        rows, managed_bytes = [lacking], None
    else:
        try:
            rows, managed_bytes = trial.with_jobd(functools.partial(_run, free[0], free[-1]))
        except (XosError, OSError) as error:
            rows, managed_bytes = [Check("start", "fail", str(error), _COST, "see `xos doctor`")], None
    if rows[0].name != "start" or rows[0].state == "ok":  # a card that its owner has filled disproves no earlier test
        self_test_results.note(paths, free[0], managed_bytes)
    return rows


async def _booked(paths: NodePaths) -> set[str]:
    try:
        peer = await rpc.connect_unix(paths.jobd_socket)
    except Unreachable:  # no job outlives jobd
        return set()
    with contextlib.closing(peer):
        rows = await peer.call("list", timeout_s=STEP_S)
    return {uuid for row in rows if row["exit"] is None for uuid in (row["meta"] or {}).get("cards", ())}


def run(paths: NodePaths, lent: Sequence[Card]) -> list[Check]:
    """Test each kind of the lent cards, store the outcomes, and return a row for each step. Only root can call this."""
    if not lent:
        return [Check("card", "fail", "this node lends no GPU", "", "see `xos doctor`, and `xos up --gpus`")]
    rows = []
    for kind in dict.fromkeys(card.kind for card in lent):
        rows.append(ok("card", f"{kind}, on Linux {os.uname().release}"))
        rows += _test_kind(paths, [card for card in lent if card.kind == kind])
    return rows
