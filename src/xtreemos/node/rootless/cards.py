"""Which GPUs the jobs of a node without root see. Without a sandbox, only variables keep a job to its cards."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping

from xtreemos.foundation.gpus import CHOOSING, VISIBLE
from xtreemos.foundation.jobd.sandbox import SandboxSpec
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.gpus import device_order, lending
from xtreemos.node.gpus.service import Gpus
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.ledger import Ledger
from xtreemos.node.rootless_config import Rootless


def features(node: Node, ledger: Ledger) -> list[Component | JobHook]:
    """Return what the node adds for GPUs. One that lends no card never asks the driver, which would wake all cards of the machine."""
    settings = node.config.rootless
    assert settings is not None
    gpus = Gpus(node.config.name, node.paths, ledger) if lending.named(node.config.gpus) else None
    return [*([gpus] if gpus else []), *([CardVariables(settings, gpus)] if settings.level == "plain" else [])]


def without_booking(env: Mapping[str, str], *, is_lending: bool, is_pilot: bool) -> dict[str, str]:
    """Return the variables of a plain process that has booked no card, from those of its caller. Pure.

    It gets the cards that its caller names. If that names none, it stays off a machine's cards once they can be booked.
    Only Slurm hands out a compute node's cards, so there the caller can hide cards, but cannot name any.
    """
    of_caller = {name: env[name] for name in CHOOSING if name in env and not (is_pilot and env[name])}
    return ({VISIBLE: ""} if is_lending else {}) | of_caller


class CardVariables(JobHook):
    """Tells a plain process its cards. It follows `Gpus`, whose numbers are those of a sandbox."""

    def __init__(self, settings: Rootless, gpus: Gpus | None) -> None:
        self._settings = settings
        self._gpus = gpus

    async def prepare(self, start: Start) -> None:
        spec, settings = start.spec, self._settings
        if not start.running.cards:
            is_lending = self._gpus is not None or settings.hides_gpus
            start.set_env(without_booking(spec.env, is_lending=is_lending, is_pilot=settings.slurm is not None))
            return
        assert self._gpus is not None
        booked = device_order.variables(self._gpus.nvml, start.running.cards)
        if replaced := [
            f"{name}={value}" for name, value in booked.items() if name in spec.env_named and spec.env.get(name) != value
        ]:
            start.running.notes.append(f"the job has booked its GPUs, so it gets {' and '.join(replaced)} in spite of --env")
        start.adapt(functools.partial(_with_variables, booked))  # the caller's own values would select other cards


def _with_variables(variables: Mapping[str, str], sandbox: SandboxSpec) -> SandboxSpec:
    return dataclasses.replace(sandbox, env=tuple({**dict(sandbox.env), **variables}.items()))
