"""Removes the transient nodes that have been silent for their time.

Silence is not measured from a date, because nobody can hear a node while the core nodes or its site's job manager are down. It is
the sum of the intervals between consecutive looks at a working manager that has no reports from the node. The sums are in the
registry, so a restart or a failover only interrupts the count, and no step of a clock shortens it.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection
from typing import Final

import msgspec

from xtreemos.foundation.clocks import span
from xtreemos.vo.audit.audit_log import Audit, AuditRecord
from xtreemos.vo.cda.core.context import CdaContext
from xtreemos.vo.cda.nodes.membership import SILENCE_S_MAX, Machines
from xtreemos.vo.model import PublicNode, Record
from xtreemos.vo.registry.store import Held

STEP_S_MAX: Final = 15.0
"""A longer interval between two looks counts only for this time."""
COUNTED_MAX: Final = 4000
"""Silent nodes of one site, whose record must fit into a message. The silence of further ones counts when these are removed."""
_WHO: Final = "core node"


class Silence(msgspec.Struct, frozen=True, array_like=True):
    """The silence of the machine that has joined at `joined_at`."""

    joined_at: int
    limit_s: int
    silent_s: float = 0.0

    @property
    def is_over(self) -> bool:
        """Whether the node is to be removed."""
        return self.silent_s >= self.limit_s


class Silences(Record, frozen=True, kw_only=True):
    """The silent transient nodes of a site by name, key `silence.SITE` in bucket `vo`."""

    nodes: dict[str, Silence] = msgspec.field(default_factory=dict)


def counted(before: Silences, silent: Collection[PublicNode], step_s: float) -> Silences:
    """Return the record after a look. A silence that is over stays, so that another core node completes the removal. Pure."""
    nodes = {name: one for name, one in before.nodes.items() if one.is_over}
    for node in sorted(silent, key=lambda node: node.name not in before.nodes):
        known = before.nodes.get(node.name)
        silent_s = known.silent_s + step_s if known is not None and known.joined_at == node.joined_at else 0.0
        nodes.setdefault(node.name, Silence(node.joined_at, node.transient_s, silent_s))
    return Silences(nodes=dict(itertools.islice(nodes.items(), COUNTED_MAX)))


class SilenceCounter:
    """One core node's part in counting the silence of a VO's transient nodes. `clock_s` is monotonic."""

    def __init__(self, desk: CdaContext, audit: Audit, clock_s: Callable[[], float]) -> None:
        self._desk = desk
        self._audit = audit
        self._clock_s = clock_s
        self._shelf = desk.registry.private("silence", Silences)
        self._last: dict[str, tuple[int, float]] = {}
        """By site: the revision that the last look has written, and its time. Nothing counts after another core node's write."""

    def interrupt(self) -> None:
        """Do not count the time until the next look."""
        self._last.clear()

    async def sites(self) -> list[str]:
        """Return the sites that have a record. Raises XosError."""
        return await self._shelf.names()

    async def look(self, site: str, silent: Collection[PublicNode] | None) -> None:
        """Count the silence of a site's nodes, and remove those whose time is over. None: no manager can tell. Raises XosError."""
        revision, last_s = self._last.pop(site, (0, 0.0))
        if silent is None:
            return
        now_s, held = self._clock_s(), await self._shelf.get(site)
        if held is None and not silent:
            return
        step_s = min(now_s - last_s, STEP_S_MAX) if held and held.revision == revision else 0.0
        record = counted(held.record if held else Silences(), silent, step_s)
        if over := {name: one for name, one in record.nodes.items() if one.is_over}:
            assert held is not None, "a silence begins at 0"
            held = Held(record, await self._shelf.replace(site, held, record, SILENCE_S_MAX))
            await self._remove(over)
            record = Silences(nodes={name: one for name, one in record.nodes.items() if name not in over})
        if not record.nodes:
            await self._shelf.delete(site, held)
        elif held is None:
            self._last[site] = await self._shelf.create(site, record, SILENCE_S_MAX), now_s
        else:
            self._last[site] = await self._shelf.replace(site, held, record, SILENCE_S_MAX), now_s

    async def _remove(self, over: dict[str, Silence]) -> None:
        desk, machines = self._desk, Machines(self._desk, None)
        for name, silence in over.items():
            held = await desk.registry.nodes.get(name)
            if held is not None and held.record.joined_at == silence.joined_at:
                why = f"the transient node was silent for {span(silence.limit_s)}"
                await self._audit.write(AuditRecord(desk.now(), desk.vo, _WHO, "cda.remove_node", True, why, {"subject": name}))
                await machines.note_leaving(held.record)
            await machines.expel(name, _WHO, joined_until=silence.joined_at)
        await desk.publish_account()
