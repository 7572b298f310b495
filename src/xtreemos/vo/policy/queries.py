"""The policy queries that members and administrators send to nodes, and the nodes' replies.

Nodes are untrusted, so a reply is decoded against these types and bounds.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec

TEXT_CHARS_MAX: Final = 500
CHANGES_MAX: Final = 200
OWNER_RULES_FACT: Final = "owner_rules"

Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]
Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """What rules see of a job. None: it has no such limit."""

    user: Text
    program: Annotated[str, msgspec.Meta(max_length=4096)]
    cpus: Annotated[float, msgspec.Meta(ge=0, le=1e6)] | None = None
    memory_bytes: Annotated[int, msgspec.Meta(ge=0, le=1 << 62)] | None = None
    wall_s: Annotated[float, msgspec.Meta(ge=0, le=1e15)] | None = None
    gpus: Count = 0
    image: Text = ""
    containers: bool = False
    rdma: bool = False


class Objection(msgspec.Struct, frozen=True):
    """Who refuses a job on a node, why, and what would help."""

    who: Literal["vo", "owner", "budget"]
    why: Text
    remedy: Text


class Objections(msgspec.Struct, frozen=True):
    """The answer to `policy.ask`."""

    objections: Annotated[list[Objection], msgspec.Meta(max_length=3)] = []
    reserved: Text = ""
    """Why the job would wait unless it names a reservation, as words behind the node's name."""


class Replay(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters of `policy.replay`: rules that the VO might set, and from when on jobs are judged by them."""

    text: str
    since: Count


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """`jobs` jobs of a user and a program that the new rules decide otherwise than it was decided. `why` names the rules that refuse."""

    user: Text
    program: Text
    allowed: bool
    why: Text
    jobs: Count


class Replayed(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to `policy.replay`: how many jobs were judged, and the most frequent changes. `problem` says why jobs are missing."""

    jobs: Count = 0
    refused: Count = 0
    allowed: Count = 0
    changes: Annotated[list[Change], msgspec.Meta(max_length=CHANGES_MAX)] = []
    problem: Text = ""


class Size(NamedTuple):
    """The limits of a job or a reservation; None or 0: there is none."""

    cpus: float | None
    memory_bytes: int | None
    time: float | None
    gpus: int = 0

    def for_rules(self, facts: Mapping[str, Any]) -> dict[str, Any]:
        """Return the fields of `cedar.Request` on a node with these facts. A job without `--cpus` can use all cores."""
        limits = {"cpus": self.cpus, "memory": self.memory_bytes, "time": self.time}
        return {
            "cpus": int(self.cpus or 0),
            "memory_bytes": self.memory_bytes or 0,
            "wall_s": int(self.time or 0),
            "millicpus": math.ceil(round((self.cpus or facts.get("cpus", 0)) * 1000, 6)),
            "gpus": self.gpus,
            "unlimited": tuple(name for name, limit in limits.items() if not limit),
        }


def summed(answers: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Add up the answers of all nodes to `policy.replay`."""
    jobs: collections.Counter[tuple[str, str, bool, str]] = collections.Counter()
    nodes = collections.defaultdict(list)
    for node, answer in answers.items():
        for one in answer["changes"]:
            key = one["user"], one["program"], one["allowed"], one["why"]
            jobs[key] += one["jobs"]
            nodes[key].append(node)
    return {
        **{name: sum(answer[name] for answer in answers.values()) for name in ("jobs", "refused", "allowed")},
        "changes": [
            {"user": key[0], "program": key[1], "allowed": key[2], "why": key[3], "jobs": count, "nodes": nodes[key]}
            for key, count in jobs.most_common()
        ],
        "gaps": [{"node": node, "problem": answer["problem"]} for node, answer in answers.items() if answer["problem"]],
    }
