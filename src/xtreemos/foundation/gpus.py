"""GPUs as values: a card, a job's request for cards, and the choice among free ones. Pure; `node/gpus` finds the cards.

A node reports each card that its owner lends as one word of the fact CARDS, and the UUIDs of the booked ones in BUSY. A request is a
count and a query in the language of `query`, which each single card must match.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from xtreemos.foundation import attributes, query
from xtreemos.foundation.query import BadQuery

CARDS: Final = "gpu_cards"
BUSY: Final = "gpus_busy"
CHECKPOINTS: Final = "gpu_checkpoints"
"""The fact of a node that can save and restore a job with one card."""
CARDS_MAX: Final = 64
GPUS_MAX: Final = 1024
"""A larger request counts as this many, which no node has either."""
QUERY_CHARS_MAX: Final = 300
NAMES: Final = ("memory", "vendor", "model", "driver", "uuid")
"""The attributes of a card."""
NVIDIA: Final = "nvidia"
VARIABLE: Final = "XOS_GPUS"
"""Tells a job the UUIDs of its cards."""
VISIBLE: Final = "CUDA_VISIBLE_DEVICES"
ORDER: Final = "CUDA_DEVICE_ORDER"
BY_ADDRESS: Final = "PCI_BUS_ID"
CHOOSING: Final[tuple[str, ...]] = (
    VISIBLE,
    "ROCR_VISIBLE_DEVICES",
    "HIP_VISIBLE_DEVICES",
    "GPU_DEVICE_ORDINAL",
    "ZE_AFFINITY_MASK",
)
"""The caller's choice of GPUs. It travels with a job, but only a node without a sandbox passes it on."""
_WORDS_MAX: Final = 8
_REPORTED: Final = re.compile(r"(\S{1,80}) (\S{1,20}) (\d{1,9})M (\S{1,40}) (.{0,80})")
_REQUEST: Final = re.compile(r"\s*(-?\d{1,9})\s*(?::(.*))?", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Device:
    """A character device, by its path inside a sandbox and its numbers."""

    path: str
    major: int
    minor: int


@dataclass(frozen=True, slots=True)
class Card:
    """One GPU. Only its node knows `files`, the names of its own device files below /dev, and whether it drives a display."""

    uuid: str
    vendor: str
    memory_bytes: int
    driver: str
    model: str
    files: tuple[str, ...] = ()
    has_display: bool = False
    is_accelerator: bool = True
    """False for integrated graphics and for devices with an unknown driver. Only its node knows this, too."""
    numa: int | None = None
    """The NUMA node to which it is attached. This is not reported either."""

    @property
    def kind(self) -> str:
        """The model and the driver. A saved job continues only on a card of the same kind."""
        return f"{self.model[:80]} with driver {self.driver}"

    def as_fact(self) -> str:
        """Return the card as its node reports it."""
        return f"{self.uuid} {self.vendor} {self.memory_bytes >> 20}M {self.driver or '-'} {self.model[:80]}"

    def matches(self, wanted: str) -> bool:
        """Judge a query. `model` matches the whole name or words of it, as in `model==a100` and `model==rtx4090`."""
        model = _names_of(self.model)
        # Makers round: a card that is sold with 24 GB reports 24564M, and one with 80 GB 81559M.
        memory = -(-self.memory_bytes >> 30) << 30
        return _parsed(wanted).matches(
            {"memory": memory, "vendor": self.vendor, "model": model, "driver": self.driver, "uuid": self.uuid}
        )


_parsed: Final = functools.lru_cache(256)(query.parse)


@functools.lru_cache(256)
def _names_of(model: str) -> list[str]:
    words = re.split(r"[\s_-]+", model)[:_WORDS_MAX]
    names = {model, *("".join(words[start:end]) for end in range(len(words) + 1) for start in range(end))}
    return sorted(names | {name.lower() for name in names})


@functools.lru_cache(4096)
def _card_of(text: str) -> Card | None:
    found = _REPORTED.fullmatch(text)
    return Card(found[1], found[2], int(found[3]) << 20, found[4], found[5]) if found and text.isprintable() else None


def _words(facts: Mapping[str, Any], name: str) -> list[str]:
    said = facts.get(name)
    return [word for word in said[:CARDS_MAX] if isinstance(word, str) and len(word) < 256] if isinstance(said, list) else []


def reported(facts: Mapping[str, Any]) -> list[Card]:
    """Return the cards that a node reports, without those that cannot be read."""
    return [card for text in _words(facts, CARDS) if (card := _card_of(text))]


def reported_busy(facts: Mapping[str, Any]) -> list[str]:
    """Return the UUIDs of the cards that a node reports as booked."""
    return _words(facts, BUSY)


def has_free(facts: Mapping[str, Any], kind: str) -> bool:
    """Tell whether a node reports a free card of this `Card.kind`."""
    return any(card.kind == kind and card.uuid not in reported_busy(facts) for card in reported(facts))


def free_and_lent(facts: Mapping[str, Any]) -> tuple[int | None, int]:
    """Return how many of a node's cards are free, and how many it lends. A node of an earlier release does not say the former."""
    if CARDS not in facts:
        count = facts.get("gpus")
        return (None, count) if type(count) is int and 0 < count <= GPUS_MAX else (0, 0)
    lent = {card.uuid for card in reported(facts)}
    return len(lent.difference(reported_busy(facts))), len(lent)


def choose(cards: Iterable[Card], busy: Collection[str], count: int, wanted: str = "") -> list[Card]:
    """Return up to `count` free cards of one vendor that match.

    The smallest come first, so that large ones stay free for jobs that need them. Unknown sizes and integrated graphics come last.
    """
    free = (card for card in cards if card.uuid not in busy and card.matches(wanted))
    by_vendor: dict[str, list[Card]] = {}
    for card in sorted(free, key=lambda card: (not card.is_accelerator, not card.memory_bytes, card.memory_bytes)):
        by_vendor.setdefault(card.vendor, []).append(card)
    return max((same[:count] for same in by_vendor.values()), key=len, default=[])


def cuda_variables(cards: str) -> dict[str, str]:
    """Return the variables that show CUDA only these cards, which are numbered by their PCI address."""
    return {VISIBLE: cards, ORDER: BY_ADDRESS}


def indexes(count: int) -> str:
    """Return the CUDA_VISIBLE_DEVICES of a sandbox with `count` cards. UUIDs are legal there, but vLLM and DeepSpeed fail on them."""
    return ",".join(map(str, range(count)))


def parse_request(text: str) -> tuple[int, str]:
    """Return the count and the query of `2`, `2:memory>=40G` or `memory>=40G`. Raises BadQuery."""
    found = _REQUEST.fullmatch(text)
    count, wanted = (max(0, int(found[1])), found[2]) if found else (1, text)
    if wanted is None:
        return count, ""
    hint = f"write for example 1 or '2:memory>=40G'; a GPU has {', '.join(NAMES)}"
    if not count or not wanted.strip() or len(wanted) > QUERY_CHARS_MAX:
        raise BadQuery(f"{text[:40]!r} is no count of GPUs, and no count above 0 with a short condition", hint)
    try:
        asked = query.parse(wanted)
    except BadQuery as error:
        raise BadQuery(error.message, hint) from error
    for test in attributes.tests(asked):
        if test.name not in NAMES or test.op == "truthy":
            raise BadQuery(f"{test.name!r} is no comparison of an attribute of a GPU", hint)
    attributes.check_values(asked)
    return count, wanted.strip()


def request_text(count: int, wanted: str) -> str:
    """Return a request as `parse_request` reads it."""
    return f"{count}:{wanted}" if wanted else str(count)


def count_in(where: str | None) -> int:
    """Return how many cards a job books by its query on nodes: `--on 'gpus>=2'` means `--gpus 2`. Raises BadQuery."""
    return min(query.gpus_asked(where), GPUS_MAX) if where and "gpu" in where.lower() else 0


def nodes_with(count: int, wanted: str = "") -> str:
    """Return the condition on nodes for a request. Nodes of earlier releases cannot choose cards, so they match only a plain count."""
    return f"gpus>={count} and {CARDS}" if wanted else f"gpus>={count}"
