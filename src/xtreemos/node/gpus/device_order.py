"""The numbers of NVIDIA's cards on a node without root, whose jobs may see all cards of the machine. Pure.

nvidia-smi and NVML count cards by their PCI address. CUDA does so only under `BY_ADDRESS`; its default puts the fastest card first.
`Nvml.cards` lacks a card that does not answer or is in MIG mode, so no number is known then, and only UUIDs are safe.
Source: CUDA Programming Guide, "CUDA Environment Variables".
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping, Sequence
from typing import Annotated, Final

import msgspec

from xtreemos.errors import UsageError
from xtreemos.foundation.gpus import BY_ADDRESS, ORDER, VISIBLE, cuda_variables
from xtreemos.node.gpus import lending
from xtreemos.node.gpus.probe import Nvml

_BY_UUID: Final = "name the cards by the UUIDs that `nvidia-smi -L` prints"


class LentCard(msgspec.Struct, frozen=True):
    """A card that its user has chosen, with the number that nvidia-smi gave it then, if that was known."""

    uuid: Annotated[str, msgspec.Meta(pattern=r"\A[!-~]{1,80}\Z")]
    """Another machine reports it, and terminals show it."""
    number: int | None = None

    @property
    def name(self) -> str:
        return self.uuid if self.number is None else str(self.number)


def names(cards: Sequence[LentCard]) -> str:
    """Return the cards as `--gpus` takes them."""
    return ",".join(card.name for card in cards) or lending.NONE


def numbers(nvml: Nvml) -> dict[str, int]:
    """Return nvidia-smi's number of each card, by UUID; nothing if the numbers are unknown."""
    return {} if nvml.trouble else {card.uuid: number for number, card in enumerate(nvml.cards)}


def variables(nvml: Nvml, uuids: Collection[str]) -> dict[str, str]:
    """Return the variables that keep a plain process to these cards. Numbers are preferred, because vLLM and DeepSpeed fail on UUIDs."""
    ordered = [card.uuid for card in sorted(nvml.cards, key=lambda card: card.slot)]
    words = [uuid if nvml.trouble else str(number) for number, uuid in enumerate(ordered) if uuid in uuids]
    return cuda_variables(",".join(words))


def _uuid_of(word: str, nvml: Nvml) -> str:
    """Return the card that a number, a UUID or its unique beginning names, or "". Raises UsageError if numbers are unknown."""
    if word.isdecimal() and nvml.trouble:
        raise UsageError(f"--gpus: the numbers of the cards are unknown, because {nvml.trouble}", f"{_BY_UUID}, also in {VISIBLE}")
    found = [uuid for uuid, number in numbers(nvml).items() if word == str(number)]
    found += [card.uuid for card in nvml.cards if word.startswith("GPU-") and card.uuid.startswith(word)]
    return found[0] if len(found) == 1 else ""


def _visible(nvml: Nvml, env: Mapping[str, str]) -> list[str]:
    """Return the cards that CUDA shows to a program with these variables. Raises UsageError if only CUDA can tell."""
    if VISIBLE not in env:
        return [card.uuid for card in nvml.cards]
    words = [word.strip() for word in env[VISIBLE].split(",")]
    uuids = list(itertools.takewhile(bool, (_uuid_of(word, nvml) for word in words)))  # CUDA stops at an invalid entry
    is_by_speed = env.get(ORDER) != BY_ADDRESS and len({card.model for card in nvml.cards}) > 1
    if is_by_speed and any(map(str.isdecimal, words)) and 0 < len(set(uuids)) < len(nvml.cards):
        why = f"--gpus: your {VISIBLE} counts this machine's different cards by their speed, unlike nvidia-smi"
        raise UsageError(why, f"unset it, or export {ORDER}={BY_ADDRESS} if you mean the numbers of nvidia-smi")
    return uuids


def chosen(choice: str, nvml: Nvml, env: Mapping[str, str]) -> tuple[LentCard, ...]:
    """Return the cards of a `--gpus` other than `none`, within those that the caller's variables show. Raises UsageError."""
    if not nvml.cards:
        why = f" ({nvml.trouble})" if nvml.trouble else ""
        raise UsageError(f"--gpus: this machine has no usable NVIDIA GPU{why}", "other cards cannot be booked without root")
    number_of, visible = numbers(nvml), _visible(nvml, env)
    wanted = [_named(word, nvml) for word in lending.named(choice)]
    if hidden := [LentCard(uuid, number_of.get(uuid)) for uuid in wanted if uuid not in visible]:
        hint = "--gpus takes the numbers that nvidia-smi prints; correct them, or unset the variable"
        raise UsageError(f"--gpus: your {VISIBLE}={env[VISIBLE][:80]} hides GPU {names(hidden)}", hint)
    usable = [card for card in nvml.cards if card.uuid in (wanted or visible) and not (choice == lending.AUTO and card.has_display)]
    if not usable:
        why = "each GPU drives a display" if visible else f"your {VISIBLE} hides all GPUs"
        raise UsageError(f"--gpus {choice}: {why}", "name the cards" if visible else "unset it")
    return tuple(LentCard(card.uuid, number_of.get(card.uuid)) for card in usable)


def _named(word: str, nvml: Nvml) -> str:
    if not (uuid := _uuid_of(word, nvml)):
        number_of = numbers(nvml)
        has = "".join(f", {number_of.get(card.uuid, card.uuid)} ({card.model})" for card in nvml.cards)
        raise UsageError(f"--gpus: this machine has no NVIDIA GPU {word[:80]!r}", f"there are: {lending.ALL}, {lending.NONE}{has}")
    return uuid
