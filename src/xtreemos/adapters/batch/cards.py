"""Slurm's options for GPUs: how many cards a job or a step asks for, and which of them each task sees. Pure; it also runs inside jobs.

Source: the manual pages of Slurm, and its answers in `tests/slurm_gpu_options.txt`. Slurm refuses numbers that contradict each other.
Scripts for earlier releases have them, so here the larger number counts, with a warning.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from xtreemos.adapters.batch import slurm_options
from xtreemos.adapters.batch.options import Chosen, number
from xtreemos.errors import UsageError

COUNTS: Final = ("--gres", "--gpus", "--gpus-per-node", "--gpus-per-socket", "--gpus-per-task", "--ntasks-per-gpu")
_BINDING_HINT: Final = "write none, single:N, per_task:N, map_gpu:LIST or mask_gpu:LIST"


@dataclass(frozen=True)
class Request:
    """The numbers of the options; 0 where there is none. `per_node` includes --gres and --gpus-per-socket."""

    total: int
    per_node: int
    per_task: int
    tasks_per_card: int
    types: frozenset[str]
    is_given: bool
    """Whether any option is there. `--gres=none` asks for no card, which is less than a step gets by default."""

    def tasks_for(self, cards: int) -> int:
        """Return the number of tasks that follows from so many cards, or 0 if none does."""
        return -(-cards // self.per_task) if self.per_task else cards * self.tasks_per_card

    def by_node(self, tasks: list[int]) -> list[int]:
        """Return the cards that each node needs for its tasks."""
        is_derived = self.tasks_per_card and not (self.total or self.per_node)
        return [
            max(share, self.per_node, count * self.per_task, -(-count // self.tasks_per_card) if is_derived else 0)
            for count, share in zip(tasks, slurm_options.spread(self.total, len(tasks)), strict=True)
        ]

    def check(self, chosen: Chosen, tasks: list[int]) -> None:
        """Warn if these tasks on each node and their cards are not what all options say."""
        cards = self.by_node(tasks)
        claims = {
            "--gpus": not self.total or (self.total == sum(cards) and all(cards)),
            "the GPUs per node": not self.per_node or self.per_node == cards[0],
            "--gpus-per-task": not self.per_task or self.per_task * sum(tasks) == sum(cards),
            "--ntasks-per-gpu": not self.tasks_per_card or self.tasks_per_card * sum(cards) == sum(tasks),
        }
        for name in (name for name, holds in claims.items() if not holds):
            chosen.remark(f"{name} cannot be met with the other options, which give {sum(tasks)} tasks and {sum(cards)} GPUs")


def _per_task(chosen: Chosen) -> dict[str, str]:
    """Return the values of `--tres-per-task=cpu=4,gres/gpu:a100=1` by their older options: `4` and `a100:1`. Raises UsageError."""
    values: dict[str, str] = {}
    for one in filter(None, chosen.get("--tres-per-task").split(",")):
        if not (found := re.fullmatch(r"(cpu|gres[/:]gpu)[:=](.+)", one)):
            raise UsageError(f"--tres-per-task={one[:80]} is not possible on the grid", "write for example cpu=4,gres/gpu=1")
        key, value = "--cpus-per-task" if found[1] == "cpu" else "--gpus-per-task", found[2].replace("=", ":")
        if values.setdefault(key, chosen.get(key, value)) != value:
            raise UsageError(f"--tres-per-task={one[:80]} contradicts {key}={values[key][:80]}")
    return values


def value_of(chosen: Chosen, key: str) -> str:
    """Return the value of an option, which --tres-per-task may give, too. Raises UsageError."""
    return _per_task(chosen).get(key) or chosen.get(key)


def cpus_per_task(chosen: Chosen) -> int:
    """Return the CPUs of each task, or 0 if no option names them. Raises UsageError."""
    text = _per_task(chosen).get("--cpus-per-task")
    return number(text, "--tres-per-task=cpu", least=1) if text else chosen.count("--cpus-per-task")


def _counted(text: str, types: set[str]) -> int:
    """Return the sum of values such as `2`, `a100:2` and `a100`, and add their types to `types`."""
    total = 0
    for one in filter(None, text.split(",")):
        kind, _, last = one.rpartition(":")
        if kind or not last[:1].isdigit():
            types.add(kind or last)
        total += number(last, "a count of GPUs") if last[:1].isdigit() else 1
    return total


def _in_gres(chosen: Chosen, types: set[str]) -> int:
    total = 0
    for one in filter(None, chosen.get("--gres").split(",")):
        name, _, rest = one.removeprefix("gres/").removeprefix("gres:").partition(":")
        if name.startswith("gpu") and name != "gpu":
            chosen.ignore(f"--gres={one[:80]}", "select GPUs by the tags of their nodes with --constraint")
        elif name not in ("gpu", "none") and rest != "0":
            raise UsageError(f"--gres={one[:80]}: the grid knows GPUs only", "say which nodes with --constraint=TAG")
        total += _counted(rest or "1", types) if name == "gpu" else 0
    return total


def _on_sockets(chosen: Chosen, types: set[str]) -> int:
    if not chosen.has("--gpus-per-socket"):
        for given in chosen.uses("--sockets-per-node"):
            chosen.ignore(given.name, slurm_options.LAYOUT)
        return 0
    if not (sockets := chosen.count("--sockets-per-node")):
        raise UsageError("--gpus-per-socket requires --sockets-per-node", "or use --gpus-per-node")
    count = sockets * _counted(chosen.get("--gpus-per-socket"), types)
    if sockets > 1:
        chosen.remark(f"--gpus-per-socket gives {count} GPUs on each node, on any of its sockets")
    return count


def request_of(chosen: Chosen) -> Request:
    """Understand the options that count GPUs. Raises UsageError."""
    types: set[str] = set()
    per_node = {_in_gres(chosen, types), _counted(chosen.get("--gpus-per-node"), types), _on_sockets(chosen, types)} - {0}
    if len(per_node) > 1:
        chosen.remark(f"the options name different numbers of GPUs per node; {max(per_node)} counts")
    total, per_task = (_counted(value_of(chosen, key), types) for key in ("--gpus", "--gpus-per-task"))
    tasks_per_card = chosen.count("--ntasks-per-gpu")
    if tasks_per_card and per_task:
        chosen.ignore("--ntasks-per-gpu", "--gpus-per-task excludes it")
        tasks_per_card = 0
    is_given = bool(per_task or chosen.uses(*COUNTS))
    return Request(total, max(per_node, default=0), per_task, tasks_per_card, frozenset(types), is_given)


def inherited_per_task(text: str) -> int:
    """Return the number in SLURM_GPUS_PER_TASK. Raises UsageError."""
    return _counted(text, set())


@dataclass(frozen=True)
class Binding:
    """A value of --gpu-bind. By default, every task sees all cards of its step."""

    cards_each: int = 0
    """So many consecutive cards for each task."""
    tasks_each: int = 0
    """So many consecutive tasks on each card, and then on the first card again."""
    listed: tuple[tuple[int, ...], ...] = ()
    """The cards of each task, repeated as often as necessary."""

    def wanted(self, tasks: int, cards: int) -> list[tuple[int, ...]]:
        """Return the positions among the step's cards for each task of a host. They may exceed `cards`."""
        if tasks > 1 and self.listed:
            return [self.listed[local % len(self.listed)] for local in range(tasks)]
        if tasks > 1 and self.cards_each:
            each = min(self.cards_each, cards + 1)
            return [tuple(range(local * each, (local + 1) * each)) for local in range(tasks)]
        if tasks > 1 and self.tasks_each:
            return [(local // self.tasks_each % cards,) for local in range(tasks)]
        return [tuple(range(cards))] * tasks


def _listed(kind: str, text: str) -> tuple[tuple[int, ...], ...]:
    rows: list[tuple[int, ...]] = []
    for one in text.split(","):
        value, star, repeats = one.partition("*")
        if kind == "map_gpu":
            row: tuple[int, ...] = (number(value, "--gpu-bind=map_gpu"),)
        elif re.fullmatch(r"(0x)?[0-9a-f]{1,32}", value.lower()) and (mask := int(value, 16)):
            row = tuple(at for at in range(mask.bit_length()) if mask >> at & 1)
        else:
            raise UsageError(f"--gpu-bind=mask_gpu takes hexadecimal masks above 0, not {value[:40]!r}")
        rows += [row] * (number(repeats, "a repetition in --gpu-bind", least=1, most=slurm_options.TASKS_MAX) if star else 1)
    return tuple(rows)


def binding_of(chosen: Chosen, inherited: str = "") -> Binding | None:
    """Understand --gpu-bind, or else the job's value; None if neither decides. Raises UsageError."""
    text = chosen.get("--gpu-bind", inherited)
    if text.startswith("verbose") and chosen.has("--gpu-bind"):
        chosen.ignore("verbose in --gpu-bind", "print CUDA_VISIBLE_DEVICES in the tasks")
    kind, _, value = text.removeprefix("verbose").removeprefix(",").partition(":")
    if kind == "none":
        return Binding()
    if kind == "single":
        return Binding(tasks_each=number(value, "--gpu-bind=single", least=1))
    if kind == "per_task":
        return Binding(cards_each=number(value, "--gpu-bind=per_task", least=1))
    if kind in ("map_gpu", "mask_gpu"):
        return Binding(listed=_listed(kind, value))
    if kind not in ("", "closest"):
        raise UsageError(f"--gpu-bind={text[:80]} is not valid", _BINDING_HINT)
    if kind and chosen.has("--gpu-bind"):
        chosen.ignore("--gpu-bind=closest", f"{slurm_options.LAYOUT}; --gpus-per-task gives each task its own GPUs")
    return None
