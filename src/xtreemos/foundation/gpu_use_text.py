"""The words for a job's use of its GPUs, from the fields of `aem.gpu_use.GpuUse`. Pure; `seff` also runs it inside jobs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from xtreemos.foundation.clocks import span


def _text(use: Mapping[str, Any], name: str, as_text: Callable[[Any], str], *, has_ended: bool) -> str:
    now, mean, peak = (use.get(name + ending) for ending in ("", "_mean", "_max"))
    if mean is None or peak is None:
        return "unknown"
    past = f"mean {as_text(mean)}, peak {as_text(peak)}"
    return past if has_ended else f"now {'unknown' if now is None else as_text(now)}, {past}"


def busy(use: Mapping[str, Any], *, has_ended: bool) -> str:
    """Say how busy the cards are."""
    return _text(use, "busy", "{:.0%}".format, has_ended=has_ended)


def memory(use: Mapping[str, Any], size: Callable[[int], str], *, has_ended: bool) -> str:
    """Say how much of the cards' memory is used."""
    text, capacity = _text(use, "memory_bytes", size, has_ended=has_ended), use.get("capacity_bytes")
    return f"{text} of {size(capacity)}" if capacity and use.get("memory_bytes_max") is not None else text


def idle(use: Mapping[str, Any], *, has_ended: bool) -> str:
    """Point out the idle cards; "" if none is known to be idle."""
    if not (count := use.get("idle_count")):
        return ""
    which = "the booked GPU" if use["count"] == 1 else f"{count:d} of the {use['count']:d} booked GPUs"
    if has_ended:
        return f"{which} {'was' if count == 1 else 'were'} idle for the job's last {span(use['idle_s'])}"
    return f"{which} {'has' if count == 1 else 'have'} been idle for {span(use['idle_s'])}"
