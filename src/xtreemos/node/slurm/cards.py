"""Which of a compute node's NVIDIA cards Slurm has allotted to a pilot. The other cards may be open to it, too. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from xtreemos.foundation.gpus import VISIBLE
from xtreemos.node.gpus.device_order import numbers
from xtreemos.node.gpus.probe import Nvml


def allotted(env: Mapping[str, str], nvml: Nvml) -> dict[str, int]:
    """Return NVML's index of each allotted card, by UUID.

    Slurm counts the cards that the job can open, as NVML does. If a card does not answer, the indices are unknown and none is lent.
    """
    named = env.get(VISIBLE, "").split(",")
    return {uuid: index for uuid, index in numbers(nvml).items() if str(index) in named or uuid in named}
