"""Asks nodes who would refuse a job, for the explanations of `--why`. Only nodes that could be sent the job hear of it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from xtreemos.aem.definition.legacy import Role, command_of, judged_program
from xtreemos.aem.discovery.nodes import NodePool
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling.explanation import Refused
from xtreemos.errors import XosError
from xtreemos.foundation.attributes import demands
from xtreemos.foundation.util.argument_encoding import readable
from xtreemos.vo.policy.queries import Job, Objections

AT_ONCE: Final = 32
ASK_S: Final = 5.0
RESERVATION: Final = "reservation"
"""The `who` of a node on which a job would only wait."""


class Answers(NamedTuple):
    """`unknown` has the nodes that have not said whether they would refuse."""

    refused: dict[str, Refused]
    unknown: list[str]


async def ask_nodes(pool: NodePool, spec: JobSpec, nodes: Iterable[str], *, reservations: bool = False) -> Answers:
    """Ask these nodes about the VO's rules, their owners' rules and the user's budgets, and if wanted about `reservations` in the way."""
    if command_of(spec).role is Role.NOTIFICATION:  # the answers would be about an ordinary job, which has no exemptions
        return Answers({}, [])
    job = Job(
        user=spec.user,
        program=readable(judged_program(spec)),
        cpus=spec.cpus,
        memory_bytes=spec.memory_bytes,
        wall_s=spec.wall_s,
        gpus=spec.gpu_count,
        image=spec.image.digest if spec.image else "",
        containers=demands(spec.where, "containers"),
        rdma=demands(spec.where, "rdma"),
    )
    turns, found = asyncio.Semaphore(AT_ONCE), Answers({}, [])

    async def ask(node: str) -> None:
        async with turns:
            try:
                await pool.verify(node, spec.where)
                answer = await pool.call(node, "policy.ask", msgspec.to_builtins(job), ASK_S)
                told = msgspec.convert(answer, Objections)
            except (XosError, msgspec.ValidationError):
                found.unknown.append(node)
                return
        if said := told.objections:
            found.refused[node] = Refused(
                "; ".join(one.why for one in said),
                tuple(one.who for one in said),
                "; and ".join(dict.fromkeys(one.remedy for one in said)),
            )
        elif told.reserved and reservations and not (spec.reservation or spec.into):
            found.refused[node] = Refused(f"it {told.reserved}", (RESERVATION,), "wait, or ask an administrator")

    await asyncio.gather(*map(ask, nodes))
    return Answers(dict(sorted(found.refused.items())), sorted(found.unknown))
