"""The checks of `fit` for GPUs. Pure.

The ledger counts cards like cores, but never overbooks or lends them. Which cards are booked matters only on a node where some match
the job's query and others do not. The manager has that from the node's facts, which are seconds old; the node has the last word.
A node of an earlier release reports no cards and books none.
"""

from __future__ import annotations

from collections import Counter

from xtreemos.aem.scheduling.model import NodeState, Obstacle, Refusal, Request, memory_text
from xtreemos.foundation import gpus

KINDS_SHOWN = 3


def _gpus(count: int) -> str:
    return f"{count} GPU" + ("" if count == 1 else "s")


def _wanted(request: Request) -> str:
    return f"{request.resources.gpus} {'is' if request.resources.gpus == 1 else 'are'} wanted"


def check_has_cards(request: Request, node: NodeState) -> Refusal | None:
    """Refuse a node that lends too few cards of the wanted kind."""
    if not request.resources.gpus or gpus.CARDS not in node.facts:
        return None
    cards = gpus.reported(node.facts)
    if (fitting := sum(card.matches(request.gpu_query) for card in cards)) >= request.resources.gpus:
        if (same := len(gpus.choose(cards, (), fitting, request.gpu_query))) >= request.resources.gpus:
            return None
        return Refusal(Obstacle.UNSUITABLE, f"lends at most {_gpus(same)} of one vendor, {_wanted(request)}")
    if not (request.gpu_query and cards):
        return Refusal(Obstacle.UNSUITABLE, f"lends {_gpus(len(cards))}, {_wanted(request)}")
    kinds = Counter(f"{card.model} with {memory_text(card.memory_bytes)}" for card in cards)
    has = ", ".join(f"{count} x {kind}" for kind, count in kinds.most_common(KINDS_SHOWN))
    return Refusal(Obstacle.UNSUITABLE, f"lends {_gpus(fitting)} with {request.gpu_query}, {_wanted(request)}; it has {has}")


def check_free_cards(request: Request, node: NodeState) -> Refusal | None:
    """Refuse a node on which too many of the wanted cards are booked."""
    count = request.resources.gpus
    if not count or gpus.CARDS not in node.facts:
        return None
    cards = gpus.reported(node.facts)
    if node.used.gpus + count > len(cards):
        return Refusal(
            Obstacle.FULL, f"has booked {min(node.used.gpus, len(cards))} of its {_gpus(len(cards))}, {_wanted(request)}"
        )
    fitting = [card for card in cards if card.matches(request.gpu_query)]
    # No more cards can be busy than are booked: so the manager sees that a node would have room once all its jobs have ended.
    busy = min(node.used.gpus, len({card.uuid for card in fitting}.intersection(gpus.reported_busy(node.facts))))
    if busy + count > len(fitting):
        return Refusal(
            Obstacle.FULL, f"has booked {busy} of its {_gpus(len(fitting))} with {request.gpu_query}, {_wanted(request)}"
        )
    if len({card.vendor for card in fitting}) > 1:
        free = len(gpus.choose(fitting, gpus.reported_busy(node.facts)[: node.used.gpus], count))
        if free < count:
            return Refusal(Obstacle.FULL, f"has at most {_gpus(free)} of one vendor free, {_wanted(request)}")
    return None
