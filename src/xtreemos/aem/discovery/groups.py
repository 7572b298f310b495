"""Machines that users see as one node: their row in listings, and their name as `--node`. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from xtreemos.aem.scheduling import pilots
from xtreemos.aem.scheduling.model import NOTHING, UNKNOWN_BYTES, Resources
from xtreemos.aem.scheduling.wire import ReportedLedger
from xtreemos.foundation import query, releases
from xtreemos.names import member_of

if TYPE_CHECKING:
    from xtreemos.aem.discovery.nodes import Candidate
    from xtreemos.aem.jobspec import JobSpec

SUMMED: Final = ("cpus", "load", "memory", "memory_free")


def query_of(cluster: str) -> str:
    """Return the query for the machines of a cluster."""
    return f"cluster=='{cluster}'"


def resolved(spec: JobSpec, clusters: Collection[str]) -> JobSpec:
    """Turn a `--node` that names a cluster into an `--on`, which the job's children, moves and retries keep."""
    if spec.node is None or spec.node not in clusters:
        return spec
    return msgspec.structs.replace(spec, node=None, where=query.narrowed(spec.where, query_of(spec.node)))


def group_of(one: Candidate) -> str:
    """Return the group of a machine whose facts have the attested values; "" for none. A personal node's own word counts."""
    return str(one.facts.get("group" if member_of(one.node) else "cluster", ""))


def by_group(nodes: Iterable[Candidate]) -> dict[str, list[Candidate]]:
    """Return the machines of each group."""
    found: dict[str, list[Candidate]] = {}
    for one in filter(group_of, nodes):
        found.setdefault(group_of(one), []).append(one)
    return found


def fold(nodes: Sequence[Candidate]) -> list[Candidate]:
    """Return the rows of a listing, by name: one for each group, and the other nodes as they are."""
    rows = {one.node: one for one in nodes if not group_of(one)}
    rows |= {name: summed(name, machines) for name, machines in by_group(nodes).items()}
    return [rows[name] for name in sorted(rows)]


def size_note(machines: Sequence[Candidate]) -> str:
    """Return the end of a group's row."""
    logins = sum(pilots.STATE in one.facts for one in machines)
    count = len(machines) - logins
    drained = sum(bool(one.facts.get("drained")) for one in machines)
    return f"  {count} {'Slurm pilot' if logins else 'machine'}{'s' * (count != 1)}" + (f", {drained} drained" if drained else "")


def summed(name: str, machines: Sequence[Candidate]) -> Candidate:
    """Return a group's row: the sums, the oldest release, and the other facts that its machines have in common. For listings only."""
    first = machines[0]
    facts: dict[str, Any] = {
        key: value for key, value in first.facts.items() if all(one.facts.get(key) == value for one in machines)
    }
    facts |= {key: round(sum(one.facts.get(key, 0) for one in machines), 2) for key in SUMMED}
    facts |= {"node": name, "tags": sorted({tag for one in machines for tag in one.facts.get("tags", ())})}
    facts[releases.FACT] = str(min(filter(None, (one.release for one in machines)), default=""))
    facts.setdefault("arch", "mixed")
    facts.pop("cluster", None)
    facts.pop("drained", None)
    booked = min(UNKNOWN_BYTES, sum(one.ledger.used.memory_bytes for one in machines if one.ledger))
    for login in (one for one in machines if pilots.STATE in one.facts and one.node == name):
        facts |= pilots.listed(login.facts, booked) | {"load": round(facts["load"] - login.facts.get("load", 0), 2)}
    return dataclasses.replace(
        first,
        node=name,
        facts=facts,
        free=sum(one.free for one in machines if pilots.STATE not in one.facts),
        running=sum(one.running for one in machines),
        ledger=ReportedLedger(0, NOTHING, Resources(memory_bytes=booked)),
    )
