"""The rows of `xos doctor` for a machine that has GPUs; none for any other."""

from __future__ import annotations

import os
from collections.abc import Collection

from xtreemos.aem.scheduling.model import memory_text
from xtreemos.foundation.gpus import Card
from xtreemos.foundation.util.checks import Check, ok
from xtreemos.node.gpus import driver, lending, probe, self_test_results


def _of_card(card: Card, *, is_lent: bool) -> Check:
    text = f"{card.uuid}: {card.model}, {memory_text(card.memory_bytes)}, /dev/{card.files[0]}"
    if not is_lent:
        kind = "" if card.is_accelerator else ", integrated or with an unknown driver"
        return ok("gpu", f"{text}; not lent" + (", drives a display" if card.has_display else kind))
    try:
        for name in card.files:
            os.close(os.open(f"/dev/{name}", os.O_RDWR | os.O_CLOEXEC))
    except OSError as error:
        mend = "sudo xos doctor" if os.geteuid() else "load the card's driver, or keep the card: xos up --gpus"
        return Check("gpu", "warn", f"{text}; lent, but cannot be opened: {error.strerror}", "jobs that get this card fail", mend)
    return ok("gpu", f"{text}; lent")


def _of_speed(found: probe.Inventory) -> list[Check]:
    if not found.is_slow:
        return []
    cost = "after each start of the node its GPUs are lent late, and CUDA programs start slowly"
    return [Check("gpu driver", "warn", f"NVML took {found.nvml_s:.0f} s", cost, probe.PERSISTENCE)]


def _of_self_test(lent: list[Card], passed: Collection[str]) -> list[Check]:
    """An owner who has once run the self-test is told when it no longer covers the lent cards."""
    if not (passed and lent):
        return []
    if untested := sorted({card.kind for card in lent}.difference(passed)):
        cost = "jobs with a GPU and checkpoints do not run here"
        return [
            Check(
                "gpu checkpoints",
                "warn",
                f"the self-test has not passed for {untested[0]}",
                cost,
                f"sudo {self_test_results.COMMAND}",
            )
        ]
    return [ok("gpu checkpoints", "the self-test has passed for all lent cards")]


def examine(choice: str, passed: Collection[str] = ()) -> list[Check]:
    """Look at the cards as xosd does. `choice`: the owner's setting `gpus`. `passed`: see `self_test_results.read`."""
    with probe.announced():
        found = probe.find_cards()
    lent = lending.lent(found.cards, choice)
    rows = [_of_card(card, is_lent=card in lent) for card in found.cards]
    for uuid in sorted(set(lending.named(choice)) - {card.uuid for card in found.cards}):
        rows.append(Check("gpu", "warn", f"{uuid} is to be lent, but is not there", "", "xos up --gpus UUID,..."))  # noqa: PERF401
    rows += [*_of_speed(found), *_of_self_test(lent, passed)]
    if found.nvml.trouble:
        mend = "make nvidia-smi work; after an upgrade of the driver, reboot; switch MIG off"
        rows.append(Check("gpu driver", "warn", found.nvml.trouble, "these cards are not lent", mend))
    if not found.nvml.cards:
        return rows
    if os.geteuid() == 0 and (trouble := probe.load_uvm()):
        rows.append(Check("gpu driver", "warn", trouble, "CUDA fails in jobs", "install nvidia-modprobe"))
    shown = driver.find_driver(found.nvml)
    if not any(bind.target == f"{driver.LIBRARIES}/libcuda.so.1" for bind in shown):
        mend = "install the driver's libcuda, or NVIDIA's container toolkit"
        return [*rows, Check("gpu driver", "warn", f"no libcuda.so.1 of version {found.nvml.driver}", "CUDA fails in images", mend)]
    return [*rows, ok("gpu driver", f"NVIDIA {found.nvml.driver}; images get {len({bind.source for bind in shown})} of its files")]
