"""The commands' side of `--gpus` on a node without root. The node's setting has UUIDs, because numbers can change at a boot."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence

from msgspec.structs import replace

from xtreemos.errors import UsageError
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.config import save_node
from xtreemos.node.gpus import device_order, lending, probe
from xtreemos.node.gpus.device_order import LentCard
from xtreemos.node.rootless import life
from xtreemos.node.supervisor.startup import Startup
from xtreemos.node.vo.joining import say


def choose(choice: str) -> tuple[LentCard, ...]:
    """Return the cards of this machine that a `--gpus` names. It waits for the driver. Raises UsageError."""
    if choice == lending.NONE:
        return ()
    with probe.announced():
        found = probe.find_cards()
    if found.is_slow:
        say(f"NVIDIA's driver took {found.nvml_s:.0f} s to answer; ask the machine's administrator to {probe.PERSISTENCE}")
    return device_order.chosen(choice, found.nvml, os.environ)


def store(paths: NodePaths, cards: Sequence[LentCard], *, hides_gpus: bool = False) -> bool:
    """Write the node's cards into its settings, and tell whether a running xosd must be replaced for that. Raises UsageError."""
    config, wanted = life.load(paths)
    if wanted.slurm is not None:
        raise UsageError("Slurm chooses the GPUs of a cluster", "join it with an option such as -- --gres=gpu:1")
    uuids = ",".join(card.uuid for card in cards) or lending.NONE
    changed = replace(config, gpus=uuids, rootless=replace(wanted, hides_gpus=hides_gpus))
    if changed != config:
        save_node(paths, changed)
    return changed != config and life.running_supervisor(paths) is not None


def wait_lent(paths: NodePaths) -> str:
    """Wait until a started node has looked for its cards, and return a warning about those that it lacks, or ""."""
    if not (wanted := lending.named(life.load(paths)[0].gpus)):
        return ""

    async def found() -> list[str] | None:
        uuids: list[str] | None = (await asyncio.to_thread(life.status, paths)).get("gpus", [])
        return uuids

    with probe.announced():
        lent = asyncio.run(Startup(paths, "xosd", idle_s=3 * probe.ASK_S).wait(found))  # NVML, and then nvidia-ctk
    missing = ", ".join(uuid for uuid in wanted if uuid not in lent)
    return missing and f"the node does not find {missing}; check `nvidia-smi -L` and {paths.log}/xosd.log, or choose other --gpus"
