"""Sets, lists and removes the attributes that members give to nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypedDict

from xtreemos.aem.discovery.attendance import Attendance
from xtreemos.aem.discovery.nodes import GATHER_S, NodePool
from xtreemos.errors import RemoteError, UsageError
from xtreemos.fabric.rpc import NoSuchMethod
from xtreemos.names import check_node, check_user
from xtreemos.rss import wire
from xtreemos.rss.attributes import Change, check_name, fact_name


class NodeAttribute(TypedDict):
    """One attribute on one node. `attribute` is its name in queries."""

    node: str
    name: str
    value: str | float
    attribute: str


class Attributes:
    """Of one log-in or job; `here` is this machine's node, if it is one."""

    def __init__(self, pool: NodePool, user: str, here: str) -> None:
        self._pool = pool
        self._user = user
        self._here = here

    def node(self, named: str | None) -> str:
        """Return the node that a command means. Raises UsageError."""
        if named is None and not self._here:
            raise UsageError("this machine is no node", "name one with --node")
        return self._here if named is None else check_node(named.lower())

    async def set(self, node: str, values: Mapping[str, str], life_s: float) -> None:
        """Set all of the values on a node, or none. They are on its disk when this returns."""
        await self._change(node, Change(dict(values), life_s))

    async def remove(self, node: str, names: Sequence[str]) -> None:
        """Remove attributes from a node, if it has them."""
        await self._change(node, Change(dict.fromkeys(names)))

    async def _change(self, node: str, change: Change) -> None:
        change.check()
        try:
            await self._pool.call(node, "attr.set", wire.written(change))
        except RemoteError as error:
            if error.code != NoSuchMethod.code:
                raise
            raise UsageError(f"node {node} is of an earlier version, which stores no attributes", "have it upgraded") from error
        self._pool.forget(node)

    async def find(self, attendance: Attendance, *, name: str | None, node: str | None, user: str | None) -> list[NodeAttribute]:
        """Return a member's attributes on all nodes that answer, or only those with a name or on a node."""
        user = self._user if user is None else check_user(user)
        prefix, wanted = f"{fact_name(user)}.", None if name is None else fact_name(user, check_name(name))
        where = fact_name(user) + (f"=='{name}'" if name else "") + (f" and node=='{node}'" if node else "")
        return [
            NodeAttribute(node=one.node, name=fact.removeprefix(prefix), value=one.facts[fact], attribute=fact)
            for one in sorted(await self._pool.ask_all(where, GATHER_S, attendance), key=lambda one: one.node)
            for fact in sorted(one.facts)
            if fact.startswith(prefix) and wanted in (None, fact) and f"{fact}{one.facts[fact]}".isprintable()
        ]
