"""The words by which an asker and the manager of a large fabric agree on whom to ask. No I/O."""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec

from xtreemos.aem.scheduling.model import ONE_SLOT, Request, Resources
from xtreemos.aem.scheduling.wire import DEPTHS, Count, is_one_job
from xtreemos.foundation import gpus

SMALL_MAX: Final = 16
"""In a fabric of up to so many nodes every query goes to all of them."""
SOME: Final = 16
"""So many nodes are enough to choose from."""
PREFERRED_MAX: Final = 16
ANYBODY: Final = "*"
ALL_NODES: Final = 10_000
LATE_S: Final = 5.0
"""How much longer than usual a query waits for a late node; see `lateness.py`."""

# A node's *card* is what it tells only the manager. The entries travel among its facts, under these names.
ANSWER: Final = "$answer"
"""The node's answer to a query, without the facts. A node of an earlier release has none, and hears only queries to all nodes."""
VISITS: Final = "$visits"
"""By user, a time of day that is not before the end of the user's last job there. Infinite while a job may be running."""
PROGRAM_SET: Final = "program_set"
"""A word that is equal on nodes with the same system and the same names of programs."""

_Name = Annotated[str, msgspec.Meta(max_length=255)]


class Need(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Which of the matching nodes an asker needs. Where all nodes are asked, the asker may get further ones."""

    limit: Count | None = None
    """So many are enough; those with room for the job that the next three fields describe come first."""
    resources: Resources = ONE_SLOT
    gpu_query: Annotated[str, msgspec.Meta(max_length=gpus.QUERY_CHARS_MAX)] = ""
    depth: Annotated[int, msgspec.Meta(ge=0, le=DEPTHS)] = 0
    prefer: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=PREFERRED_MAX)] = ()
    """These nodes come before others that are about as busy."""
    booked: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=ALL_NODES)] = ()
    """These nodes come first. The manager has booked them for the asker's job, so they look full in its table."""
    from_table: bool = False
    """The nodes' last reports will do in place of their answers."""
    visitor: _Name = ""
    """Only the nodes on which this user, or ANYBODY, has jobs, or has had some since `since_at`."""
    since_at: float | None = None
    distinct: bool = False
    """One node for each PROGRAM_SET, the most common first."""
    is_optional: bool = False
    """The question is not worth asking all nodes while there is no manager."""
    more: tuple[str, ...] = ()
    """Facts that nodes tell only on demand."""
    enough: Count | None = None
    """Once so many nodes match, late nodes are not awaited. See `enough_of` for the default."""
    only: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=ALL_NODES)] | None = None
    """No other nodes than these are awaited."""
    late_s: Annotated[float, msgspec.Meta(ge=0)] = LATE_S

    def __post_init__(self) -> None:
        if not is_one_job(self.resources):
            raise ValueError("the resources are not those of one job")

    def enough_of(self, wanted: int) -> int:
        """Return `enough`. By default a list has to be complete, and a search for some nodes goes on with one."""
        if self.enough is not None:
            return self.enough
        if self.is_optional or self.limit == 0:
            return 0
        return ALL_NODES if wanted >= ALL_NODES and self.limit is None else 1

    @classmethod
    def of(cls, request: Request, limit: int = SOME) -> Need:
        """Return the need for nodes that have room for a job."""
        wanted = request.resources
        return cls(
            limit=limit,
            resources=Resources(wanted.cpus, min(wanted.memory_bytes, 1 << 60), 1, wanted.gpus),
            gpu_query=request.gpu_query,
            depth=min(request.depth, DEPTHS),
            prefer=request.data.nodes[:PREFERRED_MAX] if request.data else (),
        )


ANY_NEED: Final = Need()
LISTING: Final = Need(from_table=True)
EXAMPLES: Final = Need(from_table=True, limit=SOME, enough=SOME)


class Question(msgspec.Struct, frozen=True, omit_defaults=True):
    """The question `jobs.nodes`. A list without a limit is sorted by name, and goes on behind `after`."""

    where: str = ""
    need: Need = ANY_NEED
    after: _Name = ""
    wants_up: bool = False
    """Only `Page.up` is wanted."""


class Page(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The manager's answer."""

    members: int
    """How many nodes the fabric has."""
    has_sites: bool = False
    has_personal: bool = False
    ask_all: bool = False
    """The fabric is small or has a node of an earlier release, or the query is very long. The fields below are empty."""
    is_early: bool = False
    """The manager is new, and may not have heard of all nodes yet."""
    names: list[str] = []
    """The nodes to ask."""
    sets: list[str] = []
    """For `distinct`: the PROGRAM_SET of each of `names`."""
    rows: list[dict[str, Any]] = []
    """For `from_table`: candidates, as their nodes would have answered."""
    silent: list[str] = []
    """Of a list without a limit: nodes that do not report, and that might belong to it."""
    after: str = ""
    """Where the next page begins, if there is one."""
    up: list[str] | None = None
    """For `wants_up`: the nodes, or those of `need.only`, that are not known to be down. None from a manager of an earlier release."""
