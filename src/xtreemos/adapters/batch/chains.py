"""What a batch job needs in order to submit further ones, and what such a submission is. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from xtreemos.adapters.batch.words import Order
from xtreemos.errors import EXIT_USAGE, XosError
from xtreemos.foundation.batchfiles import IN_JOBS
from xtreemos.jobs.script import Word, word


def linked(order: Order, caller: Mapping[str, str]) -> Order:
    """Return an order whose job finds its system's commands, and is independent of the job that submits it.

    An interactive session has no limits to pass on. Slurm's commands are put on the PATH by `prologue.commands`.
    """
    wanted = order.wanted
    if caller.get("XOS_JOB") not in (None, caller.get("XOS_INTERACTIVE")):
        wanted = replace(wanted, options={**wanted.options, "independent": True})
    if wanted.kind != "slurm":
        folder, before = f"{IN_JOBS}/{wanted.kind}", word(wanted.env.get("PATH", Word('"$PATH"')))
        wanted = replace(wanted, env={**wanted.env, "XOS_BATCH_QSUB": folder, "PATH": Word(f"{folder}:{before}")})
    return replace(order, wanted=wanted)


def as_child(order: Order, error: XosError) -> Order | None:
    """Return the order for a child job if the agent of an earlier release has refused an independent one; otherwise None."""
    if error.exit_code != EXIT_USAGE or "--independent" not in error.message or "independent" not in order.wanted.options:
        return None
    options = {name: value for name, value in order.wanted.options.items() if name != "independent"}
    note = "warning: this job's agent is of an earlier release, so the new job gets at most this job's cores, memory and remaining time"
    return replace(order, wanted=replace(order.wanted, options=options), notes=(note,), quiet=False)
