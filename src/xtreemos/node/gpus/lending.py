"""The owner's choice of the cards that guests get: `xos up --gpus`, and the setting `gpus`. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from xtreemos.errors import UsageError
from xtreemos.foundation.gpus import Card

AUTO: Final = "auto"
ALL: Final = "all"
NONE: Final = "none"


def named(choice: str) -> list[str]:
    """Return the UUIDs that a choice lists."""
    return [] if choice in (AUTO, ALL, NONE) else [word.strip() for word in choice.split(",")]


def lent(cards: Iterable[Card], choice: str) -> list[Card]:
    """Return the cards that the owner lends. By default, these are the accelerators that drive no display."""
    if choice == AUTO:
        return [card for card in cards if card.is_accelerator and not card.has_display]
    uuids = named(choice)
    return [card for card in cards if choice == ALL or card.uuid in uuids]


def check_choice(choice: str, cards: Sequence[Card]) -> str:
    """Return a choice unchanged. Raises UsageError if it names a card that the machine does not have."""
    if unknown := [uuid for uuid in named(choice) if uuid not in {card.uuid for card in cards}]:
        has = "".join(f", {card.uuid} ({card.model})" for card in cards)
        raise UsageError(f"--gpus: this machine has no GPU {unknown[0][:80]!r}", f"there are: {ALL}, {NONE}, {AUTO}{has}")
    return choice
