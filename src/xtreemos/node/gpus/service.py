"""The part of xosd that knows the machine's cards, reports the lent ones, and opens a job's cards to its sandbox."""

from __future__ import annotations

import asyncio
import functools
import logging
import time
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.errors import XosError
from xtreemos.foundation import gpus
from xtreemos.foundation.gpus import Card, Device
from xtreemos.foundation.jobd.sandbox import Bind, SandboxSpec, with_devices
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.component import Component
from xtreemos.node.config import usable_settings
from xtreemos.node.gpus import driver, lending, linking, probe, self_test_results
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.ledger import Ledger
from xtreemos.node.jobs.refusals import NodeFull
from xtreemos.node.volumes.mount_threads import in_mount_thread

log = logging.getLogger(__name__)

LOOK_S: Final = 2.0
AGAIN_S: Final = 60.0
"""After NVML has failed."""
STARTUP_S: Final = 2.0
"""xosd waits this long for the first list of cards. A slow driver's cards are reported later."""


class Gpus(Component, JobHook):
    """The ledger chooses a job's cards when the job is entered, and jobd keeps them with the attempt (`RunningAttempt.cards`)."""

    def __init__(self, node: str, paths: NodePaths, ledger: Ledger) -> None:
        self._node = node
        self._paths = paths
        self._ledger = ledger
        self._inventory = probe.Inventory()
        self._driver: tuple[Bind, ...] = ()
        self._lent: list[Card] = []
        self._tested: dict[str, int] = {}
        self._seen: object = None
        self._probed_s = 0.0
        self._looking = asyncio.Lock()
        self._first: asyncio.Task[None] | None = None
        ledger.follow_cards(lambda: self._lent)

    def facts(self, vo: str) -> Mapping[str, Any]:  # noqa: ARG002  # the interface
        busy = sorted(self._ledger.busy_cards().intersection(card.uuid for card in self._lent)) if self._lent else []
        return {"gpus": len(self._lent), gpus.CARDS: [card.as_fact() for card in self._lent], gpus.BUSY: busy}

    def card(self, uuid: str) -> Card | None:
        """Return a card of this machine, lent or not."""
        return next((card for card in self._inventory.cards if card.uuid == uuid), None)

    def lends(self, kind: str) -> bool:
        """Tell whether the owner lends a card of this `Card.kind`."""
        return any(card.kind == kind for card in self._lent)

    @property
    def is_tested(self) -> bool:
        """Whether cards are lent, and the self-test of checkpoints has passed for all of them."""
        return bool(self._lent) and all(card.kind in self._tested for card in self._lent)

    def managed_bytes(self, card: Card) -> int:
        """Return the `suspension.unified_bytes` from which a process on a card counts as using managed memory."""
        return self._tested.get(card.kind, 0)

    async def used_bytes(self, uuid: str) -> int | None:
        """Return how much memory of an NVIDIA card is in use now; None if NVML does not say."""
        return next((one.used_bytes for one in (await asyncio.to_thread(probe.ask_nvml)).cards if one.uuid == uuid), None)

    @property
    def nvml(self) -> probe.Nvml:
        return self._inventory.nvml

    def lent_uuids(self) -> list[str] | None:
        """Return None until the driver has first been asked."""
        return [card.uuid for card in self._lent] if self._first and self._first.done() else None

    async def startup(self) -> None:
        self._first = asyncio.create_task(self._look())
        await asyncio.wait([self._first], timeout=STARTUP_S)

    async def run(self) -> None:
        assert self._first is not None
        await self._first
        while True:
            await asyncio.sleep(LOOK_S)
            await self._look()

    async def _look(self) -> None:
        """Follow the machine's cards and the owner's choice. Jobs keep the cards that they have."""
        async with self._looking:
            try:
                seen = probe.fingerprint()
                if seen != self._seen or (self._inventory.nvml.trouble and time.monotonic() - self._probed_s > AGAIN_S):
                    await self._probe()
                    self._seen = seen
                cards = self._inventory.cards
                self._lent = lending.lent(cards, usable_settings(self._paths).gpus) if cards else []
                self._tested = self_test_results.read(self._paths) if cards else {}
            except (OSError, XosError) as error:
                log.warning("cannot tell which GPUs are lent: %s", error)

    async def _probe(self) -> None:
        found = await asyncio.to_thread(probe.find_cards)
        if found.nvml.trouble not in ("", self._inventory.nvml.trouble):
            log.warning("%s", found.nvml.trouble)
        self._driver = await asyncio.to_thread(driver.find_driver, found.nvml)
        self._inventory, self._probed_s = found, time.monotonic()

    async def prepare(self, start: Start) -> None:
        """Raises NodeFull if a card has just gone, so that the job is placed anew."""
        if not start.running.cards:
            return
        if probe.fingerprint() != self._seen:  # otherwise the job need not wait for a slow retry, which is for another card
            await self._look()
        cards = [card for card in self._inventory.cards if card.uuid in start.running.cards]
        if len(cards) < len(start.running.cards):
            raise NodeFull(f"a GPU of node {self._node} does not answer", "wait, or ask for another node")
        nvidia = [card.uuid for card in cards if card.vendor == gpus.NVIDIA and card.files[0].startswith("nvidia")]
        start.set_env({gpus.VARIABLE: ",".join(card.uuid for card in cards)})
        if nvidia:
            start.set_env(gpus.cuda_variables(gpus.indexes(len(nvidia))))
            start.set_env({"NCCL_MNNVL_ENABLE": "0"})  # NVLink between machines needs IMEX channels, which a sandbox lacks
            if trouble := await asyncio.to_thread(probe.load_uvm):
                start.running.notes.append(f"CUDA may fail on node {self._node}: {trouble}")
        try:
            devices = probe.devices_of(cards)
        except OSError as error:
            raise NodeFull(f"a GPU of node {self._node} is gone: {error}", "wait, or ask for another node") from error
        start.forbid_spare()
        start.adapt(functools.partial(_with_cards, devices, self._driver if nvidia else ()))
        if nvidia and start.spec.image:
            start.customize(lambda sandbox: in_mount_thread(linking.linked, sandbox, cards, start.make_folder()))


def _with_cards(devices: tuple[Device, ...], of_driver: tuple[Bind, ...], sandbox: SandboxSpec) -> SandboxSpec:
    sandbox = with_devices(sandbox, devices)
    return driver.with_driver(sandbox, of_driver) if sandbox.system.source and of_driver else sandbox
